//! Follows each pull from its plan to its outcome. In a *pull*, one engine (the *puller*) fetches a
//! cached prefix from another (the *source*). A pull's *price* is its expected duration.
//!
//! Engines do not report individual pulls, so a pull's duration and size are inferred.
//!
//! **The duration** is the request's TTFT minus the time that the request would have needed anyway.
//! For example, the TTFT is 0.9 s, and the rest of the prompt takes 0.2 s. The engine also had
//! 0.3 s of other prompts, which may or may not have delayed the request. So the pull took between
//! 0.4 s and 0.7 s. A pull that delivers nothing appears to take as long as computing its tokens,
//! so failures raise the price too.
//!
//! **The size** is the increase of the puller's counter of pulled tokens. If the engine's metrics
//! have no such counter, the size is derived from the response's `cached_tokens`.
//!
//! The counter outranks the caller's report. A node does not pass it on for a decode engine, which
//! also counts there what its prefill engines send. Nor does it if a scrape covers only some of the
//! ranks behind one address, because the counter is their sum. For a pair, `cached_tokens` must
//! come from the prefill engine.
//!
//! Only a pull that this scheduler has planned is judged, so a caller cannot choose the source that
//! gets a cooldown. A planned pull that the caller removes from its reports has an unknown outcome.

use kvindex_core::internal::least_match_of_prefix;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::Pulls;
use super::cooldowns::PullBlame;
use super::links::Transfer;
use super::price::TimeRange;
use crate::assignment::Placement;
use crate::engine_set::EngineId;
use crate::estimate::{Estimator, duration};
use crate::ledger::Ledger;
use crate::reports::Ending;
use crate::request::{Request, RequestId};
use crate::work::Work;

/// A pull is slow if it exceeds both its price and the time to compute its tokens by this many
/// seconds. That margin is more than one engine step of a busy source, and well below the 8 s that
/// vLLM waits for a frozen source.
const SLOW_SECONDS: f64 = 3.0;
/// Factor by which the puller's own prefills may exceed their expected time before the source is
/// blamed.
const PULLER_ALLOWANCE: f64 = 2.0;
/// Number of scrapes after the request's first token within which the counter of pulled tokens must
/// show a pull. One is not enough, because the first scrape may have been read before that token.
const SCRAPES_TO_COUNT: u32 = 2;
/// How long a finished pull waits for scrapes of its counter.
const COUNTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of reports buffered until `take_reports` is called.
const MAX_REPORTS: usize = 4096;

/// How a pull ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[cfg_attr(test, derive(strum::VariantArray))]
#[strum(serialize_all = "snake_case")]
pub enum PullOutcome {
    /// The pull finished in time, with no sign of missing tokens.
    Done,
    /// The pull took seconds longer than computing the tokens would have.
    Slow,
    /// The pull delivered less than half of its tokens. The engine computed the rest.
    Failed,
    /// The request was cancelled or moved, or neither the pull's duration nor its size was
    /// observed.
    Unknown,
}

impl PullOutcome {
    /// All outcomes, in the order of their declaration.
    pub const ALL: &[Self] = &[Self::Done, Self::Slow, Self::Failed, Self::Unknown];

    /// Returns the outcome's name, for logs and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A report on a finished pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PullReport {
    /// The request, which may have ended.
    pub request: RequestId,
    /// The engine that had the prefix.
    pub source: EngineId,
    /// The engine that fetched it.
    pub puller: EngineId,
    /// The number of tokens that the plan expected to pull.
    pub planned_tokens: u32,
    /// The number of tokens that arrived; `None` if neither the metrics nor the response reported
    /// it.
    pub pulled_tokens: Option<u32>,
    /// The pull's estimated duration: the TTFT minus the request's other work. `None` if the first
    /// token was not observed.
    pub time: Option<Duration>,
    /// How the pull ended.
    pub outcome: PullOutcome,
}

