//! CPU time that a query costs a node, in user space and in the kernel, as a multiple of an empty gRPC call. Real
//! `kvindex serve` processes and the empty server run on one core and are asked in turn from another one. A last table
//! compares a node on two cores with one on one core, while both receive events.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use clap::Args;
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
use crate::prompt::{BLOCK, MODEL, some_tokens};

/// Workers that hold the whole prompt, and so are in each answer.
const WORKERS: usize = 16;
/// Tokens of the longest query.
const TOKENS: usize = 32_000;
/// Blocks of the queries by hashes.
const BLOCKS: usize = 118;
/// Events per second while two cores are compared with one.
const EVENTS: u32 = 200;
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
    /// Path of another kvindex program to compare with
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Also write the page to this file
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
}

/// A query, and at most how many empty calls it is to cost.
pub(crate) struct QueryCase {
    name: String,
    target: f64,
    request: v1::MatchRequest,
}

/// A server under load.
pub(crate) struct Server {
    pub(crate) name: &'static str,
    pub(crate) pid: u32,
    pub(crate) address: String,
}

/// The empty server's process, which ends with this value.
struct EmptyServer(Child);

impl Drop for EmptyServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns all rounds as a Markdown page.
pub(crate) async fn run(args: &CpuArgs) -> anyhow::Result<String> {
    let program = args.program.clone().map_or_else(crate::replication::program, Ok)?;
    ensure!(program.exists(), "{} not found; run `cargo build --release --bin kvindex`", program.display());
    let tokens = some_tokens(TOKENS);
    let questions = queries(&tokens);
    pin("0")?;
    let (empty_process, empty) = start_empty()?;
    let ignoring = Server { name: "request ignored", address: empty.address.clone(), ..empty };
    let mut nodes = vec![start_node(&program, "kvindex", &tokens).await?];
    if let Some(baseline) = &args.baseline {
        nodes.push(start_node(baseline, "baseline", &tokens).await?);
    }
    let servers: Vec<&Server> =
        [&ignoring].into_iter().chain(nodes.iter().map(|(_, server)| server)).collect();
    pin("1")?;
    let mut page = page_head(&servers);
    let time = Duration::from_secs_f64(args.seconds);
    for question in &questions {
        let (mut empty_costs, mut rounds) = (Vec::new(), vec![Vec::new(); servers.len()]);
        for _ in 0..args.rounds {
            empty_costs.push(empty.cost(framed(&()), time).await?);
            for (server, costs) in servers.iter().zip(&mut rounds) {
                costs.push(server.cost(question.body(), time).await?);
            }
        }
        let columns: String = rounds.iter().map(|costs| ratio_and_micros(costs, &empty_costs)).collect();
        let (name, micros) = (&question.name, median(&empty_costs) * 1e6);
        page += &format!("| {name} | {micros:.1} |{columns} ≤ {} |\n", question.target);
    }
    drop((nodes, empty_process));
    Ok(page + &two_cores(args, &program, &tokens).await?)
}

/// Compares a query's CPU time on a node that has two cores with that on a node that has one. Two separate nodes with
/// one core each are the control: they share no data, but they share their cores with the client in the same way.
async fn two_cores(args: &CpuArgs, program: &Path, tokens: &[u32]) -> anyhow::Result<String> {
    let time = Duration::from_secs_f64(args.seconds);
    let mut page = format!(
        "\nCPU time per query while {EVENTS} events of {BLOCKS} blocks arrive per second, without the CPU \
         time of the events. With one core, the client has the other one. Otherwise it shares both cores with the \
         nodes. *Two nodes* have one core each, and each gets half of the connections and events.\n\n\
         | query | one core, µs | two cores ÷ one | µs | target | two nodes ÷ one | µs | two cores ÷ two nodes |\n\
         |---|---:|---:|---:|---:|---:|---:|---:|\n"
    );
    let mut nodes = Vec::new();
    for (name, cores) in [("first-core", "0"), ("second-core", "1"), ("both-cores", "0,1")] {
        pin(cores)?;
        nodes.push(start_node(program, name, tokens).await?);
    }
    for question in queries(tokens) {
        let (mut one, mut two, mut separate) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..args.rounds {
            let setups = [
                (&nodes[..1], "1", &mut one),
                (&nodes[2..], "0,1", &mut two),
                (&nodes[..2], "0,1", &mut separate),
            ];
            for (nodes, client_cores, costs) in setups {
                pin(client_cores)?;
                costs.push(cost_during_ingest(nodes, question.body(), tokens, time).await?);
            }
        }
        page += &format!(
            "| {} | {:.1} |{} ≤ 1.1 |{} {:.2} |\n",
            question.name,
            median(&one) * 1e6,
            ratio_and_micros(&two, &one),
            ratio_and_micros(&separate, &one),
            median_ratio(&two, &separate)
        );
    }
    Ok(page)
}

