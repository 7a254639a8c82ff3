//! Replicas that have applied a shard up to the same entry hold the same data of it, whether from
//! the log or from a snapshot.

use kvindex_core::internal::replication::{LogPosition, worker_shard};
use kvindex_core::replication::ShardId;
use kvindex_server::node::RegisteredWorker;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

use super::{Applied, CheckResult, Invariant, Ledger, ShardReplica};

/// Interval of the checked entries. Computing a digest walks the whole index.
const CHECK_INTERVAL: u64 = 5;

#[derive(Debug)]
pub(super) struct EqualDigests {
    shards: u16,
    seen: BTreeMap<(ShardId, u64), (u64, u64)>,
}

impl EqualDigests {
    pub(super) fn new(shards: u16) -> Self {
        Self {
            shards,
            seen: BTreeMap::new(),
        }
    }

    fn check(&mut self, replica: &ShardReplica<'_>) -> CheckResult {
        let node = replica.node;
        let shard = replica.shard;
        let Some(at) = replica.progress.at else {
            return Ok(());
        };
        let digest = replica_digest(replica, self.shards);
        let (first, before) = *self.seen.entry((shard, at.index)).or_insert((node, digest));
        if before == digest {
            return Ok(());
        }
        Err(format!(
            "nodes {first} and {node} have {shard} at entry {} and differ",
            at.index
        ))
    }
}

/// Returns a digest of a shard's workers, streams and blocks, and of the directory for shard 0.
fn replica_digest(replica: &ShardReplica<'_>, shards: u16) -> u64 {
    let index = replica.index;
    let shard = replica.shard;
    let registered: Vec<_> = replica
        .workers
        .iter()
        .filter(|worker| worker_shard(&worker.definition.spec.id, shards) == shard)
        // Only the fault `divergence` drains workers. The end of the run checks that the nodes have
        // repaired it.
        .map(|worker| RegisteredWorker {
            drained: false,
            ..worker.clone()
        })
        .collect();
    let directory = (shard == ShardId(0)).then(|| replica.machine.directory());
    let mut bytes = format!("{registered:?} {directory:?}").into_bytes();
    for worker in index
        .workers()
        .iter()
        .filter(|worker| worker_shard(&worker.worker.id, shards) == shard)
    {
        bytes.extend_from_slice(format!("{:?}", (&worker.worker, &worker.streams)).as_bytes());
        for held in index.internal().worker_blocks(&worker.worker.id) {
            bytes.extend_from_slice(&held.stream.dp_rank.0.to_le_bytes());
            bytes.extend_from_slice(held.tier.name().as_bytes());
            bytes.extend_from_slice(&held.group.0.to_le_bytes());
            bytes.extend_from_slice(&held.engine_hash.0.to_le_bytes());
            bytes.extend_from_slice(&held.position.map_or(0, |(_, hash)| hash.0).to_le_bytes());
            bytes.extend_from_slice(&held.copies.to_le_bytes());
        }
    }
    xxh3_64(&bytes)
}

impl Invariant for EqualDigests {
    fn name(&self) -> &'static str {
        "equal digests"
    }

    fn applied(&mut self, applied: &Applied<'_>, _: &Ledger) -> CheckResult {
        match applied.at.index.is_multiple_of(CHECK_INTERVAL) {
            true => self.check(applied.replica),
            false => Ok(()),
        }
    }

    fn installed(&mut self, replica: &ShardReplica<'_>, _: LogPosition, _: &Ledger) -> CheckResult {
        self.check(replica)
    }

    fn exported(&mut self, replica: &ShardReplica<'_>, _: &Ledger) -> CheckResult {
        self.check(replica)
    }

    fn settled(&mut self, replica: &ShardReplica<'_>, _: &Ledger) -> CheckResult {
        self.check(replica)
    }
}
