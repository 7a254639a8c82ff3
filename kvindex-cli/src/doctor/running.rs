//! Checks a running node: the trust state and hashes of its engines' streams, their hit rate, and its clock.

use kvindex_client::v1::{self, TrustState};
use kvindex_client::{CallError, Client};
use std::time::{Duration, SystemTime};

use super::finding::{Finding, Findings};
use crate::args::ServerArgs;
use crate::connect;

/// Maximum difference between the clocks. More makes timestamps in logs and `explain` misleading; answers do not depend
/// on it.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(5);

pub(super) async fn check(server: &ServerArgs, findings: &mut Findings) {
    let timeout = Duration::from_millis(server.timeout_ms);
    let connected = connect::config(server)
        .and_then(|config| Client::connect(config).map_err(|error| anyhow::anyhow!("--server: {error}")));
    let client = match connected {
        Ok(client) => client,
        Err(error) => {
            return findings.push(Finding::failed("node", format!("{error:#}"), "correct the server flags"));
        }
    };
    match client.list_workers(v1::ListWorkersRequest::default()).await {
        Ok(listed) => {
            findings.push(Finding::ok("node", format!("{} responds", server.server)));
            listed.workers.iter().for_each(|worker| streams(worker, findings));
            for v1::Pool { pool_id, state, reason, tenant, model } in &listed.pools {
                if !listed.workers.iter().any(|worker| (&worker.tenant, &worker.model) == (tenant, model)) {
                    let what = format!("pool {pool_id}: tenant {tenant} has no worker of model {model}");
                    findings.push(Finding::warning(
                        "pools",
                        what,
                        "use the model's name that `kvindex workers` shows",
                    ));
                }
                let what = format!("pool {pool_id} is {state}");
                findings.push(if reason.is_empty() {
                    Finding::ok("pools", what)
                } else {
                    Finding::warning("pools", format!("{what}: {reason}"), "see docs/pools.md")
                });
            }
            if listed.workers.is_empty() {
                let next = "register workers, list them in the configuration file, or enable discovery";
                findings.push(Finding::warning("workers", "no workers are registered", next));
            }
        }
        Err(CallError::Refused { message, .. }) => {
            findings.push(Finding::failed("node", message, "use a token with the `read` right"));
        }
        Err(error) => {
            let next = "start the node, set --server, or use --offline to skip this check";
            findings.push(Finding::warning("node", error.to_string(), next));
            return;
        }
    }
    hits(&client, findings).await;
    if let Some(status) = crate::cluster::outage(&client).await {
        let finding = if crate::cluster::lacks_quorum(&status) { Finding::failed } else { Finding::warning };
        findings.push(finding(
            "cluster",
            status.warning,
            "restart or replace the node: see docs/operations.md",
        ));
    }
    clock(server, timeout, findings).await;
}

async fn hits(client: &Client, findings: &mut Findings) {
    let models = match client.hits(v1::HitsRequest::default()).await {
        Ok(response) => response.models,
        Err(error) => return findings.push(Finding::skipped("hit rate", error.to_string())),
    };
    for hits in models {
        let subject = crate::hits::model_name(&hits);
        if hits.checks > 0 && hits.findings.iter().all(|found| !found.alarm) {
            findings.push(Finding::ok(
                "hit rate",
                format!("{subject}: engines store the prompts that routers ask about"),
            ));
        }
        for found in hits.findings {
            let finding = if found.alarm { Finding::failed } else { Finding::warning };
            findings.push(finding("hit rate", format!("{subject}: {}", found.message), found.remedy));
        }
    }
}

fn streams(worker: &v1::Worker, findings: &mut Findings) {
    for stream in &worker.streams {
        let subject = format!("worker {}, rank {}", worker.worker_id, stream.dp_rank);
        if stream.hash_check == "differs" {
            let next = "start the engine with the hash algorithm and seed of its hash_profile, or correct the profile";
            let what = format!("{subject}: block hashes do not match the hash_profile");
            findings.push(Finding::failed("hash flags", what, next));
        }
        let Some(trust) = &stream.trust else { continue };
        let what = format!("{subject}: {}", trust.reason);
        findings.push(match trust.state() {
            TrustState::Live if trust.reason.is_empty() => {
                Finding::ok("streams", format!("{subject} is live"))
            }
            TrustState::Live => Finding::warning("streams", what, "see docs/engine-settings.md"),
            TrustState::Pending => Finding::warning(
                "streams",
                what,
                "start the engine with KV events enabled, and let the node connect to it (NetworkPolicy, firewall)",
            ),
            TrustState::Suspect | TrustState::Rebuilding | TrustState::Unspecified => {
                Finding::warning("streams", what, "see docs/consistency.md for the effect on answers")
            }
        });
    }
}

/// Compares the clocks by the `Date` header of an HTTP response, which is accurate to the second.
async fn clock(server: &ServerArgs, timeout: Duration, findings: &mut Findings) {
    let url = format!("{}/healthz", server.url());
    if !url.starts_with("http://") {
        return findings.push(Finding::skipped("clock", "not compared over TLS"));
    }
    let request = tokio::task::spawn_blocking(move || {
        let config = ureq::Agent::config_builder().timeout_global(Some(timeout)).proxy(None).build();
        let answer = ureq::Agent::new_with_config(config).get(&url).call().ok()?;
        httpdate::parse_http_date(answer.headers().get("date")?.to_str().ok()?).ok()
    });
    let Ok(Some(theirs)) = request.await else {
        return findings.push(Finding::skipped("clock", "the node's response has no Date header"));
    };
    let ours = SystemTime::now();
    let skew = ours.duration_since(theirs).unwrap_or_else(|behind| behind.duration());
    let what = format!("the node's clock and this machine's differ by {} s", skew.as_secs());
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
