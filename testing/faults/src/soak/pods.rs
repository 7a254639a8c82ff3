//! Engine pods that come and go under discovery, as on an autoscaled site. They have no replay
//! socket, and get traffic as soon as their server answers, which is before discovery has asked
//! them for their version. No batch is lost, so each pod must be `live` with all its blocks.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use kubefake::{Fake, Key, Resource};
use kvindex_client::v1;
use kvindex_client::v1::query_service_client::QueryServiceClient;
use kvindex_faults::cluster::Channel;
use kvindex_testkit::engine::{Event, Json, ScriptedEngine};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::RunFlag;

const NAMESPACE: &str = "soak";
const MODEL: &str = "autoscaled";
const VERSION: &str = "0.35.0";
const BLOCK_SIZE: u32 = 16;
/// Time between two batches of a busy engine.
const STEP: Duration = Duration::from_millis(30);
/// Batches of a pod after the nodes know its version.
const LATER_BATCHES: u32 = 30;
/// Time limit for each step of a pod's life.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(100);

/// Starts an API server, and writes the kubeconfig that leads nodes to it.
pub(crate) async fn start_api_server(kubeconfig: &Path) -> anyhow::Result<Arc<Fake>> {
    let fake = Fake::start(([127, 0, 0, 1], 0).into()).await?;
    fake.write_kubeconfig(kubeconfig, NAMESPACE, None)?;
    Ok(Arc::new(fake))
}

/// Results of the pods.
#[derive(Debug, Default)]
pub(crate) struct PodResults {
    lives: u64,
    /// One line for each pod and node at which the stream was not `live` or lacked blocks.
    faults: Vec<String>,
}

impl PodResults {
    pub(crate) fn add(&mut self, other: Self) {
        self.lives += other.lives;
        self.faults.extend(other.faults);
    }

    pub(crate) fn is_good(&self) -> bool {
        self.lives > 0 && self.faults.is_empty()
    }

    pub(crate) fn text(&self) -> String {
        let mut lines = vec![format!(
            "pods: {} lifetimes; {} streams were not live, or lacked blocks",
            self.lives,
            self.faults.len()
        )];
        lines.extend(self.faults.iter().take(5).cloned());
        lines.join("\n")
    }
}

/// Runs one pod after the other.
pub(crate) struct PodSlot {
    pub(crate) number: usize,
    pub(crate) api_server: Arc<Fake>,
    pub(crate) nodes: Vec<Channel>,
}

impl PodSlot {
    /// Runs pods until the end of the test. The last life is completed.
    pub(crate) async fn run_pods(self, going: RunFlag) -> anyhow::Result<PodResults> {
        let mut results = PodResults::default();
        while going.is_set() {
            let name = format!("pod-{}-{}", self.number, results.lives);
            let faults = self.run_pod(&name).await.with_context(|| name.clone())?;
            results.faults.extend(faults);
            results.lives += 1;
        }
        Ok(results)
    }

    async fn run_pod(&self, name: &str) -> anyhow::Result<Vec<String>> {
        let engine = ScriptedEngine::without_routes();
        let key = Key::new(Resource::Pods, NAMESPACE, name);
        self.api_server.run(&key, &manifest(&engine, "False"));
        // A real engine binds its event port long before it has loaded its model.
        let is_connected = |worker: &v1::Worker| trust(worker).reason.starts_with("connected");
        self.wait_for(name, is_connected)
            .await
            .context("no connection")?;

        let card = json!({"id": MODEL, "owned_by": "vllm", "parent": null});
        engine.answer("/v1/models", Json(json!({"data": [card]})));
        engine.answer("/version", Json(json!({"version": VERSION})));
        self.api_server.run(&key, &manifest(&engine, "True"));
        let has_version = |worker: &v1::Worker| worker.engine_version() == VERSION;
        let traffic = async {
            loop {
                store_next_block(&engine);
                sleep(STEP).await;
            }
        };
        let until_described = async {
            let described = self.wait_for(name, has_version).await;
            sleep(STEP * LATER_BATCHES).await;
            described.context("no version")
        };
        tokio::select! {
            biased;
            () = traffic => {}
            described = until_described => drop(described?),
        }

        let last = engine.events().last_seq();
        let has_last_batch = |worker: &v1::Worker| trust(worker).applied_seq == last;
        self.wait_for(name, has_last_batch)
            .await
            .context("batches are missing")?;
        let blocks = last.map_or(0, |last| last + 1);
        let faults = self.check(name, blocks).await?;
        anyhow::ensure!(self.api_server.delete(&key, 0), "the pod is already gone");
        Ok(faults)
    }

