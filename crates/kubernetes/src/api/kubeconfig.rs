//! Loads the API server's address and credentials.
//!
//! This replaces `Config::infer`, which takes a proxy from the environment and does not tell it
//! apart from a kubeconfig's own `proxy-url`. kvindex ignores the first and rejects the second.

use std::env;
use std::path::{Path, PathBuf};

use kube::Config;
use kube::config::{Cluster, KubeConfigOptions, Kubeconfig, KubeconfigError};

use crate::condition::{Condition, DiscoveryFailure};

const MAX_KUBECONFIG_BYTES: u64 = 16 << 20;

/// Loads the kubeconfig at `path`. Without a path, tries `KUBECONFIG` or the user's kubeconfig, and
/// then the pod's service account.
pub(super) async fn load(path: Option<&Path>) -> Result<Config, DiscoveryFailure> {
    for file in files(path) {
        reject_large_file(&file)?;
    }
    let loaded = match path.map_or_else(Kubeconfig::read, Kubeconfig::read_from) {
        Ok(kubeconfig) => {
            reject_proxy_url(&kubeconfig)?;
            without_proxy(kubeconfig).await
        }
        Err(error) => Err(error),
    };
    loaded.or_else(|error| match path {
        Some(path) => Err(not_configured(format!(
            "{} cannot be used: {error}",
            path.display()
        ))),
        None => Config::incluster().map_err(|in_cluster| {
            not_configured(format!(
                "no Kubernetes API server is configured: in-cluster: ({in_cluster}), kubeconfig: ({error})"
            ))
        }),
    })
}

pub(super) fn not_configured(message: String) -> DiscoveryFailure {
    DiscoveryFailure::new(Condition::NotConfigured, message)
}

/// Returns the files that kube reads, which it does without a limit.
fn files(path: Option<&Path>) -> Vec<PathBuf> {
    if let Some(path) = path {
        return vec![path.to_owned()];
    }
    match env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
        Some(list) => env::split_paths(&list).collect(),
        None => env::home_dir()
            .map(|home| home.join(".kube/config"))
            .into_iter()
            .collect(),
    }
}

fn reject_large_file(path: &Path) -> Result<(), DiscoveryFailure> {
    // kube reports a file that is missing.
    let bytes = path.metadata().map_or(0, |metadata| metadata.len());
    if bytes <= MAX_KUBECONFIG_BYTES {
        return Ok(());
    }
    Err(not_configured(format!(
        "{} cannot be used: it is larger than the limit of {} MiB",
        path.display(),
        MAX_KUBECONFIG_BYTES >> 20
    )))
}

fn reject_proxy_url(kubeconfig: &Kubeconfig) -> Result<(), DiscoveryFailure> {
    let Some((name, cluster)) = current_cluster(kubeconfig) else {
        return Ok(());
    };
    if cluster.proxy_url.as_deref().is_none_or(str::is_empty) {
        return Ok(());
    }
    // The message omits the URL, which may contain a password.
    Err(DiscoveryFailure {
        condition: Condition::NotConfigured,
        message: format!(
            "the kubeconfig sets proxy-url for cluster {name:?}, but kvindex does not support proxies"
        ),
        advice: "remove proxy-url if the API server can be reached directly, or run kvindex inside the cluster",
    })
}

/// Returns the name and the settings of the current context's cluster.
fn current_cluster(kubeconfig: &Kubeconfig) -> Option<(&str, &Cluster)> {
    let current = kubeconfig.current_context.as_ref()?;
    let mut contexts = kubeconfig.contexts.iter();
    let context = contexts.find(|context| context.name == *current)?;
    let name = &context.context.as_ref()?.cluster;
    let mut clusters = kubeconfig.clusters.iter();
    let cluster = clusters.find(|cluster| cluster.name == *name)?;
    Some((name, cluster.cluster.as_ref()?))
}

async fn without_proxy(mut kubeconfig: Kubeconfig) -> Result<Config, KubeconfigError> {
    // kube reads `HTTPS_PROXY` unless the cluster has a proxy, and fails on values that other tools
    // accept. So give it a placeholder, and remove that from the result.
    for named in &mut kubeconfig.clusters {
        if let Some(cluster) = &mut named.cluster {
            cluster.proxy_url = Some("http://unused.invalid".into());
        }
    }
    let options = KubeConfigOptions::default();
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &options).await?;
    config.proxy_url = None;
    if let Some(plugin) = &mut config.auth_info.exec
        && let Some(cluster) = &mut plugin.cluster
    {
        cluster.proxy_url = None;
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_above_the_limit_is_refused_unread() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(MAX_KUBECONFIG_BYTES + 1).unwrap();
        let failure = load(Some(file.path())).await.unwrap_err();
        assert!(failure.message.ends_with("larger than the limit of 16 MiB"));
    }
}
