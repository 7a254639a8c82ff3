//! The last scrape of each engine's metrics. The node that schedules a model scrapes its engines,
//! and the other nodes fetch the results from that node (`engines/scrapes.rs`). Scrapes are not
//! written to the log.

use kvindex_core::{WorkerId, WorkerSpec};
use kvindex_engines::workers::WorkerDefinition;
use kvindex_engines::{EngineMetrics, ScrapeReader};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time between two scrapes of a target, unless they are costly for the engine.
pub(crate) const READ_INTERVAL: Duration = Duration::from_secs(1);
/// Age at which a scrape expires, in addition to its pause. It is this long because the engines of
/// a very large tenant are scraped only every few seconds.
const MAX_AGE: Duration = Duration::from_secs(30);

/// A metrics endpoint, shared by all workers of a model at one address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct ScrapeTarget {
    pub(crate) tenant: String,
    pub(crate) model: String,
    pub(crate) address: String,
}

impl ScrapeTarget {
    pub(crate) fn new(worker: &WorkerSpec, address: String) -> Self {
        Self {
            tenant: worker.tenant.clone(),
            model: worker.model.clone(),
            address,
        }
    }
}

/// Returns a worker's scrape targets: one at its address, and one for each rank with its own metrics.
pub(crate) fn scrape_targets(worker: &WorkerDefinition) -> impl Iterator<Item = ScrapeTarget> {
    let ranks = worker.ranks().into_iter();
    let rank_addresses = ranks.filter_map(|rank| worker.rank_metrics_address(rank));
    let addresses = worker
        .spec
        .address
        .clone()
        .into_iter()
        .chain(rank_addresses);
    addresses.map(|address| ScrapeTarget::new(&worker.spec, address))
}

/// The outcome of a scrape.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum ScrapeOutcome {
    /// The scrape succeeded. The value is empty if the engine exposes no metrics.
    Read(EngineMetrics),
    /// The engine is down or unreachable.
    NoResponse,
    /// The engine responded with this error status.
    Refused(u16),
    /// The engine responds, but its metrics are too large or too slow. Contains the error message.
    OverLimit(String),
    /// The scrape timed out, and the engine does not list its models either, so it may be frozen.
    /// Contains the error message.
    TimedOut(String),
}

impl ScrapeOutcome {
    pub(crate) fn is_unanswered(&self) -> bool {
        matches!(self, Self::NoResponse | Self::TimedOut(_))
    }
}

/// One scrape of a target, successful or not.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct TargetScrape {
    /// Id of the scrape. Each process assigns consecutive ids, starting at a random value.
    pub(crate) id: u64,
    pub(crate) target: ScrapeTarget,
    /// One of the workers at the address.
    pub(crate) worker: WorkerId,
    pub(crate) outcome: ScrapeOutcome,
    /// The estimated time that a scrape of this target costs the engine.
    #[serde(default, skip_serializing_if = "Duration::is_zero")]
    pub(crate) cost: Duration,
}

impl TargetScrape {
    /// Returns the time after this scrape in which nobody should read the target again.
    pub(crate) fn pause(&self) -> Duration {
        ScrapeReader::SchedulingNode.min_interval(self.cost)
    }

    pub(crate) fn metrics(&self) -> Option<&EngineMetrics> {
        match &self.outcome {
            ScrapeOutcome::Read(metrics) => Some(metrics),
            _ => None,
        }
    }
}

/// A scrape as sent to another node or a gateway. It carries an age instead of a timestamp, because
/// clocks differ.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct AgedScrape {
    pub(crate) scrape: TargetScrape,
    pub(crate) age: Duration,
}

#[derive(Debug)]
struct StoredScrape {
    scrape: Arc<TargetScrape>,
    taken_at: Instant,
}

impl StoredScrape {
    fn aged(&self) -> AgedScrape {
        AgedScrape {
            scrape: TargetScrape::clone(&self.scrape),
            age: self.taken_at.elapsed(),
        }
    }
}

#[derive(Debug)]
struct ScrapeTable {
    targets: BTreeMap<ScrapeTarget, StoredScrape>,
    /// The ids of the scrapes that this process has taken.
    own_ids: Range<u64>,
}

/// The last scrape of each target.
#[derive(Debug)]
pub(crate) struct Scrapes(RwLock<ScrapeTable>);

impl Default for Scrapes {
    fn default() -> Self {
        let first_id = fastrand::u64(..u64::MAX / 2);
        Self(RwLock::new(ScrapeTable {
            targets: BTreeMap::new(),
            own_ids: first_id..first_id,
        }))
    }
}

impl Scrapes {
    pub(crate) fn get(&self, target: &ScrapeTarget) -> Option<Arc<TargetScrape>> {
        let table = self.0.read();
        Some(Arc::clone(&table.targets.get(target)?.scrape))
    }

    /// Returns the addresses of a model's engines that were asleep at their last scrape.
    pub(crate) fn sleeping_addresses(&self, tenant: &str, model: &str) -> HashSet<String> {
        let first = ScrapeTarget {
            tenant: tenant.into(),
            model: model.into(),
            address: String::new(),
        };
        let mut addresses = HashSet::new();
        let table = self.0.read();
        for (target, stored) in table.targets.range(first..) {
            if target.tenant != tenant || target.model != model {
                break;
            }
            if stored
                .scrape
                .metrics()
                .is_some_and(|metrics| metrics.is_asleep)
            {
                addresses.insert(target.address.clone());
            }
        }
        addresses
    }

