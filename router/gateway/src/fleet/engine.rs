//! Turns the workers of the index, and the pods of an `InferencePool`, into the engines that
//! requests are sent to.
//!
//! Several workers may share an address, as the pods of a multi-pod engine do. One worker may also
//! have several addresses, with a port for each data-parallel rank.
//!
//! A pod's readiness is part of its worker's definition, because only one node runs discovery, and
//! every node lists workers. While the API server is unreachable, the last known readiness stays.

use axum::http::HeaderMap;
use kvindex_client::v1;
use kvindex_core::EngineKind;
use kvindex_engines::workers::{PairProfile, PeerAddress};
use kvindex_engines::{AskedEngine, EngineAddress, EngineModel, ModelList, ServedModels};
use kvindex_kubernetes::PoolPod;
use kvindex_net::NameOwner;
use kvindex_scheduler::EngineRole;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use super::address::AddressTable;
use super::state::LiveState;
use super::transfer::{EngineTransfer, pair_profile, rank_peer_address, valid_port};

/// An engine that can serve requests: one HTTP address.
#[derive(Debug, Clone, PartialEq)]
pub struct Engine {
    /// The id of the engine's worker, or of the first of them; empty if the index does not know the
    /// engine.
    pub worker: String,
    /// Where the engine serves HTTP.
    pub address: EngineAddress,
    /// The registered address at which a node scrapes metrics that cover this engine's `ranks` and
    /// no others; `None` if there is no such address.
    pub(super) metrics_address: Option<String>,
    /// The port of the engine's metrics, if that is not the API's.
    pub(super) metrics_port: Option<u16>,
    pub(crate) model: EngineModel,
    pub(crate) role: EngineRole,
    /// Whether the worker's definition sets a role. If so, it overrides the pod's label.
    has_defined_role: bool,
    pub(crate) group: Option<Arc<str>>,
    /// The `host:port` of the P/D proxy for the engine's group.
    pub(crate) proxy: Option<String>,
    pub(crate) transfer: EngineTransfer,
    pub(crate) pair_profile: Arc<PairProfile>,
    /// The data-parallel ranks behind the address. Empty if the index knows none yet.
    pub(crate) ranks: Vec<EngineRank>,
    /// Tokens per block as reported by the engine; 0 if unknown.
    pub(crate) block_size: u32,
    /// Capacity of each rank's KV cache as reported by the engine.
    pub(super) cache_tokens: Option<u64>,
    /// The highest generation of the engine's ranks. Increases when the engine restarts.
    pub(super) generation: u64,
    is_drained: bool,
    is_pod_unready: bool,
    /// Whether `model` includes model names that this gateway fetched from the engine itself, and
    /// that no kvindex node has reported yet.
    pub(super) has_own_list: bool,
    /// The uid of the worker's pod.
    pod: Option<String>,
    pub(crate) state: Arc<LiveState>,
}

/// A data-parallel rank.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EngineRank {
    /// The rank's worker.
    pub(crate) worker: String,
    pub(crate) dp_rank: u32,
    /// The value of the rank header that selects this rank.
    pub(crate) header: u32,
    /// The address of the rank's peer tier, from which other engines pull KV blocks. The ranks of a
    /// multi-pod engine have different hosts.
    peer: Option<PeerAddress>,
}

/// The identifiers of a rank for the schedulers and for its engine.
#[derive(Debug)]
pub(crate) struct RankName {
    /// The rank's worker, or the address of an engine that the index does not know.
    pub(crate) name: String,
    pub(crate) dp_rank: u32,
    /// The value of the rank header; `None` if the engine has one rank.
    pub(crate) header: Option<u32>,
}

