//! The circuit breakers of all engines. They are one object, because an engine's failures are
//! judged by comparison with its *peers*, the engines that could take its requests.
//!
//! A prefill engine is a peer only of prefill engines. Its silence is compared with all engines of
//! its model, because a request can do without it. At most half of the reachable engines are kept
//! from first attempts, because the fault may be in the gateway's own network.

mod requests;
mod watching;

pub use requests::RetryTargets;

use crate::breaker::{Breaker, PeerGroup};
use crate::{Condition, EngineKey, GroupId, Hang, Presence, Rules};
use kvindex_scheduler::EngineRole;
use std::collections::BTreeMap;
use std::time::Duration;

/// What the caller of [`Breakers`] has to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Send a probe (the gateway's own test request), and pass its result to [`Breakers::probed`].
    /// The engine gets no other probe until then.
    Probe(EngineKey),
    /// Apply [`Hang::verdict`] to the engine's open attempts. While the engine hangs, this action
    /// repeats on every call of `Breakers::tick`, once per second.
    Hangs(EngineKey, Hang),
    /// The engine has a new condition.
    Changed(EngineKey, Condition),
    /// Count a rejection (a client-error status, such as 400) against the engine. Either another
    /// engine served the request afterwards, or the request was not retried.
    Rejected(EngineKey),
}

impl Action {
    /// Returns the engine that the action concerns.
    #[must_use]
    pub fn engine(self) -> EngineKey {
        match self {
            Self::Probe(engine)
            | Self::Hangs(engine, _)
            | Self::Changed(engine, _)
            | Self::Rejected(engine) => engine,
        }
    }
}

/// Decides where requests are retried, when they are moved away from a hung engine, and which
/// engines are ejected.
///
/// Call [`take_actions`](Self::take_actions) after each call that modifies the breakers.
///
/// ```
/// use kvindex_resilience::{Action, Blame, Breakers, Failure, GroupId, Outcome, Rules};
/// use kvindex_scheduler::{FlowId, EngineRole};
/// use std::time::Duration;
///
/// let mut breakers = Breakers::new(Rules::default());
/// let group = GroupId(0);
/// let first = breakers.add(group, EngineRole::Aggregate);
/// let second = breakers.add(group, EngineRole::Aggregate);
/// let now = Duration::ZERO;
///
/// let mut history = breakers.arrive(group, FlowId(1));
/// let attempt = breakers.begin(now, &mut history, first, Blame::Own);
/// let failure = Failure::Error;
/// breakers.end(now, &mut history, attempt, Outcome::Failed { failure, may_retry: true });
/// assert_eq!(breakers.take_actions(), [Action::Probe(first)]);
///
/// let targets = breakers.retry_targets(&history, failure, &[first, second]).unwrap();
/// assert_eq!(targets.engines, [second]);
/// breakers.pay(&history, &targets);
/// let attempt = breakers.begin(now, &mut history, second, Blame::Own);
/// breakers.end(now, &mut history, attempt, Outcome::Served);
/// breakers.finish(now, history);
/// ```
#[derive(Debug)]
pub struct Breakers {
    rules: Rules,
    engines: BTreeMap<EngineKey, Breaker>,
    groups: BTreeMap<GroupId, Group>,
    next_key: u64,
    /// The number of engines that are not [`Condition::Ready`].
    unready: usize,
    ticked_at: Option<Duration>,
    actions: Vec<Action>,
}

#[derive(Debug)]
struct Group {
    members: Vec<EngineKey>,
    retry_tokens: f64,
}

impl Breakers {
    /// Creates breakers without engines.
    #[must_use]
    pub fn new(rules: Rules) -> Self {
        Self {
            rules,
            engines: BTreeMap::new(),
            groups: BTreeMap::new(),
            next_key: 0,
            unready: 0,
            ticked_at: None,
            actions: Vec::new(),
        }
    }

    /// Adds an engine, which is ready. If its group or role changes, remove it and add it again.
    pub fn add(&mut self, group: GroupId, role: EngineRole) -> EngineKey {
        let engine = EngineKey(self.next_key);
        self.next_key += 1;
        let responds = role.responds();
        self.engines
            .insert(engine, Breaker::new(PeerGroup { group, responds }));
        let group = self.groups.entry(group).or_insert(Group {
            members: Vec::new(),
            retry_tokens: self.rules.retry_reserve,
        });
        group.members.push(engine);
        engine
    }

    /// Forgets an engine, with its open attempts and its probe.
    pub fn remove(&mut self, engine: EngineKey) {
        let Some(breaker) = self.engines.remove(&engine) else {
            return;
        };
        if breaker.condition != Condition::Ready {
            self.unready -= 1;
        }
        if let Some(group) = self.groups.get_mut(&breaker.peers.group) {
            group.members.retain(|member| *member != engine);
            if group.members.is_empty() {
                self.groups.remove(&breaker.peers.group);
            }
        }
    }

    /// Records whether the engine is up, asleep or unreachable.
    pub fn set_presence(&mut self, now: Duration, engine: EngineKey, presence: Presence) {
        self.update(now, engine, |breaker| breaker.set_presence(presence));
    }

    /// Returns the engine's condition. A removed engine is unreachable.
    #[must_use]
    pub fn condition(&self, engine: EngineKey) -> Condition {
        let breaker = self.engines.get(&engine);
        breaker.map_or(Condition::Unreachable, |breaker| breaker.condition)
    }

