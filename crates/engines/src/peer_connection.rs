//! Has a vLLM engine open its connection to a peer.
//!
//! vLLM connects when a request first names a peer, and computes that request's prompt instead of waiting for the
//! handshake. So the first pull between two engines would be lost, unless a request of one token has come before it.
//! Source: `lookup` and `on_new_request` in vLLM's `kv_offload/tiering/p2p/manager.py`.

use http::{HeaderValue, StatusCode};
use serde_json::json;

use crate::client::{EngineCall, EngineError};
use crate::reader::{AskedEngine, EngineReader, on_reader_thread};
use crate::workers::PeerAddress;

const RANK_HEADER: &str = "x-data-parallel-rank";
/// llm-d's sidecar replaces `kv_transfer_params`, and takes the source from this header instead.
const SIDECAR_HEADER: &str = "x-kv-cache-source-host-port";

/// The request that opens a connection.
#[derive(Debug, Clone, Copy)]
pub struct ConnectingRequest<'a> {
    /// A name of the engine's model.
    pub model: &'a str,
    /// The value of `X-data-parallel-rank` that selects the rank which is to connect.
    pub rank_header: u32,
    /// The peer.
    pub peer: &'a PeerAddress,
    /// A random number, so that no other transfer has the same id.
    pub transfer_id: u64,
}

impl ConnectingRequest<'_> {
    /// Sends the request, and returns the status of its response. `reader` calls the engine, and meters its answer.
    /// This function has no time limit. The handshake may end a little after the response.
    ///
    /// # Errors
    /// If there is no complete response. An error status is no error.
    pub async fn send(
        self,
        reader: &EngineReader,
        mut engine: AskedEngine,
    ) -> Result<StatusCode, EngineError> {
        let PeerAddress { host, port } = self.peer;
        let source = json!({
            "kv_request_id": format!("kvindex-{:016x}", self.transfer_id),
            "remote_host": host,
            "remote_port": port,
        });
        // The prompt is shorter than a block, so the engine caches nothing.
        let body = json!({
            "model": self.model,
            "prompt": [0],
            "max_tokens": 1,
            "kv_transfer_params": {"remote_kv_source": source},
        });
        let authority = if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        };
        if let Ok(value) = HeaderValue::try_from(authority) {
            engine.headers.insert(SIDECAR_HEADER, value);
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
