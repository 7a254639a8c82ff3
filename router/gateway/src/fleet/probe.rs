//! Probes suspect engines with a request for two tokens. Their health route would not show whether
//! they can compute.
//!
//! A probe never carries a client's credential, because that client's quota or permissions must not
//! affect an engine's health.
//!
//! An engine that does not generate gets no such request, because SGLang's embedding servers exit
//! at one. The engine is asked each time, since it may have restarted with other flags.

use axum::http::{HeaderMap, StatusCode};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvindex_core::EngineKind;
use kvindex_engines::{EngineCall, EngineError, read_api_key};
use kvindex_net::Renewable;
use kvindex_resilience::Failure;
use kvindex_resilience::{EngineKey, PROBE_TIMEOUT, Probe};
use kvindex_scheduler::EngineRole;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::time::timeout;

use super::closed_port::is_closed_port;
use super::{Engine, Fleet};

use crate::response::{ResponseEvent, ResponseReader};

/// Maximum size of the response to a probe.
const MAX_PROBE_BYTES: usize = 1 << 20;

/// The operator's API key for the engines, which the gateway sends only with its own checks. The default is
/// no key.
#[derive(Debug, Clone)]
pub struct ProbeKey(Renewable<HeaderMap>);

impl Default for ProbeKey {
    fn default() -> Self {
        Self(Renewable::fixed(HeaderMap::new()))
    }
}

impl ProbeKey {
    /// Reads the key from a file, now and for each probe.
    ///
    /// # Errors
    /// If the file cannot be read, or is not a single line. The error begins with the path.
    pub fn from_file(path: PathBuf) -> Result<Self, String> {
        let load =
            move || read_api_key(&path).map_err(|error| format!("{}: {error}", path.display()));
        Renewable::load(load).map(Self)
    }

    /// Returns true if the operator has given a key.
    #[must_use]
    pub fn is_set(&self) -> bool {
        !self.headers().is_empty()
    }

    /// Returns the headers that carry the key as it was read last; none without a key.
    #[must_use]
    pub fn headers(&self) -> HeaderMap {
        self.0.last()
    }

    /// Returns the headers that carry the key as it is now.
    pub(super) async fn current_headers(&self) -> HeaderMap {
        self.0.current().await
    }
}

/// Sends the probes that the breakers request. Never returns.
pub(crate) async fn probe_loop(fleet: Arc<Fleet>, key: ProbeKey) {
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            due = fleet.supervisor.due_probes() => {
                for (breaker, engine) in due {
                    open.push(probe_and_record(&fleet, &key, breaker, engine));
                }
            }
            Some(()) = open.next() => {}
        }
    }
}

async fn probe_and_record(fleet: &Fleet, key: &ProbeKey, breaker: EngineKey, engine: Arc<Engine>) {
    let asking = timeout(PROBE_TIMEOUT, ask_for_tokens(fleet, key, &engine));
    let (answer, ()) = tokio::join!(asking, fleet.check_model(&engine, key));
    let mut probe = match answer {
        Ok(Ok(probe)) => probe,
        Ok(Err(error)) if is_closed_port(&error) => Probe::NotListening,
        Ok(Err(_)) => Probe::Failed,
        Err(_) => Probe::TimedOut,
    };
    if probe == Probe::NotListening {
        fleet.supervisor.record_unreachable(&engine.state);
    }
    if matches!(probe, Probe::Rejected | Probe::Erred) && has_dead_core(fleet, &engine).await {
        probe = Probe::Failed;
    }
    fleet.supervisor.record_probe(breaker, probe);
}

async fn ask_for_tokens(
    fleet: &Fleet,
    key: &ProbeKey,
    engine: &Engine,
) -> Result<Probe, EngineError> {
    let headers = key.current_headers().await;
    if !may_generate(fleet, &headers, engine).await? {
        return Ok(Probe::Rejected);
    }
    let mut body = json!({"prompt": "a", "max_tokens": 2, "stream": true});
    let served = engine.model.served.as_ref();
    let served = served.and_then(|served| served.names.first());
    if let Some(name) = served.or(engine.model.indexed.as_ref()) {
        body["model"] = name.as_str().into();
    }
    let call = EngineCall::post("/v1/completions", body.to_string()).with_headers(headers);
    let answer = fleet.http.fetch(&engine.address, call, MAX_PROBE_BYTES);
    let (status, body) = answer.await?;
    Ok(judge(status, &body))
}

/// Returns false for an encoder, and for SGLang unless it says that it generates.
async fn may_generate(
    fleet: &Fleet,
    headers: &HeaderMap,
    engine: &Engine,
) -> Result<bool, EngineError> {
    if engine.role == EngineRole::Encode {
        return Ok(false);
    }
    // vLLM has no route for completions if its model does not generate.
    if engine.model.software() == Some(EngineKind::Vllm) {
        return Ok(true);
    }
    // Older releases have only the second route.
    for path in ["/model_info", "/get_model_info"] {
        let call = EngineCall::get(path).with_headers(headers.clone());
        let answer = fleet.http.fetch(&engine.address, call, MAX_PROBE_BYTES);
        let (_, body) = answer.await?;
        let info: Value = serde_json::from_slice(&body).unwrap_or_default();
        if let Some(is_generation) = info["is_generation"].as_bool() {
            return Ok(is_generation);
        }
    }
    Ok(!engine.model.is_sglang())
}

/// Returns true if `/health` responds with 503, as vLLM does once its core has died. That route
/// needs no API key.
async fn has_dead_core(fleet: &Fleet, engine: &Engine) -> bool {
    let answer = fleet.http.send(&engine.address, EngineCall::get("/health"));
    let answer = timeout(PROBE_TIMEOUT, answer).await;
    matches!(answer, Ok(Ok(response)) if response.status() == StatusCode::SERVICE_UNAVAILABLE)
}

fn judge(status: StatusCode, body: &[u8]) -> Probe {
    let mut error = (!status.is_success()).then_some(status);
    let mut has_output = false;
    let mut reader = ResponseReader::default();
    reader.read(body);
    reader.finish();
    while let Some(event) = reader.next_event() {
        match event {
            ResponseEvent::FirstToken => has_output = true,
            ResponseEvent::Error(status) => error = error.or(Some(status)),
            ResponseEvent::Output { .. } | ResponseEvent::Usage(_) | ResponseEvent::End => {}
        }
    }
    match error.map(|status| Failure::from_status(status.as_u16())) {
        None if has_output => Probe::Served,
        // A 404 does not count as a failure, because the engine may lack the probe's route.
        _ if status == StatusCode::NOT_FOUND => Probe::Rejected,
        Some(Some(Failure::Refused)) => Probe::Refused,
        Some(Some(_)) => Probe::Erred,
        Some(None) | None => Probe::Rejected,
    }
}
