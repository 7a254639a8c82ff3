//! A node's identity, stored as `node.json` in its data directory and replaced atomically. A
//! directory without this file belongs to a new node.
//!
//! In every version the file is a JSON object whose field `checksum` covers the other fields, so
//! that a damaged file is not taken for that of another node, cluster or version.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use kvindex_core::internal::replication::{create_folder, replace_file};
use kvindex_core::replication::{ClusterId, NodeId, NodeIdentity};

use kvindex_state::KnownNode;

pub(super) const FILE: &str = "node.json";
const CHECKSUM_FIELD: &str = "checksum";
const VERSION: u32 = 1;

/// Reason why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file or directory cannot be read or written.
    #[error(
        "cannot use {path}: {source}; set server.data_dir to a directory that the node can read and write"
    )]
    Unusable {
        /// Path of the file or directory.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The identity file is malformed.
    #[error(
        "{path} is damaged, or is not a node's identity: {reason}. Restore the file, or set server.data_dir to an \
         empty directory: the node then gets the data from its cluster or, as a single node, starts empty"
    )]
    Malformed {
        /// Path of the identity file.
        path: PathBuf,
        /// What is malformed.
        reason: String,
    },
    /// The directory contains a log, but no identity file.
    #[error(
        "{path} holds a log, but no {FILE} with the node's identity: restore the file, or empty the directory: the \
         node then gets the data from its cluster or, as a single node, starts empty"
    )]
    Missing {
        /// Path of the directory.
        path: PathBuf,
    },
    /// The identity file was written by a newer version.
    #[error("{path} is of version {found}, this program reads up to {VERSION}: upgrade this node")]
    Newer {
        /// Path of the identity file.
        path: PathBuf,
        /// Version of the file.
        found: u32,
    },
    /// A recovery started to modify the directory, but did not finish.
    #[error(
        "the recovery of {path} is not finished: run `kvindex cluster recover --data-dir {path}` again"
    )]
    Recovering {
        /// Path of the directory.
        path: PathBuf,
    },
    /// The configured number of shards differs from the cluster's.
    #[error(
        "{path}: the cluster has {stored} shards, but cluster.shards is {configured}: set it to {stored}, because a \
         cluster's shard count never changes"
    )]
    Shards {
        /// Path of the identity file.
        path: PathBuf,
        /// Number of shards of the cluster.
        stored: u16,
        /// Configured number of shards.
        configured: u16,
    },
}

/// Content of the identity file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct IdentityFile {
    version: u32,
    cluster: String,
    node: u64,
    shards: u16,
    /// The founding nodes, while this node bootstraps the cluster; otherwise empty.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    founders: BTreeMap<u64, KnownNode>,
    log: LogPhase,
}

/// State of the log in the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum LogPhase {
    /// The log may not exist yet. The node has not used its id, so a missing log does not mean data
    /// loss.
    Awaited,
    Created,
    /// A recovery is modifying the log, which may no longer match the cluster id.
    Recovering,
}

impl IdentityFile {
    fn new(identity: NodeIdentity) -> Self {
        Self {
            version: VERSION,
            cluster: identity.cluster.to_string(),
            node: identity.node.0,
            shards: identity.shards,
            founders: BTreeMap::new(),
            log: LogPhase::Created,
        }
    }

    fn from_record(record: &NodeRecord) -> Self {
        let founders = record.founders.iter();
        Self {
            founders: founders.map(|(id, node)| (id.0, node.clone())).collect(),
            ..Self::new(record.identity)
        }
    }
}

/// A node's identity and the state of its bootstrap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRecord {
    /// Cluster, node id and number of shards.
    pub identity: NodeIdentity,
    /// The founding nodes, while this node bootstraps the cluster; otherwise empty.
    pub founders: BTreeMap<NodeId, KnownNode>,
}

/// Reads the identity; returns `None` for a new directory. `shards` is the configured number of
/// shards, if any.
pub(crate) fn load(
    directory: &Path,
    shards: Option<u16>,
) -> Result<Option<NodeRecord>, IdentityError> {
    let Some((identity, stored)) = read(directory)? else {
        return Ok(None);
    };
    if stored.log == LogPhase::Recovering {
        return Err(IdentityError::Recovering {
            path: directory.to_owned(),
        });
    }
    if let Some(configured) = shards.filter(|shards| *shards != stored.shards) {
        return Err(IdentityError::Shards {
            path: directory.join(FILE),
            stored: stored.shards,
            configured,
        });
    }
    let founders = stored
        .founders
        .into_iter()
        .map(|(id, node)| (NodeId(id), node))
        .collect();
    Ok(Some(NodeRecord { identity, founders }))
}

