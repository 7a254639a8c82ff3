//! Snapshot file of a single node: loaded at start, written at intervals and at shutdown.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;

use super::{LoadError, Node, StoreError};
use crate::config::{Config, SnapshotConfig};

/// Creates the snapshot's folder and checks that it is writable, so that a wrong path is noticed at the start.
fn prepare_folder(path: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(path.parent().unwrap_or(path))?;
    let mut probe = OsString::from(path);
    probe.push(".probe");
    std::fs::write(&probe, [])?;
    std::fs::remove_file(&probe)
}

/// Loads the snapshot. If it is damaged, renames the file and starts with an empty index, which the engines' events
/// fill again.
pub(crate) fn restore(node: &Node, snapshot: &SnapshotConfig, config: &Config) -> Result<(), LoadError> {
    let path = snapshot.path.as_path();
    prepare_folder(path).map_err(|source| LoadError::Unwritable { path: path.to_owned(), source })?;
    match node.load_snapshot(path, config.index) {
        Ok(true) => {
            let stats = node.stats();
            tracing::info!(
                path = %path.display(),
                workers = stats.workers,
                entries = stats.entries,
                "snapshot loaded"
            );
            // The snapshot may have been written with a higher cap.
            node.enforce_cap();
            Ok(())
        }
        Ok(false) => Ok(()),
        Err(error @ LoadError::Damaged { .. }) => {
            let aside = rename_damaged(path);
            tracing::error!(%error, aside = %aside.display(), "snapshot is damaged; starting with an empty index");
            Ok(())
        }
        Err(error) => Err(error),
    }
}

fn rename_damaged(path: &Path) -> PathBuf {
    let mut aside = OsString::from(path);
    aside.push(".damaged");
    let aside = PathBuf::from(aside);
    if let Err(error) = std::fs::rename(path, &aside) {
        tracing::warn!(%error, "cannot rename the damaged snapshot");
    }
    aside
}

/// Writes snapshots at the configured interval until `stopping` is true. Finishes a snapshot that it has begun.
pub(crate) async fn write_periodically(
    node: Arc<Node>,
    mut config: watch::Receiver<Config>,
    mut stopping: watch::Receiver<bool>,
) {
    let mut last = Instant::now();
    loop {
        let snapshot = config.borrow_and_update().snapshot.clone();
        let due = async {
            match snapshot.as_ref().and_then(|snapshot| snapshot.interval) {
                // Counted from the last snapshot, because the configuration may change more often than the interval
                // elapses.
                Some(interval) => tokio::time::sleep_until(last + interval).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = due => last = Instant::now(),
            Ok(()) = config.changed() => continue,
            _ = stopping.wait_for(|stop| *stop) => return,
        }
        if let Some(snapshot) = snapshot
            && let Err(error) = store(Arc::clone(&node), snapshot).await
        {
            tracing::error!(%error, "snapshot failed; retrying at the next interval");
        }
    }
}

/// Writes a snapshot now.
pub(crate) async fn store(node: Arc<Node>, snapshot: SnapshotConfig) -> Result<(), StoreError> {
    let path = snapshot.path.clone();
    let written = tokio::task::spawn_blocking(move || {
        let stored = node.store_snapshot(&snapshot.path);
        node.metrics().snapshot_written(stored.is_ok());
        stored
    });
    let written = written.await.unwrap_or_else(|error| {
        Err(StoreError { path: path.clone(), source: std::io::Error::other(error) })
    })?;
    tracing::info!(path = %path.display(), bytes = written, "snapshot written");
    Ok(())
}
