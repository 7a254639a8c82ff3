//! Registers the ranks of engine instances as workers. Other indexers register each data-parallel
//! rank separately. Adding a rank to an existing worker would change the worker's event streams,
//! which drops its indexed blocks. Therefore each rank becomes a worker, with a label that names
//! its instance.
//!
//! The worker's id is `tenant/instance/rank`, because a caller that is bound to a tenant may only
//! use ids that begin with it. Values that a dialect must return, but for which a definition has no
//! field, are labels too. So the registry is the only storage, and snapshots and replicas keep
//! everything.

use kvindex_proto::v1;
use std::collections::BTreeMap;

use super::fold::INSTANCE_LABEL;
use super::refusal::Refusal;
use crate::access::Right;
use crate::api::{ApiError, ApiErrorKind, RequestContext};
use kvindex_engines::workers::BLOCK_SIZE_LABEL;
use kvindex_net::Endpoint;

/// Label with the LoRA adapter given at registration. It appears only in worker listings and does
/// not affect matching, because events name their adapter themselves.
pub(super) const LORA_LABEL: &str = "kvindex.io/lora-name";

/// A rank to register.
#[derive(Debug, Default)]
pub(super) struct RankRegistration<'a> {
    pub(super) instance: &'a str,
    /// Tenant as given in the request.
    pub(super) tenant: &'a str,
    pub(super) rank: u32,
    pub(super) model: &'a str,
    pub(super) engine: v1::EngineKind,
    pub(super) endpoint: &'a str,
    pub(super) replay_endpoint: &'a str,
    pub(super) block_size: Option<u32>,
    pub(super) lora: &'a str,
    pub(super) hash_profile: Option<v1::HashProfile>,
    /// Whether to replace a different registration of the same rank.
    pub(super) replace: bool,
}

/// Returns the id of a rank's worker. The id begins with the tenant, because a caller that is
/// restricted to certain tenants may only use ids with such a prefix.
pub(super) fn worker_id(tenant: &str, instance: &str, rank: u32) -> String {
    format!("{tenant}/{instance}/{rank}")
}

/// Returns the name of a worker's instance. For a worker registered through kvindex's own API, that
/// is the worker id.
pub(super) fn instance_name(worker: &v1::Worker) -> &str {
    worker
        .labels
        .get(INSTANCE_LABEL)
        .unwrap_or(&worker.worker_id)
}

/// Returns the rank from a worker's id.
pub(super) fn parse_rank(worker_id: &str) -> Option<u32> {
    worker_id.rsplit('/').next()?.parse().ok()
}

/// Returns the engine for a registration's `type`.
pub(super) fn parse_engine_kind(kind: &str) -> Result<v1::EngineKind, Refusal> {
    match kind.to_ascii_lowercase().parse() {
        Ok(v1::EngineKind::Unspecified | v1::EngineKind::Other) | Err(_) => {
            Err(Refusal::for_field(
                "type",
                "unsupported",
                format!("is {kind:?}, must be vLLM or SGLang"),
            ))
        }
        Ok(engine) => Ok(engine),
    }
}

impl RankRegistration<'_> {
    fn labels(&self) -> BTreeMap<String, String> {
        let mut labels = BTreeMap::from([(INSTANCE_LABEL.to_owned(), self.instance.to_owned())]);
        if let Some(size) = self.block_size {
            labels.insert(BLOCK_SIZE_LABEL.into(), size.to_string());
        }
        if !self.lora.is_empty() {
            labels.insert(LORA_LABEL.into(), self.lora.to_owned());
        }
        labels
    }

    fn request(self, tenant: &str) -> v1::RegisterRequest {
        v1::RegisterRequest {
            worker_id: worker_id(tenant, self.instance, self.rank),
            model: self.model.into(),
            tenant: tenant.into(),
            engine: self.engine.into(),
            labels: self.labels(),
            streams: vec![v1::StreamSource {
                dp_rank: self.rank,
                endpoint: self.endpoint.into(),
                replay_endpoint: self.replay_endpoint.into(),
                topic: String::new(),
                snapshot_endpoint: String::new(),
            }],
            hash_profile: self.hash_profile,
            replace: self.replace,
            ..v1::RegisterRequest::default()
        }
    }
}

