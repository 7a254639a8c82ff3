//! Pools: Mooncake stores that the engines of a model share. A pool is not part of the index,
//! because its master (the metadata server) does not announce evictions. A query computes the keys
//! of its prompt and looks them up at the master.
//!
//! Following the master's events would keep evicted blocks forever. Listing all keys periodically
//! costs the master too much time and memory, and is outdated between two lists. A lookup of given
//! keys is cheap, and takes no lease on them.
//!
//! A key contains the engine's full digest, of which events have only 64 bits, so the node must
//! compute the engine's hashes. A wrong seed then looks like an empty pool. Three things limit that
//! risk:
//!
//! - The result has its own fields, and never changes a worker's `matched_tokens` or trust state.
//! - A pool is `unproven` until a key of the configured form is found.
//! - `kvindex pool check` derives the right settings from the master's keys (`check.rs`).
//!
//! A query waits for the master only for the pool's `timeout`, and holds no turn meanwhile. A
//! missing answer is `unknown`, not 0. Once a probe has failed, queries do not wait.
//!
//! This file tracks the state of each pool. `lookup.rs` answers queries.

mod check;
mod hashes;
mod lookup;
mod master;

use kvindex_core::Query;
use kvindex_kubernetes::DiscoveryConfig;
use kvindex_net::{ConnectionBudget, Tasks};
use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Semaphore;

use crate::config::{Config, KeyTemplates, PoolConfig};
pub use check::{CheckError, PoolCheck, PoolDifference, check, check_master};
use lookup::BlockCache;
pub(crate) use lookup::{PoolAnswer, PoolLookup, PoolReach};
use master::Master;
pub use master::MasterError;
use strum::VariantArray;

/// Pause between two probes of the master.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of concurrent lookups at one master, which also has to serve the engines.
const MAX_OPEN_LOOKUPS: usize = 16;
/// Capacity of a pool's block cache. Each entry takes about 150 bytes.
const CACHED_BLOCKS: usize = 65_536;

/// How reliable the result of a lookup is.
#[derive(Debug, Clone, PartialEq, Eq, strum::EnumDiscriminants)]
#[strum_discriminants(
    name(PoolStateKind),
    derive(strum::Display, strum::VariantArray),
    strum(serialize_all = "snake_case")
)]
pub(crate) enum PoolState {
    /// The master answers, and keys of the configured form exist.
    Live,
    /// The master answers, but no block was ever found. Wrong settings look like an empty pool.
    Unproven,
    /// No result is available. Contains the reason.
    Unknown(String),
}

impl PoolState {
    pub(crate) fn reason(&self) -> &str {
        match self {
            Self::Live => "",
            Self::Unproven => {
                "no query has found a block yet; check the settings with `kvindex pool check`"
            }
            Self::Unknown(reason) => reason,
        }
    }
}

/// The configured pools.
#[derive(Debug)]
pub(crate) struct Pools(Vec<Arc<Pool>>);

impl Pools {
    /// Starts a task for each pool that probes its masters until the node stops.
    pub(crate) fn start(config: &Config, budget: &ConnectionBudget, tasks: &mut Tasks) -> Self {
        let pools: Vec<_> = config
            .pools
            .iter()
            .map(|pool| Arc::new(Pool::new(pool, budget.clone())))
            .collect();
        for pool in &pools {
            let pool = Arc::clone(pool);
            let discovery = config.discovery.clone();
            tasks.spawn(
                "pool probe",
                async move { pool.follow_leader(&discovery).await },
            );
        }
        Self(pools)
    }

    pub(crate) fn has_pool(&self, tenant: &str, model: &str) -> bool {
        self.states()
            .any(|(pool, _)| pool.tenant == tenant && pool.model == model)
    }

    /// Copies the prompt for a lookup, if its model has a pool. O(tokens).
    pub(crate) fn prepare(&self, query: &Query<'_>) -> Option<PoolLookup> {
        let pool = self
            .0
            .iter()
            .find(|pool| pool.config.tenant == query.tenant && pool.config.model == query.model)?;
        Some(PoolLookup::new(pool, query))
    }

