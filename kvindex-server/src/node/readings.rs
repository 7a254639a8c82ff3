//! The last reading of each engine's metrics. The node that schedules a model takes the readings of its engines, and
//! the other nodes fetch them from it (`engines/readings.rs`). None of this is in the log.

use kvindex_core::{WorkerId, WorkerSpec};
use kvindex_engines::EngineMetrics;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Age at which a reading is forgotten. The engines of a very large tenant are read only every few seconds.
const MAX_AGE: Duration = Duration::from_secs(30);

/// The page of metrics that the workers of a model have at one address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct PageKey {
    pub(crate) tenant: String,
    pub(crate) model: String,
    pub(crate) address: String,
}

impl PageKey {
    pub(crate) fn new(worker: &WorkerSpec, address: String) -> Self {
        Self {
            tenant: worker.tenant.clone(),
            model: worker.model.clone(),
            address,
        }
    }
}

/// How an attempt to read a page has ended.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum PageOutcome {
    /// An engine without metrics has an empty page.
    Read(EngineMetrics),
    /// The engine is down, or the node does not reach it.
    NoResponse,
    /// The engine responds with an error status.
    Refused(u16),
    /// The page is too large or too slow, as the text says.
    OverLimit(String),
}

/// An attempt to read a page.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PageReading {
    /// The readings of one process have consecutive ids, from a random one on.
    pub(crate) id: u64,
    pub(crate) page: PageKey,
    /// One of the workers at the address.
    pub(crate) worker: WorkerId,
    pub(crate) outcome: PageOutcome,
}

impl PageReading {
    pub(crate) fn metrics(&self) -> Option<&EngineMetrics> {
        match &self.outcome {
            PageOutcome::Read(metrics) => Some(metrics),
            _ => None,
        }
    }
}

/// A reading on its way to another node or a gateway, whose clocks differ from this node's.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct AgedReading {
    pub(crate) reading: PageReading,
    pub(crate) age: Duration,
}

#[derive(Debug)]
struct StoredReading {
    reading: Arc<PageReading>,
    taken_at: Instant,
}

impl StoredReading {
    fn aged(&self) -> AgedReading {
        AgedReading {
            reading: PageReading::clone(&self.reading),
            age: self.taken_at.elapsed(),
        }
    }
}

#[derive(Debug)]
struct ReadingTable {
    pages: BTreeMap<PageKey, StoredReading>,
    /// The ids of the readings that this process has taken.
    own_ids: Range<u64>,
}

/// The last reading of each page.
#[derive(Debug)]
pub(crate) struct PageReadings(RwLock<ReadingTable>);

impl Default for PageReadings {
    fn default() -> Self {
        let first_id = fastrand::u64(..u64::MAX / 2);
        Self(RwLock::new(ReadingTable {
            pages: BTreeMap::new(),
            own_ids: first_id..first_id,
        }))
    }
}

impl PageReadings {
    pub(crate) fn get(&self, page: &PageKey) -> Option<Arc<PageReading>> {
        let table = self.0.read();
        Some(Arc::clone(&table.pages.get(page)?.reading))
    }

    /// Returns the addresses of a model's engines whose pages show that they sleep.
    pub(crate) fn sleeping_addresses(&self, tenant: &str, model: &str) -> HashSet<String> {
        let first = PageKey {
            tenant: tenant.into(),
            model: model.into(),
            address: String::new(),
        };
        let mut addresses = HashSet::new();
        let table = self.0.read();
        for (page, stored) in table.pages.range(first..) {
            if page.tenant != tenant || page.model != model {
                break;
            }
            if stored
                .reading
                .metrics()
                .is_some_and(|metrics| metrics.is_asleep)
            {
                addresses.insert(page.address.clone());
            }
        }
        addresses
    }

    /// Stores a reading that this node has just taken.
    pub(crate) fn store_own(
        &self,
        page: &PageKey,
        worker: &WorkerId,
        outcome: PageOutcome,
    ) -> Arc<PageReading> {
        let mut table = self.0.write();
        let reading = Arc::new(PageReading {
            id: table.own_ids.end,
            page: page.clone(),
            worker: worker.clone(),
            outcome,
        });
        table.own_ids.end += 1;
        let stored = StoredReading {
            reading: Arc::clone(&reading),
            taken_at: Instant::now(),
        };
        table.pages.insert(page.clone(), stored);
        reading
    }

