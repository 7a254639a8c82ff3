//! Reports each request that has ended to a node, for the status page.

use kvindex_client::Client;
use kvindex_client::v1::{self, RequestResult};

use super::RequestEnd;
use super::access_log::{RequestFacts, milliseconds};
use crate::refusal::RefusalReason;

/// Sends the results of this replica's requests to a node.
#[derive(Debug)]
pub(crate) struct ResultReports {
    client: Client,
}

impl ResultReports {
    pub(super) fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
        }
    }

    pub(super) fn count(&self, facts: &mut RequestFacts, end: RequestEnd) {
        if let Some(result) = request_result(facts, end) {
            self.client.report(finished_request(facts, result));
        }
    }

    /// Returns the number of requests whose report reached no node.
    pub(crate) fn lost_reports(&self) -> u64 {
        self.client.stats().lost_reports
    }
}

/// Returns a request's result for the traffic statistics; `None` if the request is excluded.
///
/// A request counts if it runs inference, or was refused before that was known. Requests for model
/// lists or a favicon would only dilute the statistics.
pub(super) fn request_result(facts: &RequestFacts, end: RequestEnd) -> Option<RequestResult> {
    let may_compute = match end {
        RequestEnd::Refused(reason) => facts.computes || reason != RefusalReason::OtherRoute,
        _ => facts.computes,
    };
    let result = match end {
        RequestEnd::Served => RequestResult::Served,
        RequestEnd::Cancelled => RequestResult::Cancelled,
        RequestEnd::EngineRefused(_) => RequestResult::Invalid,
        RequestEnd::Refused(reason) if reason.is_fault_of_request() => RequestResult::Invalid,
        RequestEnd::EngineFailed(_) | RequestEnd::Refused(_) => RequestResult::Failed,
        // If the status is known, it is a success: with an error status, the request would not have
        // ended as `Unreported`.
        RequestEnd::Unreported if facts.status.is_some() => RequestResult::Served,
        RequestEnd::Unreported => RequestResult::Unknown,
    };
    may_compute.then_some(result)
}

/// Builds the report of a finished request. Moves the names out of `facts`.
fn finished_request(facts: &mut RequestFacts, result: RequestResult) -> v1::RequestReport {
    let mut worker = std::mem::take(&mut facts.worker);
    // A request that is still invalid after a retry is its client's mistake, so it counts against
    // no engine.
    if result == RequestResult::Invalid && facts.attempts > 1 {
        worker.clear();
    }
    let rejected_by = match facts.rejected_by.take() {
        Some(engine) if result == RequestResult::Served => engine.worker,
        _ => String::new(),
    };
    v1::RequestReport {
        rejected_by,
        // Leave the tenant unset, so that the node uses the default tenant of the gateway's access
        // token.
        request: Some(v1::RoutedRequest {
            model: facts.model.take().unwrap_or_default(),
            plan: vec![v1::ReservedStep::new(v1::StepKind::Serve, worker, 0)],
            ..v1::RoutedRequest::default()
        }),
        result: result.into(),
        ttft_ms: facts.ttft.map(milliseconds),
        prompt_tokens: facts.usage.prompt,
        cached_tokens: facts.usage.cached,
        loss: facts.loss.take(),
        ..v1::RequestReport::default()
    }
}
