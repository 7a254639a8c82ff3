//! Environment of one fault: a new cluster, engines that play a recording, clients that query, and
//! the final checks.

use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use anyhow::Context;
use kvindex_client::v1;
use kvindex_core::WorkerId;
use kvindex_core::internal::replication::worker_shard;
use kvindex_emulator::recording::Checkpoint;
use kvindex_faults::cluster::{Channel, Cluster, Options};
use kvindex_faults::progress;

use crate::clients::{ClientResults, Clients};
use crate::engines::{Case, Engines, Replay};
use crate::truth;
use kvindex_demo::check::ask;

/// Number of nodes.
pub(crate) const NODES: usize = 3;
/// Maximum interruption of writes; longer ones fail the test.
const MAX_WRITE_OUTAGE: Duration = Duration::from_secs(60);

/// Settings of all faults.
#[derive(Debug, Clone)]
pub(crate) struct TestSettings {
    pub(crate) options: Options,
    pub(crate) case: Arc<Case>,
    /// Event batches per second of all engines together.
    pub(crate) rate: f64,
    /// Interval between two queries to a node.
    pub(crate) every: Duration,
    pub(crate) keep: bool,
}

/// Result of a fault.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outcome {
    pub(crate) seen: ClientResults,
    /// Duration of each interruption of writes.
    pub(crate) write_gaps: Vec<Duration>,
    pub(crate) lost: u64,
    pub(crate) equal: bool,
    pub(crate) truth: bool,
    /// Remarks for the report, such as rejected queries or data that was set aside.
    pub(crate) notes: Vec<String>,
}

/// The node that a fault hits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Victim {
    /// See [`Harness::leader`].
    Leader,
    /// See [`Harness::follower`].
    Follower,
}

/// A running test.
pub(crate) struct Harness {
    pub(crate) cluster: Cluster,
    pub(crate) clients: Clients,
    engines: Engines,
    case: Arc<Case>,
    checkpoint: Checkpoint,
    played: Receiver<anyhow::Result<()>>,
    lost: u64,
    pub(crate) outcome: Outcome,
}

impl Harness {
    /// Starts cluster, engines and clients. The engines play for about `length`.
    pub(crate) async fn set_up(
        play: &TestSettings,
        name: &str,
        length: Duration,
        replay: Replay,
    ) -> anyhow::Result<Self> {
        Self::set_up_with(play, name, length, replay, |_| Ok(())).await
    }

    /// Like [`Self::set_up`]; calls `prepare` on the nodes' folders before they start.
    pub(crate) async fn set_up_with(
        play: &TestSettings,
        name: &str,
        length: Duration,
        replay: Replay,
        prepare: impl FnOnce(&Cluster) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let mut cluster = Cluster::start(play.options.clone(), name, NODES)?;
        cluster.keep = play.keep;
        prepare(&cluster)?;
        for number in cluster.all() {
            cluster.run(number)?;
        }
        cluster.until_ready().await.context("founding")?;
        let case = Arc::clone(&play.case);
        let engines = Engines::start(&case, cluster.network().engines(), play.rate, NODES, replay)?;
        engines.register(cluster.channel(0)?).await?;
        cluster.until_balanced().await?;
        let checkpoint = case
            .checkpoint_near((play.rate * length.as_secs_f64()) as usize)?
            .clone();
        let channels = cluster
            .all()
            .map(|number| cluster.channel(number))
            .collect::<Result<Vec<_>, _>>()?;
        let clients = Clients::start(channels, &sample(&case, &checkpoint)?, play.every);
        let played = engines.play_until(checkpoint.pos);
        let stage = Self {
            cluster,
            clients,
            engines,
            case,
            checkpoint,
            played,
            lost: 0,
            outcome: Outcome::default(),
        };
        stage.pause(2.0).await;
        Ok(stage)
    }

    /// Waits while the engines play.
    pub(crate) async fn pause(&self, seconds: f64) {
        tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
    }

    /// Adds a remark to the report.
    pub(crate) fn note(&mut self, text: impl Into<String>) {
        self.outcome.notes.push(text.into());
    }

    /// Adds the last log line of a node that contains one of these texts.
    pub(crate) fn note_log(&mut self, number: usize, words: &[&str]) {
        let log = self.cluster.log(number);
        let line = log
            .lines()
            .rev()
            .find(|line| words.iter().any(|word| line.contains(word)));
        let line = line.map_or("no matching log line", |line| {
            line.split_once(' ').map_or(line, |(_, said)| said)
        });
        self.note(format!("node {} logged: {}", number + 1, line.trim()));
    }

    /// Returns the number of engines that each node leads.
    pub(crate) async fn led(&self, asked: usize) -> anyhow::Result<Vec<usize>> {
        let shards = self.cluster.status(asked).await?.shards.len() as u16;
        let leaders = self.cluster.leaders(asked).await?;
        let of = |led: &Vec<u32>| {
            let engines = &self.case.recording.header.engines;
            let ids = engines
                .iter()
                .filter_map(|engine| WorkerId::new(engine.name.as_str()).ok());
            ids.filter(|id| led.contains(&u32::from(worker_shard(id, shards).0)))
                .count()
        };
        Ok(leaders.iter().map(of).collect())
    }

