//! Connects to the API server, with a kubeconfig or from inside a cluster, and translates its
//! errors.

use futures_util::future::BoxFuture;
use std::io;
use std::time::Duration;

use http::Response;
use http_body_util::Limited;
use kube::client::ClientBuilder;
use kube::core::NamespaceResourceScope;
use kube::runtime::watcher;
use kube::{Api, Client, Config, Resource};
use tower::limit::RateLimitLayer;
use tower::util::MapResponseLayer;

use super::kubeconfig::{self, not_configured};
use crate::condition::{Condition, DiscoveryFailure};
use crate::config::DiscoveryConfig;

/// Timeout for connecting to the API server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Rate limit for API requests. Without it, `kube` restarts a watch in a busy loop if the server
/// keeps closing it immediately.
const MAX_REQUESTS_PER_SECOND: u64 = 10;
/// Largest response in bytes; `kube` has no limit. A page of 500 pods has about 10 MB. A watch that
/// reaches the limit is restarted.
const MAX_RESPONSE_BYTES: usize = 128 << 20;
/// Maximum number of objects in one page of a list.
pub(super) const PAGE_SIZE: u32 = 500;
/// Maximum number of pages in a list. Kubernetes supports 150,000 pods, which fill 300.
pub(super) const MAX_PAGES: u32 = 1_000;
/// Value of `discovery.namespace` for all namespaces.
const ALL_NAMESPACES: &str = "*";

/// A client of an API server, with the namespace to search.
#[derive(Clone)]
pub struct KubeClient {
    client: Client,
    /// URL of the API server, for logs and output.
    pub server: String,
    /// The namespace to search; `None` for all namespaces.
    namespace: Option<String>,
}

impl std::fmt::Debug for KubeClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KubeClient")
            .field("server", &self.server)
            .field("namespace", &self.namespace)
            .finish_non_exhaustive()
    }
}

impl KubeClient {
    /// Returns the API for objects of one kind in the searched namespace.
    pub(super) fn api<K>(&self) -> Api<K>
    where
        K: Resource<Scope = NamespaceResourceScope>,
        K::DynamicType: Default,
    {
        match &self.namespace {
            Some(namespace) => Api::namespaced(self.client.clone(), namespace),
            None => Api::all(self.client.clone()),
        }
    }

    /// Returns the server's version, such as `v1.36.2`.
    pub(crate) async fn version(&self) -> Result<String, DiscoveryFailure> {
        let info = self
            .client
            .apiserver_version()
            .await
            .map_err(|error| failure("version", &error))?;
        Ok(info.git_version)
    }

    /// Returns the searched namespace, `*` for all.
    pub fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or(ALL_NAMESPACES)
    }

    /// Returns whether both connections read the same namespace of the same API server.
    pub fn has_same_objects(&self, other: &Self) -> bool {
        (&self.server, &self.namespace) == (&other.server, &other.namespace)
    }

    /// Reloads the credentials. A kubeconfig that now points to another server or namespace is
    /// ignored, because its objects would replace the known ones.
    pub(super) async fn reload_credentials(&mut self, settings: &DiscoveryConfig) {
        if let Ok(renewed) = connect(settings).await
            && renewed.has_same_objects(self)
        {
            *self = renewed;
        }
    }
}

/// Creates a client for the API server given by [`DiscoveryConfig::kubeconfig`], or else by
/// KUBECONFIG, the user's kubeconfig or the cluster around this process. Without
/// `discovery.namespace`, the namespace is that of the kubeconfig or the pod.
pub fn connect(settings: &DiscoveryConfig) -> BoxFuture<'_, Result<KubeClient, DiscoveryFailure>> {
    Box::pin(async move {
        let mut config = kubeconfig::load(settings.kubeconfig.as_deref()).await?;
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        // Disable `kube`'s retries. The watches have their own retry loop, which reports failures.
        config.default_retry = false;
        let server = config.cluster_url.to_string();
        let own = config.default_namespace.clone();
        let client = limited_client(config).map_err(|error| {
            not_configured(format!(
                "the configuration for {server} cannot be used: {error}"
            ))
        })?;
        let namespace = match settings.namespace.as_deref() {
            Some(ALL_NAMESPACES) => None,
            Some(named) => Some(named.to_owned()),
            None => Some(own),
        };
        Ok(KubeClient {
            client,
            server,
            namespace,
        })
    })
}

fn limited_client(config: Config) -> kube::Result<Client> {
    let size = MapResponseLayer::new(|response: Response<_>| {
        response.map(|body| Limited::new(body, MAX_RESPONSE_BYTES))
    });
    let rate = RateLimitLayer::new(MAX_REQUESTS_PER_SECOND, Duration::from_secs(1));
    Ok(ClientBuilder::try_from(config)?
        .with_layer(&size)
        .with_layer(&rate)
        .build())
}

