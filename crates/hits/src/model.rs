//! Follows the sampled queries of one model: from the answer, through the router's reports, to the
//! check that an engine has stored the prompt. A sample's tokens are divided among *bins*,
//! one for each cache outcome.
//!
//! The sample of a `Schedule` call counts only when its caller reports the request's end under the
//! sample's id. If the answer came too late or got lost, the caller does not know that id, and
//! reports the request as unmatched. So each request counts once, whether the `Schedule` call or
//! the report arrives first.
//!
//! Withdrawing a late sample by its request id would keep running requests in the bins. But that
//! message could reach another node, or arrive before the call.

use foldhash::HashMap;
use kvindex_core::internal::{HeldPrefix, StreamRef, least_match_of_prefix};
use kvindex_core::{DpRank, Prompt, Query, SequenceHash, WorkerId, WorkerSpec};
use kvindex_ingest::TrustState;
use kvindex_proto::v1::RequestState;
use kvindex_traffic::{TimeStep, Window};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use strum::VariantArray;

use super::counts::{Bin, HitCounts, Timeline};
use super::curve::CurveSums;
use super::engines::{
    BlockEvidence, EngineCounters, EventSupply, KnownEngines, PromptShape, StreamCounts,
};
use super::history::{
    BlockChanges, BlockHistory, PromptHistory, StreamKey, is_decoder, stream_key,
};
use super::keys::name_hash;
use super::losses::ReportedLoss;
use super::matches::{FleetMatch, FleetMatches};
use super::prefixes::{HotPrefix, SampledQuery, Sketch};
use super::prompt_checks::{CheckedQuery, PromptChecks, PromptProof, RouteProgress, WatchFilter};
use super::repeats::{RepeatCause, RepeatDetector, SEARCHED_TOKENS};
use super::requests::{CountedEnds, NO_EVENTS, QueryScope, UnmatchedRequest};
use super::sampler::{QuerySampler, SamplingWindow};
use super::self_check::{CheckResult, CheckSums, EngineEvidence};

/// How long a sample waits for its reports.
const REPORT_TIMEOUT_MS: u64 = 300_000;
/// How long the sample of a scheduled request waits for the request's end; after that, the request
/// is not counted at all. A model may reason for many minutes.
const END_TIMEOUT_MS: u64 = 1_800_000;
/// How long a sample stays open after its request's end, for a report about its prefill worker.
const LATE_REPORT_MS: u64 = 2_000;
/// Cost of matching one stream, which the sampler uses to adapt its rate. The unit is one visit of
/// a *block copy*: the history's record of one block at one stream.
const WORK_PER_STREAM: usize = 16;
/// Maximum of a [`Surplus`], in *tracked* blocks: the subset of blocks that the history records,
/// each of which represents many.
const MAX_SURPLUS_BLOCKS: f64 = 16.0;
/// Bytes allowed for open samples (those awaiting a report), per block copy that the history may
/// hold.
const OPEN_BYTES_PER_COPY: usize = 64;
/// Block copies of the history for each open check. That allows 4,000 checks of about 250 bytes.
const COPIES_PER_CHECK: usize = 25;

/// Information from a router about the request behind a query.
#[derive(Debug, Clone, Copy, Default)]
pub struct QueryContext {
    /// The router will report the route if the query is sampled.
    pub will_report: bool,
    /// The query belongs to a `Schedule` call, so it counts only when its request has ended.
    pub is_scheduled: bool,
    /// Estimated tokens of the whole request, if the query has only a prefix; otherwise 0.
    pub total_tokens: u64,
    /// Estimated tokens that the request shares with its previous turn; 0 if unknown.
    pub repeated_tokens: u64,
}

impl QueryContext {
    fn request_tokens(self, query: &Query<'_>) -> u64 {
        self.total_tokens.max(query.prompt_tokens() as u64)
    }

    fn scope(self, query: &Query<'_>) -> QueryScope {
        match query.prompt {
            _ if self.total_tokens == 0 => QueryScope::Whole,
            Prompt::Tokens { .. } => QueryScope::PartialPrompt,
            _ => QueryScope::KnownPrefix,
        }
    }
}

/// A router's report about a sampled query.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteReport {
    /// The result of [`ModelHits::record`].
    pub sample: u32,
    /// The chosen worker.
    pub worker: WorkerId,
    /// The chosen rank.
    pub dp_rank: DpRank,
    /// State of the request. Until it ends, the worker's match counts as a hit. A cancelled or
    /// failed request does not count; its retry has its own query.
    pub state: RequestState,
    /// True if there is no evidence that this stream stored the prompt. The request still counts.
    pub is_unverified: bool,
    /// Prompt tokens that the engine reused, according to its response.
    pub cached_tokens: Option<u64>,
    /// Tokens of the whole request. Replaces the number in the query.
    pub prompt_tokens: Option<u64>,
    /// Whether the response reported any token count.
    pub has_usage: bool,
    /// Tokens that the worker was instructed to pull from a peer; 0 without a pull.
    pub pull_tokens: u64,
}

