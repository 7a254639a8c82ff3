//! The engines registered in the index, and the load that this router has put on each of them.

use kvindex_client::Client;
use kvindex_client::v1::{self, TrustState};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::choose::{Candidate, weighted_tokens};

/// Tenant of the engines. This router only queries for this tenant.
const TENANT: &str = "default";

/// Interval at which the list of workers is refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// How long an unreachable engine is excluded.
const EXCLUSION_TIME: Duration = Duration::from_secs(2);

/// An engine that can serve requests.
#[derive(Debug, Clone)]
pub struct Backend {
    /// The engine's worker id.
    pub worker: String,
    /// The engine's HTTP address, `host:port`.
    pub address: String,
    /// The engine's model.
    pub model: String,
    role: String,
    group: Option<String>,
    ranks: usize,
    load: Arc<Load>,
}

/// The load that this router has put on an engine.
#[derive(Debug, Default)]
struct Load {
    queued: AtomicU64,
    running: AtomicU64,
    /// Value of [`Fleet::request_count`] when the engine was last chosen.
    last_chosen: AtomicU64,
    request_count: Arc<AtomicU64>,
    excluded_until: Mutex<Option<Instant>>,
}

/// The list of engines, refreshed from the index.
#[derive(Debug)]
pub struct Fleet {
    client: Client,
    backends: RwLock<Vec<Backend>>,
    /// Number of requests sent.
    request_count: Arc<AtomicU64>,
}

/// A request's share of an engine's load. Released when dropped.
#[derive(Debug)]
pub(crate) struct LoadGuard {
    load: Arc<Load>,
    queued: u64,
}

impl LoadGuard {
    /// Removes the prompt from the queue: the first byte of the answer has arrived.
    pub(crate) fn mark_prefilled(&mut self) {
        self.load.queued.fetch_sub(std::mem::take(&mut self.queued), Ordering::Relaxed);
    }
}

impl Drop for LoadGuard {
    fn drop(&mut self) {
        self.mark_prefilled();
        self.load.running.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Backend {
    /// Adds a request to the engine's load, with `tokens` prompt tokens to compute.
    pub(crate) fn add_request(&self, tokens: u64) -> LoadGuard {
        self.load.queued.fetch_add(tokens, Ordering::Relaxed);
        self.load.running.fetch_add(1, Ordering::Relaxed);
        self.load
            .last_chosen
            .store(self.load.request_count.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        LoadGuard { load: Arc::clone(&self.load), queued: tokens }
    }

    /// Returns the same engine with another address.
    pub(crate) fn with_address(&self, address: &str) -> Self {
        Self { address: address.to_owned(), ..self.clone() }
    }

    /// Excludes the engine for a while, because it could not be reached.
    pub(crate) fn exclude(&self) {
        *self.load.excluded_until.lock() = Some(Instant::now() + EXCLUSION_TIME);
    }

    fn is_excluded(&self) -> bool {
        self.load.excluded_until.lock().is_some_and(|until| Instant::now() < until)
    }

    /// Returns true if requests must name a data-parallel rank.
    pub(crate) fn has_ranks(&self) -> bool {
        self.ranks > 1
    }
}

/// The match of one prompt on one worker: its best data-parallel rank.
#[derive(Debug, Clone, Default)]
pub(crate) struct BestMatch {
    pub(crate) tokens: u64,
    pub(crate) row: v1::WorkerMatch,
}

/// Returns the best rank of each worker.
pub(crate) fn best_matches(rows: Vec<v1::WorkerMatch>) -> HashMap<String, BestMatch> {
    let mut best: HashMap<String, BestMatch> = HashMap::new();
    for row in rows {
        let is_suspect = row.trust.as_ref().is_some_and(|trust| trust.state() == TrustState::Suspect);
        let tokens = weighted_tokens(row.matched_tokens, is_suspect);
        let matched = best.get(&row.worker_id);
        if matched.is_none_or(|matched| tokens > matched.tokens) {
            best.insert(row.worker_id.clone(), BestMatch { tokens, row });
        }
    }
    best
}

impl Fleet {
    pub(crate) fn new(client: Client) -> Arc<Self> {
        Arc::new(Self { client, backends: RwLock::default(), request_count: Arc::default() })
    }

    /// Refreshes the list periodically, without end. A failed refresh keeps the last list.
    pub(crate) async fn refresh_loop(self: Arc<Self>) {
        loop {
            self.refresh().await;
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }

    /// Refreshes the list of engines. Keeps the last one if the index does not answer.
    pub async fn refresh(&self) {
        let Ok(listed) = self
            .client
            .list_workers(v1::ListWorkersRequest { tenant: Some(TENANT.into()), model: None })
            .await
        else {
            return;
        };
        let mut backends = self.backends.write();
        let loads: HashMap<String, Arc<Load>> =
            backends.iter().map(|engine| (engine.worker.clone(), Arc::clone(&engine.load))).collect();
        let serving = listed.workers.into_iter().filter_map(|worker| {
            let load = loads.get(&worker.worker_id).cloned();
            let new = || Arc::new(Load { request_count: Arc::clone(&self.request_count), ..Load::default() });
            Some(Backend {
                address: worker.address?,
                model: worker.model,
                role: worker.role.unwrap_or_default(),
                group: worker.pd_group,
                ranks: worker.streams.len(),
                worker: worker.worker_id,
                load: load.unwrap_or_else(new),
            })
        });
        *backends = serving.collect();
    }

    /// Returns all known engines.
    #[must_use]
    pub fn all(&self) -> Vec<Backend> {
        self.backends.read().clone()
    }

    /// Returns the reachable engines of a model, least recently chosen first.
    pub(crate) fn of_model(&self, model: &str) -> Vec<Backend> {
        let backends = self.backends.read();
        let mut engines: Vec<Backend> =
            backends.iter().filter(|engine| engine.model == model).cloned().collect();
        // If all engines are excluded, try them anyway.
        if engines.iter().any(|engine| !engine.is_excluded()) {
            engines.retain(|engine| !engine.is_excluded());
        }
        engines.sort_by_key(|engine| engine.load.last_chosen.load(Ordering::Relaxed));
        engines
    }
}

/// Combines engines, their load and their matches into candidates.
pub(crate) fn candidates(engines: &[Backend], matched: &HashMap<String, BestMatch>) -> Vec<Candidate> {
    let candidate = |engine: &Backend| Candidate {
        worker: engine.worker.clone(),
        role: engine.role.clone(),
        group: engine.group.clone(),
        cached: matched.get(&engine.worker).map_or(0, |matched| matched.tokens),
        queued: engine.load.queued.load(Ordering::Relaxed),
        running: engine.load.running.load(Ordering::Relaxed),
    };
    engines.iter().map(candidate).collect()
}
