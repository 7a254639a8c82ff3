//! Queries that clients send to an index.

use kvindex_core::engine::ClearPolicy;
use kvindex_core::hash::{LocalBlockHash, local_hash_of_le_bytes};
use kvindex_core::query::Tokens;
use kvindex_core::{DpRank, Prompt, Query, SequenceHash, StreamId, WorkerId, WorkerSpec};
use kvindex_server::node::Node;
use std::collections::BTreeMap;

use crate::naive::answers::Served;

/// Model that all simulated engines serve.
pub(crate) const MODEL: &str = "m";
/// Block size in tokens.
pub(crate) const BLOCK: u32 = 2;

/// Returns the registration of a worker. Its offload tiers move single blocks, so that the index
/// does not have to infer chunks.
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

/// Returns what the streams with a match serve of a prompt. Most prompts are queried by tokens, so
/// that the node samples them for prefix recovery.
pub(crate) fn find_matches(node: &Node, path: &[u8]) -> BTreeMap<StreamId, Served> {
    let hashes = sequence_hashes(path);
    let tokens = tokens(path);
    let prompt = if path.len().is_multiple_of(4) {
        Prompt::SequenceHashes(&hashes)
    } else {
        Prompt::tokens(Tokens::Ids(&tokens), None, &[])
    };
    let query = Query::new(MODEL, prompt).with_block_size(Some(BLOCK));
    let Ok(found) = node.find(&query, Default::default()) else {
        return BTreeMap::new();
    };
    let all = found.workers.into_iter().map(|found| found.matched);
    let serving = all.filter(|found| found.matched_blocks > 0);
    serving
        .map(|found| {
            (
                stream_id(&found.worker.id, found.dp_rank),
                Served::from_match(&found),
            )
        })
        .collect()
}

/// Creates a stream id.
#[must_use]
pub(crate) fn stream_id(worker: &WorkerId, dp_rank: DpRank) -> StreamId {
    StreamId {
        worker: worker.clone(),
        dp_rank,
    }
}
