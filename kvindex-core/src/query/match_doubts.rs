//! Decides which doubts a match has. The detailed and the short form of an answer share these rules.

use super::doubt::{Doubt, Doubts};
use super::group_reader::ChunkGuess;
use super::hashed::HashedQuery;
use super::layout_match::{LayoutMatch, match_alone};
use super::prompt::{Prompt, Query};
use super::search::Search;
use crate::engine::{GroupKind, GroupSpec};
use crate::hash::HashScheme;
use crate::ids::Tier;
use crate::index::Index;
use crate::index::blocks::parts::Parts;
use crate::index::workers::stream::{Chunk, Owner, Stream};
use crate::tree::owner_set::OwnerSet;

/// The facts of a stream's own match, without a shared store, on which its doubts depend.
#[derive(Debug, Clone, Copy)]
pub(super) struct OwnMatch {
    pub(super) has_blocks: bool,
    pub(super) block_size: u32,
    /// The hash scheme of the matched blocks, if any.
    pub(super) scheme: Option<HashScheme>,
    /// False if the device is known to hold the whole match.
    pub(super) may_need_slower_tiers: bool,
}

/// The slowest kind of tier that makes a match longer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NeededTiers {
    Device,
    /// A slower tier that announces removals.
    Offload,
    External,
}

/// The doubts of a match whose tiers are not known yet.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MatchDoubts {
    /// Doubts that apply whichever tiers the match uses.
    always: Doubts,
    /// Doubts that apply if slower tiers made the match longer.
    beyond_device: Doubts,
}

impl MatchDoubts {
    /// Adds the doubts of a match that was computed from the stream's layout.
    pub(super) fn add_layout(&mut self, found: &LayoutMatch, stream: &Stream) {
        if found.hits.cut_by_drafters & found.last_lane(stream) != 0 {
            self.always.insert(Doubt::UnknownGroups);
        }
    }

    /// Adds a doubt if the size of a tier's chunks is a guess, and another size gives a match of more
    /// than `tokens`.
    pub(super) fn add_guessed_chunks(
        &mut self,
        index: &Index,
        hashed: &HashedQuery<'_>,
        searches: &mut [Search],
        stream: &Stream,
        tokens: usize,
    ) {
        if !has_guessed_chunks(stream) {
            return;
        }
        let may_be_longer = may_hold_more(index, hashed, searches, stream, tokens);
        let mut best_tokens = || {
            let best = match_alone(index, hashed, searches, stream, ChunkGuess::Best);
            best.tokens(stream)
        };
        debug_assert!(may_be_longer || best_tokens() <= tokens);
        if may_be_longer && best_tokens() > tokens {
            self.always.insert(Doubt::GuessedChunk);
        }
    }

    /// Adds the doubts that follow from the stream's state and the query. O(the stream's owners).
    #[inline]
    pub(super) fn add_stream(
        &mut self,
        index: &Index,
        query: &Query<'_>,
        stream: &Stream,
        own: OwnMatch,
    ) {
        let causes = stream.doubt_causes;
        let query_size = query.block_size.unwrap_or(0);
        let other_size = match query.prompt {
            Prompt::Tokens { .. } => false,
            Prompt::SequenceHashes(_) => !stream.groups.has_hash_block_size(query_size),
            Prompt::EngineHashes(_) => ![0, query_size].contains(&own.block_size),
        };
        if other_size {
            self.always.insert(Doubt::OtherBlockSize);
        }
        if stream.report_mode.is_suspected() {
            self.always.insert(Doubt::RepeatedReports);
        }
        if own.has_blocks && stream.assumes_full_attention() {
            self.always.insert(Doubt::AssumedFullAttention);
        }
        let hides_windows = causes.has_small_blocks && has_uneven_window(index, stream);
        if own.has_blocks && (causes.hides_states || hides_windows) {
            self.always.insert(Doubt::HiddenStates);
        }
        if causes.has_unknown_groups {
            self.always.insert(Doubt::UnknownGroups);
        }
        if stream.may_have_cleared_too_much() {
            let counts_slower_tiers = query
                .filter
                .tier
                .is_none_or(|name| name != Tier::Device.name());
            if counts_slower_tiers {
                self.always.insert(Doubt::SilentClear);
            }
        } else if stream.has_ambiguous_clear() {
            self.beyond_device.insert(Doubt::SilentClear);
        }
        if matches!(query.prompt, Prompt::EngineHashes(_)) {
            return;
        }
        let held = |owner: &Owner| index.blocks.owner(owner.number);
        if let Some(scheme) = own.scheme {
            let is_possible = causes.may_hide_identity;
            let hides = stream.profile.hides_identity(query.lora) || !scheme.salt;
            if query.hidden_from(scheme) || is_possible && hides {
                self.always.insert(Doubt::HiddenIdentity);
            }
            let by_tokens =
                |owner: &Owner| owner.tier != Tier::Device && held(owner).has_unconfirmed();
            if is_possible && own.may_need_slower_tiers && stream.owners.iter().any(by_tokens) {
                self.beyond_device.insert(Doubt::HiddenIdentity);
            }
        }
        let with_private_hashes = index.blocks.engine_hashes().off_path();
        if with_private_hashes.is_empty() {
            return;
        }
        // Blocks without a known position might extend the match, so they cause a doubt. In a
        // non-hybrid model, ignore those that wait for an unknown parent, because they cannot
        // extend a match.
        let has_unplaced = |owner: &Owner| {
            // Unplaced hashes are private. This set is in the CPU's cache, unlike the owner.
            if !with_private_hashes.contains(owner.number) {
                return false;
            }
            let held = held(owner);
            let ignored = if causes.is_hybrid {
                0
            } else {
                held.orphans.len()
            };
            held.hashes.unplaced_count() > ignored
        };
        let mut unplaced = stream.owners.iter().filter(|owner| has_unplaced(owner));
        if unplaced.any(|owner| !has_small_window_blocks(stream, owner)) {
            self.always.insert(Doubt::UnplacedBlocks);
        }
    }