    /// Returns the number of the node that a fault hits.
    pub(crate) async fn find(&self, victim: Victim) -> anyhow::Result<usize> {
        match victim {
            Victim::Leader => self.leader().await,
            Victim::Follower => self.follower().await,
        }
    }

    /// Returns the node that leads the most engines, whose failure has the largest effect.
    pub(crate) async fn leader(&self) -> anyhow::Result<usize> {
        let led = self.led(0).await?;
        (0..led.len())
            .max_by_key(|number| led.get(*number))
            .context("no node")
    }

    /// Returns the node that leads the fewest engines.
    pub(crate) async fn follower(&self) -> anyhow::Result<usize> {
        let led = self.led(0).await?;
        (0..led.len())
            .min_by_key(|number| led.get(*number))
            .context("no node")
    }

    fn channels(&self, numbers: &[usize]) -> anyhow::Result<Vec<Channel>> {
        numbers
            .iter()
            .map(|number| self.cluster.channel(*number))
            .collect()
    }

    /// Kills a node after saving its count of lost batches.
    pub(crate) async fn kill(&mut self, number: usize) -> anyhow::Result<()> {
        self.lost += progress::lost_in_gaps(&self.cluster, number).await;
        self.clients.expect_down(number);
        self.cluster.kill(number)
    }

    /// Records the time from `fault` until all `survivors` have applied a later batch of every
    /// engine.
    pub(crate) async fn measure_gap(
        &mut self,
        fault: Instant,
        survivors: &[usize],
    ) -> anyhow::Result<Duration> {
        let next = self
            .engines
            .next_batches(self.engines.position(), self.checkpoint.pos);
        let gap =
            progress::until_applied(&self.channels(survivors)?, &next, fault, MAX_WRITE_OUTAGE)
                .await?;
        self.outcome.write_gaps.push(gap);
        Ok(gap)
    }

    /// Waits until every node is ready, and expects all of them to answer from then on.
    pub(crate) async fn until_ready(&mut self) -> anyhow::Result<()> {
        self.cluster.until_ready().await?;
        for number in self.cluster.all() {
            self.clients.expect_up(number);
        }
        Ok(())
    }

    /// Returns true if the engines have more than `batches` batches left to publish.
    pub(crate) fn has_more_than(&self, batches: usize) -> bool {
        self.engines.position() + batches < self.checkpoint.pos
    }

    /// Waits until the engines have finished and runs the final checks.
    pub(crate) async fn finish(mut self) -> anyhow::Result<Outcome> {
        self.until_ready().await?;
        let played = self.played;
        tokio::task::spawn_blocking(move || played.recv())
            .await?
            .context("the engines' thread ended without a result")??;
        let last = self.engines.last_batches(self.checkpoint.pos);
        let mut outcome = self.outcome;
        outcome.lost = self.lost;
        for number in self.cluster.all() {
            let missing = progress::missing(&self.cluster.channel(number)?, &last).await?;
            if missing > 0 {
                outcome
                    .notes
                    .push(format!("node {} is missing {missing} batches", number + 1));
            }
            outcome.lost += progress::lost_in_gaps(&self.cluster, number).await + missing;
        }
        let equal = self.cluster.until_equal().await;
        outcome.equal = equal.is_ok();
        outcome
            .notes
            .extend(equal.err().map(|error| format!("{error:#}")));
        outcome.truth = true;
        for number in self.cluster.all() {
            let node = self.cluster.channel(number)?;
            let verdict =
                truth::compare(node, &self.case.recording.header, &self.checkpoint).await?;
            if !verdict.is_good() || verdict.answers == 0 {
                outcome.truth = false;
                outcome
                    .notes
                    .push(format!("node {}: {}", number + 1, verdict.summary()));
            }
        }
        outcome.seen = self.clients.stop().await;
        if outcome.seen.refused > 0 {
            outcome.notes.push(format!(
                "{} queries rejected by overloaded nodes",
                outcome.seen.refused
            ));
        }
        if !outcome.seen.reasons.is_empty() {
            outcome.notes.push(outcome.seen.reasons.join("; "));
        }
        self.cluster.keep |= !outcome.is_good();
        if self.cluster.keep {
            outcome
                .notes
                .push(format!("logs in {}", self.cluster.folder().display()));
        }
        Ok(outcome)
    }
}

impl Outcome {
    /// Adds the result of another run.
    pub(crate) fn add(&mut self, other: Self) {
        self.seen.add(other.seen);
        self.write_gaps.extend(other.write_gaps);
        self.lost += other.lost;
        self.equal &= other.equal;
        self.truth &= other.truth;
        self.notes.extend(other.notes);
    }

    /// Returns true if nothing was lost and all checks passed.
    pub(crate) fn is_good(&self) -> bool {
        self.lost == 0
            && self.equal
            && self.truth
            && self.seen.failed == 0
            && self.seen.answered > 0
    }
}

/// Returns a query with a long match.
pub(crate) fn sample(case: &Case, checkpoint: &Checkpoint) -> anyhow::Result<v1::MatchRequest> {
    let questions = checkpoint.queries.iter().enumerate();
    let mut requests = questions
        .flat_map(|(place, query)| ask::build_queries(&case.recording.header, place, query));
    requests
        .find_map(|question| question.request)
        .context("the recording has no queries")
}
