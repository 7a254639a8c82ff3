//! Checks that each external KV cache store that engines share has a name (`--shared-store`), and
//! that its engines have the same weights and KV format.

use kvindex_client::v1;
use kvindex_server::preflight::Finding;
use std::collections::BTreeMap;

use super::workers::{first_difference, named};

const CHECK: &str = "stores";

pub(super) fn check(listed: &v1::ListWorkersResponse) -> Vec<Finding> {
    let mut by_store: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for worker in &listed.workers {
        let Some(transfer) = &worker.transfer else {
            continue;
        };
        let is_its_pool =
            |pool: &v1::Pool| pool.tenant == worker.tenant && pool.model == worker.model;
        let has_store = transfer
            .connectors()
            .any(|connector| connector == v1::KvConnector::SharedStore);
        let needs_name =
            has_store && !worker.streams.is_empty() && !listed.pools.iter().any(is_its_pool);
        if needs_name || !transfer.shared_store.is_empty() {
            let store = (&worker.tenant, &worker.model, &transfer.shared_store);
            let engines = by_store.entry(store).or_default();
            engines.push((worker.worker_id.as_str(), transfer));
        }
    }
    let stores = by_store.into_iter();
    stores
        .filter_map(|((_, _, name), engines)| check_store(name, &engines))
        .collect()
}

/// Checks the engines of one model that use the store `name`, which is empty for an unnamed store.
fn check_store(name: &str, engines: &[(&str, &v1::WorkerTransfer)]) -> Option<Finding> {
    let [(first_id, first), others @ ..] = engines else {
        return None;
    };
    let all = named(&engines.iter().map(|(id, _)| *id).collect::<Vec<_>>());
    if name.is_empty() {
        if others.is_empty() {
            return None;
        }
        let what = format!(
            "{all} have a store without a name, so each is matched only with the blocks that it has written"
        );
        let next = "if they share one store, add `--shared-store NAME` to `kvindex register --replace` or `kvindex \
                    router`, or give their pods the label kvindex.io/shared-store; otherwise give each store its own name. \
                    For Mooncake, add a [[pools]] instead; LMCache's multi-process mode needs neither";
        return Some(Finding::warning(CHECK, what, next));
    }
    for (id, other) in others {
        if let Some(cause) = first_difference(first, other) {
            let what = format!(
                "store {name}: workers {first_id} and {id} are not matched with each other's blocks: {cause}"
            );
            let next = "this is right during a rollout; otherwise start the engines with the same settings";
            return Some(Finding::warning(CHECK, what, next));
        }
    }
    Some(Finding::ok(CHECK, format!("store {name} is used by {all}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_server::preflight::CheckStatus;

    /// Returns the findings about engines that offload KV blocks to files. Each item of `engines`
    /// is (store name, KV cache type).
    fn findings(engines: &[(&str, &str)]) -> Vec<Finding> {
        let worker = |(number, (name, cache_type)): (usize, &(&str, &str))| v1::Worker {
            worker_id: format!("w{number}"),
            streams: vec![v1::WorkerStream::default()],
            transfer: Some(v1::WorkerTransfer {
                connectors: vec![v1::KvConnector::SharedStore.into()],
                shared_store: (*name).into(),
                identity: [("kv_cache_type".into(), (*cache_type).into())].into(),
                ..v1::WorkerTransfer::default()
            }),
            ..v1::Worker::default()
        };
        check(&v1::ListWorkersResponse {
            workers: engines.iter().enumerate().map(worker).collect(),
            ..v1::ListWorkersResponse::default()
        })
    }

    #[test]
    fn unnamed_shared_store_causes_a_warning() {
        assert!(findings(&[("", "auto")]).is_empty());
        let unnamed = format!("{:?}", findings(&[("", "auto"), ("", "auto")]));
        assert!(unnamed.contains("--shared-store NAME"), "{unnamed}");
        let unequal = format!("{:?}", findings(&[("nfs", "auto"), ("nfs", "fp8")]));
        assert!(unequal.contains("kv_cache_type is"), "{unequal}");
        for second in ["nfs", "other"] {
            let all = findings(&[("nfs", "auto"), (second, "auto")]);
            assert!(all.iter().all(|finding| finding.verdict == CheckStatus::Ok));
        }
    }
}
