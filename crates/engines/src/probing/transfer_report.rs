//! Reads an engine's KV transfer settings: its connectors, its peer tier (the `p2p` tier through
//! which engines pull KV from each other), its weights and its KV format.
//!
//! | source | reports |
//! |---|---|
//! | `/v1/models` | the model's path |
//! | vLLM's `/metrics` | the KV format; NIXL and Mooncake; the tiers of the `OffloadingConnector`, at the latest after the first step |
//! | vLLM's `/server_info`, only with `VLLM_SERVER_DEV_MODE=1` | all connectors with their ports; revision, data type, quantization and parallelism |
//! | Mooncake's bootstrap server | the ids of a prefill engine's ranks |
//! | SGLang's `/server_info` | its whole command line |

use http::StatusCode;
use kvindex_core::internal::EngineRole;
use kvindex_net::look_up;
use kvindex_net::{Host, MetricSample, metric_samples};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

use crate::client::EngineCall;
use crate::client::answers::{is_name, is_transient_failure};
use crate::probing::metrics::{
    CACHE_CONFIG, MOONCAKE_SERIES, NIXL_SERIES, OFFLOADING_SERIES, TIER_SERIES,
};
use crate::probing::reader::{AskedEngine, EngineReader, on_reader_thread};
use crate::workers::{
    Connector, KvIdentity, KvProperty, RankEngineId, TransferSettings, WorkerDefinition,
};

const VLLM_SETTINGS_PATH: &str = "/server_info?config_format=json";
/// The port of vLLM's peer tier if neither its configuration nor the environment sets one.
const DEFAULT_PEER_PORT: u16 = 5710;
/// Maximum number of engine ids kept for a worker whose ranks are unknown. Limited because every
/// worker listing includes them.
const MAX_UNKNOWN_RANKS: usize = 64;

/// The KV transfer settings that were read from an engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TransferReport {
    /// The settings that the engine reported.
    pub settings: TransferSettings,
    /// Whether the engine's metrics show any KV connector, even one that only offloads to host
    /// memory.
    pub shows_connector: bool,
    /// The first call that failed, if any. `settings` may then lack facts that the engine usually
    /// reports.
    pub gap: Option<ReportGap>,
}

/// A call that failed while the transfer settings were read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportGap {
    /// `/metrics` was not read.
    Metrics,
    /// vLLM's `/server_info` was not read. Its first call takes seconds, because it lists the
    /// installed packages.
    Settings,
    /// Mooncake's bootstrap server has not listed the engine.
    Bootstrap,
}

impl TransferReport {
    /// Returns true if the whole report should be stored in this worker's definition. For an engine
    /// that transfers no KV, only the hash settings are stored.
    #[must_use]
    pub fn concerns(&self, worker: &WorkerDefinition) -> bool {
        let facts = &worker.transfer;
        self.shows_connector
            || worker.is_part_of_pair()
            || facts.stated.is_some()
            || facts
                .from_pod
                .as_deref()
                .is_some_and(TransferSettings::is_about_transfers)
    }

    pub(crate) fn read_metrics(&mut self, page: &str) {
        for sample in metric_samples(page) {
            match sample.name {
                NIXL_SERIES => self.add_connector(Connector::Nixl),
                MOONCAKE_SERIES => self.add_connector(Connector::Mooncake),
                OFFLOADING_SERIES => self.shows_connector = true,
                TIER_SERIES => self.read_tier(&sample),
                CACHE_CONFIG => self.read_kv_format(&sample),
                _ => {}
            }
        }
    }

    fn add_connector(&mut self, connector: Connector) {
        self.shows_connector = true;
        self.settings.connectors.insert(connector);
    }

