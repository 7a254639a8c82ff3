//! The workers of the index, and those that it has lost.
//!
//! A worker that is missing from a node's list was unregistered, if the same process has listed it before, or is a
//! *replica*: it once had the same workers as the process that was asked before it. Any other node may never have known
//! the worker. The worker is then *lost*: it stays while its engine answers.

use kvindex_client::v1;
use std::collections::{HashSet, VecDeque};

/// Number of remembered node processes: all nodes of a cluster, through several restarts.
const MAX_PROCESSES: usize = 16;
/// Failed checks in a row after which a lost worker is dropped. A busy engine may miss a few.
const MAX_FAILED_CHECKS: u32 = 5;

/// The workers that requests may be sent to.
#[derive(Debug, Default)]
pub(crate) struct WorkerList {
    workers: Vec<KnownWorker>,
    /// The node processes that have answered, the last one first.
    processes: VecDeque<NodeProcess>,
    /// Number of the last list.
    lists: u64,
}

#[derive(Debug, Default)]
struct NodeProcess {
    id: String,
    /// The worker ids in its last list.
    listed: HashSet<String>,
    is_replica: bool,
}

#[derive(Debug)]
struct KnownWorker {
    worker: v1::Worker,
    /// Number of the last list that had the worker.
    last_listed: u64,
    failed_checks: u32,
}

impl WorkerList {
    /// Returns all workers, listed or lost.
    pub(crate) fn all(&self) -> impl Iterator<Item = &v1::Worker> {
        self.workers.iter().map(|known| &known.worker)
    }

    /// Returns the workers whose engines must be checked.
    pub(crate) fn lost(&self) -> impl Iterator<Item = &v1::Worker> {
        self.workers
            .iter()
            .filter(|known| known.last_listed < self.lists)
            .map(|known| &known.worker)
    }

    /// Takes over a node's list.
    pub(crate) fn update(&mut self, listed: v1::ListWorkersResponse) {
        self.lists += 1;
        let mut process = self.take_process(listed.process_id);
        let ids: HashSet<_> = listed
            .workers
            .iter()
            .map(|worker| worker.worker_id.clone())
            .collect();
        let addresses: HashSet<_> = listed
            .workers
            .iter()
            .map(|worker| &worker.address)
            .collect();
        let mut lost = std::mem::take(&mut self.workers);
        lost.retain(|known| {
            let is_replaced =
                ids.contains(&known.worker.worker_id) || addresses.contains(&known.worker.address);
            let was_listed = known.last_listed + 1 == self.lists;
            let is_unregistered = process.listed.contains(&known.worker.worker_id)
                || process.is_replica && was_listed;
            !is_unregistered && !is_replaced
        });
        process.listed = ids;
        self.put_process(process);
        let newly_lost = lost
            .iter()
            .filter(|known| known.last_listed + 1 == self.lists)
            .count();
        if newly_lost > 0 {
            tracing::warn!(
                workers = newly_lost,
                "a node of the index does not know some workers; using them while they answer"
            );
        }
        let known = |worker| KnownWorker {
            worker,
            last_listed: self.lists,
            failed_checks: 0,
        };
        self.workers = listed.workers.into_iter().map(known).chain(lost).collect();
    }

    /// Records a check of all lost workers. `answering` has the ids of those whose engines answered.
    pub(crate) fn record_check(&mut self, answering: &HashSet<String>) {
        self.workers.retain_mut(|known| {
            let is_ok =
                known.last_listed == self.lists || answering.contains(&known.worker.worker_id);
            known.failed_checks = if is_ok { 0 } else { known.failed_checks + 1 };
            if known.failed_checks == MAX_FAILED_CHECKS {
                tracing::info!(
                    worker = known.worker.worker_id,
                    "dropped a worker that the index lost; it does not answer"
                );
            }
            known.failed_checks < MAX_FAILED_CHECKS
        });
    }

    /// Removes and returns what is known about a process.
    fn take_process(&mut self, id: String) -> NodeProcess {
        let position = self.processes.iter().position(|process| process.id == id);
        let known = position.and_then(|position| self.processes.remove(position));
        known.unwrap_or(NodeProcess {
            id,
            ..NodeProcess::default()
        })
    }

    /// Remembers a process that has just answered, and compares its list with that of the other one asked last.
    fn put_process(&mut self, mut process: NodeProcess) {
        if let Some(other) = self.processes.front_mut()
            && !process.listed.is_empty()
            && other.listed == process.listed
        {
            process.is_replica = true;
            other.is_replica = true;
        }
        self.processes.push_front(process);
        self.processes.truncate(MAX_PROCESSES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies a list in which each letter is a worker, and returns all workers. Letter case differs only in the id.
    fn update(list: &mut WorkerList, process: &str, workers: &str) -> String {
        let worker = |letter: char| v1::Worker {
            worker_id: letter.into(),
            address: Some(format!("{}:1", letter.to_lowercase())),
            ..v1::Worker::default()
        };
        let workers = workers.chars().map(worker).collect();
        list.update(v1::ListWorkersResponse {
            workers,
            process_id: process.into(),
            ..Default::default()
        });
        list.all().map(|worker| worker.worker_id.as_str()).collect()
    }

    #[test]
    fn unregistered_workers_go_and_lost_ones_stay() {
        let mut list = WorkerList::default();
        for (process, listed, expected, why) in [
            ("first", "abcd", "abcd", "the start"),
            ("first", "abc", "abc", "d was unregistered"),
            ("restarted", "", "abc", "the index lost all"),
            ("restarted", "", "abc", "they are still lost"),
            (
                "restarted",
                "aB",
                "aBc",
                "two are back, one with another id",
            ),
            ("restarted", "B", "Bc", "a was unregistered"),
            ("peer", "Bc", "Bc", "another node of the cluster"),
            ("peer", "", "", "all were unregistered"),
        ] {
            assert_eq!(update(&mut list, process, listed), expected, "{why}");
        }
    }

    #[test]
    fn lost_worker_goes_when_its_engine_stops_answering() {
        let mut list = WorkerList::default();
        update(&mut list, "first", "abc");
        for _ in 0..MAX_FAILED_CHECKS {
            assert_eq!(update(&mut list, "restarted", "a"), "abc");
            list.record_check(&HashSet::from(["b".to_owned()]));
        }
        assert_eq!(update(&mut list, "restarted", "a"), "ab");
    }

    #[test]
    fn workers_outlive_an_index_whose_successor_overlaps_it() {
        let mut list = WorkerList::default();
        update(&mut list, "new", "");
        for (process, listed) in [
            ("old", "ab"),
            ("new", ""),
            ("old", "ab"),
            ("new", "a"),
            ("old", "ab"),
            ("new", "a"),
        ] {
            assert_eq!(
                update(&mut list, process, listed),
                "ab",
                "{process}: {listed}"
            );
        }
    }

    #[test]
    fn unregistration_takes_effect_at_any_node_of_a_cluster() {
        for next in ["first", "second", "third"] {
            let mut list = WorkerList::default();
            for (process, listed) in [
                ("first", "a"),
                ("second", "a"),
                ("third", "a"),
                ("first", "ab"),
            ] {
                update(&mut list, process, listed);
            }
            assert_eq!(update(&mut list, next, "a"), "a", "{next}");
        }
    }
}
