//! Exports and imports the node's state in parts, for the snapshots of shards.

use bytes::Bytes;
use kvindex_core::{Import, SnapshotError, WorkerId};
use parking_lot::RwLockWriteGuard;

use super::Node;
use super::registry::KnownWorker;

impl Node {
    /// Returns exports of the index, each for a few of `workers`. Each one is created when the iterator reaches it.
    /// Meanwhile changes of the index wait, queries do not.
    pub(crate) fn shares(
        &self,
        workers: Vec<WorkerId>,
        piece_entries: usize,
    ) -> impl Iterator<Item = Vec<u8>> + Send + '_ {
        let mut left = workers.into_iter().peekable();
        std::iter::from_fn(move || {
            left.peek()?;
            Some(self.look(|index| {
                let reader = index.reader();
                let (mut some, mut entries) = (Vec::new(), 0);
                while entries < piece_entries
                    && let Some(worker) = left.next()
                {
                    entries += reader.entries_of(&worker);
                    some.push(worker);
                }
                reader.export(&some)
            }))
        })
    }

    /// Replaces the workers of a shard and their blocks: removes the workers in `before`, adds `workers` and imports
    /// `parts`.
    pub(crate) fn take_shares(
        &self,
        before: &[WorkerId],
        workers: Vec<KnownWorker>,
        shares: &[Bytes],
    ) -> Result<(), String> {
        let gone = before.iter().filter(|id| !workers.iter().any(|known| known.definition.spec.id == **id));
        for worker in gone {
            self.remove_worker(worker);
        }
        for share in shares {
            self.take_share(share).map_err(|error| error.to_string())?;
        }
        let replaced: Vec<KnownWorker> = {
            let mut registry = self.registry.write();
            workers.into_iter().filter_map(|worker| registry.insert(worker)).collect()
        };
        replaced.iter().for_each(|known| self.drop_unused_stats(known));
        Ok(())
    }

    fn take_share(&self, share: &[u8]) -> Result<(), SnapshotError> {
        let mut import = Import::read(share)?;
        let _changes = self.lock_changes();
        let mut index = self.index.write();
        while !index.import_step(&mut import)? {
            RwLockWriteGuard::bump(&mut index);
        }
        Ok(())
    }

    /// Removes all workers and their blocks.
    pub(crate) fn forget_all(&self) -> Result<(), String> {
        let all = self.known_workers().into_iter().map(|worker| worker.definition.spec.id);
        self.take_shares(&all.collect::<Vec<_>>(), Vec::new(), &[])
    }
}
