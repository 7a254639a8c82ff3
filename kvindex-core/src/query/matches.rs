//! `find_matches`: the longest prefix of a prompt that each worker holds without a gap.

use smallvec::SmallVec;
use std::cmp::Reverse;

use super::doubt::{Doubt, Doubts};
use super::groups::{Chunk, Hit, PromptScale, ScaledPath, StreamOwner, UnitSource, longest_hit};
use super::path::{Depths, OwnerWords, PathStretch, segments, walk, walk_engine_hashes};
use super::prefix::RemainingOwners;
use super::prepared::{BlockHashing, PreparedQuery, namespaces_of};
use super::prompt::{Prompt, Query, QueryError};
use super::score::Score;
use crate::engine::{ClearPolicy, HiddenIdentity, gcd};
use crate::ids::{DpRank, StreamRef, Tier};
use crate::index::{
    GroupShape, HashDomain, IndexReader, NamespaceId, Need, Owner, OwnerBlocks, OwnerSlot, Stream,
    StreamStamp, WorkerRef,
};
use crate::worker::HashScheme;

/// Reusable buffers. Pass the same value to every query of a thread to avoid allocations.
#[derive(Debug, Default)]
pub struct Scratch {
    pub(super) walks: Vec<Walk>,
    spare: Vec<Walk>,
    /// Position of the last namespace lookup, where the next one starts.
    pub(crate) namespace_hint: usize,
    pub(super) remaining: RemainingOwners,
    pub(crate) scores: Vec<Score>,
}

/// The part of a query that searches one namespace.
#[derive(Debug)]
pub(crate) struct Walk {
    namespace_id: NamespaceId,
    /// How the prompt's blocks are hashed in this namespace.
    pub(super) hashing: BlockHashing,
    pub(crate) path: Vec<PathStretch>,
    /// Whether the path continues after the first block that no engine holds.
    pub(super) over_holes: bool,
    pub(super) depths: Depths,
}

/// Result of [`find_matches`].
#[derive(Debug, Clone, PartialEq)]
pub struct Matches {
    /// Number of tokens in the prompt; with hashes, blocks times block size.
    pub prompt_tokens: usize,
    /// One entry per stream. Sorted by matched tokens, most first, then by worker id and rank.
    pub workers: Vec<WorkerMatch>,
}

/// The prefix that one stream holds.
#[derive(Debug, Clone, PartialEq)]
pub struct WorkerMatch {
    /// Registration of the worker.
    pub worker: WorkerRef,
    /// Data-parallel rank of the stream.
    pub dp_rank: DpRank,
    /// Tokens per block. In hybrid models, a common divisor of all groups' block sizes. 0 if the stream has not
    /// announced any block yet.
    pub block_size: u32,
    /// Length of the longest prefix held without a gap, in blocks.
    pub matched_blocks: usize,
    /// Length of the same prefix in tokens.
    pub matched_tokens: usize,
    /// The part of the match on each tier, fastest tier first.
    pub tiers: SmallVec<[TierMatch; 1]>,
    /// Generation, last applied batch and coverage of the stream.
    pub stream: StreamStamp,
    /// Properties of the engine's events that make the match uncertain; empty if there are none.
    pub doubts: Doubts,
}

/// The part of a match on one tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TierMatch {
    /// Tier that holds the blocks.
    pub tier: Tier,
    /// Matched blocks on this tier.
    pub blocks: usize,
    /// Length of the longest prefix on this tier and all faster ones together, in blocks.
    pub prefix_blocks: usize,
}

/// Finds the longest prefix of the prompt that each stream of the query's tenant and model holds. For hybrid models,
/// this is the longest prefix that every KV-cache group can serve. The result is exact for streams with
/// [`Coverage::Complete`](crate::Coverage::Complete) and no [`Doubts`].
///
/// O(tokens + segments along the prompt + streams of the model).
///
/// # Errors
/// Returns an error if the query is invalid, see [`QueryError`].
///
/// # Examples
/// See the [crate documentation](crate).
pub fn find_matches(
    reader: &IndexReader<'_>,
    query: &Query<'_>,
    scratch: &mut Scratch,
) -> Result<Matches, QueryError> {
    Ok(PreparedQuery::new(reader, query)?.find(reader, scratch))
}

