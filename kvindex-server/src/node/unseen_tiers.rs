//! Finds engines with a cache tier that sends no events, such as LMCache in its default mode.
//!
//! To the index, such an engine evicts a conversation that it in fact keeps. A router that believed
//! that would move the conversation to an engine that must compute it. The engine's metrics show the
//! tier, because they count the tokens that it has loaded from outside its device. Each node gets all
//! scrapes, so each marks the same workers without the log.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kvindex_core::WorkerId;
use kvindex_core::internal::EngineRole;
use kvindex_engines::EngineMetrics;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::{EngineProblem, Node, ScrapeTarget};

/// Time for which a worker stays marked after the last hit from outside its device.
const MARK_TIME: Duration = Duration::from_secs(600);

/// What to do about such a tier.
pub(crate) const UNSEEN_TIER_REMEDY: &str = "let that tier publish KV events. LMCache needs enable_kv_events, \
    and vLLM's OffloadingConnector needs self_describing_kv_events. If engines share the tier, name it as a shared \
    store or add it as a pool. Until then, routers keep each conversation at its engine";

/// The workers whose engines have a tier without events.
#[derive(Debug, Default)]
pub(crate) struct UnseenTiers {
    counters: Mutex<HashMap<ScrapeTarget, OutsideHits>>,
    /// Maps each marked worker to the end of its mark.
    marked: RwLock<Arc<HashMap<WorkerId, Instant>>>,
}

/// An engine's counters of tokens from outside its device.
#[derive(Debug, Clone, Copy, Default)]
struct OutsideHits {
    /// The last value, including pulls.
    all: u64,
    /// The highest value without pulls. The engine counts a pull in two series at different times.
    own: u64,
}

impl UnseenTiers {
    /// Records a scrape, and returns true if the engine has had hits from outside its device since the
    /// previous one. The first scrape counts all earlier hits, because their age is unknown.
    fn has_grown(&self, target: &ScrapeTarget, metrics: &EngineMetrics) -> bool {
        let all = metrics.prompts.map_or(0, |prompts| prompts.external);
        let own = all.saturating_sub(metrics.pulls.map_or(0, |pulls| pulls.tokens));
        let mut counters = self.counters.lock();
        let known = counters.remove(target).filter(|known| known.all <= all);
        let before = known.unwrap_or_default().own;
        if all > 0 {
            let own = own.max(before);
            counters.insert(target.clone(), OutsideHits { all, own });
        }
        own > before
    }

    fn mark(&self, worker: &WorkerId) {
        Arc::make_mut(&mut self.marked.write()).insert(worker.clone(), Instant::now() + MARK_TIME);
    }

    /// Forgets a target that has no worker or no recent scrape, and all marks that have ended.
    pub(crate) fn forget(&self, target: &ScrapeTarget) {
        self.counters.lock().remove(target);
        let now = Instant::now();
        Arc::make_mut(&mut self.marked.write()).retain(|_, until| *until > now);
    }

    /// Returns a function that tells whether a worker is marked.
    pub(super) fn lookup(&self) -> impl Fn(&WorkerId) -> bool + use<> {
        let marked = self.marked.read();
        let marked = (!marked.is_empty()).then(|| (Arc::clone(&marked), Instant::now()));
        move |worker| {
            let marked = marked.as_ref();
            marked.is_some_and(|(marked, now)| marked.get(worker) > Some(now))
        }
    }
}

impl Node {
    /// Updates the marks of the workers at a scraped address.
    pub(crate) fn watch_for_unseen_tiers(
        &self,
        target: &ScrapeTarget,
        workers: &[WorkerId],
        metrics: &EngineMetrics,
    ) {
        let tiers = &self.unseen_tiers;
        let has_grown = tiers.has_grown(target, metrics);
        let now = Instant::now();
        for worker in workers {
            let until = tiers.marked.read().get(worker).copied();
            if !has_grown && until.is_none() {
                continue;
            }
            let is_marked =
                (has_grown || until > Some(now)) && self.cannot_explain_outside_hits(worker);
            if is_marked && has_grown {
                tiers.mark(worker);
            } else if !is_marked && until.is_some() {
                Arc::make_mut(&mut tiers.marked.write()).remove(worker);
            }
        }
    }

    fn cannot_explain_outside_hits(&self, worker: &WorkerId) -> bool {
        let report = self.reports.get(worker);
        let reported_role = report.and_then(|report| report.description.as_ref()?.role);
        let may_have_own_tier = self.state.registry().get(worker).is_some_and(|known| {
            let role = EngineRole::from_label(known.definition.spec.role.as_deref());
            role != EngineRole::Decode && known.definition.transfer.shared_store().is_none()
        });
        may_have_own_tier
            && reported_role != Some(EngineRole::Decode)
            && self.index().internal().shows_only_device(worker)
    }

    pub(crate) fn unseen_tiers(&self) -> &UnseenTiers {
        &self.unseen_tiers
    }

    /// Returns true if a worker of the model is marked. O(marked workers).
    pub(crate) fn model_has_unseen_tier(&self, tenant: &str, model: &str) -> bool {
        let marked = Arc::clone(&self.unseen_tiers.marked.read());
        let now = Instant::now();
        let registry = self.state.registry();
        let current = marked.iter().filter(|(_, until)| **until > now);
        let mut workers = current.filter_map(|(worker, _)| registry.get(worker));
        workers.any(|known| {
            known.definition.spec.tenant == tenant && known.definition.spec.model == model
        })
    }

    /// Returns the problem of a marked worker.
    pub(super) fn unseen_tier_problem(&self, worker: &WorkerId) -> Option<EngineProblem> {
        let message =
            "the engine has hits from a tier outside its device, which sends no KV events";
        self.unseen_tiers.lookup()(worker)
            .then(|| EngineProblem::warning(message, UNSEEN_TIER_REMEDY))
    }
}

#[cfg(test)]
mod tests {
    use kvindex_core::WorkerSpec;
    use kvindex_engines::{PromptCounters, PullCounters};

    use super::*;

    #[test]
    fn only_new_hits_count_and_no_pulls() {
        let worker = WorkerSpec::new(WorkerId::new("w").unwrap(), "m");
        let target = ScrapeTarget::new(&worker, "engine:1".into());
        let tiers = UnseenTiers::default();
        for (external, pulled, has_grown) in [
            (0, 0, false),
            (16, 16, false),
            (48, 16, true),
            (48, 16, false),
            (64, 32, false),
            // The engine has restarted.
            (16, 0, true),
        ] {
            let metrics = EngineMetrics {
                prompts: Some(PromptCounters {
                    external,
                    ..PromptCounters::default()
                }),
                pulls: Some(PullCounters {
                    tokens: pulled,
                    ..PullCounters::default()
                }),
                ..EngineMetrics::default()
            };
            assert_eq!(
                tiers.has_grown(&target, &metrics),
                has_grown,
                "{external} {pulled}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn mark_ends_by_itself() {
        let worker = WorkerId::new("w").unwrap();
        let tiers = UnseenTiers::default();
        tiers.mark(&worker);
        tokio::time::advance(Duration::from_secs(599)).await;
        assert!(tiers.lookup()(&worker));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(!tiers.lookup()(&worker));
    }
}
