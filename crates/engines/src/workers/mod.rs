//! Worker definitions: as written in the configuration file or in a register call, and as checked
//! and kept by the node. Both sources share one definition and one check.
//!
//! A worker has data-parallel ranks, and each rank may have a stream of KV events: see
//! [`WorkerDefinition::ranks`].

mod choice;
mod connector;
mod from_engine;
mod hash_profile;
mod identity;
mod kv_groups;
mod pairing;
mod pairs;
mod pull_key;
mod ranks;
mod reported_cache;
mod shared_endpoints;
pub(crate) mod sources;
mod transfer;

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

use kvindex_core::command::GapPolicy;
use kvindex_core::engine::{ClearPolicy, EventKeys, HiddenIdentity};
use kvindex_core::internal::Version;
use kvindex_core::limits::MAX_BLOCK_SIZE;
use kvindex_core::worker::InvalidWorker;
use kvindex_core::worker::{CopyPolicy, DEFAULT_TENANT, PodRef};
use kvindex_core::{DpRank, EngineKind, WorkerId, WorkerSpec};

pub use choice::WrittenChoice;
pub use connector::Connector;
pub use from_engine::EngineField;
pub use hash_profile::RawHashProfile;
pub use identity::{KvIdentity, KvProperty};
pub use kv_groups::{RawGroup, RawGroupKind};
use kvindex_net::{Host, HostPort};
pub use pairing::{PairConflict, PairProfile, Pairing};
pub use pairs::{AllowedPairs, CheckedWorker, PairCheck, PairFault};
pub use pull_key::{NoPulls, PullKey};
pub use ranks::{RankRouting, RankSpread, UnseenRank};
pub use reported_cache::ReportedCache;
pub use shared_endpoints::EndpointUsers;
pub use transfer::{
    DEFAULT_BOOTSTRAP_PORT, PeerAddress, RankEngineId, TransferFacts, TransferSettings,
};

/// Label with the block size in tokens, set when a worker registers through the compatibility API
/// for another indexer. A definition has no block size field, because the worker's events contain
/// the size.
pub const BLOCK_SIZE_LABEL: &str = "kvindex.io/block-size";

/// Prefix of the address of an engine that serves HTTPS.
const HTTPS: &str = "https://";

/// An invalid field of a definition.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {message}")]
pub struct FieldError {
    /// Path of the field.
    pub field: String,
    /// What is wrong, with the limit or the accepted values.
    pub message: String,
}

impl FieldError {
    /// Creates an error about `field`.
    pub fn new(field: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            field: field.into(),
            message: message.into(),
        }
    }
}

/// A definition as written. Field meanings are those of `RegisterRequest` in `ingest.proto`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[allow(missing_docs)] // documented once, in the protocol file
pub struct RawWorker {
    pub worker_id: String,
    pub model: String,
    /// See [`WorkerDefinition::base_names`]. Only discovery sets it.
    #[serde(skip)]
    pub base_names: Vec<String>,
    /// See [`WorkerDefinition::by_tenant`]. Only the API sets it.
    #[serde(skip)]
    pub by_tenant: bool,
    /// See [`WorkerDefinition::rank_routing`]. It cannot be configured, but is derived from the
    /// engine's settings.
    #[serde(skip)]
    pub rank_routing: RankRouting,
    pub tenant: String,
    pub engine: WrittenChoice<EngineKind>,
    pub engine_version: Option<String>,
    pub address: Option<String>,
    pub pod: Option<PodRef>,
    pub service: Option<String>,
    pub role: Option<String>,
    pub pd_group: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub copies: WrittenChoice<CopyPolicy>,
    pub gap_policy: WrittenChoice<GapPolicy>,
    pub streams: Vec<RawStream>,
    pub endpoint: String,
    pub replay_endpoint: String,
    pub snapshot_endpoint: String,
    pub topic: String,
    pub data_parallel_size: u32,
    pub groups: Vec<RawGroup>,
    pub cleared: WrittenChoice<ClearPolicy>,
    pub hidden_identity: WrittenChoice<HiddenIdentity>,
    pub offload_chunk: u32,
    pub hash_profile: Option<RawHashProfile>,
    pub connector: WrittenChoice<Connector>,
    pub bootstrap_port: u32,
    pub peer_host: String,
    pub peer_port: u32,
    pub weights: String,
    pub shared_store: String,
}

/// One event stream as written; see `StreamSource` in `ingest.proto`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[allow(missing_docs)]
pub struct RawStream {
    pub dp_rank: u32,
    pub endpoint: String,
    pub replay_endpoint: String,
    pub snapshot_endpoint: String,
    pub topic: String,
}

