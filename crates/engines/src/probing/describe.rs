//! Queries an engine for its models and settings. The requests are read-only, and run no inference.
//!
//! The address may belong to another service, or to a malicious engine. So all responses and values
//! are bounded, and errors never quote a response.

use bytes::Bytes;
use http::StatusCode;
use kvindex_core::EngineKind;
use kvindex_core::engine::{GroupKind, UnsupportedEngine};
use kvindex_core::internal::EngineRole;
use kvindex_core::limits::{MAX_BLOCK_SIZE, MAX_DP_RANKS};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

use crate::client::answers::{is_missing_route, is_name, is_transient_failure};
use crate::client::{EngineAddress, EngineCall, EngineError};
use crate::probing::event_sources::{self, EventSource, EventSummary, PublisherConfig};
use crate::probing::load::ScrapedLoad;
use crate::probing::metrics::{CacheConfig, EngineMetrics, offload_chunk};
use crate::probing::reader::{AskedEngine, EngineReader, MeteredCalls, on_reader_thread};
use crate::probing::transfer_report::{ReportGap, SglangTransferInfo, TransferReport, parse_port};
use crate::requests::models::ServedModels;
use crate::workers::{KvProperty, RankSpread, ReportedCache};

/// Timeout for fetching an engine's model list or its full description. It fits into the deadline
/// of a `Register` call.
pub const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum memory of one engine's model names, including the `String` overhead. Every worker list
/// contains these names.
const MAX_NAMES_BYTES: usize = 256 << 10;
/// Maximum length of a model's path: Linux's `PATH_MAX`.
const MAX_PATH_BYTES: usize = 4096;
const MODELS_PATH: &str = "/v1/models";

/// The properties that an engine reports about itself. Unreported values are `None`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineDescription {
    /// The engine's software; `None` if it identifies as neither vLLM nor SGLang.
    pub kind: Option<EngineKind>,
    /// The engine's release, such as `0.35.0`.
    pub version: Option<String>,
    /// The model's names and adapters.
    pub models: ModelList,
    /// The data-parallel ranks that requests to this address can reach, in ascending order, whether
    /// or not they publish events. vLLM without events reports them only in its metrics.
    pub ranks: Option<Vec<u32>>,
    /// The publisher of each data-parallel rank behind this address, by rank. Empty if KV events
    /// are off.
    pub events: Option<Vec<EventSource>>,
    /// The placement of the ranks on the engine's machines. Only SGLang reports it.
    pub spread: Option<RankSpread>,
    /// Whether each rank has an HTTP port of its own. Only SGLang reports it.
    pub has_port_per_rank: bool,
    /// Tokens per block.
    pub block_size: Option<u32>,
    /// Capacity of one rank's device cache in tokens.
    pub cache_tokens: Option<u64>,
    /// The entries to plan in the index for that cache, if the engine reports its blocks. A hybrid
    /// model has blocks in each KV-cache group, so its tokens do not show that number.
    pub cache_entries: Option<u64>,
    /// Properties of the cache that events do not show.
    pub cache: ReportedCache,
    /// The role of a prefill or a decode engine. Only SGLang reports it.
    pub role: Option<EngineRole>,
    /// Whether prefix caching is on.
    pub caches_prefixes: Option<bool>,
    /// Whether `/metrics` has the number of waiting or running requests.
    pub has_metrics: Option<bool>,
    /// The port of `/metrics`, if that is not the API's. Only SGLang has such a port.
    pub metrics_port: Option<u16>,
    /// Whether responses contain `cached_tokens`. Only SGLang reports this setting.
    pub reports_cached_tokens: Option<bool>,
    /// Whether the engine renders Messages and Responses requests. Only vLLM can.
    pub renders_messages: Option<bool>,
    /// The engine's connectors, weights and KV format. For vLLM,
    /// [`crate::EngineReader::complete_transfer_report`] adds more.
    pub transfer: TransferReport,
}

