//! Applies a [snapshot of an engine](crate::Command::Snapshot), part by part.
//!
//! The stream counts as having missed events from the first part to the last. So whatever ends a
//! snapshot early, such as a new leader, leaves a state that asks for another one. For example:
//!
//! ```text
//! Gap 0 to 41          no blocks, incomplete
//! part 0 at batch 41   some blocks, incomplete; the leader fails
//! part 0 at batch 41   the same blocks again, incomplete
//! part 1, the last     all blocks, complete
//! Events 42            as if nothing had been missed
//! ```

use super::applier::Applier;
use super::streams::{self, drop_blocks};
use crate::command::{Change, SnapshotPart};
use crate::ids::Tier;
use crate::index::journal::RemovalCause;
use crate::index::workers::restoration::COVERED_TIERS;
use crate::index::workers::stream::Coverage;
use crate::tree::owner_set::StreamNumber;
use crate::version::Version;

/// Prepares the stream for a part's stores, and returns its number. Returns `None` if the part must
/// be ignored.
pub(super) fn begin_part(applier: &mut Applier<'_>, part: &SnapshotPart) -> Option<StreamNumber> {
    let stream_number = streams::enter_generation(
        applier,
        &part.stream,
        part.registration,
        part.generation,
        part.at_ms,
    )?;
    let stream = applier.stream();
    let is_next = part.number == 0 || stream.restoration.next_part == Some(part.number);
    if !is_next || stream.stamp.applied != Some(part.batch.seq) {
        applier.outcome().stale += 1;
        return None;
    }
    if part.number == 0 {
        applier.origin.batch = part.batch.seq;
        drop_covered_tiers(applier, part);
    }
    applier.stream_mut().restoration.next_part = part.number.checked_add(1);
    Some(stream_number)
}

fn drop_covered_tiers(applier: &mut Applier<'_>, part: &SnapshotPart) {
    for tier in &COVERED_TIERS {
        drop_blocks(applier, Some(tier), RemovalCause::Purged);
    }
    let stream = applier.stream_mut();
    stream.miss_events();
    stream.has_dropped_blocks = false;
    stream.restoration.has_lost_blocks = false;
    stream.stamp.payload_digest = part.payload_digest;
    stream.stamp.applied_at_ms = part.at_ms;
    // Blocks in storage that were kept after a gap stay suspect.
    if stream.owners.is_empty() || stream.stamp.coverage == Coverage::Complete {
        stream.stamp.coverage = Coverage::Incomplete;
    }
}

/// Returns true if a change of a part is applied.
pub(super) fn is_covered(change: &Change) -> bool {
    matches!(change, Change::Stored(stored) if COVERED_TIERS.contains(&stored.tier))
}

/// Ends a snapshot after the stores of its last part.
pub(super) fn finish(applier: &mut Applier<'_>) {
    let stream = applier.stream_mut();
    stream.restoration.next_part = None;
    stream.missed_events = false;
    if stream.restoration.has_lost_blocks {
        return;
    }
    stream.hidden_until_ms = None;
    stream.stamp.has_hidden_blocks = false;
    if !stream.restoration.has_storage && stream.owners_are_covered() {
        stream.stamp.coverage = Coverage::Complete;
        stream.stamp.has_refused_blocks = false;
        stream.restoration.assumes_no_storage = true;
    }
}

/// Records that the engine has stored blocks on a tier. If that is storage, it may hold further
/// blocks that an earlier snapshot has left out.
pub(super) fn record_tier(applier: &mut Applier<'_>, tier: &Tier) {
    if COVERED_TIERS.contains(tier) || applier.version() < Version::THREE {
        return;
    }
    let restoration = &mut applier.stream_mut().restoration;
    restoration.has_storage = true;
    if std::mem::take(&mut restoration.assumes_no_storage) {
        applier.mark_incomplete();
    }
}
