//! Keeps event streams within the node's file descriptor budget. The budget is enforced at two
//! points.
//!
//! **A change that adds streams is checked before it is proposed to the Raft log.** It is not
//! checked when applied, because nodes have different limits and must all apply it identically.
//!
//! **A node follows (subscribes to) only the streams that fit.** More may be registered, for
//! example after a restart with a lower limit. Streams are picked one at a time from the tenant
//! with the fewest descriptors so far, oldest registration first. With descriptors for 10 streams,
//! and tenants that have 2, 20 and 100, the node follows 2, 4 and 4.

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry as MetricRegistry;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fmt::Debug;
use std::sync::{Arc, OnceLock};

use kvindex_core::{StreamId, WorkerId};
use kvindex_engines::workers::WorkerDefinition;
use kvindex_net::is_within_fair_share;

use super::stream_costs::StreamCost;
use kvindex_state::{RegisteredWorker, Registry};

/// The remedy for too few descriptors.
pub(crate) const RAISE_OPEN_FILES: &str =
    "raise the node's hard limit of open files (`ulimit -n` as root, or LimitNOFILE= of systemd)";

/// The limits that an operator has set for tenants.
pub(crate) trait TenantStreamLimits: Debug + Send + Sync {
    /// Returns the limit on a tenant's total number of event streams, if one is set.
    fn max_event_streams(&self, tenant: &str) -> Option<usize>;
}

/// The stream cost of a worker's new definition, with the limits of the node that requests the
/// change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamClaim {
    pub(crate) worker: WorkerId,
    tenant: String,
    cost: StreamCost,
    max_descriptors: usize,
    max_tenant_streams: Option<usize>,
}

/// The limit that a change to a worker would exceed. The messages reveal nothing about other
/// tenants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum StreamLimitError {
    /// The tenant's own limit.
    #[error(
        "tenant {tenant:?} would have {streams} event streams, the limit is {limit} (max_event_streams); unregister \
         workers, or raise the limit in the access file"
    )]
    Tenant {
        /// The worker's tenant.
        tenant: String,
        /// The tenant's number of streams after the change.
        streams: usize,
        /// The tenant's `max_event_streams`.
        limit: usize,
    },
    /// The node's descriptor budget for streams, or one tenant's share of it.
    #[error(
        "the worker's {streams} event streams need {descriptors} file descriptors, but too few of the node's {limit} \
         for streams are free for its tenant; unregister workers, or {RAISE_OPEN_FILES}"
    )]
    Descriptors {
        /// The worker's streams.
        streams: usize,
        /// The descriptors that the worker's streams need.
        descriptors: usize,
        /// The node's descriptors for all streams.
        limit: usize,
    },
}

/// Why a worker was not registered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegisterError {
    /// The worker is registered with another definition.
    #[error(
        "{worker} is already registered with another definition ({}); set replace to change it",
        .differences.join("; ")
    )]
    Differs {
        /// The worker.
        worker: WorkerId,
        /// One sentence for each field that differs.
        differences: Vec<String>,
    },
    /// The limit of registered workers is reached.
    #[error("{limit} workers are registered, which is the limit (limits.max_workers)")]
    TooMany {
        /// The limit.
        limit: usize,
    },
    /// The worker's event streams exceed a limit.
    #[error(transparent)]
    TooManyStreams(#[from] StreamLimitError),
}

impl StreamClaim {
    /// Returns how much the claim increases the total stream cost, and its tenant's stream cost.
    fn growth(&self, registry: &Registry) -> StreamGrowth {
        let known = registry.get(&self.worker).map(|known| &known.definition);
        let tenant_worker = known.filter(|known| known.spec.tenant == self.tenant);
        let beyond = |known: Option<&WorkerDefinition>| {
            self.cost
                .beyond(known.map(StreamCost::for_worker).unwrap_or_default())
        };
        StreamGrowth {
            all: beyond(known),
            tenant: beyond(tenant_worker),
        }
    }

    pub(super) fn adds_nothing(&self, registry: &Registry) -> bool {
        self.growth(registry).tenant == StreamCost::default()
    }

