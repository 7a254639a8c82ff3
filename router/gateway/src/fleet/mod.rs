//! The engines that can serve requests. They are the workers of the index or, for a picker, the
//! endpoints of an `InferencePool` with the workers that belong to them.

mod address;
mod attempts;
mod cached_tokens;
mod closed_port;
mod engine;
mod health;
mod local;
mod monitor;
mod own_lists;
mod probe;
mod returns;
mod saved;
mod snapshot;
mod state;
mod supervisor;
mod transfer;
mod workers;

use futures_util::future::join_all;
use kvindex_client::{Client, v1};
use kvindex_core::EngineKind;
use kvindex_core::hash::{HashScheme, ItemForm};
use kvindex_engines::{EngineCall, EngineClient, EngineReader, ServedModels, UnlistedNames};
use kvindex_kubernetes::PoolPods;
use kvindex_net::ServerTrust;
use kvindex_scheduler::EngineRole;
use parking_lot::RwLock;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

pub(crate) use address::AddressForm;
use address::AddressTable;
pub(crate) use attempts::{Attempts, AwaitedParty};
pub(crate) use cached_tokens::{ResponseKind, cached_tokens};
pub use engine::Engine;
pub(crate) use kvindex_resilience::{Condition, ResponseForm, Rules};
pub(crate) use local::{LocalReservation, LocalScheduler};
use own_lists::OwnLists;
pub use probe::ProbeKey;
pub(crate) use probe::probe_loop;
use returns::list_ages;
pub(crate) use saved::EnginesFile;
use saved::{ListRevision, SavedWorkers};
pub(crate) use snapshot::{FleetSnapshot, NumberedEngine, Rank, Selection};
pub(crate) use state::{Effort, LiveState, LoadGuard};
pub(crate) use supervisor::Supervisor;
use workers::{ListAge, WorkerList};

use crate::prompt_memory::BlockHashing;
use crate::refusal::Refusal;

/// Interval at which the list of workers is refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Path used to check whether an engine still runs after the index has lost its worker, for example
/// in a restore from a backup. Unlike SGLang's `/health`, this route computes nothing.
const CHECK_PATH: &str = "/v1/models";
/// Timeout of a request to `CHECK_PATH`.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Tokens per block if neither the index nor the engine reports a size: vLLM's default.
const DEFAULT_BLOCK_SIZE: u32 = 16;

/// The list of engines.
#[derive(Debug)]
pub struct Fleet {
    client: Client,
    /// The client for all calls to engines, apart from scrapes.
    pub(crate) http: EngineClient,
    pub(crate) reader: EngineReader,
    form: AddressForm,
    state: RwLock<FleetState>,
    /// Locked during a refresh, so that older addresses cannot replace newer ones.
    refreshing: tokio::sync::Mutex<()>,
    pub(crate) scheduler: Arc<LocalScheduler>,
    pub(crate) supervisor: Arc<Supervisor>,
}

#[derive(Debug, Default)]
struct FleetState {
    workers: WorkerList,
    hashings: Vec<v1::BlockHashing>,
    /// The models of the engines that the node's configuration lists, and that have never answered.
    /// A model that only its engine can name is the empty string.
    awaited_models: BTreeSet<String>,
    /// Models that may be missing from the snapshot: those of a pool's pods, which may be unready,
    /// or of the workers whose addresses are not usable.
    further_models: BTreeSet<String>,
    addresses: Arc<AddressTable>,
    /// The pods of the `InferencePool`. With `None`, every worker with an address is an engine.
    pods: Option<PoolPods>,
    /// The P/D proxy for prefill and decode engines whose workers specify none.
    default_proxy: Option<String>,
    own_lists: OwnLists,
    unlisted_names: UnlistedNames,
    snapshot: Arc<FleetSnapshot>,
}

