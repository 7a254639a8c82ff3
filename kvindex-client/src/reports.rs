//! Sends a client's reports on its requests: state changes in batches, and the state of every open
//! (in-flight) request once a second. These periodic reports, or *renewals*, keep each request's
//! *reservation* (the scheduler's record of its load) from expiring, and restore the state on a
//! node that just took over scheduling a model.
//!
//! A call costs the client and the node much more than each report in it. A busy client therefore
//! sends a batch only every [`BUSY_PAUSE`], unless the changes are *pressing*, that is, likely to
//! affect the scheduler's next decision.
//!
//! Each node adds the request results that it receives (such as served or failed) to its
//! statistics. To avoid double counting, a report is resent to another node without its result.

use kvindex_net::LogThrottle;
use kvindex_proto::v1;
use kvindex_proto::v1::schedule_service_client::ScheduleServiceClient;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use crate::balancer::{Balancer, EndpointHealth};
use crate::deliveries::{Deliveries, Delivery, FlushError};
use crate::error::{CallError, with_timeout};

/// Lease of a reservation, which expires after this long without a report.
pub(crate) const LEASE_MS: u32 = 3000;
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two batches, in which further changes are collected.
const PAUSE: Duration = Duration::from_millis(5);
/// Time between two batches of a busy client: about one engine step.
const BUSY_PAUSE: Duration = Duration::from_millis(25);
/// Burst allowance: a client counts as busy only once it is this far ahead of one batch per
/// [`BUSY_PAUSE`], so short bursts are not delayed.
const FREE_BURST: Duration = Duration::from_secs(1);
/// Pending changes become pressing once their requests have this many prompt tokens in total: about
/// what an engine computes in one step.
const PRESSING_TOKENS: u64 = 2048;
const BATCH: usize = 512;
/// Once this many reports are unsent, new reports without a reservation are dropped. Limits memory
/// to a few megabytes while a node is slow.
const MAX_UNSENT: usize = 16_384;
/// Number of nodes to try for a batch. If all fail, the next renewal or the lease expiry corrects
/// the scheduler's state.
const ATTEMPTS: usize = 2;
/// Maximum number of cancellations kept for resending until a node responds. This is enough,
/// because a frozen node holds only a few hundred unread `Schedule` calls that need cancelling.
const MAX_UNANSWERED_CANCELLATIONS: usize = BATCH;

/// When the state of an open request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SendTime {
    /// Send the state with the next batch.
    Now,
    /// Send the state with the next renewal, because the node that chose the engine already knows
    /// it. If that node only substituted for the model's scheduling node, the renewal updates the
    /// scheduling node.
    WithNextRenewal,
}

/// The open requests of a client.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    deliveries: Deliveries,
    table: Mutex<ReportTable>,
    has_changes: Notify,
    has_pressing_changes: Notify,
    lost: AtomicU64,
    loss_warning: LogThrottle,
}

/// Marks all changes as pressing while a request waits in a node's queue, because any of them may
/// free an engine for it.
pub(crate) struct QueuedGuard<'a>(&'a Reports);

impl Drop for QueuedGuard<'_> {
    fn drop(&mut self) {
        self.0.table().queued_requests -= 1;
    }
}

/// Rate limiter for a client's report batches.
struct Pace {
    /// The time by which all batches so far would have been sent, at one per [`BUSY_PAUSE`].
    caught_up_at: Instant,
}

impl Pace {
    fn new() -> Self {
        Self {
            caught_up_at: Instant::now(),
        }
    }

    /// Waits after a batch until the next one may be sent.
    async fn pause(&mut self, reports: &Reports) {
        let now = Instant::now();
        let lead = self.caught_up_at.saturating_duration_since(now);
        let lead = lead.min(FREE_BURST) + BUSY_PAUSE;
        self.caught_up_at = now + lead;
        sleep(PAUSE).await;
        let due = now + lead.saturating_sub(FREE_BURST);
        if due > Instant::now() {
            let _ = timeout_at(due, reports.has_pressing_changes.notified()).await;
        }
    }
}

#[derive(Debug, Default)]
struct ReportTable {
    open: BTreeMap<u64, OpenReport>,
    changed: BTreeSet<u64>,
    /// Unsent final reports of reservations, and unsent reports without a reservation.
    ended: Vec<v1::RequestReport>,
    /// Unacknowledged cancellations, resent with each renewal. A frozen node may still reserve an
    /// engine for these requests when it resumes.
    unanswered_cancellations: Vec<v1::RequestReport>,
    /// The delivery that tracks the reports in `changed` and `ended`; `None` while both are empty.
    delivery: Option<Delivery>,
    /// Total prompt tokens of the requests whose state changed since reports were last sent.
    changed_tokens: u64,
    /// Number of this client's requests that wait in a node's queue.
    queued_requests: usize,
}

