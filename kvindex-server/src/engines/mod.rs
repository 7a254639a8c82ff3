//! The node's HTTP calls to engines. They complete worker definitions that have only an address,
//! poll what each engine serves, scrape its metrics, and open connections between peer engines.

mod connections;
mod frozen;
mod metrics;
mod poller;
mod problems;
mod scrapes;
mod turns;

use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvindex_core::EngineKind;
use kvindex_engines::{
    AskedEngine, DescribeError, DetokenizeError, EngineAddress, EngineClient, EngineDescription,
    EngineError, EngineReader, MediaError, MediaRequest, PromptError, PromptRequest, RenderedMedia,
    Renderer, detokenize,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::config::{Config, DescriptorBudget};
pub(crate) use connections::ConnectionOpener;
use kvindex_engines::workers::{FieldError, WorkerDefinition};
use kvindex_net::{ConnectionBudget, NameOwner, Renewable, ServerTrust, Tasks};
pub(crate) use metrics::scrapes_registry;
pub(crate) use poller::Poller;
pub(crate) use scrapes::MetricsReader;
use turns::{CallQueue, CallTurn, Turns};

/// Time limit during a registration for the extra calls that ask an engine for its KV transfer
/// settings. Together with `DESCRIBE_TIMEOUT`, it fits into the deadline of a `Register` call. The
/// poller later repeats calls that take longer.
const REGISTRATION_TRANSFER_TIME: Duration = Duration::from_millis(800);

/// The file with the engines' API key cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("server.engine_key_file: cannot use {path}: {reason}")]
pub struct EngineKeyError {
    path: PathBuf,
    reason: String,
}

/// Why a definition was not completed from its engine.
#[derive(Debug)]
pub(crate) enum CompletionError {
    /// The engine did not return a description. It may still be loading.
    NotDescribed {
        address: EngineAddress,
        /// The cause and its remedy, without the address.
        reason: String,
    },
    /// The engine's description does not yield a valid definition.
    Unusable(FieldError),
}

/// The client and the API key for calls to engines.
#[derive(Debug)]
pub struct Engines {
    connections: ConnectionBudget,
    reader: EngineReader,
    turns: Turns,
    renderer: Renderer,
    /// The `Authorization` header with the API key; empty if there is no key.
    credentials: Renewable<HeaderMap>,
}

fn render_timeout(time_limit: Duration) -> PromptError {
    PromptError::Failed(format!("no response within {} s", time_limit.as_secs()))
}

/// Builds the `EngineReader` parameters for one call on behalf of a tenant.
fn asked_for(
    tenant: &str,
    address: &EngineAddress,
    headers: HeaderMap,
    turn: &CallTurn,
) -> AskedEngine {
    AskedEngine {
        address: address.clone(),
        headers,
        owner: NameOwner::Tenant(tenant.into()),
        meter: Arc::clone(turn.meter()),
    }
}

impl Engines {
    /// Creates the clients, and reads the API key if one is configured.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, or does not contain one line of text.
    pub fn open(config: &Config) -> Result<Self, EngineKeyError> {
        Self::open_with_trust(config, ServerTrust::AnyCertificate)
    }

    /// Like [`Self::open`], but calls only engines whose certificate `trust` accepts.
    pub(crate) fn open_with_trust(
        config: &Config,
        trust: ServerTrust,
    ) -> Result<Self, EngineKeyError> {
        let credentials = match config.engine_key_file.clone() {
            Some(path) => Renewable::load(move || read_key(&path))?,
            None => Renewable::fixed(HeaderMap::new()),
        };
        let max_connections = DescriptorBudget::from_config(config).outgoing_connections;
        let connections = ConnectionBudget::new(max_connections);
        let client = EngineClient::with_budget_and_trust(connections.clone(), trust.clone());
        Ok(Self {
            renderer: Renderer::new(client),
            reader: EngineReader::with_budget_and_trust(connections.clone(), trust),
            turns: Turns::new(max_connections),
            connections,
            credentials,
        })
    }

    /// Returns the connection budget that all of the node's HTTP calls share.
    pub(crate) fn connections(&self) -> &ConnectionBudget {
        &self.connections
    }

    /// Builds the `EngineReader` parameters for one call to a worker's engine, or to one of its
    /// ranks.
    fn asked(
        &self,
        worker: &WorkerDefinition,
        address: &EngineAddress,
        turn: &CallTurn,
    ) -> AskedEngine {
        asked_for(&worker.spec.tenant, address, self.headers_for(worker), turn)
    }

    /// Reloads the API key whenever its file changes.
    pub(crate) fn watch_key_file(&self, tasks: &mut Tasks) {
        tasks.spawn("engine key watcher", self.credentials.clone().watch());
    }

    /// Returns the headers for a call to a worker's engine. The API key is never sent to an address
    /// that a tenant chose.
    pub(crate) fn headers_for(&self, worker: &WorkerDefinition) -> HeaderMap {
        if worker.by_tenant {
            HeaderMap::new()
        } else {
            self.operator_headers()
        }
    }

    /// Returns the headers for a call to an address that the operator has chosen.
    pub(crate) fn operator_headers(&self) -> HeaderMap {
        self.credentials.last()
    }

    /// Asks an engine to render a prompt to token ids for a tenant. `time_limit` starts once the
    /// call has acquired its turn (a permit of the tenant's concurrency limit).
    pub(crate) async fn token_ids(
        &self,
        tenant: &str,
        prompt: &PromptRequest,
        address: &EngineAddress,
        headers: HeaderMap,
        time_limit: Duration,
    ) -> Result<Bytes, PromptError> {
        let turn = self.turns.take(tenant, CallQueue::Registration).await;
        let engine = asked_for(tenant, address, headers, &turn);
        let ids = self
            .renderer
            .metered_token_ids(prompt, &self.reader, &engine);
        tokio::time::timeout(time_limit, ids)
            .await
            .map_err(|_| render_timeout(time_limit))?
    }

    /// Like [`Self::token_ids`], for a request that contains media.
    pub(crate) async fn media(
        &self,
        tenant: &str,
        request: &MediaRequest,
        address: &EngineAddress,
        headers: HeaderMap,
        time_limit: Duration,
    ) -> Result<RenderedMedia, MediaError> {
        let turn = self.turns.take(tenant, CallQueue::Registration).await;
        let engine = asked_for(tenant, address, headers, &turn);
        let rendered = self.renderer.metered_media(request, &self.reader, &engine);
        tokio::time::timeout(time_limit, rendered)
            .await
            .map_err(|_| render_timeout(time_limit))?
    }

    /// Asks an engine to detokenize token ids for a tenant. `time_limit` starts once the call has
    /// acquired its turn.
    pub(crate) async fn text(
        &self,
        tenant: &str,
        token_ids: &[u32],
        address: &EngineAddress,
        headers: HeaderMap,
        time_limit: Duration,
    ) -> Result<String, DetokenizeError> {
        let turn = self.turns.take(tenant, CallQueue::Registration).await;
        let engine = asked_for(tenant, address, headers, &turn);
        let text = detokenize(token_ids, &self.reader, &engine);
        let timed_out = |_| {
            let seconds = time_limit.as_secs();
            Err(DetokenizeError::Failed(format!(
                "no response within {seconds} s"
            )))
        };
        tokio::time::timeout(time_limit, text)
            .await
            .unwrap_or_else(timed_out)
    }

    /// Fills in the fields of a worker definition that are to be read from its engine. If the
    /// engine does not respond and the definition is usable without it, these fields keep their
    /// values from the `registered` worker, so that the worker keeps its blocks; the poller
    /// completes them later.
    ///
    /// # Errors
    /// Returns an error with the remedy if the engine does not report what the definition needs.
    pub fn complete<'a>(
        &'a self,
        worker: &'a WorkerDefinition,
        registered: Option<&'a WorkerDefinition>,
    ) -> BoxFuture<'a, Result<WorkerDefinition, FieldError>> {
        self.complete_or_advise(
            worker,
            registered,
            ", or give `kvindex register` --model and --endpoint",
        )
    }

    /// Like [`Self::complete`], with `advice` after the cause if the engine does not respond.
    ///
    /// # Errors
    /// Like [`Self::complete`].
    pub fn complete_or_advise<'a>(
        &'a self,
        worker: &'a WorkerDefinition,
        registered: Option<&'a WorkerDefinition>,
        advice: &'a str,
    ) -> BoxFuture<'a, Result<WorkerDefinition, FieldError>> {
        Box::pin(async move {
            let completed = self.ask_and_complete(worker, registered).await;
            completed.map_err(|error| match error {
                CompletionError::NotDescribed { address, reason } => {
                    FieldError::new("address", format!("{address}: {reason}{advice}"))
                }
                CompletionError::Unusable(error) => error,
            })
        })
    }

    /// Fetches the full description of a worker's engine. If the engine takes part in KV transfers,
    /// follow-up calls about them may take up to `transfer_time`.
    async fn describe(
        &self,
        worker: &WorkerDefinition,
        asked: AskedEngine,
        transfer_time: Duration,
    ) -> Result<EngineDescription, DescribeError> {
        let mut reported = self.reader.describe(asked.clone()).await?;
        // SGLang's description already includes its transfer settings.
        if reported.kind == Some(EngineKind::Sglang) || !reported.transfer.concerns(worker) {
            return Ok(reported);
        }
        // The follow-up calls depend on the ranks of the completed definition. If completion fails,
        // the caller reports the error.
        if let Ok(completed) = worker.completed(&reported) {
            let report = std::mem::take(&mut reported.transfer);
            reported.transfer = self
                .reader
                .complete_transfer_report(asked, &completed, report, transfer_time)
                .await;
        }
        Ok(reported)
    }

    /// Like [`Self::complete`], but the error distinguishes an unresponsive engine from an unusable
    /// one.
    pub(crate) async fn ask_and_complete(
        &self,
        worker: &WorkerDefinition,
        registered: Option<&WorkerDefinition>,
    ) -> Result<WorkerDefinition, CompletionError> {
        let Some(address) = worker
            .engine_address()
            .filter(|_| !worker.from_engine.is_empty())
        else {
            return Ok(worker.clone());
        };
        let turn = self
            .turns
            .take(&worker.spec.tenant, CallQueue::Registration)
            .await;
        let asked = self.asked(worker, &address, &turn);
        match self
            .describe(worker, asked, REGISTRATION_TRANSFER_TIME)
            .await
        {
            Ok(reported) => worker
                .completed(&reported)
                .map_err(CompletionError::Unusable),
            Err(_) if !worker.needs_engine() => Ok(worker.with_reported_fields(registered)),
            Err(error) => {
                let remedy = match error {
                    DescribeError::Timeout if self.connections.is_exhausted() => {
                        "all of this node's connections to engines are in use; try again, raise its limit of open files"
                    }
                    _ => remedy(&error, worker),
                };
                let reason = format!("{error}; {remedy}");
                Err(CompletionError::NotDescribed { address, reason })
            }
        }
    }
}

