//! The engines that can serve requests, and their load. Engines are the workers of the index or, for a picker, the
//! endpoints of an `InferencePool` with the workers that belong to them.

use futures_util::future::join_all;
use kvindex_client::{Client, v1};
use kvindex_server::net::HostPort;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::address::{AddressForm, AddressTable};
use crate::choose::{Candidate, DECODE_COST, EngineRole, OtherLoad, next_mean_tokens};
use crate::forward::Forwarder;
use crate::workers::WorkerList;

/// Interval at which the list of workers is refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Path that shows whether the engine of a lost worker still runs. Unlike SGLang's `/health`, it computes nothing.
const CHECK_PATH: &str = "/v1/models";
/// Time limit of that check, and maximum size of its response.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CHECK_BYTES: usize = 8 << 20;

/// How long an unreachable engine is excluded.
const EXCLUSION_TIME: Duration = Duration::from_secs(2);

/// Time that a slow engine needs for a prompt token.
const PREFILL_TIME: Duration = Duration::from_micros(200);

/// An engine that can serve requests.
#[derive(Debug, Clone)]
pub struct Backend {
    /// The engine's worker id; empty if the index does not know it.
    pub worker: String,
    /// The engine's HTTP address, `host:port`.
    pub address: String,
    /// The engine's model; empty if the index does not know it.
    pub model: String,
    pub(crate) role: EngineRole,
    group: Option<String>,
    /// The data-parallel ranks behind the address.
    ranks: Vec<u32>,
    /// Whether the index can learn from reports of cache hits, for all these ranks.
    pub(crate) accepts_reports: bool,
    load: Arc<Mutex<Load>>,
    /// Average prompt tokens to compute for a request, over the whole fleet.
    mean_tokens: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
struct Load {
    /// The requests that this process has sent.
    requests: BTreeMap<u64, OwnRequest>,
    /// Whether the last scrape could not connect.
    is_down: bool,
    /// From the engine's metrics.
    waiting: u64,
    other: OtherLoad,
    last_chosen: Option<Instant>,
    excluded_until: Option<Instant>,
}

#[derive(Debug)]
struct OwnRequest {
    rank: Option<u32>,
    /// Prompt tokens that are not computed yet.
    queued: u64,
    /// For a response that is not streamed: when the prompt is computed, unless it has to wait.
    prefilled_at: Option<Instant>,
}

/// A ready pod of an `InferencePool`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PoolPod {
    pub(crate) uid: String,
    pub(crate) ip: IpAddr,
    /// The pool's target ports, in ascending order.
    pub(crate) ports: Vec<u16>,
    pub(crate) role: Option<String>,
    pub(crate) group: Option<String>,
}

/// The list of engines.
#[derive(Debug)]
pub struct Fleet {
    client: Client,
    form: AddressForm,
    state: RwLock<FleetState>,
}

#[derive(Debug, Default)]
struct FleetState {
    workers: WorkerList,
    addresses: Arc<AddressTable>,
    /// `None` if every worker with an address is an engine.
    pods: Option<Vec<PoolPod>>,
    backends: Vec<Arc<Backend>>,
    mean_tokens: Arc<AtomicU64>,
}

/// A request's share of an engine's load. Released when dropped.
#[derive(Debug)]
pub(crate) struct LoadGuard {
    load: Arc<Mutex<Load>>,
    id: u64,
}

impl LoadGuard {
    /// Removes the prompt from the queue: the first byte of the answer has arrived.
    pub(crate) fn mark_prefilled(&mut self) {
        self.load.lock().requests.entry(self.id).and_modify(|request| request.queued = 0);
    }

    /// Estimates the end of the prefill, for a response whose first byte comes only at its end.
    pub(crate) fn estimate_prefill(&mut self) {
        if let Some(request) = self.load.lock().requests.get_mut(&self.id) {
            request.prefilled_at = Some(Instant::now() + PREFILL_TIME * request.queued as u32);
        }
    }
}

impl Drop for LoadGuard {
    fn drop(&mut self) {
        self.load.lock().requests.remove(&self.id);
    }
}

impl Backend {
    /// Adds a request to the engine's load, with `tokens` prompt tokens to compute.
    pub(crate) fn add_request(&self, tokens: u64, rank: Option<u32>) -> LoadGuard {
        let mut load = self.load.lock();
        let id = load.requests.last_key_value().map_or(0, |(last, _)| last + 1);
        load.requests.insert(id, OwnRequest { rank, queued: tokens, prefilled_at: None });
        load.last_chosen = Some(Instant::now());
        LoadGuard { load: Arc::clone(&self.load), id }
    }

