//! Overload: one real `kvindex serve` process on its own core receives queries over HTTP/2 from another core at 10 %
//! and at 200 % of its maximum rate. Calls start on schedule, whether or not earlier ones have finished, and are timed
//! from their scheduled start, so that a slow node does not reduce its own load. The client's delay is reported
//! separately.
//!
//! Then many clients with a timeout of one second each send a new query as soon as the previous one has ended.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use kvindex_bench_output::Results;
use kvindex_faults::cluster::{Channel, Cluster, Options};
use kvindex_faults::network::Network;
use kvindex_proto::v1;
use kvindex_proto::v1::ingest_service_client::IngestServiceClient;
use tokio::task::{JoinSet, yield_now};
use tonic::codegen::http::uri::Authority;

use crate::asker::{Outcome, QueryClient, framed};
use crate::machine::pin;
use crate::stopwatch::micros;

/// Query length in tokens; long enough to make the node the bottleneck, not the client.
const TOKENS: u32 = 8_192;
/// Workers that hold the whole prompt.
const WORKERS: u32 = 64;
const BLOCK: u32 = 16;
/// Number of connections, as with several routers.
const CONNECTIONS: usize = 8;
/// Concurrent queries while the node's maximum rate is measured.
const PEAK_CONCURRENCY: usize = 6;
/// Clients of the second part, their connections, and their timeout.
const MANY_CLIENTS: usize = 1_536;
const MANY_CLIENTS_CONNECTIONS: usize = 24;
const MANY_CLIENTS_TIMEOUT: Duration = Duration::from_secs(1);
/// Cores of the node and of the clients.
const NODE_CORE: &str = "0";
const CLIENT_CORE: &str = "1";
/// Time after which a call counts as lost.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Duration and number of the measurements.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) time: Duration,
    pub(crate) rounds: usize,
    /// Base load in answers per second instead of the node's measured maximum, to compare binaries under the same load.
    pub(crate) load: Option<f64>,
}

/// One query that has ended.
#[derive(Clone, Copy)]
struct EndedCall {
    /// How long after its planned time the query was sent.
    late: Duration,
    took: Duration,
    outcome: Outcome,
}

/// Results of the calls of one part.
#[derive(Debug, Default)]
struct Calls {
    answered: Vec<Duration>,
    refused: Vec<Duration>,
    lost: usize,
    /// Delay between scheduled and actual start of each call.
    late: Vec<Duration>,
}

impl Calls {
    fn add(&mut self, call: EndedCall) {
        let EndedCall {
            late,
            took,
            outcome,
        } = call;
        self.late.push(late);
        match outcome {
            Outcome::Answered => self.answered.push(took),
            Outcome::Refused => self.refused.push(took),
            Outcome::Lost => self.lost += 1,
        }
    }

    fn sort(mut self) -> Self {
        self.answered.sort_unstable();
        self.refused.sort_unstable();
        self.late.sort_unstable();
        self
    }
}

fn quantile_us(sorted: &[Duration], share: f64) -> f64 {
    let last = sorted.len().saturating_sub(1);
    sorted
        .get((last as f64 * share) as usize)
        .copied()
        .map_or(f64::NAN, micros)
}

/// A node with its clients.
struct OverloadSetup {
    _node: Cluster,
    askers: Vec<QueryClient>,
}

impl OverloadSetup {
    /// Starts a node and the connections. Each call has the given timeout.
    async fn set_up(
        program: PathBuf,
        connections: usize,
        timeout: Option<Duration>,
    ) -> anyhow::Result<Self> {
        let options = Options {
            program,
            network: Network::Loopback,
            flags: Vec::new(),
        };
        let mut node = Cluster::standalone(options, "overload")?;
        // A child process inherits the parent's cores.
        pin(NODE_CORE)?;
        node.run(0)?;
        pin(CLIENT_CORE)?;
        node.until_serving(0, CALL_TIMEOUT).await?;
        let tokens: Vec<u32> = (0..TOKENS)
            .map(|i| i.wrapping_mul(2_654_435_761) % 128_256)
            .collect();
        fill(node.channel(0)?, &tokens).await?;
        let packed: Vec<u8> = tokens
            .iter()
            .flat_map(|token| token.to_le_bytes())
            .collect();
        let prompt = v1::Prompt {
            model: "bench".into(),
            token_ids_le: Bytes::from(packed),
            ..Default::default()
        };
        let question = framed(&v1::MatchRequest {
            prompt: Some(prompt),
            ..Default::default()
        });
        let authority: Authority = node.address(0).parse()?;
        let mut askers = Vec::new();
        for _ in 0..connections {
            askers.push(QueryClient::connect(&authority, question.clone(), timeout).await?);
        }
        Ok(Self {
            _node: node,
            askers,
        })
    }

    fn client(&self, number: usize) -> anyhow::Result<QueryClient> {
        self.askers
            .get(number % self.askers.len())
            .cloned()
            .context("no connection")
    }

    /// Returns the node's maximum rate in answers per second, with few concurrent queries.
    async fn max_rate(&self, time: Duration) -> anyhow::Result<f64> {
        let began = Instant::now();
        let calls = self
            .run_closed_loop(PEAK_CONCURRENCY, CALL_TIMEOUT, time)
            .await?;
        Ok(calls.answered.len() as f64 / began.elapsed().as_secs_f64())
    }

