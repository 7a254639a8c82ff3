//! CPU time that a query costs a node, in user space and in the kernel, compared with a bare tonic service that
//! receives the same request. All servers run on one core and are queried in turn from another one.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::Args;
use kvindex_bench_output::{Results, median};
use kvindex_core::SequenceHash;
use kvindex_core::hash::BlockHasher;
use kvindex_faults::cluster::{Channel, Cluster, Options};
use kvindex_faults::network::Network;
use kvindex_proto::v1;
use kvindex_proto::v1::ingest_service_client::IngestServiceClient;
use kvindex_proto::v1::query_service_client::QueryServiceClient;
use tokio::task::JoinSet;

use crate::asker::{Outcome, QueryClient, framed};
use crate::machine::{cpu_seconds, pin};

/// Model of all workers.
const MODEL: &str = "bench";
/// Tokens of a block.
const BLOCK: usize = 16;
/// Workers that hold the whole prompt, and so are in each answer.
const WORKERS: usize = 16;
/// Tokens of the longest query.
const TOKENS: usize = 32_000;
/// Blocks of the queries by hashes.
const BLOCKS: usize = 118;
const CONNECTIONS: usize = 4;
/// Queries that are open at a time on each connection.
const IN_FLIGHT: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(crate) struct CpuArgs {
    /// Number of rounds; the median is printed
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Duration of each measurement in seconds: one per server, query and round
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Path of the kvindex program [default: next to this program]
    #[arg(long)]
    program: Option<PathBuf>,
    /// Path of another kvindex program to compare with; can be repeated
    #[arg(long)]
    baseline: Vec<PathBuf>,
}

/// A named query.
pub(crate) struct QueryCase {
    name: String,
    request: v1::MatchRequest,
}

/// A server under load.
pub(crate) struct Server {
    pub(crate) pid: u32,
    pub(crate) address: String,
}

/// The bare service's process, which ends with this value.
struct BareServer(Child);

impl Drop for BareServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Measures each query on each server.
pub(crate) async fn run(results: &mut Results, args: &CpuArgs) -> anyhow::Result<()> {
    let program = args
        .program
        .clone()
        .map_or_else(crate::replication::program, Ok)?;
    ensure!(
        program.exists(),
        "{} not found; run `cargo build --release --bin kvindex`",
        program.display()
    );
    let tokens = some_tokens(TOKENS);
    pin("0")?;
    let (_bare_process, bare) = start_bare()?;
    let (node, server) = start_node(&program, "kvindex", &tokens).await?;
    let mut nodes = vec![node];
    let mut servers = vec![("bare tonic".into(), bare), ("kvindex".into(), server)];
    for (number, baseline) in args.baseline.iter().enumerate() {
        let (node, server) = start_node(baseline, &format!("baseline-{number}"), &tokens).await?;
        nodes.push(node);
        servers.push((
            baseline.file_name().unwrap_or_default().to_string_lossy(),
            server,
        ));
    }
    pin("1")?;
    results
        .conditions
        .set("rounds", args.rounds)
        .set("seconds", args.seconds)
        .set("workers", WORKERS)
        .set("connections", CONNECTIONS)
        .set("concurrent queries per connection", IN_FLIGHT);
    let time = Duration::from_secs_f64(args.seconds);
    for query in queries(&tokens) {
        eprintln!("measuring {}", query.name);
        let mut costs = vec![Vec::new(); servers.len()];
        for _ in 0..args.rounds {
            for ((_, server), rounds) in servers.iter().zip(&mut costs) {
                let (seconds, answered) = run_load(server, query.body(), time).await?;
                rounds.push(1e6 * seconds / f64::from(answered));
            }
        }
        for ((name, _), rounds) in servers.iter().zip(&costs) {
            results
                .row("cpu")
                .set("query", query.name.as_str())
                .set("server", name.clone())
                .set("µs", median(rounds.iter().copied()))
                .set(
                    "÷ bare tonic",
                    median(rounds.iter().zip(&costs[0]).map(|(cost, bare)| cost / bare)),
                );
        }
    }
    Ok(())
}

/// Starts a node on the cores of this process, with workers that hold the prompt.
async fn start_node(
    program: &Path,
    name: &str,
    tokens: &[u32],
) -> anyhow::Result<(Cluster, Server)> {
    let options = Options {
        program: program.into(),
        network: Network::Loopback,
        flags: Vec::new(),
    };
    let mut node = Cluster::standalone(options, name)?;
    node.run(0)?;
    node.until_serving(0, TIMEOUT).await?;
    fill(node.channel(0)?, tokens).await?;
    check(node.channel(0)?, &queries(tokens)).await?;
    let server = Server {
        pid: node.pid(0)?,
        address: node.address(0),
    };
    Ok((node, server))
}

impl QueryCase {
    pub(crate) fn body(&self) -> Bytes {
        framed(&self.request)
    }
}

