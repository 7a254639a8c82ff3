//! A node's identity, stored as `node.json` in its data directory and replaced atomically. A directory without this
//! file belongs to a new node.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use kvindex_core::replication::{ClusterId, NodeId, NodeIdentity, replace_file};

use super::directory::KnownNode;

const FILE: &str = "node.json";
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
        "{path} is not a node's identity: {reason}. Set server.data_dir to this node's own directory, or to an \
         empty one to let the node join with a new id"
    )]
    Malformed {
        /// Path of the identity file.
        path: PathBuf,
        /// What is malformed.
        reason: String,
    },
    /// The directory contains a log, but no identity file.
    #[error(
        "{path} holds a log, but no {FILE} with the node's identity: restore the file, or empty the directory to let \
         the node join with a new id"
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
}

/// A node's identity and the state of its bootstrap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRecord {
    /// Cluster, node id and number of shards.
    pub identity: NodeIdentity,
    /// The founding nodes, while this node bootstraps the cluster; otherwise empty.
    pub founders: BTreeMap<NodeId, KnownNode>,
}

/// Reads the identity; returns `None` for a new directory. `shards` is the configured number of shards, if any.
pub(crate) fn load(
    directory: &Path,
    shards: Option<u16>,
) -> Result<Option<NodeRecord>, IdentityError> {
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
    let found: serde_json::Value =
        serde_json::from_slice(&text).map_err(|error| malformed(error.to_string()))?;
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
    if let Some(configured) = shards.filter(|shards| *shards != stored.shards) {
        return Err(IdentityError::Shards {
            path,
            stored: stored.shards,
            configured,
        });
    }
    let identity = NodeIdentity {
        cluster: ClusterId(cluster),
        node: NodeId(stored.node),
        shards: stored.shards,
    };
    let founders = stored
        .founders
        .into_iter()
        .map(|(id, node)| (NodeId(id), node))
        .collect();
    Ok(Some(NodeRecord { identity, founders }))
}

/// Writes the identity. It is durable when this returns.
pub(crate) fn store(directory: &Path, record: &NodeRecord) -> Result<(), IdentityError> {
    let path = directory.join(FILE);
    let NodeIdentity {
        cluster,
        node,
        shards,
    } = record.identity;
    let founders = record
        .founders
        .iter()
        .map(|(id, node)| (id.0, node.clone()))
        .collect();
    let stored = IdentityFile {
        version: VERSION,
        cluster: cluster.to_string(),
        node: node.0,
        shards,
        founders,
    };
    let write = || {
        fs::create_dir_all(directory)?;
        let mut text = serde_json::to_vec_pretty(&stored)?;
        text.push(b'\n');
        replace_file(&path, |file| file.write_all(&text))
    };
    write().map_err(|source| IdentityError::Unusable {
        path: path.clone(),
        source,
    })
}
