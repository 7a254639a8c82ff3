//! Read-only calls to the HTTP port of a Mooncake master, the metadata server of a shared KV-cache
//! pool. They follow the behaviour observed with release 0.3.13.

use axum::body::Bytes;
use axum::http::StatusCode;
use foldhash::HashMap;
use futures_util::future::try_join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use kvindex_core::internal::mirror::Digest;
use kvindex_kubernetes::{DiscoveryConfig, mooncake_masters};
use kvindex_net::{ConnectionBudget, HostPort, HttpClient, HttpClientOptions, metric_value};

use crate::config::{HASH_PLACEHOLDER, KeyTemplates, MASTER_PORT, PoolConfig};

/// Time in which a master must answer a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Size in bytes at which a list of keys is split into another request. The master serves requests
/// in parallel.
const REQUEST_BYTES: usize = 20_000;
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// Size limit per key, in bytes, for the response that lists all keys. The engines' keys are about
/// 150 bytes long.
const MAX_BYTES_PER_KEY: usize = 1024;
/// Time limit of any call. Lookups and probes have shorter ones.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'@')
    .remove(b':')
    .remove(b'_')
    .remove(b'-')
    .remove(b'.');

/// A pool's master was not found, or gave no usable response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MasterError(pub(super) String);

/// The hosts that have an object in memory; empty if it is only on disk.
pub(super) type SegmentHosts = Vec<Arc<str>>;

/// A client for one Mooncake master. Its error messages start with the master's address.
#[derive(Debug)]
pub(super) struct Master {
    address: HostPort,
    client: HttpClient,
}

#[derive(Deserialize)]
struct BatchQueryResponse<'a> {
    #[serde(borrow)]
    data: HashMap<Cow<'a, str>, KeyLocation<'a>>,
}

#[derive(Deserialize)]
struct KeyLocation<'a> {
    ok: bool,
    #[serde(borrow)]
    values: Option<Vec<MemoryReplica<'a>>>,
}

#[derive(Deserialize)]
struct MemoryReplica<'a> {
    #[serde(borrow, rename = "transport_endpoint_")]
    endpoint: Cow<'a, str>,
}

impl Master {
    pub(super) fn new(address: HostPort, budget: ConnectionBudget) -> Self {
        let client = HttpClient::new(HttpClientOptions {
            budget,
            ..HttpClientOptions::default()
        });
        Self { address, client }
    }

    /// Returns the leading master of a pool. Looks in Kubernetes if the pool lists no master.
    pub(super) async fn for_pool(
        pool: &PoolConfig,
        discovery: &DiscoveryConfig,
        budget: &ConnectionBudget,
    ) -> Result<Self, MasterError> {
        if !pool.masters.is_empty() {
            return Self::leader(&pool.masters, budget).await;
        }
        if !discovery.enabled {
            return Err(MasterError(
                "the pool lists no masters, and discovery is off; set `masters`".into(),
            ));
        }
        let found = mooncake_masters(discovery, MASTER_PORT).await;
        let addresses = found
            .map_err(|cause| MasterError(format!("the pool lists no masters, and {cause}")))?;
        Self::leader(&addresses, budget).await
    }