/// The scheduler state needed to estimate and judge a pull's duration.
#[derive(Clone, Copy)]
pub(crate) struct Observer<'a> {
    now: Duration,
    ledger: &'a Ledger,
    estimator: &'a Estimator,
}

impl<'a> Observer<'a> {
    pub(crate) fn new(now: Duration, ledger: &'a Ledger, estimator: &'a Estimator) -> Self {
        Self {
            now,
            ledger,
            estimator,
        }
    }
}

/// Identifies a pull by its puller and request.
type PullKey = (EngineId, RequestId);

#[derive(Debug, Default)]
pub(super) struct OpenPulls {
    pulls: BTreeMap<PullKey, OpenPull>,
    /// Counters of pulled tokens, keyed by rank. Each rank stores a copy of its engine's counter.
    counters: BTreeMap<EngineId, Counter>,
    reports: VecDeque<PullReport>,
}

/// An engine's counter of pulled tokens.
#[derive(Debug, Clone, Copy)]
struct Counter {
    value: u64,
    /// The part of the counter's increase that is not yet attributed to one of the open pulls.
    unassigned: u64,
    read_at: Duration,
}

#[derive(Debug)]
struct OpenPull {
    transfer: Transfer,
    tokens: u32,
    /// The part of `tokens` that the index confirmed. The rest is an estimate, so its absence does
    /// not prove a failure.
    indexed_tokens: u32,
    /// Length in tokens of the prefix that the puller had cached without the pull.
    own_tokens: u32,
    planned_at: Duration,
    /// The work for the rest of the prompt, and the work that the pull saves.
    rest: Work,
    saved: Work,
    /// The puller's state when the pull was planned: `ahead` is its backlog of other prompts, and
    /// `given_before` is the total prefill work sent to it until then.
    ahead: Work,
    given_before: Work,
    /// Whether the puller's batch slots or KV cache were full at some point. The request may then
    /// have queued for an unknown time.
    was_full: bool,
    /// Whether the puller's counter was known before the pull.
    is_counted: bool,
    /// The end of the pull, set once the engine is known to be done with it.
    end: Option<PullEnd>,
    is_slow: bool,
    /// The pulled tokens according to the response's `cached_tokens`.
    claimed: Option<u32>,
    blame: Option<PullBlame>,
    is_request_over: bool,
}

#[derive(Debug, Clone, Copy)]
struct PullEnd {
    at: Duration,
    time: Option<Duration>,
    scrapes_since: u32,
}

impl OpenPulls {
    pub(super) fn is_empty(&self) -> bool {
        self.pulls.is_empty()
    }

    pub(super) fn forget_counter(&mut self, engine: EngineId) {
        self.counters.remove(&engine);
    }

    fn puller_keys(&self, puller: EngineId) -> impl Iterator<Item = PullKey> {
        let range = (puller, RequestId(0))..=(puller, RequestId(u64::MAX));
        self.pulls.range(range).map(|(key, _)| *key)
    }

    /// Returns the pull of a request in flight. Ignores a pull left by an ended request with the
    /// same id.
    fn in_flight_mut(&mut self, key: PullKey) -> Option<&mut OpenPull> {
        self.pulls
            .get_mut(&key)
            .filter(|pull| !pull.is_request_over)
    }
}

impl OpenPull {
    fn is_lacking(&self, pulled_tokens: u32) -> bool {
        pulled_tokens < self.indexed_tokens / 2
    }

    /// Returns the work of the puller's other prompts since the pull was planned.
    fn other_work(&self, ledger: &Ledger) -> Work {
        let given = ledger.engine(self.transfer.puller).prefills.given;
        self.ahead + (given - self.given_before)
    }

    /// Returns the seconds since the pull was planned, minus the fixed overhead per request.
    fn elapsed(&self, observer: Observer<'_>) -> f64 {
        let elapsed = observer.now.saturating_sub(self.planned_at);
        elapsed.as_secs_f64() - observer.estimator.speeds.overhead()
    }