    /// Records that the engine has accepted a request with `tokens` prompt tokens to compute.
    pub(crate) fn record_accepted(&self, tokens: u64) {
        if tokens > 0 {
            let mean = next_mean_tokens(self.mean_tokens.load(Ordering::Relaxed), tokens);
            self.mean_tokens.store(mean, Ordering::Relaxed);
        }
    }

    /// Records the numbers of requests in the engine's metrics.
    pub(crate) fn set_reported_load(&self, waiting: u64, running: u64) {
        let mut load = self.load.lock();
        (load.waiting, load.is_down) = (waiting, false);
        let is_prefilled = |request: &&mut OwnRequest| {
            waiting == 0 && request.prefilled_at.is_some_and(|at| at < Instant::now())
        };
        load.requests.values_mut().filter(is_prefilled).for_each(|request| request.queued = 0);
        load.other = OtherLoad::new(
            waiting,
            running,
            load.requests.len() as u64,
            self.mean_tokens.load(Ordering::Relaxed),
        );
    }

    /// Records that the engine accepts no connections, until it reports its load again.
    pub(crate) fn set_down(&self) {
        self.load.lock().is_down = true;
    }

    pub(crate) fn is_down(&self) -> bool {
        self.load.lock().is_down
    }

    /// Returns the cost of the requests that this process has directed to one rank, in tokens.
    pub(crate) fn rank_cost(&self, rank: u32) -> u64 {
        let load = self.load.lock();
        load.requests
            .values()
            .filter(|request| request.rank == Some(rank))
            .map(|request| request.queued + DECODE_COST)
            .sum()
    }

    /// Returns the number of requests that this process has sent and that have not ended.
    pub(crate) fn own_requests(&self) -> u64 {
        self.load.lock().requests.len() as u64
    }

    /// Returns the number of waiting requests in the engine's metrics.
    pub(crate) fn waiting_requests(&self) -> u64 {
        self.load.lock().waiting
    }

    pub(crate) fn candidate(&self, cached: u64) -> Candidate {
        let load = self.load.lock();
        let (queued, running) = (
            load.requests.values().map(|request| request.queued).sum::<u64>() + load.other.queued,
            load.requests.len() as u64 + load.other.running,
        );
        Candidate { role: self.role, group: self.group.clone(), cached, queued, running }
    }

    /// Returns the same engine with another address.
    pub(crate) fn with_address(&self, address: &HostPort) -> Self {
        Self { address: address.to_string(), ..self.clone() }
    }

    /// Excludes the engine from this process's own calls for a while, because it did not answer.
    pub(crate) fn exclude(&self) {
        self.load.lock().excluded_until = Some(Instant::now() + EXCLUSION_TIME);
    }

    pub(crate) fn is_excluded(&self) -> bool {
        self.load.lock().excluded_until.is_some_and(|until| Instant::now() < until)
    }

    /// Returns true if the address leads to several data-parallel ranks.
    pub(crate) fn has_ranks(&self) -> bool {
        self.ranks.len() > 1
    }

    pub(crate) fn serves_rank(&self, rank: u32) -> bool {
        self.ranks.is_empty() || self.ranks.contains(&rank)
    }
}

impl Fleet {
    pub(crate) fn new(client: Client, form: AddressForm) -> Arc<Self> {
        Arc::new(Self { client, form, state: RwLock::default() })
    }

    /// Refreshes the list periodically, without end. Calls `on_refresh` after each success.
    pub(crate) async fn refresh_loop(self: Arc<Self>, on_refresh: impl Fn()) {
        let (forward, mut was_ok) = (Forwarder::new(CHECK_TIMEOUT), true);
        loop {
            let result = self.refresh().await;
            match (std::mem::replace(&mut was_ok, result.is_ok()), result) {
                (_, Ok(())) => on_refresh(),
                (true, Err(error)) => {
                    tracing::warn!(%error, "cannot list the index's workers; keeping the last list");
                }
                (false, Err(_)) => {}
            }
            self.check_lost_workers(&forward).await;
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }

    /// Reads the workers of the client's default tenant.
    ///
    /// # Errors
    /// If the index does not answer. The last list stays in use.
    pub async fn refresh(&self) -> Result<(), kvindex_client::CallError> {
        let listed = self
            .client
            .list_workers(v1::ListWorkersRequest { tenant: Some(String::new()), model: None })
            .await?;
        let (known, registered) = {
            let state = self.state.read();
            let workers = listed.workers.iter().chain(state.workers.all());
            let registered: HashSet<_> = workers.filter_map(|worker| worker.address.clone()).collect();
            (Arc::clone(&state.addresses), Vec::from_iter(registered))
        };
        let addresses = known.updated(registered, self.form).await;
        let mut state = self.state.write();
        state.addresses = Arc::new(addresses);
        state.workers.update(listed);
        state.update_backends();
        Ok(())
    }

    /// Checks the engines of the workers that the index has lost. Drops those that have stopped.
    async fn check_lost_workers(&self, forward: &Forwarder) {
        let lost: HashSet<_> =
            self.state.read().workers.lost().map(|worker| worker.worker_id.clone()).collect();
        if lost.is_empty() {
            return;
        }
        let check = |engine: Arc<Backend>| async move {
            let (status, _) = forward.get(&engine, CHECK_PATH, MAX_CHECK_BYTES).await?;
            (!status.is_server_error()).then(|| engine.worker.clone())
        };
        let checks = self.all().into_iter().filter(|engine| lost.contains(&engine.worker)).map(check);
        let answering = join_all(checks).await.into_iter().flatten().collect();
        let mut state = self.state.write();
        state.workers.record_check(&answering);
        state.update_backends();
    }

    /// Limits the engines to the endpoints of these pods.
    pub(crate) fn set_pods(&self, pods: Vec<PoolPod>) {
        let mut state = self.state.write();
        state.pods = Some(pods);
        state.update_backends();
    }

    /// Returns all engines, least recently chosen first.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Backend>> {
        let mut engines = self.state.read().backends.clone();
        engines.sort_by_cached_key(|engine| engine.load.lock().last_chosen);
        engines
    }

