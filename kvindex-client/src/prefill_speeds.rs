//! The timeout of `Schedule`. A request that is placed without the index may have to compute its
//! whole prompt again, so the answer for a long prompt is worth a longer wait.
//!
//! For example, at 10,000 tokens a second, the prefill of 8,000 tokens takes 800 ms, so the
//! `Schedule` call for that prompt may take 200 ms.

use kvindex_proto::v1;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The `Schedule` timeout as a fraction of the prompt's prefill time. The wait pays off, because a
/// cache match usually saves more than half of the prefill time.
const PREFILL_SHARE: f64 = 0.25;
/// The longest timeout, unless the routing timeout is longer. It bounds the delay when a node has
/// just frozen.
pub(crate) const MAX_SCHEDULE_TIMEOUT: Duration = Duration::from_millis(500);
/// Prefill speed to assume until a node reports the model's: that of a mid-sized model on one GPU.
const DEFAULT_TOKENS_PER_S: u32 = 20_000;
/// Limit on the number of cached speeds, because a router's clients can send arbitrary model names.
const MAX_MODELS: usize = 1024;

/// Prefill speeds in tokens per second, keyed by tenant and model.
#[derive(Debug, Default)]
pub(crate) struct PrefillSpeeds {
    by_model: Mutex<HashMap<(String, String), u32>>,
}

impl PrefillSpeeds {
    /// Returns the timeout of a call, which is at least `routing_timeout`.
    pub(crate) fn timeout(
        &self,
        request: &v1::ScheduleRequest,
        routing_timeout: Duration,
    ) -> Duration {
        let Some(prompt) = &request.prompt else {
            return routing_timeout;
        };
        let known = self.by_model().get(&model_key(prompt)).copied();
        let tokens_per_s = known.unwrap_or(DEFAULT_TOKENS_PER_S);
        let tokens = request.total_tokens.max(token_count(prompt));
        let seconds = PREFILL_SHARE * tokens as f64 / f64::from(tokens_per_s);
        let bounded = seconds.min(MAX_SCHEDULE_TIMEOUT.as_secs_f64());
        Duration::from_secs_f64(bounded).max(routing_timeout)
    }

    /// Stores the prefill speed from a node's response.
    pub(crate) fn record(&self, request: &v1::ScheduleRequest, response: &v1::ScheduleResponse) {
        let Some(prompt) = &request.prompt else {
            return;
        };
        if response.prefill_tokens_per_s == 0 {
            return;
        }
        let mut by_model = self.by_model();
        if by_model.len() > MAX_MODELS {
            by_model.clear();
        }
        by_model.insert(model_key(prompt), response.prefill_tokens_per_s);
    }

    fn by_model(&self) -> MutexGuard<'_, HashMap<(String, String), u32>> {
        // No code panics while holding the lock.
        self.by_model.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn model_key(prompt: &v1::Prompt) -> (String, String) {
    (prompt.tenant.clone(), prompt.model.clone())
}

fn token_count(prompt: &v1::Prompt) -> u64 {
    let token_ids = prompt.token_ids.len() + prompt.token_ids_le.len() / size_of::<u32>();
    let blocks = prompt.sequence_hashes.len() + prompt.engine_block_hashes.len();
    token_ids as u64 + blocks as u64 * u64::from(prompt.block_size)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PromptTokens;

    const MS: Duration = Duration::from_millis(1);

    fn request(model: &str, total_tokens: u64) -> v1::ScheduleRequest {
        v1::ScheduleRequest {
            total_tokens,
            ..(&PromptTokens::new(model, &[7; 1000])).into()
        }
    }

    #[test]
    fn timeout_follows_the_prefill_time_between_its_bounds() {
        let speeds = PrefillSpeeds::default();
        let reported = v1::ScheduleResponse {
            prefill_tokens_per_s: 2000,
            ..Default::default()
        };
        speeds.record(&request("slow", 0), &reported);
        speeds.record(&request("slow", 0), &v1::ScheduleResponse::default());
        for (model, total_tokens, floor, expected) in [
            ("unknown", 0, 20, 20),
            ("unknown", 20_000, 20, 250),
            ("slow", 0, 20, 125),
            ("slow", u64::MAX, 20, 500),
            ("slow", u64::MAX, 3000, 3000),
        ] {
            let timeout = speeds.timeout(&request(model, total_tokens), floor * MS);
            assert_eq!(timeout, expected * MS, "{model}, {total_tokens} tokens");
        }
    }
}
