//! Moving averages that describe a model's typical request.

use crate::request::Request;

/// Approximate window size of a moving average, in requests.
const MEAN_WINDOW: f64 = 500.0;
/// Samples are capped at this multiple of the mean, to limit the effect of a false report.
const MAX_OUTLIER: f64 = 100.0;

/// A moving average. The prior counts as one sample.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mean {
    value: f64,
    count: f64,
}

impl Mean {
    fn new(prior: f64) -> Self {
        Self {
            value: prior,
            count: 1.0,
        }
    }

    pub(crate) fn get(self) -> f64 {
        self.value
    }

    /// Adds a value that a caller has reported.
    pub(super) fn add_claim(&mut self, value: f64) {
        let value = value.min(MAX_OUTLIER * self.value);
        self.count = (self.count + 1.0).min(MEAN_WINDOW);
        self.value += (value - self.value) / self.count;
    }
}

#[derive(Debug)]
pub(crate) struct Traffic {
    /// Tokens of one answer.
    pub(super) answer_tokens: Mean,
    /// Prompt tokens computed per request. Also the assumed size of other clients' waiting
    /// requests.
    pub(crate) computed_tokens: Mean,
    /// Estimated TTFT in seconds, excluding queueing. This value weights terms of the routing cost,
    /// so measured TTFTs would create a feedback loop: queueing would raise the weight, which would
    /// cause more queueing.
    pub(super) ttft: Mean,
    /// Seconds from arrival to the last token.
    pub(super) whole: Mean,
}

impl Default for Traffic {
    /// Returns the priors: a short chat.
    fn default() -> Self {
        Self {
            answer_tokens: Mean::new(300.0),
            computed_tokens: Mean::new(1000.0),
            ttft: Mean::new(0.1),
            whole: Mean::new(6.0),
        }
    }
}

impl Traffic {
    pub(crate) fn usual_answer(&self) -> f64 {
        self.answer_tokens.get()
    }

    /// Returns the expected tokens of each of a request's answers.
    pub(crate) fn expected_answer_tokens(&self, request: &Request) -> f64 {
        let limit = request.max_output_tokens.map_or(f64::INFINITY, f64::from);
        self.answer_tokens.get().min(limit)
    }
}