    /// Returns the one of several possible key formats (`variants`) under which the master stores a
    /// block. Looks up one key per variant.
    pub(super) async fn find_variant<'a>(
        &self,
        variants: &'a [KeyTemplates],
        block: &Digest,
    ) -> Result<Option<&'a KeyTemplates>, MasterError> {
        let hash = block.to_string();
        let last_keys = variants.iter().filter_map(|templates| templates.last());
        let keys: Vec<_> = last_keys
            .map(|key| key.replace(HASH_PLACEHOLDER, &hash))
            .collect();
        // Prefer the last match, because the last variants belong to the newest engine release.
        let found = self.locate(&keys).await?.iter().rposition(Option::is_some);
        Ok(found.map(|at| &variants[at]))
    }

    /// Returns the first of `addresses` that answers as the leader.
    async fn leader(
        addresses: &[HostPort],
        budget: &ConnectionBudget,
    ) -> Result<Self, MasterError> {
        let attempts = addresses.iter().map(|address| {
            let master = Self::new(address.clone(), budget.clone());
            async move { master.probe().await.map(|()| master) }
        });
        let mut attempts: FuturesUnordered<_> = attempts.into_iter().collect();
        let mut errors = Vec::new();
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(master) => return Ok(master),
                Err(error) => errors.push(error.0),
            }
        }
        Err(MasterError(errors.join("; ")))
    }

    /// Checks that this master is the leader, and that its lookups take no leases, which would keep
    /// blocks from being evicted.
    pub(super) async fn probe(&self) -> Result<(), MasterError> {
        let call = self.send("/query_key?key=kvindex-probe", MAX_RESPONSE_BYTES);
        let response = tokio::time::timeout(PROBE_TIMEOUT, call).await;
        let (status, body) = response.map_err(|_| self.error("no response within 1 s"))??;
        // Masters report no version, so infer it from the status for a missing key. Release 0.3.12
        // changed that status to 404, and also made lookups read-only.
        match (
            status,
            String::from_utf8_lossy(&body).contains("OBJECT_NOT_FOUND"),
        ) {
            (StatusCode::NOT_FOUND, true) => Ok(()),
            (_, true) => Err(self.error(
                "lookups would keep blocks from being evicted; upgrade Mooncake to 0.3.12 or later",
            )),
            (StatusCode::SERVICE_UNAVAILABLE, _) => Err(self.error("not the leader")),
            _ => Err(self.error(format!(
                "unexpected response ({status}); use the master's --metrics_port"
            ))),
        }
    }

    /// Returns where each key is stored, or `None` for a key that cannot be read. Costs the master
    /// 4 µs per key.
    pub(super) async fn locate(
        &self,
        keys: &[String],
    ) -> Result<Vec<Option<SegmentHosts>>, MasterError> {
        let mut requests = Vec::new();
        let mut list = String::new();
        let mut first = 0;
        for (i, key) in keys.iter().enumerate() {
            list.extend(utf8_percent_encode(key, ESCAPED));
            if list.len() < REQUEST_BYTES && i + 1 < keys.len() {
                list.push(',');
            } else {
                requests.push(self.batch_query(std::mem::take(&mut list), &keys[first..=i]));
                first = i + 1;
            }
        }
        Ok(try_join_all(requests)
            .await?
            .into_iter()
            .flatten()
            .collect())
    }

    async fn batch_query(
        &self,
        list: String,
        keys: &[String],
    ) -> Result<Vec<Option<SegmentHosts>>, MasterError> {
        let body = self
            .get(
                &format!("/batch_query_keys?keys={list}"),
                MAX_RESPONSE_BYTES,
            )
            .await?;
        let malformed = || self.error("malformed response to /batch_query_keys");
        let text = std::str::from_utf8(&body).map_err(|_| malformed())?;
        let response: BatchQueryResponse<'_> =
            serde_json::from_str(text).map_err(|_| malformed())?;
        let host = |replica: &MemoryReplica<'_>| {
            let host = replica
                .endpoint
                .rsplit_once(':')
                .map_or(&*replica.endpoint, |(host, _)| host);
            Arc::from(host.trim_matches(['[', ']']))
        };
        let hosts = |key: &String| {
            let location = response.data.get(key.as_str()).ok_or_else(malformed)?;
            Ok(location
                .ok
                .then(|| location.values.iter().flatten().map(host).collect()))
        };
        keys.iter().map(hosts).collect()
    }

    pub(super) async fn key_count(&self) -> Result<u64, MasterError> {
        let metrics = self.get("/metrics", MAX_RESPONSE_BYTES).await?;
        metric_value(&String::from_utf8_lossy(&metrics), "master_key_count")
            .map(|count| count as u64)
            .ok_or_else(|| self.error("no metric master_key_count"))
    }

    /// Returns all keys, one per line. The expected `key_count` limits the response size. Costs the
    /// master 2 s and 0.8 GB per million keys.
    pub(super) async fn all_keys(&self, key_count: u64) -> Result<Bytes, MasterError> {
        let keys = usize::try_from(key_count).unwrap_or(usize::MAX);
        self.get(
            "/get_all_keys",
            keys.saturating_mul(MAX_BYTES_PER_KEY)
                .max(MAX_RESPONSE_BYTES),
        )
        .await
    }

    async fn get(&self, path: &str, max_bytes: usize) -> Result<Bytes, MasterError> {
        match self.send(path, max_bytes).await? {
            (StatusCode::OK, body) => Ok(body),
            (status, _) => Err(self.error(status)),
        }
    }

    async fn send(&self, path: &str, max_bytes: usize) -> Result<(StatusCode, Bytes), MasterError> {
        let url = format!("http://{}{path}", self.address);
        let response = self.client.get(&url, max_bytes, CALL_TIMEOUT).await;
        let response = response.map_err(|error| self.error(error))?;
        Ok((response.status(), response.into_body()))
    }

    pub(super) fn error(&self, cause: impl std::fmt::Display) -> MasterError {
        MasterError(format!("master {}: {cause}", self.address))
    }
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "a test's tasks need no supervisor"
)]
mod tests {
    use super::*;
    use kvindex_testkit::wait;

    /// Covers the responses that `testing/e2e/test_pool.py`, which runs a real leader, does not
    /// see.
    #[tokio::test]
    async fn only_a_current_leader_is_used() {
        for (status, body, expected) in [
            (StatusCode::OK, "OBJECT_NOT_FOUND", "upgrade Mooncake"),
            (StatusCode::SERVICE_UNAVAILABLE, "", "not the leader"),
            (StatusCode::NOT_FOUND, "404 Not Found", "--metrics_port"),
        ] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = [HostPort::parse(&listener.local_addr().unwrap().to_string()).unwrap()];
            tokio::spawn(
                axum::serve(
                    listener,
                    axum::Router::new().fallback(async move || (status, body)),
                )
                .into_future(),
            );
            // A stall can make a probe time out.
            let error = wait::until("the master responds", async || {
                let error = Master::leader(&address, &ConnectionBudget::default())
                    .await
                    .unwrap_err()
                    .to_string();
                wait::satisfies(error, |error| !error.contains("no response"))
            })
            .await;
            assert!(error.contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn list_of_keys_is_limited_by_their_number() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = HostPort::parse(&listener.local_addr().unwrap().to_string()).unwrap();
        let router = axum::Router::new().fallback(async || vec![b'k'; 2 * MAX_RESPONSE_BYTES]);
        tokio::spawn(axum::serve(listener, router).into_future());
        let master = Master::new(address, ConnectionBudget::default());
        assert!(
            master
                .all_keys(10)
                .await
                .unwrap_err()
                .to_string()
                .contains("length limit exceeded")
        );
        assert_eq!(
            master.all_keys(100_000).await.unwrap().len(),
            2 * MAX_RESPONSE_BYTES
        );
    }
}