    /// Returns a line for each node at which the pod's stream lacks blocks, or does not become
    /// `live`. On a busy machine, a node can be behind or cut off for a moment.
    async fn check(&self, name: &str, blocks: u64) -> anyhow::Result<Vec<String>> {
        let has_verdict = |worker: &v1::Worker| {
            let trust = trust(worker);
            trust.state() == v1::TrustState::Live || trust.reason.contains("earlier batches")
        };
        let workers = self.wait_for(name, has_verdict).await.context("not live")?;
        let mut faults = Vec::new();
        for (number, worker) in workers.iter().enumerate() {
            let trust = trust(worker);
            let held: u64 = worker.streams.iter().map(|stream| stream.blocks).sum();
            if trust.state() != v1::TrustState::Live || held != blocks {
                let node = number + 1;
                faults.push(format!(
                    "{name} at node {node}: {held} of {blocks} blocks; {}",
                    trust.reason
                ));
            }
        }
        Ok(faults)
    }

    /// Waits until the pod's worker meets a condition at each node, and returns it for each.
    async fn wait_for(
        &self,
        name: &str,
        condition: impl Fn(&v1::Worker) -> bool,
    ) -> anyhow::Result<Vec<v1::Worker>> {
        let began = Instant::now();
        let mut workers = Vec::new();
        for node in &self.nodes {
            loop {
                match find_worker(node, name).await {
                    Some(worker) if condition(&worker) => break workers.push(worker),
                    last if began.elapsed() > STEP_TIMEOUT => anyhow::bail!("last seen: {last:?}"),
                    _ => sleep(POLL).await,
                }
            }
        }
        Ok(workers)
    }
}

/// Returns `None` also if the node refuses the call, as it may under overload.
async fn find_worker(node: &Channel, pod: &str) -> Option<v1::Worker> {
    let request = v1::ListWorkersRequest {
        model: Some(MODEL.into()),
        ..Default::default()
    };
    let listed = QueryServiceClient::new(node.clone())
        .list_workers(request)
        .await;
    let mut workers = listed.ok()?.into_inner().workers.into_iter();
    workers.find(|worker| worker.worker_id.split('.').nth(1) == Some(pod))
}

fn trust(worker: &v1::Worker) -> v1::Trust {
    let stream = worker.streams.first();
    stream
        .and_then(|stream| stream.trust.clone())
        .unwrap_or_default()
}

/// Publishes a batch that extends the engine's one prompt by a block.
fn store_next_block(engine: &ScriptedEngine) {
    let stored = engine.events().last_seq().map_or(0, |last| last + 1);
    let tokens = vec![stored as u32; BLOCK_SIZE as usize];
    let block = Event::stored(&[stored + 1], &tokens);
    let event = if stored == 0 {
        block
    } else {
        block.after(stored)
    };
    engine.events().publish(&[event]);
}

fn manifest(engine: &ScriptedEngine, ready: &str) -> Value {
    let endpoint = format!("tcp://*:{}", engine.events().port());
    let events = json!({"enable_kv_cache_events": true, "publisher": "zmq", "endpoint": endpoint});
    let port = engine.address().port();
    let command = format!("vllm serve {MODEL} --port {port} --kv-events-config '{events}'");
    json!({
        "metadata": {"labels": {"app": "vllm"}},
        "spec": {"containers": [{"name": "engine", "command": ["bash", "-c", command]}]},
        "status": {
            "podIP": "127.0.0.1",
            "conditions": [{"type": "Ready", "status": ready}],
            "containerStatuses": [{"name": "engine", "restartCount": 0}],
        },
    })
}
