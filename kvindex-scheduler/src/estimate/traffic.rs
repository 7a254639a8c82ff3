//! What the usual request of a model is like.

use crate::request::Request;

/// About this many of the last requests count in a mean.
const MEAN_MEMORY: f64 = 500.0;
/// One request counts as at most this many times the mean, so that a false report does little harm.
const MAX_OUTLIER: f64 = 100.0;

/// The mean of the last values. The prior counts as one.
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
        self.count = (self.count + 1.0).min(MEAN_MEMORY);
        self.value += (value - self.value) / self.count;
    }
}

#[derive(Debug)]
pub(crate) struct Traffic {
    /// Tokens of one answer.
    pub(super) answer_tokens: Mean,
    /// Prompt tokens that a request has to compute. A waiting request of another client counts as many.
    pub(crate) computed_tokens: Mean,
    /// Seconds to the first token without any queue. With measured times, a queue would raise the weight that causes it.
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
    pub(crate) fn answer_of(&self, request: &Request) -> f64 {
        let limit = request.max_output_tokens.map_or(f64::INFINITY, f64::from);
        self.answer_tokens.get().min(limit)
    }
}
