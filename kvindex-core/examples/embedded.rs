//! Using the index as a library, without server and async runtime.
//!
//! `cargo run -p kvindex-core --example embedded`

use kvindex_core::{
    BatchSeq, BlockRemoved, BlockStored, DpRank, EngineBlockHash, EventBatch, IndexLimits, KvEvent,
    KvIndex, Query, StreamId, WorkerId, WorkerSpec,
};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let index = KvIndex::default();
    let worker = WorkerId::new("vllm-0")?;
    index.register(WorkerSpec::new(worker.clone(), "llama-3-8b"))?;

    // The engine caches two blocks of four tokens, with the engine hashes 11 and 12.
    let prompt: Vec<u32> = (100..112).collect();
    let hashes = vec![EngineBlockHash(11), EngineBlockHash(12)];
    let stored = KvEvent::BlockStored(BlockStored::new(hashes, prompt[..8].to_vec(), 4));
    let stream = StreamId {
        worker,
        dp_rank: DpRank(0),
    };
    index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![stored]))?;

    let query = Query::tokens("llama-3-8b", &prompt);
    for found in index.find(&query)?.workers {
        println!(
            "{}: {} of {} tokens cached",
            found.worker.id,
            found.matched_tokens,
            prompt.len()
        );
    }

    // The engine evicts the second block. Explain why the match is shorter now.
    let hashes = vec![EngineBlockHash(12)];
    let removed = KvEvent::BlockRemoved(BlockRemoved::new(hashes));
    index.apply_batch(&stream, BatchSeq(1), &EventBatch::new(vec![removed]))?;
    for explained in index.explain(&query)?.workers {
        let at = explained.broke_at.unwrap_or(explained.prompt_blocks);
        println!(
            "{}: match ends before block {at}: {}",
            explained.matched.worker.id, explained.reason
        );
    }

    let bytes = index.snapshot();
    let restored = KvIndex::restore(&bytes, IndexLimits::default())?;
    println!(
        "snapshot of {} bytes, same answer after restore: {}",
        bytes.len(),
        restored.find(&query)? == index.find(&query)?
    );
    Ok(())
}