/// Returns the failure for a list that has more than [`MAX_PAGES`] pages.
pub(super) fn endless_list(resource: &str) -> DiscoveryFailure {
    DiscoveryFailure {
        condition: Condition::Unreachable,
        message: format!(
            "{resource}: the list has more than {MAX_PAGES} pages of {PAGE_SIZE} objects"
        ),
        advice: "set discovery.namespace, or check the proxy in front of the API server",
    }
}

/// Converts the error of a request into a condition with a remedy.
pub(super) fn failure(resource: &str, error: &kube::Error) -> DiscoveryFailure {
    let message = format!("{resource}: {}", with_causes(error));
    match error {
        kube::Error::Api(status) => status_failure(resource, status),
        kube::Error::Auth(_) => DiscoveryFailure::new(Condition::Unauthorized, message),
        _ => DiscoveryFailure {
            condition: Condition::Unreachable,
            message,
            advice: unreachable_advice(error),
        },
    }
}

/// Returns the remedy for a server that did not respond.
fn unreachable_advice(error: &kube::Error) -> &'static str {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    let causes =
        std::iter::successors(Some(error as &(dyn std::error::Error + 'static)), |error| {
            error.source()
        });
    let mut kinds = causes
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .map(io::Error::kind);
    match kinds.next() {
        Some(ConnectionRefused) => "start the API server, or correct its address",
        Some(TimedOut | HostUnreachable | NetworkUnreachable) => {
            "allow the connection (firewall, NetworkPolicy; networkPolicy.apiServer in the chart), or correct the \
             address"
        }
        _ => "check the API server's address and certificate authority",
    }
}

/// Converts the error of a watch. Returns `None` if the watch only needs a new list.
pub(super) fn watch_failure(resource: &str, error: &watcher::Error) -> Option<DiscoveryFailure> {
    match error {
        watcher::Error::InitialListFailed(error)
        | watcher::Error::WatchStartFailed(error)
        | watcher::Error::WatchFailed(error) => {
            let expired = matches!(error, kube::Error::Api(status) if status.code == 410);
            (!expired).then(|| failure(resource, error))
        }
        watcher::Error::WatchError(status) => {
            (status.code != 410).then(|| status_failure(resource, status))
        }
        watcher::Error::NoResourceVersion => Some(DiscoveryFailure::new(
            Condition::Unreachable,
            format!("{resource}: {error}"),
        )),
    }
}

fn status_failure(resource: &str, status: &kube::core::Status) -> DiscoveryFailure {
    let message = format!("{resource}: {} ({})", status.message, status.code);
    match status.code {
        401 => DiscoveryFailure::new(Condition::Unauthorized, message),
        403 => DiscoveryFailure::new(Condition::Forbidden, message),
        _ => DiscoveryFailure {
            condition: Condition::Unreachable,
            message,
            advice: "the API server returned an error; see its log",
        },
    }
}

fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use axum::body::{Body, Bytes};
    use futures_util::{StreamExt, stream};
    use k8s_openapi::api::core::v1::Pod;
    use kvindex_testkit::test_clock::ignore_stalls;
    use tokio::time::Instant;

    use super::*;

    /// Returns a client of a server that answers every request with `body()`.
    async fn stub_client(body: impl Fn() -> Body + Clone + Send + Sync + 'static) -> Client {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let router = axum::Router::new().fallback(move || std::future::ready(body()));
        tokio::spawn(axum::serve(listener, router).into_future());
        limited_client(Config::new(url.parse().unwrap())).unwrap()
    }

    #[tokio::test]
    async fn watch_that_ends_at_once_is_not_repeated_in_a_busy_loop() {
        ignore_stalls();
        let requests = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&requests);
        let began = Instant::now();
        let client = stub_client(move || match counted.fetch_add(1, Ordering::Relaxed) {
            0 => r#"{"metadata": {"resourceVersion": "1"}, "items": []}"#.into(),
            number if number < MAX_REQUESTS_PER_SECOND => Body::empty(),
            _ => "not an event\n".into(),
        });
        let events = watcher(Api::<Pod>::all(client.await), watcher::Config::default());
        assert!(events.any(async |event| event.is_err()).await);
        assert_eq!(
            requests.load(Ordering::Relaxed),
            MAX_REQUESTS_PER_SECOND + 1
        );
        assert!(began.elapsed() >= Duration::from_secs(1));
    }

    #[tokio::test]
    async fn oversized_response_is_an_error() {
        let chunks = || {
            stream::repeat(Bytes::from(vec![b' '; 1 << 20])).take(2 * (MAX_RESPONSE_BYTES >> 20))
        };
        let client = stub_client(move || Body::from_stream(chunks().map(io::Result::Ok))).await;
        let error = with_causes(&client.apiserver_version().await.unwrap_err());
        assert!(error.contains("length limit exceeded"), "{error}");
    }
}
