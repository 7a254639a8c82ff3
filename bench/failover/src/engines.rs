//! Plays a load's engines over ZeroMQ and tracks the progress of the nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use kvindex_emulator::recording::{Pace, Publisher, PublisherOptions, Recording};
use kvindex_faults::cluster::{Channel, Cluster};
use kvindex_faults::progress;
use kvindex_proto::v1;
use kvindex_proto::v1::ingest_service_client::IngestServiceClient;

/// Timeout for subscribing to all engines, and for applying all events.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Polling interval of a node's progress. Not shorter, because polling uses the node's CPU time.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Engines that play a load.
pub(crate) struct Engines {
    publisher: Arc<Publisher>,
}

impl Engines {
    /// Opens the engines' sockets for `nodes` subscribers.
    pub(crate) fn start(recording: Recording, pace: Pace, nodes: usize) -> anyhow::Result<Self> {
        let options = PublisherOptions {
            pace,
            subscribers: nodes,
            ..PublisherOptions::default()
        };
        let publisher = Publisher::start(recording, options)?;
        Ok(Self {
            publisher: Arc::new(publisher),
        })
    }

    /// Registers the engines through one node.
    pub(crate) async fn register(&self, node: Channel) -> anyhow::Result<()> {
        let mut client = IngestServiceClient::new(node);
        let header = &self.publisher.recording().header;
        for engine in self.publisher.endpoints() {
            let stream = v1::StreamSource {
                dp_rank: engine.dp_rank,
                endpoint: engine.publish.clone(),
                replay_endpoint: engine.replay.clone(),
                topic: engine.topic.clone(),
                snapshot_endpoint: String::new(),
            };
            let request = v1::RegisterRequest {
                worker_id: engine.name.clone(),
                model: "bench".into(),
                engine: v1::EngineKind::Vllm.into(),
                engine_version: Some(header.version.to_string()),
                streams: vec![stream],
                ..v1::RegisterRequest::default()
            };
            client
                .register(request)
                .await
                .with_context(|| format!("cannot register {}", engine.name))?;
        }
        Ok(())
    }

    /// Waits until every engine has all its subscribers.
    pub(crate) async fn until_subscribed(&self) -> anyhow::Result<()> {
        let publisher = Arc::clone(&self.publisher);
        let heard =
            tokio::task::spawn_blocking(move || publisher.wait_for_subscribers(TIMEOUT)).await?;
        ensure!(heard, "not all nodes subscribed to all engines");
        Ok(())
    }

    /// Publishes all events.
    pub(crate) async fn play(&self) -> anyhow::Result<()> {
        let publisher = Arc::clone(&self.publisher);
        tokio::task::spawn_blocking(move || publisher.play_until(usize::MAX)).await??;
        Ok(())
    }

    /// Waits until these nodes have applied all events.
    pub(crate) async fn until_applied(
        &self,
        cluster: &Cluster,
        nodes: impl IntoIterator<Item = usize>,
    ) -> anyhow::Result<()> {
        let recording = self.publisher.recording();
        let mut last: BTreeMap<&str, u64> = BTreeMap::new();
        for record in &recording.records {
            let engine = recording
                .header
                .engines
                .get(record.engine as usize)
                .context("a record refers to an unknown engine")?;
            last.insert(&engine.name, record.seq);
        }
        let started = Instant::now();
        for number in nodes {
            let channel = cluster.channel(number)?;
            // Retry if the node is too busy to answer in time.
            while !progress::applied(&channel).await.is_ok_and(|now| {
                let has = |(worker, seq): (&&str, &u64)| {
                    now.get(*worker).is_some_and(|(_, at)| *at >= Some(*seq))
                };
                last.iter().all(has)
            }) {
                if started.elapsed() > TIMEOUT {
                    bail!(
                        "node {} has not applied everything after {} s",
                        number + 1,
                        TIMEOUT.as_secs()
                    );
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

impl Drop for Engines {
    fn drop(&mut self) {
        // Also ends a thread that is still playing.
        self.publisher.halt();
    }
}