impl Engine {
    fn new(worker: &v1::Worker, authority: String) -> Self {
        let kind = match worker.engine() {
            v1::EngineKind::Unspecified => EngineKind::default(),
            v1::EngineKind::Vllm => EngineKind::Vllm,
            v1::EngineKind::Sglang => EngineKind::Sglang,
            v1::EngineKind::Other => EngineKind::Other,
        };
        // vLLM is also the default kind, so only a version shows that the engine is one.
        let is_assumed = kind == EngineKind::Vllm && worker.engine_version.is_none();
        let names = |served: &v1::Served| ServedModels {
            software: (!is_assumed).then_some(kind),
            names: served.names.clone(),
            adapters: served.adapters.clone(),
            adapter_paths: served.adapter_paths.clone().into_iter().collect(),
            longest_sequence: Some(served.max_model_len).filter(|tokens| *tokens > 0),
        };
        let cache_tokens = worker.served.as_ref().map(|served| served.cache_tokens);
        let trusts = worker
            .streams
            .iter()
            .filter_map(|stream| stream.trust.as_ref());
        Self {
            worker: worker.worker_id.clone(),
            address: EngineAddress {
                authority,
                is_https: worker.https,
            },
            metrics_address: None,
            metrics_port: worker
                .served
                .as_ref()
                .and_then(|served| valid_port(served.metrics_port)),
            model: EngineModel {
                indexed: Some(worker.model.clone()).filter(|model| !model.is_empty()),
                kind,
                served: worker.served.as_ref().map(names),
            },
            role: EngineRole::from_label(worker.role.as_deref()),
            has_defined_role: worker.role.is_some(),
            group: worker.pd_group.as_deref().map(Arc::from),
            proxy: worker.pd_proxy.clone(),
            transfer: EngineTransfer::from_worker(worker),
            pair_profile: Arc::new(pair_profile(worker, kind)),
            ranks: Vec::new(),
            block_size: worker.served.as_ref().map_or(0, |served| served.block_size),
            cache_tokens: cache_tokens.filter(|tokens| *tokens > 0),
            generation: trusts.map(|trust| trust.generation).max().unwrap_or(0),
            is_drained: false,
            is_pod_unready: worker.pod_unready,
            has_own_list: false,
            pod: worker.pod.as_ref().map(|pod| pod.uid.clone()),
            state: Arc::default(),
        }
    }

    /// Creates an engine outside any fleet from its addresses alone.
    pub(crate) fn unlisted(authority: String, peer: Option<PeerAddress>) -> Self {
        let mut engine = Self::new(&v1::Worker::default(), authority);
        engine.transfer.peer = peer;
        engine
    }

    /// Returns the address of a rank's peer tier, if that is known.
    pub(crate) fn peer_address(&self, dp_rank: u32) -> Option<&PeerAddress> {
        match self.ranks.iter().find(|rank| rank.dp_rank == dp_rank) {
            Some(rank) => rank.peer.as_ref(),
            None => self.transfer.peer.as_ref(),
        }
    }

    /// Returns a copy without load and history.
    pub(super) fn with_new_state(&self) -> Self {
        Self {
            state: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns true if the address leads to several data-parallel ranks.
    pub(crate) fn has_ranks(&self) -> bool {
        self.ranks.len() > 1
    }

    /// Returns the identifiers of the engine's ranks. An engine without known ranks counts as one
    /// rank.
    pub(super) fn rank_names(&self) -> impl Iterator<Item = RankName> {
        let name = if self.worker.is_empty() {
            &self.address.authority
        } else {
            &self.worker
        };
        let whole = self.ranks.is_empty().then(|| RankName {
            name: name.clone(),
            dp_rank: 0,
            header: None,
        });
        let known = self.ranks.iter().map(|rank| RankName {
            name: rank.worker.clone(),
            dp_rank: rank.dp_rank,
            header: self.has_ranks().then_some(rank.header),
        });
        whole.into_iter().chain(known)
    }

    /// Waits until the CPU budget for reading this engine's responses (`ReadMeter`) allows the
    /// gateway to query it again, and returns the target for that query. The query carries no
    /// credential, because its result serves all clients.
    pub(crate) async fn next_reading(&self) -> AskedEngine {
        let meter = Arc::clone(&self.state.read_meter);
        meter.until_allowed().await;
        AskedEngine {
            address: self.address.clone(),
            headers: HeaderMap::new(),
            owner: NameOwner::Process,
            meter,
        }
    }

    /// Returns true if `list` lacks a known name of the engine's model, or has another path than
    /// the one that decides the engine's pairs.
    pub(super) fn is_contradicted_by(&self, list: &ModelList) -> bool {
        let mut names = self.model.served.iter().flat_map(|served| &served.names);
        if names.any(|name| !list.has_name(name)) {
            return true;
        }
        let is_part_of_pair = matches!(self.role, EngineRole::Prefill | EngineRole::Decode);
        let path = list.model_path();
        is_part_of_pair && path.is_some_and(|path| self.pair_profile.has_other_path(path))
    }

    /// Returns true if the engine must get no new requests, because it is drained or its pod is not
    /// ready.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.is_drained || self.is_pod_unready
    }

    /// Returns `drained`, `unready`, or the name of the engine's condition.
    pub(crate) fn condition_name(&self) -> &'static str {
        if self.is_drained {
            "drained"
        } else if self.is_pod_unready {
            "unready"
        } else {
            self.state.condition().name()
        }
    }
}