impl EngineDescription {
    /// Checks the version that the engine reported.
    ///
    /// # Errors
    /// Returns an error if the engine is too old, see [`EngineKind::check_version`].
    pub fn check_version(&self) -> Result<(), UnsupportedEngine> {
        self.kind
            .unwrap_or_default()
            .check_version(self.version.as_deref())
    }

    /// Returns true if the server calls itself vLLM but lacks `/version`, which every release of
    /// vLLM has. Such a server, for example llm-d's simulator, does not accept vLLM's flags.
    #[must_use]
    pub fn imitates_vllm(&self) -> bool {
        self.kind == Some(EngineKind::Vllm) && self.version.is_none()
    }

    /// Takes the values of `/metrics` from an earlier description, if this one's scrape has failed.
    pub fn keep_metrics(&mut self, earlier: &Self) {
        if self.transfer.gap != Some(ReportGap::Metrics) {
            return;
        }
        self.has_metrics = earlier.has_metrics;
        self.block_size = earlier.block_size;
        self.cache_tokens = earlier.cache_tokens;
        self.cache_entries = earlier.cache_entries;
        self.caches_prefixes = earlier.caches_prefixes;
        if self.ranks.is_none() {
            self.ranks.clone_from(&earlier.ranks);
        }
    }

    /// Returns the publishers that listen on the host of `engine`. This excludes publishers on the
    /// engine's other machines, and those that connect to a subscriber instead of listening.
    pub fn local_publishers<'a>(
        &'a self,
        engine: &'a EngineAddress,
    ) -> impl Iterator<Item = &'a EventSource> {
        self.sources_on_first_machine().filter(|source| {
            let socket = source.publisher.as_ref();
            socket.is_some_and(|socket| socket.endpoint(engine).is_some())
        })
    }

    /// Returns the event sources of the ranks that run on the machine of the HTTP server.
    pub fn sources_on_first_machine(&self) -> impl Iterator<Item = &EventSource> {
        let sources = self.events.iter().flatten();
        sources.filter(|source| self.is_on_first_machine(source.rank))
    }

    pub(crate) fn is_on_first_machine(&self, rank: u32) -> bool {
        self.spread
            .is_none_or(|spread| spread.on_machine(0).contains(&rank))
    }
}

/// An engine's response to `GET /v1/models`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ModelList {
    /// The names in the engine's order. There is at least one name of the base model.
    served: ServedModels,
    /// Whether the model cards (the entries of the list) have the field `parent`, which is set for
    /// an adapter and null for the base model.
    marks_adapters: bool,
    /// The directory or repository of the base model. SGLang reports the model's name instead.
    root: Option<String>,
}

impl ModelList {
    /// Returns the name of the base model, not an alias.
    #[must_use]
    pub fn model_name(&self) -> Option<&str> {
        self.served.names.first().map(String::as_str)
    }

    /// Returns the folder or repository of the base model. SGLang does not list it.
    #[must_use]
    pub fn model_path(&self) -> Option<&str> {
        if self.served.software == Some(EngineKind::Sglang) {
            return None;
        }
        self.root.as_deref()
    }

    /// Returns true if the list has this name, for the base model or for an adapter.
    #[must_use]
    pub fn has_name(&self, name: &str) -> bool {
        let mut listed = self.served.names.iter().chain(&self.served.adapters);
        listed.any(|listed| listed == name)
    }

    /// Returns names and adapters. `base_names` are all names of the base model if they are known
    /// from elsewhere, such as the command line; otherwise empty. They are needed only for an
    /// engine that does not mark its adapters.
    #[must_use]
    pub fn served(&self, base_names: &[String]) -> ServedModels {
        let is_base = |name: &String| base_names.contains(name);
        if self.marks_adapters || !self.served.names.iter().any(is_base) {
            return self.served.clone();
        }
        let (names, adapters) = self.served.names.iter().cloned().partition(is_base);
        ServedModels {
            names,
            adapters,
            ..self.served.clone()
        }
    }