    fn link_wait(&self) -> f64 {
        (self.transfer.begins - self.planned_at).as_secs_f64()
    }

    /// Returns bounds on the pull's duration, assuming that the first token arrives now.
    fn time_range(&self, observer: Observer<'_>) -> TimeRange {
        let seconds = |work| {
            observer
                .estimator
                .speeds
                .seconds(self.transfer.puller, work)
        };
        let most = self.elapsed(observer) - seconds(self.rest);
        let least = if self.was_full {
            0.0
        } else {
            most - seconds(self.other_work(observer.ledger)) - self.link_wait()
        };
        TimeRange { least, most }
    }

    /// Checks whether a pull is slow, given that no first token arrived before now. `price` is its
    /// expected duration in seconds.
    fn observe(&mut self, observer: Observer<'_>, price: f64) {
        let puller = self.transfer.puller;
        let engine = observer.ledger.engine(puller);
        self.was_full |= engine.occupancy() > 1.0;
        if self.was_full || engine.is_shared(observer.now) {
            return;
        }
        let speeds = &observer.estimator.speeds;
        let work = self.rest + self.other_work(observer.ledger);
        let excused = PULLER_ALLOWANCE * speeds.longest_time(puller, work).as_secs_f64();
        let limit = price.max(speeds.seconds(puller, self.saved)) + SLOW_SECONDS;
        self.is_slow |= self.elapsed(observer) - excused - self.link_wait() > limit;
    }

    fn outcome(&self, pulled_tokens: Option<u32>) -> PullOutcome {
        let is_timed = self.end.is_some_and(|end| end.time.is_some());
        match pulled_tokens {
            Some(tokens) if self.is_lacking(tokens) => PullOutcome::Failed,
            _ if self.is_slow => PullOutcome::Slow,
            None if !is_timed => PullOutcome::Unknown,
            _ => PullOutcome::Done,
        }
    }
}

/// Handlers for reports about a request. Each does nothing if the request has no open pull.
impl Pulls {
    /// Records the pull of a request that has just been reserved, if it has one.
    pub(crate) fn begin(&mut self, observer: Observer<'_>, id: RequestId) {
        let Observer { now, ledger, .. } = observer;
        let Some(flight) = ledger.flight(id) else {
            return;
        };
        let Placement { plan, cached } = flight.placement;
        let Some(pull) = plan.pull() else {
            return;
        };
        let puller = *plan.first();
        self.close(now, (puller, id), None);
        let transfer = Transfer {
            source: pull.source,
            puller,
            begins: now + self.links.wait(now, pull.source, puller),
            length: duration(self.price.link_seconds(pull.tokens)),
        };
        self.links.reserve(transfer);
        self.price.spend_trial();
        let engine = ledger.engine(puller);
        let rest = Work::for_prompt(flight.request.tokens, flight.placement.cached_after_pull());
        let Request {
            tokens,
            known_tokens,
            prefix,
            ..
        } = &flight.request;
        let prefix = if known_tokens < tokens {
            least_match_of_prefix(*known_tokens, prefix.block_size)
        } else {
            *tokens
        };
        let counter = self.open.counters.get(&puller);
        let open = OpenPull {
            transfer,
            tokens: pull.tokens,
            indexed_tokens: pull.tokens.min(prefix.saturating_sub(cached.all)),
            own_tokens: cached.all,
            planned_at: now,
            rest,
            saved: Work::for_prompt(flight.request.tokens, cached) - rest,
            ahead: observer.estimator.backlog(engine) - rest,
            given_before: engine.prefills.given,
            was_full: engine.occupancy() > 1.0,
            is_counted: counter.is_some_and(|counter| now < counter.read_at + COUNTER_TIMEOUT),
            end: None,
            is_slow: false,
            claimed: None,
            blame: None,
            is_request_over: false,
        };
        self.open.pulls.insert((puller, id), open);
    }

