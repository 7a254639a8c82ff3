//! The work of a prompt. The constants are those of a dense model of about 32 B parameters; only their ratios matter.

use crate::request::Cached;

/// Length of a prompt whose attention costs as much as all other layers.
const ATTENTION_TOKENS: f64 = 65_536.0;
/// Work of loading one token from the host's memory, or from another engine.
pub(crate) const TRANSFER_WORK: f64 = 0.1;
/// Work of loading one token from a disk or a shared pool.
const STORAGE_WORK: f64 = 0.3;
/// A prompt with more tokens left to compute is long. It may be held, and makes its engine busy.
const SHORT_TOKENS: u32 = 2048;

/// Returns the work until a prompt's first token: loading its cached part, and computing the rest.
pub(crate) fn work(tokens: u32, cached: Cached) -> f64 {
    let Cached { device, host, all } = cached.map(|cached| cached.min(tokens));
    let loading = TRANSFER_WORK * f64::from(host.saturating_sub(device))
        + STORAGE_WORK * f64::from(all.saturating_sub(host));
    loading + computing(tokens) - computing(all)
}

fn computing(tokens: u32) -> f64 {
    f64::from(tokens) * (1.0 + f64::from(tokens) / ATTENTION_TOKENS)
}

pub(crate) fn is_long(tokens: u32, cached: Cached) -> bool {
    tokens.saturating_sub(cached.all) > SHORT_TOKENS
}