/// Returns the addresses of a worker: one for each rank, or its own if no rank is known.
pub(super) fn worker_addresses(
    worker: &v1::Worker,
) -> impl Iterator<Item = (&String, Option<&v1::WorkerRank>)> {
    let whole = worker.ranks.is_empty().then_some(None);
    let ranks = worker.ranks.iter().map(Some).chain(whole);
    ranks.filter_map(|rank| {
        let own = rank.and_then(|rank| rank.address.as_ref());
        Some((own.or(worker.address.as_ref())?, rank))
    })
}

/// Returns an engine for each usable address and model of the workers.
pub(super) fn from_workers<'a>(
    workers: impl Iterator<Item = &'a v1::Worker>,
    table: &AddressTable,
) -> Vec<Engine> {
    let mut engines = Vec::new();
    let mut positions = HashMap::new();
    for worker in workers {
        for (registered, rank) in worker_addresses(worker) {
            let Some(address) = table.get(registered) else {
                continue;
            };
            let position = *positions
                .entry((address.to_string(), &worker.model))
                .or_insert(engines.len());
            if position == engines.len() {
                engines.push(Engine::new(worker, address.to_string()));
            }
            let engine: &mut Engine = &mut engines[position];
            // Take the engine's settings from the worker with the lowest rank. In a multi-pod
            // engine that worker is the leader, which is the pod that an `InferencePool` selects.
            let is_first = |rank: &v1::WorkerRank| {
                engine
                    .ranks
                    .iter()
                    .all(|known| rank.dp_rank < known.dp_rank)
            };
            if rank.is_some_and(is_first) {
                let ranks = std::mem::take(&mut engine.ranks);
                let is_drained = engine.is_drained;
                *engine = Engine {
                    ranks,
                    is_drained,
                    ..Engine::new(worker, address.to_string())
                };
            }
            // SGLang serves the metrics of all ranks at its first port.
            engine.metrics_address = if worker.engine() == v1::EngineKind::Sglang {
                worker.address.clone()
            } else {
                Some(registered.clone())
            };
            // One drained worker drains the whole address, because the engine may give a request to
            // any of its ranks.
            engine.is_drained |= worker.drained;
            engine.ranks.extend(rank.map(|rank| EngineRank {
                worker: worker.worker_id.clone(),
                dp_rank: rank.dp_rank,
                header: rank.rank_header.unwrap_or(rank.dp_rank),
                peer: rank_peer_address(worker, rank.dp_rank),
            }));
        }
    }
    engines
}