    /// Checks the claim against its limits, assuming that the `pending` claims are applied too.
    pub(super) fn check<'a>(
        &'a self,
        registry: &Registry,
        pending: impl Iterator<Item = &'a Self>,
    ) -> Result<(), StreamLimitError> {
        if self.adds_nothing(registry) {
            return Ok(());
        }
        // Changes to the same worker overwrite each other, so count only one claim per worker.
        let mut largest = BTreeMap::from([(&self.worker, self)]);
        for claim in pending.filter(|claim| claim.worker != self.worker) {
            let kept = largest.entry(&claim.worker).or_insert(claim);
            if claim.cost.descriptors > kept.cost.descriptors {
                *kept = claim;
            }
        }
        let mut all = StreamCost::from(registry.stream_counts());
        let mut own = StreamCost::from(registry.tenant_stream_counts(&self.tenant));
        for claim in largest.into_values() {
            let growth = claim.growth(registry);
            all = all.plus(growth.all);
            if claim.tenant == self.tenant {
                own = own.plus(growth.tenant);
            }
        }
        let free = self.max_descriptors.checked_sub(all.descriptors);
        let fits = match self.max_tenant_streams {
            Some(limit) if own.streams > limit => {
                return Err(StreamLimitError::Tenant {
                    tenant: self.tenant.clone(),
                    streams: own.streams,
                    limit,
                });
            }
            Some(_) => free.is_some(),
            None => free.is_some_and(|free| is_within_fair_share(own.descriptors, free)),
        };
        if fits {
            return Ok(());
        }
        Err(StreamLimitError::Descriptors {
            streams: self.cost.streams,
            descriptors: self.cost.descriptors,
            limit: self.max_descriptors,
        })
    }
}

struct StreamGrowth {
    all: StreamCost,
    tenant: StreamCost,
}

/// The registered streams that a node has no descriptors for.
pub(super) type StreamsOverBudget = hashbrown::HashSet<StreamId>;

/// A node's file descriptor budget for event streams.
#[derive(Debug)]
pub(crate) struct StreamBudget {
    descriptors: usize,
    tenant_limits: OnceLock<Arc<dyn TenantStreamLimits>>,
    /// The last result of [`Self::over_budget`], with the registry's version.
    last_over_budget: Mutex<(u64, Arc<StreamsOverBudget>)>,
    needed_gauge: Gauge,
    over_budget_gauge: Gauge,
}

impl StreamBudget {
    pub(super) fn new(descriptors: usize) -> Self {
        Self {
            descriptors,
            tenant_limits: OnceLock::new(),
            last_over_budget: Mutex::default(),
            needed_gauge: Gauge::default(),
            over_budget_gauge: Gauge::default(),
        }
    }

    pub(super) fn register_metrics(&self, registry: &mut MetricRegistry) {
        let limit: Gauge = Gauge::default();
        limit.set(gauge_value(self.descriptors));
        registry.register(
            "stream_descriptors_limit",
            "File descriptors that event streams may use",
            limit,
        );
        registry.register(
            "stream_descriptors_needed",
            "File descriptors that the event streams of all registered workers need",
            self.needed_gauge.clone(),
        );
        registry.register(
            "streams_unfollowed",
            "Event streams that this node does not follow, for lack of file descriptors",
            self.over_budget_gauge.clone(),
        );
    }

    /// Sets where the tenants' limits come from. Only the first call has an effect.
    pub(crate) fn set_tenant_limits(&self, limits: Arc<dyn TenantStreamLimits>) {
        let _ = self.tenant_limits.set(limits);
    }

    /// Returns a tenant's `max_event_streams`, if it is set.
    pub(super) fn tenant_limit(&self, tenant: &str) -> Option<usize> {
        self.tenant_limits.get()?.max_event_streams(tenant)
    }

    /// Returns the stream claim for a worker's new definition.
    pub(crate) fn claim_for(&self, worker: &WorkerDefinition) -> StreamClaim {
        let tenant = &worker.spec.tenant;
        StreamClaim {
            worker: worker.spec.id.clone(),
            tenant: tenant.clone(),
            cost: StreamCost::for_worker(worker),
            max_descriptors: self.descriptors,
            max_tenant_streams: self.tenant_limit(tenant),
        }
    }

    /// Returns the streams that do not fit; `None` in the usual case that all do. O(streams) after
    /// a change of workers.
    pub(super) fn over_budget(&self, registry: &Registry) -> Option<Arc<StreamsOverBudget>> {
        if StreamCost::from(registry.stream_counts()).descriptors <= self.descriptors {
            return None;
        }
        let mut last = self.last_over_budget.lock();
        if last.0 != registry.version() {
            let streams = streams_beyond(self.descriptors, registry);
            *last = (registry.version(), Arc::new(streams));
        }
        Some(Arc::clone(&last.1))
    }

    /// Updates the metrics, and logs a change of the number of streams over the budget.
    pub(super) fn report(&self, registry: &Registry) {
        let needed = StreamCost::from(registry.stream_counts()).descriptors;
        self.needed_gauge.set(gauge_value(needed));
        let over_budget = self.over_budget(registry).unwrap_or_default();
        let streams = gauge_value(over_budget.len());
        if self.over_budget_gauge.set(streams) == streams {
            return;
        }
        match over_budget.iter().min() {
            Some(first) => tracing::error!(
                streams,
                %first,
                needed,
                available = self.descriptors,
                "too few file descriptors for all event streams; not following some; {RAISE_OPEN_FILES}"
            ),
            None => tracing::info!("all event streams have file descriptors again"),
        }
    }
}