impl RouteReport {
    fn progress(&self, now_ms: u64) -> RouteProgress {
        if self.state != RequestState::Ended || self.is_unverified {
            return RouteProgress::Sent;
        }
        RouteProgress::Served {
            worker: self.worker.clone(),
            dp_rank: self.dp_rank,
            at_ms: now_ms,
        }
    }
}

/// The hit statistics of one tenant's model.
#[derive(Debug)]
pub struct ModelHits {
    pub tenant: String,
    pub model: String,
    sampler: QuerySampler,
    /// Copy of the hash threshold below which the history tracks a block, for reading without the
    /// lock.
    threshold: AtomicU64,
    /// The filter of `ModelState::checks`, for reading without the lock.
    watch_filter: Arc<WatchFilter>,
    last_scheduled_ms: AtomicU64,
    /// Block history, samples and counts. Never lock this while holding an index lock.
    pub(super) state: Mutex<ModelState>,
    prefixes: Mutex<Sketch>,
}

#[derive(Debug)]
pub(super) struct ModelState {
    pub(super) history: BlockHistory,
    engines: KnownEngines,
    window: SamplingWindow,
    repeats: RepeatDetector,
    /// Samples that wait for a report, by number.
    open: BTreeMap<u64, QuerySample>,
    pub(super) open_bytes: usize,
    next_number: u64,
    /// Deadline and number of each open sample, ordered by deadline.
    deadlines: BTreeSet<(u64, u64)>,
    counted_ends: CountedEnds,
    /// Closing time and number of each open sample whose request has ended.
    ended: BTreeSet<(u64, u64)>,
    pub(super) checks: PromptChecks,
    /// The number of checks with each [`CheckResult`].
    check_results: [u64; CheckResult::VARIANTS.len()],
    evicted_surplus: Surplus,
    cleared_surplus: Surplus,
    /// Counts by period. Includes open samples, whose bins a report may still change.
    timeline: Timeline,
    /// Cumulative counts. Excludes open samples, so that the values never decrease.
    total: HitCounts,
}

/// Estimated evicted or cleared tokens that are carried over to later prompts. One tracked block
/// represents many, so the estimate can exceed the tokens that a prompt missed. The excess replaces
/// tokens of later prompts that would count as never seen.
#[derive(Debug, Default)]
struct Surplus(f64);

impl Surplus {
    /// Adds `tokens`, then withdraws and returns up to `wanted`. Caps the remainder at `limit`.
    fn exchange(&mut self, tokens: f64, wanted: f64, limit: f64) -> f64 {
        let available = self.0 + tokens;
        let taken = available.min(wanted);
        self.0 = (available - taken).min(limit);
        taken
    }
}

/// A sampled query. Lengths are in tokens.
#[derive(Debug)]
struct QuerySample {
    at_ms: u64,
    /// Number of queries that this sample represents.
    queries: f64,
    scope: QueryScope,
    is_scheduled: bool,
    /// Length of the whole request according to the query, and length of the queried part.
    tokens: f64,
    queried: f64,
    /// Length of the queried blocks that an engine can reuse.
    reusable: f64,
    repeated: RepeatedPart,
    /// Longest and mean match across the streams.
    best: f64,
    mean: f64,
    evicted: f64,
    cleared: f64,
    is_in_curve: bool,
    /// Match length of each stream that has a match.
    matches: Vec<(StreamKey, f64)>,
    lora: Option<String>,
    /// Hashes of the reusable blocks; empty if memory is short.
    hashes: Vec<SequenceHash>,
    route: Option<ChosenStream>,
}

/// Extrapolates a match when the router queried only a known prefix of a conversation. If that
/// prefix is cached, the rest of the previous turn is assumed to be cached too, because both were
/// last used together.
#[derive(Debug, Clone, Copy, Default)]
struct RepeatedPart {
    /// Minimum match length at which the known prefix counts as cached.
    least_match: f64,
    /// Length to which a match of the known prefix is extrapolated; 0 if the query has no known
    /// prefix.
    tokens: f64,
}

impl RepeatedPart {
    /// Returns the extrapolated length of a match.
    fn extend(self, matched: f64) -> f64 {
        if matched > 0.0 && matched >= self.least_match {
            matched.max(self.tokens)
        } else {
            matched
        }
    }
}

/// The hashes of a prompt's blocks, with the block size that the history uses.
#[derive(Debug)]
struct HistoryHashes {
    block_size: u32,
    hashes: Vec<SequenceHash>,
}

#[derive(Debug)]
struct ChosenStream {
    report: RouteReport,
    key: StreamKey,
    is_decoder: bool,
    events: EventSupply,
}

impl ChosenStream {
    /// Returns true if a later report about `worker` replaces this one. Reports may arrive in any
    /// order.
    fn is_replaced_by(&self, worker: &WorkerSpec) -> bool {
        match (self.is_decoder, is_decoder(worker)) {
            // In a prefill/decode pair, the report about the prefill worker takes precedence.
            (true, false) => true,
            (false, true) => false,
            // Until the request ends, a retry may choose another worker.
            _ => !self.report.state.is_end(),
        }
    }
}