/// Like [`load`], but also reads the identity of a directory whose recovery was interrupted.
pub(crate) fn load_for_recovery(directory: &Path) -> Result<Option<NodeIdentity>, IdentityError> {
    Ok(read(directory)?.map(|(identity, _)| identity))
}

fn read(directory: &Path) -> Result<Option<(NodeIdentity, IdentityFile)>, IdentityError> {
    let path = directory.join(FILE);
    let text = match fs::read(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(IdentityError::Unusable { path, source }),
    };
    let malformed = |reason: String| IdentityError::Malformed {
        path: path.clone(),
        reason,
    };
    let mut found: serde_json::Value =
        serde_json::from_slice(&text).map_err(|error| malformed(error.to_string()))?;
    let stored_checksum = found
        .as_object_mut()
        .and_then(|fields| fields.remove(CHECKSUM_FIELD));
    if stored_checksum != Some(checksum(&found).into()) {
        return Err(malformed("wrong checksum".into()));
    }
    let version = found
        .get("version")
        .and_then(serde_json::Value::as_u64)
        .unwrap_or(0) as u32;
    if version > VERSION {
        return Err(IdentityError::Newer {
            path,
            found: version,
        });
    }
    let stored: IdentityFile =
        serde_json::from_value(found).map_err(|error| malformed(error.to_string()))?;
    let cluster = u128::from_str_radix(&stored.cluster, 16)
        .map_err(|error| malformed(format!("cluster: {error}")))?;
    if stored.shards == 0 || stored.node == 0 {
        return Err(malformed("node and shards must not be 0".into()));
    }
    let identity = NodeIdentity {
        cluster: ClusterId(cluster),
        node: NodeId(stored.node),
        shards: stored.shards,
    };
    Ok(Some((identity, stored)))
}

/// Returns XXH3-64 of the fields as compact JSON with sorted keys, so that the file's layout does
/// not matter.
fn checksum(fields: &serde_json::Value) -> String {
    let mut sorted = fields.clone();
    sorted.sort_all_objects();
    let text = sorted.to_string();
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(text.as_bytes()))
}

/// Writes the identity of a node that has a log. It is durable when this returns.
pub(crate) fn store(directory: &Path, record: &NodeRecord) -> Result<(), IdentityError> {
    write(directory, &IdentityFile::from_record(record))
}

/// Like [`store`], for a node that still has to create its log, and then calls [`confirm_log`].
pub(super) fn store_without_log(
    directory: &Path,
    record: &NodeRecord,
) -> Result<(), IdentityError> {
    let mut stored = IdentityFile::from_record(record);
    stored.log = LogPhase::Awaited;
    write(directory, &stored)
}

/// Returns true between [`store_without_log`] and [`confirm_log`].
pub(super) fn awaits_log(directory: &Path) -> bool {
    matches!(read(directory), Ok(Some((_, stored))) if stored.log == LogPhase::Awaited)
}

/// Records that the Raft log exists. From now on, a missing log means that the data directory is
/// damaged.
pub(super) fn confirm_log(directory: &Path) -> Result<(), IdentityError> {
    match read(directory)? {
        Some((_, mut stored)) if stored.log == LogPhase::Awaited => {
            stored.log = LogPhase::Created;
            write(directory, &stored)
        }
        _ => Ok(()),
    }
}

/// Writes the identity with a recovery marker, which makes [`load`] fail until the next [`store`].
pub(crate) fn store_recovering(
    directory: &Path,
    identity: NodeIdentity,
) -> Result<(), IdentityError> {
    let mut stored = IdentityFile::new(identity);
    stored.log = LogPhase::Recovering;
    write(directory, &stored)
}

fn write(directory: &Path, stored: &IdentityFile) -> Result<(), IdentityError> {
    let path = directory.join(FILE);
    let write = || {
        create_folder(directory)?;
        let mut fields = serde_json::to_value(stored)?;
        fields[CHECKSUM_FIELD] = checksum(&fields).into();
        let mut text = serde_json::to_vec_pretty(&fields)?;
        text.push(b'\n');
        replace_file(&path, |file| file.write_all(&text))
    };
    write().map_err(|source| IdentityError::Unusable {
        path: path.clone(),
        source,
    })
}
