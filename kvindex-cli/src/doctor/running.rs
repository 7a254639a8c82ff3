//! Checks a running node: its cluster, its engines, the trust state and hashes of its streams, the
//! cache hit rate, and the node's clock.

use http::Response;
use kvindex_client::v1::{self, TrustState};
use kvindex_client::{CallError, Client, Digests};
use kvindex_engines::{EngineFlag, EventAdvice};
use kvindex_ingest::TrustReason;
use kvindex_net::HttpClient;
use kvindex_server::node::NEVER_ANNOUNCED;
use kvindex_server::preflight::Finding;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};
use tonic::Code;

use super::{
    ADMISSION_CHECK, NODE_CHECK, PULLS_CHECK, SELF_CHECK, SERVING_CHECK, capacity, has_failed,
    host_tier, open_queries, pace, pulls, serving, shared_endpoints, stores, tokenizer,
};
use crate::connect::{self, ServerArgs};
use crate::failure::{self, Failure};
use crate::{engine_flags, hidden_engines};

/// Maximum tolerated clock skew. A larger skew makes timestamps in logs and `explain` misleading,
/// but does not affect query results.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(5);

/// Size limit of the response from the node's `/readyz` or `/healthz`, which is only a few lines.
const MAX_PROBE_BYTES: usize = 1 << 20;

/// The `cause` of the `Hits` finding for conversations that do not fit in the engines' caches.
const EVICTED_CAUSE: &str = "evicted";

/// The `cause` of the `Hits` finding for blocks whose parent the index lacks. It is skipped,
/// because the same problem is already reported for the workers.
const UNPLACED_CAUSE: &str = "unplaced_blocks";

/// Generic advice for a node that is not ready. The specific remedy is part of the reason that the
/// node reports.
const NOT_READY: &str =
    "`kvindex cluster status` shows the nodes; in Kubernetes, also look for Pending pods";

/// Adds the findings about the node at `server`.
///
/// # Errors
/// Returns an error if the server flags are invalid or no node responds.
pub(super) async fn check(server: &ServerArgs, findings: &mut Vec<Finding>) -> anyhow::Result<()> {
    let client = connect::client(server)?;
    let listed = match client.list_workers(v1::ListWorkersRequest::default()).await {
        Ok(listed) => Some(listed),
        // The node has not joined its cluster, or is loading its data. The message says which.
        Err(CallError::Refused {
            code: Code::Unavailable,
            message,
            ..
        }) => {
            findings.push(Finding::failed(
                "cluster",
                format!("not ready: {message}"),
                NOT_READY,
            ));
            return Ok(());
        }
        Err(error) => {
            let error = failure::from_call(server.address(), error);
            let error = server.diagnose(error).await;
            let Some(Failure::Refused { message, .. }) = error.downcast_ref() else {
                return Err(error);
            };
            let next = "use a token with the `read` right, or run this command on the node if it has no tokens";
            findings.push(Finding::failed(NODE_CHECK, message, next));
            None
        }
    };
    let listed_at = tokio::time::Instant::now();
    let status = kvindex_client::internal::probe_cluster(&client, Digests::Skip).await;
    let shards = status.as_ref().map_or(0, |status| status.shards.len());
    cluster(status, server, findings).await;
    if let Some(listed) = &listed {
        let what = format!("{} responds", server.address());
        findings.push(Finding::ok(NODE_CHECK, what));
        // A node that is not ready may not know the workers yet, so skip the serving check if it
        // lists none.
        let is_unready = findings
            .iter()
            .any(|finding| finding.check == "cluster" && has_failed(finding));
        if !is_unready || !listed.workers.is_empty() {
            findings.extend(serving::check(&client, listed).await);
        }
        let all_workers: Vec<&v1::Worker> = listed.workers.iter().collect();
        if let Some(what) = hidden_engines::check_names(&all_workers).await {
            findings.push(Finding::warning(
                SERVING_CHECK,
                what,
                hidden_engines::REMEDY,
            ));
        }
        engines(&listed.workers, findings);
        findings.extend(shared_endpoints::check(&listed.workers));
        findings.extend(engine_commands(&listed.workers));
        for worker in &listed.workers {
            streams(worker, findings);
        }
        findings.extend(partial_streams(&listed.workers));
        findings.extend(super::snapshots::advice(&listed.workers));
        findings.extend(capacity::check(listed));
        let pace = pace::measure(&client, &listed.workers, listed_at).await;
        findings.extend(pace.finding());
        findings.extend(capacity::check_shards(listed, pace.total as u64, shards));
        findings.extend(stores::check(listed));
        findings.extend(open_queries::check(listed));
        pools(listed, findings);
        schedulers(&client, &listed.workers, findings).await;
    }
    let workers = listed.map(|listed| listed.workers).unwrap_or_default();
    hits(&client, &workers, findings).await;
    clock(server, findings).await;
    Ok(())
}