impl ModelHits {
    /// Creates empty statistics.
    #[must_use]
    pub fn new(tenant: &str, model: &str, now_ms: u64) -> Self {
        let state = ModelState {
            history: BlockHistory::new(),
            engines: KnownEngines::default(),
            window: SamplingWindow::default(),
            repeats: RepeatDetector::default(),
            open: BTreeMap::new(),
            open_bytes: 0,
            // Start numbering at the current time, so that reports from before a restart match no
            // sample.
            next_number: now_ms,
            deadlines: BTreeSet::new(),
            counted_ends: CountedEnds::default(),
            ended: BTreeSet::new(),
            checks: PromptChecks::default(),
            check_results: Default::default(),
            evicted_surplus: Surplus::default(),
            cleared_surplus: Surplus::default(),
            timeline: Timeline::default(),
            total: HitCounts::default(),
        };
        Self {
            tenant: tenant.into(),
            model: model.into(),
            sampler: QuerySampler::default(),
            threshold: state.history.threshold.into(),
            watch_filter: Arc::clone(&state.checks.filter),
            last_scheduled_ms: AtomicU64::new(0),
            state: state.into(),
            prefixes: Sketch::new(Duration::from_millis(now_ms)).into(),
        }
    }

    /// Sets the maximum number of block copies in the history.
    pub fn limit_history(&self, copies: usize, now_ms: u64) {
        let history = &mut self.state.lock().history;
        history.max_copies = copies;
        history.enforce_limit(now_ms);
    }

    /// Frees the history of a model without workers if it has more than `max_copies`. The counts
    /// stay. Returns the number of copies that remain.
    pub(super) fn drop_history_above(&self, max_copies: usize) -> usize {
        let history = &mut self.state.lock().history;
        if history.copies > max_copies {
            *history = BlockHistory::new();
            self.threshold.store(history.threshold, Relaxed);
        }
        history.copies
    }

    /// Starts to collect the changes of one command for `worker`.
    #[must_use]
    pub fn collector(&self, worker: Arc<WorkerSpec>) -> BlockChanges {
        BlockChanges::new(
            worker,
            self.threshold.load(Relaxed),
            Arc::clone(&self.watch_filter),
        )
    }

    /// Adds the changes of one command to the history.
    pub fn apply(&self, changes: &BlockChanges, now_ms: u64) {
        let state = &mut *self.state.lock();
        let computed = state.history.apply(changes, now_ms);
        self.threshold.store(state.history.threshold, Relaxed);
        if changes.events_ms.is_some() {
            state.engines.record_events(changes.stored, now_ms);
        }
        if let Some(hashing) = changes.device_hashing {
            state.checks.add_hashing(hashing, now_ms);
        }
        for key in &changes.watched {
            state.checks.record_store(*key, now_ms, |at_ms| {
                state.timeline.at(at_ms).checks += 1.0;
                state.check_results[CheckResult::Stored as usize] += 1;
            });
        }
        let is_history = |at_ms| state.engines.is_history(&changes.worker.id, at_ms);
        if computed.blocks > 0 && !changes.is_restored && !changes.events_ms.is_some_and(is_history)
        {
            state.timeline.at(now_ms).computed.merge(computed);
            state.total.computed.merge(computed);
        }
    }

    /// Adds a worker. Blocks that it stored before `since_ms` do not count as computed.
    pub fn add_engine(&self, worker: &WorkerId, since_ms: u64, events: EventSupply) {
        self.state.lock().engines.add(worker, since_ms, events);
    }

    /// Removes a worker that has left this model.
    pub fn remove_engine(&self, worker: &WorkerId) {
        self.state.lock().engines.remove(worker);
    }

    /// Records a scrape of an engine's counters, and returns the increase that counts. The scrapes
    /// of one address must arrive in order.
    pub fn read_counters(
        &self,
        worker: &WorkerSpec,
        address: &str,
        counters: EngineCounters,
        now_ms: u64,
    ) -> Option<kvindex_traffic::TokenSums> {
        let state = &mut *self.state.lock();
        // Reset the sampling rate here if the model is idle, because scrapes arrive even without
        // requests. Otherwise the low rate of a past busy period would apply to the next requests.
        self.sampler.reset_if_idle(&mut state.window, now_ms);
        let counts = state.timeline.at(now_ms);
        let shape = PromptShape {
            block_size: state.history.hashing.map(|(block_size, _)| block_size),
            mean_tokens: (counts.prompts >= 1.0)
                .then(|| counts.prompt_tokens() as f64 / counts.prompts),
        };
        let increase = state
            .engines
            .read(worker, address, counters, shape, now_ms)?;
        counts.engines.merge(increase.tokens);
        counts.engines_pulled = counts.engines_pulled.saturating_add(increase.pulled_tokens);
        Some(increase.tokens)
    }

    /// Records the states of the streams, and returns what this node has seen of the engines, for
    /// the self-check.
    pub fn evidence(&self, streams: StreamCounts, now_ms: u64) -> EngineEvidence {
        let engines = &mut self.state.lock().engines;
        engines.record_streams(streams, now_ms);
        engines.evidence(now_ms)
    }