/// Returns an engine for each port of the pods. `registered` are the engines of [`from_workers`].
pub(super) fn from_pods(pods: &[PoolPod], registered: &[Engine]) -> Vec<Engine> {
    let mut by_address_or_pod: HashMap<&str, Vec<&Engine>> = HashMap::new();
    for engine in registered {
        for key in engine.pod.iter().chain([&engine.address.authority]) {
            by_address_or_pod.entry(key).or_default().push(engine);
        }
    }
    let find = |key: &String| by_address_or_pod.get(key.as_str());
    let mut engines = Vec::new();
    let proxies = proxies_by_group(pods);
    for pod in pods.iter().filter(|pod| !pod.is_proxy) {
        let addresses: Vec<_> = pod
            .ports
            .iter()
            .map(|port| SocketAddr::new(pod.ip, *port).to_string())
            .collect();
        // Look up by pod uid first: if a sidecar serves the pool's ports, the workers have
        // different addresses.
        let pod_engine = find(&pod.uid)
            .or_else(|| addresses.iter().find_map(find))
            .map_or(&[][..], Vec::as_slice);
        for (i, authority) in addresses.iter().enumerate() {
            let mut engine = match (
                pod_engine,
                find(authority).and_then(|engines| engines.first()),
            ) {
                // The pool has a port for each rank.
                ([only], _) if only.ranks.len() == addresses.len() => Engine {
                    ranks: vec![only.ranks[i].clone()],
                    metrics_address: if only.has_ranks() {
                        None
                    } else {
                        only.metrics_address.clone()
                    },
                    ..(*only).clone()
                },
                (_, Some(engine)) => (*engine).clone(),
                // A sidecar serves the pool's ports: either a single port, or one for each port of
                // the engine.
                ([only], None) if addresses.len() == 1 => (*only).clone(),
                (all, None) if all.len() == addresses.len() && find(&pod.uid).is_some() => {
                    all[i].clone()
                }
                // The index does not know the pod.
                _ => Engine::new(&v1::Worker::default(), String::new()),
            };
            engine.address.authority.clone_from(authority);
            // Ignore the readiness that the index reports. A pool lists only ready pods, and its
            // Kubernetes watch sees changes before the index does.
            engine.is_pod_unready = false;
            if !engine.has_defined_role {
                engine.role = pod.role.unwrap_or_default();
            }
            if engine.group.is_none() {
                engine.group = pod.group.as_deref().map(Arc::from);
            }
            // Use only a proxy that is in the pool, because a gateway sends requests only to the
            // pods of its pool.
            engine.proxy = proxies.get(&pod.group).cloned();
            engines.push(engine);
        }
    }
    engines
}

/// Returns the models of the `registered` engines whose pods have these UIDs.
pub(super) fn models_of_pods(uids: &HashSet<String>, registered: &[Engine]) -> BTreeSet<String> {
    let is_selected = |engine: &&Engine| engine.pod.iter().any(|uid| uids.contains(uid));
    let selected = registered.iter().filter(is_selected);
    selected
        .filter_map(|engine| engine.model.indexed.clone())
        .collect()
}

/// Returns the address of each group's proxy. If a group has several, all replicas choose the same
/// one.
fn proxies_by_group(pods: &[PoolPod]) -> HashMap<&Option<String>, String> {
    let mut proxies: Vec<_> = pods.iter().filter(|pod| pod.is_proxy).collect();
    proxies.sort_by_key(|pod| pod.ip);
    let addresses = proxies.into_iter().filter_map(|pod| {
        let address = SocketAddr::new(pod.ip, *pod.ports.first()?);
        Some((&pod.group, address.to_string()))
    });
    addresses.collect()
}

#[cfg(test)]
mod tests {
    use super::super::address::AddressForm;
    use super::*;

    /// Returns a worker of the pod `id`. Each entry of `ranks` is a rank number and its optional
    /// port.
    fn worker(id: &str, address: &str, ranks: &[(u32, Option<u16>)]) -> v1::Worker {
        let rank = |(dp_rank, port): &(u32, Option<u16>)| v1::WorkerRank {
            dp_rank: *dp_rank,
            address: port.map(|port| format!("10.0.0.1:{port}")),
            ..Default::default()
        };
        let mut worker = v1::Worker {
            worker_id: id.into(),
            address: Some(address.into()),
            ..Default::default()
        };
        worker.pod.get_or_insert_default().uid = id.into();
        v1::Worker {
            ranks: ranks.iter().map(rank).collect(),
            ..worker
        }
    }

