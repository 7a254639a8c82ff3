//! The demo's engines and its node or cluster: starts them, waits until events are applied, and
//! stops them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use indicatif::ProgressBar;
use kvindex_client::v1;
use kvindex_client::v1::query_service_client::QueryServiceClient;
use kvindex_emulator::recording::{Publisher, PublisherOptions};
use kvindex_server::{App, RunningApp};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tonic::transport::Channel;

use super::processes::Processes;
use super::source::Case;
use super::{MODEL, registration, show};
use crate::access::node_config;

/// Time limit for the subscriptions, which take milliseconds on loopback.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time without progress after which an engine's event stream counts as stuck.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Size limit of a response. A batch of answers exceeds the default of gRPC clients, 4 MiB.
const MAX_ANSWER_BYTES: usize = 64 << 20;

/// A node or a cluster, and the recorded engines that it subscribes to.
pub(super) struct DemoSetup {
    /// The publisher of the recorded events. Declared before the runtime to be dropped first: its
    /// sockets do not need the runtime.
    pub(super) publisher: Publisher,
    topology: Topology,
    clients: Vec<QueryServiceClient<Channel>>,
    runtime: Runtime,
}

/// How the demo runs its nodes.
enum Topology {
    /// One node, in this process.
    InProcess(Box<RunningApp>),
    /// A cluster of child processes.
    Cluster(Box<ClusterRun>),
}

/// A running cluster, its injected failure, and the results of comparing its nodes.
struct ClusterRun {
    processes: Processes,
    /// Number of the killed node, and the position in the recording (in event batches) at which it
    /// was killed.
    killed: Option<(usize, usize)>,
    /// The record before which the killed node was restarted.
    restarted_at: Option<usize>,
    /// Number of answers from other nodes that were compared with the first node's. `different`
    /// counts those that differ.
    compared: u64,
    different: u64,
    shards: usize,
}

/// The results of a cluster run.
pub(super) struct ClusterVerdict {
    nodes: usize,
    shards: usize,
    /// A sentence about the node that was killed.
    pub(super) killed: String,
    compared: u64,
}

impl ClusterVerdict {
    pub(super) fn text(&self) -> String {
        let Self {
            nodes,
            shards,
            killed,
            compared,
        } = self;
        format!(
            "{nodes} nodes, {shards} shards. {killed}\n{compared} answers of the other nodes are equal to the first one's; \
             at the end all nodes have equal digests of every shard."
        )
    }

    pub(super) fn json(&self) -> serde_json::Value {
        serde_json::json!({"nodes": self.nodes, "shards": self.shards, "killed": self.killed,
                           "answers_compared": self.compared, "equal_digests": true})
    }
}

/// The last event batch of one engine that a node must have applied before its answers are checked.
#[derive(Debug)]
pub(super) struct ExpectedPosition {
    /// The worker's ID.
    pub(super) worker: String,
    /// Number of restarts of the engine.
    pub(super) generation: u64,
    /// Sequence number of the batch.
    pub(super) seq: u64,
}

