//! A group of engines that repeatedly registers, plays its recording at full speed, is compared
//! with the engines' own answers on every node, and unregisters.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvindex_client::v1;
use kvindex_client::v1::ingest_service_client::IngestServiceClient;
use kvindex_faults::cluster::Channel;
use kvindex_faults::progress;

use super::RunFlag;
use crate::engines::{Case, Engines, Replay};
use crate::truth;

/// Time in which all published batches must be applied on all nodes.
const APPLY_TIMEOUT: Duration = Duration::from_secs(120);

/// One fleet.
pub(crate) struct Fleet {
    pub(crate) slot: usize,
    pub(crate) case: Arc<Case>,
    /// Address that its engines bind to.
    pub(crate) host: String,
    pub(crate) nodes: Vec<Channel>,
}

/// Results of the fleets.
#[derive(Debug, Default)]
pub(crate) struct FleetResults {
    lives: u64,
    batches: u64,
    answers: u64,
    differ: u64,
    notes: Vec<String>,
}

impl FleetResults {
    /// Adds the results of another fleet.
    pub(crate) fn add(&mut self, other: Self) {
        self.lives += other.lives;
        self.batches += other.batches;
        self.answers += other.answers;
        self.differ += other.differ;
        self.notes.extend(other.notes);
    }

    pub(crate) fn is_good(&self) -> bool {
        self.answers > 0 && self.differ == 0
    }

    /// Returns the number of answers that differ from the engines'.
    pub(crate) fn wrong(&self) -> u64 {
        self.differ
    }

    pub(crate) fn text(&self) -> String {
        let Self {
            lives,
            batches,
            answers,
            differ,
            notes,
        } = self;
        let notes: String = notes.iter().map(|note| format!("\n{note}")).collect();
        format!(
            "fleets: {lives} rounds, {batches} batches; {answers} answers compared, {differ} wrong{notes}"
        )
    }
}

impl Fleet {
    /// Runs rounds until the end of the test. The last round is completed.
    pub(crate) async fn run_rounds(self, going: RunFlag) -> anyhow::Result<FleetResults> {
        let mut played = FleetResults::default();
        while going.is_set() {
            self.run_round(&mut played)
                .await
                .with_context(|| format!("round {} of fleet {}", played.lives + 1, self.slot))?;
        }
        Ok(played)
    }

    async fn run_round(&self, played: &mut FleetResults) -> anyhow::Result<()> {
        let turn = self.slot + played.lives as usize;
        let checkpoints = &self.case.checkpoints;
        // Vary the position at which the round ends.
        let some = checkpoints
            .len()
            .saturating_sub(1 + turn % checkpoints.len().div_ceil(4).max(1));
        let checkpoint = checkpoints
            .get(some)
            .context("the recording has no checkpoint")?;
        let nodes = self.nodes.len();
        let engines = Engines::start(&self.case, &self.host, f64::INFINITY, nodes, Replay::On)?;
        let through = turn % nodes;
        engines.register(self.nodes[through].clone()).await?;
        let said = engines.play_until(checkpoint.pos);
        tokio::task::spawn_blocking(move || said.recv())
            .await?
            .context("the engines ended")??;
        let last = engines.last_batches(checkpoint.pos);
        progress::until_applied(&self.nodes, &last, Instant::now(), APPLY_TIMEOUT).await?;
        for (number, node) in self.nodes.iter().enumerate() {
            let verdict =
                truth::compare(node.clone(), &self.case.recording.header, checkpoint).await?;
            played.answers += verdict.answers;
            if !verdict.is_good() || verdict.answers == 0 {
                played.differ += verdict.wrong + verdict.excess;
                played.notes.push(format!(
                    "fleet {}, node {}: {}",
                    self.slot,
                    number + 1,
                    verdict.summary()
                ));
            }
        }
        let mut client = IngestServiceClient::new(self.nodes[through].clone());
        for engine in &self.case.recording.header.engines {
            let gone = v1::UnregisterRequest {
                worker_id: engine.name.clone(),
            };
            ensure!(
                client.unregister(gone).await?.into_inner().removed,
                "{} was not registered",
                engine.name
            );
        }
        played.lives += 1;
        played.batches += checkpoint.pos as u64;
        Ok(())
    }
}