    /// Returns true if every engine is ready, so that [`excluded`](Self::excluded) would return
    /// none. O(1).
    #[must_use]
    pub fn are_all_ready(&self) -> bool {
        self.unready == 0
    }

    /// Returns the candidates that must not get a request's first attempt. O(1) while all engines
    /// are ready.
    ///
    /// Excludes all engines that are unreachable or asleep. Also excludes failing engines, earliest
    /// ejection first, but at most half of the remaining engines. For prefill engines, the limit is
    /// half of the remaining engines of all roles, because a request can be served without a
    /// prefill engine. If any candidates generate responses, at least one of them remains.
    #[must_use]
    pub fn excluded(&self, candidates: &[EngineKey]) -> Vec<EngineKey> {
        if self.are_all_ready() {
            return Vec::new();
        }
        let mut responding = Tally::default();
        let mut prefill = Tally::default();
        for (engine, breaker) in self.known(candidates) {
            if breaker.peers.responds {
                responding.add(engine, breaker);
            } else {
                prefill.add(engine, breaker);
            }
        }
        // If all response-generating candidates are unreachable or asleep, some must remain. Prefer
        // unreachable engines to sleeping ones: an unreachable engine may be back, and otherwise
        // fails quickly.
        if responding.present == 0 {
            if responding.unreachable.is_empty() {
                responding.asleep.clear();
            }
            responding.unreachable.clear();
        }
        let max_responding = responding.present / 2;
        let max_prefill = usize::midpoint(responding.present, prefill.present);
        let excluded = responding.excluded(max_responding);
        excluded.chain(prefill.excluded(max_prefill)).collect()
    }

    /// Returns what the caller has to do, in order.
    pub fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Returns true if no attempt and no probe is open.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.engines.values().all(|breaker| {
            breaker.open_attempts == 0 && breaker.open_trials == 0 && !breaker.probing.is_open
        })
    }

    /// Applies `change` to an engine's breaker, and queues the resulting actions.
    fn update(&mut self, now: Duration, engine: EngineKey, change: impl FnOnce(&mut Breaker)) {
        let Some(breaker) = self.engines.get_mut(&engine) else {
            return;
        };
        change(breaker);
        let condition = breaker.current_condition(&self.rules);
        if condition != breaker.condition {
            if breaker.condition == Condition::Ready {
                self.unready += 1;
            } else if condition == Condition::Ready {
                self.unready -= 1;
            }
            breaker.condition = condition;
            self.actions.push(Action::Changed(engine, condition));
        }
        if breaker.needs_probe(now, &self.rules) && breaker.probing.may_begin(now) {
            breaker.probing.begin(now);
            self.actions.push(Action::Probe(engine));
        }
    }

    /// Returns each of `engines` with its breaker, skipping removed engines.
    fn known<'a>(
        &'a self,
        engines: &'a [EngineKey],
    ) -> impl Iterator<Item = (EngineKey, &'a Breaker)> {
        engines
            .iter()
            .filter_map(|engine| Some((*engine, self.engines.get(engine)?)))
    }

    /// Returns the engines that could take the requests of `peers`, including the peers themselves.
    /// A prefill engine is optional, so any engine of the group can replace it.
    fn substitutes(&self, peers: PeerGroup) -> impl Iterator<Item = (EngineKey, &Breaker)> {
        let group = self.groups.get(&peers.group);
        let members = group.map_or(&[][..], |group| &group.members);
        self.known(members)
            .filter(move |(_, breaker)| breaker.peers.responds || !peers.responds)
    }

    /// Returns the other in-service engines of this engine's group: the prefill engines if it is
    /// one, and otherwise those that generate responses.
    fn peers_in_service(&self, engine: EngineKey) -> impl Iterator<Item = &Breaker> {
        let breaker = self.engines.get(&engine);
        let members = breaker.into_iter().flat_map(|breaker| {
            self.substitutes(breaker.peers)
                .filter(move |(_, peer)| peer.peers == breaker.peers)
        });
        members
            .filter(move |(member, peer)| *member != engine && peer.is_in_service())
            .map(|(_, peer)| peer)
    }
}

/// Candidate engines, grouped by condition.
#[derive(Debug, Default)]
struct Tally {
    unreachable: Vec<EngineKey>,
    asleep: Vec<EngineKey>,
    /// Number of candidates that are reachable and awake.
    present: usize,
    /// The present candidates that take no requests, each with its ejection time, or
    /// `Duration::MAX` if it is not ejected.
    failing: Vec<(Duration, EngineKey)>,
}

impl Tally {
    fn add(&mut self, engine: EngineKey, breaker: &Breaker) {
        match breaker.condition {
            Condition::Unreachable => self.unreachable.push(engine),
            Condition::Asleep => self.asleep.push(engine),
            Condition::Open { since, .. } => {
                self.present += 1;
                self.failing.push((since, engine));
            }
            Condition::Ready | Condition::HalfOpen | Condition::Avoided => {
                self.present += 1;
                if !breaker.takes_requests() {
                    self.failing.push((Duration::MAX, engine));
                }
            }
        }
    }

    fn excluded(mut self, max_failing: usize) -> impl Iterator<Item = EngineKey> {
        self.failing.sort_unstable();
        self.failing.truncate(max_failing);
        let failing = self.failing.into_iter().map(|(_, engine)| engine);
        failing.chain(self.unreachable).chain(self.asleep)
    }
}