async fn schedulers(client: &Client, workers: &[v1::Worker], findings: &mut Vec<Finding>) {
    let status = client
        .schedule_status(v1::ScheduleStatusRequest::default())
        .await;
    let models = status.as_ref().map_or(&[][..], |status| &status.models);
    findings.extend(pulls::check_fleet(workers, models));
    findings.extend(models.iter().filter_map(admission));
    let ranks = models.iter().flat_map(|model| &model.engines);
    findings.extend(ranks.filter_map(super::serving::stalled_rank));
    if let Err(error) = &status {
        findings.push(Finding::skipped(PULLS_CHECK, error.to_string()));
    }
}

fn admission(model: &v1::ModelSchedule) -> Option<Finding> {
    let state = model.admission?;
    let subject = crate::hits::model_label(&model.tenant, &model.model);
    let what = format!(
        "{subject}: admission {}",
        crate::admission::describe(&state)
    );
    if state.ranks_without_capacity == 0 {
        return Some(Finding::ok(ADMISSION_CHECK, what));
    }
    let next = "only vLLM and SGLang report it; check that the node can read their /metrics and /server_info";
    Some(Finding::warning(ADMISSION_CHECK, what, next))
}

fn pools(listed: &v1::ListWorkersResponse, findings: &mut Vec<Finding>) {
    for v1::Pool {
        pool_id,
        state,
        reason,
        tenant,
        model,
    } in &listed.pools
    {
        let is_of_pool = |worker: &v1::Worker| worker.tenant == *tenant && worker.model == *model;
        if !listed.workers.iter().any(is_of_pool) {
            let what = format!("pool {pool_id}: tenant {tenant} has no worker of model {model}");
            let next = "use the model's name that `kvindex workers` shows";
            findings.push(Finding::warning("pools", what, next));
        }
        let what = format!("pool {pool_id} is {}", v1::PoolState::word(*state));
        findings.push(if reason.is_empty() {
            Finding::ok("pools", what)
        } else {
            let next = "check that the pool's master runs; `kvindex pool check` compares the pool's settings with its keys";
            Finding::warning("pools", format!("{what}: {reason}"), next)
        });
    }
}

async fn cluster(
    status: Result<v1::ClusterStatusResponse, CallError>,
    server: &ServerArgs,
    findings: &mut Vec<Finding>,
) {
    if let Ok(status) = &status {
        findings.extend(diverged_shards(status));
        for listener in &status.expired_certificates {
            let what = format!(
                "the certificate of the node's {listener} port has expired, so new connections fail"
            );
            let next = "replace the files of the certificate on every node; the nodes load them without a restart";
            findings.push(Finding::failed("tls", what, next));
        }
        for file in &status.refused_files {
            let file = file.replace('_', " ");
            let what = format!(
                "the node has refused its changed {file}; the previous one stays in effect, and a restart would fail"
            );
            let next = "correct the file; the node's log has the error, and so has `kvindex doctor --offline` on its machine";
            findings.push(Finding::failed("files", what, next));
        }
        for fault in &status.disk_faults {
            let next = "check the disk, or mount the data directory again; the node then continues by itself";
            findings.push(Finding::failed("disk", fault, next));
        }
    }
    match status {
        Ok(status) if !status.waits_for.is_empty() => {
            let what = format!("not ready: {}", status.waits_for);
            findings.push(Finding::failed("cluster", what, NOT_READY));
        }
        Ok(status) if status.warning.is_empty() => {
            findings.push(Finding::ok("cluster", "all nodes respond"));
        }
        Ok(status) if crate::cluster::lacks_quorum(&status) => {
            let next = "restart the missing nodes with their data, or repair the network; if their data is lost, \
                        stop this node and run `kvindex cluster recover` on its data directory";
            findings.push(Finding::failed("cluster", status.warning, next));
        }
        Ok(status) => {
            let next =
                "restart the node, or remove it with `kvindex cluster remove` and start a new one";
            findings.push(Finding::warning("cluster", status.warning, next));
        }
        Err(error) => findings.push(match http_get(server, "/readyz").await {
            Some(response) if response.status().is_server_error() => {
                Finding::failed("cluster", response.body().trim(), NOT_READY)
            }
            _ => Finding::skipped("cluster", error.to_string()),
        }),
    }
}

