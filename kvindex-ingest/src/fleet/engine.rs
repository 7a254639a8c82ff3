//! Describes an engine of a [`FleetIndex`](super::FleetIndex), and derives the subscriptions of its
//! ranks.

use std::collections::{BTreeMap, BTreeSet};

use kvindex_core::ids::NameError;
use kvindex_core::internal::mirror::HashProfile;
use kvindex_core::limits::MAX_DP_RANKS;
use kvindex_core::{DpRank, EngineKind, WorkerId, WorkerSpec};
use kvindex_net::{Endpoint, InvalidEndpoint};

use super::error::FleetError;
use crate::subscription::Subscription;

/// An inference engine to follow: its id, its model, and the sockets on which it publishes KV
/// events.
///
/// Nothing is checked until [`FleetIndex::add`](crate::FleetIndex::add).
///
/// # Examples
/// ```
/// use kvindex_ingest::{Engine, EngineKind};
///
/// let vllm = Engine::new("vllm-0", "llama", "tcp://10.0.0.7:5557").with_replay("tcp://10.0.0.7:6590");
///
/// // Four data-parallel ranks, which publish on the ports 5557 to 5560 and replay on 6590 to 6593.
/// let sglang = Engine::new("sglang-0", "llama", "tcp://10.0.0.8:5557")
///     .with_replay("tcp://10.0.0.8:6590")
///     .with_kind(EngineKind::Sglang)
///     .with_ranks(4);
/// ```
#[derive(Debug, Clone)]
#[must_use = "an engine is followed only after `FleetIndex::add`"]
pub struct Engine {
    worker: Result<WorkerSpec, NameError>,
    first_rank: Sockets,
    ranks: u32,
    /// The ranks with explicit sockets, instead of ones derived from rank 0.
    placed_ranks: BTreeMap<DpRank, Sockets>,
    /// The snapshot endpoint of rank 0.
    snapshots: Option<String>,
    /// The hash algorithm and the seed, as the user wrote them.
    hash_profile: Option<(String, Option<String>)>,
}

/// The endpoints of one rank, as the user wrote them.
#[derive(Debug, Clone)]
struct Sockets {
    events: String,
    replay: Option<String>,
}

/// A validated [`Engine`].
#[derive(Debug)]
pub(super) struct CheckedEngine {
    pub(super) worker: WorkerSpec,
    pub(super) subscriptions: Vec<Subscription>,
    /// The engine's endpoints, normalized to detect duplicates.
    pub(super) endpoint_keys: BTreeSet<String>,
}

impl Engine {
    /// Describes a vLLM engine with one rank and no replay socket.
    ///
    /// - `id` is a name of your choice, unique in the fleet. Matches carry it.
    /// - `model` is the model name to use in queries. Engines with the same model name must have
    ///   the same tokenizer.
    /// - `endpoint` is where the engine publishes: `tcp://host:port` or `ipc://path`. If the engine
    ///   was started with `tcp://*:5557`, put its host in place of the `*`. If you keep the `*`,
    ///   your program binds the port itself, and the engine must connect to it.
    ///   `bind+tcp://address:port` also binds the port, but on only one IP address of this machine.
    pub fn new(
        id: impl Into<String>,
        model: impl Into<String>,
        endpoint: impl Into<String>,
    ) -> Self {
        let worker = WorkerId::new(id).map(|id| WorkerSpec::new(id, model));
        Self::with_first_rank(worker, endpoint.into())
    }

    /// Like [`new`](Self::new), from a full description: with a tenant, labels, or the engine's
    /// release.
    ///
    /// For an old engine, set its release in `worker`, because the meaning of some events has
    /// changed between releases.
    pub fn from_spec(worker: WorkerSpec, endpoint: impl Into<String>) -> Self {
        Self::with_first_rank(Ok(worker), endpoint.into())
    }

    fn with_first_rank(worker: Result<WorkerSpec, NameError>, events: String) -> Self {
        Self {
            worker,
            first_rank: Sockets {
                events,
                replay: None,
            },
            ranks: 1,
            placed_ranks: BTreeMap::new(),
            snapshots: None,
            hash_profile: None,
        }
    }