/// Starts a node on the cores of this process, with workers that hold the prompt.
async fn start_node(program: &Path, name: &'static str, tokens: &[u32]) -> anyhow::Result<(Cluster, Server)> {
    let options = Options { program: program.into(), network: Network::Loopback, flags: Vec::new() };
    let mut node = Cluster::standalone(options, name)?;
    node.run(0)?;
    node.until_serving(0, TIMEOUT).await?;
    fill(node.channel(0)?, tokens).await?;
    check(node.channel(0)?, &queries(tokens)).await?;
    let server = Server { name, pid: node.pid(0)?, address: node.address(0) };
    Ok((node, server))
}

/// Returns the CPU seconds of one query while the nodes receive events, without the CPU time of the events.
async fn cost_during_ingest(
    nodes: &[(Cluster, Server)],
    body: Bytes,
    tokens: &[u32],
    time: Duration,
) -> anyhow::Result<f64> {
    let (mut ingest, mut servers) = (JoinSet::new(), Vec::new());
    for (node, server) in nodes {
        ingest.spawn(publish_steadily(node.channel(0)?, tokens.to_vec(), EVENTS / nodes.len() as u32));
        servers.push(server);
    }
    let before = cpu_of(&servers)?;
    tokio::time::sleep(time).await;
    let of_events = cpu_of(&servers)? - before;
    let (cost, answered) = run_load(&servers, body, time).await?;
    if let Some(ended) = ingest.try_join_next() {
        bail!("a node rejected the events: {ended:?}");
    }
    Ok((cost - of_events) / f64::from(answered))
}

/// Publishes the same blocks of one more worker again and again.
async fn publish_steadily(channel: Channel, tokens: Vec<u32>, per_second: u32) -> anyhow::Result<()> {
    let mut ingest = IngestServiceClient::new(channel);
    let (worker_id, model) = ("writer".to_owned(), MODEL.to_owned());
    ingest.register(v1::RegisterRequest { worker_id, model, ..Default::default() }).await?;
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / per_second);
    loop {
        ticks.tick().await;
        let stored = stored(&tokens[..BLOCKS * BLOCK]);
        let removed = v1::PublishEvent {
            r#type: v1::EventType::Removed.into(),
            block_hashes: stored.block_hashes.clone(),
            ..Default::default()
        };
        let events = vec![removed, stored];
        let worker_id = "writer".into();
        ingest.publish(v1::PublishRequest { worker_id, generation: 1, events, ..Default::default() }).await?;
    }
}

