//! Reads and checks a snapshot. Everything that an import relies on is checked before it changes
//! the index.

use std::hash::Hash;

use super::migration::decode_older;
use super::records::OwnerRecord;
use super::{ENVELOPE, HeldRange, RunRecord, Snapshot, SnapshotError};
use crate::containers::Set;
use crate::hash::{EngineBlockHash, SequenceHash};
use crate::ids::WorkerId;
use crate::limits::{MAX_OWNERS_PER_STREAM, MAX_RUN_BLOCKS};

/// The reason why a snapshot is invalid, for the error message.
type CheckError = &'static str;

impl Snapshot {
    /// Decodes and validates one or more concatenated snapshots.
    pub(crate) fn read_all(bytes: &[u8]) -> Result<Vec<Self>, SnapshotError> {
        let mut all = Self::decode_all(bytes)?;
        all.iter_mut().try_for_each(Self::check)?;
        Ok(all)
    }

    /// Reads snapshots without checking their content. Each must pass [`check`](Self::check) before
    /// its import.
    pub(crate) fn decode_all(mut bytes: &[u8]) -> Result<Vec<Self>, SnapshotError> {
        let mut all = Vec::new();
        while all.is_empty() || !bytes.is_empty() {
            let body = ENVELOPE.open_next(&mut bytes)?;
            let snapshot = rmp_serde::from_slice(body).or_else(|error| {
                decode_older(body).ok_or_else(|| SnapshotError::Invalid(error.to_string()))
            })?;
            all.push(snapshot);
        }
        Ok(all)
    }

    /// Like [`decode_all`](Self::decode_all), for bytes that hold exactly one snapshot.
    pub(crate) fn decode_one(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let [snapshot]: [Self; 1] = Self::decode_all(bytes)?
            .try_into()
            .map_err(|_| SnapshotError::Invalid("a piece has several parts".to_owned()))?;
        Ok(snapshot)
    }

    /// Returns the first block of each run.
    pub(crate) fn first_blocks(&self) -> impl Iterator<Item = SequenceHash> {
        self.runs()
            .flatten()
            .filter_map(|run| run.blocks.first().copied())
    }

    pub(crate) fn worker_ids(&self) -> impl Iterator<Item = &WorkerId> {
        self.workers.iter().map(|worker| &worker.spec.id)
    }

    pub(crate) fn check(&mut self) -> Result<(), SnapshotError> {
        self.check_content()
            .map_err(|reason| SnapshotError::Invalid(reason.to_owned()))
    }

    fn check_content(&mut self) -> Result<(), CheckError> {
        if !distinct(self.namespaces.iter()) {
            return Err("duplicate namespace");
        }
        self.check_workers()?;
        let mut held = self.check_runs()?;
        if held.iter_mut().any(|hashes| has_duplicates(hashes)) {
            return Err("duplicate engine hash of an owner");
        }
        let namespace_count = self.namespaces.len();
        for (owner, held) in self.owners_mut().zip(held) {
            check_owner(owner, &held, namespace_count)?;
        }
        Ok(())
    }

    pub(crate) fn owners_mut(&mut self) -> impl Iterator<Item = &mut OwnerRecord> {
        let streams = self
            .workers
            .iter_mut()
            .flat_map(|worker| &mut worker.streams);
        streams.flat_map(|stream| &mut stream.owners)
    }

    fn check_workers(&self) -> Result<(), CheckError> {
        let streams = || self.workers.iter().flat_map(|worker| &worker.streams);
        let unique = distinct(self.workers.iter().map(|worker| &worker.spec.id))
            && self
                .workers
                .iter()
                .all(|worker| distinct(worker.streams.iter().map(|stream| stream.dp_rank)))
            && streams().all(|stream| distinct(stream.owners.iter().map(|o| (&o.tier, o.group))));
        if !unique {
            return Err("duplicate worker, stream or owner");
        }
        let within_limit = streams().all(|stream| stream.owners.len() <= MAX_OWNERS_PER_STREAM);
        if within_limit {
            Ok(())
        } else {
            Err("a stream has too many owners")
        }
    }

    /// Checks every run. Returns the engine hashes that each owner holds, including those without a
    /// position.
    fn check_runs(&self) -> Result<Vec<Vec<EngineBlockHash>>, CheckError> {
        let owners = self
            .workers
            .iter()
            .flat_map(|worker| &worker.streams)
            .flat_map(|stream| &stream.owners);
        let mut held: Vec<Vec<EngineBlockHash>> =
            owners.map(|owner| owner.hashes.clone()).collect();
        for run in self.runs() {
            let run = run.ok_or("columns have wrong lengths")?;
            if run.namespace_number as usize >= self.namespaces.len() {
                return Err("a run has an unknown namespace");
            }
            if !(1..=MAX_RUN_BLOCKS).contains(&run.blocks.len()) {
                return Err("a run is empty or too long");
            }
            check_ranges(run, &mut held)?;
        }
        Ok(held)
    }
}

fn check_ranges(run: RunRecord<'_>, held: &mut [Vec<EngineBlockHash>]) -> Result<(), CheckError> {
    let within = |range: HeldRange, len: usize| {
        range.n > 0
            && range
                .start
                .checked_add(range.n)
                .is_some_and(|end| end as usize <= len)
    };
    let in_bounds = run.common.len() <= run.blocks.len()
        && run
            .common()
            .all(|(range, _)| within(range, run.common.len()))
        && run.own().all(|(range, _)| within(range, run.blocks.len()));
    if !in_bounds {
        return Err("a range exceeds its run");
    }
    for (range, hashes) in run.common().chain(run.own()) {
        held.get_mut(range.owner as usize)
            .ok_or("a range has an unknown owner")?
            .extend_from_slice(hashes);
    }
    Ok(())
}

/// Validates an owner record. `held` is the sorted list of its engine hashes.
fn check_owner(
    owner: &mut OwnerRecord,
    held: &[EngineBlockHash],
    namespace_count: usize,
) -> Result<(), CheckError> {
    let is_held = |block: &EngineBlockHash| held.binary_search(block).is_ok();
    if !owner
        .copies
        .iter()
        .all(|(block, copies)| *copies > 1 && is_held(block))
    {
        return Err("an owner has a copy count for a block that it does not hold");
    }
    if !owner.unconfirmed.iter().all(is_held) {
        return Err("an owner has an unconfirmed block that it does not hold");
    }
    let mut units = owner.parts.iter().flat_map(|parts| &parts.units);
    if !units.all(|record| is_held(&record.unit)) {
        return Err("an owner has the parts of a block that it does not hold");
    }
    owner.hashes.sort_unstable();
    let waits = |(_, block, namespace_number, _): &(_, EngineBlockHash, u32, _)| {
        owner.hashes.binary_search(block).is_ok() && (*namespace_number as usize) < namespace_count
    };
    if !owner.orphans.iter().all(waits) || !distinct(owner.orphans.iter().map(|orphan| orphan.1)) {
        return Err("invalid orphan block");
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