    /// Sets the engine's replay socket, from which earlier and lost batches are fetched.
    ///
    /// Without a replay socket, the index misses what the engine cached before it was added, and
    /// drops the engine's blocks when a batch is lost. The index
    /// [recovers](crate#engines-that-already-run) the prefixes that are still in use, but the
    /// matches have the trust state [partial](crate::TrustState::Partial) until the engine
    /// restarts.
    pub fn with_replay(mut self, endpoint: impl Into<String>) -> Self {
        self.first_rank.replay = Some(endpoint.into());
        self
    }

    /// Sets the engine's snapshot socket, the `snapshot_endpoint` of SGLang 1.0.2 and later.
    ///
    /// If a replay cannot return all missed batches, the index then fetches a list of the engine's
    /// blocks, and its matches are exact again. Rank `n` uses this port plus `n`, on the host of its
    /// own endpoint if it was [placed](Self::with_rank_at).
    pub fn with_snapshots(mut self, endpoint: impl Into<String>) -> Self {
        self.snapshots = Some(endpoint.into());
        self
    }

    /// Sets the engine's software, which decides how its events are read. The default is vLLM.
    ///
    /// SGLang's requests may have an `extra_key` that its events do not contain, so its matches
    /// have a [doubt](kvindex_core::Doubt::HiddenIdentity) and are not exact. If your requests
    /// never have one, use [`from_spec`](Self::from_spec), and set the worker's
    /// [`hidden_identity`](WorkerSpec::hidden_identity) to `Unused`.
    pub fn with_kind(mut self, kind: EngineKind) -> Self {
        if let Ok(worker) = &mut self.worker {
            worker.engine = kind;
        }
        self
    }

    /// States how vLLM hashes its blocks, so that [missed prefixes can be
    /// recovered](crate#engines-that-already-run).
    ///
    /// `algorithm` is the engine's `--prefix-caching-hash-algo`, and `seed` its `PYTHONHASHSEED`.
    /// Without this call, recovery tries both the engine's default settings and `sha256_cbor` with
    /// the seed 0.
    pub fn with_hash_profile(mut self, algorithm: &str, seed: Option<&str>) -> Self {
        self.hash_profile = Some((algorithm.to_owned(), seed.map(str::to_owned)));
        self
    }

    /// Sets the number of data-parallel ranks, from 1 to 1,024. Rank `n` uses the ports of rank 0
    /// plus `n`, as in vLLM and SGLang.
    pub fn with_ranks(mut self, ranks: u32) -> Self {
        self.ranks = ranks;
        self
    }

    /// Sets the sockets of one rank, for example because it runs on another host. The rank must be
    /// below the [number of ranks](Self::with_ranks).
    pub fn with_rank_at(
        mut self,
        rank: DpRank,
        endpoint: &str,
        replay_endpoint: Option<&str>,
    ) -> Self {
        let sockets = Sockets {
            events: endpoint.to_owned(),
            replay: replay_endpoint.map(str::to_owned),
        };
        self.placed_ranks.insert(rank, sockets);
        self
    }

    /// Checks the id and the endpoints, and returns a subscription for each rank.
    pub(super) fn check(&self) -> Result<CheckedEngine, FleetError> {
        let worker = self.worker.clone().map_err(FleetError::InvalidId)?;
        let invalid = |problem| FleetError::InvalidEngine {
            engine: worker.id.clone(),
            problem,
        };
        self.check_ranks().map_err(invalid)?;
        let hash_profile = self.checked_hash_profile(&worker).map_err(invalid)?;
        let mut subscriptions = Vec::new();
        let mut endpoint_keys = BTreeSet::new();
        let mut replay_keys = BTreeSet::new();
        let mut snapshot_keys = BTreeSet::new();
        for rank in (0..self.ranks).map(DpRank) {
            let (events, replay) = self.rank_endpoints(rank).map_err(invalid)?;
            endpoint_keys.insert(events.dedup_key());
            let mut subscription = Subscription::new(&worker, events.to_string()).with_rank(rank);
            if let Some(replay) = replay {
                replay_keys.insert(replay.dedup_key());
                subscription = subscription.with_replay(replay.to_string());
            }
            if let Some(snapshots) = self.snapshot_endpoint(rank, &events).map_err(invalid)? {
                snapshot_keys.insert(snapshots.dedup_key());
                subscription = subscription.with_snapshots(snapshots.to_string());
            }
            subscription.hash_profile = hash_profile;
            subscriptions.push(subscription);
        }
        for (kind, mut keys) in [("replay", replay_keys), ("snapshot", snapshot_keys)] {
            if let Some(shared) = endpoint_keys.intersection(&keys).next() {
                return Err(invalid(format!(
                    "{shared} is both an endpoint and a {kind} endpoint; each rank uses the next port, so the two \
                     must be at least as far apart as there are ranks"
                )));
            }
            endpoint_keys.append(&mut keys);
        }
        Ok(CheckedEngine {
            worker,
            subscriptions,
            endpoint_keys,
        })
    }

