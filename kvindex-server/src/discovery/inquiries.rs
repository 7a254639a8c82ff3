//! Asks the engines in ready pods for their model, version and event ports, beside the watch.
//!
//! An answer stays valid until the next one, however many calls fail. A node that takes over discovery starts with the
//! answers that the registered workers contain. So no worker falls back to its command line and loses its blocks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use kvindex_core::EngineKind;
use kvindex_engines::{DescribeError, EngineAddress, EngineClient, EngineDescription, EventSocket, describe};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinError, JoinSet};

use super::streams::RankPorts;
use crate::config::DiscoveryConfig;
use crate::net::Endpoint;
use crate::node::{RegisteredWorker, WorkerOrigin};
use crate::workers::WorkerDefinition;

/// Maximum engines that are asked at the same time.
const MAX_CONCURRENT_INQUIRIES: usize = 64;

/// The last answer of each engine, by worker id.
pub(crate) type KnownFacts = BTreeMap<String, EngineFacts>;

/// The part of an engine's answer that defines its worker. A value is `None` if the engine does not tell it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EngineFacts {
    pub(crate) kind: Option<EngineKind>,
    pub(crate) version: Option<String>,
    pub(crate) model: Option<String>,
    pub(crate) role: Option<String>,
    /// The ranks that publish on the engine's host, or on all addresses of theirs.
    pub(crate) ranks: Option<Vec<RankPorts>>,
}

impl EngineFacts {
    fn of_description(description: EngineDescription, engine: &EngineAddress) -> Self {
        let port = |socket: &Option<EventSocket>| {
            socket
                .as_ref()
                .filter(|socket| socket.endpoint(engine).is_some())
                .map(|socket| socket.port.into())
        };
        let machines = description.machines.unwrap_or(1).max(1) as usize;
        let ranks = description.events.map(|sources| {
            let local = sources.iter().take(sources.len().div_ceil(machines));
            let ports = local.filter_map(|source| {
                Some(RankPorts {
                    rank: source.rank,
                    publish: port(&source.publisher)?,
                    replay: port(&source.replay),
                })
            });
            ports.collect()
        });
        Self {
            kind: description.kind,
            version: description.version,
            model: description.models.first_name().map(str::to_owned),
            role: description.role.map(str::to_owned),
            ranks,
        }
    }

    /// Returns the answer from which a discovered worker was defined. Only an answer gives it a version.
    fn of_worker(WorkerDefinition { spec, streams, .. }: &WorkerDefinition) -> Option<Self> {
        let version = spec.engine_version.clone()?;
        let port = |endpoint: &str| match Endpoint::parse(endpoint) {
            Ok(Endpoint::Tcp { port, .. }) => Some(port.into()),
            _ => None,
        };
        let ranks = streams.iter().map(|stream| {
            let replay = stream.replay_endpoint.as_deref().and_then(port);
            Some(RankPorts { rank: stream.dp_rank.0, publish: port(&stream.endpoint)?, replay })
        });
        Some(Self {
            kind: Some(spec.engine),
            version: Some(version),
            model: Some(spec.model.clone()),
            role: spec.role.clone(),
            ranks: ranks.collect(),
        })
    }
}

type InquiryResult = (String, Result<EngineFacts, DescribeError>);

/// The answers of all engines, and the calls that are running.
#[derive(Debug)]
pub(crate) struct Inquiries {
    client: EngineClient,
    facts: KnownFacts,
    /// One entry for each engine that can be asked.
    schedule: BTreeMap<String, Inquiry>,
    calls: JoinSet<InquiryResult>,
    permits: Arc<Semaphore>,
}

#[derive(Debug)]
struct Inquiry {
    due: Instant,
    /// Calls in a row that have failed.
    failures: u32,
    call: Option<AbortHandle>,
}

impl Default for Inquiries {
    fn default() -> Self {
        Self {
            client: EngineClient::default(),
            facts: KnownFacts::new(),
            schedule: BTreeMap::new(),
            calls: JoinSet::new(),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_INQUIRIES)),
        }
    }
}

impl Inquiries {
    /// Returns the answers so far. Those of `known` workers count for engines that this node has not heard yet.
    pub(crate) fn facts(&mut self, known: &[RegisteredWorker], config: &DiscoveryConfig) -> &KnownFacts {
        while let Some(ended) = self.calls.try_join_next() {
            self.record(ended, config);
        }
        let mut before = std::mem::take(&mut self.facts);
        for worker in known.iter().filter(|worker| worker.origin == WorkerOrigin::Discovered) {
            let id = worker.definition.spec.id.as_str();
            let facts = before.remove(id).or_else(|| EngineFacts::of_worker(&worker.definition));
            self.facts.extend(facts.map(|facts| (id.to_owned(), facts)));
        }
        self.facts.extend(before.into_iter().filter(|(worker, _)| self.schedule.contains_key(worker)));
        &self.facts
    }

    /// Starts the calls that are due, and ends those to engines that are not among `servers` any more.
    pub(crate) fn ask(
        &mut self,
        servers: &BTreeMap<String, EngineAddress>,
        headers: &HeaderMap,
        now: Instant,
    ) {
        self.schedule.retain(|worker, inquiry| {
            let is_kept = servers.contains_key(worker);
            if !is_kept && let Some(call) = &inquiry.call {
                call.abort();
            }
            is_kept
        });
        for (worker, engine) in servers {
            let inquiry =
                self.schedule.entry(worker.clone()).or_insert(Inquiry { due: now, failures: 0, call: None });
            if inquiry.call.is_some() || now < inquiry.due {
                continue;
            }
            let (client, permits) = (self.client.clone(), Arc::clone(&self.permits));
            let (worker, engine, headers) = (worker.clone(), engine.clone(), headers.clone());
            inquiry.call = Some(self.calls.spawn(async move {
                let _permit = permits.acquire().await;
                let description = describe(&client, &engine, &headers).await;
                (worker, description.map(|description| EngineFacts::of_description(description, &engine)))
            }));
        }
    }

    /// Waits until an engine gives its first answer, or another one than before.
    pub(crate) async fn changed(&mut self, config: &DiscoveryConfig) {
        while let Some(ended) = self.calls.join_next().await {
            if self.record(ended, config) {
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    /// Stores a call's result and schedules the next call. Returns true if the engine's facts have changed.
    fn record(&mut self, ended: Result<InquiryResult, JoinError>, config: &DiscoveryConfig) -> bool {
        let (worker, result) = match ended.map_err(JoinError::try_into_panic) {
            Ok(ended) => ended,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_cancelled)) => return false,
        };
        let Some(inquiry) = self.schedule.get_mut(&worker) else { return false };
        let failures = if result.is_ok() { 0 } else { inquiry.failures.saturating_add(1) };
        *inquiry = Inquiry { due: Instant::now() + pause(failures, config), failures, call: None };
        match result {
            Ok(facts) => self.facts.insert(worker, facts.clone()) != Some(facts),
            Err(error) => {
                if failures == 1 {
                    tracing::info!(%worker, %error, "the engine did not describe itself; using what is known, retrying");
                }
                false
            }
        }
    }
}

/// Returns the time until an engine is asked again. After a failure it is short, and grows with further ones.
fn pause(failures: u32, config: &DiscoveryConfig) -> Duration {
    match failures {
        0 => config.resync,
        _ => config.timers.min_search_interval.saturating_mul(failures).min(config.resync),
    }
}