    /// Stores another node's reading, and returns it if it is new. Its age counts from `asked_at`, so that a delayed
    /// reply cannot replace a newer reading.
    pub(crate) fn store_fetched(
        &self,
        fetched: AgedReading,
        asked_at: Instant,
    ) -> Option<Arc<PageReading>> {
        let AgedReading { reading, age } = fetched;
        let taken_at = asked_at.checked_sub(age)?;
        let mut table = self.0.write();
        if let Some(known) = table.pages.get(&reading.page)
            && (known.reading.id == reading.id || known.taken_at > taken_at)
        {
            return None;
        }
        let reading = Arc::new(reading);
        let stored = StoredReading {
            reading: Arc::clone(&reading),
            taken_at,
        };
        table.pages.insert(reading.page.clone(), stored);
        Some(reading)
    }

    /// Returns the readings that this process has taken after the one with this id; all if that one is not its own.
    pub(crate) fn own_after(&self, last_id: Option<u64>) -> Vec<AgedReading> {
        let table = self.0.read();
        let mut ids = table.own_ids.clone();
        if let Some(last_id) = last_id
            && ids.contains(&last_id)
        {
            ids.start = last_id + 1;
        }
        let stored = table.pages.values();
        let newer = stored.filter(|stored| ids.contains(&stored.reading.id));
        newer.map(StoredReading::aged).collect()
    }

    /// Returns the readings of the pages that `is_listed` accepts.
    pub(crate) fn list(&self, is_listed: impl Fn(&PageKey) -> bool) -> Vec<AgedReading> {
        let table = self.0.read();
        let stored = table.pages.values();
        let listed = stored.filter(|stored| is_listed(&stored.reading.page));
        listed.map(StoredReading::aged).collect()
    }

    /// Forgets the readings that are too old, or whose pages no worker has. Returns these pages.
    pub(crate) fn expire(&self, has_worker: impl Fn(&PageKey) -> bool) -> Vec<PageKey> {
        let mut expired = Vec::new();
        self.0.write().pages.retain(|page, stored| {
            let is_kept = has_worker(page) && stored.taken_at.elapsed() < MAX_AGE;
            if !is_kept {
                expired.push(page.clone());
            }
            is_kept
        });
        expired
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::time::advance;

    fn read(readings: &PageReadings, address: &str) -> Arc<PageReading> {
        let worker = WorkerSpec::new(WorkerId::new("w").unwrap(), "m");
        let page = PageKey::new(&worker, address.into());
        readings.store_own(&page, &worker.id, PageOutcome::NoResponse)
    }

    #[tokio::test(start_paused = true)]
    async fn each_reading_is_fetched_once_also_after_a_restart() {
        let reader = PageReadings::default();
        let first = read(&reader, "a:1");
        let second = read(&reader, "b:1");
        assert_eq!(reader.own_after(None).len(), 2);
        assert_eq!(reader.own_after(Some(first.id))[0].reading, *second);
        assert!(reader.own_after(Some(second.id)).is_empty());

        let restarted = PageReadings::default();
        read(&restarted, "a:1");
        assert_eq!(restarted.own_after(Some(second.id)).len(), 1);

        let follower = PageReadings::default();
        for is_new in [true, false] {
            let fetched = reader.own_after(None).remove(0);
            let stored = follower.store_fetched(fetched, Instant::now());
            assert_eq!(stored.is_some(), is_new);
        }
        assert!(follower.own_after(None).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_reply_replaces_no_newer_reading_and_old_readings_expire() {
        let former_reader = PageReadings::default();
        read(&former_reader, "a:1");
        let asked_at = Instant::now();
        let delayed = former_reader.own_after(None).remove(0);

        advance(Duration::from_secs(1)).await;
        let reader = PageReadings::default();
        let newer = read(&reader, "a:1");
        assert!(reader.store_fetched(delayed, asked_at).is_none());
        assert!(reader.expire(|_| true).is_empty());

        advance(MAX_AGE).await;
        assert_eq!(reader.expire(|_| true).len(), 1);
        assert!(reader.get(&newer.page).is_none());
    }
}
