//! The workers of the index, and those that it has lost.
//!
//! Lists can come from any node, even one that lags or is partitioned. So each list carries its
//! cluster id and its log position in each shard, and a shard's workers are taken only from a list
//! that is not older in that shard. For example, after a list at positions (7, 4), one at (6, 5)
//! changes only the workers of the second shard.
//!
//! A worker that is missing from an up-to-date list has normally been unregistered. But if the list
//! comes from another cluster, or from a node restored from a backup, the sender may never have
//! known the worker. The worker then counts as *lost*, and stays in use while its engine answers.
//!
//! So a node that is cut off from its cluster cannot bring back a removed engine. But
//! `kvindex unregister` cannot remove a lost worker: the operator must stop its engine, or register
//! it again first.

use kvindex_client::v1;
use std::cmp::Ordering;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

use super::saved::SavedWorkers;

/// Number of remembered earlier clusters.
const MAX_FORMER_CLUSTERS: usize = 16;
/// Failed checks in a row after which a lost worker is dropped. A busy engine may miss a few.
const MAX_FAILED_CHECKS: u32 = 5;
/// A node whose copy of a shard is older than this counts as partitioned from its cluster. Nodes
/// use the same limit to decide how far their answers can be trusted.
const MAX_AGE_MS: u64 = 3_000;
/// If no node reports the current version of the list for this long, an earlier version is accepted
/// from a node that is not partitioned.
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

/// The workers that requests may be sent to.
#[derive(Debug, Default)]
pub(crate) struct WorkerList {
    /// All workers, sorted by id, with the lost ones last.
    workers: Vec<KnownWorker>,
    /// The cluster whose lists are followed; `None` until a cluster member sends a list.
    cluster: Option<FollowedCluster>,
    /// Ids of previously followed clusters, most recent first.
    former_clusters: VecDeque<String>,
}

#[derive(Debug)]
struct FollowedCluster {
    id: String,
    origin: u64,
    recoveries: u32,
    /// When a list last arrived from a node that was not partitioned.
    heard_at: Instant,
    /// Maps each shard to the log position that its workers came from, and when a list last
    /// reported that position.
    positions: BTreeMap<u32, (Option<u64>, Instant)>,
}

#[derive(Debug)]
struct KnownWorker {
    worker: v1::Worker,
    listing: Listing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Listing {
    Listed,
    Lost { failed_checks: u32 },
}

/// How much of a list was used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListAge {
    /// The whole list was used.
    Newest,
    /// The list was ignored at least in part, because it is older in some shards or comes from a
    /// replaced cluster.
    Outdated,
}

fn is_current(position: &v1::ShardPosition) -> bool {
    position.age_ms.is_some_and(|age_ms| age_ms <= MAX_AGE_MS)
}

impl WorkerList {
    /// Rebuilds a list from the output of [`to_saved`](Self::to_saved).
    pub(super) fn restore(saved: SavedWorkers) -> Self {
        let mut list = Self::default();
        list.update(saved.listed, &saved.version.unwrap_or_default());
        for worker in saved.lost {
            let listing = Listing::Lost { failed_checks: 0 };
            list.workers.push(KnownWorker { worker, listing });
        }
        list
    }

    /// Returns the workers, and the version of the list that they came from.
    pub(super) fn to_saved(&self) -> SavedWorkers {
        let position = |(applied, _): &(Option<u64>, Instant)| v1::ShardPosition {
            applied: *applied,
            age_ms: None,
        };
        let version = self.cluster.as_ref().map(|cluster| v1::ListVersion {
            cluster_id: cluster.id.clone(),
            shards: cluster.positions.values().map(position).collect(),
            origin: cluster.origin,
            recoveries: cluster.recoveries,
        });
        let listed = self
            .workers
            .iter()
            .filter(|known| known.listing == Listing::Listed);
        SavedWorkers {
            version,
            listed: listed.map(|known| known.worker.clone()).collect(),
            lost: self.lost().cloned().collect(),
        }
    }

    /// Returns the id of the followed cluster.
    pub(super) fn cluster_id(&self) -> Option<&str> {
        self.cluster.as_ref().map(|cluster| cluster.id.as_str())
    }

