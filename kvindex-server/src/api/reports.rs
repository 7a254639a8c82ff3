//! Implements the `Report` call, with which routers report the progress and outcome of their
//! requests. Depending on its fields, a report is read by up to three components, for which the
//! caller needs these access rights:
//!
//! | the report has | reader | right |
//! |---|---|---|
//! | a `state` and a `request_id` | the model's scheduler | `schedule` |
//! | a `state`, and a `sample_id` or `unmatched` | the hit statistics | `read` or `schedule` |
//! | a `result` | this node's counts for `Traffic` | `schedule` |
//!
//! A `state` says how far an engine is with one attempt, and may be repeated at any node. A
//! `result` says what the request's client has got. So a request with a retry has two reservations
//! with their states, and one result.
//!
//! Results count at most once. Each node counts those that it receives, so that the status page
//! works while no shard has a leader. A client that tries a second node therefore leaves the
//! results out, and counts them as lost. Counting them exactly once would need the log, or one node
//! for all counts, and only displays depend on them.
//!
//! Each report carries its whole reservation, so a renewal and an announcement after a failover are
//! the same report. A stream for each request would need a second form for HTTP, streams between
//! nodes, and a protocol to resume.
//!
//! A `result` changes only statistics, never a choice of engine. A caller with the right `schedule`
//! can report false but possible times, and end a request of its tenant whose id it knows. At an
//! engine without readable metrics, its reservation counts until the lease ends, for up to 10
//! minutes. Only a planned pull can be reported as failed, which can put up to half of the sources
//! into cooldown.

use futures_util::future::join_all;
use kvindex_core::limits::MAX_PROMPT_TOKENS;
use kvindex_core::replication::NodeId;
use kvindex_core::worker::DEFAULT_TENANT;
use kvindex_core::{DpRank, WorkerId};
use kvindex_proto::v1::{self, RequestResult, RequestState};
use std::collections::BTreeMap;
use std::time::Duration;

use super::Api;
use super::convert::{self, MAX_REPORTS};
use super::error::{ApiError, ApiErrorKind};
use super::hits::capped;
use crate::access::Caller;
use crate::exchange::statistics::forward_report;
use crate::node::TrafficKey;
use crate::schedule::{ModelKey, Report, SchedulerCall, SchedulerReply};
use kvindex_hits::{ReportedLoss, RouteReport, UnmatchedRequest};

/// Timeout for forwarding each report to the node that sampled its query for the hit statistics. An
/// unresponsive node must not delay the caller's next reports.
const STATISTICS_TIMEOUT: Duration = Duration::from_millis(20);
/// Estimated cost of processing one report, expressed as the number of bytes that could be hashed
/// in the same time (see `cost.rs`).
const REPORT_WORK: usize = 1 << 10;
/// Maximum length of `unmatched`, the reason why a request was routed without an index query.
const MAX_REASON_BYTES: usize = 32;

/// A report with its request.
#[derive(Debug, Clone, Copy)]
struct ReceivedReport<'a> {
    report: &'a v1::RequestReport,
    request: &'a v1::RoutedRequest,
}

/// Validates `unmatched`, the reason why a request was routed without an index query.
pub(super) fn check_reason(reason: &str) -> Result<(), ApiError> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    if reason.len() > MAX_REASON_BYTES || !reason.bytes().all(is_allowed) {
        let rule = format!(
            "must be one word of at most {MAX_REASON_BYTES} lower-case letters, digits and underscores"
        );
        return Err(ApiError::invalid("unmatched", rule));
    }
    Ok(())
}

/// Converts a request's plan (the engines chosen for it) to a report for the hit statistics.
/// Returns `None` if the plan names no worker that computes the prompt.
pub(super) fn route_report(
    request: &v1::RoutedRequest,
    state: RequestState,
) -> Option<RouteReport> {
    let step = request.prompt_step()?;
    Some(RouteReport {
        sample: request.sample_id as u32,
        worker: WorkerId::new(step.worker_id.as_str()).ok()?,
        dp_rank: DpRank(step.dp_rank),
        state,
        is_unverified: request.unverified,
        cached_tokens: None,
        prompt_tokens: (request.prompt_tokens > 0).then(|| capped(request.prompt_tokens)),
        has_usage: false,
        pull_tokens: capped(request.pull_step().map_or(0, |pull| pull.pulled_tokens)),
    })
}

impl<'a> ReceivedReport<'a> {
    fn new(report: &'a v1::RequestReport) -> Result<Self, ApiError> {
        let request = report.request.as_ref();
        let request = request.ok_or_else(|| ApiError::invalid("request", "is required"))?;
        let state = RequestState::checked(report.state)
            .map_err(|rule| ApiError::invalid("state", rule.to_string()))?;
        if state == RequestState::Unspecified && report.result == RequestResult::Unspecified as i32
        {
            return Err(ApiError::invalid(
                "state",
                "is required, unless the report has a result",
            ));
        }
        Ok(Self { report, request })
    }

