//! Uses the index as a library, with events that the program supplies itself. Shows a store, a
//! removal, a snapshot and an eviction.
//!
//! Run it with `cargo run -p kvindex-core --example embedded`.

use kvindex_core::{
    BatchSeq, BlockRemoved, BlockStored, DpRank, EngineBlockHash, EventBatch, IndexLimits, KvEvent,
    KvIndex, Query, StreamId, WorkerId, WorkerSpec,
};

/// Memory limit of the index in bytes. A real program would enforce it every few seconds.
const MAX_INDEX_BYTES: usize = 1 << 30;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let index = KvIndex::default();
    let worker = WorkerId::new("vllm-0")?;
    index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    let stream = StreamId::new(worker, DpRank(0));

    // The engine caches two blocks of four tokens, with the engine hashes 11 and 12. This event says
    // nothing about salts and images, so the index does not call the match exact.
    let prompt: Vec<u32> = (100..112).collect();
    let hashes = vec![EngineBlockHash(11), EngineBlockHash(12)];
    let stored = BlockStored::new(hashes, prompt[..8].to_vec(), 4);
    let batch = EventBatch::new(vec![KvEvent::BlockStored(stored)]);
    index.apply_batch(&stream, BatchSeq(0), &batch)?;

    let query = Query::tokens("llama", &prompt);
    let matches = index.find(&query)?;
    for matched in &matches.workers {
        println!(
            "{}: {} of {} tokens cached, exact: {}",
            matched.worker.id,
            matched.matched_tokens,
            matches.prompt_tokens,
            matched.is_exact_as_of_last_batch()
        );
    }

    // The engine evicts the second block. `explain` says why the match is shorter now.
    let removed = BlockRemoved::new(vec![EngineBlockHash(12)]);
    let batch = EventBatch::new(vec![KvEvent::BlockRemoved(removed)]);
    index.apply_batch(&stream, BatchSeq(1), &batch)?;
    for explained in index.explain(&query)?.workers {
        let matched = explained.matched;
        println!(
            "{}: missing from token {} on: {}",
            matched.worker.id, matched.matched_tokens, explained.reason
        );
    }

    // A snapshot restores the index after a restart of this program.
    let snapshot = index.snapshot();
    let restored = KvIndex::restore(&snapshot, IndexLimits::default())?;
    assert_eq!(restored.find(&query)?.workers[0].matched_tokens, 4);
    println!("restored from a snapshot of {} bytes", snapshot.len());

    let outcome = index.evict_to(MAX_INDEX_BYTES)?;
    println!(
        "{} bytes after evicting {} entries",
        index.bytes(),
        outcome.evicted
    );
    Ok(())
}