    /// Returns all workers, listed or lost.
    pub(crate) fn all(&self) -> impl Iterator<Item = &v1::Worker> {
        self.workers.iter().map(|known| &known.worker)
    }

    /// Returns the workers that the index lost, whose engines must be checked.
    pub(crate) fn lost(&self) -> impl Iterator<Item = &v1::Worker> {
        self.workers
            .iter()
            .filter(|known| known.listing != Listing::Listed)
            .map(|known| &known.worker)
    }

    /// Applies a node's list, except for the shards in which it is older than the known one.
    pub(crate) fn update(
        &mut self,
        workers: Vec<v1::Worker>,
        version: &v1::ListVersion,
    ) -> ListAge {
        let lost_before = self.lost().count();
        if !self.follow(version) {
            return ListAge::Outdated;
        }
        let outdated = self.advance_shards(&version.shards);
        self.workers.retain(|known| {
            known.listing != Listing::Listed || outdated.contains(&known.worker.shard)
        });
        for worker in workers {
            if !outdated.contains(&worker.shard) {
                let listing = Listing::Listed;
                self.workers.push(KnownWorker { worker, listing });
            }
        }
        self.drop_replaced();
        self.workers.sort_by_cached_key(|known| {
            let is_lost = known.listing != Listing::Listed;
            (is_lost, known.worker.worker_id.clone())
        });
        let lost = self.lost().count();
        if lost > lost_before {
            tracing::warn!(
                workers = lost,
                "the index no longer knows some workers; using them while they answer"
            );
        }
        if outdated.is_empty() {
            ListAge::Newest
        } else {
            ListAge::Outdated
        }
    }

    /// Returns true if a list comes from the followed cluster, switching to the list's cluster
    /// first if appropriate.
    fn follow(&mut self, version: &v1::ListVersion) -> bool {
        let id = &version.cluster_id;
        let is_member = !version.shards.is_empty();
        let is_node_current = is_member && version.shards.iter().all(is_current);
        if let Some(followed) = &mut self.cluster {
            if followed.id == *id {
                if is_node_current {
                    followed.heard_at = Instant::now();
                }
                return true;
            }
            let is_followed_alive = followed.heard_at.elapsed() < VERSION_TIMEOUT;
            let has_same_origin = version.origin == followed.origin;
            let is_replaced = match version.recoveries.cmp(&followed.recoveries) {
                Ordering::Less if has_same_origin => true,
                Ordering::Greater if has_same_origin => false,
                _ => self.former_clusters.contains(id),
            };
            if !is_node_current || is_followed_alive && is_replaced {
                return false;
            }
            tracing::info!(
                from = followed.id,
                to = id,
                "following another cluster's list of workers"
            );
            self.former_clusters.push_front(followed.id.clone());
            self.former_clusters.truncate(MAX_FORMER_CLUSTERS);
            self.mark_lost(|_| true);
        }
        self.cluster = is_member.then(|| FollowedCluster {
            id: id.clone(),
            origin: version.origin,
            recoveries: version.recoveries,
            heard_at: Instant::now(),
            positions: BTreeMap::new(),
        });
        true
    }

    /// Records the log positions of a list from the followed cluster. Returns the shards in which
    /// the list is outdated.
    fn advance_shards(&mut self, positions: &[v1::ShardPosition]) -> HashSet<u32> {
        let mut outdated = HashSet::new();
        let Some(cluster) = &mut self.cluster else {
            return outdated;
        };
        let mut restored = HashSet::new();
        for (shard, position) in (0..).zip(positions) {
            if let Some((known, seen_at)) = cluster.positions.get(&shard)
                && position.applied < *known
            {
                if !is_current(position) || seen_at.elapsed() < VERSION_TIMEOUT {
                    outdated.insert(shard);
                    continue;
                }
                // A node that is not partitioned would have reached the known position by now. So
                // the shard's log was rolled back, for example by a restore from a backup.
                restored.insert(shard);
            }
            cluster
                .positions
                .insert(shard, (position.applied, Instant::now()));
        }
        self.mark_lost(|worker| restored.contains(&worker.shard));
        outdated
    }

