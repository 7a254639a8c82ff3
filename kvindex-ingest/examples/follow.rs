//! Follows engines, and prints how much of each prompt they have cached.
//!
//! Each argument is the publisher and the replay socket of one engine, and optionally its snapshot
//! socket. Each line of the input is a prompt, as token ids. The output for each prompt ends with an
//! empty line:
//!
//! ```text
//! $ follow tcp://10.0.0.7:5557,tcp://10.0.0.7:6590
//! 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17
//! engine-0/dp0: 16 tokens, live, exact
//! ```

use std::time::Duration;

use kvindex_ingest::{Engine, FleetIndex, Query};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let fleet = FleetIndex::new()?;
    for (number, sockets) in std::env::args().skip(1).enumerate() {
        let mut sockets = sockets.split(',');
        let both = sockets.next().zip(sockets.next());
        let (publisher, replay) = both.ok_or("expected PUBLISHER,REPLAY[,SNAPSHOTS]")?;
        let mut engine =
            Engine::new(format!("engine-{number}"), "model", publisher).with_replay(replay);
        if let Some(snapshots) = sockets.next() {
            engine = engine.with_snapshots(snapshots);
        }
        fleet.add(engine).await?;
    }
    if let Err(error) = fleet.wait_until_ready(Duration::from_secs(10)).await {
        // Continue: engines that are not ready are still followed, and their matches are marked as
        // not exact.
        eprintln!("{error}");
    }

    // It is safe to block on stdin here, because the streams run on the runtime's other threads.
    for line in std::io::stdin().lines() {
        let token_ids: Vec<u32> = line?
            .split_whitespace()
            .map(str::parse)
            .collect::<Result<_, _>>()?;
        for found in fleet.find(&Query::tokens("model", &token_ids))? {
            println!("{found}");
        }
        println!();
    }
    Ok(())
}
