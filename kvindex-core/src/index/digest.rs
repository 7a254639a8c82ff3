//! Eight-byte digests for comparing the content of two indexes. A digest covers everything that
//! affects queries and later commands. It does not cover how different workers' commands were
//! interleaved, the division into shards and runs, how engine hashes are stored, run ages,
//! timestamps, or the journal of removals. It also excludes an owner's `has_neighbours`, which
//! depends on run boundaries.
//!
//! Each owner keeps a running checksum of its blocks, so computing a digest reads no blocks.

use super::Index;
use super::checksum::{self, RunningSum};
use super::workers::Worker;
use super::workers::stream::{Owner, Stream};
use crate::ids::WorkerId;

/// Returns the sum of the digests of the workers that `keep` selects. O(their owners).
pub(crate) fn hash_workers(index: &Index, keep: impl Fn(&WorkerId) -> bool) -> u64 {
    let kept = index.workers.iter().filter(|worker| keep(&worker.spec.id));
    kept.map(|worker| hash_worker(index, worker))
        .collect::<RunningSum>()
        .0
}

fn hash_worker(index: &Index, worker: &Worker) -> u64 {
    let streams = index
        .workers
        .streams_for(worker)
        .map(|stream| hash_stream(index, stream));
    checksum::hash_words(
        [worker.spec_digest, worker.registration.0]
            .into_iter()
            .chain(streams),
    )
}

fn hash_stream(index: &Index, stream: &Stream) -> u64 {
    let Stream {
        id,
        stamp,
        groups,
        other_tiers,
        has_host_tier,
        silent_clear,
        missed_events,
        has_dropped_blocks,
        has_recovered_blocks,
        panics,
        report_mode,
        ..
    } = stream;
    let position = (
        id.dp_rank,
        stamp.generation,
        stamp.applied,
        stamp.coverage,
        stamp.payload_digest,
        stamp.is_mostly_unplaced,
        stamp.has_refused_blocks,
    );
    let state = checksum::hash_record(&(
        position,
        other_tiers,
        has_host_tier,
        silent_clear,
        missed_events,
        has_dropped_blocks,
        has_recovered_blocks,
        panics,
        groups,
        report_mode,
    ));
    let owners = stream.owners.iter().map(|owner| hash_owner(index, owner));
    // Only the rules of version 2 set the deadline, so digests of version 1 keep their formula.
    let gap = stream
        .hidden_until_ms
        .map(|until_ms| checksum::hash_record(&(until_ms, stamp.has_hidden_blocks)));
    let version_3 = stream.version_3_state();
    let later = gap
        .into_iter()
        .chain(version_3.iter().map(checksum::hash_record));
    checksum::hash_words([state].into_iter().chain(later).chain(owners))
}

fn hash_owner(
    index: &Index,
    Owner {
        number,
        tier,
        group,
        chunk,
        block_size,
        ..
    }: &Owner,
) -> u64 {
    let blocks = index.blocks.owner(*number);
    let shape = (tier, group, chunk, block_size);
    checksum::hash_record(&(shape, blocks.len(), blocks.digest()))
}

/// Returns a digest of how the blocks are divided into runs, and of each run's age and ancestors.
/// O(runs).
pub(crate) fn hash_layout(index: &Index) -> u64 {
    let tree = index.blocks.tree();
    let namespaces = index.blocks.namespaces();
    let runs = tree.runs().map(|(number, run)| {
        let namespace = &namespaces[run.namespace()];
        let blocks = run.blocks();
        let order = (tree.age(number), tree.ancestors(number).0);
        checksum::hash_record(&(
            namespace,
            blocks.first(),
            blocks.last(),
            blocks.len(),
            order,
        ))
    });
    runs.collect::<RunningSum>().0
}