    /// Returns whether the engine at an address has had blocks to announce.
    pub fn block_evidence(&self, address: &str, now_ms: u64) -> BlockEvidence {
        self.state.lock().engines.block_evidence(address, now_ms)
    }

    /// Records a `Schedule` call, which shows that a router is there even if it has no prompt.
    pub fn record_schedule_call(&self, now_ms: u64) {
        self.last_scheduled_ms.store(now_ms, Relaxed);
    }

    /// Returns the time of the last `Schedule` call; 0 if there was none.
    pub fn last_scheduled_ms(&self) -> u64 {
        self.last_scheduled_ms.load(Relaxed)
    }

    /// Returns the results of the checks within a window.
    pub fn check_sums(&self, window: Window) -> Vec<(TimeStep, CheckSums)> {
        self.state.lock().checks.sums(window)
    }

    /// Returns the number of checks with each result since tracking began.
    pub fn check_results(&self) -> impl Iterator<Item = (CheckResult, u64)> {
        let counts = self.state.lock().check_results;
        CheckResult::VARIANTS.iter().copied().zip(counts)
    }

    /// Counts a request that had no query. Routers report all such requests, so each has weight 1.
    /// A request with an id counts once, even if its report is repeated.
    pub fn record_unmatched(
        &self,
        request: &UnmatchedRequest,
        request_id: Option<u64>,
        now_ms: u64,
    ) {
        let state = &mut *self.state.lock();
        if request_id.is_some_and(|id| !state.counted_ends.insert(id)) {
            return;
        }
        state.timeline.at(now_ms).add_unmatched(request, 1.0);
        state.total.add_unmatched(request, 1.0);
    }

    /// Records how many tokens a conversation turn failed to reuse from the previous turn.
    pub fn record_loss(&self, loss: &ReportedLoss, now_ms: u64) {
        self.state.lock().timeline.at(now_ms).losses.add(loss);
    }

    /// Forgets which blocks a worker holds, because a snapshot has replaced them.
    pub fn reset_worker(&self, worker: &WorkerId) {
        self.state.lock().history.remove_worker(worker);
    }

    /// Counts a valid query without locking. If it is sampled, returns the weight for
    /// [`record`](Self::record).
    #[must_use]
    pub fn sample(&self, query: &Query<'_>, context: QueryContext) -> Option<u64> {
        self.sampler.sample(context.request_tokens(query))
    }

    /// Counts a sampled query for the hot prefixes. `held` is the longest prefix of its prompt that
    /// a stream holds.
    pub fn record_prefix(
        &self,
        weight: u64,
        query: &Query<'_>,
        held: Option<HeldPrefix<'_>>,
        context: QueryContext,
        now_ms: u64,
    ) {
        let queries = weight as f64 / context.request_tokens(query) as f64;
        let sampled = held.map(|held| SampledQuery {
            lora: query.lora,
            held,
        });
        self.prefixes
            .lock()
            .record(Duration::from_millis(now_ms), queries, sampled.as_ref());
    }

    /// Returns the hot prefixes, and the number of queries per second.
    pub(super) fn hot_prefixes(&self, now_ms: u64) -> (Vec<HotPrefix>, f64) {
        self.sampler
            .reset_if_idle(&mut self.state.lock().window, now_ms);
        self.prefixes
            .lock()
            .list(&self.model, Duration::from_millis(now_ms))
    }

    /// Records a sampled query with the matches of all its streams. Returns the sample's id if a
    /// report will follow. O(tokens + streams).
    pub fn record(
        &self,
        weight: u64,
        query: &Query<'_>,
        matches: &FleetMatches,
        context: QueryContext,
        now_ms: u64,
    ) -> Option<u32> {
        let hashing = self.state.lock().history.hashing;
        let hashing =
            hashing.filter(|(size, _)| query.block_size.is_none_or(|asked| asked == *size));
        let hashed = hashing.map(|(block_size, scheme)| HistoryHashes {
            block_size,
            hashes: query.block_hashes(block_size, scheme).into_owned(),
        });
        let matched_tokens = matches
            .streams
            .iter()
            .map(|found| found.tokens)
            .max()
            .unwrap_or(0);
        let proof = self.proof(query, context, matched_tokens);
        let state = &mut *self.state.lock();
        let (mut sample, visits) = state.analyse(weight, query, context, matches, hashed, now_ms);
        let work = visits + sample.hashes.len() + WORK_PER_STREAM * matches.streams.len();
        self.sampler.adapt(
            &mut state.window,
            weight,
            context.request_tokens(query),
            work,
            now_ms,
        );
        sample.count(state.timeline.at(now_ms), 1.0);
        let number = state.next_number;
        state.next_number += 1;
        let checked = CheckedQuery {
            at_ms: now_ms,
            queries: sample.queries,
            matched_tokens: matched_tokens as u32,
            is_scheduled: context.is_scheduled,
        };
        state.add_check(number, checked, proof);
        if !context.will_report {
            sample.count(&mut state.total, 1.0);
            return None;
        }
        if state.open_bytes + sample.bytes() > state.max_open_bytes() / 2 {
            sample.hashes = Vec::new();
        }
        state.open_bytes += sample.bytes();
        state.deadlines.insert((sample.deadline_ms(), number));
        state.open.insert(number, sample);
        state.close_old(now_ms);
        Some(number as u32)
    }

