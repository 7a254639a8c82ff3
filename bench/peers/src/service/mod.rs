//! Compares the kvindex server with Dynamo's standalone indexer: two real servers with the same events and queries. The
//! peer's answers and latencies are the reference for kvindex's implementation of the same API.

mod answer;
mod fleet;
mod http;
mod recorded;
mod servers;
mod tables;
mod timed;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use kvindex_bench_output::Results;

use fleet::Fleet;
use recorded::Compared;
use servers::Pair;
pub(crate) use servers::dynamo;
use timed::Effort;

/// Recordings used for the smoke test.
const SMOKE: [&str; 3] = ["basic-v0.20.2", "dp", "dup"];

/// Settings of the comparison.
#[derive(Args)]
pub(crate) struct ServiceArgs {
    /// Path of the kvindex program
    #[arg(long, env = "KVINDEX_BIN", default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/release/kvindex"))]
    kvindex: PathBuf,
    /// Folder with the recordings
    #[arg(long, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates/emulator/cases"))]
    recordings: PathBuf,
    /// Recordings to compare answers on [default: all in the folder]
    #[arg(long, value_delimiter = ',')]
    cases: Vec<String>,
    /// Number of Dynamo's indexer threads; its own tests use the default
    #[arg(long, default_value_t = 4)]
    threads: usize,
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Queries of each kind per server and round
    #[arg(long, default_value_t = 1000)]
    asked: usize,
    #[arg(long, default_value_t = 42)]
    seed: u64,
    /// Maximum time in milliseconds that a measurement waits for an idle machine
    #[arg(long, default_value_t = 3000)]
    wait_ms: u64,
    /// Run everything once on a tiny load
    #[arg(long)]
    smoke: bool,
}

impl ServiceArgs {
    fn fleet(&self) -> Fleet {
        let seed = self.seed;
        if self.smoke {
            Fleet {
                seed,
                engines: 4,
                systems: 4,
                shared: 64,
                conversations: 16,
                depth: 128,
            }
        } else {
            Fleet {
                seed,
                engines: 16,
                systems: 32,
                shared: 64,
                conversations: 512,
                depth: 1024,
            }
        }
    }

    fn effort(&self) -> Effort {
        if self.smoke {
            Effort {
                rounds: 1,
                asked: 20,
                patience: Duration::ZERO,
            }
        } else {
            let patience = Duration::from_millis(self.wait_ms);
            Effort {
                rounds: self.rounds,
                asked: self.asked,
                patience,
            }
        }
    }

    fn cases(&self) -> anyhow::Result<Vec<String>> {
        if !self.cases.is_empty() {
            return Ok(self.cases.clone());
        }
        if self.smoke {
            return Ok(SMOKE.map(str::to_owned).to_vec());
        }
        let mut cases = Vec::new();
        for file in std::fs::read_dir(&self.recordings)? {
            cases.extend(
                file?
                    .file_name()
                    .to_string_lossy()
                    .strip_suffix(".kvrec.gz")
                    .map(str::to_owned),
            );
        }
        cases.sort();
        Ok(cases)
    }
}

/// Compares answers on the recordings, then answers, latency and memory on a generated fleet. Fails if only the peer is
/// correct in more cases than are known.
pub(crate) fn run(results: &mut Results, args: &ServiceArgs) -> anyhow::Result<()> {
    let compared = compare(args)?;
    compared
        .iter()
        .for_each(|compared| tables::answers(results, compared));
    let fleet = args.fleet();
    let effort = args.effort();
    let timed = timed::run(&args.kvindex, args.threads, &fleet, effort)?;
    tables::times_and_memory(results, &timed);
    results
        .conditions
        .set("load average at the end", crate::machine::load())
        .set("Dynamo's indexer threads", args.threads)
        .set("engines", fleet.engines)
        .set("conversations", fleet.conversations)
        .set("blocks per conversation", fleet.depth)
        .set("system prompts", fleet.systems)
        .set("entries", timed.entries)
        .set("queries per kind and round", effort.asked)
        .set("rounds", effort.rounds);
    let worse = compared
        .iter()
        .filter(|compared| compared.only_theirs > compared.known());
    let worse: Vec<&str> = worse.map(|compared| compared.case.as_str()).collect();
    anyhow::ensure!(
        worse.is_empty(),
        "only Dynamo answered correctly: {}",
        worse.join(", ")
    );
    Ok(())
}

fn compare(args: &ServiceArgs) -> anyhow::Result<Vec<Compared>> {
    let mut pair = Pair::start(&args.kvindex, args.threads)?;
    let mut compared = Vec::new();
    for case in args.cases()? {
        eprintln!("{case}");
        compared.push(recorded::compare(&mut pair, &args.recordings, &case)?);
    }
    Ok(compared)
}