fn gauge_value(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Shares `descriptors` among the tenants, and returns the streams that get none.
fn streams_beyond(descriptors: usize, registry: &Registry) -> StreamsOverBudget {
    let mut workers: Vec<&RegisteredWorker> = registry.all().collect();
    workers.sort_by_key(|worker| Reverse(worker.registration.0));
    // Each tenant's list is in reverse order, so that `pop` returns its next stream.
    let mut waiting: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for worker in workers {
        let WorkerDefinition { spec, streams, .. } = &worker.definition;
        let streams = streams.iter().rev().map(|source| (&spec.id, source));
        waiting
            .entry(spec.tenant.as_str())
            .or_default()
            .extend(streams);
    }
    let mut by_share: BinaryHeap<_> = waiting.keys().map(|tenant| Reverse((0, *tenant))).collect();
    let mut free = descriptors;
    let mut over_budget = StreamsOverBudget::default();
    while let Some(Reverse((share, tenant))) = by_share.pop() {
        let Some((worker, source)) = waiting.get_mut(tenant).and_then(Vec::pop) else {
            continue;
        };
        let cost = StreamCost::for_stream(source).descriptors;
        if cost <= free {
            free -= cost;
        } else {
            over_budget.insert(StreamId {
                worker: worker.clone(),
                dp_rank: source.dp_rank,
            });
        }
        by_share.push(Reverse((share + cost, tenant)));
    }
    over_budget
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::WorkerOrigin;
    use kvindex_core::command::GapPolicy;
    use kvindex_core::ids::Registration;
    use kvindex_engines::workers::RawWorker;

    /// Returns a worker whose ranks cost 8 descriptors each. Its id starts with its tenant.
    fn definition(id: &str, ranks: u32) -> WorkerDefinition {
        let raw = RawWorker {
            worker_id: id.into(),
            tenant: id[..1].into(),
            model: "m".into(),
            endpoint: "tcp://h:1000".into(),
            data_parallel_size: ranks,
            ..RawWorker::default()
        };
        raw.check(GapPolicy::Purge).unwrap()
    }

    fn registry(workers: &[(&str, u32)]) -> Registry {
        let mut registry = Registry::default();
        for (number, (id, ranks)) in (1..).zip(workers) {
            registry.insert(RegisteredWorker {
                definition: definition(id, *ranks),
                origin: WorkerOrigin::Registered,
                since: number,
                registration: Registration(number),
                drained: false,
            });
        }
        registry
    }

    #[test]
    fn too_few_descriptors_are_shared_among_tenants() {
        let mut registry = registry(&[("c2", 50), ("c1", 50), ("b", 20), ("a", 2)]);
        let budget = StreamBudget::new(80);
        let over_budget = budget.over_budget(&registry).unwrap();
        let count = |id: &str| {
            over_budget
                .iter()
                .filter(|stream| stream.worker.as_str() == id)
                .count()
        };
        assert_eq!(["a", "b", "c1", "c2"].map(count), [0, 16, 50, 46]);
        for id in ["b", "c1", "c2"] {
            registry.remove(&WorkerId::new(id).unwrap());
        }
        assert!(budget.over_budget(&registry).is_none());
    }

    #[test]
    fn tenant_leaves_descriptors_for_others() {
        let registry = registry(&[("a1", 80)]);
        let budget = StreamBudget::new(800);
        let claim = |id: &str, ranks| budget.claim_for(&definition(id, ranks));
        let fits = |claim: StreamClaim, pending: &[StreamClaim]| {
            claim.check(&registry, pending.iter()).is_ok()
        };
        assert!(fits(claim("a2", 9), &[]));
        assert!(!fits(claim("a2", 10), &[]));
        assert!(fits(claim("a1", 89), &[]), "it replaces its own streams");
        assert!(fits(claim("b1", 9), &[claim("a2", 9), claim("a2", 8)]));
        assert!(!fits(claim("b1", 12), &[claim("a2", 9)]));
    }

    #[test]
    fn worker_above_the_limit_may_stay_or_shrink() {
        let registry = registry(&[("a", 80)]);
        let budget = StreamBudget::new(80);
        let fits = |ranks| {
            let claim = budget.claim_for(&definition("a", ranks));
            claim.check(&registry, std::iter::empty()).is_ok()
        };
        assert_eq!([79, 80, 81].map(fits), [true, true, false]);
    }
}
