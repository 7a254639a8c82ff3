//! Exports and imports the node's state in parts, for the snapshots of shards.

use bytes::Bytes;
use kvindex_core::WorkerId;

use super::registry::RegisteredWorker;
use super::{Node, in_place};

impl Node {
    /// Returns exports of the index, each with the workers that it holds: up to `part_entries` entries, but at least
    /// one worker. Each one is created when the iterator reaches it.
    /// Meanwhile changes of their shards wait, queries do not.
    pub(crate) fn export_parts(
        &self,
        workers: Vec<WorkerId>,
        part_entries: usize,
    ) -> impl Iterator<Item = (Vec<WorkerId>, Vec<u8>)> + Send + '_ {
        let mut left = workers.into_iter().peekable();
        std::iter::from_fn(move || {
            left.peek()?;
            Some(in_place(|| {
                let index = self.index.load();
                let (mut part_workers, mut entries) = (Vec::new(), 0);
                while let Some(worker) = left.next_if(|worker| {
                    entries += 1 + index.worker_streams(worker).map_or(0, |known| known.entries());
                    part_workers.is_empty() || entries <= part_entries
                }) {
                    part_workers.push(worker);
                }
                let bytes = index.export(&part_workers);
                (part_workers, bytes)
            }))
        })
    }

    /// Replaces the workers of a shard and their blocks: removes the workers in `before`, adds `workers` and imports
    /// `parts`.
    pub(crate) fn import_parts(
        &self,
        before: &[WorkerId],
        workers: Vec<RegisteredWorker>,
        parts: &[Bytes],
    ) -> Result<(), String> {
        let gone = before.iter().filter(|id| !workers.iter().any(|known| known.definition.spec.id == **id));
        for worker in gone {
            self.remove_worker(worker);
        }
        for part in parts {
            self.index.load().import(part).map_err(|error| error.to_string())?;
        }
        for worker in &workers {
            self.count_hits_of(worker);
            let spec = &worker.definition.spec;
            if let Some(hits) = self.hits.get(&spec.tenant, &spec.model) {
                hits.reset_worker(&spec.id);
            }
        }
        let replaced: Vec<RegisteredWorker> = {
            let mut registry = self.registry.write();
            workers.into_iter().filter_map(|worker| registry.insert(worker)).collect()
        };
        self.registry_changed.notify_one();
        replaced.iter().for_each(|known| self.drop_unused_stats(known));
        Ok(())
    }

    /// Removes all workers and their blocks.
    pub(crate) fn remove_all_workers(&self) -> Result<(), String> {
        let all = self.registered_workers().into_iter().map(|worker| worker.definition.spec.id);
        self.import_parts(&all.collect::<Vec<_>>(), Vec::new(), &[])
    }
}
