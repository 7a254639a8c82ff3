//! The timeout of a routing call, which is `Match` or `Schedule`. A request that is routed without
//! the index may have to compute its whole prompt again, so a long prompt is worth a longer wait.
//!
//! For example, at 20,000 tokens a second, the prefill of 8,000 tokens takes 400 ms, so the call
//! for that prompt may take 100 ms.

use kvindex_proto::v1;
use std::time::Duration;

/// The timeout as a fraction of the prompt's prefill time. The wait pays off, because a prefix
/// match usually saves more than half of the prefill time.
const PREFILL_SHARE: f64 = 0.25;
/// The longest timeout, unless the routing timeout is longer. It bounds the delay when a node has
/// just frozen.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_millis(500);
/// Prefill speed to assume unless a node has reported the model's: that of a mid-sized model on one
/// GPU.
pub(crate) const DEFAULT_TOKENS_PER_S: u32 = 20_000;
/// Longest time that a node may stall before its timeouts count as failures. Calls for short
/// prompts time out during such a stall, but the node is still useful: calls for long prompts have
/// longer timeouts and succeed.
pub(crate) const TOLERATED_PAUSE: Duration = Duration::from_millis(250);

/// Number of tokens and block hashes above which a call is [`QuerySize::Large`].
pub(crate) const LARGE_QUERY: usize = 65_536;

/// The size class of a routing call, which determines whether its latency reflects the node's
/// health.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QuerySize {
    Ordinary,
    /// The call may be slow at a healthy node. It is not hedged, and its timeout does not count
    /// against the node, so that one user's long prompts cannot make the client stop using that
    /// node for every user.
    Large,
}

impl QuerySize {
    pub(crate) fn from_prompts<'a>(prompts: impl IntoIterator<Item = &'a v1::Prompt>) -> Self {
        let length = |prompt: &v1::Prompt| {
            let hashes = prompt.sequence_hashes.len() + prompt.engine_block_hashes.len();
            prompt.token_ids.len() + prompt.token_ids_le.len() / size_of::<u32>() + hashes
        };
        if prompts.into_iter().map(length).sum::<usize>() > LARGE_QUERY {
            Self::Large
        } else {
            Self::Ordinary
        }
    }
}

/// The limits that follow from the prompts of a routing call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallLimits {
    pub(crate) size: QuerySize,
    /// The call's timeout, unless the configured routing timeout is longer.
    pub(crate) timeout: Duration,
}

impl CallLimits {
    pub(crate) fn for_queries(requests: &[v1::MatchRequest]) -> Self {
        let prompts = requests.iter().flat_map(|request| &request.prompt);
        let tokens = requests
            .iter()
            .map(|request| token_count(request.prompt.as_ref()).max(request.total_tokens));
        Self {
            size: QuerySize::from_prompts(prompts),
            timeout: prefill_timeout(tokens.fold(0, u64::saturating_add), DEFAULT_TOKENS_PER_S),
        }
    }
}

/// Returns how long the answer about a prompt of this length is worth waiting for.
pub(crate) fn prefill_timeout(tokens: u64, tokens_per_s: u32) -> Duration {
    let seconds = PREFILL_SHARE * tokens as f64 / f64::from(tokens_per_s);
    Duration::from_secs_f64(seconds.min(MAX_TIMEOUT.as_secs_f64()))
}

pub(crate) fn token_count(prompt: Option<&v1::Prompt>) -> u64 {
    let Some(prompt) = prompt else {
        return 0;
    };
    let token_ids = prompt.token_ids.len() + prompt.token_ids_le.len() / size_of::<u32>();
    let blocks = prompt.sequence_hashes.len() + prompt.engine_block_hashes.len();
    token_ids as u64 + blocks as u64 * u64::from(prompt.block_size)
}
