//! Matches one stream by itself. Only for what the tree cannot measure: hybrid models, tiers that store chunks, and
//! engine hashes that no other engine has.

use super::hashed::HashedQuery;
use super::hybrid::{
    HeldSource, Hit, PromptScale, ScaledPath, StreamGroups, StreamOwner, longest_hit,
};
use super::prompt::Prompt;
use super::search::Search;
use crate::engine::gcd;
use crate::hash::HashScheme;
use crate::ids::Tier;
use crate::index::Index;
use crate::index::workers::groups::{GroupShape, Required};
use crate::index::workers::stream::Stream;
use crate::tree::owner_set::OwnerSet;

/// The longest prefix that all groups of a stream can serve.
#[derive(Debug, Default)]
pub(super) struct SlowMatch {
    pub(super) hit: Hit,
    /// Tokens in which the hit's length is measured.
    pub(super) block_size: u32,
    /// The hash scheme of the matched blocks; `None` without a match, and for engine hashes.
    pub(super) scheme: Option<HashScheme>,
}

pub(super) fn match_stream(
    index: &Index,
    hashed: &HashedQuery<'_>,
    searches: &mut [Search],
    stream: &Stream,
) -> SlowMatch {
    let query = hashed.query;
    let miss = SlowMatch {
        block_size: stream.block_size(),
        ..SlowMatch::default()
    };
    if !matches!(query.prompt, Prompt::EngineHashes(_))
        && !may_match(index, hashed, searches, stream)
    {
        return miss;
    }
    let owners = owners_of(stream, |tier| {
        query.filter.tier.is_none_or(|name| tier.name() == name)
    });
    let shapes = stream.groups.shapes(&stream.spec.groups);
    let by_tokens = matches!(query.prompt, Prompt::Tokens { .. });
    let may_be_drafters = |shape: &GroupShape| match shape.required {
        Required::Window(_) => shape.learned && stream.profile.may_have_drafter_windows(),
        Required::RequestWindow(_) => !by_tokens,
        Required::All | Required::State => false,
    };
    let drafters = (0..u64::BITS)
        .zip(&shapes)
        .filter(|(_, shape)| may_be_drafters(shape));
    let groups = StreamGroups {
        shapes: &shapes,
        drafters: drafters.fold(0, |all, (group, _)| all | 1 << group),
    };
    let Prompt::EngineHashes(hashes) = query.prompt else {
        return match_in_namespaces(index, hashed, searches, groups, &owners, miss);
    };
    let block_size = query.block_size.unwrap_or(0);
    let path = &searches[0].path;
    let divides = |shape: &GroupShape| {
        shape.required == Required::State || shape.block_size.is_multiple_of(block_size)
    };
    if miss.block_size == 0 || !shapes.iter().all(divides) {
        return miss;
    }
    let scale = PromptScale {
        hash_block_size: block_size,
        prompt_tokens: hashed.prompt_tokens,
    };
    let is_on_path = owners.iter().all(|owner| {
        !index
            .blocks
            .engine_hashes()
            .off_path()
            .contains(owner.number)
    });
    let along_path = [(1, path)];
    let source = if is_on_path {
        HeldSource::Paths(&along_path)
    } else {
        HeldSource::Engine(hashes, path)
    };
    SlowMatch {
        hit: longest_hit(&index.blocks, source, scale, groups, &owners),
        block_size,
        scheme: None,
    }
}

/// Returns true if the stream holds a block with which a match can begin or end; for most streams, this is the first
/// block. If the stream can match without the first block, continues the searches after blocks that no engine holds.
fn may_match(
    index: &Index,
    hashed: &HashedQuery<'_>,
    searches: &mut [Search],
    stream: &Stream,
) -> bool {
    let block_size = stream.block_size();
    let needs_every_block =
        |shape: &GroupShape| shape.required == Required::All && shape.block_size == block_size;
    let from_start = stream.groups.any(&stream.spec.groups, needs_every_block)
        && stream
            .owners
            .iter()
            .all(|owner| !stream.chunk_of(owner).is_listed_at_end(block_size));
    if !from_start && !stream.owners.is_empty() {
        searches
            .iter_mut()
            .for_each(|search| search.continue_over_holes(index, hashed));
    }
    let owners = stream.owners.iter().map(|owner| owner.number).collect();
    searches
        .iter()
        .any(|search| search.intersects(index, &owners, if from_start { 1 } else { usize::MAX }))
}

/// Returns the longest hit in the namespaces of any one hash scheme, or `best` if there is none.
fn match_in_namespaces(
    index: &Index,
    hashed: &HashedQuery<'_>,
    searches: &[Search],
    groups: StreamGroups<'_>,
    owners: &[StreamOwner<'_>],
    mut best: SlowMatch,
) -> SlowMatch {
    let owner_numbers: OwnerSet = owners.iter().map(|owner| owner.number).collect();
    let is_relevant = |search: &&Search| {
        searches.len() == 1 || search.intersects(index, &owner_numbers, usize::MAX)
    };
    let mut relevant: Vec<&Search> = searches.iter().filter(is_relevant).collect();
    relevant.sort_by_key(|search| search.hashing.scheme);
    // Lengths are measured in a divisor of every group's block: a window that covers two blocks needs both.
    let with_blocks = groups
        .shapes
        .iter()
        .filter(|shape| shape.required != Required::State);
    let largest = with_blocks.fold(0, |size, shape| gcd(size, shape.block_size));
    // Blocks with the same hash scheme are combined, even if their sizes differ.
    for searches in relevant.chunk_by(|one, next| one.hashing.scheme == next.hashing.scheme) {
        let block_size = searches
            .iter()
            .fold(largest, |size, search| gcd(size, search.hashing.block_size));
        let paths = searches.iter().map(|search| {
            (
                (search.hashing.block_size / block_size) as usize,
                &search.path,
            )
        });
        let paths: Vec<ScaledPath<'_>> = paths.collect();
        let scale = PromptScale {
            hash_block_size: block_size,
            prompt_tokens: hashed.prompt_tokens,
        };
        let hit = longest_hit(
            &index.blocks,
            HeldSource::Paths(&paths),
            scale,
            groups,
            owners,
        );
        if hit.length * block_size as usize > best.hit.length * best.block_size as usize {
            best = SlowMatch {
                hit,
                block_size,
                scheme: Some(searches[0].hashing.scheme),
            };
        } else if best.hit.length == 0 {
            // An empty hit still carries the lengths from which doubts are derived.
            best.hit = hit;
        }
    }
    best
}

/// Returns a stream's owners on the tiers accepted by `on_tier`, fastest tier first.
pub(super) fn owners_of(stream: &Stream, on_tier: impl Fn(&Tier) -> bool) -> Vec<StreamOwner<'_>> {
    let owners = stream.owners.iter().filter(|owner| on_tier(&owner.tier));
    owners
        .map(|it| StreamOwner {
            number: it.number,
            tier: &it.tier,
            group: it.group,
            chunk: stream.chunk_of(it),
        })
        .collect()
}
