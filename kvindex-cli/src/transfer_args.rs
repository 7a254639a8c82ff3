//! Flags of `register` and `router` for KV transfer settings that an engine may not report.

use clap::Args;
use kvindex_client::v1;
use kvindex_engines::workers::{RawWorker, WrittenChoice};
use std::num::NonZeroU16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub(crate) struct KvTransferArgs {
    /// Label for the engines' weights, such as v1; KV never passes between engines with different
    /// labels [default: none; engines then pull only if their revision is a commit]
    #[arg(long, value_name = "LABEL")]
    weights: Option<String>,
    /// Name of the store that the engines share, such as their file tier's directory; each engine's
    /// matches then include blocks that the others wrote there [default: none]
    #[arg(long, value_name = "NAME")]
    shared_store: Option<String>,
    /// Port of the engines' p2p tier, usually 5710; rank n listens on port + n [default: reported
    /// by the engine]
    #[arg(long, value_name = "PORT")]
    peer_port: Option<NonZeroU16>,
    /// KV connector of prefill and decode engines: nixl, mooncake, offloading, sglang, shared_store
    /// or other [default: reported by the engine]
    #[arg(long, value_name = "NAME")]
    connector: Option<v1::KvConnector>,
    /// Port of a prefill engine's bootstrap server, for SGLang and Mooncake [default: reported by
    /// the engine, or 8998]
    #[arg(long, value_name = "PORT")]
    bootstrap_port: Option<NonZeroU16>,
}

impl KvTransferArgs {
    /// Copies the flags into a registration request.
    pub(crate) fn fill(self, request: &mut v1::RegisterRequest) {
        request.weights = self.weights.unwrap_or_default();
        request.shared_store = self.shared_store.unwrap_or_default();
        request.peer_port = port_field(self.peer_port);
        request.connector = self.connector.unwrap_or_default().into();
        request.bootstrap_port = port_field(self.bootstrap_port);
    }

    /// Builds a worker entry, as in the configuration file, from these flags and the engine's
    /// `address`.
    pub(crate) fn worker_at(&self, address: String) -> RawWorker {
        RawWorker {
            address: Some(address),
            weights: self.weights.clone().unwrap_or_default(),
            shared_store: self.shared_store.clone().unwrap_or_default(),
            peer_port: port_field(self.peer_port),
            connector: WrittenChoice::from(self.connector.unwrap_or_default().name()),
            bootstrap_port: port_field(self.bootstrap_port),
            ..RawWorker::default()
        }
    }
}

/// Converts an optional port to its API field, where 0 means unset.
fn port_field(port: Option<NonZeroU16>) -> u32 {
    port.map_or(0, |port| port.get().into())
}
