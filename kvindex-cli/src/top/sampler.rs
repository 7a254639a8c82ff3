//! Samples a node's traffic, workers, cluster status, hot prefixes and metrics. Only the worker
//! list is required, because the token may lack the rights for the rest.

use http::{Request, StatusCode, Uri, header};
use kvindex_client::v1;
use kvindex_client::{CallError, Client, Digests};
use kvindex_net::{HttpClient, HttpError};
use std::time::{Duration, Instant};

use super::page::MetricsPage;
use crate::connect::ServerArgs;
use crate::{connect, failure};

/// Time limit for a metrics scrape. After a timeout, the sample has no metrics.
const PAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Size limit of a metrics scrape, which takes a few hundred bytes for each engine's KV event
/// stream.
const MAX_PAGE_BYTES: usize = 64 << 20;

/// Number of hot prefixes to request. The screen shows fewer.
const HOT_PREFIX_LIMIT: u32 = 20;

/// A sample of the node's state.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    pub(super) at: Instant,
    pub(super) workers: Vec<v1::Worker>,
    pub(super) awaited_workers: Vec<v1::AwaitedWorker>,
    pub(super) traffic: Result<v1::TrafficResponse, MissingData>,
    pub(super) cluster: Result<v1::ClusterStatusResponse, MissingData>,
    pub(super) page: Result<MetricsPage, MissingData>,
    /// The hot prefixes, or `None` if the call failed, for example because the node is too old.
    pub(super) hot: Option<v1::HotPrefixesResponse>,
    pub(super) schedule: Vec<v1::ModelSchedule>,
}

/// An optional part of a sample that could not be read, with the cause.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum MissingData {
    #[error("no figures of requests: {0}")]
    Traffic(String),
    #[error("{0}")]
    Cluster(String),
    #[error("no metrics: {0}")]
    Metrics(String),
}

/// Takes samples of a node. Not `Debug`, because it holds a token.
#[derive(Clone)]
pub(super) struct Sampler {
    client: Client,
    server: String,
    traffic: v1::TrafficRequest,
    http: HttpClient,
    /// The URL of the metrics endpoint, or the reason why it cannot be scraped.
    page_url: Result<String, MissingData>,
    /// Token for the metrics endpoint.
    token: Option<String>,
    /// Whether a token is configured, but must not be sent to the host of the metrics endpoint.
    token_withheld: bool,
}

impl Sampler {
    pub(super) fn new(
        client: Client,
        traffic: v1::TrafficRequest,
        page: Option<&str>,
        server: &ServerArgs,
    ) -> anyhow::Result<Self> {
        let url = match page {
            Some(url) => url.to_owned(),
            None => format!("{}/metrics", server.url()),
        };
        let same_host = is_same_host(&url, &server.url());
        let page_url = if url.starts_with("http://") {
            Ok(url)
        } else if page.is_some() {
            return Err(failure::usage(format!(
                "--metrics: {url} must begin with http://"
            )));
        } else {
            let cause = "they are not read over TLS; set --metrics to an http:// address";
            Err(MissingData::Metrics(cause.into()))
        };
        let token =
            connect::token(server.token_file.as_deref())?.map(|token| token.trim().to_owned());
        let token_withheld = token.is_some() && !same_host;
        let token = if same_host { token } else { None };
        Ok(Self {
            client,
            server: server.address().to_owned(),
            traffic,
            http: HttpClient::default(),
            page_url,
            token,
            token_withheld,
        })
    }

    pub(super) fn server(&self) -> &str {
        &self.server
    }

    /// Takes a sample. Returns an error if the list of workers cannot be read.
    pub(super) async fn sample(&self) -> anyhow::Result<Sample> {
        self.try_sample()
            .await
            .map_err(|error| failure::from_call(&self.server, error))
    }

