//! The engines registered in the index, and the load that this router has put on each of them.

use kvindex_client::Client;
use kvindex_client::v1::{self, TrustState};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::choose::{Candidate, believed};

/// Tenant of the engines. This router only queries for this tenant.
const TENANT: &str = "default";

/// Interval at which the list of workers is refreshed.
const REFRESH: Duration = Duration::from_secs(1);

/// How long an unreachable engine is excluded.
const ASIDE: Duration = Duration::from_secs(2);

/// An engine that can serve requests.
#[derive(Debug, Clone)]
pub struct Known {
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
    /// Value of [`Fleet::turn`] when the engine was last chosen.
    last: AtomicU64,
    turn: Arc<AtomicU64>,
    aside_until: Mutex<Option<Instant>>,
}

/// The list of engines, refreshed from the index.
#[derive(Debug)]
pub struct Fleet {
    client: Client,
    known: RwLock<Vec<Known>>,
    /// Number of requests sent.
    turn: Arc<AtomicU64>,
}

/// A request's share of an engine's load. Released when dropped.
#[derive(Debug)]
pub(crate) struct LoadGuard {
    load: Arc<Load>,
    queued: u64,
}

impl LoadGuard {
    /// Removes the prompt from the queue: the first byte of the answer has arrived.
    pub(crate) fn is_computed(&mut self) {
        self.load.queued.fetch_sub(std::mem::take(&mut self.queued), Ordering::Relaxed);
    }
}

impl Drop for LoadGuard {
    fn drop(&mut self) {
        self.is_computed();
        self.load.running.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Known {
    /// Adds a request to the engine's load, with `tokens` prompt tokens to compute.
    pub(crate) fn enter(&self, tokens: u64) -> LoadGuard {
        self.load.queued.fetch_add(tokens, Ordering::Relaxed);
        self.load.running.fetch_add(1, Ordering::Relaxed);
        self.load.last.store(self.load.turn.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        LoadGuard { load: Arc::clone(&self.load), queued: tokens }
    }

    /// Returns the same engine with another address.
    pub(crate) fn at(&self, address: &str) -> Self {
        Self { address: address.to_owned(), ..self.clone() }
    }

    /// Excludes the engine for a while, because it could not be reached.
    pub(crate) fn exclude(&self) {
        *self.load.aside_until.lock() = Some(Instant::now() + ASIDE);
    }

    fn is_excluded(&self) -> bool {
        self.load.aside_until.lock().is_some_and(|until| Instant::now() < until)
    }

    /// Returns true if requests must name a data-parallel rank.
    pub(crate) fn has_ranks(&self) -> bool {
        self.ranks > 1
    }
}

/// The match of one prompt on one worker: its best data-parallel rank.
#[derive(Debug, Clone, Default)]
pub(crate) struct Held {
    pub(crate) tokens: u64,
    pub(crate) row: v1::WorkerMatch,
}

/// Returns the best rank of each worker.
pub(crate) fn held_by_worker(rows: Vec<v1::WorkerMatch>) -> HashMap<String, Held> {
    let mut best: HashMap<String, Held> = HashMap::new();
    for row in rows {
        let is_suspect = row.trust.as_ref().is_some_and(|trust| trust.state() == TrustState::Suspect);
        let tokens = believed(row.matched_tokens, is_suspect);
        let held = best.get(&row.worker_id);
        if held.is_none_or(|held| tokens > held.tokens) {
            best.insert(row.worker_id.clone(), Held { tokens, row });
        }
    }
    best
}

impl Fleet {
    pub(crate) fn new(client: Client) -> Arc<Self> {
        Arc::new(Self { client, known: RwLock::default(), turn: Arc::default() })
    }

    /// Refreshes the list periodically, without end. A failed refresh keeps the last list.
    pub(crate) async fn follow(self: Arc<Self>) {
        loop {
            self.refresh().await;
            tokio::time::sleep(REFRESH).await;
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
        let mut known = self.known.write();
        let loads: HashMap<String, Arc<Load>> =
            known.iter().map(|engine| (engine.worker.clone(), Arc::clone(&engine.load))).collect();
        let serving = listed.workers.into_iter().filter_map(|worker| {
            let load = loads.get(&worker.worker_id).cloned();
            let new = || Arc::new(Load { turn: Arc::clone(&self.turn), ..Load::default() });
            Some(Known {
                address: worker.address?,
                model: worker.model,
                role: worker.role.unwrap_or_default(),
                group: worker.pd_group,
                ranks: worker.streams.len(),
                worker: worker.worker_id,
                load: load.unwrap_or_else(new),
            })
        });
        *known = serving.collect();
    }

    /// Returns all known engines.
    #[must_use]
    pub fn all(&self) -> Vec<Known> {
        self.known.read().clone()
    }

    /// Returns the reachable engines of a model, least recently chosen first.
    pub(crate) fn of_model(&self, model: &str) -> Vec<Known> {
        let known = self.known.read();
        let mut engines: Vec<Known> = known.iter().filter(|engine| engine.model == model).cloned().collect();
        // If all engines are excluded, try them anyway.
        if engines.iter().any(|engine| !engine.is_excluded()) {
            engines.retain(|engine| !engine.is_excluded());
        }
        engines.sort_by_key(|engine| engine.load.last.load(Ordering::Relaxed));
        engines
    }
}

/// Combines engines, their load and their matches into candidates.
pub(crate) fn candidates(engines: &[Known], held: &HashMap<String, Held>) -> Vec<Candidate> {
    let candidate = |engine: &Known| Candidate {
        worker: engine.worker.clone(),
        role: engine.role.clone(),
        group: engine.group.clone(),
        held: held.get(&engine.worker).map_or(0, |held| held.tokens),
        queued: engine.load.queued.load(Ordering::Relaxed),
        running: engine.load.running.load(Ordering::Relaxed),
    };
    engines.iter().map(candidate).collect()
}
