//! Keeps a writer's blocks in a shared store when its engine restarts, or its events are lost. These
//! are rules of version 3.
//!
//! The store outlives the engine and announces no removals, so neither event says anything about its
//! blocks. But a restarted engine may write other KV. So blocks of an earlier generation are dropped
//! when the worker's store changes, whose name covers the weights and the KV format, or when the
//! first blocks on the device have another size or hash scheme.
//!
//! A hybrid model's blocks do not survive a restart, because no event shows that the engine has
//! given up one of its KV-cache groups.

use super::applier::{Applier, Origin};
use super::streams::drop_blocks;
use crate::command::StoredChain;
use crate::ids::{Tier, WorkerId};
use crate::index::journal::RemovalCause;
use crate::index::workers::stream::InheritedStore;
use crate::version::Version;

/// Returns true if the stream has blocks in a shared store that a gap must not drop.
pub(super) fn survives_gap(applier: &Applier<'_>) -> bool {
    let stream = applier.stream();
    applier.version() >= Version::THREE
        && stream.spec.shared_store.is_some()
        && stream.owners.iter().any(|it| it.tier == Tier::External)
}

/// Returns true if the stream has blocks in a shared store that a restart must not drop.
pub(super) fn survives_restart(applier: &Applier<'_>) -> bool {
    let stream = applier.stream();
    survives_gap(applier)
        && !stream.is_hybrid()
        && stream.inherited_store != InheritedStore::Renamed
}

/// Drops the stream's blocks on all tiers but the external one.
pub(super) fn drop_private_blocks(applier: &mut Applier<'_>, cause: RemovalCause) {
    let owners = applier.stream().owners.iter();
    let mut tiers: Vec<_> = owners.map(|owner| owner.tier.clone()).collect();
    tiers.insert(0, Tier::Device);
    tiers.dedup();
    for tier in tiers.iter().filter(|tier| **tier != Tier::External) {
        drop_blocks(applier, Some(tier), cause);
    }
}

/// Compares a generation's first store on the device with the group that it has inherited.
pub(super) fn check_first_store(applier: &mut Applier<'_>, stored: &StoredChain) {
    if applier.stream().inherited_store == InheritedStore::Renamed {
        applier.stream_mut().inherited_store = InheritedStore::None;
    }
    let stream = applier.stream();
    if stream.inherited_store != InheritedStore::Unchecked || stored.tier != Tier::Device {
        return;
    }
    let mut groups = stream.groups.clone();
    groups.learn(stored);
    if groups == stream.groups {
        applier.stream_mut().inherited_store = InheritedStore::Checked;
    } else {
        drop_inherited(applier);
    }
}

/// Drops the blocks that a worker's streams have inherited, because its store changes. Blocks of the
/// running engine stay, because the name also changes when more becomes known about that engine.
pub(super) fn store_changes(applier: &mut Applier<'_>, worker: &WorkerId) {
    if applier.version() < Version::THREE {
        return;
    }
    let streams = applier.index.workers.get(worker).map(|it| &it.streams);
    let numbers: Vec<_> = streams.iter().flat_map(|it| it.values().copied()).collect();
    for stream_number in numbers {
        applier.origin = Origin {
            stream_number,
            ..Origin::default()
        };
        let inherited = applier.stream().inherited_store;
        if matches!(
            inherited,
            InheritedStore::Unchecked | InheritedStore::Checked
        ) {
            drop_inherited(applier);
        }
        applier.stream_mut().inherited_store = InheritedStore::Renamed;
    }
}

fn drop_inherited(applier: &mut Applier<'_>) {
    drop_blocks(applier, Some(&Tier::External), RemovalCause::Restarted);
    let stream = applier.stream_mut();
    let former = std::mem::take(&mut stream.inherited_store);
    if former == InheritedStore::Unchecked && stream.owners.is_empty() {
        stream.groups.clear();
    }
}