    /// Runs `callers` clients that each send a new query as soon as the previous one has ended.
    async fn run_closed_loop(
        &self,
        callers: usize,
        patience: Duration,
        time: Duration,
    ) -> anyhow::Result<Calls> {
        let began = Instant::now();
        let mut asking = JoinSet::new();
        for number in 0..callers {
            let mut asker = self.client(number)?;
            asking.spawn(async move {
                let mut ended = Vec::new();
                while began.elapsed() < time {
                    let asked = Instant::now();
                    let outcome = asker.query(patience).await;
                    ended.push(EndedCall {
                        late: Duration::ZERO,
                        took: asked.elapsed(),
                        outcome,
                    });
                }
                ended
            });
        }
        let mut calls = Calls::default();
        asking
            .join_all()
            .await
            .into_iter()
            .flatten()
            .for_each(|call| calls.add(call));
        Ok(calls.sort())
    }

    /// Sends `rate` queries per second on schedule.
    async fn run_open_loop(&self, rate: f64, time: Duration) -> anyhow::Result<Calls> {
        let began = Instant::now();
        let mut calls = Calls::default();
        let mut asking = JoinSet::new();
        let mut asked = 0usize;
        while began.elapsed() < time {
            // A timer can be late by a millisecond. Busy waiting is fine, because the client has its own core.
            yield_now().await;
            while asked < (began.elapsed().as_secs_f64() * rate) as usize {
                asked += 1;
                let when = began + Duration::from_secs_f64(asked as f64 / rate);
                let mut asker = self.client(asked)?;
                asking.spawn(async move {
                    let late = when.elapsed();
                    let outcome = asker.query(CALL_TIMEOUT).await;
                    EndedCall {
                        late,
                        took: when.elapsed(),
                        outcome,
                    }
                });
            }
            while let Some(done) = asking.try_join_next() {
                calls.add(done?);
            }
        }
        while let Some(done) = asking.join_next().await {
            calls.add(done?);
        }
        Ok(calls.sort())
    }
}

/// Registers workers that hold the whole prompt.
async fn fill(channel: Channel, tokens: &[u32]) -> anyhow::Result<()> {
    let mut ingest = IngestServiceClient::new(channel);
    for number in 0..WORKERS {
        let worker_id = format!("w{number}");
        let worker = v1::RegisterRequest {
            worker_id: worker_id.clone(),
            model: "bench".into(),
            ..Default::default()
        };
        ingest.register(worker).await?;
        let stored = v1::PublishEvent {
            r#type: v1::EventType::Stored.into(),
            block_hashes: (1..=u64::from(TOKENS / BLOCK)).collect(),
            token_ids: tokens.to_vec(),
            block_size: BLOCK,
            ..Default::default()
        };
        let batch = v1::PublishRequest {
            worker_id,
            generation: 1,
            events: vec![stored],
            ..Default::default()
        };
        ingest.publish(batch).await?;
    }
    Ok(())
}

/// Runs all rounds.
pub(crate) async fn run(results: &mut Results, program: PathBuf, plan: Plan) -> anyhow::Result<()> {
    ensure!(
        program.exists(),
        "{} not found; run `cargo build --release --bin kvindex`",
        program.display()
    );
    results
        .conditions
        .set("tokens", TOKENS)
        .set("workers", WORKERS)
        .set("base load, queries/s", plan.load)
        .set("open loop: connections", CONNECTIONS)
        .set("closed loop: clients", MANY_CLIENTS)
        .set("closed loop: connections", MANY_CLIENTS_CONNECTIONS)
        .set("closed loop: timeout, s", MANY_CLIENTS_TIMEOUT.as_secs());
    for timeout in [None, Some(CALL_TIMEOUT)] {
        let stage = OverloadSetup::set_up(program.clone(), CONNECTIONS, timeout).await?;
        stage.max_rate(plan.time / 4).await?;
        for round in 1..=plan.rounds {
            let best = stage.max_rate(plan.time).await?;
            let load = plan.load.unwrap_or(best);
            let calm = stage.run_open_loop(load / 10.0, plan.time).await?;
            let crowd = stage.run_open_loop(load * 2.0, plan.time).await?;
            let calm_p99 = quantile_us(&calm.answered, 0.99);
            let crowd_p99 = quantile_us(&crowd.answered, 0.99);
            let asked = crowd.answered.len() + crowd.refused.len() + crowd.lost;
            results
                .row("open loop")
                .set("timeout, s", timeout.map(|timeout| timeout.as_secs()))
                .set("round", round)
                .set("maximum, answers/s", best)
                .set("p50 at 10 %, µs", quantile_us(&calm.answered, 0.5))
                .set("p99 at 10 %, µs", calm_p99)
                .set("p99 of answers at 200 %, µs", crowd_p99)
                .set("p99 ratio", crowd_p99 / calm_p99)
                .set(
                    "answered at 200 %, %",
                    100.0 * crowd.answered.len() as f64 / asked.max(1) as f64,
                )
                .set("p50 of rejections, µs", quantile_us(&crowd.refused, 0.5))
                .set("p99 of rejections, µs", quantile_us(&crowd.refused, 0.99))
                .set("failed", crowd.lost)
                .set(
                    "p99 of the client's delay, µs",
                    quantile_us(&crowd.late, 0.99),
                );
        }
    }
    let crowd = OverloadSetup::set_up(
        program,
        MANY_CLIENTS_CONNECTIONS,
        Some(MANY_CLIENTS_TIMEOUT),
    )
    .await?;
    for round in 1..=plan.rounds {
        let calls = crowd
            .run_closed_loop(MANY_CLIENTS, MANY_CLIENTS_TIMEOUT, plan.time)
            .await?;
        results
            .row("closed loop")
            .set("round", round)
            .set("answered", calls.answered.len())
            .set("rejected", calls.refused.len())
            .set("failed", calls.lost)
            .set("p50 of answers, µs", quantile_us(&calls.answered, 0.5))
            .set("p99 of answers, µs", quantile_us(&calls.answered, 0.99));
    }
    Ok(())
}
