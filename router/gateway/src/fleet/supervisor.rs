//! Connects [`Breakers`] to the engines. The supervisor provides the breakers' clock and lock, and
//! executes their actions.
//!
//! The lock of the breakers is taken before any lock of a [`LiveState`], never after one.

use kvindex_core::EngineKind;
use kvindex_engines::ScheduledRank;
use kvindex_resilience::{
    Action, Breakers, Condition, EngineKey, GroupId, MetricsView, Observation, Probe, RankWork,
    Rules,
};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

use super::Engine;
use super::state::LiveState;
use crate::records::CountsByLabel;

/// The breakers of a fleet.
#[derive(Debug)]
pub(crate) struct Supervisor {
    started: Instant,
    state: Mutex<SupervisorState>,
    has_due_probes: Notify,
    pub(crate) ejections: CountsByLabel,
}

#[derive(Debug)]
struct SupervisorState {
    breakers: Breakers,
    /// Maps each breaker to its engine. Engines at the same address share a breaker, and only the
    /// first is stored.
    members: HashMap<EngineKey, Arc<Engine>>,
    /// Maps each model to the group that its engines' breakers belong to.
    groups: HashMap<Option<String>, GroupId>,
    next_group: u32,
    due_probes: Vec<(EngineKey, Arc<Engine>)>,
}

impl Supervisor {
    pub(super) fn new(rules: Rules) -> Arc<Self> {
        let ejections = CountsByLabel::default();
        // Initialize the series to 0, so that alerts on an increase see the first ejection.
        for reason in Condition::FAILURES {
            ejections.get_or_create(&[("reason", reason)]).inc_by(0);
        }
        Arc::new(Self {
            started: Instant::now(),
            state: Mutex::new(SupervisorState {
                breakers: Breakers::new(rules),
                members: HashMap::new(),
                groups: HashMap::new(),
                next_group: 0,
                due_probes: Vec::new(),
            }),
            has_due_probes: Notify::new(),
            ejections,
        })
    }

