//! Queries that clients send to an index.

use kvindex_core::engine::ClearPolicy;
use kvindex_core::hash::{LocalBlockHash, local_hash_of_le_bytes};
use kvindex_core::{DpRank, Prompt, Query, SequenceHash, StreamId, Tier, WorkerId, WorkerSpec};
use kvindex_server::node::Node;

/// Model that all simulated engines serve.
pub(crate) const MODEL: &str = "m";
/// Block size in tokens.
pub(crate) const BLOCK: u32 = 2;

/// Match of one stream: number of matched blocks; for each tier, the blocks on it and the length of the prefix up to
/// it.
pub(crate) type Matched = (StreamId, usize, Vec<(Tier, usize, usize)>);

/// Returns the registration of a worker. Its offload tiers move single blocks, so that the index does not have to infer
/// chunks.
#[must_use]
pub(crate) fn spec(worker: WorkerId) -> WorkerSpec {
    let cleared = clear_policy(&worker);
    WorkerSpec::new(worker, MODEL)
        .with_offload_chunk(Some(1))
        .with_cleared(cleared)
}

/// Returns the tiers that a clear of this engine covers. Both kinds occur.
#[must_use]
pub(crate) fn clear_policy(worker: &WorkerId) -> ClearPolicy {
    match worker.as_str().bytes().last() {
        Some(last) if last % 2 == 1 => ClearPolicy::AllTiers,
        _ => ClearPolicy::Device,
    }
}

/// Returns the tokens of a prompt; each byte stands for a block.
#[must_use]
pub(crate) fn tokens(path: &[u8]) -> Vec<u32> {
    path.iter()
        .flat_map(|letter| [u32::from(*letter), 7])
        .collect()
}

fn local(letter: u8) -> LocalBlockHash {
    let bytes: Vec<u8> = tokens(&[letter])
        .iter()
        .flat_map(|token| token.to_le_bytes())
        .collect();
    local_hash_of_le_bytes(&bytes)
}

/// Returns the sequence hashes of all prefixes of a prompt.
#[must_use]
pub(crate) fn sequence_hashes(path: &[u8]) -> Vec<SequenceHash> {
    let mut before = None;
    let mut hashes = Vec::with_capacity(path.len());
    for letter in path {
        let hash = SequenceHash::chain(before, local(*letter));
        before = Some(hash);
        hashes.push(hash);
    }
    hashes
}

/// Returns the matches of a prompt, ordered by stream.
pub(crate) fn find_matches(node: &Node, path: &[u8]) -> Vec<Matched> {
    let hashes = sequence_hashes(path);
    let prompt = Prompt::SequenceHashes(&hashes);
    let query = Query::new(MODEL, prompt).with_block_size(Some(BLOCK));
    let Ok(found) = node.find(&query, Default::default()) else {
        return Vec::new();
    };
    let all = found.workers.into_iter().map(|found| found.matched);
    let serving = all.filter(|found| found.matched_blocks > 0);
    let matched = serving.map(|found| {
        let tiers = found
            .tiers
            .iter()
            .map(|tier| (tier.tier.clone(), tier.blocks, tier.prefix_blocks));
        (
            stream_of(&found.worker.id, found.dp_rank),
            found.matched_blocks,
            tiers.collect(),
        )
    });
    let mut all: Vec<Matched> = matched.collect();
    all.sort_unstable();
    all
}

/// Creates a stream id.
#[must_use]
pub(crate) fn stream_of(worker: &WorkerId, dp_rank: DpRank) -> StreamId {
    StreamId {
        worker: worker.clone(),
        dp_rank,
    }
}