/// A checked worker definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerDefinition {
    /// Properties of the worker that the index keeps; see [`indexed_spec`](Self::indexed_spec).
    #[serde(flatten)]
    pub spec: WorkerSpec,
    /// The ranks whose events a node subscribes to, by rank.
    pub streams: Vec<StreamSource>,
    /// The ranks without an event stream, sorted by rank. If this list and `streams` are both
    /// empty, the worker's events are pushed to the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unseen_ranks: Vec<UnseenRank>,
    /// What to do with the worker's blocks when lost events cannot be recovered.
    pub gap_policy: GapPolicy,
    /// Expected hash settings of the engine, compared with the hashes in its events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash_profile: Option<RawHashProfile>,
    /// Whether the engine serves HTTPS at its address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub https: bool,
    /// All names of the base model, if the engine's command line is known; otherwise empty. If the
    /// engine does not mark its adapters in `/v1/models`, its other names count as adapters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub base_names: Vec<String>,
    /// The fields whose values come from the engine.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub from_engine: BTreeSet<EngineField>,
    /// Whether a caller that is limited to some tenants has registered the worker.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub by_tenant: bool,
    /// How a request reaches one of the worker's ranks.
    #[serde(default, skip_serializing_if = "RankRouting::is_default")]
    pub rank_routing: RankRouting,
    /// Whether the pod that serves the worker's requests is not ready. Only discovery sets it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pod_unready: bool,
    /// Whether the worker's own pod, or the pod that serves its requests, is being deleted. If so,
    /// `pod_unready` is set too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pod_terminating: bool,
    /// The `host:port` of the proxy that forwards requests to the prefill/decode pairs in the
    /// worker's group. Only discovery sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pd_proxy: Option<String>,
    /// The engine's KV transfer settings: its connectors, the tier through which it pulls KV from
    /// other engines, and the identity of its weights and its KV format.
    #[serde(default, skip_serializing_if = "TransferFacts::is_empty")]
    pub transfer: TransferFacts,
    /// What the engine has reported about its cache.
    #[serde(default, skip_serializing_if = "ReportedCache::is_empty")]
    pub reported_cache: ReportedCache,
}

/// Event source of one data-parallel rank.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamSource {
    /// Number of the rank.
    pub dp_rank: DpRank,
    /// ZeroMQ PUB endpoint: the engine's, or one that kvindex binds for the engine to connect to
    /// (`tcp://*:port`, `bind+tcp://address:port`).
    pub endpoint: String,
    /// ZeroMQ ROUTER endpoint from which lost batches are requested.
    pub replay_endpoint: Option<String>,
    /// Topic to subscribe to; empty for all topics.
    pub topic: String,
    /// ZeroMQ ROUTER endpoint that serves snapshots of the engine's cache. Programs before cluster
    /// version 3 cannot read a source that has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_endpoint: Option<String>,
}

impl RawWorker {
    /// Checks every field. `gap_policy` is the default for a definition that sets none. The result
    /// may still lack fields that its engine must report, see [`WorkerDefinition::needs_engine`].
    ///
    /// # Errors
    /// Returns an error for the first field that is missing, malformed or contradicts another.
    pub fn check(self, gap_policy: GapPolicy) -> Result<WorkerDefinition, FieldError> {
        let id = self.id()?;
        let from_engine = self.engine_fields();
        let streams = self.sources()?;
        let transfer = TransferFacts {
            stated: transfer::stated_by(&self)?,
            ..TransferFacts::default()
        };
        let address = self.host_and_port();
        let https = self
            .address
            .is_some_and(|address| address.starts_with(HTTPS));
        let spec = WorkerSpec::new(id, self.model)
            .with_tenant(if self.tenant.is_empty() {
                DEFAULT_TENANT.into()
            } else {
                self.tenant
            })
            .with_engine(self.engine.optional("engine")?.unwrap_or_default())
            .with_engine_version(non_empty(self.engine_version))
            .with_address(address)
            .with_pod(self.pod)
            .with_service(non_empty(self.service))
            .with_role(non_empty(self.role))
            .with_pd_group(non_empty(self.pd_group))
            .with_labels(self.labels)
            .with_copies(self.copies.optional("copies")?.unwrap_or_default())
            .with_groups(kv_groups::check(&self.groups)?)
            .with_cleared(self.cleared.optional("cleared")?.unwrap_or_default())
            .with_hidden_identity(
                self.hidden_identity
                    .optional("hidden_identity")?
                    .unwrap_or_default(),
            )
            .with_offload_chunk(offload_chunk(self.offload_chunk)?);
        check_spec(&spec, &from_engine)?;
        let gap_policy = self
            .gap_policy
            .optional("gap_policy")?
            .unwrap_or(gap_policy);
        let hash_profile = self.hash_profile.and_then(RawHashProfile::non_empty);
        let base_names = self.base_names;
        let by_tenant = self.by_tenant;
        let definition = WorkerDefinition {
            spec,
            streams,
            unseen_ranks: Vec::new(),
            gap_policy,
            hash_profile,
            https,
            base_names,
            from_engine,
            by_tenant,
            rank_routing: self.rank_routing,
            pod_unready: false,
            pod_terminating: false,
            pd_proxy: None,
            transfer,
            reported_cache: ReportedCache::default(),
        };
        if !definition.needs_engine() {
            definition.check_hash_profile()?;
        }
        Ok(definition)
    }