/// Returns the matches of a query whose prompt is already hashed.
pub(super) fn find_hashed(
    reader: &IndexReader<'_>,
    prepared: &PreparedQuery<'_>,
    scratch: &mut Scratch,
) -> Matches {
    let query = prepared.query;
    scratch.walk_all(reader, prepared);
    let filter = query.filter.prepare();
    let Some((first, workers_of_model)) = reader.registry().workers_of(query.tenant, query.model) else {
        return Matches { prompt_tokens: query.prompt_tokens(), workers: Vec::new() };
    };
    // Limited, because a filter may leave few workers of a large fleet.
    let mut workers = Vec::with_capacity(workers_of_model.size_hint().1.unwrap_or(0).min(128));
    for (position, worker) in workers_of_model.filter(|(_, worker)| filter.accepts(&worker.spec)) {
        for stream in worker.streams.values().filter_map(|stream| reader.registry().stream(*stream)) {
            if query.min_blocks > 0 && scratch.has_no_match(reader, query, stream) {
                continue;
            }
            let found = scratch.match_stream(reader, prepared, stream, first.at(position));
            if found.matched_blocks >= query.min_blocks {
                workers.push(found);
            }
        }
        if worker.streams.is_empty() && query.min_blocks == 0 {
            workers.push(WorkerMatch::empty(first.at(position), DpRank(0), StreamStamp::default()));
        }
    }
    // The sort is stable, and the streams are already in the order of worker id and rank.
    workers.sort_by_cached_key(|found| Reverse(found.matched_tokens));
    workers.truncate(query.top_k.unwrap_or(usize::MAX));
    Matches { prompt_tokens: query.prompt_tokens(), workers }
}

impl WorkerMatch {
    /// Returns the id of the stream.
    #[must_use]
    pub fn stream_id(&self) -> StreamRef<'_> {
        StreamRef { worker: &self.worker.id, dp_rank: self.dp_rank }
    }

    /// Returns the length of the prefix that needs no block on [`Tier::External`], in tokens.
    #[must_use]
    pub fn local_tokens(&self) -> usize {
        match self.tiers.iter().position(|part| part.tier == Tier::External) {
            None => self.matched_tokens,
            Some(at) => {
                self.tiers[..at].last().map_or(0, |part| part.prefix_blocks * self.block_size as usize)
            }
        }
    }

    fn empty(worker: WorkerRef, dp_rank: DpRank, stream: StreamStamp) -> Self {
        Self {
            worker,
            dp_rank,
            block_size: 0,
            matched_blocks: 0,
            matched_tokens: 0,
            tiers: SmallVec::new(),
            stream,
            doubts: Doubts::default(),
        }
    }
}

impl Scratch {
    /// Looks up the prompt in every namespace that may hold it, and measures how long a prefix each owner holds.
    pub(super) fn walk_all(&mut self, reader: &IndexReader<'_>, prepared: &PreparedQuery<'_>) {
        self.spare.append(&mut self.walks);
        let query = prepared.query;
        if let Prompt::EngineHashes(hashes) = query.prompt {
            let domain = HashDomain::of(query.tenant, query.model);
            let hashing = BlockHashing {
                block_size: query.block_size.unwrap_or(0),
                scheme: HashScheme::default(),
                without_extras: false,
            };
            self.add_walk(reader, NamespaceId::default(), hashing, |path| {
                walk_engine_hashes(reader, domain, hashes, path);
            });
        }
        for (namespace_id, hashing) in namespaces_of(reader, query) {
            self.add_walk(reader, namespace_id, hashing, |path| {
                walk(reader, namespace_id, prepared.hashes(hashing), false, path);
            });
        }
    }

    fn add_walk(
        &mut self,
        reader: &IndexReader<'_>,
        namespace_id: NamespaceId,
        hashing: BlockHashing,
        find: impl FnOnce(&mut Vec<PathStretch>),
    ) {
        let (mut path, mut depths) =
            self.spare.pop().map_or_else(Default::default, |walk| (walk.path, walk.depths));
        path.clear();
        find(&mut path);
        depths.measure(reader, &path);
        self.walks.push(Walk { namespace_id, hashing, path, over_holes: false, depths });
    }

    /// Continues the walks after blocks that no engine holds. Done once for all streams that may match there.
    pub(super) fn walk_over_holes(&mut self, reader: &IndexReader<'_>, prepared: &PreparedQuery<'_>) {
        for step in self.walks.iter_mut().filter(|step| !step.over_holes) {
            walk(reader, step.namespace_id, prepared.hashes(step.hashing), true, &mut step.path);
            step.over_holes = true;
        }
    }

