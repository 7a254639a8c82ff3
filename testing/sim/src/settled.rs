//! Checks whether the cluster is complete (all members run and are listed) and idle (all replicas
//! have applied the same entries and every stream matches its engine).

use kvindex_core::internal::replication::worker_shard;
use kvindex_core::replication::{NodeId, ShardId};
use std::collections::BTreeMap;

use crate::engine::EngineProgress;
use crate::network::address;
use crate::world::World;

impl World {
    /// Returns the first reason why the cluster is not complete and idle, or `None`.
    pub(crate) fn unsettled(&self) -> Option<String> {
        self.incomplete()
            .or_else(|| self.shards().find_map(|shard| self.unequal(shard)))
    }

    /// Returns the first reason why the cluster is not complete, or `None`. In a complete cluster
    /// every node that was not removed runs and is listed, and every node sees the same members of
    /// every shard.
    pub(crate) fn incomplete(&self) -> Option<String> {
        let mut listed = BTreeMap::new();
        for node in self.nodes() {
            let Some(running) = self.network.running(node.number) else {
                return Some(format!("node {} is not running", node.number));
            };
            let Some(id) = running.id() else {
                return Some(format!(
                    "node {} is not a member: {:?}",
                    node.number,
                    running.cluster.readiness()
                ));
            };
            listed.insert(id, address(node.number));
        }
        for running in self.members() {
            let number = running.process.node;
            let directory = running.cluster.directory();
            let known: BTreeMap<_, _> = directory
                .nodes()
                .map(|(id, known)| (id, known.address.clone()))
                .collect();
            if known != listed {
                return Some(format!(
                    "node {number} lists nodes {known:?}, expected {listed:?}"
                ));
            }
            for status in running.cluster.status() {
                let members: BTreeMap<_, _> = status
                    .members
                    .iter()
                    .map(|(id, member)| (*id, member.address.clone()))
                    .collect();
                if members != listed || status.changing_voters {
                    return Some(format!(
                        "node {number} has members {members:?} of {}",
                        status.shard
                    ));
                }
                let voters = |id: &NodeId| directory.get(*id).is_some_and(|known| known.voter);
                if status
                    .members
                    .iter()
                    .any(|(id, member)| member.voter != voters(id))
                {
                    return Some(format!(
                        "node {number} sees voters of {} that differ from the listed ones",
                        status.shard
                    ));
                }
            }
        }
        None
    }

    /// Returns the first difference between the replicas of a shard, or between them and the
    /// engines.
    fn unequal(&self, shard: ShardId) -> Option<String> {
        let Some(leader) = self.leader(shard) else {
            return Some(format!("{shard} has no leader"));
        };
        let applied = leader.recorder.applied(shard);
        for running in self.members() {
            let number = running.process.node;
            let found = running.recorder.applied(shard);
            if found != applied {
                return Some(format!(
                    "node {number} has applied {shard} up to {found:?}, the leader up to {applied:?}"
                ));
            }
            if running.cluster.has_diverged(shard)
                || running.server.shard_digest(shard.0) != leader.server.shard_digest(shard.0)
            {
                return Some(format!(
                    "node {number} has not repaired its digest of {shard}"
                ));
            }
            let stats = running.server.stats();
            let cap = self
                .plan
                .caps
                .for_node(number)
                .filter(|cap| stats.bytes > *cap && stats.entries > 0);
            if let Some(cap) = cap {
                return Some(format!(
                    "node {number} has {} bytes, its cap is {cap}",
                    stats.bytes
                ));
            }
            let status = running
                .replica()
                .and_then(|replica| replica.shard_status(shard));
            let follows = status.and_then(|status| status.leader);
            if follows != leader.id() {
                return Some(format!(
                    "node {number} follows {follows:?} as the leader of {shard}"
                ));
            }
            let mut engines = self.engines.iter();
            let behind = engines.find(|engine| {
                worker_shard(&engine.plan.stream.worker, self.plan.shards) == shard
                    && !running.matches_engine(&self.checker, &engine.plan, &engine.current_state())
            });
            if let Some(engine) = behind {
                let EngineProgress {
                    run,
                    next_batch,
                    truth,
                } = engine.current_state();
                let stream = &engine.plan.stream;
                return Some(format!(
                    "node {number} has {stream} at {:?}, the engine is at batch {next_batch} of run {run}; held and \
                     truth differ in {:?}",
                    running.server.stream_stamp(stream),
                    running.difference(stream, &truth)
                ));
            }
        }
        None
    }
}