    pub(crate) fn states(&self) -> impl Iterator<Item = (&PoolConfig, PoolState)> {
        self.0.iter().map(|pool| {
            (
                &pool.config,
                pool.leader().map_or_else(
                    |error| PoolState::Unknown(error.0),
                    |_| pool.state_when_answered(),
                ),
            )
        })
    }

    /// Returns the current metrics.
    pub(crate) fn registry(&self) -> Registry {
        type Labels = Vec<(&'static str, String)>;
        let states = Family::<Labels, Gauge>::default();
        let lookups = Family::<Labels, Counter>::default();
        let keys = Family::<Labels, Counter>::default();
        for (pool, (config, current)) in self.0.iter().zip(self.states()) {
            let id = ("pool", config.id.clone());
            keys.get_or_create(&vec![id.clone()])
                .inc_by(pool.keys_sent.get());
            for (&state, count) in PoolStateKind::VARIANTS.iter().zip(&pool.lookups) {
                let labels = vec![id.clone(), ("state", state.to_string())];
                states
                    .get_or_create(&labels)
                    .set((state == PoolStateKind::from(&current)).into());
                lookups.get_or_create(&labels).inc_by(count.get());
            }
        }
        let mut registry = Registry::with_prefix("kvindex_pool");
        registry.register("state", "1 for the current state of each pool", states);
        registry.register(
            "lookups",
            "Queries that included a pool, by the state in their answer",
            lookups,
        );
        registry.register("keys", "Keys that were looked up at the master", keys);
        registry
    }
}

#[derive(Debug)]
struct Pool {
    config: PoolConfig,
    /// The possible formats of a block's keys.
    variants: Vec<KeyTemplates>,
    /// The variant that the engines use, once it is known.
    templates: OnceLock<KeyTemplates>,
    /// The leading master, or why there is none.
    leader: RwLock<Result<Arc<Master>, MasterError>>,
    has_found_block: AtomicBool,
    open_lookups: Semaphore,
    connections: ConnectionBudget,
    cache: BlockCache,
    /// Number of lookups for each [`PoolStateKind`].
    lookups: [Counter; PoolStateKind::VARIANTS.len()],
    keys_sent: Counter,
}

impl Pool {
    fn new(config: &PoolConfig, connections: ConnectionBudget) -> Self {
        let variants = config.keys.variants(config.release);
        let templates = match &variants[..] {
            [only] => OnceLock::from(only.clone()),
            _ => OnceLock::new(),
        };
        Self {
            config: config.clone(),
            variants,
            templates,
            leader: RwLock::new(Err(MasterError("no master has answered yet".into()))),
            has_found_block: AtomicBool::new(false),
            open_lookups: Semaphore::new(MAX_OPEN_LOOKUPS),
            connections,
            cache: BlockCache::new(CACHED_BLOCKS),
            lookups: Default::default(),
            keys_sent: Counter::default(),
        }
    }

    fn leader(&self) -> Result<Arc<Master>, MasterError> {
        self.leader.read().clone()
    }

    fn state_when_answered(&self) -> PoolState {
        if self.has_found_block.load(Ordering::Relaxed) {
            PoolState::Live
        } else {
            PoolState::Unproven
        }
    }

    /// Keeps `leader` current, so that queries do not wait for a master that is down.
    async fn follow_leader(&self, discovery: &DiscoveryConfig) {
        let pool = &self.config.id;
        let mut was_available = None;
        loop {
            let mut leader = self.leader();
            if let Ok(master) = &leader
                && let Err(error) = master.probe().await
            {
                leader = Err(error);
                self.leader.write().clone_from(&leader);
            }
            if leader.is_err() {
                leader = Master::for_pool(&self.config, discovery, &self.connections)
                    .await
                    .map(Arc::new);
            }
            match (&leader, was_available.replace(leader.is_ok())) {
                (Ok(_), None | Some(false)) => tracing::info!(pool, "pool available"),
                (Err(error), None | Some(true)) => {
                    tracing::warn!(pool, %error, "pool unavailable; answering without it");
                }
                _ => {}
            }
            *self.leader.write() = leader;
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }
}
