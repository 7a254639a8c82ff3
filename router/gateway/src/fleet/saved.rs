//! Keeps the list of workers in a file, so that a router can restart while no node answers.
//!
//! The file consists of [`HEADER`], the XXH3 hash of the rest in 8 little-endian bytes, and a
//! [`SavedWorkers`] in protobuf. It is replaced by a rename, so a reader sees the old list or the
//! new one.
//!
//! A saved list has no maximum age, like the list of a running router.

use kvindex_client::v1;
use prost::Message;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use super::{Fleet, FleetSnapshot};

/// Names the format and its version.
const HEADER: &[u8] = b"kvindex engines 1\n";
/// Owner-only permissions, because the list decides where prompts and credentials are sent.
const FILE_MODE: u32 = 0o600;

/// The persisted worker list. It includes the list's version, so that a restarted process can still
/// detect an outdated list from a node.
#[derive(Clone, PartialEq, Message)]
pub(super) struct SavedWorkers {
    /// The cluster that the list came from, and the log position of each of its shards.
    #[prost(message, optional, tag = "1")]
    pub(super) version: Option<v1::ListVersion>,
    #[prost(message, repeated, tag = "2")]
    pub(super) listed: Vec<v1::Worker>,
    #[prost(message, repeated, tag = "3")]
    pub(super) lost: Vec<v1::Worker>,
}

/// Detects whether the list must be saved again. Comparing the workers would not work, because
/// their block counts change every second.
#[derive(Debug)]
pub(super) struct ListRevision {
    pub(super) engines: Arc<FleetSnapshot>,
    pub(super) cluster_id: Option<String>,
    pub(super) lost_workers: usize,
}

impl PartialEq for ListRevision {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.engines, &other.engines)
            && self.cluster_id == other.cluster_id
            && self.lost_workers == other.lost_workers
    }
}

/// The file that stores a fleet's last list. Errors are logged, and never keep a router from
/// serving.
#[derive(Debug)]
pub(crate) struct EnginesFile {
    path: PathBuf,
    fleet: Arc<Fleet>,
    /// The revision last written, or the one at startup before the first write.
    saved: ListRevision,
}

impl EnginesFile {
    /// Loads the saved list into `fleet`, if the file exists. Call it before the fleet's first
    /// refresh.
    pub(crate) async fn restore(path: PathBuf, fleet: Arc<Fleet>) -> Self {
        let source = path.clone();
        match on_own_thread(move || decode(&fs::read(source)?)).await {
            Ok(workers) => {
                fleet.restore_workers(workers).await;
                let engines = fleet.all().len();
                tracing::info!(path = %path.display(), engines, "read the saved engines; using them until a node answers");
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read the saved engines; waiting for a node");
            }
        }
        let saved = fleet.list_revision();
        Self { path, fleet, saved }
    }

    /// Saves the list after each refresh that changed it. Never returns.
    pub(crate) async fn save_loop(mut self, refreshed: Arc<Notify>) {
        let mut was_ok = true;
        loop {
            refreshed.notified().await;
            let result = self.save_if_changed().await;
            let path = self.path.display();
            match &result {
                Err(error) if was_ok => {
                    tracing::warn!(%path, %error, "cannot save the engines; check that the directory exists and is writable");
                }
                Ok(()) if !was_ok => tracing::info!(%path, "saved the engines again"),
                _ => {}
            }
            was_ok = result.is_ok();
        }
    }

    async fn save_if_changed(&mut self) -> io::Result<()> {
        let revision = self.fleet.list_revision();
        if revision == self.saved {
            return Ok(());
        }
        let workers = self.fleet.saved_workers();
        let path = self.path.clone();
        on_own_thread(move || replace(&path, &encode(&workers))).await?;
        self.saved = revision;
        Ok(())
    }
}

async fn on_own_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

fn encode(workers: &SavedWorkers) -> Vec<u8> {
    let message = workers.encode_to_vec();
    let checksum = xxh3_64(&message).to_le_bytes();
    [HEADER, checksum.as_slice(), message.as_slice()].concat()
}

fn decode(file: &[u8]) -> io::Result<SavedWorkers> {
    let Some(rest) = file.strip_prefix(HEADER) else {
        return Err(io::Error::other(
            "the file is no list of engines of this version",
        ));
    };
    match rest.split_first_chunk::<8>() {
        Some((checksum, message)) if u64::from_le_bytes(*checksum) == xxh3_64(message) => {
            SavedWorkers::decode(message).map_err(io::Error::other)
        }
        _ => Err(io::Error::other("the file is damaged")),
    }
}

fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    // Use a random temporary name, because replicas may share the file.
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(format!(".{:016x}.tmp", fastrand::u64(..)));
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(FILE_MODE)
        .open(&temporary)?;
    let replaced = file
        .write_all(content)
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&temporary, path));
    if replaced.is_err() {
        // Ignore a failed cleanup, so that the original error is reported.
        let _ = fs::remove_file(&temporary);
    }
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workers() -> SavedWorkers {
        let worker = |id: &str| v1::Worker {
            worker_id: id.into(),
            ..v1::Worker::default()
        };
        SavedWorkers {
            version: Some(v1::ListVersion {
                cluster_id: "c".into(),
                ..v1::ListVersion::default()
            }),
            listed: vec![worker("a")],
            lost: vec![worker("b")],
        }
    }

    #[test]
    fn format_is_unchanged() {
        let message = b"\x0a\x03\x0a\x01c\x12\x03\x0a\x01a\x1a\x03\x0a\x01b";
        let mut golden = b"kvindex engines 1\n".to_vec();
        golden.extend(xxh3_64(message).to_le_bytes());
        golden.extend(message);
        assert_eq!(encode(&workers()), golden);
        assert_eq!(decode(&golden).unwrap(), workers());
    }

    #[test]
    fn each_cut_and_each_changed_byte_is_detected() {
        let file = encode(&workers());
        for position in 0..file.len() {
            assert!(decode(&file[..position]).is_err(), "cut at {position}");
            let mut changed = file.clone();
            changed[position] ^= 1;
            assert!(decode(&changed).is_err(), "changed at {position}");
        }
    }
}