    /// Returns the reachable engines of a model, least recently chosen first.
    pub(crate) fn of_model(&self, model: &str) -> Vec<Arc<Backend>> {
        let engines = self.all().into_iter().filter(|engine| engine.model == model);
        let (excluded, reachable): (Vec<_>, _) = engines.partition(|engine| engine.is_excluded());
        // If all engines are excluded, try them anyway.
        if reachable.is_empty() { excluded } else { reachable }
    }
}

impl FleetState {
    fn update_backends(&mut self) {
        let loads: HashMap<&str, _> =
            self.backends.iter().map(|engine| (&*engine.address, &engine.load)).collect();
        let backend =
            |address: String, worker: &v1::Worker, streams: &[v1::WorkerStream], pod: Option<&PoolPod>| {
                Arc::new(Backend {
                    worker: worker.worker_id.clone(),
                    model: worker.model.clone(),
                    role: match pod.and_then(|pod| pod.role.as_deref()).or(worker.role.as_deref()) {
                        Some("prefill" | "encode-prefill") => EngineRole::Prefill,
                        Some("decode") => EngineRole::Decode,
                        _ => EngineRole::Aggregate,
                    },
                    group: pod.and_then(|pod| pod.group.clone()).or_else(|| worker.pd_group.clone()),
                    ranks: streams.iter().map(|stream| stream.dp_rank).collect(),
                    accepts_reports: !streams.is_empty()
                        && streams.iter().all(|stream| stream.accepts_reports),
                    load: loads.get(&*address).map_or_else(Arc::default, |load| Arc::clone(load)),
                    mean_tokens: Arc::clone(&self.mean_tokens),
                    address,
                })
            };
        let Some(pods) = &self.pods else {
            let backends = self.workers.all().filter_map(|worker| {
                let address = self.addresses.get(worker.address.as_ref()?)?;
                Some(backend(address.to_string(), worker, &worker.streams, None))
            });
            self.backends = backends.collect();
            return;
        };
        let mut by_address_or_pod: HashMap<&str, &v1::Worker> = HashMap::new();
        for worker in self.workers.all() {
            let keys = worker.address.iter().chain(worker.pod.as_ref().map(|pod| &pod.uid));
            by_address_or_pod.extend(keys.map(|key| (key.as_str(), worker)));
        }
        let (unknown, mut backends) = (v1::Worker::default(), Vec::new());
        for pod in pods.iter().filter(|pod| pod.role.as_deref() != Some("encode")) {
            let addresses: Vec<String> =
                pod.ports.iter().map(|port| SocketAddr::new(pod.ip, *port).to_string()).collect();
            // A sidecar may serve the pool's ports, so the worker's own address may be another one.
            let of_pod =
                addresses.iter().chain([&pod.uid]).find_map(|key| by_address_or_pod.get(key.as_str()));
            for (i, address) in addresses.iter().enumerate() {
                let (worker, streams) = match (of_pod, by_address_or_pod.get(address.as_str())) {
                    // One port for each rank.
                    (Some(worker), _) if worker.streams.len() == addresses.len() => {
                        (*worker, &worker.streams[i..=i])
                    }
                    (Some(worker), _) if addresses.len() == 1 => (*worker, &worker.streams[..]),
                    (_, Some(worker)) => (*worker, &worker.streams[..]),
                    _ => (&unknown, &[][..]),
                };
                backends.push(backend(address.clone(), worker, streams, Some(pod)));
            }
        }
        self.backends = backends;
    }
}
