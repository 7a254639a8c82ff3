//! Connects to the API server, with a kubeconfig or from inside a cluster, and translates its errors.

use std::io;
use std::path::Path;
use std::time::Duration;

use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::core::NamespaceResourceScope;
use kube::runtime::watcher;
use kube::{Api, Client, Config, Resource};

use crate::config::DiscoveryConfig;
use crate::discovery::condition::{Condition, DiscoveryFailure};

/// Timeout for connecting to the API server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Value of `discovery.namespace` for all namespaces.
const ALL_NAMESPACES: &str = "*";

/// A client of an API server, with the namespace to search.
#[derive(Clone)]
pub(crate) struct KubeClient {
    client: Client,
    /// URL of the API server, for logs and output.
    pub(crate) server: String,
    /// `None` for all namespaces.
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
        let info = self.client.apiserver_version().await.map_err(|error| failure("version", &error))?;
        Ok(info.git_version)
    }

    /// Returns the searched namespace, `*` for all.
    pub(crate) fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or(ALL_NAMESPACES)
    }

    /// Returns whether both connections read the same namespace of the same API server.
    pub(crate) fn has_same_objects(&self, other: &Self) -> bool {
        (&self.server, &self.namespace) == (&other.server, &other.namespace)
    }

    /// Reloads the credentials. A kubeconfig that now points to another server or namespace is ignored, because its
    /// objects would replace the known ones.
    pub(super) async fn reload_credentials(&mut self, settings: &DiscoveryConfig) {
        if let Ok(renewed) = connect(settings).await
            && renewed.has_same_objects(self)
        {
            *self = renewed;
        }
    }
}

/// Creates a client for the API server given by `discovery.kubeconfig`, or else by KUBECONFIG, the user's kubeconfig or
/// the cluster around this process. Without `discovery.namespace`, the namespace is that of the kubeconfig or the pod.
pub(crate) async fn connect(settings: &DiscoveryConfig) -> Result<KubeClient, DiscoveryFailure> {
    let not_configured = |message: String| DiscoveryFailure::new(Condition::NotConfigured, message);
    let mut config = match &settings.kubeconfig {
        Some(path) => from_file(path).await.map_err(|error| {
            not_configured(format!("{} cannot be used (discovery.kubeconfig): {error}", path.display()))
        })?,
        None => Config::infer()
            .await
            .map_err(|error| not_configured(format!("no Kubernetes API server is configured: {error}")))?,
    };
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    // The watches retry themselves, so that failures are reported.
    config.default_retry = false;
    let server = config.cluster_url.to_string();
    let own = config.default_namespace.clone();
    let client = Client::try_from(config)
        .map_err(|error| not_configured(format!("the configuration for {server} cannot be used: {error}")))?;
    let namespace = match settings.namespace.as_deref() {
        Some(ALL_NAMESPACES) => None,
        Some(named) => Some(named.to_owned()),
        None => Some(own),
    };
    Ok(KubeClient { client, server, namespace })
}

async fn from_file(path: &Path) -> Result<Config, KubeconfigError> {
    Config::from_custom_kubeconfig(Kubeconfig::read_from(path)?, &KubeConfigOptions::default()).await
}

/// Converts the error of a request into a condition with a remedy.
pub(super) fn failure(resource: &str, error: &kube::Error) -> DiscoveryFailure {
    let message = format!("{resource}: {}", with_causes(error));
    match error {
        kube::Error::Api(status) => status_failure(resource, status),
        kube::Error::Auth(_) => DiscoveryFailure::new(Condition::Unauthorized, message),
        _ => {
            DiscoveryFailure { condition: Condition::Unreachable, message, advice: unreachable_advice(error) }
        }
    }
}

/// Returns the remedy for a server that did not respond.
fn unreachable_advice(error: &kube::Error) -> &'static str {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    let causes =
        std::iter::successors(Some(error as &(dyn std::error::Error + 'static)), |error| error.source());
    let mut kinds = causes.filter_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind);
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
        watcher::Error::WatchError(status) => (status.code != 410).then(|| status_failure(resource, status)),
        watcher::Error::NoResourceVersion => {
            Some(DiscoveryFailure::new(Condition::Unreachable, format!("{resource}: {error}")))
        }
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
