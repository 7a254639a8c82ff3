//! Usage: `follow tcp://engine:5557,tcp://engine:6590 ...`, the publisher and the replay socket of each engine.
//! Reads prompts as lines of token ids, and prints how many tokens each engine has cached.

use kvindex_core::{KvIndex, Query, WorkerId, WorkerSpec};
use kvindex_ingest::{Ingest, IngestConfig, Subscription};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let index = std::sync::Arc::new(KvIndex::default());
    let ingest = Ingest::new(IngestConfig::default())?;
    for (number, endpoints) in std::env::args().skip(1).enumerate() {
        let (publisher, replay) = endpoints
            .split_once(',')
            .ok_or("expected PUBLISHER,REPLAY")?;
        let worker = WorkerSpec::new(WorkerId::new(format!("engine-{number}"))?, "model");
        index.register(worker.clone())?;
        ingest.follow(
            Subscription::new(&worker, publisher).with_replay(replay),
            index.clone(),
        )?;
    }
    for line in std::io::stdin().lines() {
        let tokens: Vec<u32> = line?
            .split_whitespace()
            .map(str::parse)
            .collect::<Result<_, _>>()?;
        let found = index.find(&Query::tokens("model", &tokens).with_top_k(0))?;
        let cached = found
            .lengths
            .iter()
            .map(|(stream, tokens)| format!("{}={tokens}", stream.worker));
        println!("{}", cached.collect::<Vec<_>>().join(" "));
    }
    Ok(())
}
