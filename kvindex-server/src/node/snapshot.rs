//! The snapshot file of a single node: exports of the index, for a few workers each, and the registered workers.
//!
//! Layout: 8 bytes of magic, which include the version; sections, each preceded by its length as little-endian `u64`;
//! XXH3-64 of all preceding bytes as little-endian `u64`. The last section is the list of registered workers as JSON.
//! The others are written by [`KvIndex::export`](kvindex_core::KvIndex::export).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvindex_core::limits::IndexLimits;
use kvindex_core::replication::replace_file;
use kvindex_core::{Command, KvIndex};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::Node;
use super::registry::{RegisteredWorker, Registry};
use crate::config::DEFAULT_SHARDS;

const MAGIC: [u8; 8] = *b"KVXNODE\x01";

/// Approximate number of (block, owner) entries in a section. Changes of the index wait while a section is exported,
/// for about 10 ms.
const SECTION_ENTRIES: usize = 200_000;

/// A snapshot that could not be written.
#[derive(Debug, thiserror::Error)]
#[error("cannot write snapshot {path}: {source}")]
pub struct StoreError {
    /// Path of the file.
    pub path: PathBuf,
    /// Error of the operating system.
    pub source: io::Error,
}

/// A snapshot that could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file cannot be read.
    #[error("cannot read snapshot {path}: {source}")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The file's folder cannot be created or written.
    #[error(
        "cannot write snapshots to {path}: {source}; set server.snapshot_path to a file in a writable folder"
    )]
    Unwritable {
        /// The file.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The file is not a snapshot, or it is damaged.
    #[error("snapshot {path} is damaged: {reason}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Cause.
        reason: String,
    },
}

impl Node {
    /// Writes a snapshot to a temporary file, which then replaces the old one, and returns its length in bytes. Queries
    /// continue meanwhile, and events are applied between two sections: the blocks of each worker are consistent, those
    /// of different workers may be of different times.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written. The old file is kept then.
    pub fn store_snapshot(&self, path: &Path) -> Result<u64, StoreError> {
        replace_file(path, |file| self.write_snapshot(file))
            .map_err(|source| StoreError { path: path.into(), source })
    }

    fn write_snapshot(&self, to: &mut File) -> io::Result<u64> {
        let mut file = ChecksumWriter { file: to, sum: Xxh3::new(), written: 0 };
        file.write(&MAGIC)?;
        let workers = self.registered_workers().into_iter().map(|known| known.definition.spec.id);
        for (_, section) in self.export_parts(workers.collect(), SECTION_ENTRIES) {
            file.write_section(&section)?;
        }
        // Written last: on loading, exported workers whose registration differs from this list are dropped.
        file.write_section(&serde_json::to_vec(&self.registered_workers())?)?;
        let sum = file.sum.digest();
        file.write(&sum.to_le_bytes())?;
        Ok(file.written)
    }

    /// Loads the snapshot in `path`; returns false if the file does not exist. Only for a node that has not started.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or is damaged. The node is unchanged then.
    pub fn load_snapshot(&self, path: &Path, limits: IndexLimits) -> Result<bool, LoadError> {
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(source) => return Err(LoadError::Unreadable { path: path.into(), source }),
        };
        let damaged = |reason| LoadError::Damaged { path: path.into(), reason };
        let (workers, index) = decode(&bytes, limits).map_err(damaged)?;
        self.index.store(Arc::new(index));
        *self.registry.write() = Registry::new(workers);
        self.registered_workers().iter().for_each(|worker| self.count_hits_of(worker));
        Ok(true)
    }
}

/// A file with the checksum and length of the written bytes.
struct ChecksumWriter<'a> {
    file: &'a mut File,
    sum: Xxh3,
    written: u64,
}

impl ChecksumWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.sum.update(bytes);
        self.written += bytes.len() as u64;
        self.file.write_all(bytes)
    }

    fn write_section(&mut self, section: &[u8]) -> io::Result<()> {
        self.write(&(section.len() as u64).to_le_bytes())?;
        self.write(section)
    }
}

fn decode(bytes: &[u8], limits: IndexLimits) -> Result<(Vec<RegisteredWorker>, KvIndex), String> {
    let (body, sum) = bytes.split_last_chunk::<8>().ok_or("the file is too short")?;
    let mut rest = body.strip_prefix(&MAGIC).ok_or("not a kvindex snapshot of version 1")?;
    if xxh3_64(body) != u64::from_le_bytes(*sum) {
        return Err("checksum mismatch".into());
    }
    let mut sections = Vec::new();
    while let Some((len, after)) = rest.split_first_chunk::<8>() {
        let len = usize::try_from(u64::from_le_bytes(*len)).ok().filter(|len| *len <= after.len());
        let (section, after) = after.split_at(len.ok_or("a section is truncated")?);
        sections.push(section);
        rest = after;
    }
    let workers = sections.pop().ok_or("the list of workers is missing")?;
    let workers: Vec<RegisteredWorker> =
        serde_json::from_slice(workers).map_err(|error| format!("invalid list of workers: {error}"))?;
    let index = KvIndex::with_shards(DEFAULT_SHARDS, limits);
    for section in sections {
        index.import(section).map_err(|error| error.to_string())?;
    }
    reconcile_workers(&index, &workers);
    Ok((workers, index))
}

/// Makes the workers of the index equal to the list. They may differ if workers changed while the file was written.
fn reconcile_workers(index: &KvIndex, workers: &[RegisteredWorker]) {
    let listed: BTreeMap<_, _> =
        workers.iter().map(|known| (&known.definition.spec.id, known.registration)).collect();
    let others = index.workers().into_iter().map(|it| it.worker.id.clone());
    let others: Vec<_> = others.filter(|id| listed.get(id).copied() != index.registration(id)).collect();
    for worker in others {
        index.apply(&Command::Unregister { worker });
    }
    for known in workers {
        index.apply(&Command::Register(Box::new(known.definition.spec.clone()), known.registration));
    }
}