impl DemoSetup {
    /// Starts the engines and the node or cluster, registers the engines, and waits until all have
    /// a subscriber.
    pub(super) fn start(case: &Case, listen: SocketAddr, nodes: u16) -> anyhow::Result<Self> {
        let publisher = Publisher::start(Arc::clone(&case.recording), PublisherOptions::default())?;
        let runtime = Runtime::new().context("cannot start the async runtime")?;
        let (topology, channels) = runtime.block_on(async {
            let (topology, addresses) = if nodes == 1 {
                start_single_node(listen).await?
            } else {
                start_cluster(nodes).await?
            };
            let mut channels = Vec::new();
            for address in addresses {
                channels.push(
                    Channel::from_shared(format!("http://{address}"))?
                        .connect()
                        .await?,
                );
            }
            let first = channels.first().context("no node")?.clone();
            registration::register(first, case.header(), publisher.endpoints(), MODEL).await?;
            anyhow::Ok((topology, channels))
        })?;
        if !publisher.wait_for_subscribers(SUBSCRIBE_TIMEOUT) {
            bail!(
                "the node has not subscribed to all engines within {} s",
                SUBSCRIBE_TIMEOUT.as_secs()
            );
        }
        let client =
            |channel| QueryServiceClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES);
        Ok(Self {
            publisher,
            topology,
            clients: channels.into_iter().map(client).collect(),
            runtime,
        })
    }

    /// Returns the address of the node, or of the first one.
    pub(super) fn address(&self) -> SocketAddr {
        match &self.topology {
            Topology::InProcess(running) => running.local_addr(),
            Topology::Cluster(run) => run
                .processes
                .address(0)
                .unwrap_or(SocketAddr::from(([127, 0, 0, 1], 0))),
        }
    }

    pub(super) fn node_count(&self) -> usize {
        self.clients.len()
    }

    /// Asks the first node why each worker's match for a query is not longer.
    pub(super) fn explain(
        &mut self,
        query: &v1::MatchRequest,
    ) -> anyhow::Result<v1::ExplainResponse> {
        let request = v1::ExplainRequest {
            prompt: query.prompt.clone(),
            tier: query.tier.clone(),
            ..v1::ExplainRequest::default()
        };
        let client = self.clients.first_mut().context("no node")?;
        let response = self.runtime.block_on(client.explain(request));
        Ok(response.context("Explain call failed")?.into_inner())
    }

    /// Returns a description of the node or cluster.
    pub(super) fn description(&self) -> String {
        match &self.topology {
            Topology::InProcess(_) => "a node".into(),
            Topology::Cluster(run) => {
                let folder = run.processes.folder().display();
                format!("{} nodes (logs in {folder}), the first", self.clients.len())
            }
        }
    }

    /// Plays up to a record. In a cluster, a node is killed halfway through the recording, while
    /// events arrive, and restarted after three quarters.
    pub(super) fn play_until(
        &mut self,
        end: usize,
        records: usize,
        bar: &ProgressBar,
    ) -> anyhow::Result<()> {
        let fault_points = [records / 2, records * 3 / 4];
        for point in fault_points.into_iter().filter(|point| *point < end) {
            let Topology::Cluster(run) = &self.topology else {
                break;
            };
            let due = if point == fault_points[0] {
                run.killed.is_none()
            } else {
                run.restarted_at.is_none()
            };
            if due {
                self.publisher
                    .play_until_with(point, |pos| bar.set_position(pos as u64))?;
                if point == fault_points[0] {
                    self.kill_node(point)?;
                } else {
                    self.restart_node(point)?;
                }
            }
        }
        self.publisher
            .play_until_with(end, |pos| bar.set_position(pos as u64))?;
        Ok(())
    }

    fn kill_node(&mut self, record: usize) -> anyhow::Result<()> {
        let Topology::Cluster(run) = &mut self.topology else {
            return Ok(());
        };
        let status = self.runtime.block_on(run.processes.status(0))?;
        // Kill the node that leads the most shards, because its loss has the largest effect.
        let led = |id: u64| {
            status
                .shards
                .iter()
                .filter(|shard| shard.leader == id)
                .count()
        };
        let victim = status
            .nodes
            .iter()
            .max_by_key(|node| led(node.node_id))
            .context("no node")?;
        let is_victim = |number: &usize| {
            run.processes
                .address(*number)
                .is_some_and(|a| a.to_string() == victim.address)
        };
        let number = run
            .processes
            .alive()
            .into_iter()
            .find(is_victim)
            .context("the node to kill is not running")?;
        run.processes.kill(number)?;
        run.killed = Some((number, record));
        Ok(())
    }

    fn restart_node(&mut self, record: usize) -> anyhow::Result<()> {
        let Topology::Cluster(run) = &mut self.topology else {
            return Ok(());
        };
        if let Some((number, _)) = run.killed {
            run.processes.start_node(number)?;
            run.restarted_at = Some(record);
        }
        Ok(())
    }

    /// Returns the numbers of the running nodes.
    fn alive(&self) -> Vec<usize> {
        match &self.topology {
            Topology::InProcess(_) => vec![0],
            Topology::Cluster(run) => run.processes.alive(),
        }
    }

    /// Sends many queries in one call. Returns an error if the node rejects one. In a cluster all
    /// nodes are queried, and answers that differ between them are counted.
    pub(super) fn query_all_nodes(
        &mut self,
        requests: &[v1::MatchRequest],
    ) -> anyhow::Result<Vec<v1::MatchResponse>> {
        let mut first: Option<Vec<v1::MatchResponse>> = None;
        for number in self.alive() {
            let answers = self.query_node(number, requests.to_vec())?;
            let Some(first) = &first else {
                first = Some(answers);
                continue;
            };
            if let Topology::Cluster(run) = &mut self.topology {
                run.compared += answers.len() as u64;
                let different = first
                    .iter()
                    .zip(&answers)
                    .filter(|(a, b)| match_summaries(a) != match_summaries(b))
                    .count();
                run.different += different as u64;
            }
        }
        first.context("no node is running")
    }

    fn query_node(
        &mut self,
        number: usize,
        requests: Vec<v1::MatchRequest>,
    ) -> anyhow::Result<Vec<v1::MatchResponse>> {
        let sent = requests.len();
        let request = v1::MatchBatchRequest { requests };
        let client = self.clients.get_mut(number).context("no such node")?;
        let answer = self
            .runtime
            .block_on(client.match_batch(request))
            .context("MatchBatch call failed")?;
        let results = answer.into_inner().results;
        if results.len() != sent {
            bail!("{sent} queries got {} answers", results.len());
        }
        let answered = |result: v1::MatchResult| match (result.response, result.error) {
            (Some(response), _) => Ok(response),
            (None, Some(error)) => bail!(
                "the node rejected a query: {}: {}",
                error.field,
                error.message
            ),
            (None, None) => bail!("the node returned neither a response nor an error"),
        };
        results.into_iter().map(answered).collect()
    }

    /// Waits until all streams have applied the played events on all nodes. Returns an error with
    /// the name of a stream if there is no progress.
    pub(super) fn wait_applied(&mut self, expected: &[ExpectedPosition]) -> anyhow::Result<()> {
        for number in self.alive() {
            if let Topology::Cluster(run) = &mut self.topology {
                self.runtime.block_on(run.processes.wait_ready(number))?;
            }
            self.wait_applied_on(number, expected)
                .with_context(|| format!("node {}", number + 1))?;
        }
        Ok(())
    }

    fn wait_applied_on(
        &mut self,
        number: usize,
        expected: &[ExpectedPosition],
    ) -> anyhow::Result<()> {
        let mut before = Vec::new();
        let mut last_progress = Instant::now();
        loop {
            let streams = self.streams(number)?;
            let Some(behind) = expected
                .iter()
                .find(|applied| !applied.is_reached(&streams))
            else {
                return Ok(());
            };
            if streams != before {
                before = streams;
                last_progress = Instant::now();
            } else if last_progress.elapsed() > APPLY_TIMEOUT {
                bail!(behind.stuck_message(&streams));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn streams(&mut self, number: usize) -> anyhow::Result<Vec<(String, v1::Trust)>> {
        let client = self.clients.get_mut(number).context("no such node")?;
        let listed = self
            .runtime
            .block_on(client.list_workers(v1::ListWorkersRequest::default()));
        let workers = listed
            .context("ListWorkers call failed")?
            .into_inner()
            .workers;
        let trust = |worker: v1::Worker| {
            let streams = worker.streams.into_iter();
            streams.map(move |s| {
                // Zero the lag, because it grows even while a stream is stuck, and
                // `wait_applied_on` would take that change for progress.
                let trust = v1::Trust {
                    lag_ms: 0,
                    ..s.trust.unwrap_or_default()
                };
                (worker.worker_id.clone(), trust)
            })
        };
        Ok(workers.into_iter().flat_map(trust).collect())
    }

    /// Runs `work` until Ctrl-C, or until it ends.
    pub(super) fn run_until_ctrl_c(
        &self,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        self.runtime.block_on(async {
            tokio::select! {
                // Poll the signal first, so that its handler is installed before the work begins.
                biased;
                signal = tokio::signal::ctrl_c() => signal.context("cannot wait for Ctrl-C"),
                ended = work => ended,
            }
        })
    }

    /// Returns the results of a cluster, or `None` for a single node.
    pub(super) fn verdict(&mut self) -> anyhow::Result<Option<ClusterVerdict>> {
        let Topology::Cluster(run) = &mut self.topology else {
            return Ok(None);
        };
        if run.different > 0 {
            bail!(
                "{} of {} answers differ between nodes",
                run.different,
                run.compared
            );
        }
        run.shards = self.runtime.block_on(run.processes.wait_equal_digests())?;
        let killed = match (run.killed, run.restarted_at) {
            (Some((node, at)), Some(restarted_at)) => {
                format!(
                    "Node {} was killed at event batch {at} and restarted at {restarted_at}.",
                    node + 1
                )
            }
            _ => bail!("no node was killed: the recording is too short"),
        };
        let nodes = self.clients.len();
        Ok(Some(ClusterVerdict {
            nodes,
            shards: run.shards,
            killed,
            compared: run.compared,
        }))
    }

    /// Stops the node and the engines.
    pub(super) fn shutdown(self) -> anyhow::Result<()> {
        let Self {
            publisher,
            topology,
            clients,
            runtime,
        } = self;
        // Open connections would delay the node's shutdown.
        drop(clients);
        if let Topology::InProcess(running) = topology {
            runtime
                .block_on(running.shutdown())
                .context("the node did not shut down cleanly")?;
        }
        Ok(publisher.stop()?)
    }
}

async fn start_single_node(listen: SocketAddr) -> anyhow::Result<(Topology, Vec<SocketAddr>)> {
    let listener = TcpListener::bind(listen)
        .await
        .with_context(|| format!("cannot listen on {listen}"))?;
    let running = App::start(node_config(listen), listener.into())
        .await
        .context("the node cannot start")?;
    let address = running.local_addr();
    Ok((Topology::InProcess(Box::new(running)), vec![address]))
}

async fn start_cluster(nodes: u16) -> anyhow::Result<(Topology, Vec<SocketAddr>)> {
    let mut processes = Processes::start(nodes)?;
    let numbers = processes.alive();
    for number in &numbers {
        processes.wait_ready(*number).await?;
    }
    let addresses = numbers
        .iter()
        .filter_map(|number| processes.address(*number))
        .collect();
    let run = ClusterRun {
        processes,
        killed: None,
        restarted_at: None,
        compared: 0,
        different: 0,
        shards: 0,
    };
    Ok((Topology::Cluster(Box::new(run)), addresses))
}

/// The answer for one rank of a worker.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MatchSummary<'a> {
    worker_id: &'a str,
    dp_rank: u32,
    matched_blocks: u64,
    matched_tokens: u64,
    doubts: &'a [i32],
}

/// Returns the parts of a response that must be equal on all nodes, which leaves out times and lag.
fn match_summaries(response: &v1::MatchResponse) -> Vec<MatchSummary<'_>> {
    let mut all: Vec<MatchSummary<'_>> = Vec::with_capacity(response.workers.len());
    for worker in &response.workers {
        all.push(MatchSummary {
            worker_id: &worker.worker_id,
            dp_rank: worker.dp_rank,
            matched_blocks: worker.matched_blocks,
            matched_tokens: worker.matched_tokens,
            doubts: &worker.doubts,
        });
    }
    all.sort_unstable();
    all
}

