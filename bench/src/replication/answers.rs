//! Query latency of a follower, compared with a single node. Both run at the same time, follow the same engines, hold
//! the same blocks and receive the same queries in turn, so that disturbances affect both.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvindex_emulator::recording::Pace;
use kvindex_faults::cluster::{Channel, Cluster};
use kvindex_proto::v1;
use kvindex_proto::v1::query_service_client::QueryServiceClient;

use super::engines::Engines;
use super::intake::started;
use super::load::model;
use super::{Bench, NODES};

/// Share of the recording that is played before the first query. The rest is played during the measurement.
const FILLED: f64 = 0.4;

/// Latencies of one node in one round.
#[derive(Debug, Clone, Copy)]
pub(super) struct Latencies {
    pub(super) p50: Duration,
    pub(super) p99: Duration,
}

/// Latencies of the single node and of the follower.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pair {
    pub(super) alone: Latencies,
    pub(super) follower: Latencies,
}

/// Results of one round.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueryRound {
    pub(super) idle: Pair,
    pub(super) busy: Pair,
    /// Blocks per second that both nodes ingested meanwhile.
    pub(super) rate: f64,
}

/// Both nodes, their engines and the queries.
struct QuerySetup {
    alone: Cluster,
    cluster: Cluster,
    follower: usize,
    engines: Engines,
    queries: Vec<v1::MatchRequest>,
}

/// Returns the queries recorded at a checkpoint, for every fleet.
fn queries(bench: &Bench, fleets: usize) -> anyhow::Result<(Vec<v1::MatchRequest>, usize)> {
    let checkpoint = bench.case.checkpoint_near(FILLED)?;
    let asked = checkpoint
        .queries
        .iter()
        .filter(|query| !query.tokens.is_empty());
    let of_fleets = asked.flat_map(|query| {
        let tokens: Vec<u8> = query
            .tokens
            .iter()
            .flat_map(|token| token.to_le_bytes())
            .collect();
        (0..fleets).map(move |fleet| {
            let prompt = v1::Prompt {
                model: model(fleet),
                token_ids_le: tokens.clone().into(),
                ..Default::default()
            };
            v1::MatchRequest {
                prompt: Some(prompt),
                ..Default::default()
            }
        })
    });
    Ok((of_fleets.collect(), checkpoint.pos * fleets))
}

impl QuerySetup {
    async fn set_up(bench: &Bench) -> anyhow::Result<Self> {
        let fleets = bench.scale.asked_fleets;
        let alone = started(Cluster::standalone(bench.options(&[]), "asked-alone")?, 1).await?;
        let cluster = started(Cluster::start(bench.options(&[]), "asked", NODES)?, NODES).await?;
        let pace = Pace::Rate(bench.scale.asked_batches);
        let engines = Engines::start(bench.case.fleets(fleets), pace, 1 + NODES)?;
        engines.register(alone.channel(0)?).await?;
        engines.register(cluster.channel(0)?).await?;
        engines.until_subscribed().await?;
        if bench.scale.balanced {
            cluster.until_balanced().await?;
        }
        let led = cluster.leaders(0).await?;
        let follower = (0..led.len()).min_by_key(|number| led.get(*number).map(Vec::len));
        let (questions, _) = queries(bench, fleets)?;
        Ok(Self {
            alone,
            cluster,
            follower: follower.context("the cluster has no follower")?,
            engines,
            queries: questions,
        })
    }

    /// Waits until both have applied the first `records` records.
    async fn until_applied(&self, records: usize) -> anyhow::Result<()> {
        self.engines
            .until_applied(&self.alone, [0], records)
            .await?;
        self.engines
            .until_applied(&self.cluster, self.cluster.all(), records)
            .await
    }

