//! Maps the per-rank load in a scrape of an engine's metrics to a scheduler's ranks.
//!
//! A scrape corrects the scheduler's own count of the requests on each rank, so one rank's load
//! must never be attributed to another. For example, for an address with the ranks 4 and 5:
//!
//! | the scrape has | the scheduler gets |
//! |---|---|
//! | the ranks 4 and 5, or 0 and 1 | one for each rank |
//! | only rank 5 | one for rank 5; rank 4 is unknown |
//! | no ranks, or more than two | one for both together |
//!
//! A scrape discounts reservations, so only complete gauges count. A page without the running or
//! the waiting requests is no reading of 0.

use kvindex_core::internal::EngineScrape;
use serde::{Deserialize, Serialize};

/// The load of one data-parallel rank, or of a whole engine.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct RankLoad {
    /// The rank's number in the scrape; `None` for a whole engine.
    pub rank: Option<u32>,
    /// The scraped gauges.
    pub scrape: EngineScrape,
    /// A value that differs between two scrapes if the rank has computed anything in between.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<u64>,
}

/// A rank behind an engine's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScheduledRank<Id> {
    /// The data-parallel rank.
    pub dp_rank: u32,
    /// The rank's id in the scheduler.
    pub engine: Id,
}

/// The load of each rank for which a scrape reports both running and waiting requests. Empty if the
/// load is unknown.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ScrapedLoad(Vec<RankLoad>);

impl FromIterator<RankLoad> for ScrapedLoad {
    fn from_iter<I: IntoIterator<Item = RankLoad>>(ranks: I) -> Self {
        let mut ranks: Vec<_> = ranks.into_iter().collect();
        ranks.sort_by_key(|load| load.rank);
        Self(ranks)
    }
}

impl ScrapedLoad {
    /// Returns the loads, sorted by rank.
    #[must_use]
    pub fn ranks(&self) -> &[RankLoad] {
        &self.0
    }

    /// Merges the loads into one total if the scrape has more ranks than are `registered` for the
    /// engine, so that an engine cannot make this list arbitrarily long.
    pub fn limit_to(&mut self, registered: usize) {
        if self.0.len() > registered {
            let scrape = self.total();
            self.0 = vec![RankLoad {
                rank: None,
                scrape,
                progress: None,
            }];
        }
    }

    /// Calls `record` with each set of gauges and the scheduler ids of the ranks that it covers.
    /// `ranks` are all ranks behind the metrics endpoint.
    pub fn for_each_scrape<Id: Copy + Ord>(
        &self,
        mut ranks: Vec<ScheduledRank<Id>>,
        mut record: impl FnMut(&[Id], EngineScrape),
    ) {
        if self.0.is_empty() || ranks.is_empty() {
            return;
        }
        if let Some(loads) = self.by_rank(&mut ranks) {
            for (engine, load) in loads {
                record(&[engine], load.scrape);
            }
        } else {
            let engines: Vec<_> = ranks.iter().map(|rank| rank.engine).collect();
            record(&engines, self.total());
        }
    }

    /// Returns the load of each of `ranks` that the scrape shows, and sorts them; `None` if the
    /// scrape does not tell them apart. `ranks` are all ranks behind the metrics endpoint.
    pub fn by_rank<Id: Copy + Ord>(
        &self,
        ranks: &mut [ScheduledRank<Id>],
    ) -> Option<Vec<(Id, RankLoad)>> {
        ranks.sort_unstable();
        let has_numbers = self.0.iter().all(|load| load.rank.is_some());
        if !has_numbers || self.0.len() > ranks.len() {
            return None;
        }
        if self.0.len() == ranks.len() {
            // Match by position, because an engine may number its own ranks from 0.
            let engines = ranks.iter().map(|rank| rank.engine);
            return Some(engines.zip(self.0.iter().copied()).collect());
        }
        let find = |load: &RankLoad| {
            let found = ranks.binary_search_by_key(&load.rank, |rank| Some(rank.dp_rank));
            Some((ranks[found.ok()?].engine, *load))
        };
        Some(self.0.iter().filter_map(find).collect())
    }

    /// Returns the load of all ranks together.
    #[must_use]
    pub fn total(&self) -> EngineScrape {
        let scrapes = || self.0.iter().map(|load| load.scrape);
        let running = scrapes().map(|scrape| scrape.running);
        let waiting = scrapes().map(|scrape| scrape.waiting);
        let usage: Option<f64> = scrapes().map(|scrape| scrape.kv_usage).sum();
        EngineScrape::default()
            .with_running(running.fold(0, u32::saturating_add))
            .with_waiting(waiting.fold(0, u32::saturating_add))
            .with_kv_usage(usage.map(|sum| sum / self.0.len() as f64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a scrape in which rank `n` runs `n` requests, and an entry without a rank runs 100.
    fn page(ranks: &[Option<u32>]) -> ScrapedLoad {
        let load = |rank: &Option<u32>| RankLoad {
            rank: *rank,
            scrape: EngineScrape::default().with_running(rank.unwrap_or(100)),
            progress: None,
        };
        ranks.iter().map(load).collect()
    }

    /// Returns `ranks=running` for each scrape of an address with the ranks 4 and 5.
    fn scrapes(page: &ScrapedLoad) -> String {
        let ranks = [5, 4].map(|dp_rank| ScheduledRank {
            dp_rank,
            engine: 100 - dp_rank,
        });
        let mut seen = Vec::new();
        page.for_each_scrape(ranks.to_vec(), |engines, scrape| {
            let named = ranks.iter().filter(|rank| engines.contains(&rank.engine));
            let names: String = named.map(|rank| rank.dp_rank.to_string()).collect();
            seen.push(format!("{names}={}", scrape.running));
        });
        seen.join(" ")
    }

    #[test]
    fn no_rank_gets_the_scrape_of_another_one() {
        for (ranks, expected) in [
            (&[Some(5), Some(4)][..], "4=4 5=5"),
            (&[Some(0), Some(1)], "4=0 5=1"),
            (&[Some(5)], "5=5"),
            (&[Some(0)], ""),
            (&[None], "54=100"),
            (&[Some(3), Some(4), Some(5)], "54=12"),
            (&[], ""),
        ] {
            let mut page = page(ranks);
            assert_eq!(scrapes(&page), expected, "{ranks:?}");
            page.limit_to(2);
            assert!(page.ranks().len() <= 2);
            assert_eq!(scrapes(&page), expected, "{ranks:?}, limited");
        }
    }
}
