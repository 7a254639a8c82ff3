//! Stops a shard's state at a position, and replaces it there by a snapshot of the same position.

use tokio::sync::MutexGuard;

use super::{Applied, ShardSnapshot, Snapshots};

/// Value of the limit while entries are applied as usual.
pub(super) const NO_LIMIT: u64 = u64::MAX;

/// Guard: while it is alive, the shard applies entries only up to a limit.
#[derive(Debug)]
pub(crate) struct ApplyPause<'a> {
    snapshots: &'a Snapshots,
    _one_pause: MutexGuard<'a, ()>,
}

impl Snapshots {
    /// Locks the state to apply the entry at `index`. Waits while a pause excludes that entry.
    pub(crate) async fn lock_for_entry(&self, index: u64) -> MutexGuard<'_, Applied> {
        loop {
            let applied = self.lock_for_apply().await;
            if index <= *self.apply_limit.borrow() {
                return applied;
            }
            drop(applied);
            let mut limit = self.apply_limit.subscribe();
            // The sender lives as long as `self`.
            let _ = limit.wait_for(|limit| index <= *limit).await;
        }
    }

    /// Stops applying entries until the guard is dropped.
    pub(crate) async fn pause_apply(&self) -> ApplyPause<'_> {
        let one_pause = self.pause_lock.lock().await;
        let applied = self.applied.lock().await;
        let index = applied.meta.last_log_id.map_or(0, |at| at.index);
        self.apply_limit.send_replace(index);
        ApplyPause {
            snapshots: self,
            _one_pause: one_pause,
        }
    }
}

impl ApplyPause<'_> {
    /// Returns the index of the last entry that may be applied.
    pub(crate) fn index(&self) -> u64 {
        *self.snapshots.apply_limit.borrow()
    }

    /// Lets the shard apply its entries up to `index`.
    pub(crate) fn apply_up_to(&self, index: u64) {
        self.snapshots.apply_limit.send_replace(index);
    }

    /// Returns true if the shard has applied all entries that it may.
    pub(crate) async fn is_at_limit(&self) -> bool {
        let applied = self.snapshots.applied.lock().await.meta.last_log_id;
        applied.is_some_and(|at| at.index >= self.index())
    }

    /// Replaces the whole state and the stored snapshot by a verified snapshot of the position that the shard has
    /// reached. After an error, only some workers may be replaced.
    pub(crate) async fn replace_state(&self, snapshot: ShardSnapshot) -> Result<(), String> {
        let snapshots = self.snapshots;
        // A running build holds the old state, and must not be stored after this snapshot.
        let _no_build = snapshots.build_lock.lock().await;
        let mut applied = snapshots.applied.lock().await;
        if applied.meta.last_log_id != snapshot.meta.last_log_id {
            return Err("this node has passed the position of the received snapshot".into());
        }
        snapshots
            .import_after(None, &mut applied, &snapshot.meta, &*snapshot.snapshot)
            .await
            .map_err(|error| format!("cannot import the received snapshot: {error}"))?;
        drop(applied);
        snapshots
            .commit(snapshot)
            .await
            .map_err(|error| format!("cannot store the received snapshot: {error}"))
    }
}

impl Drop for ApplyPause<'_> {
    fn drop(&mut self) {
        self.snapshots.apply_limit.send_replace(NO_LIMIT);
    }
}