    fn mark_lost(&mut self, is_lost: impl Fn(&v1::Worker) -> bool) {
        for known in &mut self.workers {
            if known.listing == Listing::Listed && is_lost(&known.worker) {
                known.listing = Listing::Lost { failed_checks: 0 };
            }
        }
    }

    /// Drops the lost workers that share an id or address with a listed worker.
    fn drop_replaced(&mut self) {
        let mut ids = HashSet::new();
        let mut addresses = HashSet::new();
        for known in &self.workers {
            if known.listing == Listing::Listed {
                ids.insert(known.worker.worker_id.clone());
                addresses.insert(known.worker.address.clone());
            }
        }
        self.workers.retain(|KnownWorker { worker, listing }| {
            let is_replaced =
                ids.contains(&worker.worker_id) || addresses.contains(&worker.address);
            *listing == Listing::Listed || !is_replaced
        });
    }

    /// Records a check of all lost workers. `answering` contains the ids of those whose engines
    /// responded.
    pub(crate) fn record_check(&mut self, answering: &HashSet<String>) {
        self.workers.retain_mut(|KnownWorker { worker, listing }| {
            let Listing::Lost { failed_checks } = listing else {
                return true;
            };
            let has_answered = answering.contains(&worker.worker_id);
            *failed_checks = if has_answered { 0 } else { *failed_checks + 1 };
            if *failed_checks == MAX_FAILED_CHECKS {
                tracing::info!(
                    worker = worker.worker_id,
                    "dropped a worker that the index lost; it does not answer"
                );
            }
            *failed_checks < MAX_FAILED_CHECKS
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    /// A node of a cluster with two shards. The workers `a` to `m` are in the first shard.
    #[derive(Debug, Clone, Copy)]
    struct NodeAt {
        cluster: &'static str,
        recoveries: u32,
        applied: [u64; 2],
        age_ms: u64,
    }

    fn current(cluster: &'static str, applied: [u64; 2]) -> NodeAt {
        NodeAt {
            cluster,
            recoveries: 0,
            applied,
            age_ms: 100,
        }
    }

    fn cut_off(cluster: &'static str, applied: [u64; 2]) -> NodeAt {
        NodeAt {
            age_ms: 60_000,
            ..current(cluster, applied)
        }
    }

    /// Applies a list in which each letter is a worker, and returns all workers. `a` and `A` differ
    /// only in their id.
    fn update(list: &mut WorkerList, node: NodeAt, workers: &str) -> String {
        let worker = |letter: char| v1::Worker {
            worker_id: letter.into(),
            address: Some(format!("{}:1", letter.to_lowercase())),
            shard: (letter.to_ascii_lowercase() > 'm').into(),
            ..v1::Worker::default()
        };
        let position = |applied| v1::ShardPosition {
            applied: Some(applied),
            age_ms: Some(node.age_ms),
        };
        let version = v1::ListVersion {
            cluster_id: node.cluster.into(),
            origin: 1,
            recoveries: node.recoveries,
            shards: node.applied.map(position).into(),
        };
        list.update(workers.chars().map(worker).collect(), &version);
        list.all().map(|worker| worker.worker_id.as_str()).collect()
    }

    #[test]
    fn unregistered_workers_go_and_lost_ones_stay() {
        let mut list = WorkerList::default();
        for (cluster, at, listed, expected, why) in [
            ("first", 8, "abcd", "abcd", "the start"),
            ("first", 9, "abc", "abc", "d was unregistered"),
            ("second", 1, "", "abc", "the index lost all"),
            ("second", 1, "", "abc", "they are still lost"),
            (
                "second",
                3,
                "aB",
                "Bac",
                "two are back, one with another id",
            ),
            ("second", 4, "B", "Bc", "a was unregistered"),
            ("second", 5, "Bc", "Bc", "c is back"),
            ("second", 7, "", "", "all were unregistered"),
        ] {
            let node = current(cluster, [at, 0]);
            assert_eq!(update(&mut list, node, listed), expected, "{why}");
        }
    }

    #[test]
    fn lost_worker_goes_when_its_engine_stops_answering() {
        let mut list = WorkerList::default();
        let restarted = current("second", [1, 0]);
        update(&mut list, current("first", [3, 0]), "abc");
        for _ in 0..MAX_FAILED_CHECKS {
            assert_eq!(update(&mut list, restarted, "a"), "abc");
            list.record_check(&HashSet::from(["b".to_owned()]));
        }
        assert_eq!(update(&mut list, restarted, "a"), "ab");
    }

    #[tokio::test(start_paused = true)]
    async fn workers_outlive_an_index_whose_successor_overlaps_it() {
        let mut list = WorkerList::default();
        let old = current("old", [2, 0]);
        update(&mut list, current("new", [0, 0]), "");
        for (at, listed) in [(0, ""), (1, "a"), (1, "a")] {
            assert_eq!(update(&mut list, old, "ab"), "ab");
            assert_eq!(update(&mut list, current("new", [at, 0]), listed), "ab");
        }
        advance(VERSION_TIMEOUT).await;
        assert_eq!(update(&mut list, current("new", [2, 0]), "ac"), "acb");
    }

    /// Whatever order the lists arrive in, each shard keeps the workers from its highest position
    /// so far.
    #[test]
    fn each_shard_follows_its_newest_list() {
        let histories = [["a", "ab", "b"], ["x", "", "y"]];
        let positions = |number: usize| [number % 3, number / 3 % 3];
        for order in 0..9 * 9 * 9 {
            let mut list = WorkerList::default();
            let mut newest = [0, 0];
            for at in [order, order / 9, order / 81].map(positions) {
                let workers = |at: [usize; 2]| [histories[0][at[0]], histories[1][at[1]]].concat();
                newest = [newest[0].max(at[0]), newest[1].max(at[1])];
                let node = current("one", at.map(|entry| entry as u64));
                assert_eq!(update(&mut list, node, &workers(at)), workers(newest));
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cut_off_node_never_brings_a_worker_back() {
        for cluster in ["old", "new", "never seen"] {
            let mut list = WorkerList::default();
            update(&mut list, current("old", [5, 0]), "ab");
            update(&mut list, current("new", [6, 0]), "ab");
            update(&mut list, current("new", [7, 0]), "a");
            for _ in 0..3 {
                let node = cut_off(cluster, [6, 0]);
                assert_eq!(update(&mut list, node, "ab"), "a", "{cluster}");
                advance(VERSION_TIMEOUT).await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn replaced_cluster_is_ignored_while_its_successor_answers() {
        let mut list = WorkerList::default();
        let old = current("old", [5, 0]);
        update(&mut list, old, "ab");
        update(&mut list, current("new", [6, 0]), "ab");
        for _ in 0..5 {
            assert_eq!(update(&mut list, current("new", [7, 0]), "a"), "a");
            advance(VERSION_TIMEOUT / 2).await;
            assert_eq!(update(&mut list, old, "ab"), "a");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn recovered_cluster_wins_whichever_was_seen_first() {
        let mut list = WorkerList::default();
        let former = current("former", [9, 0]);
        let recovered = NodeAt {
            recoveries: 1,
            ..current("recovered", [7, 0])
        };
        update(&mut list, recovered, "a");
        assert_eq!(update(&mut list, former, "ab"), "a");

        // While the recovered cluster is silent, any list is better than none.
        advance(VERSION_TIMEOUT).await;
        assert_eq!(update(&mut list, former, "ab"), "ab");
        assert_eq!(update(&mut list, recovered, "ac"), "acb");
        assert_eq!(update(&mut list, former, "abd"), "acb");
    }

    #[tokio::test(start_paused = true)]
    async fn node_that_was_restored_from_a_backup_is_followed_again() {
        let mut list = WorkerList::default();
        update(&mut list, current("one", [9, 0]), "ab");
        assert_eq!(update(&mut list, current("one", [3, 0]), "c"), "ab");
        advance(VERSION_TIMEOUT).await;
        assert_eq!(update(&mut list, current("one", [3, 0]), "c"), "cab");
    }
}
