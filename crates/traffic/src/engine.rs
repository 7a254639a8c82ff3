//! The counts of one engine. They have no histogram, because a node keeps them for thousands of
//! engines.

use kvindex_proto::v1;
use serde::{Deserialize, Serialize};

use crate::log::{TokenSums, is_error, ttft_ms};
use crate::steps::{StepRing, TimeStep, Window};

/// One engine's counters over a time interval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct EngineSums {
    /// Requests that ended at the engine.
    pub requests: u64,
    /// Requests that ended with an error for the client.
    pub errors: u64,
    /// Requests that it has rejected, and that another engine has then served.
    pub rejected: u64,
    /// Prompt tokens according to the engine's own counters.
    pub tokens: TokenSums,
    ttft_requests: u64,
    ttft_sum_ms: f64,
}

impl EngineSums {
    /// Adds the request counts of `other`, such as another kvindex node's sums. Skips its tokens:
    /// every node receives the engine's own token counters in full, so they would be counted twice.
    pub fn add_requests(&mut self, other: &Self) {
        self.requests += other.requests;
        self.errors += other.errors;
        self.rejected += other.rejected;
        self.ttft_requests += other.ttft_requests;
        self.ttft_sum_ms += other.ttft_sum_ms;
    }

    /// Returns the mean time to first token; `None` if no request was streamed.
    #[must_use]
    pub fn ttft_mean_ms(&self) -> Option<f64> {
        let requests = self.ttft_requests;
        (requests > 0).then(|| self.ttft_sum_ms / requests as f64)
    }
}

/// One engine's counters for the last few minutes.
#[derive(Debug, Default)]
pub struct EngineLog(StepRing<EngineSums>);

impl EngineLog {
    /// Counts a request that has ended at the engine.
    pub fn add_request(&mut self, step: TimeStep, request: &v1::RequestReport) {
        let sums = self.0.at(step);
        sums.requests += 1;
        if is_error(request) {
            sums.errors += 1;
        }
        if let Some(time_ms) = ttft_ms(request) {
            sums.ttft_requests += 1;
            sums.ttft_sum_ms += time_ms;
        }
    }

    /// Counts a request that the engine has rejected, and that another one has served.
    pub fn add_rejection(&mut self, step: TimeStep) {
        self.0.at(step).rejected += 1;
    }

    /// Adds the increase of the engine's own counters.
    pub fn add_tokens(&mut self, step: TimeStep, increase: TokenSums) {
        self.0.at(step).tokens.merge(increase);
    }

    /// Returns the sums over a window.
    #[must_use]
    pub fn sums(&self, window: Window) -> EngineSums {
        let mut whole = EngineSums::default();
        for (_, sums) in self.0.within(window) {
            whole.add_requests(sums);
            whole.tokens.merge(sums.tokens);
        }
        whole
    }
}
