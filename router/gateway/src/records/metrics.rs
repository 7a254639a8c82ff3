//! The metrics about requests that have ended.

use kvindex_client::v1::RequestResult;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use std::collections::HashSet;
use std::time::Duration;

use super::RequestEnd;
use super::access_log::RequestFacts;
use super::traffic::request_result;

/// Maximum number of models with their own time series. Each model has about 50 series, which
/// remain after the model is removed.
const MAX_MODELS: usize = 256;
/// The label of requests whose model is not in the index.
const UNKNOWN_MODEL: &str = "unknown";
/// The label of the models beyond [`MAX_MODELS`].
const OTHER_MODELS: &str = "other";
/// The `result` label of requests that run no inference, which the traffic statistics exclude.
const OTHER_REQUESTS: &str = "other";

pub(crate) type CountsByLabel = Family<[(&'static str, &'static str); 1], Counter>;
type ByModel<M> = Family<[(&'static str, String); 1], M>;

/// Counts and times of the requests that have ended.
#[derive(Debug)]
pub(crate) struct ResponseMetrics {
    /// The models that have series.
    model_labels: Mutex<HashSet<String>>,
    responses: Family<[(&'static str, String); 4], Counter>,
    refused: CountsByLabel,
    ttft: ByModel<Histogram>,
    duration: ByModel<Histogram>,
    prompt_tokens: ByModel<Counter>,
    cached_tokens: ByModel<Counter>,
    output_tokens: ByModel<Counter>,
}

/// Creates a histogram with buckets from 10 ms (a short cached prompt) to 22 minutes (a very long
/// response).
fn time_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.01, 2.0, 18))
}

impl Default for ResponseMetrics {
    fn default() -> Self {
        let constructor: fn() -> Histogram = time_histogram;
        Self {
            model_labels: Mutex::default(),
            responses: Family::default(),
            refused: Family::default(),
            ttft: Family::new_with_constructor(constructor),
            duration: Family::new_with_constructor(constructor),
            prompt_tokens: Family::default(),
            cached_tokens: Family::default(),
            output_tokens: Family::default(),
        }
    }
}

impl ResponseMetrics {
    pub(super) fn count(&self, facts: &RequestFacts, end: RequestEnd, duration: Duration) {
        let model = self.model_label(facts.model.as_deref());
        let by_model = [("model", model.clone())];
        if let Some(time) = facts.ttft {
            let histogram = self.ttft.get_or_create(&by_model);
            histogram.observe(time.as_secs_f64());
        }
        // Time only served requests, because quick refusals would make an overloaded fleet look
        // fast.
        if end == RequestEnd::Served {
            let histogram = self.duration.get_or_create(&by_model);
            histogram.observe(duration.as_secs_f64());
        }
        for (counts, tokens) in [
            (&self.prompt_tokens, facts.usage.prompt),
            (&self.cached_tokens, facts.usage.cached),
            (&self.output_tokens, facts.usage.output),
        ] {
            if let Some(tokens) = tokens {
                counts.get_or_create(&by_model).inc_by(tokens);
            }
        }
        if let Some(reason) = end.error_reason() {
            self.refused.get_or_create(&[("reason", reason)]).inc();
        }
        let status = match facts.status {
            Some(status @ 100..600) => status.to_string(),
            Some(_) => "invalid".to_owned(),
            None => "none".to_owned(),
        };
        let result = request_result(facts, end).map_or(OTHER_REQUESTS, RequestResult::name);
        let labels = [
            ("model", model),
            ("status", status),
            ("end", end.name().to_owned()),
            ("result", result.to_owned()),
        ];
        self.responses.get_or_create(&labels).inc();
    }

    fn model_label(&self, model: Option<&str>) -> String {
        let Some(model) = model else {
            return UNKNOWN_MODEL.to_owned();
        };
        let mut labels = self.model_labels.lock();
        if !labels.contains(model) {
            if labels.len() >= MAX_MODELS {
                return OTHER_MODELS.to_owned();
            }
            labels.insert(model.to_owned());
        }
        model.to_owned()
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "responses",
            "Requests that have ended, by model, status, kind of end and result for the client",
            self.responses.clone(),
        );
        registry.register(
            "refused",
            "Requests that ended with an error, also with that of an engine, by reason",
            self.refused.clone(),
        );
        registry.register(
            "time_to_first_token_seconds",
            "Time from the start of a streamed request to its first token, by model",
            self.ttft.clone(),
        );
        registry.register(
            "response_duration_seconds",
            "Time from the start of a served request to the end of its response, by model",
            self.duration.clone(),
        );
        registry.register(
            "usage_prompt_tokens",
            "Prompt tokens in the usage of responses, by model",
            self.prompt_tokens.clone(),
        );
        registry.register(
            "usage_cached_tokens",
            "Cached prompt tokens in the usage of responses, by model; without those of pairs behind a sidecar or proxy",
            self.cached_tokens.clone(),
        );
        registry.register(
            "usage_output_tokens",
            "Generated tokens in the usage of responses, by model",
            self.output_tokens.clone(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_of_models_are_bounded() {
        let metrics = ResponseMetrics::default();
        for number in 0..MAX_MODELS {
            let model = number.to_string();
            assert_eq!(metrics.model_label(Some(&model)), model);
        }
        assert_eq!(metrics.model_label(Some("new")), OTHER_MODELS);
        assert_eq!(metrics.model_label(Some("1")), "1");
    }
}