    /// Returns true if the stream has a single owner that does not hold the first block. O(namespaces searched).
    fn has_no_match(&self, reader: &IndexReader<'_>, query: &Query<'_>, stream: &Stream) -> bool {
        let by_hash = matches!(query.prompt, Prompt::EngineHashes(_));
        let [only] = stream.slots.as_slice() else { return false };
        !by_hash
            && reader.view().slots.is_plain(*only)
            && self.walks.iter().all(|walk| walk.depths.of(*only) == 0)
    }

    /// Returns the longest prefix that all groups of the stream can serve.
    #[inline]
    pub(super) fn match_stream(
        &mut self,
        reader: &IndexReader<'_>,
        prepared: &PreparedQuery<'_>,
        stream: &Stream,
        worker: WorkerRef,
    ) -> WorkerMatch {
        let (query, spec) = (prepared.query, &*stream.spec);
        let mut found = WorkerMatch::empty(worker, stream.id.dp_rank, stream.stamp);
        found.block_size = stream.groups.unit(&spec.groups);
        let simple = stream.groups.is_simple(&spec.groups);
        let unclear = !simple && stream.groups.any(&spec.groups, |shape| !shape.known);
        let by_tokens = !matches!(query.prompt, Prompt::EngineHashes(_));
        let plain = stream.slots.iter().all(|slot| reader.view().slots.is_plain(*slot));
        if by_tokens && !plain && !self.may_match(reader, prepared, stream) {
            found.doubts = doubts(reader, query, stream, &found, None);
            found.doubts.add(Doubt::UnknownGroups, unclear);
            return found;
        }
        let on_tier = |tier: &Tier| query.filter.tier.is_none_or(|name| tier.name() == name);
        // An ordinary stream has a single owner, whose prefix `walk_all` has measured.
        let is_measured = |slot| {
            by_tokens
                || reader.held_blocks().shares_all_hashes(slot) && query.block_size == Some(found.block_size)
        };
        let (hit, walk) = match stream.slots.as_slice() {
            [only] if plain && on_tier(&Tier::Device) && is_measured(*only) => {
                let walks = self.walks.iter().rev().filter(|walk| walk.depths.of(*only) > 0);
                let best = walks.max_by_key(|walk| walk.depths.of(*only) * walk.hashing.block_size as usize);
                best.map_or_else(Default::default, |walk| {
                    found.block_size = walk.hashing.block_size;
                    (Hit::single_owner(&Tier::Device, walk.depths.of(*only)), Some(walk))
                })
            }
            _ => {
                let owners = owners_of(reader, stream, on_tier);
                self.match_owners(reader, query, stream, &owners, &mut found.block_size)
            }
        };
        let (matched, by_best_chunks, without_drafters) =
            (hit.length, hit.by_best_chunks, hit.without_drafters);
        found.matched_blocks = matched;
        found.matched_tokens = matched * found.block_size as usize;
        found.tiers = hit.tiers;
        found.doubts = doubts(reader, query, stream, &found, walk);
        found.doubts.add(Doubt::UnknownGroups, unclear || without_drafters > matched);
        found.doubts.add(Doubt::GuessedChunk, spec.offload_chunk.is_none() && by_best_chunks > matched);
        found
    }

    /// Returns true if the stream holds a block with which a match can begin or end; for most streams, this is the
    /// first block. If the stream can match without the first block, continues the walks after blocks that no engine
    /// holds.
    fn may_match(&mut self, reader: &IndexReader<'_>, prepared: &PreparedQuery<'_>, stream: &Stream) -> bool {
        let unit = stream.groups.unit(&stream.spec.groups);
        let every_unit = |shape: &GroupShape| shape.need == Need::All && shape.block_size == unit;
        let from_start = stream.groups.any(&stream.spec.groups, every_unit)
            && all_owners_of(reader, stream).all(|owner| !owner.chunk.is_listed_at_end(unit));
        if !from_start && !stream.slots.is_empty() {
            self.walk_over_holes(reader, prepared);
        }
        let (owners, parts) = (OwnerWords::of(&stream.slots), if from_start { 1 } else { usize::MAX });
        self.walks.iter().any(|walk| walk.intersects(reader, &owners, parts))
    }

