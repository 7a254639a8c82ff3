//! The prefill speeds that nodes report, which determine the timeout of `Schedule`.

use kvindex_proto::v1;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::limits::{DEFAULT_TOKENS_PER_S, prefill_timeout, token_count};

/// Limit on the number of cached speeds, because a router's clients can send arbitrary model names.
const MAX_MODELS: usize = 1024;

/// Prefill speeds in tokens per second, keyed by tenant and model.
#[derive(Debug, Default)]
pub(crate) struct PrefillSpeeds {
    by_model: Mutex<HashMap<(String, String), u32>>,
}

impl PrefillSpeeds {
    /// Returns the timeout that a call's prompt justifies.
    pub(crate) fn timeout(&self, request: &v1::ScheduleRequest) -> Duration {
        let prompt = request.prompt.as_ref();
        let known = prompt.and_then(|prompt| self.by_model().get(&model_key(prompt)).copied());
        let tokens = request.total_tokens.max(token_count(prompt));
        prefill_timeout(tokens, known.unwrap_or(DEFAULT_TOKENS_PER_S))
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
    fn timeout_follows_the_prefill_time_up_to_a_bound() {
        let speeds = PrefillSpeeds::default();
        let reported = v1::ScheduleResponse {
            prefill_tokens_per_s: 2000,
            ..Default::default()
        };
        speeds.record(&request("slow", 0), &reported);
        speeds.record(&request("slow", 0), &v1::ScheduleResponse::default());
        for (model, total_tokens, expected) in [
            ("unknown", 20_000, 250),
            ("slow", 0, 125),
            ("slow", u64::MAX, 500),
        ] {
            let timeout = speeds.timeout(&request(model, total_tokens));
            assert_eq!(timeout, expected * MS, "{model}, {total_tokens} tokens");
        }
    }
}