    fn checked_hash_profile(&self, worker: &WorkerSpec) -> Result<Option<HashProfile>, String> {
        let Some((algorithm, seed)) = &self.hash_profile else {
            return Ok(None);
        };
        let profile = HashProfile::parse(algorithm, seed.as_deref(), None, worker.version());
        profile
            .map(Some)
            .map_err(|error| format!("hash profile: {error}"))
    }

    fn check_ranks(&self) -> Result<(), String> {
        let ranks = self.ranks;
        if !(1..=MAX_DP_RANKS).contains(&ranks) {
            return Err(format!(
                "the number of ranks is {ranks}, must be 1 to {MAX_DP_RANKS}"
            ));
        }
        match self.placed_ranks.keys().find(|rank| rank.0 >= ranks) {
            Some(rank) => Err(format!(
                "rank {rank} has sockets, but the number of ranks is {ranks}; raise it with `with_ranks`"
            )),
            None => Ok(()),
        }
    }

    /// Returns the snapshot endpoint of a rank that publishes at `events`.
    fn snapshot_endpoint(
        &self,
        rank: DpRank,
        events: &Endpoint,
    ) -> Result<Option<Endpoint>, String> {
        let Some(text) = &self.snapshots else {
            return Ok(None);
        };
        let endpoint = Endpoint::parse_replay(text).and_then(|first| first.for_rank(rank.0));
        let mut endpoint = endpoint.map_err(|problem| format!("snapshot endpoint: {problem}"))?;
        if self.placed_ranks.contains_key(&rank)
            && !events.binds()
            && let Endpoint::Tcp { host, .. } = &mut endpoint
            && let Endpoint::Tcp { host: own, .. } = events
        {
            host.clone_from(own);
        }
        Ok(Some(endpoint))
    }

    /// Returns the endpoint and the replay endpoint of a rank.
    fn rank_endpoints(&self, rank: DpRank) -> Result<(Endpoint, Option<Endpoint>), String> {
        let (sockets, port_offset) = match self.placed_ranks.get(&rank) {
            Some(sockets) => (sockets, 0),
            None => (&self.first_rank, rank.0),
        };
        let for_rank = |field: &str, parsed: Result<Endpoint, InvalidEndpoint>| {
            let endpoint = parsed.map_err(|problem| format!("{field}: {problem}"))?;
            if port_offset > 0 && matches!(endpoint, Endpoint::Local(_)) {
                return Err(format!(
                    "{field}: {endpoint} has no port to count from; set the sockets of rank {rank} with `with_rank_at`"
                ));
            }
            endpoint
                .for_rank(port_offset)
                .map_err(|problem| format!("{field}: {problem}"))
        };
        let events = for_rank("endpoint", Endpoint::parse(&sockets.events))?;
        let replay = match &sockets.replay {
            Some(text) => Some(for_rank("replay endpoint", Endpoint::parse_replay(text))?),
            None => None,
        };
        Ok((events, replay))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rank_uses_the_next_ports_unless_it_has_its_own_sockets() {
        let engine = Engine::new("a", "llama", "tcp://one:5557")
            .with_replay("tcp://one:6590")
            .with_ranks(3)
            .with_rank_at(DpRank(2), "tcp://two:7000", None);
        let checked = engine.check().unwrap();
        let sockets = checked.subscriptions.iter().map(|subscription| {
            let rank = subscription.stream.dp_rank.0;
            (
                rank,
                subscription.endpoint.as_str(),
                subscription.replay_endpoint.as_deref(),
            )
        });
        let expected = [
            (0, "tcp://one:5557", Some("tcp://one:6590")),
            (1, "tcp://one:5558", Some("tcp://one:6591")),
            (2, "tcp://two:7000", None),
        ];
        assert_eq!(sockets.into_iter().collect::<Vec<_>>(), expected);
    }
}