/// Returns a finding for each shard that differs between the queried node and other nodes.
fn diverged_shards(status: &v1::ClusterStatusResponse) -> Vec<Finding> {
    let finding = |shard: &v1::ShardState| {
        Finding::failed(
            "digests",
            format!(
                "shard {} differs from other nodes, so its streams are suspect on this node",
                shard.shard
            ),
            "start all voters and wait for the node to copy the shard; its log shows the progress",
        )
    };
    let diverged = status.shards.iter().filter(|shard| shard.diverged);
    diverged.map(finding).collect()
}

/// Sends an unauthenticated GET request to the node. Returns `None` if the request fails or the
/// node uses TLS.
async fn http_get(server: &ServerArgs, path: &str) -> Option<Response<String>> {
    let url = format!("{}{path}", server.url());
    if !url.starts_with("http://") {
        return None;
    }
    let client = HttpClient::default();
    let response = client
        .get(&url, MAX_PROBE_BYTES, server.timeout)
        .await
        .ok()?;
    Some(response.map(|body| String::from_utf8_lossy(&body).into_owned()))
}

async fn hits(client: &Client, workers: &[v1::Worker], findings: &mut Vec<Finding>) {
    let response = match client.hits(v1::HitsRequest::default()).await {
        Ok(response) => response,
        Err(error) => return findings.push(Finding::skipped(SELF_CHECK, error.to_string())),
    };
    for found in response.findings {
        let finding = if found.alarm {
            Finding::failed
        } else {
            Finding::warning
        };
        findings.push(finding(SELF_CHECK, found.message, found.remedy));
    }
    let models = response.models;
    findings.extend(tokenizer::check(client, &models, workers).await);
    for hits in models {
        let subject = crate::hits::model_name(&hits);
        if !hits.not_checked.is_empty() {
            let message = format!("{subject}: {}", crate::hits::not_checked(&hits));
            findings.push(Finding::skipped(SELF_CHECK, message));
        }
        if !hits.missing_prompts.is_empty() {
            let message = format!("{subject}: {}", hits.missing_prompts);
            findings.push(Finding::skipped(SELF_CHECK, message));
        }
        if hits.hit_rate.is_some() {
            let message = format!("{subject}: {}", hits.headline);
            findings.push(Finding::ok("hit rate", message));
        }
        let has_alarm = hits.findings.iter().any(|found| found.alarm);
        let are_all_stored = hits.not_checked.is_empty() && hits.missing_prompts.is_empty();
        if hits.checks > 0 && are_all_stored && !has_alarm {
            findings.push(Finding::ok(
                "hit rate",
                format!("{subject}: engines store the prompts that routers ask about"),
            ));
        }
        for found in hits
            .findings
            .iter()
            .filter(|found| found.cause != UNPLACED_CAUSE)
        {
            let mut remedy = found.remedy.clone();
            if found.cause == EVICTED_CAUSE
                && let Some(advice) = host_tier::advice(&remedy, &hits, workers)
            {
                remedy = format!("{remedy}\n{advice}");
            }
            let finding = if found.alarm {
                Finding::failed
            } else {
                Finding::warning
            };
            findings.push(finding(
                "hit rate",
                format!("{subject}: {}", found.message),
                remedy,
            ));
        }
    }
}

