//! API of kv-conductor, the index that MindIE Motor's scheduler and InferNex's hermes-router call.
//!
//! Source: `motor/kv_conductor/src/protocols.rs` in Ascend/MindIE-Motor, commit aefde3e6.
//! docs/use/dialects.md lists the deliberate differences.

use kvindex_core::limits::{MAX_BLOCK_SIZE, MAX_DP_RANKS};
use kvindex_proto::v1;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use super::body::{DialectBody, Numbers, in_range, non_empty};
use super::dynamo::chain;
use super::fold::{Instances, RankMatch, max_of};
use super::instances::{RankRegistration, instance_name, parse_engine_kind};
use super::native_query::QueryResult;
use super::refusal::Refusal;
use super::wire::{MapOf, QueryBy, RankKey};
use crate::access::Right;
use crate::api::{CallKind, CallSpec, DialectCall, RequestContext};

/// Routes of kv-conductor's API. `/events` is not served: engines that push their events use the
/// native `Publish`.
pub(super) const ROUTES: [DialectCall; 6] = [
    call("POST", "/query", "kv_conductor_query", CallKind::Query),
    call(
        "POST",
        "/query_by_hash",
        "kv_conductor_query_by_hash",
        CallKind::Query,
    ),
    call(
        "POST",
        "/register",
        "kv_conductor_register",
        CallKind::Change,
    ),
    call(
        "POST",
        "/unregister",
        "kv_conductor_unregister",
        CallKind::Change,
    ),
    call("GET", "/workers", "kv_conductor_workers", CallKind::Listing),
    call("GET", "/health", "kv_conductor_health", CallKind::Probe),
];

const fn call(
    method: &'static str,
    path: &'static str,
    name: &'static str,
    kind: CallKind,
) -> DialectCall {
    DialectCall::new(method, path, CallSpec::new(name, kind))
}

/// kv-conductor's names for the device's memory.
const DEVICE_MEDIA: [&str; 5] = ["npu", "gpu", "xpu", "hbm", "device"];
const POOL_REMEDY: &str = "kvindex does not follow the events of a pool. It asks a Mooncake master itself, if \
                           [[pools]] in its configuration names one";

#[derive(Deserialize)]
struct KvConductorQueryBody {
    model: String,
    block_size: u32,
    #[serde(default)]
    tenant_id: String,
    token_ids: Option<Numbers<u32>>,
    block_hashes: Option<Numbers<serde_json::Number>>,
    cache_identity: Option<IgnoredAny>,
}

/// A query by token ids, or by hashes of each block's own content, computed as in Dynamo.
#[derive(Debug)]
pub(super) struct KvConductorQuery {
    pub(super) prompt: v1::Prompt,
}

/// The match of one instance.
#[derive(Debug, Serialize)]
struct InstanceBlocks<Ranks> {
    /// Longest match of any rank, in tokens.
    longest_matched: u64,
    /// The ranks with a match.
    #[serde(rename = "DP")]
    ranks: Ranks,
}

/// The match of one rank. The three block counts cover consecutive parts of the prompt, so each
/// block counts once.
#[derive(Debug, Serialize)]
struct RankBlocks {
    matched_tokens: u64,
    npu_blocks: u64,
    cpu_blocks: u64,
    disk_blocks: u64,
}

impl RankBlocks {
    fn from_rank(rank: &RankMatch<'_>, block_size: u64) -> Self {
        Self {
            matched_tokens: rank.matched,
            npu_blocks: rank.device / block_size,
            cpu_blocks: (rank.host - rank.device) / block_size,
            disk_blocks: (rank.matched - rank.host) / block_size,
        }
    }
}

/// Returns the answer for the instances with a match, which it lists under their tenant.
pub(super) fn answer(instances: &Instances<'_>, tenant: &str, block_size: u64) -> impl Serialize {
    let matches = instances.iter().map(move |(name, ranks)| {
        let blocks = ranks.iter().map(move |rank| {
            (
                RankKey(rank.number),
                RankBlocks::from_rank(rank, block_size),
            )
        });
        let matched = InstanceBlocks {
            longest_matched: max_of(ranks, |rank| rank.matched),
            ranks: MapOf(blocks),
        };
        (name, matched)
    });
    MapOf(std::iter::once((tenant, MapOf(matches))))
}

impl KvConductorQuery {
    pub(super) fn read(body: DialectBody<'_>, by: QueryBy) -> Result<Self, Refusal> {
        let query: KvConductorQueryBody = body.parse()?;
        if query.cache_identity.is_some() {
            // Ignoring this field would return the base model's matches for a request with an
            // adapter or a salt.
            let message = "is not supported; use the client's legacy identity mode";
            return Err(Refusal::for_field("cache_identity", "unsupported", message));
        }
        let content = match by {
            QueryBy::Tokens => {
                let ids = query
                    .token_ids
                    .ok_or_else(|| Refusal::missing("token_ids"))?;
                ids.into_prompt(body.limits)?
            }
            QueryBy::Hashes => {
                let hashes = query
                    .block_hashes
                    .ok_or_else(|| Refusal::missing("block_hashes"))?;
                v1::Prompt {
                    sequence_hashes: chain(&hashes.list("block_hashes", body.limits)?)?,
                    ..v1::Prompt::default()
                }
            }
        };
        let prompt = v1::Prompt {
            model: non_empty("model", &query.model)?.into(),
            tenant: query.tenant_id,
            block_size: in_range("block_size", query.block_size, 1..=MAX_BLOCK_SIZE)?,
            ..content
        };
        Ok(Self { prompt })
    }