    /// Returns the address without its scheme and path. An invalid one is returned as it is.
    fn host_and_port(&self) -> Option<String> {
        let address = self
            .address
            .as_deref()
            .filter(|address| !address.is_empty())?;
        let unparsed = |_| address.strip_prefix(HTTPS).unwrap_or(address).to_owned();
        Some(
            crate::EngineAddress::parse_base_url(address)
                .map_or_else(unparsed, |url| url.authority),
        )
    }

    /// Returns the worker's id, which defaults to its address. If a tenant registers the worker,
    /// the default includes the required prefix `tenant/`.
    fn id(&self) -> Result<WorkerId, FieldError> {
        let id = match self.host_and_port().filter(|_| self.worker_id.is_empty()) {
            Some(address) if self.by_tenant => format!("{}/{address}", self.tenant),
            Some(address) => address,
            None => self.worker_id.clone(),
        };
        WorkerId::new(id).map_err(|error| FieldError::new("worker_id", error.to_string()))
    }

    fn sources(&self) -> Result<Vec<StreamSource>, FieldError> {
        let sources = match (self.streams.is_empty(), self.endpoint.is_empty()) {
            (false, false) => {
                let message = "give either streams, or endpoint with data_parallel_size, not both";
                return Err(FieldError::new("endpoint", message));
            }
            (false, true) => sources::from_streams(&self.streams)?,
            (true, false) => {
                let ranks = self.data_parallel_size.max(1);
                sources::from_base_endpoint(
                    &self.endpoint,
                    &self.replay_endpoint,
                    &self.snapshot_endpoint,
                    &self.topic,
                    ranks,
                )?
            }
            (true, true) if !self.replay_endpoint.is_empty() => {
                return Err(FieldError::new("replay_endpoint", "needs endpoint"));
            }
            (true, true) if !self.snapshot_endpoint.is_empty() => {
                return Err(FieldError::new("snapshot_endpoint", "needs endpoint"));
            }
            (true, true) if !self.topic.is_empty() => {
                return Err(FieldError::new("topic", "needs endpoint"));
            }
            (true, true) if self.data_parallel_size > 1 => {
                return Err(FieldError::new("data_parallel_size", "needs endpoint"));
            }
            (true, true) => Vec::new(),
        };
        Ok(sources)
    }
}

/// Checks the names, the engine's release and the address.
fn check_spec(spec: &WorkerSpec, from_engine: &BTreeSet<EngineField>) -> Result<(), FieldError> {
    let mut spec = spec.clone();
    if from_engine.contains(&EngineField::Model) {
        spec.model = "not reported yet".into();
    }
    spec.validate().map_err(|error| match &error {
        InvalidWorker::Name(name) => FieldError::new(name_field(name), error.to_string()),
        InvalidWorker::Engine(_) => FieldError::new("engine_version", error.to_string()),
        _ => FieldError::new("worker", error.to_string()),
    })?;
    spec.address.as_deref().map(parse_address).transpose()?;
    Ok(())
}

/// Parses a worker's address. Routers send prompts and credentials to it, so it must be nothing but
/// a host and a port.
fn parse_address(text: &str) -> Result<HostPort, FieldError> {
    let reason = match HostPort::parse(text) {
        _ if text.contains('/') => "contains another scheme or a path".to_owned(),
        Ok(HostPort { port: 0, .. }) => "has port 0".to_owned(),
        Ok(HostPort {
            host: Host::Zoned(..),
            ..
        }) => "names an interface, which other machines cannot use".to_owned(),
        Ok(address) => return Ok(address),
        Err(error) => error.to_string(),
    };
    Err(FieldError::new(
        "address",
        format!(
            "must be host:port or a base URL, such as 10.0.0.7:8000 or https://10.0.0.7:8000/v1; {text:?} {reason}"
        ),
    ))
}