    /// Returns the longest hit, and the furthest walk in the namespaces that contain it. Sets `unit` to the number of
    /// tokens in which the hit's length is measured.
    fn match_owners(
        &self,
        reader: &IndexReader<'_>,
        query: &Query<'_>,
        stream: &Stream,
        owners: &[StreamOwner<'_>],
        unit: &mut u32,
    ) -> (Hit, Option<&Walk>) {
        let shapes = stream.groups.shapes(&stream.spec.groups);
        let prompt_tokens = query.prompt_tokens();
        let by_tokens = matches!(query.prompt, Prompt::Tokens { .. });
        let may_be_drafters = |shape: &GroupShape| match shape.need {
            Need::Window(_) => shape.learned && stream.profile.may_have_drafter_windows(),
            Need::RequestWindow(_) => !by_tokens,
            Need::All | Need::State => false,
        };
        let drafters = (0..u64::BITS).zip(&shapes).filter(|(_, shape)| may_be_drafters(shape));
        let shapes = (shapes.as_slice(), drafters.fold(0, |all, (group, _)| all | 1 << group));
        if let Prompt::EngineHashes(hashes) = query.prompt {
            let query_size = query.block_size.unwrap_or(0);
            let divides =
                |shape: &GroupShape| shape.need == Need::State || shape.block_size.is_multiple_of(query_size);
            if query_size == 0 || *unit == 0 || !shapes.0.iter().all(divides) {
                return (Hit::default(), None);
            }
            *unit = query_size;
            let scale = PromptScale { unit: query_size, prompt_tokens };
            let path = self.walks.first().map_or(&[][..], |walk| &walk.path);
            let shares = owners.iter().all(|owner| reader.held_blocks().shares_all_hashes(owner.slot));
            let along_path = [(1, path)];
            let units =
                if shares { UnitSource::Walks(&along_path) } else { UnitSource::Engine(hashes, path) };
            return (longest_hit(reader, units, scale, shapes, owners), None);
        }
        let slots: Vec<OwnerSlot> = owners.iter().map(|owner| owner.slot).collect();
        let held = OwnerWords::of(&slots);
        let several = self.walks.len() > 1;
        let walks = self.walks.iter().filter(|walk| !several || walk.intersects(reader, &held, usize::MAX));
        let mut walks: Vec<&Walk> = walks.collect();
        walks.sort_by_key(|walk| walk.hashing.scheme);
        // No unit may be larger than a group's block: a window that covers two blocks needs both.
        let blocks = shapes.0.iter().filter(|shape| shape.need != Need::State);
        let largest_unit = blocks.fold(0, |size, shape| gcd(size, shape.block_size));
        let (mut best, mut longest) = ((Hit::default(), None), 0);
        // Blocks with the same hash scheme are combined, even if their sizes differ.
        for walks in walks.chunk_by(|one, next| one.hashing.scheme == next.hashing.scheme) {
            let size = walks.iter().fold(largest_unit, |size, walk| gcd(size, walk.hashing.block_size));
            let paths =
                walks.iter().map(|walk| ((walk.hashing.block_size / size) as usize, walk.path.as_slice()));
            let paths: Vec<ScaledPath<'_>> = paths.collect();
            let scale = PromptScale { unit: size, prompt_tokens };
            let hit = longest_hit(reader, UnitSource::Walks(&paths), scale, shapes, owners);
            let tokens = hit.length * size as usize;
            if tokens > longest {
                (longest, *unit) = (tokens, size);
                let furthest = |walk: &&Walk| walk.path.last().map_or(0, |last| last.end);
                best = (hit, walks.iter().copied().max_by_key(furthest));
            } else if longest == 0 {
                // An empty hit still carries the lengths from which doubts are derived.
                best.0 = hit;
            }
        }
        best
    }
}

/// Returns a stream's owners on the tiers accepted by `on_tier`, fastest tier first.
pub(crate) fn owners_of<'a>(
    reader: &IndexReader<'a>,
    stream: &Stream,
    on_tier: impl Fn(&Tier) -> bool,
) -> Vec<StreamOwner<'a>> {
    all_owners_of(reader, stream).filter(|owner| on_tier(owner.tier)).collect()
}

fn all_owners_of<'a>(reader: &IndexReader<'a>, stream: &Stream) -> impl Iterator<Item = StreamOwner<'a>> {
    let registry = reader.registry();
    // The registry keeps a stream's owners sorted by tier and group.
    let owners = stream.slots.iter().filter_map(move |slot| Some((*slot, registry.owner(*slot)?)));
    owners.map(|(slot, owner)| StreamOwner::of(slot, owner, stream))
}

