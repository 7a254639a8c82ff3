//! Finds workers by the names that an operator has at hand: an id, an address, or a pod's name.

use kvindex_client::{CallError, Client, v1};
use kvindex_engines::EngineAddress;

use crate::{failure, printable};

/// The workers that the caller may see.
pub(crate) struct WorkerNames(Vec<v1::Worker>);

impl WorkerNames {
    /// Lists the workers. A token without the right `read` sees none, so its names count as ids.
    pub(crate) async fn read(client: &Client, server: &str) -> anyhow::Result<Self> {
        match client.list_workers(v1::ListWorkersRequest::default()).await {
            Ok(listed) => Ok(Self(listed.workers)),
            Err(CallError::Refused { .. }) => Ok(Self(Vec::new())),
            Err(error) => Err(failure::from_call(server, error)),
        }
    }

    /// Returns the id `name` if a worker has it, or else the ids of all workers at that address or
    /// in that pod.
    pub(crate) fn ids(&self, name: &str) -> Vec<String> {
        if self.0.iter().any(|worker| worker.worker_id == name) {
            return vec![name.to_owned()];
        }
        let address = EngineAddress::parse_base_url(name).ok();
        let authority = address.as_ref().map_or(name, |address| &address.authority);
        let named = self.0.iter().filter(|worker| {
            worker.address.as_deref() == Some(authority) || is_in_pod(worker, name)
        });
        named.map(|worker| worker.worker_id.clone()).collect()
    }

    /// Returns the id of the one worker that has this name. Returns an unknown name unchanged, so
    /// that the node reports it.
    pub(crate) fn only_id(&self, name: &str) -> anyhow::Result<String> {
        match &self.ids(name)[..] {
            [] => Ok(name.to_owned()),
            [id] => Ok(id.clone()),
            ids => Err(failure::usage(format!(
                "{name:?} names several workers; give one of their IDs: {}",
                printable::name(&ids.join(", "))
            ))),
        }
    }
}

/// Returns true for `NAME`, `NAMESPACE/NAME`, and `pod/NAME` as kubectl prints it.
fn is_in_pod(worker: &v1::Worker, name: &str) -> bool {
    worker
        .pod
        .as_ref()
        .is_some_and(|pod| match name.split_once('/') {
            Some((scope, name)) => name == pod.name && (scope == pod.namespace || scope == "pod"),
            None => name == pod.name,
        })
}

/// Converts the values of `--worker` to the candidates of a query. An unknown name stays, and
/// selects no worker.
pub(crate) async fn candidates(
    client: &Client,
    server: &str,
    names: &[String],
) -> anyhow::Result<Vec<String>> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let workers = WorkerNames::read(client, server).await?;
    let mut candidates = Vec::new();
    for name in names {
        match workers.ids(name) {
            ids if ids.is_empty() => candidates.push(name.clone()),
            ids => candidates.extend(ids),
        }
    }
    Ok(candidates)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(id: &str, address: &str, pod: &str) -> v1::Worker {
        let (namespace, name) = pod.split_once('/').unwrap();
        v1::Worker {
            worker_id: id.into(),
            address: Some(address.into()),
            pod: Some(v1::Pod {
                namespace: namespace.into(),
                name: name.into(),
                ..v1::Pod::default()
            }),
            ..v1::Worker::default()
        }
    }

    #[test]
    fn worker_is_found_by_id_address_or_pod() {
        let workers = WorkerNames(vec![
            worker("a", "10.0.0.1:8000", "ai/llama-0"),
            worker("leader", "10.0.0.2:8000", "ai/qwen-0"),
            worker("follower", "10.0.0.2:8000", "ai/a"),
            worker("b", "10.0.0.3:8000", "test/qwen-0"),
        ]);
        for (name, id) in [
            ("a", "a"),
            ("10.0.0.1:8000", "a"),
            ("http://10.0.0.1:8000/v1", "a"),
            ("llama-0", "a"),
            ("pod/llama-0", "a"),
            ("test/qwen-0", "b"),
            ("unknown", "unknown"),
        ] {
            assert_eq!(workers.only_id(name).unwrap(), id, "{name}");
        }
        for (name, ids) in [
            ("10.0.0.2:8000", "leader, follower"),
            ("qwen-0", "leader, b"),
        ] {
            let error = workers.only_id(name).unwrap_err().to_string();
            assert!(error.contains(ids), "{error}");
        }
    }
}
