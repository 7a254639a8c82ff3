//! Cache of encoded worker descriptions. The answer to a query describes every worker of the
//! queried model. These descriptions make up most of its bytes, and are the same in the next
//! answer.

use std::collections::HashMap;
use std::sync::Arc;

use kvindex_core::WorkerSpec;
use parking_lot::{RwLock, RwLockReadGuard};
use prost::Message;

use super::answer::description;

/// Encoded descriptions, keyed by the memory address of the `WorkerSpec`. Each entry keeps its spec
/// alive, so that the address is not reused.
#[derive(Debug, Default)]
pub(crate) struct DescriptionCache(RwLock<CachedDescriptions>);

#[derive(Debug, Default)]
struct CachedDescriptions {
    workers: HashMap<usize, (Arc<WorkerSpec>, Vec<u8>), foldhash::fast::FixedState>,
    /// Cache size at which the entries of removed workers are pruned.
    limit: usize,
}

impl DescriptionCache {
    /// Returns a function that appends a worker's description: an encoded `WorkerMatch` with only
    /// the fields that do not depend on the query.
    pub(super) fn writer(&self) -> impl FnMut(&Arc<WorkerSpec>, &mut Vec<u8>) {
        let mut cache = self.0.read();
        move |worker, out| {
            if let Some((_, encoded)) = cache.workers.get(&Arc::as_ptr(worker).addr()) {
                return out.extend_from_slice(encoded);
            }
            let encoded = description(worker).encode_to_vec();
            out.extend_from_slice(&encoded);
            RwLockReadGuard::unlocked(&mut cache, || self.insert(worker, encoded));
        }
    }

    fn insert(&self, worker: &Arc<WorkerSpec>, encoded: Vec<u8>) {
        let mut cache = self.0.write();
        if cache.workers.len() >= cache.limit {
            cache
                .workers
                .retain(|_, (worker, _)| Arc::strong_count(worker) > 1);
            cache.limit = 2 * cache.workers.len() + 64;
        }
        cache
            .workers
            .insert(Arc::as_ptr(worker).addr(), (Arc::clone(worker), encoded));
    }
}