/// Returns the doubts about a match that was found along `walk`.
fn doubts(
    reader: &IndexReader<'_>,
    query: &Query<'_>,
    stream: &Stream,
    found: &WorkerMatch,
    walk: Option<&Walk>,
) -> Doubts {
    let spec = &*stream.spec;
    let simple = stream.groups.is_simple(&spec.groups);
    let owners = || stream.slots.iter().filter_map(|slot| reader.registry().owner(*slot));
    let mut doubts = Doubts::default();
    let query_size = query.block_size.unwrap_or(0);
    let other_size = match query.prompt {
        Prompt::Tokens { .. } => false,
        Prompt::SequenceHashes(_) => !stream.groups.has_hash_unit(query_size),
        Prompt::EngineHashes(_) => ![0, query_size].contains(&found.block_size),
    };
    doubts.add(Doubt::OtherBlockSize, other_size);
    doubts.add(Doubt::RepeatedReports, stream.report_mode.suspected());
    // Whether slower tiers made the match longer, and whether they could have.
    let on_device = found.tiers.iter().find(|t| t.tier == Tier::Device).map_or(0, |t| t.prefix_blocks);
    let lengthened = found.matched_blocks > on_device;
    let beyond = query.filter.tier.is_none_or(|name| name != Tier::Device.name());
    let affected = if spec.cleared == ClearPolicy::AllTiers { beyond } else { lengthened };
    doubts.add(Doubt::SilentClear, stream.silent_clear && affected);
    doubts.add(Doubt::ExternalStore, lengthened && found.local_tokens() < found.matched_tokens);
    if matches!(query.prompt, Prompt::EngineHashes(_)) {
        return doubts;
    }
    let possible = spec.hidden_identity == HiddenIdentity::Possible;
    let by_tokens = lengthened && owners().any(|owner| owner.by_tokens && !owner.blocks.is_empty());
    let hides = |walk: &Walk| {
        stream.profile.hides_identity(query.lora.is_some()) || !walk.hashing.scheme.salt || by_tokens
    };
    let hidden = walk.is_some_and(|walk| walk.hides(query) || (possible && hides(walk)));
    doubts.add(Doubt::HiddenIdentity, hidden);
    let by_content = walk.map_or(stream.profile.hashes_content(), |walk| walk.hashing.scheme.content_only);
    doubts.add(Doubt::ContentHashes, by_content);
    // In an ordinary model, a block with an unknown parent cannot extend a match, so it causes no doubt.
    let lost = |blocks: &OwnerBlocks| blocks.without_position() > if simple { blocks.orphans() } else { 0 };
    doubts.add(Doubt::UnplacedBlocks, !by_content && owners().any(|owner| lost(&owner.blocks)));
    doubts
}

impl<'a> StreamOwner<'a> {
    fn of(slot: OwnerSlot, owner: &'a Owner, stream: &Stream) -> Self {
        let chunk = match (stream.spec.offload_chunk, owner.block_size) {
            _ if owner.tier == Tier::Device => Chunk::Block,
            (Some(blocks), 0) => Chunk::LastListed(blocks),
            (None, 0) if owner.has_neighbours || !stream.profile.offloads_in_chunks() => Chunk::Block,
            (None, 0) => Chunk::Unclear,
            (_, size) if size > stream.groups.block_size(owner.group) => Chunk::Tokens(size),
            (known, _) => match known.unwrap_or(owner.chunk) {
                0 | 1 => Chunk::Block,
                blocks => Chunk::AllListed(blocks),
            },
        };
        Self { slot, tier: &owner.tier, group: owner.group, chunk }
    }
}

impl Walk {
    /// Returns true if events in this namespace do not show the prompt's salt or its items.
    fn hides(&self, query: &Query<'_>) -> bool {
        query.hidden_from(self.hashing.scheme)
    }

    /// Returns true if one of `owners` holds blocks in the first `parts` segments of the path.
    fn intersects(&self, reader: &IndexReader<'_>, owners: &OwnerWords, parts: usize) -> bool {
        segments(reader, &self.path).take(parts).any(|(_, set)| set.is_some_and(|set| owners.intersects(set)))
    }

    /// Returns the owners that hold the first block, each with the length of its prefix in blocks.
    pub(super) fn held(&self) -> impl Iterator<Item = (OwnerSlot, u32)> {
        self.depths.all()
    }

    /// Returns the length of the longest prefix that a single owner holds, in blocks.
    pub(super) fn longest_held(&self) -> usize {
        self.held().map(|(_, depth)| depth as usize).max().unwrap_or(0)
    }
}

#[cfg(test)]
#[path = "matches_test.rs"]
mod tests;
