//! Checks the engines of the workers in the configuration file: each must report the settings that
//! the file omits, and speak ZeroMQ at its event endpoints.

use kvindex_core::EngineKind;
use kvindex_engines::workers::WorkerDefinition;
use std::io;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::finding::Finding;
use super::network::resolve;
use crate::config::Config;
use crate::engines::Engines;

/// Time limit for a connection, and for its first bytes.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Next step if the connection is refused.
const REFUSED_HINT: &str =
    "start the engine with --kv-events-config; a running node keeps retrying";
/// Next step if the connection times out or fails otherwise.
const UNREACHABLE_HINT: &str = "allow the connection (NetworkPolicy, firewall), or correct the address; a running node keeps retrying";
/// First byte of the ten-byte signature that starts a ZeroMQ greeting (ZMTP 3.1).
const SIGNATURE_START: u8 = 0xff;
/// Last byte of the ZeroMQ signature.
const SIGNATURE_END: u8 = 0x7f;

pub(super) async fn check(config: &Config, findings: &mut Vec<Finding>) {
    let engines = match Engines::open(config) {
        Ok(engines) => engines,
        Err(error) => {
            return findings.push(Finding::failed(
                "engines",
                error.to_string(),
                "correct the file or its path",
            ));
        }
    };
    for worker in &config.workers {
        match engines.complete(worker, None).await {
            Ok(worker) => check_streams(&worker, findings).await,
            Err(error) => {
                let what = format!("worker {}: {error}", worker.spec.id);
                findings.push(Finding::failed(
                    "engines",
                    what,
                    "a running node keeps retrying",
                ));
            }
        }
    }
}

async fn check_streams(worker: &WorkerDefinition, findings: &mut Vec<Finding>) {
    let id = &worker.spec.id;
    if worker.lacks_events() && worker.spec.engine != EngineKind::Other {
        let what = format!("worker {id}: the engine has no KV events that a node can follow");
        let next =
            "the engine still gets requests; while a node runs, `kvindex doctor` names the cause";
        findings.push(Finding::warning("engines", what, next));
    }
    for stream in &worker.streams {
        let sockets = [
            ("endpoint", Some(&stream.endpoint)),
            ("replay_endpoint", stream.replay_endpoint.as_ref()),
            ("snapshot_endpoint", stream.snapshot_endpoint.as_ref()),
        ];
        for (field, endpoint) in sockets {
            let Some(endpoint) = endpoint else { continue };
            let subject = format!("worker {id}, rank {}: {field} {endpoint}", stream.dp_rank);
            findings.push(check_endpoint(field, endpoint, &subject).await);
        }
        if stream.replay_endpoint.is_none() && stream.snapshot_endpoint.is_none() {
            let what = format!(
                "worker {id}, rank {}: has no replay_endpoint",
                stream.dp_rank
            );
            let next = "set replay_endpoint if the engine has one: without it a lost batch purges the stream's blocks";
            findings.push(Finding::warning("engines", what, next));
        }
    }
}

async fn check_endpoint(field: &str, endpoint: &str, subject: &str) -> Finding {
    let Some(address) = endpoint
        .strip_prefix("tcp://")
        .filter(|address| !address.starts_with('*'))
    else {
        return Finding::skipped(
            "engines",
            format!("{subject}: not an address to connect to"),
        );
    };
    let found = match resolve(address).await {
        Ok(found) => found,
        Err(reason) => {
            return Finding::failed(
                "engines",
                format!("{subject}: {reason}"),
                format!("correct {field}"),
            );
        }
    };
    let mut reason = String::new();
    let mut next = REFUSED_HINT;
    for address in found {
        match tokio::time::timeout(TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                let next = format!(
                    "set {field} to the engine's kv-events port; this may be its HTTP port"
                );
                return match speaks_zeromq(stream).await {
                    true => Finding::ok("engines", format!("{subject}: speaks ZeroMQ")),
                    false => Finding::failed(
                        "engines",
                        format!("{subject}: does not speak ZeroMQ"),
                        next,
                    ),
                };
            }
            Ok(Err(error)) => {
                next = if error.kind() == io::ErrorKind::ConnectionRefused {
                    REFUSED_HINT
                } else {
                    UNREACHABLE_HINT
                };
                reason = error.to_string();
            }
            Err(_) => {
                reason = format!("no connection within {} s", TIMEOUT.as_secs());
                next = UNREACHABLE_HINT;
            }
        }
    }
    Finding::failed("engines", format!("{subject}: {reason}"), next)
}

/// Returns true if the peer sends a ZeroMQ greeting. An HTTP server sends nothing before it gets a
/// request.
async fn speaks_zeromq(mut stream: TcpStream) -> bool {
    let mut signature = [0; 10];
    let read = tokio::time::timeout(TIMEOUT, stream.read_exact(&mut signature)).await;
    matches!(read, Ok(Ok(_))) && signature[0] == SIGNATURE_START && signature[9] == SIGNATURE_END
}
