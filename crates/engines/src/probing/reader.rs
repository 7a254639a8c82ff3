//! Reads engines' settings and metrics on a dedicated thread. A response may be very large, and
//! parsing it must not delay queries or requests.
//!
//! A node reads each engine's metrics once a second, until one of three limits applies:
//!
//! - Scrapes take at most a tenth of the engine's time (`scrape_cost.rs`). A change of load or of
//!   sleep then shows only at the next scrape.
//! - A node starts at most 1,000 scrapes a second for a tenant. More engines are read less often.
//! - The engines of one tenant get a tenth of this thread's time, and more with each registered
//!   rank, up to half from 1,600 ranks on (`client/meter.rs`).
//!
//! Ranks count even if their engine is down. So two tenants with 1,600 ranks each can keep the
//! thread busy, and the engines of others are then read more slowly. A tenant's `max_event_streams`
//! prevents that.
//!
//! Picker and router read an engine themselves while its last scrape is older than 3 s, plus the
//! node's pause for a costly page.

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use kvindex_net::{
    ConnectionBudget, MAX_OVERHEAD_BYTES, NameOwner, ReceivedBody, ServerTrust, next_chunk,
};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::client::meter::ReadMeter;
use crate::client::{EngineAddress, EngineCall, EngineClient, EngineError};
use crate::probing::metrics::{EngineMetrics, MetricsError, MetricsScanner};

/// Maximum size of a JSON response: about 8,000 model cards of vLLM.
const MAX_JSON_BYTES: usize = 4 << 20;
/// Size from which a JSON response counts as large.
const LARGE_JSON_BYTES: usize = 128 << 10;
/// Estimated time for receiving and parsing a byte of JSON with many small values.
const JSON_BYTE_WORK: Duration = Duration::from_nanos(12);

/// Estimated CPU time for receiving a byte outside the response body, for example in an interim
/// (1xx) response.
const OVERHEAD_BYTE_WORK: Duration = Duration::from_nanos(12);
/// Estimated time for a TLS handshake, which a server can force on every call.
const HANDSHAKE_WORK: Duration = Duration::from_micros(200);
/// Estimated time for receiving a piece of a body, which may be a single byte.
const CHUNK_WORK: Duration = Duration::from_micros(5);
/// Maximum number of chunks in a body. An engine sends a few hundred at most, and each costs a task
/// switch.
const MAX_CHUNKS: usize = 16_384;

/// The process-wide reader runtime. Its single thread bounds the total CPU use for reading engine
/// responses.
static THREAD: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("engine-reader")
        .enable_all()
        .build()
        .expect("the system refuses a thread for reading engines")
});

/// Asks engines for their names, settings and metrics. None of its methods changes an engine, or
/// makes it compute.
#[derive(Debug, Clone, Default)]
pub struct EngineReader {
    /// The HTTP client. Use it only on the reader thread, because a connection is driven by the
    /// runtime that opened it.
    client: EngineClient,
}

/// An engine to ask.
#[derive(Debug, Clone)]
pub struct AskedEngine {
    /// The engine's HTTP address.
    pub address: EngineAddress,
    /// Headers of each request, such as an API key.
    pub headers: HeaderMap,
    /// Whose DNS lookup limits apply to the engine's host name: a tenant's, or the process's own.
    pub owner: NameOwner,
    /// The CPU budget that is charged for reading the engine's responses.
    pub meter: Arc<ReadMeter>,
}

impl AskedEngine {
    /// Returns the target for a further port of the engine's host. Such a port has no TLS, so it
    /// gets no API key.
    #[must_use]
    pub fn at_port(self, port: u16) -> Self {
        let address = EngineAddress {
            authority: format!("{}:{port}", self.address.host()),
            is_https: false,
        };
        Self {
            address,
            headers: HeaderMap::new(),
            ..self
        }
    }
}

impl EngineReader {
    /// Creates a reader with a connection budget and trusted certificates, like
    /// [`EngineClient::with_budget_and_trust`].
    #[must_use]
    pub fn with_budget_and_trust(budget: ConnectionBudget, trust: ServerTrust) -> Self {
        Self {
            client: EngineClient::with_budget_and_trust(budget, trust),
        }
    }

    /// Creates a reader that checks engine certificates against `trust`, like
    /// [`EngineClient::with_trust`].
    #[must_use]
    pub fn with_trust(trust: ServerTrust) -> Self {
        Self {
            client: EngineClient::with_trust(trust),
        }
    }