fn median(values: &[f64]) -> f64 {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn page_head(servers: &[&Server]) -> String {
    let others: String = servers.iter().map(|server| format!(" {} | µs |", server.name)).collect();
    format!(
        "# CPU time per query\n\n\
         Written by `kvindex-bench cpu --out bench/results/cpu.md` (profile `dist`). The *empty call* is answered by \
         a `tonic` service with empty messages and without kvindex. *Request ignored* is the same service when it \
         receives the query. All servers run on one core and are queried from another one. \
         [Notes on the targets](missed-targets.md).\n\n\
         CPU time per query, as a multiple of an empty call. {WORKERS} workers, all in the answer; {CONNECTIONS} \
         connections with {IN_FLIGHT} concurrent queries each.\n\n\
         | query | empty call, µs |{others} target |\n\
         |---|{}---:|\n",
        "---:|".repeat(servers.len() * 2 + 1)
    )
}

/// Returns the median ratio of `costs` to those of the same round in `base`.
fn median_ratio(costs: &[f64], base: &[f64]) -> f64 {
    median(&costs.iter().zip(base).map(|(cost, base)| cost / base).collect::<Vec<_>>())
}

/// Returns two cells of a table: the [`median_ratio`], and the median cost.
fn ratio_and_micros(costs: &[f64], base: &[f64]) -> String {
    format!(" {:.2} | {:.1} |", median_ratio(costs, base), median(costs) * 1e6)
}

impl QueryCase {
    pub(crate) fn body(&self) -> Bytes {
        framed(&self.request)
    }
}

impl Server {
    /// Returns the CPU seconds of one call, of those made in `time`.
    async fn cost(&self, body: Bytes, time: Duration) -> anyhow::Result<f64> {
        let (cost, answered) = run_load(&[self], body, time).await?;
        Ok(cost / f64::from(answered))
    }
}

fn cpu_of(servers: &[&Server]) -> anyhow::Result<f64> {
    servers.iter().map(|server| cpu_seconds(server.pid)).sum()
}

/// Spreads the connections over the servers. Returns the CPU seconds that they used in about `time`, and how many calls
/// they answered.
pub(crate) async fn run_load(servers: &[&Server], body: Bytes, time: Duration) -> anyhow::Result<(f64, u32)> {
    let mut askers = Vec::new();
    for server in servers.iter().cycle().take(CONNECTIONS) {
        askers.push(QueryClient::connect(&server.address.parse()?, body.clone(), Some(TIMEOUT)).await?);
    }
    let (before, began, mut asking) = (cpu_of(servers)?, Instant::now(), JoinSet::new());
    for asker in askers.iter().flat_map(|asker| std::iter::repeat_n(asker, IN_FLIGHT)) {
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
    let answered: u32 = asking.join_all().await.into_iter().sum::<anyhow::Result<_>>()?;
    Ok((cpu_of(servers)? - before, answered))
}

fn start_empty() -> anyhow::Result<(EmptyServer, Server)> {
    let mut command = Command::new(std::env::current_exe()?);
    let mut child = command.arg("empty-server").stdout(Stdio::piped()).spawn()?;
    let output = child.stdout.take().context("no output")?;
    let (server, mut address) = (EmptyServer(child), String::new());
    BufReader::new(output).read_line(&mut address)?;
    let pid = server.0.id();
    Ok((server, Server { name: "empty call", pid, address: address.trim().to_owned() }))
}

/// Returns the queries, the longest last.
pub(crate) fn queries(tokens: &[u32]) -> Vec<QueryCase> {
    let of = |prompt: v1::Prompt| v1::MatchRequest {
        prompt: Some(v1::Prompt { model: MODEL.into(), ..prompt }),
        ..Default::default()
    };
    let by_tokens = |count: usize, target| {
        let token_ids_le = tokens[..count].iter().flat_map(|token| token.to_le_bytes()).collect();
        let request = of(v1::Prompt { token_ids_le, ..Default::default() });
        QueryCase { name: format!("{count} tokens"), target, request }
    };
    let block_size = BLOCK as u32;
    let sequence_hashes = sequence_hashes(tokens).take(BLOCKS).collect();
    let by_sequence = v1::Prompt { sequence_hashes, block_size, ..Default::default() };
    let engine_block_hashes = engine_hashes(tokens).take(BLOCKS).collect();
    let by_engine = v1::Prompt { engine_block_hashes, block_size, ..Default::default() };
    vec![
        QueryCase { name: format!("{BLOCKS} sequence hashes"), target: 1.5, request: of(by_sequence) },
        QueryCase { name: format!("{BLOCKS} engine hashes"), target: 2.0, request: of(by_engine) },
        by_tokens(2_000, 1.7),
        by_tokens(tokens.len(), 3.0),
    ]
}

fn sequence_hashes(tokens: &[u32]) -> impl Iterator<Item = u64> {
    let (mut hasher, mut parent) = (BlockHasher::new(), None);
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
        ingest.publish(v1::PublishRequest { worker_id, generation: 1, events, ..Default::default() }).await?;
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
        let whole = answer.workers.iter().filter(|worker| worker.matched_tokens == answer.prompt_tokens);
        ensure!(whole.count() == WORKERS, "{}: wrong answer: {answer:?}", question.name);
    }
    Ok(())
}
