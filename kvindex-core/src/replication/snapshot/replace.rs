//! Pauses a shard at a log position, and replaces its state with a snapshot taken at the same
//! position.

use tokio::sync::MutexGuard;

use super::{Applied, ShardSnapshot, Snapshots};

/// Value of `apply_limit` while the shard is not paused.
pub(super) const NO_LIMIT: u64 = u64::MAX;

/// A received snapshot did not replace the shard's state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ReplaceError(String);

/// Guard that prevents the shard from applying entries beyond a limit until it is dropped.
#[derive(Debug)]
pub(crate) struct ApplyPause<'a> {
    snapshots: &'a Snapshots,
    _one_pause: MutexGuard<'a, ()>,
}

impl Snapshots {
    /// Locks the state to apply the entry at `index`. Waits while `index` is above the apply limit.
    pub(crate) async fn lock_for_entry(&self, index: u64) -> MutexGuard<'_, Applied> {
        loop {
            let applied = self.lock_for_apply().await;
            if index <= *self.apply_limit.borrow() {
                return applied;
            }
            drop(applied);
            let mut limit = self.apply_limit.subscribe();
            // The wait cannot fail, because the sender lives as long as `self`.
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

    /// Returns true if the shard has applied all entries up to the limit.
    pub(crate) async fn is_at_limit(&self) -> bool {
        let applied = self.snapshots.applied.lock().await.meta.last_log_id;
        applied.is_some_and(|at| at.index >= self.index())
    }

    /// Replaces the shard's whole state and its stored snapshot with a verified snapshot taken at
    /// the shard's current log position. After an error, the state may be replaced for only some of
    /// the shard's workers.
    pub(crate) async fn replace_state(&self, snapshot: ShardSnapshot) -> Result<(), ReplaceError> {
        let snapshots = self.snapshots;
        // Wait for any snapshot that is still being built. That snapshot contains the old state, so
        // it must not be stored after the received one.
        let _no_build = snapshots.build_lock.lock().await;
        let mut applied = snapshots.applied.lock().await;
        if applied.meta.last_log_id != snapshot.meta.last_log_id {
            return Err(ReplaceError(
                "this node has passed the position of the received snapshot".into(),
            ));
        }
        snapshots
            .import_after(None, &mut applied, &snapshot.meta, &*snapshot.snapshot)
            .await
            .map_err(|error| {
                ReplaceError(format!("cannot import the received snapshot: {error}"))
            })?;
        drop(applied);
        snapshots
            .commit(snapshot)
            .await
            .map_err(|error| ReplaceError(format!("cannot store the received snapshot: {error}")))
    }
}

impl Drop for ApplyPause<'_> {
    fn drop(&mut self) {
        self.snapshots.apply_limit.send_replace(NO_LIMIT);
    }
}