impl WorkerDefinition {
    pub(crate) fn check_hash_profile(&self) -> Result<(), FieldError> {
        self.hash_profile
            .as_ref()
            .map(|profile| profile.resolve(&self.spec))
            .transpose()?;
        Ok(())
    }

    /// Returns the host and port at which the worker serves requests, if it has an address.
    pub fn address(&self) -> Option<HostPort> {
        parse_address(self.spec.address.as_deref()?).ok()
    }

    /// Returns the block size in tokens from [`BLOCK_SIZE_LABEL`]. An invalid value, which a caller
    /// of kvindex's own API may have set, is ignored.
    pub fn labelled_block_size(&self) -> Option<u32> {
        let size = self.spec.labels.get(BLOCK_SIZE_LABEL)?.parse().ok();
        size.filter(|size| (1..=MAX_BLOCK_SIZE).contains(size))
    }

    /// Returns the differences to `other`, one sentence for each field; empty if both are equal.
    #[must_use]
    pub fn differences(&self, other: &Self) -> Vec<String> {
        let as_map = |definition: &Self| match serde_json::to_value(definition) {
            Ok(serde_json::Value::Object(map)) => map,
            _ => serde_json::Map::new(),
        };
        let ours = as_map(self);
        let theirs = as_map(other);
        let keys: BTreeSet<&String> = ours.keys().chain(theirs.keys()).collect();
        let differing = keys
            .into_iter()
            .filter(|key| ours.get(*key) != theirs.get(*key));
        differing
            .map(|key| {
                let value =
                    |map: &serde_json::Map<String, _>| map.get(key).cloned().unwrap_or_default();
                let old: serde_json::Value = value(&ours);
                let new = value(&theirs);
                format!("{key} is {old}, not {new}")
            })
            .collect()
    }

    /// Returns true if a stream has a snapshot endpoint.
    #[must_use]
    pub fn has_snapshots(&self) -> bool {
        self.streams.iter().any(|it| it.snapshot_endpoint.is_some())
    }

    /// Returns the streams without their snapshot endpoints.
    #[must_use]
    pub fn streams_without_snapshots(&self) -> Vec<StreamSource> {
        let without = |source: &StreamSource| StreamSource {
            snapshot_endpoint: None,
            ..source.clone()
        };
        self.streams.iter().map(without).collect()
    }

    /// Returns true if blocks stored under this definition stay valid under `other`, by the rules of
    /// a cluster version.
    #[must_use]
    pub fn keeps_blocks_under(&self, other: &Self, version: Version) -> bool {
        let are_versions_known =
            self.spec.engine_version.is_some() && other.spec.engine_version.is_some();
        let identity = |definition: &Self| {
            let spec = &definition.spec;
            (
                spec.model.clone(),
                spec.tenant.clone(),
                spec.engine,
                // Compare versions only if both are known. Otherwise the version matters only if it
                // changes the hash scheme, which is compared next.
                spec.engine_version.clone().filter(|_| are_versions_known),
                spec.profile().hash_scheme(EventKeys::Carried, 0),
                (spec.copies, spec.groups.clone()),
                (version < Version::THREE).then_some(spec.cleared),
                definition.streams_without_snapshots(),
            )
        };
        identity(self) == identity(other)
    }
}

fn non_empty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

/// Maximum size in blocks of the chunks in which an engine offloads KV. vLLM uses a few blocks; the
/// limit only rejects obvious mistakes.
pub(crate) const MAX_OFFLOAD_CHUNK: u32 = 4096;

fn offload_chunk(blocks: u32) -> Result<Option<u32>, FieldError> {
    if blocks > MAX_OFFLOAD_CHUNK {
        let message = format!("is {blocks} blocks, the limit is {MAX_OFFLOAD_CHUNK}");
        return Err(FieldError::new("offload_chunk", message));
    }
    Ok(Some(blocks).filter(|blocks| *blocks > 0))
}

#[deny(clippy::wildcard_enum_match_arm)]
fn name_field(error: &kvindex_core::ids::NameError) -> &'static str {
    use kvindex_core::ids::NameError::{ControlCharacter, Empty, TooLong};
    match error {
        Empty { field } | TooLong { field, .. } | ControlCharacter { field } => match *field {
            "label key" | "label value" => "labels",
            field => field,
        },
        _ => "worker",
    }
}

#[cfg(test)]
#[path = "workers_test.rs"]
mod tests;