    /// Returns what would prove that an engine sees the queried prompt.
    fn proof(
        &self,
        query: &Query<'_>,
        context: QueryContext,
        matched_tokens: usize,
    ) -> PromptProof {
        // A gateway's prefix is an estimate, and may differ from the engine's: a chat template can
        // rewrite earlier turns, and it closes a message that was cut before an image. A hybrid
        // model may have a prefix cached that does not match, and then never stores it again.
        let is_prefix = context.scope(query) != QueryScope::Whole;
        if is_prefix && (context.is_scheduled || self.state.lock().engines.streams.has_hybrid) {
            return PromptProof::Impossible;
        }
        if matches!(query.prompt, Prompt::EngineHashes(_)) {
            self.watch_filter.has_engine_hashes.store(true, Relaxed);
        }
        let hashings = self.state.lock().checks.hashings();
        PromptProof::new(query, matched_tokens, &hashings)
    }

    /// Records a report about `worker`. A later choice replaces an earlier one, as after a retry.
    /// Ignores reports about unknown samples.
    pub fn report(&self, report: RouteReport, worker: &WorkerSpec, now_ms: u64) {
        let state = &mut *self.state.lock();
        // A sample id is the low 32 bits of the sample's number.
        let age = (state.next_number as u32).wrapping_sub(report.sample);
        let number = state.next_number.wrapping_sub(age.into());
        let is_memory_short = state.open_bytes > state.max_open_bytes() / 2;
        let Some(sample) = state.open.get_mut(&number) else {
            return;
        };
        if matches!(report.state, RequestState::Cancelled | RequestState::Failed) {
            state.withdraw(number);
            state.checks.withdraw(number);
            return;
        }
        let is_decoder = is_decoder(worker);
        if sample
            .route
            .as_ref()
            .is_some_and(|route| !route.is_replaced_by(worker))
        {
            return;
        }
        let key = stream_key(StreamRef {
            worker: &report.worker,
            dp_rank: report.dp_rank,
        });
        let earlier = sample.route.as_ref().filter(|route| route.key == key);
        if earlier.is_none() {
            state.history.mark_prompt_used(
                key,
                &sample.hashes,
                name_hash(sample.lora.as_deref()),
                now_ms,
            );
        }
        if report.state.is_end() {
            state.ended.insert((now_ms + LATE_REPORT_MS, number));
        }
        let has_sent_events = state.history.streams.contains_key(&key);
        let events = if state.engines.lacks_events(&report.worker) && !has_sent_events {
            EventSupply::Absent
        } else {
            EventSupply::Expected
        };
        if events == EventSupply::Absent {
            state.checks.close(number);
        } else {
            state.checks.narrow(number, report.progress(now_ms));
        }
        let counts = state.timeline.at(sample.at_ms);
        sample.count(counts, -1.0);
        sample.route = Some(ChosenStream {
            report,
            key,
            is_decoder,
            events,
        });
        sample.count(counts, 1.0);
        // Drop the other streams' matches, which matter only if the request moves to another
        // stream. If they were kept, the memory limit would discard the sample before a long
        // response ends.
        if is_memory_short && sample.is_scheduled {
            state.open_bytes -= sample.bytes();
            sample.matches.retain(|(stream, _)| *stream == key);
            sample.matches.shrink_to_fit();
            state.open_bytes += sample.bytes();
        }
    }

    /// Closes the samples whose request has ended, or whose reports are overdue.
    pub fn close_samples(&self, now_ms: u64) {
        let state = &mut *self.state.lock();
        while let Some(&(due_ms, number)) = state.ended.first()
            && due_ms <= now_ms
        {
            state.ended.pop_first();
            state.close(number);
        }
        state.close_old(now_ms);
    }

