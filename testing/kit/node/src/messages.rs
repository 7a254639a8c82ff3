//! Requests and events for a worker of the model `llama`.

use kvindex_proto::v1;

/// Block size of [`stored`], in tokens.
pub const BLOCK: u32 = 16;

/// Returns the registration of a worker that pushes its events.
pub fn worker(worker_id: &str) -> v1::RegisterRequest {
    v1::RegisterRequest {
        worker_id: worker_id.into(),
        model: "llama".into(),
        ..v1::RegisterRequest::default()
    }
}

/// Returns a batch of events.
pub fn batch(
    worker_id: &str,
    generation: u64,
    seq: u64,
    events: Vec<v1::PublishEvent>,
) -> v1::PublishRequest {
    let worker_id = worker_id.to_owned();
    v1::PublishRequest {
        worker_id,
        generation,
        seq,
        events,
        ..v1::PublishRequest::default()
    }
}

/// Returns the token ids 0, 1, 2 and so on.
pub fn tokens(count: u32) -> Vec<u32> {
    (0..count).collect()
}

/// Returns an event that stores the first `blocks` blocks of [`tokens`], with engine block hashes
/// 100, 101 and so on.
pub fn stored(blocks: u32) -> v1::PublishEvent {
    v1::PublishEvent {
        r#type: v1::EventType::Stored.into(),
        block_hashes: (0..u64::from(blocks)).map(|i| 100 + i).collect(),
        token_ids: tokens(blocks * BLOCK),
        block_size: BLOCK,
        ..v1::PublishEvent::default()
    }
}

/// Returns an event that removes the blocks with these engine block hashes.
pub fn removed(hashes: &[u64]) -> v1::PublishEvent {
    let block_hashes = hashes.to_vec();
    v1::PublishEvent {
        r#type: v1::EventType::Removed.into(),
        block_hashes,
        ..v1::PublishEvent::default()
    }
}

/// Returns a prompt of model `llama` by token ids.
pub fn prompt(token_ids: Vec<u32>) -> v1::Prompt {
    v1::Prompt {
        model: "llama".into(),
        token_ids,
        ..v1::Prompt::default()
    }
}

/// Returns (worker, matched blocks) of an answer.
pub fn blocks(answer: &v1::MatchResponse) -> Vec<(&str, u64)> {
    answer
        .workers
        .iter()
        .map(|worker| (worker.worker_id.as_str(), worker.matched_blocks))
        .collect()
}
