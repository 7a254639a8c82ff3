//! Handles `/services` and `/global_view` of Mooncake's API, which list the workers.

use kvindex_proto::v1;
use serde::Serialize;
use std::collections::BTreeMap;

use crate::api::RequestContext;
use crate::compat::instances::{LORA_LABEL, instance_name};
use crate::compat::refusal::Refusal;
use kvindex_engines::workers::BLOCK_SIZE_LABEL;

/// Answer of `/services`.
#[derive(Debug, Serialize)]
pub(in crate::compat) struct ServicesAnswer {
    count: usize,
    services: Vec<ServiceEntry>,
}

/// One rank of an instance. The field names follow the first implementation of this call.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceEntry {
    endpoint: String,
    replay_endpoint: String,
    r#type: &'static str,
    model_name: String,
    lora_name: String,
    #[serde(rename = "TenantID")]
    tenant_id: String,
    #[serde(rename = "InstanceID")]
    instance_id: String,
    block_size: u32,
    #[serde(rename = "DPRank")]
    dp_rank: u32,
    cache_group: Option<u32>,
    hash_profile: Option<ListedHashProfile>,
}

/// The block hash settings with which an engine was registered.
#[derive(Debug, Clone, Serialize)]
struct ListedHashProfile {
    strategy: &'static str,
    algorithm: String,
    python_hash_seed: String,
    index_projection: &'static str,
}

/// Answer of `/global_view`.
#[derive(Debug, Serialize)]
pub(in crate::compat) struct GlobalView {
    context_count: usize,
    contexts: Vec<ConductorContext>,
}

/// A model of one tenant, with its instances.
#[derive(Debug, Serialize)]
pub(in crate::compat) struct ConductorContext {
    model_name: String,
    lora_name: String,
    block_size: u32,
    tenant_id: String,
    /// Number of cached blocks, summed over all ranks.
    prefix_count: u64,
    hash_profile: Option<ListedHashProfile>,
    instances: BTreeMap<String, Vec<u32>>,
}

fn label(worker: &v1::Worker, name: &str) -> String {
    worker.labels.get(name).cloned().unwrap_or_default()
}

/// Returns the registered block size, or 0 if there is none.
fn block_size(worker: &v1::Worker) -> u32 {
    label(worker, BLOCK_SIZE_LABEL).parse().unwrap_or(0)
}

fn profile(worker: &v1::Worker) -> Option<ListedHashProfile> {
    let registered = worker.hash_profile.as_ref()?;
    Some(ListedHashProfile {
        strategy: "vllm_v1",
        algorithm: registered.algorithm.clone(),
        python_hash_seed: registered.hash_seed.clone().unwrap_or_default(),
        index_projection: "low64_be",
    })
}

/// Lists the ranks of all workers that the caller may see.
pub(in crate::compat) async fn services(ctx: &RequestContext) -> Result<ServicesAnswer, Refusal> {
    let workers = ctx.workers(v1::ListWorkersRequest::default()).await?;
    let mut services = Vec::new();
    for worker in &workers {
        for stream in &worker.streams {
            services.push(ServiceEntry {
                endpoint: stream.endpoint.clone().unwrap_or_default(),
                replay_endpoint: stream.replay_endpoint.clone().unwrap_or_default(),
                r#type: if worker.engine() == v1::EngineKind::Sglang {
                    "SGLang"
                } else {
                    "vLLM"
                },
                model_name: worker.model.clone(),
                lora_name: label(worker, LORA_LABEL),
                tenant_id: worker.tenant.clone(),
                instance_id: instance_name(worker).to_owned(),
                block_size: block_size(worker),
                dp_rank: stream.dp_rank,
                cache_group: None,
                hash_profile: profile(worker),
            });
        }
    }
    Ok(ServicesAnswer {
        count: services.len(),
        services,
    })
}

/// Lists the models of all tenants that the caller may see.
pub(in crate::compat) async fn global_view(ctx: &RequestContext) -> Result<GlobalView, Refusal> {
    let workers = ctx.workers(v1::ListWorkersRequest::default()).await?;
    let contexts = contexts(&workers);
    Ok(GlobalView {
        context_count: contexts.len(),
        contexts,
    })
}

fn contexts(workers: &[v1::Worker]) -> Vec<ConductorContext> {
    let mut contexts: BTreeMap<(String, String, String, u32), ConductorContext> = BTreeMap::new();
    for worker in workers {
        let model = worker.model.clone();
        let lora = label(worker, LORA_LABEL);
        let size = block_size(worker);
        let key = (worker.tenant.clone(), model.clone(), lora.clone(), size);
        let context = contexts.entry(key).or_insert_with(|| ConductorContext {
            model_name: model,
            lora_name: lora,
            block_size: size,
            tenant_id: worker.tenant.clone(),
            prefix_count: 0,
            hash_profile: profile(worker),
            instances: BTreeMap::new(),
        });
        context.prefix_count += worker
            .streams
            .iter()
            .map(|stream| stream.blocks)
            .sum::<u64>();
        let ranks = context
            .instances
            .entry(instance_name(worker).to_owned())
            .or_default();
        ranks.extend(worker.streams.iter().map(|stream| stream.dp_rank));
        ranks.sort_unstable();
    }
    contexts.into_values().collect()
}