    /// Gives a result to each check that has waited long enough. `trust` returns the state of a
    /// stream; `None` if it is gone, or has a batch in flight. O(open checks).
    pub fn expire_checks(&self, now_ms: u64, trust: impl Fn(StreamRef<'_>) -> Option<TrustState>) {
        let state = &mut *self.state.lock();
        let queued_since_ms = state.engines.queued_since_ms(now_ms);
        state
            .checks
            .expire(now_ms, queued_since_ms, |query, route| {
                let result = missing_prompt_result(query, route, &state.history, &trust)?;
                let counts = state.timeline.at(query.at_ms);
                counts.checks += 1.0;
                if let (CheckResult::StaleStream, RouteProgress::Served { worker, .. }) =
                    (result, route)
                {
                    counts.stale.requests += 1.0;
                    counts.stale.workers.add(&worker.to_string(), 1.0);
                }
                state.check_results[result as usize] += 1;
                Some(result)
            });
    }

    /// Returns the periods that overlap the last `window_ms`.
    #[must_use]
    pub fn timeline(&self, window_ms: u64, now_ms: u64) -> Timeline {
        self.state.lock().timeline.window(window_ms, now_ms)
    }

    /// Returns the bins and computed tokens since tracking began, for Prometheus counters.
    pub fn total(&self) -> HitCounts {
        self.state.lock().total.clone()
    }
}

/// Returns the result for a prompt that no engine has stored in time; `None` if that proves nothing.
fn missing_prompt_result(
    query: &CheckedQuery,
    route: &RouteProgress,
    history: &BlockHistory,
    trust: impl Fn(StreamRef<'_>) -> Option<TrustState>,
) -> Option<CheckResult> {
    let unconfirmed = (history.stored_ms >= query.at_ms).then_some(CheckResult::Missing);
    let stream = match route {
        // The request still waits in the scheduler's queue, or the caller never got its answer.
        RouteProgress::Unreported if query.is_scheduled => return None,
        RouteProgress::Unreported | RouteProgress::Sent => return unconfirmed,
        RouteProgress::Served {
            worker, dp_rank, ..
        } => StreamRef {
            worker,
            dp_rank: *dp_rank,
        },
    };
    let known = history.streams.get(&stream_key(stream));
    let has_stored = known.is_some_and(|known| known.stored_ms >= query.at_ms);
    match trust(stream)? {
        TrustState::Live if has_stored => Some(CheckResult::PromptMismatch),
        // The new blocks may continue a prefix that is not recovered yet.
        TrustState::Partial => unconfirmed,
        _ => Some(CheckResult::StaleStream),
    }
}

impl ModelState {
    fn add_check(&mut self, number: u64, query: CheckedQuery, proof: PromptProof) {
        if matches!(proof, PromptProof::Matched) {
            self.timeline.at(query.at_ms).checks += 1.0;
            self.check_results[CheckResult::Stored as usize] += 1;
        }
        let max_open = self.history.max_copies / COPIES_PER_CHECK;
        self.checks.add(number, query, proof, max_open);
    }

    /// Compares a query with the history, and counts everything that does not depend on the route.
    /// Also returns the number of visited copies.
    fn analyse(
        &mut self,
        weight: u64,
        query: &Query<'_>,
        context: QueryContext,
        matches: &FleetMatches,
        hashed: Option<HistoryHashes>,
        now_ms: u64,
    ) -> (QuerySample, usize) {
        let block_size = hashed
            .as_ref()
            .map_or(matches.block_size, |prompt| prompt.block_size);
        let matches = &matches.streams;
        let size = block_size.max(1) as usize;
        let in_tokens = |blocks: usize| (blocks * size) as f64;
        let scope = context.scope(query);
        let tokens = context.request_tokens(query);
        let is_whole = scope == QueryScope::Whole;
        // An engine always computes the last token, and so its whole block.
        let has_last_token = is_whole && matches!(query.prompt, Prompt::Tokens { .. });
        let blocks = (query.prompt_tokens() - usize::from(has_last_token)) / size;
        let mut hashes = hashed.map(|prompt| prompt.hashes).unwrap_or_default();
        hashes.truncate(blocks);

        let matched_blocks = |found: &FleetMatch| (found.key, blocks.min(found.tokens / size));
        let only_decoders = matches.iter().all(|found| found.is_decoder);
        let candidates = matches
            .iter()
            .filter(|found| only_decoders || !found.is_decoder);
        let candidates: HashMap<StreamKey, usize> = candidates.map(matched_blocks).collect();
        let best = candidates.values().copied().max().unwrap_or(0);
        let streams = candidates.len().max(1) as f64;
        let full_caches = candidates
            .keys()
            .filter_map(|key| self.history.streams.get(key)?.capacity)
            .count();
        let found = self
            .history
            .look_up(&hashes, name_hash(query.lora), &candidates, now_ms);

        let queries = weight as f64 / tokens as f64;
        // Tokens of the total traffic that one block of this prompt represents.
        let scale = queries * size as f64;
        let missing = scale * (blocks - best) as f64;
        let limit = scale * MAX_SURPLUS_BLOCKS * self.history.weight();
        let evicted = self
            .evicted_surplus
            .exchange(scale * found.evicted, missing, limit);
        let cleared =
            self.cleared_surplus
                .exchange(scale * found.cleared, missing - evicted, limit);

        let matches = matches
            .iter()
            .filter(|found| found.tokens > 0)
            .map(matched_blocks);
        let repeated = if scope == QueryScope::KnownPrefix {
            RepeatedPart {
                least_match: least_match_of_prefix((blocks * size) as u32, block_size).into(),
                tokens: in_tokens(context.repeated_tokens.min(tokens) as usize / size),
            }
        } else {
            RepeatedPart::default()
        };
        let extended_match = |blocks: &usize| repeated.extend(in_tokens(*blocks));
        let sample = QuerySample {
            at_ms: now_ms,
            queries,
            scope,
            is_scheduled: context.is_scheduled,
            tokens: tokens as f64,
            queried: if is_whole {
                tokens as f64
            } else {
                in_tokens(blocks)
            },
            reusable: in_tokens(blocks),
            repeated,
            best: in_tokens(best),
            mean: candidates.values().map(extended_match).sum::<f64>() / streams,
            evicted: evicted / queries,
            cleared: cleared / queries,
            is_in_curve: full_caches as f64 >= streams / 2.0
                && !matches!(query.prompt, Prompt::EngineHashes(_)),
            matches: matches
                .map(|(key, blocks)| (key, in_tokens(blocks)))
                .collect(),
            lora: query.lora.map(str::to_owned),
            hashes,
            route: None,
        };

        let counts = self.timeline.at(now_ms);
        counts.samples += 1.0;
        counts.prompts += queries;
        counts.block_size = counts.block_size.max(block_size);
        if block_size == 0 && !self.engines.all_lack_events() {
            counts.blockless_samples += 1.0;
        }
        counts.short_prompts += if is_whole && blocks == 0 {
            queries
        } else {
            0.0
        };
        if sample.is_in_curve {
            sample.count_curve(&mut counts.curve, &found, size as f64, streams);
        }
        if best < sample.hashes.len() && found.evicted + found.cleared == 0.0 {
            self.count_break(query, &sample, size);
        }
        (sample, found.visits)
    }

    /// Counts the position at which a prompt diverges from all known prefixes.
    fn count_break(&mut self, query: &Query<'_>, sample: &QuerySample, block_size: usize) {
        let counts = self.timeline.at(sample.at_ms);
        let start = sample.best as usize;
        counts.breaks.add(&(start as u32), sample.queries);
        let Prompt::Tokens { tokens, salt, .. } = query.prompt else {
            return;
        };
        // Search for previously seen text only after the first new block, because the prompt
        // differs from the known ones somewhere inside that block.
        let searched = start + block_size
            ..(start + block_size + SEARCHED_TOKENS).min(sample.hashes.len() * block_size);
        let text = tokens.slice(searched.start, searched.end).to_vec();
        let blocks = searched.map(|at| sample.hashes[at / block_size]);
        match self
            .repeats
            .record(text.into_iter().zip(blocks), name_hash(salt) as u32)
        {
            Some(RepeatCause::Salt) if start == 0 => counts.resalted_prompts += sample.queries,
            Some(_) => counts.repeats.add(&(start as u32), sample.queries),
            None => {}
        }
    }

    pub(super) fn max_open_bytes(&self) -> usize {
        self.history.max_copies * OPEN_BYTES_PER_COPY
    }

    fn close_old(&mut self, now_ms: u64) {
        while let Some(&(deadline_ms, number)) = self.deadlines.first()
            && (deadline_ms < now_ms || self.open_bytes > self.max_open_bytes())
        {
            self.close(number);
        }
    }

    fn take_open(&mut self, number: u64) -> Option<QuerySample> {
        let sample = self.open.remove(&number)?;
        self.open_bytes -= sample.bytes();
        self.deadlines.remove(&(sample.deadline_ms(), number));
        Some(sample)
    }

    /// Removes an open sample, and subtracts its tokens from the bins.
    fn withdraw(&mut self, number: u64) {
        if let Some(sample) = self.take_open(number) {
            sample.count(self.timeline.at(sample.at_ms), -1.0);
        }
    }

    /// Finalizes a sample's bins, or withdraws the sample if its request is still running.
    fn close(&mut self, number: u64) {
        if self.open.get(&number).is_some_and(QuerySample::is_running) {
            self.withdraw(number);
        } else if let Some(sample) = self.take_open(number) {
            sample.count(&mut self.total, 1.0);
        }
    }
}

impl QuerySample {
    fn bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&*self.matches) + size_of_val(&*self.hashes)
    }

