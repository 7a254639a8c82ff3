//! Reads snapshots in the layout before version 1.
//!
//! Their envelope states version 1 too, so only the body tells them apart: a stream's record has
//! three fields fewer, and another detector of the report mode.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Snapshot;
use super::records::{OwnerRecord, StreamRecord, WorkerRecord};
use crate::ids::{BatchSeq, DpRank, Generation, Tier};
use crate::index::workers::groups::Groups;
use crate::index::workers::report_mode::ReportModeDetector;
use crate::index::workers::stream::Coverage;
use crate::worker::WorkerSpec;

/// The older layout of a [`StreamRecord`].
#[derive(Deserialize)]
struct OlderStream {
    dp_rank: DpRank,
    generation: Generation,
    applied: Option<BatchSeq>,
    applied_at_ms: u64,
    coverage: Coverage,
    other_tiers: bool,
    owners: Vec<OwnerRecord>,
    silent_clear: bool,
    groups: Groups,
    reports: OlderDetector,
    payload_digest: Option<u64>,
    missed: bool,
    has_recovered_blocks: bool,
    panics: u8,
    has_dropped_blocks: bool,
}

/// The older layout of a [`ReportModeDetector`]. Only its verdict is kept.
#[derive(Deserialize)]
struct OlderDetector {
    _weight: IgnoredAny,
    suspected: bool,
    certain: bool,
    _last: IgnoredAny,
    _confirmed: IgnoredAny,
    _counted: IgnoredAny,
    _counted_sum: IgnoredAny,
}

/// Decodes the body of a snapshot. Returns `None` if it does not have the older layout.
pub(super) fn decode_older(body: &[u8]) -> Option<Snapshot> {
    let older: Snapshot<OlderStream> = rmp_serde::from_slice(body).ok()?;
    Some(Snapshot {
        namespaces: older.namespaces,
        workers: older.workers.into_iter().map(migrate_worker).collect(),
        layout: older.layout,
        blocks: older.blocks,
        common: older.common,
        own: older.own,
        ancestors: older.ancestors,
    })
}

fn migrate_worker(older: WorkerRecord<OlderStream>) -> WorkerRecord {
    let streams = older.streams.into_iter();
    let streams = streams.map(|stream| migrate_stream(stream, &older.spec));
    WorkerRecord {
        streams: streams.collect(),
        spec: older.spec,
        registration: older.registration,
    }
}

fn migrate_stream(older: OlderStream, spec: &WorkerSpec) -> StreamRecord {
    let has_outdated_unit = older
        .groups
        .has_outdated_unit(spec.profile().hash_block_size);
    let coverage = match older.coverage {
        Coverage::Complete if has_outdated_unit => Coverage::Incomplete,
        coverage => coverage,
    };
    // If a clear has removed the other tiers, assume the usual one, which is host memory.
    let tiers = || older.owners.iter().map(|owner| &owner.tier);
    let has_host_tier = tiers().any(|tier| *tier == Tier::Host)
        || older.other_tiers && tiers().all(|tier| *tier == Tier::Device);
    let reports = if older.reports.suspected || older.reports.certain {
        ReportModeDetector::suspecting()
    } else {
        ReportModeDetector::default()
    };
    StreamRecord {
        dp_rank: older.dp_rank,
        generation: older.generation,
        applied: older.applied,
        applied_at_ms: older.applied_at_ms,
        coverage,
        other_tiers: older.other_tiers,
        owners: older.owners,
        silent_clear: older.silent_clear,
        groups: older.groups,
        reports,
        payload_digest: older.payload_digest,
        missed: older.missed,
        has_recovered_blocks: older.has_recovered_blocks,
        panics: older.panics,
        has_dropped_blocks: older.has_dropped_blocks,
        has_host_tier,
        // The stream's next batch sets this.
        is_mostly_unplaced: false,
        has_refused_blocks: false,
        gap: None,
    }
}
