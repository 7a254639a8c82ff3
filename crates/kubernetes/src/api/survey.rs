//! Lists objects once, whether or not the selectors match them. Used to explain discovery's
//! results, and to find the master server of a Mooncake pool.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Resource;
use kube::api::{ListParams, WatchParams};
use kube::core::NamespaceResourceScope;
use serde::de::DeserializeOwned;

use super::client::{KubeClient, MAX_PAGES, PAGE_SIZE, endless_list, failure};
use super::convert;
use crate::condition::DiscoveryFailure;
use crate::config::DiscoveryConfig;
use crate::objects::{KubeObjects, Pod, unix_seconds};

/// Labels of one object.
pub(crate) type Labels = BTreeMap<String, String>;

/// Lists pods, Services and EndpointSlices, and opens a watch of each kind to check that the
/// permissions suffice for a kvindex node's discovery. Also returns the labels of all Services.
pub(crate) async fn list_all(
    connection: &KubeClient,
    config: &DiscoveryConfig,
) -> Result<(KubeObjects, Vec<Labels>), DiscoveryFailure> {
    let mut objects = KubeObjects {
        read_at: unix_seconds(),
        ..KubeObjects::default()
    };
    for pod in list::<core::Pod>(connection, "pods").await? {
        objects
            .pods
            .push(Arc::new(convert::pod(pod, &config.labels)));
    }
    let Some(selector) = &config.service_selector else {
        return Ok((objects, Vec::new()));
    };
    let services = list::<core::Service>(connection, "services").await?;
    let labels = |service: &core::Service| service.metadata.labels.clone().unwrap_or_default();
    let all: Vec<Labels> = services.iter().map(labels).collect();
    let selected = services
        .iter()
        .zip(&all)
        .filter(|(_, labels)| selector.matches(labels));
    objects.services = selected
        .map(|(service, _)| Arc::new(convert::service(service)))
        .collect();
    let slices = list::<EndpointSlice>(connection, "endpointslices").await?;
    objects.slices = slices
        .into_iter()
        .filter_map(convert::slice)
        .map(Arc::new)
        .collect();
    Ok((objects, all))
}

/// Returns the labels of one page of pods and, if a service selector is set, of one page of
/// Services, whether selected or not.
pub(crate) async fn sample_labels(
    connection: &KubeClient,
    config: &DiscoveryConfig,
) -> Result<(Vec<Labels>, Vec<Labels>), DiscoveryFailure> {
    let pods = labels_page::<core::Pod>(connection, "pods").await?;
    let services = match config.service_selector {
        Some(_) => labels_page::<core::Service>(connection, "services").await?,
        None => Vec::new(),
    };
    Ok((pods, services))
}

/// Returns one page of the pods that have a label, which is given as `key=value`.
pub(crate) async fn pods_with_label(
    connection: &KubeClient,
    config: &DiscoveryConfig,
    label: &str,
) -> Result<Vec<Pod>, DiscoveryFailure> {
    let params = ListParams::default().labels(label).limit(PAGE_SIZE);
    let page = connection.api::<core::Pod>().list(&params).await;
    let pods = page.map_err(|error| failure("pods", &error))?.items;
    let convert = |pod| convert::pod(pod, &config.labels);
    Ok(pods.into_iter().map(convert).collect())
}

async fn labels_page<K>(
    connection: &KubeClient,
    resource: &str,
) -> Result<Vec<Labels>, DiscoveryFailure>
where
    K: Resource<Scope = NamespaceResourceScope> + Clone + DeserializeOwned + Debug,
    K::DynamicType: Default,
{
    let page = connection
        .api::<K>()
        .list(&ListParams::default().limit(PAGE_SIZE))
        .await;
    let page = page.map_err(|error| failure(resource, &error))?;
    Ok(page
        .items
        .into_iter()
        .map(|item| item.meta().labels.clone().unwrap_or_default())
        .collect())
}

async fn list<K>(connection: &KubeClient, resource: &str) -> Result<Vec<K>, DiscoveryFailure>
where
    K: Resource<Scope = NamespaceResourceScope> + Clone + DeserializeOwned + Debug,
    K::DynamicType: Default,
{
    let api = connection.api::<K>();
    let mut all = Vec::new();
    let mut params = ListParams::default().limit(PAGE_SIZE);
    for _ in 0..MAX_PAGES {
        let page = api
            .list(&params)
            .await
            .map_err(|error| failure(resource, &error))?;
        all.extend(page.items);
        match page.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => params.continue_token = Some(token),
            None => {
                let version = page.metadata.resource_version.unwrap_or_default();
                let watched = api
                    .watch(&WatchParams::default().timeout(1), &version)
                    .await;
                return watched
                    .map(|_| all)
                    .map_err(|error| failure(resource, &error));
            }
        }
    }
    Err(endless_list(resource))
}