    fn read_tier(&mut self, sample: &MetricSample<'_>) {
        self.shows_connector = true;
        let tier = sample.label("tier").unwrap_or_default();
        match tier.rsplit_once(':') {
            Some((_, "p2p")) => self.add_connector(Connector::Offloading),
            Some((_, "fs" | "obj")) => self.add_connector(Connector::SharedStore),
            _ => {}
        }
        let size = sample.label("cpu_kv_cache_size_tokens");
        if let Some(tokens) = size.and_then(|text| text.parse::<u64>().ok()) {
            // Keep the smallest size of all ranks, so that the order of the lines does not matter.
            let known = self.settings.host_tier_tokens.unwrap_or(tokens);
            self.settings.host_tier_tokens = Some(known.min(tokens));
        }
    }

    fn read_kv_format(&mut self, sample: &MetricSample<'_>) {
        for (property, label) in [
            (KvProperty::KvCacheType, "cache_dtype"),
            (KvProperty::KvLayout, "kv_cache_layout"),
            (KvProperty::HashAlgorithm, "prefix_caching_hash_algo"),
        ] {
            if let Some(value) = sample.label(label).filter(|value| *value != "None") {
                self.settings.identity.set(property, value);
            }
        }
    }

    /// Reads vLLM's `/server_info`. Ignores a response in another format.
    fn read_vllm_settings(&mut self, info: &Value) {
        let config = &info["vllm_config"];
        let model = &config["model_config"];
        if !model.is_object() {
            return;
        }
        let identity = &mut self.settings.identity;
        read_weights(identity, model);
        let overrides = ["hf_overrides", "hf_config_path", "quantization_config"];
        identity.set(KvProperty::ModelOverrides, KvIdentity::DEFAULT);
        identity.set_overrides(overrides.map(|name| (name.to_owned(), model[name].clone())));
        let sizes = [
            "tensor_parallel_size",
            "pipeline_parallel_size",
            "prefill_context_parallel_size",
            "decode_context_parallel_size",
        ];
        let parallel = &config["parallel_config"];
        set_combined(identity, KvProperty::Parallelism, parallel, &sizes);
        if let Some(transfer) = config.get("kv_transfer_config") {
            let variable = |name: &str| info["vllm_env"].get(name).map(unquoted_text);
            read_vllm_transfer_config(&mut self.settings, transfer, variable);
        }
    }

    pub(crate) fn read_sglang_settings(
        &mut self,
        info: &SglangTransferInfo,
        role: Option<EngineRole>,
    ) {
        let settings = &mut self.settings;
        settings.lists_all_connectors = true;
        settings.connectors.extend(role.map(|_| Connector::Sglang));
        settings.bootstrap_port = parse_port(&info.disaggregation_bootstrap_port);
        for (property, value) in [
            (KvProperty::Revision, &info.revision),
            (KvProperty::DataType, &info.dtype),
            (KvProperty::Quantization, &info.quantization),
            (KvProperty::KvCacheType, &info.kv_cache_dtype),
            (
                KvProperty::TransferBackend,
                &info.disaggregation_transfer_backend,
            ),
            (KvProperty::ModelPath, &info.model_path),
        ] {
            if let Some(text) = value.as_str().filter(|text| *text != "auto") {
                settings.identity.set(property, text);
            }
        }
        let mut overrides = vec![
            ("json_model_override_args", &info.json_model_override_args),
            ("load_format", &info.load_format),
        ];
        // The two engines of a pair each render the request, so their templates must be equal too.
        overrides.extend(role.map(|_| ("chat_template", &info.chat_template)));
        let owned = |(name, value): (&str, &Value)| (name.to_owned(), value.clone());
        settings
            .identity
            .set_overrides(overrides.into_iter().map(owned));
    }
}

/// The transfer fields of SGLang's `/server_info`. Each accepts any JSON type, so that an
/// unexpected value cannot prevent parsing the others.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct SglangTransferInfo {
    model_path: Value,
    revision: Value,
    dtype: Value,
    quantization: Value,
    kv_cache_dtype: Value,
    json_model_override_args: Value,
    load_format: Value,
    chat_template: Value,
    disaggregation_bootstrap_port: Value,
    disaggregation_transfer_backend: Value,
}

