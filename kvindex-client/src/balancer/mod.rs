//! Chooses the endpoint (node) for each call of a client, and holds the budgets for retries and
//! hedged calls.
//!
//! Every node can answer every query. A Kubernetes Service distributes connections and not calls,
//! so over HTTP/2 one node would get all queries, and its stall would fail them all. A proxy would
//! add a hop within a deadline of milliseconds, and xDS a control plane for three addresses.
//!
//! The client draws two nodes from the best available class of health, and uses the one that is
//! expected to answer sooner. Round robin would give a slow node its full share. A node is behind
//! if its own answers say so, because the cluster's status needs a right that routers should not
//! have. If all nodes are behind, the answer is used, because routers prefer an old answer to none.
//!
//! This is not tower's balancer, nor tonic's `balance_list`. Those own the connections, so a hedged
//! call could not go to *another* node, nodes could not have classes, and the caller could not see
//! which node was skipped and why.

mod breaker;
mod budget;
mod endpoint;
mod latency;
mod probe;
mod resolve;

pub(crate) use endpoint::{CallChannel, Endpoint, EndpointHealth, PendingCall, Timing};

use kvindex_net::Tasks;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::time::Instant;

use budget::CallBudget;
use latency::LatencyWindow;

use crate::channel::{NodeChannel, Transport};
use crate::config::ClientConfig;
use crate::error::{CallError, ConnectError};
use crate::stats::ClientStats;

/// Retries per hundred calls, as in gRPC and Finagle clients.
const RETRY_PERCENT: u64 = 10;

/// Hedged calls allowed per hundred calls. A call is hedged (also sent to a second node) once it
/// takes longer than the 95th percentile of recent response times, so five per hundred are
/// expected.
const HEDGE_PERCENT: u64 = 5;

/// Minimum delay of a hedged call. Below it, latency differences are noise.
const MIN_HEDGE_DELAY: Duration = Duration::from_millis(1);

/// The endpoints and the state shared by all calls.
#[derive(Debug)]
pub(crate) struct Balancer {
    endpoints: ArcSwap<Vec<Arc<Endpoint>>>,
    pub(crate) retries: CallBudget,
    pub(crate) hedges: CallBudget,
    pub(crate) counts: Counts,
    recent: Mutex<LatencyWindow>,
}

/// Counters over all endpoints.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) routing_calls: AtomicU64,
    pub(crate) unknown: AtomicU64,
    pub(crate) hedges_won: AtomicU64,
}

impl Balancer {
    /// Creates the endpoints, and adds the tasks that keep them current.
    pub(crate) fn start(
        config: &ClientConfig,
        transport: Option<&Arc<dyn Transport>>,
        tasks: &mut Tasks,
    ) -> Result<Arc<Self>, ConnectError> {
        if config.servers().is_empty() {
            return Err(ConnectError::NoServer);
        }
        let bearer = config.bearer()?;
        let certificates = config.certificates()?;
        let endpoint = |server: &String| {
            let channel = match transport {
                Some(transport) => NodeChannel::Supplied {
                    transport: Arc::clone(transport),
                    server: server.as_str().into(),
                },
                None => config.channel(server, None, certificates.as_ref())?,
            };
            Ok(Arc::new(Endpoint::new(
                server,
                None,
                channel,
                bearer.clone(),
            )))
        };
        let endpoints = config
            .servers()
            .iter()
            .map(endpoint)
            .collect::<Result<Vec<_>, _>>()?;
        let balancer = Arc::new(Self {
            endpoints: ArcSwap::from_pointee(endpoints),
            retries: CallBudget::percent(RETRY_PERCENT),
            hedges: CallBudget::percent(HEDGE_PERCENT),
            counts: Counts::default(),
            recent: Mutex::default(),
        });
        tasks.spawn(
            "readiness probes",
            probe::run(Arc::clone(&balancer), config.probe_interval),
        );
        if config.every_address {
            tasks.spawn(
                "name resolution",
                resolve::run(
                    Arc::clone(&balancer),
                    config.clone(),
                    bearer.clone(),
                    certificates,
                ),
            );
        }
        if config.token_path().is_some() {
            tasks.spawn("token reload", bearer.0.watch());
        }
        Ok(balancer)
    }

    pub(crate) fn endpoints(&self) -> Arc<Vec<Arc<Endpoint>>> {
        self.endpoints.load_full()
    }

    fn replace(&self, endpoints: Vec<Arc<Endpoint>>) {
        self.endpoints.store(Arc::new(endpoints));
    }