    fn deadline_ms(&self) -> u64 {
        let timeout_ms = if self.is_scheduled {
            END_TIMEOUT_MS
        } else {
            REPORT_TIMEOUT_MS
        };
        self.at_ms + timeout_ms
    }

    /// Returns true if the sample belongs to a scheduled request whose end has not been reported.
    fn is_running(&self) -> bool {
        let state = self.route.as_ref().map(|route| route.report.state);
        self.is_scheduled && !state.is_some_and(RequestState::is_end)
    }

    /// Returns true if the reported stream certainly received the queried prompt.
    fn is_match_certain(&self) -> bool {
        let is_unverified = |route: &ChosenStream| route.report.is_unverified;
        self.scope == QueryScope::Whole && !self.route.as_ref().is_some_and(is_unverified)
    }

    /// Adds the longest and the mean match to `curve`, with the ages of their blocks.
    fn count_curve(
        &self,
        curve: &mut CurveSums,
        found: &PromptHistory,
        block_size: f64,
        streams: f64,
    ) {
        curve.asked += self.queries * self.tokens;
        // Assume that the blocks that were not queried are as old as the queried ones.
        let block_size = block_size * (self.repeated.tokens / self.reusable.max(1.0)).max(1.0);
        curve.best.today += self.queries * self.repeated.extend(self.best);
        curve
            .best
            .by_age
            .add_scaled(&found.youngest, self.queries * block_size);
        curve.mean.today += self.queries * self.mean;
        curve
            .mean
            .by_age
            .add_scaled(&found.all, self.queries * block_size / streams);
    }

