//! Block sizes of the registered workers by tenant and model. Updated when workers change, because
//! every query by hashes without a block size needs them.

use std::collections::BTreeMap;

use kvindex_engines::workers::WorkerDefinition;

/// Number of workers by tenant, model and block size; `None` for workers without one.
#[derive(Debug, Default)]
pub(super) struct BlockSizes {
    tenants: BTreeMap<String, BTreeMap<String, BTreeMap<Option<u32>, usize>>>,
}

impl BlockSizes {
    /// Adds a registered worker.
    pub(super) fn add(&mut self, worker: &WorkerDefinition) {
        let tenant = worker.spec.tenant.clone();
        let model = worker.spec.model.clone();
        let sizes = self
            .tenants
            .entry(tenant)
            .or_default()
            .entry(model)
            .or_default();
        *sizes.entry(worker.labelled_block_size()).or_default() += 1;
    }

    /// Returns the names of a tenant's models, in order.
    pub(super) fn models(&self, tenant: &str) -> impl Iterator<Item = &String> {
        self.tenants
            .get(tenant)
            .into_iter()
            .flat_map(BTreeMap::keys)
    }

    /// Removes a worker, and its tenant and model if it was their last one.
    pub(super) fn remove(&mut self, worker: &WorkerDefinition) {
        let tenant = &worker.spec.tenant;
        let model = &worker.spec.model;
        let size = worker.labelled_block_size();
        let Some(models) = self.tenants.get_mut(tenant) else {
            return;
        };
        let Some(sizes) = models.get_mut(model) else {
            return;
        };
        if let Some(count) = sizes.get_mut(&size) {
            *count -= 1;
            if *count == 0 {
                sizes.remove(&size);
            }
        }
        if sizes.is_empty() {
            models.remove(model);
        }
        if models.is_empty() {
            self.tenants.remove(tenant);
        }
    }

    /// Returns true if the tenant has a worker.
    pub(super) fn has_tenant(&self, tenant: &str) -> bool {
        self.tenants.contains_key(tenant)
    }

    /// Returns the distinct block sizes of a tenant's model; empty if it has no worker.
    pub(super) fn get(&self, tenant: &str, model: &str) -> Vec<Option<u32>> {
        let sizes = self
            .tenants
            .get(tenant)
            .and_then(|models| models.get(model));
        sizes
            .map(|sizes| sizes.keys().copied().collect())
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_engines::workers::{BLOCK_SIZE_LABEL, RawWorker};

    fn worker(id: &str, size: &str) -> WorkerDefinition {
        let labels = [(BLOCK_SIZE_LABEL.to_owned(), size.to_owned())];
        let raw = RawWorker {
            worker_id: id.into(),
            model: "m".into(),
            labels: labels.into_iter().filter(|_| !size.is_empty()).collect(),
            ..RawWorker::default()
        };
        raw.check(kvindex_core::command::GapPolicy::default())
            .unwrap()
    }

    #[test]
    fn block_size_is_listed_while_a_worker_uses_it() {
        let mut sizes = BlockSizes::default();
        let of = |sizes: &BlockSizes| sizes.get("default", "m");
        assert_eq!(of(&sizes), []);
        for worker in [
            worker("a", "16"),
            worker("b", "16"),
            worker("c", "32"),
            worker("d", ""),
        ] {
            sizes.add(&worker);
        }
        assert_eq!(of(&sizes), [None, Some(16), Some(32)]);
        assert_eq!(
            (sizes.get("default", "n"), sizes.get("other", "m")),
            (vec![], vec![])
        );
        sizes.remove(&worker("a", "16"));
        sizes.remove(&worker("c", "32"));
        assert_eq!(of(&sizes), [None, Some(16)]);
        sizes.remove(&worker("b", "16"));
        sizes.remove(&worker("d", ""));
        assert!(
            of(&sizes).is_empty() && !sizes.has_tenant("default"),
            "{sizes:?}"
        );
    }
}