/// Returns the CPU seconds that the server used in about `time`, and how many calls it answered.
pub(crate) async fn run_load(
    server: &Server,
    body: Bytes,
    time: Duration,
) -> anyhow::Result<(f64, u32)> {
    let mut askers = Vec::new();
    for _ in 0..CONNECTIONS {
        askers.push(QueryClient::connect(&server.address.parse()?, body.clone(), TIMEOUT).await?);
    }
    let before = cpu_seconds(server.pid)?;
    let began = Instant::now();
    let mut asking = JoinSet::new();
    for asker in askers
        .iter()
        .flat_map(|asker| std::iter::repeat_n(asker, IN_FLIGHT))
    {
        let mut asker = asker.clone();
        asking.spawn(async move {
            let mut answered = 0u32;
            while began.elapsed() < time {
                let outcome = asker.query(TIMEOUT).await;
                ensure!(outcome == Outcome::Answered, "a call failed: {outcome:?}");
                answered += 1;
            }
            Ok(answered)
        });
    }
    let answered: u32 = asking
        .join_all()
        .await
        .into_iter()
        .sum::<anyhow::Result<_>>()?;
    Ok((cpu_seconds(server.pid)? - before, answered))
}

fn start_bare() -> anyhow::Result<(BareServer, Server)> {
    let mut command = Command::new(std::env::current_exe()?);
    let mut child = command.arg("bare-server").stdout(Stdio::piped()).spawn()?;
    let output = child.stdout.take().context("no output")?;
    let server = BareServer(child);
    let mut address = String::new();
    BufReader::new(output).read_line(&mut address)?;
    let pid = server.0.id();
    Ok((
        server,
        Server {
            pid,
            address: address.trim().to_owned(),
        },
    ))
}

/// Returns a prompt of `count` tokens.
pub(crate) fn some_tokens(count: usize) -> Vec<u32> {
    (0..count as u32)
        .map(|i| i.wrapping_mul(2_654_435_761) % 128_256)
        .collect()
}

/// Returns the queries, the longest last.
pub(crate) fn queries(tokens: &[u32]) -> Vec<QueryCase> {
    let of = |prompt: v1::Prompt| v1::MatchRequest {
        prompt: Some(v1::Prompt {
            model: MODEL.into(),
            ..prompt
        }),
        ..Default::default()
    };
    let by_tokens = |count: usize| {
        let token_ids_le = tokens[..count]
            .iter()
            .flat_map(|token| token.to_le_bytes())
            .collect();
        let request = of(v1::Prompt {
            token_ids_le,
            ..Default::default()
        });
        QueryCase {
            name: format!("{count} tokens"),
            request,
        }
    };
    let block_size = BLOCK as u32;
    let sequence_hashes = sequence_hashes(tokens).take(BLOCKS).collect();
    let by_sequence = v1::Prompt {
        sequence_hashes,
        block_size,
        ..Default::default()
    };
    let engine_block_hashes = engine_hashes(tokens).take(BLOCKS).collect();
    let by_engine = v1::Prompt {
        engine_block_hashes,
        block_size,
        ..Default::default()
    };
    vec![
        QueryCase {
            name: format!("{BLOCKS} sequence hashes"),
            request: of(by_sequence),
        },
        QueryCase {
            name: format!("{BLOCKS} engine hashes"),
            request: of(by_engine),
        },
        by_tokens(2_000),
        by_tokens(tokens.len()),
    ]
}

fn sequence_hashes(tokens: &[u32]) -> impl Iterator<Item = u64> {
    let mut hasher = BlockHasher::new();
    let mut parent = None;
    tokens.chunks_exact(BLOCK).map(move |block| {
        let hash = SequenceHash::chain(parent, hasher.local(block, &[]));
        parent = Some(hash);
        hash.0
    })
}

/// Hashes that all engines give their blocks.
fn engine_hashes(tokens: &[u32]) -> impl Iterator<Item = u64> {
    sequence_hashes(tokens).map(|hash| hash.rotate_left(17))
}

/// Registers workers that hold the whole prompt.
pub(crate) async fn fill(channel: Channel, tokens: &[u32]) -> anyhow::Result<()> {
    let mut ingest = IngestServiceClient::new(channel);
    for number in 0..WORKERS {
        let worker_id = format!("worker-{number}");
        let address = format!("10.0.0.{number}:8000");
        let worker = v1::RegisterRequest {
            worker_id: worker_id.clone(),
            model: MODEL.into(),
            address: Some(address),
            ..Default::default()
        };
        ingest.register(worker).await?;
        let events = vec![stored(tokens)];
        ingest
            .publish(v1::PublishRequest {
                worker_id,
                generation: 1,
                events,
                ..Default::default()
            })
            .await?;
    }
    Ok(())
}

fn stored(tokens: &[u32]) -> v1::PublishEvent {
    v1::PublishEvent {
        r#type: v1::EventType::Stored.into(),
        block_hashes: engine_hashes(tokens).collect(),
        token_ids: tokens.to_vec(),
        block_size: BLOCK as u32,
        ..Default::default()
    }
}

/// Fails unless every worker holds all of every query.
async fn check(channel: Channel, questions: &[QueryCase]) -> anyhow::Result<()> {
    let mut client = QueryServiceClient::new(channel);
    for question in questions {
        let answer = client.r#match(question.request.clone()).await?.into_inner();
        let whole = answer
            .workers
            .iter()
            .filter(|worker| worker.matched_tokens == answer.prompt_tokens);
        ensure!(
            whole.count() == WORKERS,
            "{}: wrong answer: {answer:?}",
            question.name
        );
    }
    Ok(())
}