    fn has_state(self) -> bool {
        self.report.state() != RequestState::Unspecified
    }

    fn has_result(self) -> bool {
        self.report.result() != RequestResult::Unspecified
    }

    fn has_reservation(self) -> bool {
        self.has_state() && self.request.request_id != 0
    }

    /// Checks the fields that only the statistics read.
    fn check_statistics(self) -> Result<(), ApiError> {
        let Self { report, request } = self;
        RequestResult::checked(report.result)
            .map_err(|rule| ApiError::invalid("result", rule.to_string()))?;
        let is_time = |time_ms: f64| time_ms.is_finite() && time_ms >= 0.0;
        if !report.ttft_ms.is_none_or(is_time) {
            return Err(ApiError::invalid(
                "ttft_ms",
                "must be a finite number, 0 or greater",
            ));
        }
        self.loss()?;
        check_reason(&request.unmatched).map_err(|error| error.within("request"))?;
        if !self.has_state() || self.has_reservation() {
            return Ok(());
        }
        let is_unmatched = !request.unmatched.is_empty();
        if is_unmatched == (request.sample_id != 0) {
            let rule =
                "a state without a request_id needs either the sample_id of a match, or unmatched";
            return Err(ApiError::invalid("request.sample_id", rule));
        }
        if is_unmatched && request.prompt_tokens == 0 && report.prompt_tokens.is_none() {
            let rule = "is required with unmatched; an estimate is enough";
            return Err(ApiError::invalid("request.prompt_tokens", rule));
        }
        if route_report(request, report.state()).is_none() {
            return Err(ApiError::invalid(
                "request.plan",
                "needs a serve or prefill step with a worker_id",
            ));
        }
        Ok(())
    }

    fn loss(self) -> Result<Option<ReportedLoss>, ApiError> {
        let Some(loss) = &self.report.loss else {
            return Ok(None);
        };
        match ReportedLoss::new(loss, MAX_PROMPT_TOKENS as u64) {
            Ok(loss) => Ok(Some(loss)),
            Err(invalid) => Err(ApiError::invalid(invalid.field, invalid.rule).within("loss")),
        }
    }

    /// Converts the report for the hit statistics. Returns `None` if it would not change them.
    fn route(self) -> Option<RouteReport> {
        let Self { report, request } = self;
        let state = report.state();
        let is_counted = request.sample_id != 0 || !request.unmatched.is_empty();
        // For a scheduled request, count only the final report. The `Schedule` call already
        // recorded the request's route, so the earlier reports, which keep its reservation from
        // expiring, add nothing to the statistics.
        let is_news = state.is_end() || self.has_state() && !self.has_reservation();
        if !is_counted || !is_news {
            return None;
        }
        let mut route = route_report(request, state)?;
        route.cached_tokens = report.cached_tokens;
        route.has_usage = report.prompt_tokens.or(report.cached_tokens).is_some();
        route.prompt_tokens = report.prompt_tokens.map(capped).or(route.prompt_tokens);
        // Count a request that was aborted after its first token as ended, because it still used
        // the cache.
        if state.is_end() && state != RequestState::Ended && report.ttft_ms.is_some() {
            route.state = RequestState::Ended;
            route.is_unverified = true;
        }
        Some(route)
    }
}

/// Applies `check` to each report, and names the report in the error.
fn check_each<T, U>(
    reports: impl IntoIterator<Item = T>,
    check: impl Fn(T) -> Result<U, ApiError>,
) -> Result<Vec<U>, ApiError> {
    let checked = reports.into_iter().enumerate().map(|(position, report)| {
        check(report).map_err(|error| error.within(&format!("reports[{position}]")))
    });
    checked.collect()
}

impl Api {
    pub(super) async fn report(
        &self,
        caller: &Caller,
        message: &v1::ReportRequest,
    ) -> Result<v1::ReportResponse, ApiError> {
        let count = message.reports.len();
        if count > MAX_REPORTS {
            return Err(ApiError::over_limit(
                "reports",
                "reports",
                count,
                MAX_REPORTS,
            ));
        }
        caller.budget().expect_work(count * REPORT_WORK).await;
        let reports = check_each(&message.reports, ReceivedReport::new)?;
        // Notify the schedulers first, so that an invalid statistics field cannot prevent a
        // reservation from ending.
        let delivered = self.notify_schedulers(caller, &reports).await?;
        check_each(reports.iter().copied(), ReceivedReport::check_statistics)?;
        self.count_results(caller, &reports)?;
        self.count_routes(caller, &reports).await;
        delivered.map(|()| v1::ReportResponse {})
    }

