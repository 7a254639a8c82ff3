//! The tables of the benchmark. Each public function fills those of one command.

pub mod admission;
pub mod capacity;
pub mod cells;
pub mod events;
pub mod faults;
pub mod joining;
pub mod no_events;
pub mod no_node;
pub mod pulls;
pub mod saturation;
pub mod scenarios;
pub mod variations;

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::figures::Figures;
use crate::generator::{Draft, Generator};
use crate::scenario::Scenario;
use crate::setup::{Peer, Routing};
use crate::store::Store;

/// The name of the product's scheduler in tables.
const KVINDEX: &str = "kvindex";
/// Seconds that are added to both times of a ratio, because no user notices a difference between
/// very short times.
const UNNOTICED_S: f64 = 0.02;
/// The number of routers in the tables that have several.
const REPLICAS: usize = 4;

/// What all tables share. The default has one thread and no files.
#[derive(Debug, Default)]
pub struct Bench {
    /// The capacities and the peers' figures, which do not depend on the scheduler.
    pub cache: Store,
    /// Gets the scheduler's figures.
    pub record: Store,
    /// Such a record of an earlier scheduler, which is then shown beside the present one.
    pub earlier: Option<Store>,
    /// The number of threads; 0 means 1.
    pub threads: usize,
}

impl Bench {
    /// Measures the items on all threads. Returns the results in the order of the items.
    fn measure_all<T: Sync, R: Send>(
        &self,
        items: &[T],
        measure: impl Fn(&T) -> R + Sync,
    ) -> Vec<R> {
        let next = AtomicUsize::new(0);
        let work = || {
            let positions = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            positions
                .map_while(|position| Some((position, measure(items.get(position)?))))
                .collect::<Vec<_>>()
        };
        let mut results = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..self.threads.max(1))
                .map(|_| scope.spawn(work))
                .collect();
            threads
                .into_iter()
                .flat_map(|thread| thread.join().expect("a run has panicked"))
                .collect::<Vec<_>>()
        });
        results.sort_by_key(|(position, _)| *position);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Measures the seeds that have a scenario.
    fn measure_seeds<R: Send>(
        &self,
        generator: Generator<'_>,
        seeds: RangeInclusive<u64>,
        measure: impl Fn(Draft) -> R + Sync,
    ) -> Vec<R> {
        let results = self.measure_all(&seeds.into_iter().collect::<Vec<_>>(), |seed| {
            generator.draw(*seed).map(&measure)
        });
        results.into_iter().flatten().collect()
    }

    fn capacity(&self, draft: &Draft) -> f64 {
        self.cache
            .number_or_else(&format!("{} capacity", draft.key()), || {
                draft.find_capacity()
            })
    }

    /// Returns the scenario at the load that its seed gives.
    fn scenario<'a>(&self, draft: &'a Draft) -> Scenario<'a> {
        draft.scenario(draft.load_share * self.capacity(draft))
    }

    fn run_peer(&self, key: &str, scenario: &Scenario<'_>, peer: Peer) -> Figures {
        let key = format!("{key} {} × {}", scenario.replicas, peer.name());
        self.cache
            .figures_or_else(&key, || scenario.figures(Routing::Peer(peer)))
    }

    /// Returns the name and the figures of the earlier scheduler, if there are some for every key.
    fn earlier_figures<'a>(
        &self,
        keys: impl Iterator<Item = &'a str>,
    ) -> Option<(&str, Vec<Figures>)> {
        let earlier = self.earlier.as_ref()?;
        let find = |key| {
            let figures = earlier.figures(key);
            if figures.is_none() {
                eprintln!("the earlier scheduler is left out: its file has no figures for {key}");
            }
            figures
        };
        Some((
            earlier.title().unwrap_or("earlier"),
            keys.map(find).collect::<Option<_>>()?,
        ))
    }
}

fn time_ratio(own_s: f64, other_s: f64) -> f64 {
    (own_s + UNNOTICED_S) / (other_s + UNNOTICED_S)
}

fn lowest(runs: &[Figures], figure: fn(&Figures) -> f64) -> f64 {
    runs.iter().map(figure).fold(f64::INFINITY, f64::min)
}

fn highest(values: impl Iterator<Item = f64>) -> f64 {
    values.fold(0.0, f64::max)
}

/// Returns the distinct names in alphabetical order.
fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    std::collections::BTreeSet::from_iter(names)
        .into_iter()
        .collect::<Vec<_>>()
}

#[cfg(test)]
#[path = "tables_test.rs"]
mod tests;
