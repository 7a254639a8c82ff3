//! Reads and checks a snapshot. Everything that an import relies on is checked before it changes the index.

use std::hash::Hash;

use crate::hash::{EngineBlockHash, SequenceHash};
use crate::index::SnapshotError;
use crate::index::snapshot::records::OwnerRecord;
use crate::index::snapshot::{ENVELOPE, HeldRange, RunRecord, Snapshot};
use crate::index::workers::owner_state::Set;
use crate::limits::{MAX_OWNERS_PER_STREAM, MAX_RUN_BLOCKS};

/// What is wrong with a snapshot, for an error text.
type CheckError = &'static str;

impl Snapshot {
    pub(crate) fn read(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let body = ENVELOPE.open(bytes)?;
        let mut snapshot: Self =
            rmp_serde::from_slice(body).map_err(|error| SnapshotError::Damaged(error.to_string()))?;
        snapshot.check().map_err(|reason| SnapshotError::Damaged(reason.to_owned()))?;
        Ok(snapshot)
    }

    fn check(&mut self) -> Result<(), CheckError> {
        if !distinct(self.namespaces.iter()) {
            return Err("duplicate namespace");
        }
        self.check_workers()?;
        let mut held = self.check_runs()?;
        if held.iter_mut().any(|hashes| has_duplicates(hashes)) {
            return Err("duplicate engine hash of an owner");
        }
        let content_only: Vec<bool> =
            self.namespaces.iter().map(|namespace| namespace.scheme.content_only).collect();
        for (owner, held) in self.owners_mut().zip(held) {
            check_owner(owner, &held, &content_only)?;
        }
        Ok(())
    }

    pub(crate) fn owners_mut(&mut self) -> impl Iterator<Item = &mut OwnerRecord> {
        let streams = self.workers.iter_mut().flat_map(|worker| &mut worker.streams);
        streams.flat_map(|stream| &mut stream.owners)
    }

    fn check_workers(&self) -> Result<(), CheckError> {
        let streams = || self.workers.iter().flat_map(|worker| &worker.streams);
        let unique = distinct(self.workers.iter().map(|worker| &worker.spec.id))
            && self.workers.iter().all(|worker| distinct(worker.streams.iter().map(|stream| stream.dp_rank)))
            && streams().all(|stream| distinct(stream.owners.iter().map(|o| (&o.tier, o.group))));
        if !unique {
            return Err("duplicate worker, stream or owner");
        }
        let within_limit = streams().all(|stream| stream.owners.len() <= MAX_OWNERS_PER_STREAM);
        if within_limit { Ok(()) } else { Err("a stream has too many owners") }
    }

    /// Checks every run. Returns the engine hashes that each owner holds, including those without a position.
    fn check_runs(&self) -> Result<Vec<Vec<EngineBlockHash>>, CheckError> {
        let owners = self.workers.iter().flat_map(|worker| &worker.streams).flat_map(|stream| &stream.owners);
        let mut held: Vec<Vec<EngineBlockHash>> = owners.map(|owner| owner.hashes.clone()).collect();
        let mut blocks: Vec<(u32, SequenceHash)> = Vec::with_capacity(self.blocks.len());
        for run in self.runs() {
            let run = run.ok_or("columns have wrong lengths")?;
            let namespace =
                self.namespaces.get(run.namespace_id as usize).ok_or("a run has an unknown namespace")?;
            if namespace.scheme.content_only || !(1..=MAX_RUN_BLOCKS).contains(&run.blocks.len()) {
                return Err("a run is empty or too long, or has content hashes");
            }
            blocks.extend(run.blocks.iter().map(|block| (run.namespace_id, *block)));
            check_parts(run, &mut held)?;
        }
        if has_duplicates(&mut blocks) {
            return Err("duplicate block");
        }
        Ok(held)
    }
}

fn check_parts(run: RunRecord<'_>, held: &mut [Vec<EngineBlockHash>]) -> Result<(), CheckError> {
    let within = |part: HeldRange, len: usize| {
        part.n > 0 && part.start.checked_add(part.n).is_some_and(|end| end as usize <= len)
    };
    let in_bounds = run.shared.len() <= run.blocks.len()
        && run.shared().all(|(part, _)| within(part, run.shared.len()))
        && run.own().all(|(part, _)| within(part, run.blocks.len()));
    if !in_bounds {
        return Err("a part exceeds its run");
    }
    if run.shared().any(|(_, hashes)| hashes.contains(&EngineBlockHash(0))) {
        return Err("a shared engine hash is missing");
    }
    for (part, hashes) in run.shared().chain(run.own()) {
        held.get_mut(part.owner as usize).ok_or("a part has an unknown owner")?.extend_from_slice(hashes);
    }
    Ok(())
}

/// Checks an owner. `held` are the engine hashes that it holds, sorted.
fn check_owner(
    owner: &mut OwnerRecord,
    held: &[EngineBlockHash],
    content_only: &[bool],
) -> Result<(), CheckError> {
    let is_held = |block: &EngineBlockHash| held.binary_search(block).is_ok();
    if !owner.copies.iter().all(|(block, copies)| *copies > 1 && is_held(block)) {
        return Err("an owner has a copy count for a block that it does not hold");
    }
    owner.hashes.sort_unstable();
    let waits = |(_, block, namespace_id, _): &(_, EngineBlockHash, u32, _)| {
        owner.hashes.binary_search(block).is_ok() && content_only.get(*namespace_id as usize) == Some(&false)
    };
    if !owner.orphans.iter().all(waits) || !distinct(owner.orphans.iter().map(|orphan| orphan.1)) {
        return Err("invalid orphan block");
    }
    let positions = || owner.contents.iter().flat_map(|(_, _, positions)| positions);
    let unique = distinct(positions()) && distinct(owner.contents.iter().map(|content| content.0));
    if !unique
        || !positions().all(|(namespace_id, _)| content_only.get(*namespace_id as usize) == Some(&true))
    {
        return Err("invalid position of a content hash");
    }
    Ok(())
}

fn distinct<T: Eq + Hash>(mut items: impl Iterator<Item = T>) -> bool {
    let mut seen = Set::default();
    items.all(|item| seen.insert(item))
}

/// Returns true if an item occurs twice. Sorts the items.
fn has_duplicates<T: Ord>(items: &mut [T]) -> bool {
    items.sort_unstable();
    items.windows(2).any(|pair| pair[0] == pair[1])
}