    /// Runs the query, and returns the workers on which the answer is based.
    pub(super) async fn run(self, ctx: &RequestContext) -> Result<QueryResult, Refusal> {
        let model = self.prompt.model.clone();
        let found = ctx.query(self.prompt).await?;
        if found.is_unknown_model {
            let tenant = &found.tenant;
            return Err(Refusal::not_found(format!(
                "no indexer for model={model} tenant={tenant}"
            )));
        }
        Ok(found)
    }
}

#[derive(Deserialize)]
pub(super) struct KvConductorRegisterBody {
    instance_id: String,
    r#type: String,
    modelname: String,
    block_size: u32,
    dp_rank: u32,
    #[serde(default)]
    medium_endpoints: BTreeMap<String, String>,
    endpoint: Option<String>,
    replay_endpoint: Option<String>,
    #[serde(default)]
    tenant_id: String,
}

impl KvConductorRegisterBody {
    /// Returns the one endpoint at which the rank publishes the events of all its storage media
    /// (cache tiers).
    fn device_endpoint(&self) -> Result<&str, Refusal> {
        let unsupported = |field, message: &str| Refusal::for_field(field, "unsupported", message);
        // Motor's client sends an empty string for a medium without an endpoint.
        let media = || {
            self.medium_endpoints
                .iter()
                .filter(|(_, endpoint)| !endpoint.is_empty())
        };
        let device =
            media().find(|(medium, _)| DEVICE_MEDIA.contains(&medium.to_lowercase().as_str()));
        let Some((_, endpoint)) = device else {
            return Err(if media().next().is_some() {
                unsupported(
                    "medium_endpoints",
                    &format!("has no npu, so it registers a pool; {POOL_REMEDY}"),
                )
            } else if self.endpoint.is_some() {
                let remedy = "For an engine, set medium_endpoints.npu";
                unsupported(
                    "endpoint",
                    &format!("registers a pool; {POOL_REMEDY}. {remedy}"),
                )
            } else {
                unsupported(
                    "medium_endpoints",
                    "needs the engine's ZeroMQ endpoint as npu; /events is not served",
                )
            });
        };
        match media().find(|(_, other)| *other != endpoint) {
            None => Ok(endpoint),
            Some((medium, _)) => Err(unsupported(
                "medium_endpoints",
                &format!(
                    "{medium} differs from npu, and kvindex follows one stream for each rank; leave it out"
                ),
            )),
        }
    }
}

/// Handles `/register`. As in kv-conductor, registering a rank again replaces its endpoint.
pub(super) async fn register(
    ctx: &RequestContext,
    body: KvConductorRegisterBody,
) -> Result<(), Refusal> {
    let rank = RankRegistration {
        endpoint: body.device_endpoint()?,
        instance: non_empty("instance_id", &body.instance_id)?,
        tenant: &body.tenant_id,
        rank: in_range("dp_rank", body.dp_rank, 0..=MAX_DP_RANKS - 1)?,
        model: non_empty("modelname", &body.modelname)?,
        engine: parse_engine_kind(&body.r#type)?,
        replay_endpoint: body.replay_endpoint.as_deref().unwrap_or_default(),
        block_size: Some(in_range("block_size", body.block_size, 1..=MAX_BLOCK_SIZE)?),
        replace: true,
        ..RankRegistration::default()
    };
    ctx.register(rank).await.map(drop)
}

#[derive(Deserialize)]
pub(super) struct KvConductorUnregisterBody {
    instance_id: String,
    dp_rank: u32,
    #[serde(default)]
    tenant_id: String,
}

/// Handles `/unregister`.
pub(super) async fn unregister(
    ctx: &RequestContext,
    body: KvConductorUnregisterBody,
) -> Result<(), Refusal> {
    let instance = non_empty("instance_id", &body.instance_id)?;
    let tenant = ctx.tenant(Right::Admin, &body.tenant_id)?;
    if ctx.unregister(&tenant, instance, body.dp_rank).await? {
        Ok(())
    } else {
        Err(Refusal::not_found(format!("instance {instance} not found")))
    }
}

/// Answer of `/workers`. Clients re-register any ranks that are missing from it.
#[derive(Debug, Serialize)]
pub(super) struct InstanceList {
    workers: Vec<InstanceSummary>,
}

#[derive(Debug, Serialize)]
struct InstanceSummary {
    instance_id: String,
    model_name: String,
    tenant_id: String,
    /// Endpoints, keyed by data-parallel rank.
    endpoints: BTreeMap<u32, RankEndpoints>,
}

#[derive(Debug, Serialize)]
struct RankEndpoints {
    medium_endpoints: BTreeMap<&'static str, String>,
    engine_type: &'static str,
    dp_rank: u32,
    replay_endpoint: Option<String>,
}

/// Lists the instances that the caller may see, with their ranks that publish events.
pub(super) async fn workers(ctx: &RequestContext) -> Result<InstanceList, Refusal> {
    let workers = ctx.workers(v1::ListWorkersRequest::default()).await?;
    let mut instances = BTreeMap::new();
    for worker in workers.iter().filter(|worker| !worker.streams.is_empty()) {
        let name = instance_name(worker);
        let instance = instances
            .entry((&worker.tenant, name))
            .or_insert_with(|| InstanceSummary {
                instance_id: name.to_owned(),
                model_name: worker.model.clone(),
                tenant_id: worker.tenant.clone(),
                endpoints: BTreeMap::new(),
            });
        for stream in &worker.streams {
            let endpoints = RankEndpoints {
                medium_endpoints: stream
                    .endpoint
                    .iter()
                    .map(|endpoint| ("npu", endpoint.clone()))
                    .collect(),
                engine_type: worker.engine().name(),
                dp_rank: stream.dp_rank,
                replay_endpoint: stream.replay_endpoint.clone(),
            };
            instance.endpoints.insert(stream.dp_rank, endpoints);
        }
    }
    Ok(InstanceList {
        workers: instances.into_values().collect(),
    })
}
