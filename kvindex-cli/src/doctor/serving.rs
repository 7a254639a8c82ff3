//! Checks that the engines can serve requests. Serving does not require KV events.

use kvindex_client::Client;
use kvindex_client::v1::{self, EngineStatus, TrustState};
use kvindex_core::internal::EngineRole;
use kvindex_ingest::TrustReason;
use kvindex_server::preflight::Finding;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

use super::workers::named;
use super::{SERVING_CHECK, has_failed};
use crate::awaited;

/// Maximum time for a node's first poll of a new engine: the 1 s poll interval plus the 3 s
/// timeout.
const FIRST_CALL_TIME: Duration = Duration::from_secs(4);
/// Interval between status requests while waiting for the node's first poll of an engine.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Window over which an engine's errors are counted. Even an engine that routers have ejected for
/// failing receives a request at least twice a minute, so its errors still appear in the window.
const RECENT_MINUTES: u32 = 3;
/// Minimum number of errors for an engine to be reported. Fewer may be due to chance.
const MIN_ERRORS: u64 = 3;
/// Minimum stall that fails the check. A shorter stall may be a slow prefill, so it is only a
/// warning.
const MIN_FAILING_STALL: Duration = Duration::from_secs(5);

/// The status and the recent requests of each worker's engine, by worker id.
type Statuses = BTreeMap<String, v1::EngineTraffic>;

/// Why an engine cannot serve. The most urgent reason comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UnavailableReason {
    Unreachable,
    /// Configured, but not registered yet.
    Awaited,
    PodUnready,
    PodTerminating,
    Asleep,
    Drained,
    OnlyPrefills,
}

impl UnavailableReason {
    fn description(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Awaited => "not ready yet",
            Self::PodUnready => "in a pod that is not ready",
            Self::PodTerminating => "in a pod that is being deleted",
            Self::Asleep => "asleep",
            Self::Drained => "drained",
            Self::OnlyPrefills => "only for prefill",
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::Unreachable => {
                "start the engines, or wait until they have loaded; `kvindex workers` lists them"
            }
            Self::Awaited => {
                "wait if the engines are loading, and otherwise check their addresses; the node keeps asking them"
            }
            Self::PodUnready => "wait for the pods, or read the events of `kubectl describe pod`",
            Self::PodTerminating => "start new pods, or wait for them",
            Self::Asleep => "wake an engine up",
            Self::Drained => "`kvindex undrain WORKER` lets routers use an engine again",
            Self::OnlyPrefills => "add an engine that decodes",
        }
    }
}

/// Checks whether the workers can serve. Also warns about each model that no worker can serve, and
/// explains why configured workers are not registered yet.
pub(super) async fn check(client: &Client, listed: &v1::ListWorkersResponse) -> Vec<Finding> {
    let mut findings = ask(client, listed).await;
    let lines = awaited::lines(&listed.awaited_workers).into_iter();
    findings
        .extend(lines.map(|line| {
            Finding::warning(SERVING_CHECK, line, UnavailableReason::Awaited.remedy())
        }));
    findings
}

