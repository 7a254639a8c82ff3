//! The HTTP side of inference engines (vLLM, SGLang): an engine's models and load, and the
//! conversion of a request to its prompt. The node, the command line, the picker and the router all
//! use this crate.
//!
//! [`EngineReader`] fetches an engine's model names, version, event endpoints and settings.
//! [`workers`] combines them with the operator's configuration into a worker's definition.
//!
//! A request becomes a prompt in three steps:
//!
//! 1. [`RequestBody::parse`] splits the JSON into fields, and [`select_model`] finds the engines
//!    that serve its model.
//! 2. [`PromptRequest::read`] finds the prompt in the request, and hashes its leading parts into an
//!    [`Outline`].
//! 3. [`Renderer::token_ids`] has an engine render the request. The engine is the authority: this
//!    crate has no tokenizer and no chat template.
//!
//! These token ids end before the request's first image. [`MediaRequest`] and [`Renderer::media`]
//! render a request including its media.
//!
//! ```
//! use kvindex_core::EngineKind;
//! use kvindex_engines::{Api, PromptRequest, RequestBody};
//!
//! let body = RequestBody::parse(&r#"{"model": "m", "prompt": [[7, 8, 9]]}"#.into())?;
//! let request = PromptRequest::read(Api::Completions, &body, EngineKind::Vllm)?;
//! assert_eq!(request.given_ids().map(|packed| packed.len() / 4), Some(3));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod client;
pub mod large_work;
mod peer_connection;
mod probing;
mod rendering;
mod requests;
pub mod workers;

pub use client::api_key::read_api_key;
pub use client::meter::ReadMeter;
pub use client::{EngineAddress, EngineCall, EngineClient, EngineError, InvalidEngineAddress};
pub use peer_connection::{ConnectingRequest, pull_params, sidecar_source_headers};
pub use probing::completion::UnusableEvents;
pub use probing::describe::{DESCRIBE_TIMEOUT, DescribeError, EngineDescription, ModelList};
pub use probing::event_advice::EventAdvice;
pub use probing::event_sources::{EventSocket, EventSource};
pub use probing::flags::{EngineFlag, FlagState, engine_command};
pub use probing::load::{RankLoad, ScheduledRank, ScrapedLoad};
pub use probing::metrics::{EngineMetrics, MetricsError, PromptCounters};
pub use probing::pull_counters::PullCounters;
pub use probing::reader::{AskedEngine, EngineReader};
pub use probing::scrape_cost::{ScrapeCost, ScrapeReader};
pub use probing::transfer_report::{ReportGap, TransferReport, read_vllm_transfer_config};
pub use rendering::detokenize::{DetokenizeError, detokenize};
pub use rendering::render::Renderer;
pub use requests::anchors::AnchorHasher;
pub use requests::api::Api;
pub use requests::blind_reason::BlindReason;
pub use requests::body::{
    BodyError, EXTRA_ARGS, MAX_MODEL_BYTES, RequestBody, SAMPLING, TRANSFER, overlong_name,
};
pub use requests::client_name::{ClientName, InvalidClientName};
pub use requests::media::{
    MAX_MEDIA_REQUEST_BYTES, MediaError, MediaItem, MediaRequest, RenderedMedia,
};
pub use requests::models::{
    EngineModel, ModelSelection, NameListing, ResolvedName, SGLANG_DEFAULT_NAME, ServedModels,
    UnknownModel, UnlistedNames, distinct_models, select_model,
};
pub use requests::needle::Needle;
pub use requests::outline::{BYTES_PER_TOKEN, EmbeddedMedia, MEDIA_BYTES, Outline, PrefixKey};
pub use requests::parts::{
    CauseText, Edit, HYBRID_LIMIT, PartChange, PartKind, PartPath, RequestPart, Section, changes,
};
pub use requests::prompt::{
    HIDDEN_FIELDS, MAX_RENDERED_BYTES, PartialPrompt, PromptError, PromptRequest, SKIPS_CACHE,
    TOO_SHORT,
};
pub use requests::transfer_options::TransferOptions;
pub use requests::truncation::Truncation;
pub use requests::{fields, json, token_lists};