    /// Returns the status and the content of an engine's metrics endpoint.
    ///
    /// # Errors
    /// If the scrape exceeds a limit, or is not complete within `time_limit`. An HTTP error status
    /// is returned as `Ok`.
    pub async fn metrics(
        &self,
        engine: AskedEngine,
        time_limit: Duration,
    ) -> Result<(StatusCode, EngineMetrics), MetricsError> {
        let calls = self.calls_to(engine);
        on_reader_thread(async move {
            let answer = timeout(time_limit, calls.wanted_metrics()).await;
            let (status, lines) = answer.unwrap_or(Err(MetricsError::Timeout(time_limit)))?;
            Ok((status, EngineMetrics::parse(&lines)))
        })
        .await
    }

    pub(crate) fn calls_to(&self, engine: AskedEngine) -> MeteredCalls {
        MeteredCalls {
            client: self.client.clone(),
            engine,
        }
    }
}

/// Runs `work` on the reader's thread. Dropping the future cancels it, and a panic reaches the
/// caller.
pub(crate) async fn on_reader_thread<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    let mut task = JoinSet::new();
    task.spawn_on(work, THREAD.handle());
    match task.join_next().await.expect("a task was spawned") {
        Ok(result) => result,
        // The runtime never stops, so the task was not cancelled.
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// A client for one engine, which limits the size of responses and charges them to the engine's
/// meter.
pub(crate) struct MeteredCalls {
    client: EngineClient,
    pub(crate) engine: AskedEngine,
}

impl MeteredCalls {
    async fn send(&self, call: EngineCall) -> Result<MeteredResponse<'_>, EngineError> {
        let call = call.with_headers(self.engine.headers.clone());
        let AskedEngine {
            address,
            owner,
            meter,
            ..
        } = &self.engine;
        if address.is_https {
            meter.charge(HANDSHAKE_WORK, 1);
        }
        let sent = self.client.send_for(owner.clone(), address, call).await;
        if matches!(sent, Err(EngineError::Broken(_))) {
            // Charge the maximum, because the number of received bytes is unknown without a
            // response.
            meter.charge(OVERHEAD_BYTE_WORK, MAX_OVERHEAD_BYTES);
        }
        let response = sent?;
        Ok(MeteredResponse {
            status: response.status(),
            body: response.into_body(),
            meter,
            chunks: 0,
            body_bytes: 0,
        })
    }

    /// Returns the status and the whole body.
    pub(crate) async fn json(&self, call: EngineCall) -> Result<(StatusCode, Bytes), EngineError> {
        self.json_up_to(call, MAX_JSON_BYTES).await
    }

    /// Returns the status and the whole body. Fails if the body exceeds `max_bytes`.
    pub(crate) async fn json_up_to(
        &self,
        call: EngineCall,
        max_bytes: usize,
    ) -> Result<(StatusCode, Bytes), EngineError> {
        let meter = &self.engine.meter;
        let mut response = self.send(call).await?;
        let mut body = Vec::new();
        let mut large_answer = None;
        while let Some(chunk) = response.next_chunk().await? {
            meter.charge(JSON_BYTE_WORK, chunk.len());
            let length = body.len() + chunk.len();
            if length > max_bytes {
                return Err(EngineError::TooLarge(max_bytes));
            }
            if length > LARGE_JSON_BYTES && large_answer.is_none() {
                large_answer = meter.acquire_large_answer().await;
            }
            body.extend_from_slice(&chunk);
        }
        Ok((response.status, body.into()))
    }

    /// Scrapes the metrics endpoint, and returns the status and the lines that kvindex uses.
    pub(crate) async fn wanted_metrics(&self) -> Result<(StatusCode, String), MetricsError> {
        let mut response = self.send(EngineCall::get(EngineMetrics::PATH)).await?;
        let mut scanner = MetricsScanner::new(&self.engine.meter);
        while let Some(chunk) = response.next_chunk().await? {
            scanner.push(&chunk)?;
        }
        Ok((response.status, scanner.finish()?))
    }
}

struct MeteredResponse<'a> {
    status: StatusCode,
    body: ReceivedBody,
    meter: &'a ReadMeter,
    chunks: usize,
    body_bytes: usize,
}

impl Drop for MeteredResponse<'_> {
    fn drop(&mut self) {
        let overhead = self
            .body
            .take_received_bytes()
            .saturating_sub(self.body_bytes);
        self.meter.charge(OVERHEAD_BYTE_WORK, overhead);
    }
}

impl MeteredResponse<'_> {
    async fn next_chunk(&mut self) -> Result<Option<Bytes>, EngineError> {
        self.chunks += 1;
        if self.chunks > MAX_CHUNKS {
            let cause = format!("it comes in more than {MAX_CHUNKS} pieces");
            return Err(EngineError::Broken(cause));
        }
        self.meter.charge(CHUNK_WORK, 1);
        let chunk = next_chunk(&mut self.body).await?;
        self.body_bytes += chunk.as_ref().map_or(0, Bytes::len);
        Ok(chunk)
    }
}
