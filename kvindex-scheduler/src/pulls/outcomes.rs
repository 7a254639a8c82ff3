//! Follows each pull from its plan to its outcome.
//!
//! No engine reports a pull by itself, so two things are derived.
//!
//! **Its time** is the request's time to its first token, less what the request would have needed anyway. For example,
//! the first token comes after 0.9 s, and the rest of the prompt takes 0.2 s. Other prompts of 0.3 s were at the engine,
//! and may or may not have delayed the request. So the pull took between 0.4 s and 0.7 s. A pull that brings nothing
//! seems to take as long as computing its tokens, so failures raise the price too.
//!
//! **Its tokens** are those by which the puller's counter of pulled tokens grows. If the engine's metrics have no such
//! counter, they follow from the response's `cached_tokens`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::Pulls;
use super::cooldowns::PullBlame;
use super::links::Transfer;
use super::price::TimeRange;
use crate::assignment::Placement;
use crate::engine_set::EngineId;
use crate::estimate::{Estimator, duration};
use crate::known_prefix::least_match_of_prefix;
use crate::ledger::Ledger;
use crate::reports::Ending;
use crate::request::{Request, RequestId};
use crate::work::Work;

/// A pull is slow if it takes this many seconds longer than both its price and the computing of its tokens. That is
/// more than a step of a busy source, and well below the 8 s that vLLM waits for a frozen one.
const SLOW_SECONDS: f64 = 3.0;
/// Before a source is blamed, the puller may take this many times longer for its prompts than expected.
const PULLER_ALLOWANCE: f64 = 2.0;
/// Number of scrapes after a first token that the counter may need. The first may have been read before it.
const SCRAPES_TO_COUNT: u32 = 2;
/// A pull waits this long for those scrapes.
const COUNTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of reports that are kept for an owner that does not take them.
const MAX_REPORTS: usize = 4096;

/// How a pull has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[cfg_attr(test, derive(strum::VariantArray))]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum PullOutcome {
    /// It came in time, and nothing shows that it lacked tokens.
    Done,
    /// It took seconds longer than computing the tokens would have.
    Slow,
    /// It brought less than half of its tokens. The engine has computed the others.
    Failed,
    /// Its request was cancelled or moved, or neither its time nor its tokens were seen.
    Unknown,
}

impl PullOutcome {
    /// All outcomes, in the order of their declaration.
    pub const ALL: &[Self] = &[Self::Done, Self::Slow, Self::Failed, Self::Unknown];

    /// Returns one word for logs and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// What is known about a pull that is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct PullReport {
    /// The request, which may have ended.
    pub request: RequestId,
    /// The engine that had the prefix.
    pub source: EngineId,
    /// The engine that fetched it.
    pub puller: EngineId,
    /// The tokens of the plan's step.
    pub planned_tokens: u32,
    /// Those of them that arrived; `None` if neither the metrics nor the response has told.
    pub pulled_tokens: Option<u32>,
    /// An estimate: the time to the first token, less what the request needed besides. `None` if that was not seen.
    pub time: Option<Duration>,
    /// How it has ended.
    pub outcome: PullOutcome,
}

/// What a pull's time is compared with.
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

/// The puller and the request.
type PullKey = (EngineId, RequestId);

#[derive(Debug, Default)]
pub(super) struct OpenPulls {
    pulls: BTreeMap<PullKey, OpenPull>,
    /// By each rank of the engine that has the counter.
    counters: BTreeMap<EngineId, Counter>,
    reports: VecDeque<PullReport>,
}

/// An engine's counter of pulled tokens.
#[derive(Debug, Clone, Copy)]
struct Counter {
    value: u64,
    /// Its growth that belongs to open pulls.
    unassigned: u64,
    read_at: Duration,
}

#[derive(Debug)]
struct OpenPull {
    transfer: Transfer,
    tokens: u32,
    /// Those of them that the index has shown. The others are an estimate, so their lack proves nothing.
    indexed_tokens: u32,
    /// The puller's match without the pull.
    own_tokens: u32,
    planned_at: Duration,
    /// The rest of the prompt, and the work that the pull saves.
    rest: Work,
    saved: Work,
    /// The puller's other prompts at the plan, and all work that it had been given by then.
    ahead: Work,
    given_before: Work,
    /// Whether the puller has been full. The request may then have waited for any time.
    was_full: bool,
    /// Whether the puller's counter was known before the pull.
    is_counted: bool,
    /// Set once the engine must be done with the pull.
    end: Option<PullEnd>,
    is_slow: bool,
    /// The pulled tokens by the response.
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