    /// Estimates a pull's duration from the time of the first token, and updates the price.
    pub(crate) fn record_first_token(&mut self, observer: Observer<'_>, key: PullKey) {
        let now = observer.now;
        let Some(pull) = self
            .open
            .in_flight_mut(key)
            .filter(|pull| pull.end.is_none())
        else {
            return;
        };
        pull.observe(observer, self.price.seconds(pull.tokens));
        let seconds = self
            .price
            .record(now, pull.tokens, pull.time_range(observer));
        pull.end = Some(PullEnd {
            at: now,
            time: Some(duration(seconds)),
            scrapes_since: 0,
        });
        self.links.release(now, pull.transfer);
        if pull.is_slow {
            self.blame(now, key);
        }
    }

    /// Records the `cached_tokens` of a response as evidence of the pull's size. The engine's
    /// counter of pulled tokens can still overrule this value.
    pub(crate) fn record_claim(&mut self, now: Duration, key: PullKey, cached_tokens: u32) {
        let Some(pull) = self.open.in_flight_mut(key) else {
            return;
        };
        let pulled = cached_tokens.saturating_sub(pull.own_tokens);
        pull.claimed = Some(pulled.min(pull.tokens));
        if pull.is_lacking(pulled) {
            self.blame(now, key);
        }
    }

    pub(crate) fn end_request(&mut self, now: Duration, key: PullKey, ending: Ending) {
        let Some(pull) = self.open.in_flight_mut(key) else {
            return;
        };
        pull.is_request_over = true;
        if pull.end.is_none() {
            self.links.release(now, pull.transfer);
            pull.end = (ending == Ending::Served).then_some(PullEnd {
                at: now,
                time: None,
                scrapes_since: 0,
            });
        }
        if pull.end.is_none() || !pull.is_counted {
            self.close(now, key, None);
        }
    }
}

impl Pulls {
    /// Records an engine's counter of pulled tokens, and distributes its increase among the pulls
    /// of `ranks`.
    pub(crate) fn record_counter(&mut self, now: Duration, ranks: &[EngineId], value: u64) {
        let before = ranks.first().and_then(|rank| self.open.counters.get(rank));
        let mut unassigned = before.and_then(|before| {
            let growth = value.checked_sub(before.value)?;
            Some(before.unassigned.saturating_add(growth))
        });
        let mut keys: Vec<_> = ranks
            .iter()
            .flat_map(|rank| self.open.puller_keys(*rank))
            .collect();
        // The counter does not identify which of several pulls failed. Attribute its increase to
        // the fastest pulls first, because a failed one takes longest.
        keys.sort_by_key(|key| {
            let pull = &self.open.pulls[key];
            let time = pull.end.and_then(|end| end.time);
            (
                pull.blame.is_some(),
                time.map(|time| time / pull.tokens.max(1)),
            )
        });
        for key in keys {
            let Some(pull) = self.open.pulls.get_mut(&key) else {
                continue;
            };
            // A new or reset counter says nothing about earlier pulls.
            pull.is_counted &= unassigned.is_some();
            let (Some(end), Some(left), true) = (&mut pull.end, &mut unassigned, pull.is_counted)
            else {
                continue;
            };
            end.scrapes_since += 1;
            let counted = u64::from(pull.tokens).min(*left) as u32;
            if counted == pull.tokens || end.scrapes_since >= SCRAPES_TO_COUNT {
                *left -= u64::from(counted);
                self.close(now, key, Some(counted));
            }
        }
        let has_open_pulls = |rank: &EngineId| self.open.puller_keys(*rank).next().is_some();
        if !ranks.iter().any(has_open_pulls) {
            unassigned = None;
        }
        let counter = Counter {
            value,
            unassigned: unassigned.unwrap_or(0),
            read_at: now,
        };
        let counters = ranks.iter().map(|rank| (*rank, counter));
        self.open.counters.extend(counters);
    }