    fn parse(body: &[u8]) -> Result<Self, DescribeError> {
        #[derive(Deserialize)]
        struct Cards {
            data: Vec<ModelCard>,
        }
        let cards = serde_json::from_slice::<Cards>(body)
            .map_err(|_| DescribeError::NoModels)?
            .data;
        if cards
            .iter()
            .map(|card| card.id.len() + size_of::<String>())
            .sum::<usize>()
            > MAX_NAMES_BYTES
        {
            return Err(DescribeError::TooManyNames);
        }
        let owner = cards.first().and_then(|card| card.owned_by.as_deref());
        let base = cards.iter().find(|card| card.has_parent != Some(true));
        let root = base.and_then(|card| card.root.as_str());
        let mut list = Self {
            served: ServedModels {
                adapter_paths: adapter_paths(&cards),
                longest_sequence: cards.iter().filter_map(ModelCard::longest_sequence).max(),
                software: owner.map(kind_of_owner),
                ..ServedModels::default()
            },
            marks_adapters: cards.iter().any(|card| card.has_parent.is_some()),
            root: root
                .filter(|path| path.len() <= MAX_PATH_BYTES)
                .map(str::to_owned),
        };
        for card in cards.into_iter().filter(|card| is_name(&card.id)) {
            let ServedModels {
                names, adapters, ..
            } = &mut list.served;
            if card.has_parent == Some(true) {
                adapters
            } else {
                names
            }
            .push(card.id);
        }
        if list.served.names.is_empty() {
            Err(DescribeError::NoModels)
        } else {
            Ok(list)
        }
    }
}

/// Returns the `root` of each adapter's card, up to a total of `MAX_NAMES_BYTES`.
fn adapter_paths(cards: &[ModelCard]) -> BTreeMap<String, String> {
    let mut paths = BTreeMap::new();
    let mut bytes = 0;
    for card in cards.iter().filter(|card| card.has_parent == Some(true)) {
        if let Some(path) = card.root.as_str()
            && bytes + path.len() <= MAX_NAMES_BYTES
        {
            bytes += path.len();
            paths.insert(card.id.clone(), path.to_owned());
        }
    }
    paths
}

/// Reads a card's `owned_by`. vLLM's Rust frontend writes `vllm-frontend-rs` there, and llama.cpp
/// `llamacpp`.
fn kind_of_owner(owner: &str) -> EngineKind {
    match owner {
        "sglang" => EngineKind::Sglang,
        _ if owner.starts_with("vllm") => EngineKind::Vllm,
        _ => EngineKind::Other,
    }
}

#[derive(Deserialize)]
struct ModelCard {
    id: String,
    owned_by: Option<String>,
    /// Whether the card's `parent` is not null; `None` if the field is missing.
    #[serde(default, rename = "parent", deserialize_with = "is_not_null")]
    has_parent: Option<bool>,
    /// The context length, as untyped JSON so that an unexpected value does not fail the whole
    /// list.
    #[serde(default)]
    max_model_len: serde_json::Value,
    #[serde(default)]
    root: serde_json::Value,
}

impl ModelCard {
    fn longest_sequence(&self) -> Option<u32> {
        let tokens = u32::try_from(self.max_model_len.as_u64()?).ok()?;
        (tokens > 0).then_some(tokens)
    }
}

fn is_not_null<'de, D: Deserializer<'de>>(value: D) -> Result<Option<bool>, D::Error> {
    Ok(Some(Option::<String>::deserialize(value)?.is_some()))
}