/// Fetches the engine statuses from the node and returns their findings. Waits up to
/// `FIRST_CALL_TIME` for the node to poll new engines.
async fn ask(client: &Client, listed: &v1::ListWorkersResponse) -> Vec<Finding> {
    let workers = &listed.workers;
    let awaited = listed.awaited_workers.len();
    let began = Instant::now();
    loop {
        let statuses = match statuses(client).await {
            Ok(statuses) => statuses,
            Err(error) => {
                // The worker list alone can prove that no engine can serve, but not that any engine
                // can, so keep only the failed findings.
                let mut proven = findings(workers, awaited, &Statuses::new());
                proven.retain(has_failed);
                let what = format!("the node does not report the state of its engines: {error}");
                proven.push(Finding::warning(
                    SERVING_CHECK,
                    what,
                    "run this command again",
                ));
                return proven;
            }
        };
        let is_pending = |worker: &v1::Worker| {
            let has_report = worker.served.is_some() || !worker.problems.is_empty();
            worker.address.is_some()
                && !has_report
                && statuses
                    .get(&worker.worker_id)
                    .is_some_and(|engine| engine.status() == EngineStatus::Unknown)
        };
        if !workers.iter().any(is_pending) || began.elapsed() >= FIRST_CALL_TIME {
            let mut findings = findings(workers, awaited, &statuses);
            findings.extend(statuses.values().filter_map(refusal));
            return findings;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn statuses(client: &Client) -> Result<Statuses, kvindex_client::CallError> {
    let request = v1::TrafficRequest {
        minutes: RECENT_MINUTES,
        ..v1::TrafficRequest::default()
    };
    let models = client.traffic(request).await?.models;
    let engines = models.into_iter().flat_map(|model| model.engines);
    Ok(engines
        .map(|engine| (engine.worker_id.clone(), engine))
        .collect())
}

/// Returns a finding if a rank's prefill is stalled.
pub(super) fn stalled_rank(rank: &v1::EngineSchedule) -> Option<Finding> {
    let stalled = Duration::from_millis(rank.stalled_ms?);
    let what = format!(
        "rank {} of worker {} is stalled: a prefill is {} s overdue, and the rank has shown no progress since",
        rank.dp_rank,
        rank.worker_id,
        stalled.as_secs()
    );
    let next = "read the engine's log, and restart the engine if the rank hangs; the rank's next token clears this";
    if stalled < MIN_FAILING_STALL {
        return Some(Finding::warning(SERVING_CHECK, what, next));
    }
    Some(Finding::failed(SERVING_CHECK, what, next))
}

/// Returns a finding if an engine rejects requests that other engines serve, or fails most of its
/// requests.
fn refusal(engine: &v1::EngineTraffic) -> Option<Finding> {
    let v1::EngineTraffic {
        worker_id,
        requests,
        errors,
        rejected,
        ..
    } = engine;
    let what = if *rejected >= MIN_ERRORS {
        format!("has rejected {rejected} requests that another engine then served")
    } else if *errors >= MIN_ERRORS && 2 * errors > *requests {
        format!("has answered {errors} of {requests} requests with an error")
    } else {
        return None;
    };
    let what = format!("worker {worker_id} {what}, in the last {RECENT_MINUTES} minutes");
    let next = "read the engine's log, and compare its API key and its flags with those of the other engines";
    Some(Finding::failed(SERVING_CHECK, what, next))
}

/// Reports how many engines can serve, and which models have no such engine. `awaited` is the
/// number of configured workers that are not registered yet.
fn findings(workers: &[v1::Worker], awaited: usize, statuses: &Statuses) -> Vec<Finding> {
    let mut unavailable: BTreeMap<UnavailableReason, usize> = BTreeMap::new();
    if awaited > 0 {
        unavailable.insert(UnavailableReason::Awaited, awaited);
    }
    let mut served_models = BTreeSet::new();
    let mut other_models = BTreeMap::new();
    let mut unreachable = Vec::new();
    for worker in workers {
        let model = (&worker.tenant, &worker.model);
        let status = statuses
            .get(&worker.worker_id)
            .map(v1::EngineTraffic::status);
        if let Some(reason) = unavailable_reason(worker, status.unwrap_or_default()) {
            *unavailable.entry(reason).or_default() += 1;
            other_models.entry(model).or_insert(reason);
            if reason == UnavailableReason::Unreachable {
                unreachable.push(worker.worker_id.as_str());
            }
        } else {
            served_models.insert(model);
        }
    }
    let counts = unavailable
        .iter()
        .map(|(reason, count)| format!("{count} {}", reason.description()));
    let counts = counts.into_iter().collect::<Vec<_>>().join(", ");
    if served_models.is_empty() {
        return vec![match unavailable.keys().next() {
            Some(first) => {
                let what = format!("no engine can serve: {counts}");
                Finding::failed(SERVING_CHECK, what, first.remedy())
            }
            // A fleet may be scaled to zero. If routers query it, the self-check has an alarm.
            None => Finding::warning(
                SERVING_CHECK,
                "no engine can serve: none is registered",
                "run `kvindex register HOST:PORT`; with discovery, `kvindex discover --explain` shows why it finds no pod",
            ),
        }];
    }
    let total = workers.len() + awaited;
    let serving = total - unavailable.values().sum::<usize>();
    let mut what = format!("{serving} of {total} engines can serve");
    if !counts.is_empty() {
        what += &format!("; {counts}");
    }
    let mut findings = vec![if unreachable.is_empty() {
        Finding::ok(SERVING_CHECK, what)
    } else {
        let what = format!("{what}; {} does not answer", named(&unreachable));
        Finding::failed(SERVING_CHECK, what, UnavailableReason::Unreachable.remedy())
    }];
    for ((tenant, model), reason) in other_models {
        if !served_models.contains(&(tenant, model)) {
            let what = format!("no engine can serve the model {model} of tenant {tenant}");
            findings.push(Finding::warning(SERVING_CHECK, what, reason.remedy()));
        }
    }
    findings
}

fn unavailable_reason(worker: &v1::Worker, status: EngineStatus) -> Option<UnavailableReason> {
    if worker.drained {
        Some(UnavailableReason::Drained)
    } else if worker.pod_terminating {
        Some(UnavailableReason::PodTerminating)
    } else if worker.pod_unready {
        Some(UnavailableReason::PodUnready)
    } else if status == EngineStatus::Asleep {
        Some(UnavailableReason::Asleep)
    } else if is_unreachable(worker, status) {
        Some(UnavailableReason::Unreachable)
    } else if !EngineRole::from_label(worker.role.as_deref()).responds() {
        Some(UnavailableReason::OnlyPrefills)
    } else {
        None
    }
}

/// Returns true if the engine has stopped responding, or if the node has never reached it. A
/// connected event stream counts as reached, because a firewall may let only the events through.
fn is_unreachable(worker: &v1::Worker, status: EngineStatus) -> bool {
    let subscriptions = || {
        let streams = worker.streams.iter();
        streams.filter(|stream| stream.endpoint.is_some())
    };
    // The engine answered earlier and no longer does. Ignore its event streams, because a frozen
    // engine keeps their connections open.
    if status == EngineStatus::Unreachable && worker.served.is_some() {
        return true;
    }
    if subscriptions().any(is_connected) {
        return false;
    }
    match worker.address {
        Some(_) => status == EngineStatus::Unreachable,
        None => subscriptions().next().is_some(),
    }
}

/// Returns true if the stream's trust state shows that the node is connected to the engine.
pub(super) fn is_connected(stream: &v1::WorkerStream) -> bool {
    stream
        .trust
        .as_ref()
        .is_some_and(|trust| match trust.state() {
            TrustState::Live | TrustState::Partial => true,
            TrustState::Pending => trust
                .reason
                .contains(TrustReason::NothingAnnounced.as_str()),
            TrustState::Suspect | TrustState::Unspecified => false,
        })
}

#[cfg(test)]
mod tests {
    use kvindex_server::preflight::CheckStatus;

    use super::*;

    #[test]
    fn stalled_rank_is_named_and_fails_once_the_stall_lasts() {
        let finding = |stalled_ms| {
            stalled_rank(&v1::EngineSchedule {
                worker_id: "a".into(),
                dp_rank: 3,
                stalled_ms,
                ..v1::EngineSchedule::default()
            })
        };
        assert!(finding(None).is_none());
        assert!(finding(Some(1000)).is_some_and(|finding| !has_failed(&finding)));
        assert!(finding(Some(9000)).is_some_and(
            |finding| has_failed(&finding) && finding.what.starts_with("rank 3 of worker a ")
        ));
    }

    /// Returns a worker with an address and without events.
    fn worker(id: &str, model: &str) -> v1::Worker {
        v1::Worker {
            worker_id: id.into(),
            model: model.into(),
            address: Some("10.0.0.7:8000".into()),
            ..v1::Worker::default()
        }
    }

    fn with_stream(mut worker: v1::Worker, state: TrustState) -> v1::Worker {
        worker.streams.push(v1::WorkerStream {
            endpoint: Some("tcp://10.0.0.7:5557".into()),
            trust: Some(v1::Trust {
                state: state.into(),
                ..v1::Trust::default()
            }),
            ..v1::WorkerStream::default()
        });
        worker
    }

    /// Returns the verdicts for `workers`. Each worker's id selects its engine's status.
    fn verdicts(workers: &[v1::Worker]) -> Vec<CheckStatus> {
        let with_status = |(id, status): (&str, EngineStatus)| {
            let mut engine = v1::EngineTraffic::default();
            engine.set_status(status);
            (id.to_owned(), engine)
        };
        let statuses = [
            ("up", EngineStatus::Up),
            ("dead", EngineStatus::Unreachable),
            ("asleep", EngineStatus::Asleep),
        ];
        let statuses = Statuses::from(statuses.map(with_status));
        findings(workers, 0, &statuses)
            .iter()
            .map(|found| found.verdict)
            .collect::<Vec<_>>()
    }

    #[test]
    fn dead_engine_always_fails_and_other_reasons_unless_another_engine_serves() {
        let up = worker("up", "m");
        let without_address = v1::Worker {
            address: None,
            ..worker("other", "m")
        };
        let frozen = v1::Worker {
            served: Some(Default::default()),
            ..with_stream(worker("dead", "m"), TrustState::Live)
        };
        for dead in [
            worker("dead", "m"),
            with_stream(worker("dead", "m"), TrustState::Suspect),
            with_stream(without_address.clone(), TrustState::Suspect),
            frozen,
        ] {
            assert_eq!(verdicts(&[dead, up.clone()]), [CheckStatus::Failed]);
        }
        let unable = [
            worker("asleep", "m"),
            v1::Worker {
                drained: true,
                ..up.clone()
            },
            v1::Worker {
                pod_unready: true,
                ..up.clone()
            },
            v1::Worker {
                role: Some("prefill".into()),
                ..up.clone()
            },
            v1::Worker {
                role: Some("Prefill".into()),
                ..up.clone()
            },
        ];
        let able = [
            with_stream(up.clone(), TrustState::Suspect),
            with_stream(worker("dead", "m"), TrustState::Live),
            without_address,
            up,
        ];
        assert_eq!(verdicts(&[]), [CheckStatus::Warning]);
        assert_eq!(verdicts(&unable), [CheckStatus::Failed]);
        for worker in able {
            let fleet = [&unable[..], &[worker]].concat();
            assert_eq!(verdicts(&fleet), [CheckStatus::Ok]);
        }
    }

    #[test]
    fn model_without_an_engine_is_a_warning() {
        let fleet = [worker("up", "m"), worker("asleep", "other")];
        assert_eq!(verdicts(&fleet), [CheckStatus::Ok, CheckStatus::Warning]);
    }

    #[test]
    fn engine_fails_if_it_refuses_most_requests_or_those_that_others_serve() {
        for (requests, errors, rejected, fails) in [
            (100, 10, 0, false),
            (2, 2, 2, false),
            (10, 6, 0, true),
            (100, 0, 3, true),
        ] {
            let engine = v1::EngineTraffic {
                requests,
                errors,
                rejected,
                ..v1::EngineTraffic::default()
            };
            assert_eq!(refusal(&engine).is_some(), fails, "{engine:?}");
        }
    }
}