    /// Returns the endpoint for a routing call. Prefers an endpoint whose circuit breaker is
    /// half-open, so that the call tests its recovery. If that fails, the call is retried at
    /// another endpoint.
    pub(crate) fn first(&self) -> Option<Arc<Endpoint>> {
        let now = Instant::now();
        let due = self
            .endpoints
            .load()
            .iter()
            .find(|endpoint| endpoint.health(now) == EndpointHealth::HalfOpen)
            .map(Arc::clone);
        due.or_else(|| self.pick(EndpointHealth::NotReady, &[]))
    }

    /// Returns an endpoint of the best available health, no worse than `worst` and not in `tried`.
    ///
    /// Draws two endpoints at random and returns the one that is expected to answer sooner. If all
    /// clients chose the overall best one, they would overload it together.
    pub(crate) fn pick(
        &self,
        worst: EndpointHealth,
        tried: &[Arc<Endpoint>],
    ) -> Option<Arc<Endpoint>> {
        let now = Instant::now();
        let endpoints = self.endpoints.load();
        let untried = endpoints
            .iter()
            .filter(|endpoint| !tried.iter().any(|one| Arc::ptr_eq(one, endpoint)));
        let mut ranked: Vec<(EndpointHealth, &Arc<Endpoint>)> = untried
            .map(|endpoint| (endpoint.health(now), endpoint))
            .filter(|(health, _)| *health <= worst)
            .collect();
        let best = ranked.iter().map(|(health, _)| *health).min()?;
        ranked.retain(|(health, _)| *health == best);
        let one = fastrand::usize(..ranked.len());
        // Pick a second, different endpoint if there is more than one.
        let other = (one + 1 + fastrand::usize(..ranked.len().max(2) - 1)) % ranked.len();
        let one = ranked.get(one)?.1;
        let other = ranked.get(other)?.1;
        Some(Arc::clone(if other.cost(now) < one.cost(now) {
            other
        } else {
            one
        }))
    }

    /// Returns true if every endpoint is not ready, has an open breaker, or has failed its probes.
    pub(crate) fn are_all_down(&self) -> bool {
        let now = Instant::now();
        let is_down = |endpoint: &Arc<Endpoint>| {
            matches!(
                endpoint.health(now),
                EndpointHealth::NotReady | EndpointHealth::Open
            )
        };
        self.endpoints.load().iter().all(is_down)
    }

    /// Returns true if `endpoint` is not usable and another one is healthier.
    pub(crate) fn should_fail_over(&self, endpoint: &Arc<Endpoint>) -> bool {
        let now = Instant::now();
        let here = endpoint.health(now);
        here >= EndpointHealth::NotReady
            && self
                .endpoints
                .load()
                .iter()
                .any(|other| other.health(now) < here)
    }

    /// Returns the error for a call without a usable endpoint, with the reason for each endpoint.
    pub(crate) fn no_usable_endpoint(&self) -> CallError {
        let now = Instant::now();
        let why = |endpoint: &Arc<Endpoint>| {
            format!(
                "{}: {}",
                endpoint.server,
                endpoint.exclusion_reason(now).unwrap_or_default()
            )
        };
        let reasons: Vec<String> = self.endpoints.load().iter().map(why).collect();
        CallError::Unreachable {
            reason: format!("no usable node: {}", reasons.join("; ")),
        }
    }

    /// Records the response time of a routing call.
    pub(crate) fn record_latency(&self, took: Duration) {
        self.recent
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .observe(took);
    }

    /// Returns the 95th percentile of recent response times, or `unknown` if there are too few.
    pub(crate) fn hedge_delay(&self, unknown: Duration) -> Duration {
        let recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.p95().unwrap_or(unknown).max(MIN_HEDGE_DELAY)
    }

    /// Returns the call statistics, leaving `open_reservations` and `lost_reports` at 0.
    pub(crate) fn stats(&self) -> ClientStats {
        let counted = |count: &AtomicU64| count.load(Ordering::Relaxed);
        ClientStats {
            endpoints: self
                .endpoints
                .load()
                .iter()
                .map(|endpoint| endpoint.stats())
                .collect(),
            routing_calls: counted(&self.counts.routing_calls),
            unknown: counted(&self.counts.unknown),
            retries: self.retries.spent(),
            retries_refused: self.retries.refused(),
            hedges: self.hedges.spent(),
            hedges_won: counted(&self.counts.hedges_won),
            hedges_refused: self.hedges.refused(),
            open_reservations: 0,
            lost_reports: 0,
        }
    }
}

/// Returns true if `endpoint` is this address of this server.
fn is_same_endpoint(endpoint: &Endpoint, server: &str, address: std::net::SocketAddr) -> bool {
    endpoint.server == server && endpoint.address == Some(address)
}

#[cfg(test)]
#[path = "balancer_test.rs"]
mod tests;
