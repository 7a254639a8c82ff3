//! Batches of TensorRT-LLM, applied to a worker of the kind `other`. They are written from
//! `tensorrt_llm/_torch/pyexecutor/kv_cache_events.py` (NVIDIA/TensorRT-LLM at 0076e939): an array
//! of time, events and rank, in which each event is a map with a `type`. The engine has not run.

use kvindex_core::query::Tokens;
use kvindex_core::{
    BatchSeq, DpRank, EngineKind, KvIndex, Prompt, Query, StreamId, WorkerId, WorkerSpec,
};
use serde_json::{Value, json};

use super::decode;

const TOKENS: [u32; 6] = [1, 2, 3, 4, 5, 6];

fn stored(hashes: &[i64], parent: Option<i64>, tokens: &[u32]) -> Value {
    json!({
        "type": "BlockStored", "block_hashes": hashes, "parent_block_hash": parent,
        "token_ids": tokens, "block_size": 2, "lora_id": null, "medium": "GPU", "lora_name": null,
    })
}

fn removed(hash: i64) -> Value {
    json!({"type": "BlockRemoved", "block_hashes": [hash], "medium": "GPU"})
}

/// Returns the tokens that a query matches after each event.
fn matches_after(events: &[Value], query: &Query<'_>) -> Vec<usize> {
    let index = KvIndex::default();
    let stream = StreamId::new(WorkerId::new("trtllm").unwrap(), DpRank(0));
    let worker = WorkerSpec::new(stream.worker.clone(), "m").with_engine(EngineKind::Other);
    index.register(worker).unwrap();
    let mut matches = Vec::new();
    for (seq, event) in (0..).zip(events) {
        let payload = rmp_serde::to_vec(&json!([1.5, [event], 0])).unwrap();
        let batch = decode(&payload).unwrap().batch;
        index.apply_batch(&stream, BatchSeq(seq), &batch).unwrap();
        matches.push(index.find(query).unwrap().workers[0].matched_tokens);
    }
    matches
}

#[test]
fn stores_removals_and_clears_with_signed_hashes_are_applied() {
    let events = [
        stored(&[i64::MAX, -2], None, &TOKENS[..4]),
        stored(&[i64::MIN], Some(-2), &TOKENS[4..]),
        removed(-2),
        json!({"type": "AllBlocksCleared"}),
    ];
    assert_eq!(
        matches_after(&events, &Query::tokens("m", &TOKENS)),
        [4, 6, 2, 0]
    );
}

/// The events omit salts, so a salted prompt looks like a plain one with other hashes.
#[test]
fn salted_blocks_match_only_a_query_without_a_salt() {
    let events = [
        stored(&[1], None, &TOKENS[..2]),
        stored(&[2], None, &TOKENS[..2]),
        removed(1),
    ];
    assert_eq!(matches_after(&events, &Query::tokens("m", &TOKENS)), [2; 3]);
    let salted = Prompt::tokens(Tokens::Ids(&TOKENS), Some("salt"), &[]);
    assert_eq!(matches_after(&events, &Query::new("m", salted)), [0; 3]);
}

#[test]
fn adapter_with_only_a_number_matches_neither_its_name_nor_the_base_model() {
    let mut events = [stored(&[1], None, &TOKENS[..2])];
    events[0]["lora_id"] = json!(7);
    for adapter in [None, Some("sql")] {
        let query = Query::tokens("m", &TOKENS).with_lora(adapter);
        assert_eq!(matches_after(&events, &query), [0]);
    }
}