    /// Delivers the reports about reservations to their models' schedulers. The outer error means
    /// that no report was recorded; the inner one, that some exceeded the rate limit.
    async fn notify_schedulers(
        &self,
        caller: &Caller,
        reports: &[ReceivedReport<'_>],
    ) -> Result<Result<(), ApiError>, ApiError> {
        let convert = |received: &ReceivedReport<'_>| {
            let converted = received
                .has_reservation()
                .then(|| convert::report(received.report, received.request));
            converted.transpose()
        };
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (received, converted) in reports.iter().zip(check_each(reports, convert)?) {
            if let Some(report) = converted {
                let request = received.request;
                by_name
                    .entry((&request.tenant, &request.model))
                    .or_default()
                    .push(report);
            }
        }
        let mut deliveries = Vec::new();
        for ((tenant, model), reports) in by_name {
            let key = self.model_key(caller, tenant, model)?;
            deliveries.push(self.notify_scheduler(caller, key, reports));
        }
        Ok(join_all(deliveries).await.into_iter().collect())
    }

    async fn notify_scheduler(
        &self,
        caller: &Caller,
        key: ModelKey,
        reports: Vec<Report>,
    ) -> Result<(), ApiError> {
        if self.schedulers.get_or_create(&key).is_none() {
            return Ok(());
        }
        let claimant = caller.claimant();
        let call = SchedulerCall::Report { claimant, reports };
        let (SchedulerReply::TooManyReports(ignored), _) =
            self.schedulers.call(&key, call, None).await
        else {
            return Ok(());
        };
        self.access.metrics().record_refusal("rate_reports");
        // Omit `retry-after`, because a client would interpret it as overload and delay its other
        // reports.
        Err(ApiError::for_field(
            ApiErrorKind::Exhausted,
            "reports",
            format!(
                "{ignored} reports exceed the rate limit of {} and were ignored, the others were recorded; report each \
                 state of a scheduled request once, and repeat it once a second",
                caller.claimant()
            ),
        ))
    }

    fn count_results(
        &self,
        caller: &Caller,
        reports: &[ReceivedReport<'_>],
    ) -> Result<(), ApiError> {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for received in reports.iter().filter(|received| received.has_result()) {
            let request = received.request;
            by_name
                .entry((&request.tenant, &request.model))
                .or_default()
                .push(*received);
        }
        // Check all rights first, so that a refused call changes no counter.
        let mut by_model = Vec::new();
        for ((tenant, name), reports) in by_name {
            by_model.push((self.model_key(caller, tenant, name)?, reports));
        }
        let traffic = self.node.traffic();
        for (ModelKey { tenant, model }, reports) in by_model {
            let key = if traffic.has_workers(&tenant, &model) {
                TrafficKey::for_model(&tenant, &model)
            } else if self.is_known_tenant(caller, &tenant) {
                TrafficKey {
                    tenant: tenant.clone(),
                    model: None,
                }
            } else {
                continue;
            };
            for received in reports {
                let is_new = traffic.add_request(&key, received.report);
                if is_new && let Some(loss) = received.loss()? {
                    self.node.hits().report_loss(&tenant, &model, &loss);
                }
            }
        }
        Ok(())
    }

    /// Returns whether the tenant is known to exist. Only a caller with access to all tenants can
    /// name an arbitrary one.
    fn is_known_tenant(&self, caller: &Caller, tenant: &str) -> bool {
        tenant == DEFAULT_TENANT
            || !caller.has_all_tenants()
            || self.node.tenant_worker_count(tenant) > 0
    }

    async fn count_routes(&self, caller: &Caller, reports: &[ReceivedReport<'_>]) {
        let mut forwarded = Vec::new();
        for received in reports {
            let route = received.route();
            let Some(route) = route.filter(|route| self.may_report(caller, &route.worker)) else {
                continue;
            };
            let request = received.request;
            let sample_node = request.sample_id >> 32;
            if request.sample_id == 0 {
                self.count_unmatched(request, &route);
            } else if sample_node == self.node_id() {
                self.node.hits().report_route(route);
            } else {
                forwarded.push(forward_report(&self.cluster, NodeId(sample_node), route));
            }
        }
        if !forwarded.is_empty() {
            let _ = tokio::time::timeout(STATISTICS_TIMEOUT, join_all(forwarded)).await;
        }
    }

    fn count_unmatched(&self, request: &v1::RoutedRequest, route: &RouteReport) {
        if route.state != RequestState::Ended {
            return;
        }
        let unmatched = UnmatchedRequest {
            reason: request.unmatched.clone(),
            prompt_tokens: route.prompt_tokens.unwrap_or(0),
            cached_tokens: route.cached_tokens,
            has_usage: route.has_usage,
        };
        let id = (request.request_id != 0).then_some(request.request_id);
        self.node
            .hits()
            .report_unmatched(&route.worker, &unmatched, id);
    }

    /// Returns whether the caller may report on a worker. False for both unknown workers and those
    /// of other tenants, so that reports about either are ignored in the same way.
    pub(super) fn may_report(&self, caller: &Caller, worker: &WorkerId) -> bool {
        let tenant = self.node.worker_tenant(worker);
        tenant.is_some_and(|tenant| caller.can_access(&tenant))
    }
}