/// The state of an open request.
#[derive(Debug)]
pub(crate) struct OpenReport {
    pub(crate) progress: v1::RequestReport,
    /// Number of output tokens so far. It changes with each response chunk, so it is read only when
    /// a report is sent.
    pub(crate) output_tokens: Arc<AtomicU64>,
}

impl OpenReport {
    pub(crate) fn message(&self) -> v1::RequestReport {
        v1::RequestReport {
            output_tokens: self.output_tokens.load(Ordering::Relaxed),
            ..self.progress.clone()
        }
    }
}

/// The messages that are sent together, in one or more batches.
struct Round {
    messages: Vec<v1::RequestReport>,
    /// Tracks the round for `flush`; `None` if all messages are renewals.
    delivery: Option<Delivery>,
}

impl Reports {
    /// Sets the state of an open request.
    pub(crate) fn set(&self, id: u64, report: OpenReport, urgency: SendTime) {
        let mut table = self.table();
        if urgency == SendTime::Now {
            table.changed.insert(id);
            self.request_round(&mut table, &report.progress);
        }
        table.open.insert(id, report);
    }

    pub(crate) fn end(&self, id: u64, progress: v1::RequestReport) {
        let mut table = self.table();
        table.open.remove(&id);
        self.request_round(&mut table, &progress);
        table.ended.push(progress);
    }

    /// Adds a report that has no reservation.
    pub(crate) fn add(&self, report: v1::RequestReport) {
        let mut table = self.table();
        if table.ended.len() >= MAX_UNSENT {
            drop(table);
            // Begin a delivery and drop it unfinished, so that the next `flush` reports this loss.
            drop(self.deliveries.begin());
            return self.count_lost(&[report], &"too many reports wait for a slow node");
        }
        table
            .delivery
            .get_or_insert_with(|| self.deliveries.begin());
        // A report without a state only feeds the statistics, so it waits for the next batch that
        // is sent anyway.
        let has_state = report.state() != v1::RequestState::Unspecified;
        table.ended.push(report);
        if has_state || table.ended.len() >= BATCH {
            self.has_changes.notify_one();
        }
    }

    /// Triggers an immediate send, and waits until all reports so far are delivered or lost.
    pub(crate) async fn flush(&self) -> Result<(), FlushError> {
        self.has_changes.notify_one();
        self.has_pressing_changes.notify_one();
        self.deliveries.flush().await
    }

    pub(crate) fn lost_count(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    /// Counts these reports as possibly missing from the nodes' statistics, and logs a throttled
    /// warning.
    fn count_lost(&self, reports: &[v1::RequestReport], cause: &dyn Display) {
        let count = reports.iter().filter(|report| is_counted(report)).count() as u64;
        let lost_so_far = self.lost.fetch_add(count, Ordering::Relaxed) + count;
        if count > 0 && self.loss_warning.is_due() {
            tracing::warn!(
                %cause,
                lost_so_far,
                "some requests were reported to no node, so `kvindex hits` and the status page lack them; \
                 check the nodes with `kvindex doctor`"
            );
        }
    }

    /// Records that a request waits in a node's queue, until the returned guard is dropped.
    pub(crate) fn mark_queued(&self) -> QueuedGuard<'_> {
        self.table().queued_requests += 1;
        self.has_pressing_changes.notify_one();
        QueuedGuard(self)
    }

    fn request_round(&self, table: &mut ReportTable, change: &v1::RequestReport) {
        let record = change.request.as_ref();
        let tokens = record.map_or(0, |record| record.prompt_tokens);
        table.changed_tokens = table.changed_tokens.saturating_add(tokens);
        let is_routine = matches!(
            change.state(),
            v1::RequestState::Prefilled | v1::RequestState::Ended
        );
        if !is_routine || table.changed_tokens >= PRESSING_TOKENS || table.queued_requests > 0 {
            self.has_pressing_changes.notify_one();
        }
        table
            .delivery
            .get_or_insert_with(|| self.deliveries.begin());
        self.has_changes.notify_one();
    }

    pub(crate) fn open_count(&self) -> usize {
        self.table().open.len()
    }

    /// Takes the reports since the last round.
    fn take_changes(&self) -> Round {
        let mut table = self.table();
        let mut messages = std::mem::take(&mut table.ended);
        let changed = std::mem::take(&mut table.changed);
        table.changed_tokens = 0;
        let reports = changed.iter().filter_map(|id| table.open.get(id));
        messages.extend(reports.map(OpenReport::message));
        Round {
            messages,
            delivery: table.delivery.take(),
        }
    }