impl RequestContext {
    /// Returns the tenant named in the request, or else the caller's, after checking the caller's
    /// right.
    pub(super) fn tenant(&self, right: Right, named: &str) -> Result<String, Refusal> {
        Ok(self
            .caller
            .tenant(right, named)
            .map(str::to_owned)
            .map_err(ApiError::from)?)
    }

    /// Registers a rank. Returns true if it is new.
    pub(super) async fn register(&self, rank: RankRegistration<'_>) -> Result<bool, Refusal> {
        // Reject an endpoint that kvindex would bind to, because the other indexers always connect
        // to the engine.
        if Endpoint::parse(rank.endpoint).is_ok_and(|endpoint| endpoint.binds()) {
            let message = format!("{:?} has no host to connect to", rank.endpoint);
            return Err(Refusal::for_field("endpoint", "invalid_value", message));
        }
        let tenant = self.tenant(Right::Admin, rank.tenant)?;
        let request = rank.request(&tenant);
        let answer = self.api.register(&self.caller, request).await;
        Ok(answer
            .map_err(|error| Refusal::from(error).with_dialect_field())?
            .outcome()
            == v1::RegisterOutcome::Created)
    }

    /// Unregisters a rank. Returns whether it was registered. A worker with the same id but without
    /// the instance's label was registered in another way and is not removed.
    pub(super) async fn unregister(
        &self,
        tenant: &str,
        instance: &str,
        rank: u32,
    ) -> Result<bool, Refusal> {
        let worker_id = worker_id(tenant, instance, rank);
        let known = self.api.definition(&worker_id);
        if known.is_some_and(|known| {
            known
                .spec
                .labels
                .get(INSTANCE_LABEL)
                .is_none_or(|name| name != instance)
        }) {
            return Ok(false);
        }
        let answer = self
            .api
            .unregister(&self.caller, v1::UnregisterRequest { worker_id })
            .await;
        Ok(answer
            .map_err(|error| Refusal::from(error).with_dialect_field())?
            .removed)
    }

    /// Returns a worker other than `worker` that is registered with this endpoint.
    pub(super) fn other_worker_at(&self, endpoint: &str, worker: &str) -> Option<String> {
        let wanted = Endpoint::parse(endpoint).ok()?.dedup_key();
        let mut holder = None;
        self.api.for_each_worker(&self.caller, |definition| {
            let is_same_endpoint = |text: &str| {
                Endpoint::parse(text).is_ok_and(|endpoint| endpoint.dedup_key() == wanted)
            };
            let id = definition.spec.id.as_str();
            if id != worker
                && definition
                    .streams
                    .iter()
                    .any(|stream| is_same_endpoint(&stream.endpoint))
            {
                holder = Some(id.to_owned());
            }
        });
        holder
    }

    /// Returns all workers that the caller may see. Counts as a query.
    pub(super) async fn workers(
        &self,
        request: v1::ListWorkersRequest,
    ) -> Result<Vec<v1::Worker>, Refusal> {
        Ok(self.api.list_workers(&self.caller, &request).await?.workers)
    }
}

impl Refusal {
    /// Replaces kvindex's own field names in the error with those of the other indexers' APIs.
    fn with_dialect_field(mut self) -> Self {
        let Some(field) = self.field.take() else {
            return self;
        };
        let name = match field.as_str() {
            "worker_id" => "instance_id",
            other => other.strip_prefix("streams[0].").unwrap_or(other),
        };
        self.message = self.message.replacen(&field, name, 1);
        self.field = Some(name.to_owned());
        self
    }

    /// Returns whether the rank or endpoint is already registered.
    pub(super) fn is_conflict(&self) -> bool {
        self.status == axum::http::StatusCode::CONFLICT
    }

    /// Creates an error for something that is not registered.
    pub(super) fn not_found(message: impl Into<String>) -> Self {
        ApiError::new(ApiErrorKind::NotFound, message).into()
    }
}