    pub(super) async fn try_sample(&self) -> Result<Sample, CallError> {
        let hot = v1::HotPrefixesRequest {
            limit: Some(HOT_PREFIX_LIMIT),
            ..v1::HotPrefixesRequest::default()
        };
        let ((workers, at), traffic, cluster, hot, schedule, page) = tokio::join!(
            // Timestamp this response, because rates are computed between consecutive worker lists.
            async {
                (
                    self.client
                        .list_workers(v1::ListWorkersRequest::default())
                        .await,
                    Instant::now(),
                )
            },
            self.client.traffic(self.traffic.clone()),
            kvindex_client::internal::probe_cluster(&self.client, Digests::Skip),
            self.client.hot_prefixes(hot),
            self.client
                .schedule_status(v1::ScheduleStatusRequest::default()),
            self.page(),
        );
        let cluster = cluster.map_err(|error| MissingData::Cluster(error.to_string()));
        let listed = workers?;
        Ok(Sample {
            at,
            workers: listed.workers,
            awaited_workers: listed.awaited_workers,
            traffic: traffic.map_err(|error| MissingData::Traffic(error.to_string())),
            cluster,
            page,
            hot: hot.ok(),
            schedule: schedule.unwrap_or_default().models,
        })
    }

    async fn page(&self) -> Result<MetricsPage, MissingData> {
        let mut request = Request::get(self.page_url.clone()?);
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request
            .body(Default::default())
            .map_err(|error| MissingData::Metrics(error.to_string()))?;
        let response = match self.http.fetch(request, MAX_PAGE_BYTES, PAGE_TIMEOUT).await {
            Ok(response) => response,
            Err(error @ HttpError::TimedOut(_)) => {
                return Err(MissingData::Metrics(format!("timeout: {error}")));
            }
            Err(error) => return Err(MissingData::Metrics(error.to_string())),
        };
        if !response.status().is_success() {
            return Err(MissingData::Metrics(self.explain(response.status())));
        }
        // Parse on a blocking thread, because a large scrape would delay key handling and drawing.
        let parse = move || MetricsPage::parse(&String::from_utf8_lossy(response.body()));
        tokio::task::spawn_blocking(parse)
            .await
            .map_err(|error| MissingData::Metrics(error.to_string()))
    }

    /// Explains an error status from the metrics endpoint.
    fn explain(&self, status: StatusCode) -> String {
        match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if self.token_withheld => {
                "the token is sent only to the host of --server, and only if that is http".into()
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                "the token needs the `metrics` right for all tenants".into()
            }
            StatusCode::NOT_FOUND => "not found at this address; set --metrics".into(),
            other => format!("http status: {}", other.as_u16()),
        }
    }
}

/// Returns true if the metrics endpoint is on the node's host, at any port, and both use plain
/// HTTP. Only then may a scrape carry the token.
fn is_same_host(page: &str, server: &str) -> bool {
    let host = |url: &str| {
        let uri: Uri = url.parse().ok()?;
        (uri.scheme_str() == Some("http")).then(|| uri.host().map(str::to_ascii_lowercase))?
    };
    host(page).is_some_and(|page| host(server) == Some(page))
}

#[cfg(test)]
mod tests {
    use super::is_same_host;

    #[test]
    fn token_is_sent_only_to_the_nodes_host() {
        for (page, server, same_host) in [
            (
                "http://127.0.0.1:9591/metrics",
                "http://127.0.0.1:9590",
                true,
            ),
            ("http://Index:9591/metrics", "http://index:9590/", true),
            ("http://[::1]:9591/metrics", "http://[::1]:9590", true),
            ("http://elsewhere:9591/metrics", "http://index:9590", false),
            ("http://index.evil.test/metrics", "http://index:9590", false),
            (
                "http://index:9590@evil.test/metrics",
                "http://index:9590",
                false,
            ),
            ("http://index:9591/metrics", "https://index:9590", false),
            ("index:9591/metrics", "http://index:9590", false),
        ] {
            assert_eq!(is_same_host(page, server), same_host, "{page} {server}");
        }
    }
}