/// Reports the problems that the node found by polling the engines. Workers with the same problem
/// share a finding.
fn engines(workers: &[v1::Worker], findings: &mut Vec<Finding>) {
    let mut affected: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    // Skip terminating pods: they need no action, and their engines may already have stopped
    // answering.
    for worker in workers.iter().filter(|worker| !worker.pod_terminating) {
        let problems = worker
            .problems
            .iter()
            .map(|found| (found.alarm, &*found.message, &*found.remedy));
        let drained = worker.drained.then_some((
            false,
            "drained",
            "`kvindex undrain WORKER` lets routers use it again",
        ));
        let unready = worker.pod_unready.then_some((
            false,
            "the pod is not ready, so routers do not use it",
            "wait until the engine has started, or read the events of `kubectl describe pod`",
        ));
        for problem in problems.chain(drained).chain(unready) {
            affected.entry(problem).or_default().push(&worker.worker_id);
        }
    }
    for ((alarm, message, remedy), workers) in affected {
        let others = if workers.len() > 1 {
            format!(" and {} more", workers.len() - 1)
        } else {
            String::new()
        };
        let finding = if alarm {
            Finding::failed
        } else {
            Finding::warning
        };
        findings.push(finding(
            "engines",
            format!("worker {}{others}: {message}", workers[0]),
            remedy,
        ));
    }
}

/// Returns a finding with the complete launch command for each kind of engine that lacks flags, so
/// that one restart adds them all.
fn engine_commands(workers: &[v1::Worker]) -> Vec<Finding> {
    let mut lacking: BTreeMap<(v1::EngineKind, EventAdvice), usize> = BTreeMap::new();
    for worker in workers {
        if worker.problems.iter().any(|found| !found.flag.is_empty()) {
            let events = engine_flags::event_advice(worker);
            *lacking.entry((worker.engine(), events)).or_default() += 1;
        }
    }
    let mut findings = Vec::new();
    for ((engine, events), count) in lacking {
        let kind = engine_flags::engine_kind(engine);
        let what = format!(
            "flags are missing at {count} of the {} engines",
            kind.name()
        );
        let next = engine_flags::command_advice(kind, events);
        findings.push(Finding::warning("engine flags", what, next));
    }
    findings
}

pub(super) fn lacks_earlier_blocks(trust: &v1::Trust) -> bool {
    trust.reason == TrustReason::Incomplete.to_string()
}

/// Returns true if the index cannot use a stream's events. Its worker then has a problem with the
/// remedy.
fn has_unusable_events(trust: &v1::Trust) -> bool {
    [TrustReason::RefusedBlocks, TrustReason::MostlyUnplaced]
        .iter()
        .any(|reason| trust.reason == reason.as_str())
}

fn waits_for_engine_to_connect(trust: &v1::Trust) -> bool {
    trust
        .reason
        .contains(TrustReason::EngineHasNotConnected.as_str())
}

/// Returns one note for all streams that lack earlier blocks. That is normal after a late join. A
/// stream whose prefixes are not recovered has an alarm among its worker's problems, and is not
/// counted.
fn partial_streams(workers: &[v1::Worker]) -> Option<Finding> {
    let has_alarm = |worker: &v1::Worker| worker.problems.iter().any(|problem| problem.alarm);
    let count = workers
        .iter()
        .filter(|worker| !has_alarm(worker))
        .flat_map(|worker| &worker.streams)
        .filter_map(|stream| stream.trust.as_ref())
        .filter(|trust| lacks_earlier_blocks(trust))
        .count();
    let note = format!(
        "{count} partial, because of a late join, lost events or the index's memory cap; prefixes of missed events \
         are recovered from queries"
    );
    (count > 0).then(|| Finding::ok("streams", note))
}