impl ExpectedPosition {
    fn is_reached(&self, streams: &[(String, v1::Trust)]) -> bool {
        self.find(streams).is_some_and(|trust| {
            trust.generation >= self.generation && trust.applied_seq == Some(self.seq)
        })
    }

    fn find<'a>(&self, streams: &'a [(String, v1::Trust)]) -> Option<&'a v1::Trust> {
        streams
            .iter()
            .find(|(worker, _)| *worker == self.worker)
            .map(|(_, trust)| trust)
    }

    fn stuck_message(&self, streams: &[(String, v1::Trust)]) -> String {
        let Self {
            worker,
            generation,
            seq,
        } = self;
        let state = self
            .find(streams)
            .map_or_else(|| "is not registered".to_owned(), describe_position);
        format!(
            "worker {worker} is stuck: batch {seq} of generation {generation} was published, it {state}, \
             and there was no progress for {} s",
            APPLY_TIMEOUT.as_secs()
        )
    }
}

fn describe_position(trust: &v1::Trust) -> String {
    let applied = trust
        .applied_seq
        .map_or("nothing".into(), |seq| format!("batch {seq}"));
    let mut text = format!(
        "has applied {applied} of generation {} and is {}",
        trust.generation,
        show::state(trust)
    );
    if !trust.reason.is_empty() {
        text.push_str(&format!(" ({})", trust.reason));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn streams(generation: u64, applied_seq: Option<u64>) -> Vec<(String, v1::Trust)> {
        vec![(
            "a".into(),
            v1::Trust {
                generation,
                applied_seq,
                state: v1::TrustState::Live.into(),
                ..v1::Trust::default()
            },
        )]
    }

    #[test]
    fn batch_of_an_earlier_generation_does_not_count() {
        let wanted = ExpectedPosition {
            worker: "a".into(),
            generation: 1,
            seq: 4,
        };
        assert!(wanted.is_reached(&streams(1, Some(4))));
        for (generation, applied) in [(0, Some(4)), (1, Some(3)), (1, None)] {
            assert!(
                !wanted.is_reached(&streams(generation, applied)),
                "{generation} {applied:?}"
            );
        }
        let other = ExpectedPosition {
            worker: "b".into(),
            ..wanted
        };
        assert!(!other.is_reached(&streams(1, Some(4))));
    }

    #[test]
    fn complaint_names_the_worker_and_its_applied_batch() {
        let wanted = ExpectedPosition {
            worker: "a".into(),
            generation: 1,
            seq: 4,
        };
        let text = wanted.stuck_message(&streams(0, Some(7)));
        assert!(
            text.contains("worker a is stuck: batch 4 of generation 1 was published"),
            "{text}"
        );
        assert!(
            text.contains("it has applied batch 7 of generation 0 and is live, "),
            "{text}"
        );
    }
}