    /// Replaces the engines. An engine keeps its breaker unless its address, its model or
    /// `EngineRole::responds` changes.
    pub(super) fn set_engines<'a>(&self, engines: impl Iterator<Item = &'a Arc<Engine>>) {
        let mut state = self.state.lock();
        let mut former = std::mem::take(&mut state.members);
        for engine in engines {
            let known = engine.state.key();
            if known.is_some_and(|key| state.members.contains_key(&key)) {
                continue;
            }
            let kept = known.filter(|key| {
                former.get(key).is_some_and(|before| {
                    before.model.indexed == engine.model.indexed
                        && before.role.responds() == engine.role.responds()
                })
            });
            let key = kept.unwrap_or_else(|| state.add(engine, self.started.elapsed()));
            former.remove(&key);
            state.members.insert(key, Arc::clone(engine));
        }
        for key in former.into_keys() {
            state.breakers.remove(key);
        }
        let members = state.members.values();
        let used: HashSet<_> = members.map(|engine| engine.state.group()).collect();
        state.groups.retain(|_, group| used.contains(group));
        self.carry_out_actions(&mut state);
    }

    /// Calls the breakers with the current time, and carries out the actions that follow.
    pub(super) fn with_breakers<T>(&self, call: impl FnOnce(&mut Breakers, Duration) -> T) -> T {
        let mut state = self.state.lock();
        let result = call(&mut state.breakers, self.started.elapsed());
        self.carry_out_actions(&mut state);
        result
    }

    /// Returns the candidates that must not get a request's first attempt. O(1) while all engines
    /// are ready.
    pub(crate) fn excluded<'a>(
        &self,
        candidates: impl Iterator<Item = &'a Arc<Engine>>,
    ) -> Vec<EngineKey> {
        if self.state.lock().breakers.are_all_ready() {
            return Vec::new();
        }
        let keys = breaker_keys(candidates);
        self.state.lock().breakers.excluded(&keys)
    }

    /// Records a failed connection. The engine stays unreachable until it answers the gateway's own
    /// scrape.
    pub(crate) fn record_unreachable(&self, engine: &LiveState) {
        engine.health.lock().record_unreachable(Instant::now());
        self.update_presence(engine);
    }

    /// Reports to the breakers whether an engine is up, asleep or unreachable.
    pub(super) fn update_presence(&self, engine: &LiveState) {
        self.with_breakers(|breakers, now| {
            if let Some(key) = engine.key() {
                breakers.set_presence(now, key, engine.health.lock().presence());
            }
        });
    }

    /// Reports the activity and open attempts of all engines to the breakers. O(engines +
    /// requests).
    pub(super) fn tick(&self) {
        let members = self.state.lock().members.clone();
        let since_start = |time: Instant| time.saturating_duration_since(self.started);
        let mut activities = Vec::new();
        for (key, engine) in members {
            let ranks = engine.rank_names().filter_map(|rank| {
                Some(ScheduledRank {
                    dp_rank: rank.dp_rank,
                    engine: rank.header?,
                })
            });
            let mut activity = engine.state.take_activity(&mut ranks.collect::<Vec<_>>());
            // Do not treat a slow prefill as a hang while the server still answers scrapes.
            if activity.metrics != MetricsView::Missing && may_hide_prefill(&engine) {
                activity.open.clear();
            }
            let ranks = activity.ranks.iter().map(|(&rank, &worked_at)| RankWork {
                rank,
                worked_at: Some(since_start(worked_at)),
            });
            let ranks: Vec<_> = ranks.collect();
            activities.push((key, activity, ranks));
        }
        let observations: Vec<_> = activities
            .iter()
            .map(|(key, activity, ranks)| Observation {
                engine: *key,
                worked_at: activity.worked_at.map(since_start),
                metrics: activity.metrics,
                open: &activity.open,
                ranks,
            })
            .collect();
        self.with_breakers(|breakers, now| breakers.tick(now, &observations));
    }

    /// Waits until engines need a probe. The caller must call [`record_probe`](Self::record_probe)
    /// for each. Cancel-safe.
    pub(super) async fn due_probes(&self) -> Vec<(EngineKey, Arc<Engine>)> {
        self.has_due_probes.notified().await;
        std::mem::take(&mut self.state.lock().due_probes)
    }

    pub(super) fn record_probe(&self, key: EngineKey, probe: Probe) {
        self.with_breakers(|breakers, now| breakers.probed(now, key, probe));
    }

    fn carry_out_actions(&self, state: &mut SupervisorState) {
        for action in state.breakers.take_actions() {
            let key = action.engine();
            let Some(engine) = state.members.get(&key) else {
                continue;
            };
            match action {
                Action::Probe(_) => {
                    state.due_probes.push((key, Arc::clone(engine)));
                    self.has_due_probes.notify_one();
                }
                Action::Hangs(..) if may_hide_prefill(engine) => {}
                Action::Hangs(_, hang) => engine.state.signal_hang(hang),
                Action::Changed(_, condition) => self.record_change(engine, condition),
                Action::Rejected(_) => drop(engine.state.rejected.inc()),
            }
        }
    }

    fn record_change(&self, engine: &Engine, condition: Condition) {
        let name = condition.name();
        if engine.state.replace_condition(condition).name() == name {
            return;
        }
        let address = &engine.address.authority;
        let worker = &engine.worker;
        match condition {
            Condition::Open { .. } | Condition::Unreachable => {
                tracing::warn!(engine = address, worker, reason = name, "engine ejected");
                self.ejections.get_or_create(&[("reason", name)]).inc();
            }
            Condition::Avoided => {
                tracing::info!(
                    engine = address,
                    worker,
                    "engine is silent and serves no probe; avoiding it"
                );
            }
            Condition::Asleep => {
                tracing::info!(
                    engine = address,
                    worker,
                    "engine sleeps; it gets no requests"
                );
            }
            Condition::HalfOpen => {
                tracing::info!(
                    engine = address,
                    worker,
                    "engine answered a probe; its breaker is half-open"
                );
            }
            Condition::Ready => tracing::info!(engine = address, worker, "engine is back"),
        }
    }
}

impl SupervisorState {
    /// Creates a breaker for an engine.
    fn add(&mut self, engine: &Engine, now: Duration) -> EngineKey {
        let model = engine.model.indexed.clone();
        let group = *self.groups.entry(model).or_insert_with(|| {
            self.next_group = self.next_group.wrapping_add(1);
            GroupId(self.next_group)
        });
        let key = self.breakers.add(group, engine.role);
        engine.state.set_breaker(key, group);
        let presence = engine.state.health.lock().presence();
        self.breakers.set_presence(now, key, presence);
        key
    }
}

/// Returns true if a server other than vLLM or SGLang has a prompt to compute. Such a server often
/// runs on a CPU, where a prefill may pause all responses, and no metric distinguishes that from a
/// hang. Its requests therefore do not fail over.
fn may_hide_prefill(engine: &Engine) -> bool {
    engine.model.kind == EngineKind::Other && engine.state.awaits_first_output()
}

/// Returns the engines' breaker keys, sorted and deduplicated, because one address may serve
/// several models.
pub(super) fn breaker_keys<'a>(engines: impl Iterator<Item = &'a Arc<Engine>>) -> Vec<EngineKey> {
    let mut keys: Vec<_> = engines.filter_map(|engine| engine.state.key()).collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}
