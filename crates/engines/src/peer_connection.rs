//! Builds the vLLM request parameters that name a peer, and opens an engine's connection to that
//! peer.
//!
//! A *peer* is another engine from which an engine may *pull* (fetch) a cached prefix. vLLM
//! connects when a request first names a peer, and computes that request's prompt instead of
//! waiting for the handshake. So the first pull between two engines would be lost, unless a
//! one-token request precedes it. Source: `lookup` and `on_new_request` in vLLM's
//! `kv_offload/tiering/p2p/manager.py`.

use http::{HeaderValue, StatusCode};
use serde_json::{Value, json};
use std::fmt;

use crate::client::{EngineCall, EngineError};
use crate::probing::reader::{AskedEngine, EngineReader, on_reader_thread};
use crate::workers::PeerAddress;

const RANK_HEADER: &str = "x-data-parallel-rank";
/// Tells llm-d's sidecar 1.1 that the body names a source. The value is the source's peer address.
const SOURCE_PEER_HEADER: &str = "x-llm-d-kv-cache-source-p2p-host-port";
/// Names the source for llm-d's sidecar 1.0, and for earlier ones. The value is the source's HTTP
/// address. From its port, the sidecar derives the source's rank and the port that serves pulls.
const SOURCE_HTTP_HEADERS: [&str; 2] = [
    "x-llm-d-kv-cache-source-host-port",
    "x-kv-cache-source-host-port",
];

/// Formats the address as `host:port`, with brackets around an IPv6 address.
impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') {
            write!(f, "[{host}]:{port}")
        } else {
            write!(f, "{host}:{port}")
        }
    }
}

/// Returns the headers that accompany [`pull_params`] for llm-d's sidecar, which otherwise
/// overwrites them in a pair. `http_address` is `None` if several ranks of the source share it.
#[must_use]
pub fn sidecar_source_headers(
    source: &PeerAddress,
    http_address: Option<&str>,
) -> Vec<(&'static str, String)> {
    let mut headers = vec![(SOURCE_PEER_HEADER, source.to_string())];
    if let Some(address) = http_address {
        headers.extend(SOURCE_HTTP_HEADERS.map(|name| (name, address.to_owned())));
    }
    headers
}

/// Returns the keys of `kv_transfer_params` that make an engine pull from `source`. No other
/// running transfer may have the same `transfer_id`.
#[must_use]
pub fn pull_params(source: &PeerAddress, transfer_id: u64) -> Value {
    json!({"remote_kv_source": {
        "kv_request_id": format!("kvindex-{transfer_id:016x}"),
        "remote_host": source.host,
        "remote_port": source.port,
    }})
}

/// The request that opens a connection.
#[derive(Debug, Clone, Copy)]
pub struct ConnectingRequest<'a> {
    /// A name of the engine's model.
    pub model: &'a str,
    /// The value of `X-data-parallel-rank` that selects the rank which is to connect.
    pub rank_header: u32,
    /// The peer.
    pub peer: &'a PeerAddress,
    /// The peer's address for HTTP; `None` if several ranks share it.
    pub peer_http_address: Option<&'a str>,
    /// A random number, so that no other transfer has the same id.
    pub transfer_id: u64,
}

impl ConnectingRequest<'_> {
    /// Sends the request, and returns the status of its response. `reader` calls the engine, and
    /// counts the response against its CPU budget. This function has no time limit. The engine's
    /// handshake with the peer may finish shortly after the response.
    ///
    /// # Errors
    /// If there is no complete response. An HTTP error status is returned as `Ok`.
    pub async fn send(
        self,
        reader: &EngineReader,
        mut engine: AskedEngine,
    ) -> Result<StatusCode, EngineError> {
        // The prompt is shorter than a block, so the engine caches nothing.
        let body = json!({
            "model": self.model,
            "prompt": [0],
            "max_tokens": 1,
            "kv_transfer_params": pull_params(self.peer, self.transfer_id),
        });
        for (name, value) in sidecar_source_headers(self.peer, self.peer_http_address) {
            if let Ok(value) = HeaderValue::from_str(&value) {
                engine.headers.insert(name, value);
            }
        }
        engine.headers.insert(RANK_HEADER, self.rank_header.into());

        let call = EngineCall::post("/v1/completions", body.to_string());
        let calls = reader.calls_to(engine);
        on_reader_thread(async move {
            let (status, _) = calls.json(call).await?;
            Ok(status)
        })
        .await
    }
}