/// Reads vLLM's `model_config`. A missing field leaves its property unknown, whereas null counts as
/// a known value.
fn read_weights(identity: &mut KvIdentity, model: &Value) {
    for (property, field, if_null) in [
        (KvProperty::Revision, "revision", KvIdentity::DEFAULT),
        (KvProperty::DataType, "dtype", KvIdentity::DEFAULT),
        (KvProperty::Quantization, "quantization", "none"),
    ] {
        match model.get(field) {
            None => {}
            Some(Value::Null) => identity.set(property, if_null),
            Some(value) => {
                identity.set(property, unquoted_text(value).trim_start_matches("torch."));
            }
        }
    }
}

/// Sets a property to the values of several fields of `object`.
fn set_combined(identity: &mut KvIdentity, property: KvProperty, object: &Value, fields: &[&str]) {
    let values: Vec<String> = fields
        .iter()
        .map(|field| unquoted_text(&object[field]))
        .collect();
    identity.set(property, &values.join(" "));
}

/// Returns a string without its quotes, and any other value as JSON.
fn unquoted_text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Returns a port that is given as a number or as a string.
pub(super) fn parse_port(value: &Value) -> Option<u16> {
    let port: u16 = unquoted_text(value).parse().ok()?;
    (port > 0).then_some(port)
}

/// Adds the connectors and ports of vLLM's `--kv-transfer-config` to `settings`; null means that it
/// has none. `variable` returns the value of one of the engine's environment variables, if it is
/// set.
pub fn read_vllm_transfer_config(
    settings: &mut TransferSettings,
    config: &Value,
    mut variable: impl FnMut(&str) -> Option<String>,
) {
    settings.lists_all_connectors = true;
    let mut unread = vec![config];
    while let Some(config) = unread.pop() {
        let extra = &config["kv_connector_extra_config"];
        let Some(class) = config["kv_connector"].as_str() else {
            continue;
        };
        let connector = match class {
            "MultiConnector" => {
                unread.extend(extra["connectors"].as_array().into_iter().flatten());
                continue;
            }
            "NixlConnector" | "NixlPullConnector" => Connector::Nixl,
            "MooncakeConnector" => {
                let port = variable("VLLM_MOONCAKE_BOOTSTRAP_PORT").map(Value::String);
                settings.bootstrap_port = port.as_ref().and_then(parse_port);
                Connector::Mooncake
            }
            "OffloadingConnector" => {
                let mut tiers = extra["secondary_tiers"].as_array().into_iter().flatten();
                match tiers.clone().find(|tier| tier["type"] == "p2p") {
                    Some(tier) => {
                        read_peer_tier(settings, tier, &mut variable);
                        Connector::Offloading
                    }
                    // Any other secondary tier, such as a file system, may be shared between
                    // engines.
                    None if tiers.next().is_some() => Connector::SharedStore,
                    None => continue,
                }
            }
            "SimpleCPUOffloadConnector" | "HiSparseConnector" => continue,
            "LMCacheConnectorV1"
            | "LMCacheMPConnector"
            | "MooncakeStoreConnector"
            | "HF3FSKVConnector"
            | "FlexKVConnectorV1"
            | "UMBPStoreConnector" => Connector::SharedStore,
            _ => Connector::Other,
        };
        settings.connectors.insert(connector);
    }
}

fn read_peer_tier(
    settings: &mut TransferSettings,
    tier: &Value,
    variable: &mut impl FnMut(&str) -> Option<String>,
) {
    let mut setting = |field: &str, name: &str| match &tier[field] {
        Value::Null => variable(name).map(Value::String),
        value => Some(value.clone()),
    };
    let host = setting("host", "VLLM_P2P_SIDE_CHANNEL_HOST");
    let host = host.and_then(|host| Host::parse(host.as_str()?).ok());
    settings.peer_host = host.as_ref().map(Host::lookup_name);
    settings.peer_port = match setting("port", "VLLM_P2P_SIDE_CHANNEL_PORT") {
        Some(port) => parse_port(&port),
        None => Some(DEFAULT_PEER_PORT),
    };
}