fn read_key(path: &Path) -> Result<HeaderMap, EngineKeyError> {
    kvindex_engines::read_api_key(path).map_err(|reason| EngineKeyError {
        path: path.into(),
        reason,
    })
}

/// Returns the remedy for an engine that requires an API key.
fn key_remedy(worker: &WorkerDefinition) -> &'static str {
    if worker.by_tenant {
        "have an operator register the worker: the node sends no API key to an address that a tenant has chosen"
    } else {
        "start kvindex with --engine-key-file, a file that contains the engine's --api-key"
    }
}

/// Returns the remedy for a failure to fetch an engine's description.
fn remedy(error: &DescribeError, worker: &WorkerDefinition) -> &'static str {
    match error {
        DescribeError::Unauthorized(_) => key_remedy(worker),
        DescribeError::Call(EngineError::Broken(_)) => {
            "check that this is the port of the engine's HTTP API, such as 8000, and not that of its KV events, such as \
             5557; if the engine serves HTTPS, the address must start with https://"
        }
        DescribeError::Call(_) | DescribeError::Timeout => {
            "check that the engine is ready, that the node can reach it, and that the address starts with https:// if \
             it serves HTTPS"
        }
        DescribeError::Status(_, status) if status.is_server_error() => {
            "wait until the engine has loaded, or read its log"
        }
        DescribeError::Status(..) | DescribeError::NoModels => {
            "check that this is the engine's HTTP port"
        }
        DescribeError::TooManyNames => "load fewer adapters",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::{HeaderValue, header};
    use kvindex_engines::workers::RawWorker;

    #[test]
    fn key_is_not_sent_to_an_address_that_a_tenant_has_chosen() {
        let mut engines = Engines::open(&Config::defaults()).unwrap();
        let key =
            HeaderMap::from_iter([(header::AUTHORIZATION, HeaderValue::from_static("Bearer k"))]);
        engines.credentials = Renewable::fixed(key);
        let id_and_headers = |by_tenant| {
            let written = RawWorker {
                address: Some("h:1".into()),
                tenant: "t".into(),
                by_tenant,
                ..RawWorker::default()
            };
            let worker = written
                .check(kvindex_core::command::GapPolicy::Purge)
                .unwrap();
            (
                worker.spec.id.to_string(),
                engines.headers_for(&worker).len(),
            )
        };
        assert_eq!(
            [false, true].map(id_and_headers),
            [("h:1".into(), 1), ("t/h:1".into(), 0)]
        );
    }
}