    /// Returns `port=worker+rank…` for each engine. With `ports`, the engines are those of the pod
    /// `a`.
    async fn engines(workers: &[v1::Worker], ports: &[u16]) -> String {
        let addresses = workers
            .iter()
            .flat_map(worker_addresses)
            .map(|(address, _)| address.clone());
        let table = AddressTable::default()
            .updated(addresses.collect(), AddressForm::HostPort)
            .await;
        let mut engines = from_workers(workers.iter(), &table);
        if !ports.is_empty() {
            let uid = "a".into();
            let ip = [10, 0, 0, 1].into();
            engines = from_pods(
                &[PoolPod {
                    uid,
                    ip,
                    ports: ports.into(),
                    role: None,
                    group: None,
                    is_proxy: false,
                }],
                &engines,
            );
        }
        let describe = |engine: &Engine| {
            let ranks: Vec<_> = engine
                .ranks
                .iter()
                .map(|rank| format!("{}{}", rank.worker, rank.dp_rank))
                .collect();
            engine.address.authority.replace("10.0.0.1:", "") + "=" + &ranks.join("+")
        };
        engines.iter().map(describe).collect::<Vec<_>>().join(" ")
    }

    #[tokio::test]
    async fn labels_of_a_pod_count_only_where_its_worker_is_silent() {
        let address = "10.0.0.1:1";
        let table = AddressTable::default()
            .updated(vec![address.into()], AddressForm::HostPort)
            .await;
        let pods = [PoolPod {
            uid: "a".into(),
            ip: [10, 0, 0, 1].into(),
            ports: vec![1],
            role: Some(EngineRole::Decode),
            group: Some("of pod".into()),
            is_proxy: false,
        }];
        let defined = v1::Worker {
            role: Some("aggregate".into()),
            pd_group: Some("of worker".into()),
            ..worker("a", address, &[])
        };
        for (workers, role, group) in [
            (vec![defined], EngineRole::Aggregate, "of worker"),
            (
                vec![worker("a", address, &[])],
                EngineRole::Decode,
                "of pod",
            ),
            (vec![], EngineRole::Decode, "of pod"),
        ] {
            let engines = from_pods(&pods, &from_workers(workers.iter(), &table));
            assert_eq!(engines[0].role, role);
            assert_eq!(engines[0].group.as_deref(), Some(group));
        }
    }

    #[tokio::test]
    async fn unready_pod_is_withdrawn_unless_a_pool_has_seen_it_ready() {
        let address = "10.0.0.1:1";
        let table = AddressTable::default()
            .updated(vec![address.into()], AddressForm::HostPort)
            .await;
        let workers = [v1::Worker {
            pod_unready: true,
            model: "m".into(),
            ..worker("a", address, &[(0, None)])
        }];
        let registered = from_workers(workers.iter(), &table);
        assert!(registered[0].is_withdrawn());
        assert_eq!(registered[0].condition_name(), "unready");
        let pods = [PoolPod {
            uid: "a".into(),
            ip: [10, 0, 0, 1].into(),
            ports: vec![1],
            role: None,
            group: None,
            is_proxy: false,
        }];
        assert!(!from_pods(&pods, &registered)[0].is_withdrawn());
        // Its model counts only in a pool that selects it.
        let models = |uid: &str| models_of_pods(&[uid.into()].into(), &registered);
        assert_eq!(models("a"), ["m".into()].into());
        assert!(models("b").is_empty());
    }

    #[tokio::test]
    async fn each_rank_is_behind_the_address_that_reaches_it() {
        let leader = worker("a", "10.0.0.1:1", &[(0, None), (1, None)]);
        let group = [worker("b", "10.0.0.1:1", &[(2, None)]), leader];
        let with_ports = [worker("a", "10.0.0.1:1", &[(4, Some(1)), (5, Some(2))])];
        for (workers, ports, expected, case) in [
            (&group[..], &[][..], "1=b2+a0+a1", "a headless follower"),
            (&group, &[7], "7=b2+a0+a1", "the same behind a sidecar"),
            (
                &group[1..],
                &[1, 2],
                "1=a0 2=a1",
                "the pool has a port for each rank",
            ),
            (&group[1..], &[1, 2, 3], "1=a0+a1 2= 3=", "other ports"),
            (
                &with_ports,
                &[],
                "1=a4 2=a5",
                "the worker has a port for each rank",
            ),
            (&with_ports, &[2], "2=a5", "the pod uses one of them"),
            (
                &with_ports,
                &[7, 8],
                "7=a4 8=a5",
                "the same behind a sidecar",
            ),
        ] {
            assert_eq!(engines(workers, ports).await, expected, "{case}");
        }
    }
}