impl EngineReader {
    /// Completes a vLLM engine's `report` with the settings that need further calls, and returns
    /// it. `worker` must have the role that the engine reported. A call that fails, or exceeds
    /// `time_limit`, leaves a [`TransferReport::gap`].
    pub async fn complete_transfer_report(
        &self,
        engine: AskedEngine,
        worker: &WorkerDefinition,
        mut report: TransferReport,
        time_limit: Duration,
    ) -> TransferReport {
        let reader = self.clone();
        let mut worker = worker.clone();
        on_reader_thread(async move {
            let deadline = Instant::now() + time_limit;
            let calls = reader.calls_to(engine.clone());
            // Allow only half of the time limit, so that a slow response leaves time for the
            // bootstrap server.
            let settings = calls.json(EngineCall::get(VLLM_SETTINGS_PATH));
            match timeout_at(deadline - time_limit / 2, settings).await {
                Ok(Ok((StatusCode::OK, body))) => {
                    let info: Value = serde_json::from_slice(&body).unwrap_or_default();
                    report.read_vllm_settings(&info);
                }
                Ok(Ok((status, _))) if !is_transient_failure(status) => {}
                _ => report.gap = report.gap.or(Some(ReportGap::Settings)),
            }
            worker.transfer.reported = Some(Box::new(report.settings.clone()));
            if let Some(name) = worker.peer_host_name() {
                let resolved = timeout_at(deadline, look_up(&name, &engine.owner)).await;
                let addresses = resolved.ok().and_then(Result::ok).unwrap_or_default();
                // Pick the lowest address, so that the order of the DNS results does not matter.
                // IPv4 sorts first.
                match addresses.iter().map(SocketAddr::ip).min() {
                    Some(ip) => report.settings.peer_host = Some(ip.to_string()),
                    None => report.gap = report.gap.or(Some(ReportGap::Settings)),
                }
            }
            if worker.role() == EngineRole::Prefill
                && worker.connectors().contains(&Connector::Mooncake)
            {
                let ids = timeout_at(deadline, engine_ids(&reader, engine, &worker)).await;
                report.settings.engine_ids = ids.ok().flatten().unwrap_or_default();
                if report.settings.engine_ids.is_empty() {
                    report.gap = report.gap.or(Some(ReportGap::Bootstrap));
                }
            }
            report
        })
        .await
    }
}

/// Asks Mooncake's bootstrap server on the engine's host for the ids of the worker's ranks. Sends
/// no API key.
async fn engine_ids(
    reader: &EngineReader,
    engine: AskedEngine,
    worker: &WorkerDefinition,
) -> Option<Vec<RankEngineId>> {
    #[derive(Deserialize)]
    struct BootstrapEntry {
        engine_id: String,
    }
    let calls = reader.calls_to(engine.at_port(worker.transfer.bootstrap_port()));
    let (_, body) = calls.json(EngineCall::get("/query")).await.ok()?;
    let entries: BTreeMap<u32, BootstrapEntry> = serde_json::from_slice(&body).ok()?;
    let streams = &worker.streams;
    let is_own = |rank: u32| streams.iter().any(|stream| stream.dp_rank.0 == rank);
    let ids = entries
        .into_iter()
        .filter(|(rank, entry)| is_name(&entry.engine_id) && (streams.is_empty() || is_own(*rank)))
        .map(|(dp_rank, entry)| RankEngineId {
            dp_rank,
            id: entry.engine_id,
        });
    Some(ids.take(streams.len().max(MAX_UNKNOWN_RANKS)).collect())
}

#[cfg(test)]
#[path = "transfer_report_test.rs"]
mod tests;
