//! Sends readiness probes over the same connection as the calls, because a probe through another
//! port or a proxy could give a different result.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;
use tonic::codegen::StdError;

use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::client::GrpcService;

use super::endpoint::ProbeAnswer;
use super::{Balancer, Endpoint};
use crate::error;

/// Readiness endpoint of the nodes. Needs no token.
const READY: &str = "/readyz";

/// Timeout of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Probes until aborted. If the client has only one node, that node is probed only while calls to
/// it fail: there is no other node to choose, and one-off commands should not send extra requests.
pub(super) async fn run(balancer: Arc<Balancer>, interval: Duration) {
    loop {
        let endpoints = balancer.endpoints();
        let several = endpoints.len() > 1;
        let mut probes: JoinSet<()> = JoinSet::new();
        for endpoint in endpoints
            .iter()
            .filter(|endpoint| several || endpoint.is_failing())
        {
            probes.spawn(probe(Arc::clone(endpoint)));
        }
        // `join_all` propagates a probe's panic.
        probes.join_all().await;
        tokio::time::sleep(interval).await;
    }
}

async fn probe(endpoint: Arc<Endpoint>) {
    match tokio::time::timeout(PROBE_TIMEOUT, request_readiness(&endpoint)).await {
        Ok(Ok(readiness)) => endpoint.record_probe(readiness),
        Ok(Err(error)) => endpoint.record_probe_failure(error::root_cause(&*error)),
        Err(_) => {
            endpoint.record_probe_failure(format!(
                "no answer to the readiness probe within {} ms",
                PROBE_TIMEOUT.as_millis()
            ));
        }
    }
}

/// Returns whether the node reports that it is ready.
async fn request_readiness(endpoint: &Endpoint) -> Result<ProbeAnswer, StdError> {
    let mut channel = endpoint.channel.clone();
    let request = http::Request::get(READY).body(Body::empty())?;
    poll_fn(|context| GrpcService::<Body>::poll_ready(&mut channel, context)).await?;
    let response = GrpcService::<Body>::call(&mut channel, request).await?;
    // Only status 503 excludes the node. Any other error status may come from a proxy that does not
    // forward this path.
    let is_not_ready = response.status() == http::StatusCode::SERVICE_UNAVAILABLE;
    Ok(if is_not_ready {
        ProbeAnswer::NotReady
    } else {
        ProbeAnswer::Ready
    })
}