/// Returns the remedy for a stream whose `endpoint` the node has never reached.
fn connection_remedy(worker: &v1::Worker, endpoint: &str) -> String {
    const SIMULATOR: &str =
        "llm-d's simulator only connects, so register bind+tcp://NODE_IP:PORT for it";
    let events = EventAdvice::for_fixed_ports(endpoint.trim_start_matches("tcp://"));
    let kind = engine_flags::engine_kind(worker.engine());
    let mut advice = EngineFlag::KvEvents.advice(kind, events);
    if advice.is_empty() {
        advice = "with KV events enabled".to_owned();
    }
    if events == EventAdvice::BindAll {
        format!(
            "start the engine {advice}. Then let the node connect to it (NetworkPolicy, firewall, a container's port mapping). {SIMULATOR}"
        )
    } else {
        format!(
            "if the engine runs in a container, map its event ports to loopback. Otherwise start it {advice}. {SIMULATOR}"
        )
    }
}

fn streams(worker: &v1::Worker, findings: &mut Vec<Finding>) {
    for stream in &worker.streams {
        let subject = format!("worker {}, rank {}", worker.worker_id, stream.dp_rank);
        if stream.hash_check() == v1::HashCheck::Differs {
            let next = "start the engine with the hash algorithm and seed of its hash_profile, or correct the profile";
            let what = format!("{subject}: block hashes do not match the hash_profile");
            findings.push(Finding::failed("hash flags", what, next));
        }
        let Some(trust) = &stream.trust else { continue };
        let what = match stream.connection_failure.as_str() {
            "" => format!("{subject}: {}", trust.reason),
            failure => format!("{subject}: {}: {failure}", trust.reason),
        };
        findings.push(match trust.state() {
            TrustState::Live if trust.reason.is_empty() => {
                Finding::ok("streams", format!("{subject} is live"))
            }
            TrustState::Live => Finding::warning("streams", what, "correct the engine's settings that the message names"),
            // The worker's problem has the remedy.
            TrustState::Pending if worker.problems.iter().any(|problem| problem.message == NEVER_ANNOUNCED) => continue,
            // A connected stream proves that KV events are enabled, so do not advise enabling them.
            TrustState::Pending if serving::is_connected(stream) => {
                Finding::warning("streams", what, "an engine publishes no events before it caches a full block. If it has served such a prompt, check that the endpoint belongs to it")
            }
            TrustState::Pending if waits_for_engine_to_connect(trust) => Finding::warning(
                "streams",
                what,
                "let the engine connect to this node's host and that port, as llm-d's simulator does with --zmq-endpoint. If the engine binds tcp://*:PORT itself, register its host in place of the `*`",
            ),
            TrustState::Pending => Finding::warning("streams", what, connection_remedy(worker, stream.endpoint())),
            TrustState::Partial if lacks_earlier_blocks(trust) || has_unusable_events(trust) => continue,
            TrustState::Partial => Finding::warning("streams", what, "if this lasts, check the engine's event port and version, and the node's CPU"),
            TrustState::Suspect | TrustState::Unspecified => {
                Finding::warning("streams", what, "check that the engine runs, and unregister it only if it is gone; a running engine still gets requests, but its matches may be inexact")
            }
        });
    }
}

/// Compares the clocks by the `Date` header of an HTTP response, which is accurate to the second.
async fn clock(server: &ServerArgs, findings: &mut Vec<Finding>) {
    if !server.url().starts_with("http://") {
        return findings.push(Finding::skipped("clock", "not compared over TLS"));
    }
    let date = |response: Response<String>| {
        httpdate::parse_http_date(response.headers().get("date")?.to_str().ok()?).ok()
    };
    let Some(theirs) = http_get(server, "/healthz").await.and_then(date) else {
        return findings.push(Finding::skipped(
            "clock",
            "the node's response has no Date header",
        ));
    };
    let ours = SystemTime::now();
    let skew = ours
        .duration_since(theirs)
        .unwrap_or_else(|behind| behind.duration());
    let what = format!(
        "the node's clock and this machine's differ by {} s",
        skew.as_secs()
    );
    findings.push(if skew > MAX_CLOCK_SKEW {
        Finding::failed(
            "clock",
            what,
            "synchronise both with NTP: timestamps in logs and `explain` are misleading",
        )
    } else {
        Finding::ok("clock", what)
    });
}