    /// Stores a scrape that this node has just taken.
    pub(crate) fn store_own(
        &self,
        target: &ScrapeTarget,
        worker: &WorkerId,
        outcome: ScrapeOutcome,
        cost: Duration,
    ) -> Arc<TargetScrape> {
        let mut table = self.0.write();
        let scrape = Arc::new(TargetScrape {
            id: table.own_ids.end,
            target: target.clone(),
            worker: worker.clone(),
            outcome,
            cost,
        });
        table.own_ids.end += 1;
        let stored = StoredScrape {
            scrape: Arc::clone(&scrape),
            taken_at: Instant::now(),
        };
        table.targets.insert(target.clone(), stored);
        scrape
    }

    /// Stores another node's scrape, and returns it if it is new. Its age counts from `asked_at`,
    /// so that a delayed reply cannot replace a newer scrape.
    pub(crate) fn store_fetched(
        &self,
        fetched: AgedScrape,
        asked_at: Instant,
    ) -> Option<Arc<TargetScrape>> {
        let AgedScrape { scrape, age } = fetched;
        let taken_at = asked_at.checked_sub(age)?;
        let mut table = self.0.write();
        if let Some(known) = table.targets.get(&scrape.target)
            && (known.scrape.id == scrape.id || known.taken_at > taken_at)
        {
            return None;
        }
        let scrape = Arc::new(scrape);
        let stored = StoredScrape {
            scrape: Arc::clone(&scrape),
            taken_at,
        };
        table.targets.insert(scrape.target.clone(), stored);
        Some(scrape)
    }

    /// Returns this process's scrapes after `last_id`, or all of them if this process did not
    /// assign that id.
    pub(crate) fn own_after(&self, last_id: Option<u64>) -> Vec<AgedScrape> {
        let table = self.0.read();
        let mut ids = table.own_ids.clone();
        if let Some(last_id) = last_id
            && ids.contains(&last_id)
        {
            ids.start = last_id + 1;
        }
        let stored = table.targets.values();
        let newer = stored.filter(|stored| ids.contains(&stored.scrape.id));
        newer.map(StoredScrape::aged).collect()
    }

    /// Returns the scrapes of the targets that `is_listed` accepts.
    pub(crate) fn list(&self, is_listed: impl Fn(&ScrapeTarget) -> bool) -> Vec<AgedScrape> {
        let table = self.0.read();
        let stored = table.targets.values();
        let listed = stored.filter(|stored| is_listed(&stored.scrape.target));
        listed.map(StoredScrape::aged).collect()
    }

    /// Removes the scrapes that are too old or whose target has no worker, and returns their
    /// targets.
    pub(crate) fn expire(&self, has_worker: impl Fn(&ScrapeTarget) -> bool) -> Vec<ScrapeTarget> {
        let mut expired = Vec::new();
        self.0.write().targets.retain(|target, stored| {
            let max_age = MAX_AGE.saturating_add(stored.scrape.pause());
            let is_kept = has_worker(target) && stored.taken_at.elapsed() < max_age;
            if !is_kept {
                expired.push(target.clone());
            }
            is_kept
        });
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    fn read(scrapes: &Scrapes, address: &str) -> Arc<TargetScrape> {
        let worker = WorkerSpec::new(WorkerId::new("w").unwrap(), "m");
        let target = ScrapeTarget::new(&worker, address.into());
        scrapes.store_own(
            &target,
            &worker.id,
            ScrapeOutcome::NoResponse,
            Duration::ZERO,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn each_scrape_is_fetched_once_also_after_a_restart() {
        let reader = Scrapes::default();
        let first = read(&reader, "a:1");
        let second = read(&reader, "b:1");
        assert_eq!(reader.own_after(None).len(), 2);
        assert_eq!(reader.own_after(Some(first.id))[0].scrape, *second);
        assert!(reader.own_after(Some(second.id)).is_empty());

        let restarted = Scrapes::default();
        read(&restarted, "a:1");
        assert_eq!(restarted.own_after(Some(second.id)).len(), 1);

        let follower = Scrapes::default();
        for is_new in [true, false] {
            let fetched = reader.own_after(None).remove(0);
            let stored = follower.store_fetched(fetched, Instant::now());
            assert_eq!(stored.is_some(), is_new);
        }
        assert!(follower.own_after(None).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_reply_replaces_no_newer_scrape_and_old_scrapes_expire() {
        let former_reader = Scrapes::default();
        read(&former_reader, "a:1");
        let asked_at = Instant::now();
        let delayed = former_reader.own_after(None).remove(0);

        advance(Duration::from_secs(1)).await;
        let reader = Scrapes::default();
        let newer = read(&reader, "a:1");
        assert!(reader.store_fetched(delayed, asked_at).is_none());
        assert!(reader.expire(|_| true).is_empty());

        advance(MAX_AGE).await;
        assert_eq!(reader.expire(|_| true).len(), 1);
        assert!(reader.get(&newer.target).is_none());
    }
}
