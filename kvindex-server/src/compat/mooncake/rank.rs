//! Registers and unregisters ranks. Mooncake's formats differ only in the required fields.

use axum::http::StatusCode;
use kvindex_core::limits::{MAX_BLOCK_SIZE, MAX_DP_RANKS};
use kvindex_proto::v1;
use serde::Serialize;

use crate::access::Right;
use crate::compat::fields::{RequestFields, Scalar};
use crate::compat::instances::{RankRegistration, worker_id};
use crate::compat::native_query::RequestContext;
use crate::compat::refusal::Refusal;
use crate::config::MooncakeJson;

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
    fields: &RequestFields,
    form: MooncakeJson,
) -> Result<RegisterAnswer, Refusal> {
    let engine = engine(fields.required_text("type")?)?;
    let sizes = 1..=MAX_BLOCK_SIZE.into();
    let block_size = match form {
        MooncakeJson::Rfc => fields.number("block_size", &sizes)?,
        MooncakeJson::Conductor => Some(fields.required_number("block_size", &sizes)?),
    };
    if !fields.text("additionalsalt")?.unwrap_or_default().is_empty() {
        let message = "is not supported; register another model name or tenant instead";
        return Err(Refusal::of_field("additionalsalt", "unsupported", message));
    }
    if fields
        .number::<i64>("cache_group", &(i64::MIN.into()..=i64::MAX.into()))?
        .is_some_and(|group| group != 0)
    {
        return Err(Refusal::of_field(
            "cache_group",
            "unsupported",
            "must be 0 or null: groups are read from the events",
        ));
    }
    let rank = RankRegistration {
        instance: fields.required_text("instance_id")?,
        tenant: fields.text("tenant_id")?.unwrap_or_default(),
        rank: rank(fields)?,
        model: fields.required_text("modelname")?,
        engine,
        endpoint: fields.required_text("endpoint")?,
        replay_endpoint: fields.text("replay_endpoint")?.unwrap_or_default(),
        block_size,
        lora: fields.text("lora_name")?.unwrap_or_default(),
        hash_profile: hash_profile(fields)?.filter(|_| engine == "vllm"),
    };
    if form == MooncakeJson::Conductor {
        check_endpoint_unused(ctx, &rank)?;
    }
    let instance_id = rank.instance.to_owned();
    // Registering the same rank again is no error. Another definition is an error in both formats.
    ctx.register(rank).await.map_err(|refusal| {
        if refusal.is_conflict() { Refusal { status: StatusCode::BAD_REQUEST, ..refusal } } else { refusal }
    })?;
    Ok(RegisterAnswer { status: "registered successfully", instance_id })
}

/// Handles `/unregister`.
pub(in crate::compat) async fn unregister(
    ctx: &RequestContext,
    fields: &RequestFields,
) -> Result<UnregisterAnswer, Refusal> {
    let (instance, rank) = (fields.required_text("instance_id")?, rank(fields)?);
    let tenant = ctx.tenant(Right::Admin, fields.text("tenant_id")?.unwrap_or_default())?;
    let name = format!("{instance}|{tenant}|{rank}");
    if !ctx.unregister(&tenant, instance, rank).await? {
        return Err(Refusal::not_found(format!("service not found: {name}")));
    }
    Ok(UnregisterAnswer { status: "unregistered successfully", removed_instances: vec![name] })
}

fn rank(fields: &RequestFields) -> Result<u32, Refusal> {
    let ranks = 0..=i128::from(MAX_DP_RANKS) - 1;
    Ok(fields.number("dp_rank", &ranks)?.unwrap_or(0))
}

fn engine(kind: &str) -> Result<&'static str, Refusal> {
    match kind.to_ascii_lowercase().as_str() {
        "vllm" => Ok("vllm"),
        "sglang" => Ok("sglang"),
        _ => Err(Refusal::of_field("type", "unsupported", format!("is {kind:?}, must be vLLM or SGLang"))),
    }
}

fn check_endpoint_unused(ctx: &RequestContext, rank: &RankRegistration<'_>) -> Result<(), Refusal> {
    let tenant = ctx.tenant(Right::Admin, rank.tenant)?;
    let worker = worker_id(&tenant, rank.instance, rank.rank);
    match ctx.other_worker_at(rank.endpoint, &worker) {
        None => Ok(()),
        Some(holder) => {
            let message = format!("{:?} is already registered as worker {holder}", rank.endpoint);
            Err(Refusal::of_field("endpoint", "invalid_registration", message))
        }
    }
}

/// Reads the engine's hash profile. It is only checked, because queries by tokens do not need it.
fn hash_profile(fields: &RequestFields) -> Result<Option<v1::HashProfile>, Refusal> {
    let values = match fields.scalar("hash_profile") {
        None | Some(Scalar::Null) => return Ok(None),
        Some(Scalar::Map(values)) => values,
        Some(_) => return Err(Refusal::of_field("hash_profile", "invalid_type", "must be an object")),
    };
    let text = |name: &str| match values.iter().find(|(known, _)| known == name).map(|(_, value)| value) {
        None | Some(Scalar::Null) => Ok(None),
        Some(Scalar::Text(text)) => Ok(Some(text.as_str())),
        Some(_) => {
            Err(Refusal::of_field(&format!("hash_profile.{name}"), "invalid_type", "must be a string"))
        }
    };
    for (name, supported) in [("strategy", "vllm_v1"), ("index_projection", "low64_be")] {
        if let Some(other) = text(name)?.filter(|value| *value != supported) {
            let message = format!("is {other:?}, must be {supported}");
            return Err(Refusal::of_field(&format!("hash_profile.{name}"), "unsupported", message));
        }
    }
    let Some(algorithm) = text("algorithm")? else {
        return Err(Refusal::of_field("hash_profile.algorithm", "missing", "is required"));
    };
    let hash_seed = text("python_hash_seed")?.map(str::to_owned);
    Ok(Some(v1::HashProfile { algorithm: algorithm.into(), hash_seed, none_hash: None }))
}
