//! Checks the files that a node reads besides its configuration: certificates and the access file.

use kvindex_net::{examine_peer_certificate, examine_public_certificate};
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use super::finding::Finding;
use crate::access::count_scheduling_tokens;
use crate::app::unprotected;
use crate::config::{Config, RemoteAccess};

/// Remaining validity below which a certificate should have been renewed. A short-lived one has
/// until the last quarter of its lifetime, because issuers renew after a half or two thirds.
const RENEWAL_MARGIN: Duration = Duration::from_secs(14 * 24 * 3600);
const CLOSED_NOTE: &str =
    "the node has no access file, so it answers other machines only on probes and metrics";
const SECS_PER_DAY: u64 = 24 * 3600;

pub(super) fn check(config: &Config, findings: &mut Vec<Finding>) {
    certificates(config, findings);
    access(config, findings);
    if let Err(error) = config.check_peer_port() {
        let next = "correct it; the node does not start";
        findings.push(Finding::failed("certificates", error.to_string(), next));
    }
    for open in unprotected(config, config.listen, config.net.metrics_listen) {
        let check = if open.unencrypted {
            "certificates"
        } else {
            "access"
        };
        let what = format!(
            "the {} port, {}: {}",
            open.listener, open.address, open.risk
        );
        findings.push(Finding::warning(check, what, open.remedy));
    }
}

fn certificates(config: &Config, findings: &mut Vec<Finding>) {
    let mut certificates = Vec::new();
    if let Some(tls) = &config.tls.public {
        certificates.push((
            "public",
            examine_public_certificate(&tls.files, tls.client_auth),
        ));
    }
    if let Some(tls) = &config.tls.peer {
        certificates.push(("peer", examine_peer_certificate(&tls.files)));
    }
    let is_local = |address: SocketAddr| address.ip().to_canonical().is_loopback();
    let peers = config.cluster.listen;
    if certificates.is_empty() && is_local(config.listen) && peers.is_none_or(is_local) {
        findings.push(Finding::ok(
            "certificates",
            "not needed: the node listens only on loopback addresses",
        ));
    }
    for (listener, examined) in certificates {
        findings.push(match examined {
            Err(error) => {
                let next = "set a certificate, key and CA that match and are valid";
                Finding::failed("certificates", error.to_string(), next)
            }
            Ok(validity) => {
                let lifetime = validity
                    .end
                    .duration_since(validity.start)
                    .unwrap_or_default();
                let left = validity
                    .end
                    .duration_since(SystemTime::now())
                    .unwrap_or_default();
                let what = format!(
                    "the {listener} certificate is valid for {} more days",
                    left.as_secs() / SECS_PER_DAY
                );
                if left < RENEWAL_MARGIN.min(lifetime / 4) {
                    let next = "renew it; a running node reloads the files";
                    Finding::warning("certificates", what, next)
                } else {
                    Finding::ok("certificates", what)
                }
            }
        });
    }
}

fn access(config: &Config, findings: &mut Vec<Finding>) {
    let Some(path) = &config.access.file else {
        if config.listen.ip().to_canonical().is_loopback() {
            findings.push(Finding::ok(
                "access",
                "not needed: the node listens only on a loopback address",
            ));
        } else if config.access.remote_access() == RemoteAccess::Closed {
            let next = "if routers run on other machines, set access.file, or access.remote_queries on a trusted network";
            findings.push(Finding::warning("access", CLOSED_NOTE, next));
        }
        return;
    };
    let read = crate::access::read(path).map_err(|error| error.to_string());
    let checked =
        read.and_then(|text| count_scheduling_tokens(&text).map_err(|error| error.to_string()));
    findings.push(match checked {
        Ok(0) => Finding::ok(
            "access",
            format!(
                "{} is valid, but no token has the right `schedule`, which pickers and routers need",
                path.display()
            ),
        ),
        Ok(_) => Finding::ok("access", format!("{} is valid", path.display())),
        Err(reason) => {
            let next =
                "correct it; a running node keeps its current rules, and a new one does not start";
            Finding::failed(
                "access",
                format!("access.file = {}: {reason}", path.display()),
                next,
            )
        }
    });
}
