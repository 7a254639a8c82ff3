//! Registers and unregisters the data-parallel ranks of engines through Mooncake's API.

use axum::http::StatusCode;
use kvindex_core::limits::{MAX_BLOCK_SIZE, MAX_DP_RANKS};
use kvindex_proto::v1;
use serde::{Deserialize, Serialize};

use crate::access::Right;
use crate::api::RequestContext;
use crate::compat::body::{in_range, non_empty};
use crate::compat::instances::{RankRegistration, parse_engine_kind, worker_id};
use crate::compat::refusal::Refusal;

#[derive(Deserialize)]
pub(in crate::compat) struct MooncakeRegisterBody {
    r#type: String,
    instance_id: String,
    modelname: String,
    endpoint: String,
    replay_endpoint: Option<String>,
    #[serde(default)]
    tenant_id: String,
    #[serde(default)]
    lora_name: String,
    dp_rank: Option<u32>,
    block_size: u32,
    cache_group: Option<i64>,
    hash_profile: Option<HashProfileBody>,
}

#[derive(Deserialize)]
struct HashProfileBody {
    strategy: Option<String>,
    index_projection: Option<String>,
    algorithm: Option<String>,
    python_hash_seed: Option<String>,
}

#[derive(Deserialize)]
pub(in crate::compat) struct MooncakeUnregisterBody {
    instance_id: String,
    #[serde(default)]
    tenant_id: String,
    dp_rank: Option<u32>,
    // MindIE Motor 3.0 also sends these registration fields when it unregisters. They are accepted
    // and ignored.
    #[serde(rename = "type")]
    _engine: Option<String>,
    #[serde(rename = "modelname")]
    _model: Option<String>,
    #[serde(rename = "block_size")]
    _block_size: Option<u32>,
}

/// Answer of `/register`.
#[derive(Debug, Serialize)]
pub(in crate::compat) struct RegisterAnswer {
    status: &'static str,
    instance_id: String,
}

/// Answer of `/unregister`.
#[derive(Debug, Serialize)]
pub(in crate::compat) struct UnregisterAnswer {
    status: &'static str,
    removed_instances: Vec<String>,
}

/// Handles `/register`.
pub(in crate::compat) async fn register(
    ctx: &RequestContext,
    body: MooncakeRegisterBody,
) -> Result<RegisterAnswer, Refusal> {
    if body.cache_group.is_some_and(|group| group != 0) {
        let message = "must be 0 or null: groups are read from the events";
        return Err(Refusal::for_field("cache_group", "unsupported", message));
    }
    let engine = parse_engine_kind(&body.r#type)?;
    let rank = RankRegistration {
        instance: non_empty("instance_id", &body.instance_id)?,
        tenant: &body.tenant_id,
        rank: rank(body.dp_rank)?,
        model: non_empty("modelname", &body.modelname)?,
        engine,
        endpoint: non_empty("endpoint", &body.endpoint)?,
        replay_endpoint: body.replay_endpoint.as_deref().unwrap_or_default(),
        block_size: Some(in_range("block_size", body.block_size, 1..=MAX_BLOCK_SIZE)?),
        lora: &body.lora_name,
        hash_profile: match body.hash_profile.map(hash_profile).transpose()? {
            Some(profile) if engine == v1::EngineKind::Vllm => Some(profile),
            _ => None,
        },
        replace: false,
    };
    check_endpoint_unused(ctx, &rank)?;
    let instance_id = rank.instance.to_owned();
    // Repeating a registration succeeds. Registering the same rank with a different definition is
    // an error.
    ctx.register(rank).await.map_err(|refusal| {
        if refusal.is_conflict() {
            Refusal {
                status: StatusCode::BAD_REQUEST,
                ..refusal
            }
        } else {
            refusal
        }
    })?;
    Ok(RegisterAnswer {
        status: "registered successfully",
        instance_id,
    })
}

/// Handles `/unregister`.
pub(in crate::compat) async fn unregister(
    ctx: &RequestContext,
    body: MooncakeUnregisterBody,
) -> Result<UnregisterAnswer, Refusal> {
    let instance = non_empty("instance_id", &body.instance_id)?;
    let rank = rank(body.dp_rank)?;
    let tenant = ctx.tenant(Right::Admin, &body.tenant_id)?;
    let name = format!("{instance}|{tenant}|{rank}");
    if !ctx.unregister(&tenant, instance, rank).await? {
        return Err(Refusal::not_found(format!("service not found: {name}")));
    }
    Ok(UnregisterAnswer {
        status: "unregistered successfully",
        removed_instances: vec![name],
    })
}

fn rank(number: Option<u32>) -> Result<u32, Refusal> {
    in_range("dp_rank", number.unwrap_or(0), 0..=MAX_DP_RANKS - 1)
}

fn check_endpoint_unused(ctx: &RequestContext, rank: &RankRegistration<'_>) -> Result<(), Refusal> {
    let tenant = ctx.tenant(Right::Admin, rank.tenant)?;
    let worker = worker_id(&tenant, rank.instance, rank.rank);
    match ctx.other_worker_at(rank.endpoint, &worker) {
        None => Ok(()),
        Some(holder) => {
            let message = format!(
                "{:?} is already registered as worker {holder}",
                rank.endpoint
            );
            Err(Refusal::for_field(
                "endpoint",
                "invalid_registration",
                message,
            ))
        }
    }
}

/// Validates the engine's hash profile (the settings of its block hashes), and converts it to
/// kvindex's form. Queries by tokens do not need a profile.
fn hash_profile(body: HashProfileBody) -> Result<v1::HashProfile, Refusal> {
    for (name, value, supported) in [
        ("strategy", body.strategy, "vllm_v1"),
        ("index_projection", body.index_projection, "low64_be"),
    ] {
        if let Some(other) = value.filter(|value| value != supported) {
            let message = format!("is {other:?}, must be {supported}");
            return Err(Refusal::for_field(
                &format!("hash_profile.{name}"),
                "unsupported",
                message,
            ));
        }
    }
    let algorithm = body
        .algorithm
        .ok_or_else(|| Refusal::missing("hash_profile.algorithm"))?;
    Ok(v1::HashProfile {
        algorithm,
        hash_seed: body.python_hash_seed,
        none_hash: None,
    })
}
