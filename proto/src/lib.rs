//! The messages and gRPC clients of kvindex, a KV-cache index and scheduler for LLM inference.
//!
//! Use this crate to call a kvindex node over a channel of your own, or to store and forward its
//! messages. Routers should use `kvindex-client`, which re-exports these messages, and adds
//! deadlines and failover.
//!
//! ```
//! use kvindex_proto::prost::Message;
//! use kvindex_proto::v1;
//!
//! let prompt = v1::Prompt {
//!     model: "llama".into(),
//!     token_ids: vec![101, 102, 103],
//!     ..Default::default()
//! };
//! let query = v1::MatchRequest { prompt: Some(prompt), ..Default::default() };
//! let bytes = query.encode_to_vec();
//! assert_eq!(v1::MatchRequest::decode(&bytes[..]), Ok(query));
//! ```
//!
//! # Calling a node
//!
//! [`v1`] has a client for each service: [queries](v1::query_service_client::QueryServiceClient),
//! [scheduling](v1::schedule_service_client::ScheduleServiceClient), [the last minutes of
//! requests](v1::traffic_service_client::TrafficServiceClient), [workers and
//! events](v1::ingest_service_client::IngestServiceClient), and the
//! [cluster](v1::cluster_service_client::ClusterServiceClient). A call fails with a
//! `tonic::Status`. It has no deadline unless you set one, and is not retried.
//!
//! ```no_run
//! use kvindex_proto::tonic::transport::Channel;
//! use kvindex_proto::v1::{self, query_service_client::QueryServiceClient};
//!
//! # async fn ask(query: v1::MatchRequest) -> Result<(), Box<dyn std::error::Error>> {
//! let channel = Channel::from_static("http://127.0.0.1:9590").connect().await?;
//! let answer = QueryServiceClient::new(channel).r#match(query).await?.into_inner();
//! for worker in &answer.workers {
//!     println!("{}: {} tokens, {}", worker.worker_id, worker.matched_tokens, worker.trust_state());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Enums
//!
//! An enum field is an `i32`, as in all code of prost. Its getter returns the enum, and
//! `Unspecified` for a value that this version does not know. Each enum also has the words of
//! kvindex's JSON API:
//!
//! ```
//! use kvindex_proto::v1::TrustState;
//!
//! assert_eq!(TrustState::Live.name(), "live");
//! assert_eq!("live".parse(), Ok(TrustState::Live));
//! assert_eq!(TrustState::word(99), "99");
//! ```
//!
//! # Stability
//!
//! Later releases add fields to messages and values to enums, and that does not count as a breaking
//! change. Build messages with `..Default::default()`, and give each `match` a wildcard arm.
//!
//! `prost`, `tonic` and `bytes` are public dependencies. They are re-exported, so that you need not
//! match their versions.
//!
//! The feature `server` is for kvindex's own node. It adds implementations of serde's and utoipa's
//! traits, which are not stable. It changes no message and no encoding.

#[cfg(feature = "server")]
mod base64_bytes;
mod codes;
#[cfg(feature = "server")]
mod encoded;
#[cfg(feature = "server")]
mod hex64;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "server")]
mod json_words;
mod lengths;
mod plans;
mod requests;
mod words;

pub use codes::{code_name, parse_code};
pub use words::UnknownWord;
pub use {bytes, prost, tonic};

/// The messages and gRPC clients of the package `kvindex.v1`, which is the public API of a node.
#[allow(
    missing_docs,
    clippy::all,
    clippy::semicolon_if_nothing_returned,
    unreachable_pub
)]
pub mod v1 {
    pub use crate::lengths::StreamLength;
    include!("generated/kvindex.v1.rs");
}

/// The files of package `kvindex.v1` with their comments, as an encoded
/// `google.protobuf.FileDescriptorSet`.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/kvindex.v1.binpb");

/// Compiles the README's example.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