    fn keys_of(&self, puller: EngineId) -> impl Iterator<Item = PullKey> {
        let range = (puller, RequestId(0))..=(puller, RequestId(u64::MAX));
        self.pulls.range(range).map(|(key, _)| *key)
    }

    /// Returns the pull of a request in flight. An earlier request with that id may have left one too.
    fn of_request(&mut self, key: PullKey) -> Option<&mut OpenPull> {
        self.pulls
            .get_mut(&key)
            .filter(|pull| !pull.is_request_over)
    }
}

impl OpenPull {
    fn is_lacking(&self, pulled_tokens: u32) -> bool {
        pulled_tokens < self.indexed_tokens / 2
    }

    /// Returns the work of the other prompts that the puller has had since the plan.
    fn other_work(&self, ledger: &Ledger) -> Work {
        let given = ledger.engine(self.transfer.puller).prefills.given;
        self.ahead + (given - self.given_before)
    }

    /// Returns the seconds since the plan, less those that any request takes.
    fn elapsed(&self, observer: Observer<'_>) -> f64 {
        let elapsed = observer.now.saturating_sub(self.planned_at);
        elapsed.as_secs_f64() - observer.estimator.speeds.overhead()
    }

    fn link_wait(&self) -> f64 {
        (self.transfer.begins - self.planned_at).as_secs_f64()
    }

    /// Returns the seconds that the pull took, if the first token comes now.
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

    /// Looks at a pull whose first token has not come before now. `price` is its expected seconds.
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

/// The reports about a request. Each does nothing if the request has no open pull.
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
        let rest = Work::of_prompt(flight.request.tokens, flight.placement.cached_after_pull());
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
            saved: Work::of_prompt(flight.request.tokens, cached) - rest,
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

    /// Learns from the time at which a request's prompt was computed.
    pub(crate) fn record_first_token(&mut self, observer: Observer<'_>, key: PullKey) {
        let now = observer.now;
        let Some(pull) = self.open.of_request(key).filter(|pull| pull.end.is_none()) else {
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

    /// Records the `cached_tokens` of a response. The counter can still overrule them.
    pub(crate) fn record_claim(&mut self, now: Duration, key: PullKey, cached_tokens: u32) {
        let Some(pull) = self.open.of_request(key) else {
            return;
        };
        let pulled = cached_tokens.saturating_sub(pull.own_tokens);
        pull.claimed = Some(pulled.min(pull.tokens));
        if pull.is_lacking(pulled) {
            self.blame(now, key);
        }
    }

    pub(crate) fn end_request(&mut self, now: Duration, key: PullKey, ending: Ending) {
        let Some(pull) = self.open.of_request(key) else {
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

/// Metrics and time.
impl Pulls {
    /// Records the counter of an engine with these ranks, and shares its growth among their pulls.
    pub(crate) fn record_counter(&mut self, now: Duration, ranks: &[EngineId], value: u64) {
        let before = ranks.first().and_then(|rank| self.open.counters.get(rank));
        let mut unassigned = before.and_then(|before| {
            let growth = value.checked_sub(before.value)?;
            Some(before.unassigned.saturating_add(growth))
        });
        let mut keys = Vec::from_iter(ranks.iter().flat_map(|rank| self.open.keys_of(*rank)));
        // The counter does not tell which of several pulls has failed. Assign its growth to the fastest pulls first,
        // because a failed one takes longest.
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
            // A counter that is new, or has gone back, says nothing about earlier pulls.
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
        let has_open_pulls = |rank: &EngineId| self.open.keys_of(*rank).next().is_some();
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

    /// Finds the pulls that are overdue, and those whose counter is. O(open pulls).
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

/// Consequences.
impl Pulls {
    /// Gives an engine a cooldown for a bad pull, once.
    fn blame(&mut self, now: Duration, key: PullKey) {
        let Some(pull) = self.open.pulls.get_mut(&key) else {
            return;
        };
        let Transfer { source, puller, .. } = pull.transfer;
        let mesh = self.peers.mesh_of(source);
        // An engine that has left or restarted since the plan explains the failure, and will not repeat it.
        let is_involved = |engine| engine == source || engine == puller;
        let is_explained =
            !mesh.contains(&puller) || self.peers.emptied_after(pull.planned_at).any(is_involved);
        if pull.blame.is_some() || is_explained {
            return;
        }
        let blame = self.cooldowns.record_failure(now, source, puller, mesh);
        pull.blame = Some(blame);
        // vLLM closes the connection to a source that does not answer.
        self.peers.disconnect_pair(source, puller);
        if let PullBlame::Repeated(engine) = blame {
            self.peers.disconnect(engine);
        }
    }

    /// Ends a pull with a report. `counted` has its tokens by the engine's metrics.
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
            // The response has claimed a failure, and the counter refutes it.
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