/// The error returned when an engine's description cannot be fetched.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DescribeError {
    /// A request received no complete response.
    #[error(transparent)]
    Call(#[from] EngineError),
    /// The time limit has passed.
    #[error("the engine did not respond within {} s", DESCRIBE_TIMEOUT.as_secs())]
    Timeout,
    /// The API key is missing or wrong.
    #[error("the engine answered GET {MODELS_PATH} with status {0}")]
    Unauthorized(StatusCode),
    /// A request returned an unexpected status.
    #[error("the engine answered GET {0} with status {1}")]
    Status(&'static str, StatusCode),
    /// The address probably belongs to another service.
    #[error("the response to GET {MODELS_PATH} lists no model")]
    NoModels,
    /// The model and adapter names exceed their total size limit.
    #[error("the names in the response to GET {MODELS_PATH} exceed {} KiB", MAX_NAMES_BYTES >> 10)]
    TooManyNames,
}

impl EngineReader {
    /// Asks an engine for its model's names and its adapters, with one request.
    ///
    /// # Errors
    /// If the engine does not list a model within [`DESCRIBE_TIMEOUT`].
    pub async fn list_models(&self, engine: AskedEngine) -> Result<ModelList, DescribeError> {
        let questions = Questions(self.calls_to(engine));
        on_reader_thread(async move {
            let answer = timeout(DESCRIBE_TIMEOUT, questions.models()).await;
            answer.unwrap_or(Err(DescribeError::Timeout))
        })
        .await
    }

    /// Fetches an engine's full description, with about five requests.
    ///
    /// # Errors
    /// If the engine does not list a model, fails on a route that it serves, or takes more than
    /// [`DESCRIBE_TIMEOUT`]. A transient failure therefore never looks like a change of settings.
    /// The exceptions are `/metrics` and the check for rendering support: if they fail or are slow,
    /// the description is returned without their values.
    pub async fn describe(&self, engine: AskedEngine) -> Result<EngineDescription, DescribeError> {
        let questions = Questions(self.calls_to(engine));
        on_reader_thread(async move { questions.all(DESCRIBE_TIMEOUT).await }).await
    }
}

/// Sends the requests that collect an engine's description.
struct Questions(MeteredCalls);

impl Questions {
    async fn get(&self, path: &str) -> Result<(StatusCode, Bytes), EngineError> {
        self.0.json(EngineCall::get(path)).await
    }

    /// Fetches and parses a JSON route; `None` if the engine lacks the route, or responds in
    /// another format.
    async fn json<T: DeserializeOwned>(
        &self,
        path: &'static str,
    ) -> Result<Option<T>, DescribeError> {
        match self.get(path).await? {
            (StatusCode::OK, body) => Ok(serde_json::from_slice(&body).ok()),
            (status, _) if is_transient_failure(status) => Err(DescribeError::Status(path, status)),
            _ => Ok(None),
        }
    }

    async fn models(&self) -> Result<ModelList, DescribeError> {
        match self.get(MODELS_PATH).await? {
            (StatusCode::OK, body) => ModelList::parse(&body),
            (status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _) => {
                Err(DescribeError::Unauthorized(status))
            }
            (status, _) => Err(DescribeError::Status(MODELS_PATH, status)),
        }
    }

    /// Makes all calls within `time_limit`. The optional ones get at most half of it.
    async fn all(&self, time_limit: Duration) -> Result<EngineDescription, DescribeError> {
        let deadline = Instant::now() + time_limit;
        let required = timeout_at(deadline, self.ask_required()).await;
        let mut description = required.map_err(|_| DescribeError::Timeout)??;
        if description.kind != Some(EngineKind::Sglang) {
            let deadline = deadline.min(Instant::now() + time_limit / 2);
            self.ask_optional(&mut description, deadline).await;
        }
        if let Some(sources @ [_, ..]) = description.events.as_deref() {
            description.ranks = Some(sources.iter().map(|source| source.rank).collect());
        }
        description.version.take_if(|version| !is_name(version));
        description.block_size.take_if(|size| !is_block_size(size));
        description.complete_identity();
        Ok(description)
    }

    async fn ask_required(&self) -> Result<EngineDescription, DescribeError> {
        let models = self.models().await?;
        let mut description = EngineDescription {
            kind: models
                .served
                .software
                .filter(|kind| *kind != EngineKind::Other),
            models,
            ..Default::default()
        };
        if description.kind != Some(EngineKind::Vllm) {
            self.ask_sglang(&mut description).await?;
        }
        if description.kind != Some(EngineKind::Sglang) {
            self.ask_vllm(&mut description).await?;
        }
        if let Some(sources) = &mut description.events {
            let engine = &self.0.engine;
            event_sources::use_engine_host(sources, &engine.address, &engine.owner).await?;
        }
        Ok(description)
    }

    async fn ask_vllm(&self, description: &mut EngineDescription) -> Result<(), DescribeError> {
        #[derive(Deserialize)]
        struct Version {
            version: String,
        }
        description.version = self
            .json::<Version>("/version")
            .await?
            .map(|reported| reported.version);
        let publishers = self
            .json::<BTreeMap<u32, PublisherConfig>>("/kv_event_sources")
            .await?;
        description.events = publishers.and_then(event_sources::parse_vllm);
        // Other servers have `/version` too, so the route identifies vLLM only if the model list
        // has no `owned_by`.
        let has_vllm_version =
            description.version.is_some() && description.models.served.software.is_none();
        if has_vllm_version || description.events.is_some() {
            description.kind = Some(EngineKind::Vllm);
        }
        Ok(())
    }

    /// Adds vLLM's metrics and its support for rendering, as far as they arrive before `deadline`.
    async fn ask_optional(&self, description: &mut EngineDescription, deadline: Instant) {
        if description.kind.is_some() && !description.imitates_vllm() {
            // A slow check leaves half of the time to the metrics.
            let time_limit = deadline.duration_since(Instant::now()) / 2;
            let renders = timeout(time_limit, self.renders_messages()).await;
            description.renders_messages = renders.ok().flatten();
        }
        let scrape = timeout_at(deadline, self.0.wanted_metrics()).await;
        match scrape.ok().and_then(Result::ok) {
            Some((StatusCode::OK, lines)) => description.read_metrics(&lines),
            Some((status, _)) if EngineMetrics::are_off(status) => {
                description.has_metrics = Some(false);
            }
            Some((status, _)) if !is_transient_failure(status) => {}
            _ => description.transfer.gap = Some(ReportGap::Metrics),
        }
    }

    /// Checks for the Messages render route by posting an empty request, which a working route
    /// rejects as invalid. A GET could not distinguish a working route from a disabled one.
    async fn renders_messages(&self) -> Option<bool> {
        let call = EngineCall::post("/v1/messages/render", "");
        match self.0.json(call).await.ok()? {
            (status, body) if is_missing_route(status, &body) => Some(false),
            (StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY, _) => Some(true),
            _ => None,
        }
    }

    async fn ask_sglang(&self, description: &mut EngineDescription) -> Result<(), DescribeError> {
        // Older releases have only the second route.
        for path in ["/server_info", "/get_server_info"] {
            if let Some(info) = self
                .json::<ServerInfo>(path)
                .await?
                .filter(ServerInfo::is_sglang)
            {
                description.read_server_info(info);
                return self.ask_for_mamba_layers(description).await;
            }
        }
        Ok(())
    }

    /// Recognizes the Mamba hybrids that `/server_info` does not show, by their architecture.
    async fn ask_for_mamba_layers(
        &self,
        description: &mut EngineDescription,
    ) -> Result<(), DescribeError> {
        #[derive(Deserialize)]
        struct ModelInfo {
            architectures: Vec<String>,
        }
        if description.cache.hidden_layers.is_none()
            && let Some(info) = self.json::<ModelInfo>("/model_info").await?
            && info
                .architectures
                .iter()
                .any(|name| UNMARKED_MAMBA_MODELS.contains(&name.as_str()))
        {
            description.cache.hidden_layers = Some(GroupKind::Mamba);
        }
        Ok(())
    }
}

/// The models that have Mamba states (`uses_ssm_state` in `srt/configs/hybrid_arch.py` of SGLang 1.0.2),
/// although SGLang does not set `uses_mamba_radix_cache` for them (`srt/arg_groups/overrides.py`).
const UNMARKED_MAMBA_MODELS: [&str; 2] = ["Lfm2VlForConditionalGeneration", "NemotronH_Nano_VL_V2"];

/// The response of SGLang's `/server_info`: its resolved command-line arguments, and values such as
/// its version and cache capacity.
#[derive(Deserialize)]
struct ServerInfo {
    version: Option<String>,
    /// The model's name at startup. After a weight update, `/v1/models` lists only the weights'
    /// path.
    served_model_name: Option<String>,
    /// The JSON value of `--kv-events-config`.
    kv_events_config: Option<String>,
    /// A summary of the event publisher. Missing in older releases.
    kv_events: Option<EventSummary>,
    dp_size: Option<u32>,
    /// Newer releases count the ranks of DP attention here, and leave `dp_size` at 1.
    attn_dp_size: Option<u32>,
    nnodes: Option<u32>,
    pp_size: Option<u32>,
    /// `rust` for the server in which each rank has a port.
    frontend: Option<String>,
    /// The rank and the machine of the port that responded. Only the Rust server has it.
    #[serde(default)]
    deployment_info: Value,
    page_size: Option<u32>,
    max_total_num_tokens: Option<u64>,
    disaggregation_mode: Option<String>,
    disable_radix_cache: Option<bool>,
    enable_metrics: Option<bool>,
    #[serde(default)]
    metrics_server_port: Value,
    enable_cache_report: Option<bool>,
    /// This field and the next accept any type, so that an unexpected value hides no other field.
    #[serde(default)]
    uses_mamba_radix_cache: Value,
    /// The state of each rank's scheduler.
    #[serde(default)]
    internal_states: Value,
    #[serde(flatten)]
    transfer: SglangTransferInfo,
}

impl ServerInfo {
    /// Returns true if the response comes from SGLang. vLLM serves the same path in development
    /// mode, but without these fields.
    fn is_sglang(&self) -> bool {
        self.page_size.is_some() || self.dp_size.is_some() || self.kv_events.is_some()
    }

    /// Returns the kind of a hybrid model's layers without full attention. Only a model with a
    /// sliding window has a pool of its own for them.
    fn hidden_layers(&self) -> Option<GroupKind> {
        if self.uses_mamba_radix_cache == true {
            return Some(GroupKind::Mamba);
        }
        let window_tokens = &self.internal_states[0]["memory_usage"]["token_capacity_swa"];
        (window_tokens.as_u64() > Some(0)).then_some(GroupKind::SlidingWindow)
    }
}

impl EngineDescription {
    fn read_server_info(&mut self, info: ServerInfo) {
        let summary = info.kv_events.as_ref();
        let ranks = summary
            .and_then(|summary| summary.dp_size)
            .or(info.dp_size.max(info.attn_dp_size))
            .unwrap_or(1);
        self.ranks = checked_ranks(0..ranks);
        self.kind = Some(EngineKind::Sglang);
        self.cache.hidden_layers = info.hidden_layers();
        self.events = event_sources::parse_sglang(info.kv_events_config.as_deref(), summary, ranks);
        self.block_size = summary
            .and_then(|summary| summary.block_size)
            .or(info.page_size);
        let names = &mut self.models.served.names;
        if let Some(name) = info
            .served_model_name
            .filter(|name| is_name(name) && !names.contains(name))
        {
            names.insert(0, name);
        }
        self.version = info.version;
        let stages = info.pp_size.unwrap_or(1);
        let spread = RankSpread::new(ranks, info.nnodes.unwrap_or(1), stages);
        self.spread = Some(spread);
        if ranks > 1 && info.frontend.as_deref() == Some("rust") {
            let number = |name| u32::deserialize(&info.deployment_info[name]).unwrap_or(0);
            self.keep_ranks_of_port(number("dp_rank"), spread.on_machine(number("node_rank")));
        }
        self.cache_tokens = info.max_total_num_tokens;
        let role = EngineRole::parse(info.disaggregation_mode.as_deref());
        self.role = role.filter(|role| *role != EngineRole::Aggregate);
        self.caches_prefixes = info.disable_radix_cache.map(|is_off| !is_off);
        self.has_metrics = info.enable_metrics;
        if info.enable_metrics == Some(true) {
            self.metrics_port = parse_port(&info.metrics_server_port);
        }
        self.reports_cached_tokens = info.enable_cache_report;
        if info.disaggregation_mode.is_some() {
            self.transfer
                .read_sglang_settings(&info.transfer, self.role);
        }
    }

    /// Narrows the description of an engine with a port for each rank. A machine's first port
    /// stands for all ranks of that machine, and any other port for its own rank.
    fn keep_ranks_of_port(&mut self, rank: u32, on_machine: Range<u32>) {
        let ranks = if rank == on_machine.start {
            on_machine
        } else {
            rank..rank.saturating_add(1)
        };
        if let Some(sources) = &mut self.events {
            sources.retain(|source| ranks.contains(&source.rank));
        }
        self.ranks = checked_ranks(ranks);
        self.spread = None;
        self.has_port_per_rank = true;
    }

    /// Copies the model path, version, context length and block size into the KV identity: the
    /// properties that determine whether two engines can exchange KV blocks.
    fn complete_identity(&mut self) {
        let identity = &mut self.transfer.settings.identity;
        if self.kind != Some(EngineKind::Sglang)
            && let Some(path) = &self.models.root
        {
            identity.set(KvProperty::ModelPath, path);
        }
        if let Some(version) = &self.version {
            identity.set(KvProperty::EngineVersion, version);
        }
        if let Some(tokens) = self.models.served.longest_sequence {
            identity.set(KvProperty::MaxModelLen, &tokens.to_string());
        }
        if self.kind == Some(EngineKind::Sglang)
            && let Some(tokens) = self.block_size
        {
            identity.set(KvProperty::BlockSize, &tokens.to_string());
        }
    }

    fn read_metrics(&mut self, page: &str) {
        let load = EngineMetrics::parse(page);
        let cache = CacheConfig::parse(page);
        self.has_metrics = Some(load.waiting.is_some() || load.running.is_some());
        self.ranks = ranks_in_metrics(&load.load);
        self.block_size = cache.attention_block_size.or(cache.block_size);
        // Engines of a pair may differ in context parallelism, which multiplies the attention block.
        if let Some(tokens) = cache.block_size.filter(is_block_size) {
            let identity = &mut self.transfer.settings.identity;
            identity.set(KvProperty::BlockSize, &tokens.to_string());
        }
        self.cache_tokens = cache.tokens;
        self.cache_entries = cache.entries;
        self.caches_prefixes = cache.caches_prefixes;
        self.cache.offload_chunk = offload_chunk(page);
        self.transfer.read_metrics(page);
    }
}

/// Returns the ranks in the labels of vLLM's gauges; `None` unless they are consecutive, as one
/// server's ranks are.
fn ranks_in_metrics(load: &ScrapedLoad) -> Option<Vec<u32>> {
    let labels = load.ranks().iter().map(|load| load.rank);
    let labelled = labels.collect::<Option<Vec<u32>>>()?;
    let range = *labelled.first()?..labelled.last()?.checked_add(1)?;
    checked_ranks(range).filter(|ranks| *ranks == labelled)
}

fn is_block_size(tokens: &u32) -> bool {
    (1..=MAX_BLOCK_SIZE).contains(tokens)
}

fn checked_ranks(ranks: Range<u32>) -> Option<Vec<u32>> {
    let is_valid = !ranks.is_empty() && ranks.end <= MAX_DP_RANKS;
    is_valid.then(|| ranks.collect())
}

#[cfg(test)]
#[path = "describe_test.rs"]
mod tests;
