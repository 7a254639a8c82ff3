//! The schedulers' metrics. Only the node that schedules a model exports its gauges, so sums over
//! nodes are correct.

use kvindex_proto::v1;
use kvindex_scheduler::{PullOutcome, Reason};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use strum::VariantArray;

use super::model::ModelScheduler;
use super::requests::claim_faults::ClaimFault;
use super::statistics::ScheduleStatistics;

type Labels = Vec<(&'static str, String)>;
type Gauges = Family<Labels, Gauge<f64, AtomicU64>>;

/// A metric whose value is read from a `T`.
struct Metric<T, V> {
    name: &'static str,
    help: &'static str,
    read: fn(&T) -> V,
}

const OF_MODEL: [Metric<v1::ModelSchedule, u64>; 5] = [
    Metric {
        name: "waiting_requests",
        help: "Requests that wait for an engine",
        read: |model| model.waiting_requests,
    },
    Metric {
        name: "waiting_tokens",
        help: "Prompt tokens to compute, in the queue and at busy engines; at most 131,072 for each busy engine",
        read: |model| model.demand_tokens,
    },
    Metric {
        name: "queue_bytes",
        help: "Memory of the waiting requests",
        read: |model| model.queue_bytes,
    },
    Metric {
        name: "admitted_conversations",
        help: "Conversations that are admitted to a cache; 0 without admission",
        read: |model| model.admission.unwrap_or_default().admitted_conversations,
    },
    Metric {
        name: "waiting_conversations",
        help: "Conversations that wait for free cache capacity; 0 without admission",
        read: |model| model.admission.unwrap_or_default().waiting_conversations,
    },
];

const OF_ENGINE: [Metric<v1::EngineSchedule, Option<f64>>; 12] = [
    Metric {
        name: "engine_requests",
        help: "Scheduled requests in flight",
        read: |engine| Some(engine.requests as f64),
    },
    Metric {
        name: "engine_waiting_requests",
        help: "Waiting requests whose best engine this is",
        read: |engine| Some(engine.waiting_requests as f64),
    },
    Metric {
        name: "engine_backlog_tokens",
        help: "Prompt tokens that were sent and are not computed yet",
        read: |engine| Some(engine.backlog_tokens as f64),
    },
    Metric {
        name: "engine_backlog_seconds",
        help: "Time that the engine needs for its backlog",
        read: |engine| Some(engine.backlog_ms / 1e3),
    },
    Metric {
        name: "engine_batch_slots",
        help: "The most sequences that the engine runs at once, if that is learnt",
        read: |engine| engine.batch_slots.map(f64::from),
    },
    Metric {
        name: "engine_occupancy",
        help: "Share of the batch slots or of the KV cache in use; above 1, requests wait at the engine",
        read: |engine| Some(engine.occupancy),
    },
    Metric {
        name: "engine_discounted_requests",
        help: "Reserved requests that do not count, because the engine's metrics do not show them",
        read: |engine| Some(engine.discounted_requests as f64),
    },
    Metric {
        name: "engine_other_requests",
        help: "Requests of other clients; no request waits for an engine that has some",
        read: |engine| Some(engine.other_requests as f64),
    },
    Metric {
        name: "engine_slowness",
        help: "Time for a prompt, relative to the usual engine",
        read: |engine| Some(engine.slowness),
    },
    Metric {
        name: "engine_time_to_first_token_seconds",
        help: "Mean time to first token of the last requests",
        read: |engine| Some(engine.ttft_ms? / 1e3),
    },
    Metric {
        name: "engine_connected_peers",
        help: "Engines that it can pull from, and that can pull from it",
        read: |engine| Some(engine.peer?.connected_peers.into()),
    },
    Metric {
        name: "engine_cooldown_seconds",
        help: "Time for which it is still no source, because a pull from it has failed or was slow",
        read: |engine| Some(engine.peer?.cooldown_ms.unwrap_or(0) as f64 / 1e3),
    },
];

const OF_PULLS: [Metric<v1::ModelPulls, f64>; 3] = [
    Metric {
        name: "pulled_tokens",
        help: "Tokens that the planned pulls have brought, as far as that is known",
        read: |pulls| pulls.pulled_tokens as f64,
    },
    Metric {
        name: "timed_pulls",
        help: "Pulls that are done or slow, and whose time is known",
        read: |pulls| pulls.timed as f64,
    },
    Metric {
        name: "pull_seconds",
        help: "Estimated time of the timed pulls: their time to first token, less waiting and computing",
        read: |pulls| pulls.total_ms / 1e3,
    },
];

const HISTOGRAMS: [Metric<ScheduleStatistics, Histogram>; 3] = [
    Metric {
        name: "time_to_first_token_seconds",
        help: "Time to first token of streamed requests, with their time in the queue",
        read: |statistics| statistics.ttft.clone(),
    },
    Metric {
        name: "token_seconds",
        help: "Mean time for each further token of a streamed request",
        read: |statistics| statistics.per_token.clone(),
    },
    Metric {
        name: "queue_seconds",
        help: "Time for which requests have waited in the queue",
        read: |statistics| statistics.waited.clone(),
    },
];

/// Returns the counters of `all` models, and the gauges and pull metrics of those that are
/// `scheduled_here`. In a pull, one engine fetches cached blocks from another through its peer
/// tier.
pub(crate) fn registry(
    all: &[Arc<ModelScheduler>],
    scheduled_here: &[Arc<ModelScheduler>],
) -> Registry {
    let mut registry = Registry::with_prefix("kvindex_schedule");
    let statuses: Vec<_> = scheduled_here
        .iter()
        .map(|model| (model_labels(model), model.status()))
        .collect();
    add_gauges(&mut registry, &statuses);
    add_pulls(&mut registry, &statuses);
    add_counters(&mut registry, all);
    add_claim_faults(&mut registry, all);
    for Metric { name, help, read } in HISTOGRAMS {
        // A `Family` creates its histograms itself, so give it a constructor that returns the
        // models' existing histograms in order.
        let existing: Vec<_> = all
            .iter()
            .map(|model| read(&model.lock().0.statistics))
            .collect();
        let next = parking_lot::Mutex::new(existing.into_iter());
        let family = Family::<Labels, Histogram, _>::new_with_constructor(move || {
            next.lock().next().expect("each model has one")
        });
        all.iter()
            .for_each(|model| drop(family.get_or_create(&model_labels(model))));
        registry.register(name, help, family);
    }
    registry
}

fn model_labels(model: &ModelScheduler) -> Labels {
    vec![
        ("tenant", model.key.tenant.to_string()),
        ("model", model.key.model.to_string()),
    ]
}

fn add_gauges(registry: &mut Registry, models: &[(Labels, v1::ModelSchedule)]) {
    for Metric { name, help, read } in OF_MODEL {
        let family = Gauges::default();
        for (labels, model) in models {
            family.get_or_create(labels).set(read(model) as f64);
        }
        registry.register(name, help, family);
    }
    for Metric { name, help, read } in OF_ENGINE {
        let family = Gauges::default();
        for (labels, model) in models {
            for (engine, value) in model
                .engines
                .iter()
                .filter_map(|engine| Some((engine, read(engine)?)))
            {
                let own = [
                    ("worker", engine.worker_id.to_string()),
                    ("dp_rank", engine.dp_rank.to_string()),
                ];
                family
                    .get_or_create(&[labels, &own[..]].concat())
                    .set(value);
            }
        }
        registry.register(name, help, family);
    }
}

/// Registers the pull metrics. Models without peer tiers export no series.
fn add_pulls(registry: &mut Registry, models: &[(Labels, v1::ModelSchedule)]) {
    let pulling = || {
        models
            .iter()
            .filter_map(|(labels, model)| Some((labels, model.pulls.as_ref()?)))
    };
    for Metric { name, help, read } in OF_PULLS {
        let family = Family::<Labels, Counter<f64, AtomicU64>>::default();
        for (labels, pulls) in pulling() {
            family.get_or_create(labels).inc_by(read(pulls));
        }
        registry.register(name, help, family);
    }
    let outcomes = Family::<Labels, Counter>::default();
    for (labels, pulls) in pulling() {
        for (outcome, count) in [
            (PullOutcome::Done, pulls.done),
            (PullOutcome::Slow, pulls.slow),
            (PullOutcome::Failed, pulls.failed),
            (PullOutcome::Unknown, pulls.unknown),
        ] {
            let mut labels = labels.clone();
            labels.push(("outcome", outcome.name().into()));
            outcomes.get_or_create(&labels).inc_by(count);
        }
    }
    registry.register(
        "pulls",
        "Planned pulls, by outcome: done, slow, failed or unknown",
        outcomes,
    );
}

fn add_claim_faults(registry: &mut Registry, models: &[Arc<ModelScheduler>]) {
    let family = Family::<Labels, Counter>::default();
    for model in models {
        let (all, _) = model.lock();
        for fault in ClaimFault::VARIANTS {
            let reason: &str = fault.into();
            let mut labels = model_labels(model);
            labels.push(("reason", reason.into()));
            family
                .get_or_create(&labels)
                .inc_by(all.faults.total(*fault));
        }
    }
    registry.register(
        "rejected_claims",
        "Requests that were discounted or found the ledger full, and reports above the rate limit",
        family,
    );
}

fn add_counters(registry: &mut Registry, models: &[Arc<ModelScheduler>]) {
    let requests = Family::<Labels, Counter>::default();
    let expired = Family::<Labels, Counter>::default();
    let unforwarded = Family::<Labels, Counter>::default();
    let untracked_prefills = Family::<Labels, Counter>::default();
    let shed = Family::<Labels, Counter>::default();
    let overflows = Family::<Labels, Counter>::default();
    for model in models {
        let labels = model_labels(model);
        let (all, _) = model.lock();
        let with = |reason: &str| [&labels[..], &[("reason", reason.into())]].concat();
        for (reason, count) in Reason::ALL.iter().zip(all.statistics.by_reason) {
            // A model without peer tiers has no series about pulls.
            if *reason != Reason::Pull || count > 0 {
                requests.get_or_create(&with(reason.name())).inc_by(count);
            }
        }
        expired
            .get_or_create(&with("no_report"))
            .inc_by(all.statistics.expired);
        expired
            .get_or_create(&with("no_progress"))
            .inc_by(all.scheduler.stalled_prefills());
        unforwarded
            .get_or_create(&labels)
            .inc_by(all.statistics.unforwarded);
        shed.get_or_create(&labels).inc_by(all.statistics.shed);
        overflows
            .get_or_create(&labels)
            .inc_by(all.scheduler.queue_load().overflows + all.statistics.overflows);
        untracked_prefills
            .get_or_create(&labels)
            .inc_by(all.statistics.untracked_prefills);
    }
    registry.register(
        "requests",
        "Scheduled requests, by why they went to their engine",
        requests,
    );
    registry.register(
        "expired",
        "Requests without a report, and prefills without progress",
        expired,
    );
    registry.register(
        "unforwarded",
        "Requests scheduled here because the model's node did not answer",
        unforwarded,
    );
    registry.register(
        "unfollowed",
        "Requests whose prefill is not followed in the index, because the memory for hashes was used up",
        untracked_prefills,
    );
    registry.register(
        "shed",
        "Sheddable requests that were refused because they would have waited long",
        shed,
    );
    registry.register(
        "queue_overflows",
        "Requests that could not wait because the queue's memory was used up",
        overflows,
    );
}