    /// Checks that both give equal answers, with at least one match.
    async fn check_equal_answers(&self) -> anyhow::Result<()> {
        let mut alone = QueryServiceClient::new(self.alone.channel(0)?);
        let mut follower = QueryServiceClient::new(self.cluster.channel(self.follower)?);
        let mut found = 0;
        for question in &self.queries {
            let one = matched(alone.r#match(question.clone()).await?.into_inner());
            let other = matched(follower.r#match(question.clone()).await?.into_inner());
            ensure!(
                one == other,
                "answers differ: follower {other:?}, single node {one:?}"
            );
            found += one.iter().map(|(_, blocks)| blocks).sum::<u64>();
        }
        ensure!(found > 0, "no query has a match");
        Ok(())
    }

    /// Queries both nodes in turn while `more` returns true for the number of answers per node.
    async fn measure(&self, every: Duration, more: impl Fn(usize) -> bool) -> anyhow::Result<Pair> {
        let mut clients =
            [self.alone.channel(0)?, self.cluster.channel(self.follower)?].map(Client::new);
        let mut due = tokio::time::interval(every);
        due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        for number in (0..).take_while(|number| more(*number)) {
            let question = self
                .queries
                .get(number % self.queries.len())
                .context("no question")?;
            // Alternate the order, because the second query finds warm CPU caches.
            let order = if number % 2 == 0 { [0, 1] } else { [1, 0] };
            for client in order {
                due.tick().await;
                clients[client].query(question.clone()).await?;
            }
        }
        let [alone, follower] = clients.map(|client| times(client.times));
        Ok(Pair { alone, follower })
    }
}

/// Sends queries to one node and records their latency.
struct Client {
    client: QueryServiceClient<Channel>,
    times: Vec<Duration>,
}

impl Client {
    fn new(channel: Channel) -> Self {
        Self {
            client: QueryServiceClient::new(channel),
            times: Vec::new(),
        }
    }

    async fn query(&mut self, question: v1::MatchRequest) -> anyhow::Result<()> {
        let asked = Instant::now();
        self.client.r#match(question).await?;
        self.times.push(asked.elapsed());
        Ok(())
    }
}

fn matched(answer: v1::MatchResponse) -> Vec<(String, u64)> {
    let mut held: Vec<_> = answer
        .workers
        .into_iter()
        .map(|worker| (worker.worker_id, worker.matched_blocks))
        .collect();
    held.sort_unstable();
    held
}

fn times(mut times: Vec<Duration>) -> Latencies {
    times.sort_unstable();
    let at = |share: f64| {
        times
            .get((times.len() as f64 * share) as usize)
            .copied()
            .unwrap_or_default()
    };
    Latencies {
        p50: at(0.5),
        p99: at(0.99),
    }
}

/// Runs all rounds on one pair of nodes.
pub(super) async fn rounds(bench: &Bench) -> anyhow::Result<Vec<QueryRound>> {
    let scale = &bench.scale;
    let stage = QuerySetup::set_up(bench).await?;
    let (_, filled) = queries(bench, scale.asked_fleets)?;
    stage.engines.play_until(filled).await?;
    stage.until_applied(filled).await?;
    stage.check_equal_answers().await?;
    let mut asked = Vec::new();
    for round in 0..scale.rounds {
        let idle = stage
            .measure(scale.ask_every, |answers| answers < scale.asks)
            .await?;
        let left = stage.engines.records() - filled;
        let end = filled + left * (round + 1) / scale.rounds;
        let begin = filled + left * round / scale.rounds;
        let playing = AtomicBool::new(true);
        let play = async {
            let played = stage.engines.play_until(end).await;
            playing.store(false, Ordering::Relaxed);
            played
        };
        let (busy, played) = tokio::join!(
            stage.measure(scale.ask_every, |_| playing.load(Ordering::Relaxed)),
            play
        );
        let rate = (end - begin) as f64 * bench.case.blocks_per_batch() / played?.as_secs_f64();
        stage.until_applied(end).await?;
        asked.push(QueryRound {
            idle,
            busy: busy?,
            rate,
        });
    }
    Ok(asked)
}
