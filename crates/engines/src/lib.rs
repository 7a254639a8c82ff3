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

mod anchors;
mod answers;
mod api;
mod blind_reason;
mod body;
mod client;
mod client_name;
mod completion;
mod describe;
mod detokenize;
mod embedded_media;
mod event_sources;
pub mod fields;
mod flags;
pub mod json;
pub mod large_work;
mod load;
mod media;
#[cfg(test)]
mod media_test;
mod meter;
mod metrics;
mod models;
mod needle;
mod outline;
mod parts;
mod peer_connection;
mod prompt;
mod pull_counters;
mod reader;
mod render;
pub mod token_lists;
mod transfer_options;
mod transfer_report;
mod truncation;
pub mod workers;

pub use anchors::AnchorHasher;
pub use api::Api;
pub use blind_reason::BlindReason;
pub use body::{BodyError, EXTRA_ARGS, MAX_MODEL_BYTES, RequestBody, SAMPLING, TRANSFER};
pub use client::{EngineAddress, EngineCall, EngineClient, EngineError, InvalidEngineAddress};
pub use client_name::{ClientName, InvalidClientName};
pub use completion::UnusableEvents;
pub use describe::{DESCRIBE_TIMEOUT, DescribeError, EngineDescription, ModelList};
pub use detokenize::{DetokenizeError, detokenize};
pub use event_sources::{EventSocket, EventSource};
pub use flags::{EngineFlag, FlagState, engine_command};
pub use load::{RankLoad, ScheduledRank, ScrapedLoad};
pub use media::{MAX_MEDIA_REQUEST_BYTES, MediaError, MediaItem, MediaRequest, RenderedMedia};
pub use meter::ReadMeter;
pub use metrics::{EngineMetrics, MetricsError, PromptCounters};
pub use models::{
    EngineModel, ModelSelection, NameListing, ServedModels, UnknownModel, select_model,
};
pub use needle::Needle;
pub use outline::{BYTES_PER_TOKEN, EmbeddedMedia, MEDIA_BYTES, Outline, PrefixKey};
pub use parts::{CauseText, Edit, PartChange, PartKind, PartPath, RequestPart, Section, changes};
pub use peer_connection::{ConnectingRequest, SIDECAR_SOURCE_HEADER, pull_params};
pub use prompt::{
    HIDDEN_FIELDS, MAX_RENDERED_BYTES, PartialPrompt, PromptError, PromptRequest, TOO_SHORT,
};
pub use pull_counters::PullCounters;
pub use reader::{AskedEngine, EngineReader};
pub use render::Renderer;
pub use transfer_options::TransferOptions;
pub use transfer_report::{ReportGap, TransferReport, read_vllm_transfer_config};
pub use truncation::Truncation;