    /// Adds everything that depends on the route to `counts`, or subtracts it if `sign` is -1.
    fn count(&self, counts: &mut HitCounts, sign: f64) {
        let weight = sign * self.queries;
        match &self.route {
            _ if self.is_running() => counts.running_tokens += weight * self.tokens,
            Some(route) if route.events == EventSupply::Absent => {
                let request = UnmatchedRequest {
                    reason: NO_EVENTS.into(),
                    prompt_tokens: route.report.prompt_tokens.unwrap_or(self.tokens as u64),
                    cached_tokens: route.report.cached_tokens,
                    has_usage: route.report.has_usage,
                };
                counts.add_unmatched(&request, weight);
            }
            _ => self.count_bins(counts, weight),
        }
    }

    /// Returns the match at the chosen stream; `None` without a report.
    fn chosen_match(&self) -> Option<f64> {
        let route = self.route.as_ref()?;
        let found = self.matches.iter().find(|(key, _)| *key == route.key);
        Some(found.map_or(0.0, |(_, tokens)| *tokens))
    }

    /// Divides the tokens of `weight` requests among the bins.
    fn count_bins(&self, counts: &mut HitCounts, weight: f64) {
        let report = self.route.as_ref().map(|route| &route.report);
        let tokens = report
            .and_then(|report| report.prompt_tokens)
            .map_or(self.tokens, |tokens| tokens as f64);
        let reused = report
            .and_then(|report| report.cached_tokens)
            .map(|cached| tokens.min(cached as f64));
        counts
            .requests
            .add(self.scope.clone(), weight, weight * tokens);
        // The bins are consecutive parts of the prompt: each starts where the previous one ended.
        let mut start = 0.0;
        let mut extend_to = |bin: Bin, end: f64| {
            let end = end.clamp(start, tokens);
            counts.bins[bin as usize] += weight * (end - start);
            start = end;
        };
        let chosen = self.chosen_match();
        let pull = report.map_or(0.0, |report| report.pull_tokens as f64);
        let has_pull = pull > 0.0;
        // Do not extrapolate the match beyond the known prefix if the engine had that prefix and
        // reported its cached tokens. If it missed later tokens, there is no evidence of the cause.
        let available = if has_pull { reused } else { chosen };
        let has_prefix = available.is_some_and(|length| length >= self.repeated.least_match);
        let repeated = if has_prefix && reused.is_some() {
            RepeatedPart::default()
        } else {
            self.repeated
        };
        if let Some(chosen) = chosen {
            let own_end = repeated.extend(chosen);
            let best_end = repeated.extend(self.best);
            counts.routed_tokens += weight * tokens;
            if let Some(reused) = reused {
                counts.measured_tokens += weight * tokens;
                if has_pull {
                    extend_to(Bin::Reused, reused.min(own_end));
                    extend_to(Bin::Pulled, reused);
                } else {
                    extend_to(Bin::Reused, reused);
                }
                // If the match was only an estimate and the engine reused less, the matches cannot
                // explain the rest of the prompt. Count that rest as not queried.
                if reused < chosen && !self.is_match_certain() {
                    extend_to(Bin::NotQueried, tokens);
                }
                extend_to(Bin::Unused, own_end);
                extend_to(
                    Bin::PullFailed,
                    repeated.extend(own_end + pull).min(best_end),
                );
            } else {
                if report.is_some_and(|report| !report.has_usage) {
                    counts.tokens_without_usage += weight * tokens;
                }
                extend_to(Bin::AtChosen, own_end);
                extend_to(Bin::PullPlanned, repeated.extend(own_end + pull));
            }
            extend_to(Bin::Elsewhere, best_end);
            if self.is_in_curve {
                let best = self.repeated.extend(self.best);
                // A pull gives the chosen worker at most the best match.
                let with_pull = (chosen + pull).min(self.best.max(chosen));
                let chosen = self.repeated.extend(with_pull);
                counts.curve.reported += weight * tokens;
                counts.curve.hits += weight * reused.unwrap_or(chosen);
                counts.curve.chosen_gain += weight * (chosen - self.mean);
                counts.curve.best_gain += weight * (best - self.mean);
            }
        }
        let evicted_end = self.best + self.evicted;
        extend_to(Bin::Unreported, repeated.extend(self.best));
        extend_to(Bin::Evicted, repeated.extend(evicted_end));
        extend_to(Bin::Cleared, repeated.extend(evicted_end + self.cleared));
        extend_to(Bin::NeverSeen, self.reusable);
        extend_to(Bin::PartialBlock, self.queried);
        extend_to(
            if reused.is_some() {
                Bin::NotQueried
            } else {
                Bin::Unknown
            },
            tokens,
        );
    }
}