    /// Blames overdue pulls, and closes those that timed out waiting for their counter. O(open
    /// pulls).
    pub(crate) fn age(&mut self, observer: Observer<'_>) {
        let Observer { now, ledger, .. } = observer;
        self.peers.age(now, ledger);
        let mut slow = Vec::new();
        let mut uncounted = Vec::new();
        for (key, pull) in &mut self.open.pulls {
            let (puller, id) = *key;
            match pull.end {
                None if ledger.engine(puller).prefills.awaits_pull(id) => {
                    pull.observe(observer, self.price.seconds(pull.tokens));
                    slow.extend(pull.is_slow.then_some(*key));
                }
                Some(end) if pull.is_request_over && now >= end.at + COUNTER_TIMEOUT => {
                    uncounted.push(*key);
                }
                _ => {}
            }
        }
        for key in slow {
            self.blame(now, key);
        }
        for key in uncounted {
            self.close(now, key, None);
        }
    }

    pub(crate) fn take_reports(&mut self) -> Vec<PullReport> {
        self.open.reports.drain(..).collect()
    }
}

impl Pulls {
    /// Puts the source or the puller of a failed or slow pull into cooldown, which temporarily
    /// excludes it from pulls. Does so at most once per pull.
    fn blame(&mut self, now: Duration, key: PullKey) {
        let Some(pull) = self.open.pulls.get_mut(&key) else {
            return;
        };
        let Transfer { source, puller, .. } = pull.transfer;
        let mesh = self.peers.mesh_members(source);
        // Assign no blame if an engine left or restarted since the pull was planned. That explains
        // the failure, which will not recur.
        let is_involved = |engine| engine == source || engine == puller;
        let is_explained =
            !mesh.contains(&puller) || self.peers.emptied_after(pull.planned_at).any(is_involved);
        if pull.blame.is_some() || is_explained {
            return;
        }
        let blame = self.cooldowns.record_failure(now, source, puller, mesh);
        pull.blame = Some(blame);
        // vLLM closes the connection to a source that does not answer, so mark it for reopening.
        self.peers.disconnect_pair(source, puller);
        if let PullBlame::Repeated(engine) = blame {
            self.peers.disconnect(engine);
        }
    }

    /// Closes a pull and queues its report. `counted` is the number of pulled tokens according to
    /// the engine's metrics.
    fn close(&mut self, now: Duration, key: PullKey, counted: Option<u32>) {
        let Some(pull) = self.open.pulls.get(&key) else {
            return;
        };
        let Transfer { source, puller, .. } = pull.transfer;
        let pulled_tokens = counted.or(pull.claimed);
        let report = PullReport {
            request: key.1,
            source,
            puller,
            planned_tokens: pull.tokens,
            pulled_tokens,
            time: pull.end.and_then(|end| end.time),
            outcome: pull.outcome(pulled_tokens),
        };
        match (report.outcome, pull.blame) {
            (PullOutcome::Failed | PullOutcome::Slow, _) => self.blame(now, key),
            // Lift the cooldown: the response indicated a failure, but the counter refutes it.
            (PullOutcome::Done, Some(PullBlame::Source)) => self.cooldowns.forget(source),
            (PullOutcome::Done, Some(PullBlame::Repeated(engine))) => self.cooldowns.forget(engine),
            _ => {}
        }
        if report.outcome == PullOutcome::Done {
            self.cooldowns.record_success(now, source, puller);
        }
        self.open.pulls.remove(&key);
        if self.open.reports.len() == MAX_REPORTS {
            self.open.reports.pop_front();
        }
        self.open.reports.push_back(report);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strum::VariantArray;

    #[test]
    fn list_has_every_variant_in_order() {
        assert_eq!(PullOutcome::ALL, PullOutcome::VARIANTS);
    }
}