    /// Returns the doubts of a match that needs these tiers.
    #[inline]
    pub(super) fn finish(self, needed: NeededTiers) -> Doubts {
        let mut doubts = self.always;
        if needed != NeededTiers::Device {
            doubts = doubts.union(self.beyond_device);
        }
        if needed == NeededTiers::External {
            doubts.insert(Doubt::ExternalStore);
        }
        doubts
    }
}

/// Returns true if the events of a window with small blocks have not shown which of them form a unit.
/// The index then misses the removal of all but a unit's last block.
fn has_uneven_window(index: &Index, stream: &Stream) -> bool {
    let parts = |owner: &Owner| index.blocks.owner(owner.number).parts();
    stream.owners.iter().filter_map(parts).any(Parts::is_uneven)
}

/// Returns true if the size of a tier's chunks is inferred from its events.
fn has_guessed_chunks(stream: &Stream) -> bool {
    let is_guessed = |owner: &Owner| {
        matches!(
            stream.owner_chunk(owner),
            Chunk::AllListed(_) | Chunk::Unclear
        )
    };
    stream.spec.offload_chunk.is_none() && stream.owners.iter().any(is_guessed)
}

/// Returns false if a stream holds no block of the prompt after its first `tokens`. That costs far
/// less than a match, and holds for most streams of a fleet.
fn may_hold_more(
    index: &Index,
    hashed: &HashedQuery<'_>,
    searches: &mut [Search],
    stream: &Stream,
    tokens: usize,
) -> bool {
    // Private engine hashes are on no path.
    if matches!(hashed.query.prompt, Prompt::EngineHashes(_)) {
        return true;
    }
    let is_unclear = |owner| stream.owner_chunk(owner) == Chunk::Unclear;
    let has_holes = stream.owners.iter().any(is_unclear);
    let holds = |owners: &OwnerSet| stream.owners.iter().any(|it| owners.contains(it.number));
    searches.iter_mut().any(|search| {
        if has_holes {
            search.skip_holes(index, hashed, usize::MAX);
        }
        let block_size = search.hashing.block_size as usize;
        let mut segments = index.blocks.tree().segments(&search.path);
        segments.any(|(end, owners)| end * block_size > tokens && owners.is_some_and(holds))
    })
}

/// Returns true if an owner holds the [small blocks](crate::hash_unit) of a window. A match needs
/// the position of only the last one in each unit, which has that of a full-attention block.
fn has_small_window_blocks(stream: &Stream, owner: &Owner) -> bool {
    let Some(unit) = stream.unit_above_small_blocks() else {
        return false;
    };
    let is_small_window = |group: GroupSpec| {
        group.group == owner.group
            && group.kind == GroupKind::SlidingWindow
            && group.block_size < unit
    };
    stream.groups.has_hash_block_size(unit) && stream.groups.on_device().any(is_small_window)
}