impl Fleet {
    pub(crate) fn new(
        client: Client,
        form: AddressForm,
        trust: &ServerTrust,
        rules: Rules,
        unlisted_names: UnlistedNames,
    ) -> Arc<Self> {
        let state = FleetState {
            unlisted_names,
            ..FleetState::default()
        };
        Arc::new(Self {
            client,
            http: EngineClient::with_trust(trust.clone()),
            reader: EngineReader::with_trust(trust.clone()),
            form,
            state: RwLock::new(state),
            refreshing: tokio::sync::Mutex::default(),
            scheduler: LocalScheduler::new(),
            supervisor: Supervisor::new(rules),
        })
    }

    /// Refreshes the list periodically, and never returns. Calls `on_refresh` after each success.
    pub(crate) async fn refresh_loop(self: Arc<Self>, on_refresh: impl Fn()) {
        let mut was_ok = true;
        loop {
            let result = self.refresh().await;
            match (std::mem::replace(&mut was_ok, result.is_ok()), result) {
                (_, Ok(())) => on_refresh(),
                (true, Err(error)) => {
                    tracing::warn!(%error, "cannot list the index's workers; keeping the last list");
                }
                (false, Err(_)) => {}
            }
            self.expire_own_lists();
            self.check_lost_workers().await;
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }

    /// Reads the workers of the client's default tenant, and the states of their engines.
    ///
    /// # Errors
    /// If the index does not answer. The last list stays in use.
    pub async fn refresh(&self) -> Result<(), kvindex_client::CallError> {
        let _refreshing = self.refreshing.lock().await;
        let request = v1::ListWorkersRequest {
            tenant: Some(String::new()),
            model: None,
            with_engine_states: true,
        };
        let asked_at = std::time::Instant::now();
        let listed = self.client.list_workers(request).await?;
        let addresses = self.addresses_with(&listed.workers).await;
        let mut state = self.state.write();
        state.addresses = Arc::new(addresses);
        let version = listed.list_version.unwrap_or_default();
        let mut list_ages = list_ages(&listed.workers);
        match state.workers.update(listed.workers, &version) {
            ListAge::Newest => {
                state.hashings = listed.hashings;
                let awaited = listed.awaited_workers.into_iter();
                state.awaited_models = awaited.map(|worker| worker.model).collect();
            }
            ListAge::Outdated => {
                list_ages.clear();
                tracing::debug!(
                    ?version,
                    "a node's list of workers is outdated; keeping the newer one"
                );
            }
        }
        state.update_engines(&self.scheduler, &self.supervisor);
        drop(state);
        self.record_list_ages(&list_ages, asked_at);
        self.record_engine_states(&listed.engine_states, asked_at);
        Ok(())
    }

    /// Returns the usable addresses of the known workers and of those in `further`.
    async fn addresses_with(&self, further: &[v1::Worker]) -> AddressTable {
        let (known, registered) = {
            let state = self.state.read();
            let workers = further.iter().chain(state.workers.all());
            let addresses = workers
                .flat_map(engine::worker_addresses)
                .map(|(address, _)| address.clone());
            (
                Arc::clone(&state.addresses),
                addresses
                    .collect::<HashSet<_>>()
                    .into_iter()
                    .collect::<Vec<_>>(),
            )
        };
        known.updated(registered, self.form).await
    }

    /// Replaces the workers with those saved by an earlier process.
    async fn restore_workers(&self, saved: SavedWorkers) {
        let _refreshing = self.refreshing.lock().await;
        self.state.write().workers = WorkerList::restore(saved);
        let addresses = self.addresses_with(&[]).await;
        let mut state = self.state.write();
        state.addresses = Arc::new(addresses);
        state.update_engines(&self.scheduler, &self.supervisor);
    }

    /// Returns a copy of the workers to persist across restarts. O(workers).
    fn saved_workers(&self) -> SavedWorkers {
        self.state.read().workers.to_saved()
    }

    fn list_revision(&self) -> ListRevision {
        let state = self.state.read();
        ListRevision {
            engines: Arc::clone(&state.snapshot),
            cluster_id: state.workers.cluster_id().map(str::to_owned),
            lost_workers: state.workers.lost().count(),
        }
    }

    /// Checks the engines of the workers that the index has lost. Drops those that have stopped.
    async fn check_lost_workers(&self) {
        let lost: HashSet<_> = self
            .state
            .read()
            .workers
            .lost()
            .map(|worker| worker.worker_id.clone())
            .collect();
        if lost.is_empty() {
            return;
        }
        let check = async |engine: Arc<Engine>| {
            let call = self.http.send(&engine.address, EngineCall::get(CHECK_PATH));
            let status = timeout(CHECK_TIMEOUT, call).await.ok()?.ok()?.status();
            (!status.is_server_error()).then_some(engine)
        };
        let checks = self
            .all()
            .into_iter()
            .filter(|engine| lost.contains(&engine.worker))
            .map(check);
        let mut answering = HashSet::new();
        for engine in join_all(checks).await.into_iter().flatten() {
            answering.insert(engine.worker.clone());
            answering.extend(engine.ranks.iter().map(|rank| rank.worker.clone()));
        }
        let mut state = self.state.write();
        state.workers.record_check(&answering);
        state.update_engines(&self.scheduler, &self.supervisor);
    }

    /// Adds the model lists that this process just fetched from engines, keyed by `host:port`.
    pub(crate) fn record_lists(&self, lists: HashMap<String, ServedModels>) {
        let mut state = self.state.write();
        for (address, served) in lists {
            state.own_lists.insert(address, served);
        }
        state.update_engines(&self.scheduler, &self.supervisor);
    }

    fn expire_own_lists(&self) {
        let mut state = self.state.write();
        if !state.own_lists.is_empty() {
            state.own_lists.remove_expired();
            state.update_engines(&self.scheduler, &self.supervisor);
        }
    }

    /// Sets the proxy for those prefill/decode (P/D) groups for which discovery has found no proxy.
    /// Call it before the first refresh.
    pub(crate) fn set_default_proxy(&self, address: Option<String>) {
        self.state.write().default_proxy = address;
    }

    /// Limits the engines to the endpoints of these pods.
    pub(crate) fn set_pods(&self, pods: PoolPods) {
        let mut state = self.state.write();
        state.pods = Some(pods);
        state.update_engines(&self.scheduler, &self.supervisor);
    }

    /// Returns all engines. O(engines).
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Engine>> {
        self.snapshot().engines().cloned().collect()
    }

    /// Returns the current snapshot of the fleet. O(1).
    pub(crate) fn snapshot(&self) -> Arc<FleetSnapshot> {
        Arc::clone(&self.state.read().snapshot)
    }

    /// Returns a refusal for a request whose model no engine serves, if the model may still be
    /// loading. SDKs retry its status 503, but not a 404.
    pub(crate) fn refusal_while_loading(&self) -> Option<Refusal> {
        let message = "no ready engine serves this model, but a listed engine has not answered yet and may be loading it";
        let has_awaited_engines = !self.state.read().awaited_models.is_empty();
        has_awaited_engines.then(|| Refusal::no_endpoints(message))
    }

    /// Checks that a request without a model's name can only mean the model of `selection`. Engines
    /// that are down count too, because the request must not change its meaning with their health.
    ///
    /// # Errors
    /// Status 400 if the fleet has several models, and 503 while it may have a further one.
    pub(crate) fn check_only_model(&self, selection: &Selection) -> Result<(), Refusal> {
        let state = self.state.read();
        let is_served = |name: &String| {
            let mut engines = selection.engines.iter();
            engines.any(|numbered| numbered.engine.model.has_name(name))
        };
        let absent = state.awaited_models.iter().chain(&state.further_models);
        let further = absent.filter(|name| !name.is_empty() && !is_served(name));
        let models: BTreeSet<_> = selection.distinct_models.iter().chain(further).collect();
        if models.len() > 1 {
            return Err(Refusal::model_required(&models));
        }
        let may_get_second = state.unlisted_names == UnlistedNames::CheckingEngines;
        if may_get_second && state.awaited_models.contains("") {
            let message = "the request names no model, and a listed engine has not answered yet and may be loading \
                another one; set `model`, or retry later";
            return Err(Refusal::no_endpoints(message));
        }
        Ok(())
    }

    /// Returns how the index hashes a model's prompts; `None` if that differs between the model's
    /// engines. Until the index has received the model's first KV event, uses the block size of
    /// `engine`.
    pub(crate) fn hashing(&self, model: &str, engine: &Engine) -> Option<BlockHashing> {
        let state = self.state.read();
        let hashings: Vec<_> = state
            .hashings
            .iter()
            .filter(|hashing| hashing.model == model)
            .collect();
        let engine_block_size = Some(engine.block_size)
            .filter(|tokens| *tokens > 0)
            .unwrap_or(DEFAULT_BLOCK_SIZE);
        let shape = |hashing: &&v1::BlockHashing| (hashing.block_size, hashing.lookahead);
        let first = hashings.first().map_or((engine_block_size, 0), shape);
        let (block_size, lookahead) = first;
        // A prompt without a salt has the same hashes whether or not the scheme includes salts.
        let salt = hashings.iter().all(|hashing| hashing.salt);
        let has_items = engine.model.kind == EngineKind::Vllm
            && hashings.iter().all(|hashing| hashing.item_offsets);
        let items = if has_items {
            ItemForm::WithOffset
        } else {
            ItemForm::Hidden
        };
        let scheme = HashScheme::default()
            .with_items(items)
            .with_salt(salt)
            .with_lookahead(lookahead.try_into().ok()?);
        hashings
            .iter()
            .all(|hashing| shape(hashing) == first)
            .then_some(BlockHashing { block_size, scheme })
    }
}

impl FleetState {
    fn update_engines(&mut self, scheduler: &LocalScheduler, supervisor: &Supervisor) {
        let mut engines = engine::from_workers(self.workers.all(), &self.addresses);
        if let Some(pods) = &self.pods {
            self.further_models = engine::models_of_pods(&pods.uids, &engines);
            engines = engine::from_pods(&pods.ready, &engines);
        } else {
            let is_unusable = |address: &String| self.addresses.get(address).is_none();
            let workers = self.workers.all();
            let unaddressed = workers.filter(|worker| worker.address.iter().any(is_unusable));
            self.further_models = unaddressed.map(|worker| worker.model.clone()).collect();
        }
        let mut known: HashMap<_, _> = self
            .snapshot
            .engines()
            .map(|engine| (engine.address.authority.clone(), Arc::clone(engine)))
            .collect();
        for engine in &mut engines {
            let before = known
                .entry(engine.address.authority.clone())
                .or_insert_with(|| Arc::new(Engine::with_new_state(engine)));
            engine.state = Arc::clone(&before.state);
            // Keep the known model names if the new list has none: a node that has just started has
            // not asked the engine yet.
            let was_reported_by_node = engine.worker == before.worker && !before.has_own_list;
            if engine.model.served.is_none() && was_reported_by_node {
                engine.model.served.clone_from(&before.model.served);
                engine.cache_tokens = before.cache_tokens;
                engine.metrics_port = before.metrics_port;
            }
            self.own_lists.complete(engine);
            if matches!(engine.role, EngineRole::Prefill | EngineRole::Decode) {
                engine.proxy = engine.proxy.take().or_else(|| self.default_proxy.clone());
                if let Some(served) = &engine.model.served {
                    let profile = Arc::make_mut(&mut engine.pair_profile);
                    profile.set_adapter_paths(&served.adapter_paths);
                }
            } else {
                engine.proxy = None;
            }
            if engine.generation > before.generation {
                scheduler.record_restart(before);
            }
        }
        let is_unchanged = self.snapshot.engines().map(Arc::as_ref).eq(&engines);
        if !is_unchanged {
            let engines = engines.into_iter().map(Arc::new).collect();
            self.snapshot = Arc::new(FleetSnapshot::new(engines, scheduler, self.unlisted_names));
            supervisor.set_engines(self.snapshot.engines());
            for engine in self.snapshot.engines() {
                scheduler.set_cache_tokens(engine);
            }
        }
    }
}
