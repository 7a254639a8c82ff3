//! How the naive model applies one event: number of copies and positions of blocks.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use kvindex_core::command::{Change, StoredChain};
use kvindex_core::hash::LocalBlockHash;
use kvindex_core::internal::Namespace;
use kvindex_core::worker::CopyPolicy;
use kvindex_core::{EngineBlockHash, EngineKind, Outcome, SequenceHash, Tier, WorkerSpec};

use super::{Held, Name, Place, Stream, Waiting};

/// State while one event is applied.
pub(super) struct Applying<'a> {
    pub(super) spec: &'a WorkerSpec,
    pub(super) max_orphans: usize,
    pub(super) spaces: &'a mut Vec<Namespace>,
    pub(super) stream: &'a mut Stream,
    pub(super) outcome: &'a mut Outcome,
}

/// A block whose position was determined.
struct Found {
    name: EngineBlockHash,
    tier: Tier,
}

impl Applying<'_> {
    pub(super) fn change(&mut self, change: &Change) {
        match change {
            Change::Stored(run) => self.store(run),
            Change::Removed { tier, hashes, .. } => {
                hashes.iter().for_each(|name| self.remove(tier, *name));
            }
            Change::Cleared { tier, .. } => {
                self.stream.missed_events &= tier.is_some();
                self.stream.has_dropped_blocks &= !matches!(tier, None | Some(Tier::Device));
                self.stream.clear(tier.as_ref(), self.outcome);
            }
            Change::Unreadable => {}
            other => panic!("the naive index has no rule for {other:?}"),
        }
    }

    fn store(&mut self, run: &StoredChain) {
        if run.is_recovered && !self.stream.missed_events && !self.stream.has_dropped_blocks {
            return;
        }
        self.stream.is_renamed &= run.is_recovered;
        if run.tier == Tier::Device && !run.is_recovered {
            let scheme = Some(run.scheme).filter(|_| !run.local_hashes.is_empty());
            if self.stream.is_unchecked && scheme.is_some() && scheme != self.stream.device_scheme {
                self.stream.drop_inherited(self.outcome);
            }
            self.stream.is_unchecked = false;
            self.stream.device_scheme = scheme.or(self.stream.device_scheme);
        }
        self.stream.size_known |= run.block_size > 0 && !run.is_recovered;
        if run.engine_hashes.is_empty() {
            return;
        }
        let tier = &run.tier;
        let engine = run.engine_hashes.as_slice();
        let local = run.local_hashes.as_slice();
        if run.is_recovered && local.is_empty() && *tier == Tier::Device {
            return engine.iter().for_each(|name| self.add_unconfirmed(*name));
        }
        let is_set = self.spec.engine == EngineKind::Sglang && *tier == Tier::Host;
        let policy = if run.is_recovered || is_set {
            CopyPolicy::Set
        } else {
            self.spec.copies
        };
        engine
            .iter()
            .for_each(|name| self.add_copy(tier, *name, policy));
        if local.is_empty() {
            return self.place_by_name(tier, engine);
        }
        let space = self.run_space(run);
        if *tier != Tier::Device {
            // Offload connectors omit extra keys, so a known position of the same engine hash is
            // more reliable than the tokens.
            self.place_by_name(tier, engine);
        }
        let Some(parent) = run.parent else {
            return self.chain(space, None, tier, engine, local);
        };
        match self.place_within(space, tier, parent) {
            Some((_, before)) => self.chain(space, Some(before), tier, engine, local),
            None => self.orphan(space, run),
        }
    }

    fn add_copy(&mut self, tier: &Tier, name: EngineBlockHash, policy: CopyPolicy) {
        let counted = policy == CopyPolicy::Count;
        match self.held(tier).names.get_mut(&name) {
            Some(known) => {
                let replaces = *tier == Tier::Device && std::mem::take(&mut known.is_unconfirmed);
                known.copies += u32::from(counted && !replaces);
                self.outcome.copies += 1;
            }
            None => {
                self.held(tier).names.insert(
                    name,
                    Name {
                        copies: 1,
                        place: None,
                        is_unconfirmed: false,
                    },
                );
                self.outcome.stored += 1;
            }
        }
    }

    fn add_unconfirmed(&mut self, name: EngineBlockHash) {
        if let Entry::Vacant(entry) = self.held(&Tier::Device).names.entry(name) {
            entry.insert(Name {
                copies: 1,
                place: None,
                is_unconfirmed: true,
            });
            self.outcome.stored += 1;
        }
    }

    fn remove(&mut self, tier: &Tier, name: EngineBlockHash) {
        let held = self
            .stream
            .tiers
            .get_mut(tier)
            .filter(|held| held.names.contains_key(&name));
        let Some(Held { names, orphans, .. }) = held else {
            self.outcome.removed_unknown += 1;
            return;
        };
        match names.get_mut(&name) {
            Some(known) if known.copies > 1 => known.copies -= 1,
            _ => {
                names.remove(&name);
                orphans.remove(&name);
                self.outcome.removed += 1;
            }
        }
    }

    fn held(&mut self, tier: &Tier) -> &mut Held {
        self.stream.tiers.entry(tier.clone()).or_default()
    }

    fn tiers(&self) -> Vec<Tier> {
        self.stream.tiers.keys().cloned().collect()
    }

    fn run_space(&mut self, run: &StoredChain) -> usize {
        let tenant = self.spec.tenant.as_str();
        let model = self.spec.model.as_str();
        let is_it = |space: &Namespace| {
            let family =
                *space.tenant == *tenant && *space.model == *model && space.lora == run.lora;
            family && space.block_size == run.block_size && space.scheme == run.scheme
        };
        self.spaces.iter().position(is_it).unwrap_or_else(|| {
            let tenant = tenant.into();
            let model = model.into();
            let lora = run.lora.clone();
            let block_size = run.block_size;
            let scheme = run.scheme;
            self.spaces.push(Namespace {
                tenant,
                model,
                lora,
                block_size,
                scheme,
            });
            self.spaces.len() - 1
        })
    }

    fn place(&self, tier: &Tier, name: EngineBlockHash) -> Option<Place> {
        self.stream.tiers.get(tier)?.names.get(&name)?.place
    }

    fn confirmed_place(&self, tier: &Tier, name: EngineBlockHash) -> Option<Place> {
        let known = self.stream.tiers.get(tier)?.names.get(&name)?;
        if known.is_unconfirmed {
            None
        } else {
            known.place
        }
    }

    /// Returns the position of an engine hash that satisfies `wanted`: on this tier, otherwise on
    /// the fastest tier that has one.
    fn place_where(
        &self,
        tier: &Tier,
        name: EngineBlockHash,
        wanted: impl Fn(&Place) -> bool,
    ) -> Option<Place> {
        let everywhere = [tier].into_iter().chain(self.stream.tiers.keys());
        everywhere
            .filter_map(|holder| match tier {
                Tier::Device => self.confirmed_place(holder, name),
                _ => self.place(holder, name),
            })
            .find(wanted)
    }

    fn place_anywhere(&self, tier: &Tier, name: EngineBlockHash) -> Option<Place> {
        self.place_where(tier, name, |_| true)
    }

    fn place_within(&self, space: usize, tier: &Tier, name: EngineBlockHash) -> Option<Place> {
        self.place_where(tier, name, |place| place.0 == space)
    }

    fn put(&mut self, tier: &Tier, name: EngineBlockHash, place: Place) {
        let mut holders = self.stream.tiers.keys();
        let is_confirmed = *tier == Tier::Device
            || holders.any(|holder| self.confirmed_place(holder, name) == Some(place));
        let held = self.held(tier);
        held.orphans.remove(&name);
        held.names.entry(name).and_modify(|known| {
            known.place = Some(place);
            known.is_unconfirmed = !is_confirmed;
        });
    }

    fn place_by_name(&mut self, tier: &Tier, names: &[EngineBlockHash]) {
        for name in names {
            if self.place(tier, *name).is_none()
                && let Some(at) = self.place_anywhere(tier, *name)
            {
                self.put(tier, *name, at);
            }
        }
    }

    /// Places a chain after `before`, and the blocks that waited for it.
    fn chain(
        &mut self,
        space: usize,
        before: Option<SequenceHash>,
        tier: &Tier,
        engine: &[EngineBlockHash],
        local: &[LocalBlockHash],
    ) {
        let placed = self.place_chain(space, before, tier, engine, local);
        self.place_waiting(placed);
    }

    /// A further copy of a placed block keeps its position, and the chain continues from there,
    /// unless it is in another namespace. An engine hash that occurs twice among unplaced blocks
    /// gets the first position.
    fn place_chain(
        &mut self,
        space: usize,
        mut before: Option<SequenceHash>,
        tier: &Tier,
        engine: &[EngineBlockHash],
        local: &[LocalBlockHash],
    ) -> Vec<Found> {
        let mut placed = Vec::new();
        let mut at = 0;
        while at < engine.len() {
            if let Some((elsewhere, hash)) = self.place(tier, engine[at]) {
                if elsewhere != space {
                    break;
                }
                before = Some(hash);
                at += 1;
                continue;
            }
            let without = engine[at..]
                .iter()
                .take_while(|name| self.place(tier, **name).is_none());
            let end = at + without.count();
            for i in at..end {
                let hash = SequenceHash::chain(before, local[i]);
                before = Some(hash);
                if self.place(tier, engine[i]).is_none() {
                    self.put(tier, engine[i], (space, hash));
                }
                placed.push(Found {
                    name: engine[i],
                    tier: tier.clone(),
                });
            }
            // Continue from the actual position of the last block.
            before = self.place(tier, engine[end - 1]).map(|(_, hash)| hash);
            at = end;
        }
        placed
    }

    /// Stores a run with an unknown parent. From the first block on whose position the stream knows
    /// from another tier, the run is placed below that block. Each earlier block waits for the
    /// previous one.
    fn orphan(&mut self, space: usize, run: &StoredChain) {
        let tier = &run.tier;
        let engine = &run.engine_hashes;
        let local = &run.local_hashes;
        let mut parent = run.parent;
        for (i, name) in engine.iter().enumerate() {
            if let Some(at) = self.place_within(space, tier, *name) {
                if self.place(tier, *name).is_none() {
                    self.put(tier, *name, at);
                }
                return self.chain(space, Some(at.1), tier, &engine[i + 1..], &local[i + 1..]);
            }
            // Blocks of another namespace, and those after them, cannot be placed in this one.
            let elsewhere = |name| self.place_anywhere(tier, name).is_some();
            if let Some(parent) = parent.filter(|parent| !elsewhere(*name) && !elsewhere(*parent)) {
                let limit = self.max_orphans;
                let local = local[i];
                let orphans = &mut self.held(tier).orphans;
                if orphans.len() < limit {
                    orphans.insert(
                        *name,
                        Waiting {
                            parent,
                            space,
                            local,
                        },
                    );
                    self.outcome.orphaned += 1;
                } else {
                    self.outcome.unjoinable += 1;
                }
            }
            parent = Some(*name);
        }
    }

    /// Places the blocks on all tiers that waited for the placed ones: the same engine hashes
    /// without position, and orphans below them. The most recently placed block comes first.
    fn place_waiting(&mut self, mut todo: Vec<Found>) {
        while let Some(Found { name, tier: source }) = todo.pop() {
            let Some(at) = self.place(&source, name) else {
                continue;
            };
            let is_confirmed = self.confirmed_place(&source, name).is_some();
            for tier in self.tiers() {
                if tier == Tier::Device && !is_confirmed {
                    continue;
                }
                let known = self.held(&tier).names.get(&name);
                match known.map(|known| (known.place, known.is_unconfirmed)) {
                    Some((None, false)) => {
                        self.put(&tier, name, at);
                        self.outcome.joined += 1;
                    }
                    Some((Some(_), true)) if is_confirmed => self.put(&tier, name, at),
                    _ => {}
                }
                for (orphan, waiting) in self.take_waiting(&tier, name) {
                    if waiting.space == at.0 {
                        self.outcome.joined += 1;
                        let engine = [orphan];
                        let local = [waiting.local];
                        todo.extend(self.place_chain(
                            waiting.space,
                            Some(at.1),
                            &tier,
                            &engine,
                            &local,
                        ));
                    }
                }
            }
        }
    }

    /// Removes and returns the blocks that wait for this parent.
    fn take_waiting(
        &mut self,
        tier: &Tier,
        parent: EngineBlockHash,
    ) -> BTreeMap<EngineBlockHash, Waiting> {
        let orphans = &mut self.held(tier).orphans;
        if orphans.is_empty() {
            return BTreeMap::new();
        }
        let (taken, left) = std::mem::take(orphans)
            .into_iter()
            .partition(|(_, w)| w.parent == parent);
        *orphans = left;
        taken
    }
}