    /// Like [`Reports::take_changes`], and adds the unchanged open requests.
    fn take_all(&self) -> Round {
        let mut table = self.table();
        let mut messages = std::mem::take(&mut table.ended);
        table.changed.clear();
        table.changed_tokens = 0;
        messages.extend(table.open.values().map(OpenReport::message));
        messages.append(&mut table.unanswered_cancellations);
        Round {
            messages,
            delivery: table.delivery.take(),
        }
    }

    /// Saves the cancellations among unanswered messages, to resend them with the next renewal.
    fn keep_cancellations(&self, unanswered: &[v1::RequestReport]) {
        let kept = &mut self.table().unanswered_cancellations;
        for message in unanswered {
            let is_cancellation = message.state() == v1::RequestState::Cancelled;
            if is_cancellation && kept.len() < MAX_UNANSWERED_CANCELLATIONS {
                kept.extend(repeatable(message.clone()));
            }
        }
    }

    fn table(&self) -> MutexGuard<'_, ReportTable> {
        // No code panics while holding the lock.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns true if a report is the one that counts its request in the statistics.
fn is_counted(report: &v1::RequestReport) -> bool {
    report.result() != v1::RequestResult::Unspecified || !has_reservation(report)
}

fn has_reservation(report: &v1::RequestReport) -> bool {
    let request = report.request.as_ref();
    request.is_some_and(|request| request.request_id != 0)
}

/// Removes the fields of a report that the statistics count, leaving only the state update for the
/// scheduler, which is safe to deliver to two nodes. Returns `None` if the report has no such
/// update.
fn repeatable(mut report: v1::RequestReport) -> Option<v1::RequestReport> {
    if !has_reservation(&report) || report.state() == v1::RequestState::Unspecified {
        return None;
    }
    report.set_result(v1::RequestResult::Unspecified);
    report.loss = None;
    report.request.as_mut()?.unmatched.clear();
    Some(report)
}

/// Sends batches of changes and periodic renewals. Never returns.
pub(crate) async fn run(reports: Arc<Reports>, balancer: Arc<Balancer>, timeout: Duration) {
    let mut renew_at = Instant::now() + RENEW_INTERVAL;
    let mut pace = Pace::new();
    loop {
        let _ = timeout_at(renew_at, reports.has_changes.notified()).await;
        let round = if Instant::now() >= renew_at {
            renew_at = Instant::now() + RENEW_INTERVAL;
            reports.take_all()
        } else {
            reports.take_changes()
        };
        let outcome = send_all(&reports, &balancer, &round.messages, timeout).await;
        if let Some(delivery) = round.delivery {
            delivery.finish(outcome);
        }
        pace.pause(&reports).await;
    }
}

/// Why a batch was not accepted.
enum BatchError {
    /// A node rejected this batch, but may accept the next one.
    Rejected(CallError),
    /// No node responded. This does not affect endpoint health, because only routing calls exclude
    /// nodes.
    Unanswered(CallError),
}

async fn send_all(
    reports: &Reports,
    balancer: &Balancer,
    messages: &[v1::RequestReport],
    timeout: Duration,
) -> Result<(), CallError> {
    let mut outcome = Ok(());
    for (number, batch) in messages.chunks(BATCH).enumerate() {
        match send(reports, balancer, batch, timeout).await {
            Ok(()) => {}
            Err(BatchError::Rejected(error)) => outcome = Err(error),
            Err(BatchError::Unanswered(error)) => {
                let unanswered = &messages[number * BATCH..];
                reports.keep_cancellations(unanswered);
                // Do not send the remaining batches: they would wait for the same nodes that have
                // not answered.
                reports.count_lost(&unanswered[batch.len()..], &error);
                return Err(error);
            }
        }
    }
    outcome
}

async fn send(
    reports: &Reports,
    balancer: &Balancer,
    batch: &[v1::RequestReport],
    timeout: Duration,
) -> Result<(), BatchError> {
    let mut unsent = batch.to_vec();
    let mut tried = Vec::new();
    let mut last_error = None;
    while tried.len() < ATTEMPTS
        && !unsent.is_empty()
        && let Some(endpoint) = balancer.pick(EndpointHealth::Open, &tried)
    {
        let mut service = ScheduleServiceClient::new(endpoint.call_channel(Some(timeout)));
        let call = service.report(v1::ReportRequest {
            reports: unsent.clone(),
        });
        let Err((error, verdict)) = with_timeout(timeout, call).await else {
            return Ok(());
        };
        tracing::debug!(server = endpoint.server, %error, "reports not delivered");
        if !verdict.is_endpoint_failure() {
            // Do not count a rate-limited batch as lost. The node still adds it to its statistics,
            // because the limit applies only to the scheduler's state updates.
            let is_over_rate = matches!(
                error,
                CallError::Refused {
                    code: tonic::Code::ResourceExhausted,
                    ..
                }
            );
            if !is_over_rate {
                reports.count_lost(&unsent, &error);
            }
            return Err(BatchError::Rejected(error));
        }
        if !verdict.unsent {
            reports.count_lost(&unsent, &error);
            unsent = unsent.into_iter().filter_map(repeatable).collect();
        }
        last_error = Some(error);
        tried.push(endpoint);
    }
    let error = last_error.unwrap_or_else(|| balancer.no_usable_endpoint());
    reports.count_lost(&unsent, &error);
    Err(BatchError::Unanswered(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(state: v1::RequestState) -> v1::RequestReport {
        v1::RequestReport {
            request: Some(v1::RoutedRequest {
                request_id: 1,
                ..Default::default()
            }),
            state: state.into(),
            ..Default::default()
        }
    }

    fn ended(prompt_tokens: u64) -> v1::RequestReport {
        v1::RequestReport {
            request: Some(v1::RoutedRequest {
                prompt_tokens,
                ..Default::default()
            }),
            ..progress(v1::RequestState::Ended)
        }
    }

    /// Returns the pauses between 100 back-to-back batches, if the requests in `changes` end during
    /// each pause.
    async fn pauses(reports: &Reports, changes: &[v1::RequestReport]) -> Vec<Duration> {
        let mut pace = Pace::new();
        let mut pauses = Vec::new();
        for _ in 0..100 {
            let began = Instant::now();
            for change in changes {
                reports.end(1, change.clone());
            }
            pace.pause(reports).await;
            pauses.push(began.elapsed());
            assert_eq!(reports.take_changes().messages.len(), changes.len());
        }
        pauses
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_client_collects_small_changes_for_longer() {
        let reports = Reports::default();
        drop(reports.mark_queued());
        let pauses = pauses(&reports, &[ended(100)]).await;
        assert_eq!(pauses[..40], [PAUSE; 40]);
        assert_eq!(pauses[60..], [BUSY_PAUSE; 40]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_client_does_not_delay_pressing_changes() {
        for changes in [
            vec![ended(PRESSING_TOKENS)],
            vec![ended(PRESSING_TOKENS / 4); 4],
            vec![progress(v1::RequestState::Failed)],
            vec![progress(v1::RequestState::Cancelled)],
        ] {
            let reports = Reports::default();
            assert_eq!(pauses(&reports, &changes).await, [PAUSE; 100]);
        }
        let reports = Reports::default();
        let _queued = reports.mark_queued();
        assert_eq!(pauses(&reports, &[ended(100)]).await, [PAUSE; 100]);
    }

    #[test]
    fn generated_tokens_cause_no_message_and_go_with_the_renewal() {
        let reports = Reports::default();
        let output_tokens = Arc::new(AtomicU64::new(0));
        let report = OpenReport {
            progress: progress(v1::RequestState::Prefilled),
            output_tokens: Arc::clone(&output_tokens),
        };
        reports.set(1, report, SendTime::WithNextRenewal);
        output_tokens.store(7, Ordering::Relaxed);
        assert!(reports.take_changes().messages.is_empty());
        assert_eq!(reports.take_all().messages[0].output_tokens, 7);
    }

    #[test]
    fn unanswered_cancellations_go_with_the_next_renewal() {
        let reports = Reports::default();
        let cancelled = progress(v1::RequestState::Cancelled);
        reports.keep_cancellations(&[progress(v1::RequestState::Ended), cancelled.clone()]);
        assert_eq!(reports.take_all().messages, [cancelled]);
        assert!(reports.take_all().messages.is_empty());
    }

    #[test]
    fn repeated_report_counts_nothing() {
        let end = progress(v1::RequestState::Ended);
        let mut counted = end.clone();
        counted.set_result(v1::RequestResult::Served);
        counted.request.get_or_insert_default().unmatched = "too_short".into();
        assert_eq!(repeatable(counted.clone()), Some(end));
        counted.request.get_or_insert_default().request_id = 0;
        assert_eq!(repeatable(counted), None);
    }

    #[tokio::test(start_paused = true)]
    async fn reports_for_a_silent_node_are_bounded_and_count_as_lost() {
        let silent_node = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let config = crate::ClientConfig::new(silent_node.local_addr().unwrap().to_string());
        let client = crate::Client::connect(config).unwrap();
        for _ in 0..MAX_UNSENT + 5 {
            client.report(v1::RequestReport::default());
        }
        assert_eq!(client.stats().lost_reports, 5);
        client.flush().await.unwrap_err();
        assert_eq!(client.stats().lost_reports, MAX_UNSENT as u64 + 5);
    }
}
