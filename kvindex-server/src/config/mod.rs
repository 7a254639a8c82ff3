//! Configuration: checked values with typed units. Other modules read no configuration from files,
//! variables or flags.
//!
//! The file has sections. `key` in `[section]` is `--section-key` on the command line and
//! `KVINDEX_SECTION_KEY` in the environment. The names of `[server]` and `[limits]` are left out:
//! `listen` in `[server]` is `--listen`.
//!
//! Every key is a field of a struct in this module, defined once with `keys::section`.

mod cluster;
mod descriptors;
mod dialects;
mod discovery;
mod forms;
mod ingest;
mod keys;
mod limits;
mod live;
mod load;
mod memory;
mod pools;
mod server;
mod tls;
mod toml_file;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use kvindex_core::limits::IndexLimits;
use kvindex_engines::EngineAddress;

pub use cluster::{ClusterConfig, DEFAULT_SHARDS, MAX_SHARDS, OpenPeerPort};
pub use descriptors::DescriptorBudget;
pub use dialects::{Dialects, DialectsConfig, L3Source};
use forms::{Count, FilePath, Listen, ModelAddresses, Optional, Time};
pub use forms::{InvalidValue, parse_duration, parse_size};
pub use ingest::IngestConfig;
pub use keys::{Flags, Key};
use keys::{Section, Shown, section};
use kvindex_engines::workers::{RawWorker, WorkerDefinition};
use kvindex_kubernetes::DiscoveryConfig;
pub(crate) use limits::RemoteAccess;
pub use limits::{AccessConfig, ApiLimits};
pub use live::{ConfigChanges, LiveConfig};
use load::Reader;
pub use load::read_config_file;
pub use memory::{MemoryLimit, PlannedMemory};
pub use pools::PoolConfig;
pub(crate) use pools::{HASH_PLACEHOLDER, KeyTemplates, MASTER_PORT, PoolKeyForm, PoolKeys};
pub use server::{LogConfig, LogFormat, NetConfig};
pub use tls::{PeerTlsConfig, PublicTlsConfig, TlsConfig};
pub use toml_file::TomlError;
pub(crate) use toml_file::parse_toml;

section! {
    /// A checked configuration.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Config {
        /// Address and port to listen on; port 0 lets the system choose.
        pub listen: SocketAddr = "server.listen", "127.0.0.1:9590", Listen(9590), essential;
        /// Format and filter of logs.
        pub log: LogConfig;
        /// Maximum time that open calls may take to finish at shutdown.
        pub drain: Duration = "server.drain", "10s", Time(0..=3_600_000), live;
        /// Most cores that the node sizes its threads and its concurrency limit for; 0 for all that
        /// it may use. Set it if the node shares a large machine without a CPU limit.
        pub max_cores: usize = "server.max_cores", "0", Count(0..=1 << 16);
        /// File with the API key of the engines (their --api-key), for the node's own calls to
        /// them. Changes of the file apply within seconds.
        pub engine_key_file: Option<PathBuf> = "server.engine_key_file", "", Optional("", FilePath);
        /// Services that render requests for Tokenize in place of a model's engines, such as
        /// llama=render:8000, separated by commas. They get the engines' API key.
        pub render_services: BTreeMap<String, EngineAddress> = "server.render_services", "", ModelAddresses;
        /// Receiving events from engines.
        pub ingest: IngestConfig;
        /// Limits on requests.
        pub limits: ApiLimits;
        /// Access control, and limits on concurrent calls.
        pub access: AccessConfig;
        /// APIs of other indexers.
        pub dialects: DialectsConfig;
        /// Limits on the index. All replicas must use the same ones.
        pub index: IndexLimits => IndexLimits::default().with_journal_removals(usize::MAX);
        /// Cluster membership and storage.
        pub cluster: ClusterConfig;
        /// Metrics listener, connections and status page.
        pub net: NetConfig;
        /// TLS.
        pub tls: TlsConfig;
        /// Discovery of engines in Kubernetes.
        pub discovery: DiscoveryConfig;
        /// Static workers.
        pub workers: Vec<WorkerDefinition>;
        /// Stores that engines share.
        pub pools: Vec<PoolConfig>;
    }
}

impl Config {
    /// Reads all values, and checks those that depend on others.
    fn checked(from: &Reader) -> Result<Self, ConfigError> {
        let mut config = Self::read(from)?;
        config.access.derive_held_bytes(config.limits.body_bytes);
        if config.max_cores != 0 {
            let cores = limits::cores().min(config.max_cores);
            config.access.running_queries = cores;
            config.ingest.threads = ingest::threads_for(cores);
        }
        config.cluster.check(&config, from)?;
        if config.workers.len() > config.limits.workers {
            let reason = format!("limits.max_workers is {}", config.limits.workers);
            return Err(from.invalid(
                "workers",
                &format!("{} workers", config.workers.len()),
                &reason,
            ));
        }
        Ok(config)
    }

    /// Returns the default configuration.
    ///
    /// # Panics
    /// Never: a test checks that the defaults are valid.
    #[must_use]
    pub fn defaults() -> Self {
        Self::default()
    }
}

/// Static workers, which are defined only in the file and have no keys.
impl Section for Vec<WorkerDefinition> {
    fn read(from: &Reader) -> Result<Self, ConfigError> {
        let gap_policy = IngestConfig::read(from)?.gap_policy;
        let mut seen = BTreeSet::new();
        let define = |(i, worker): (usize, &RawWorker)| {
            let definition = worker.clone().check(gap_policy).map_err(|error| {
                let key = format!("workers[{i}].{}", error.field);
                from.invalid(
                    &key,
                    &format!("worker {:?}", worker.worker_id),
                    &error.message,
                )
            })?;
            let id = &definition.spec.id;
            if !seen.insert(id.clone()) {
                return Err(from.invalid(
                    &format!("workers[{i}].worker_id"),
                    id.as_str(),
                    "is defined twice",
                ));
            }
            Ok(definition)
        };
        from.workers.iter().enumerate().map(define).collect()
    }

    fn show(&self, _: &mut Shown) {}

    fn keys(_: &mut Vec<Key>) {}
}

/// A configuration that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file that cannot be read.
    #[error("cannot read {path}: {source}")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// Invalid TOML, or an invalid definition of a worker.
    #[error("{file}: {error}")]
    Malformed {
        /// The file.
        file: String,
        /// The parse error.
        error: TomlError,
    },
    /// An unknown key, or a key in the wrong section.
    #[error(
        "{key} ({origin}): unknown key{}",
        nearest.map_or_else(String::new, |key| format!("; did you mean {} in [{}]?", key.key(), key.section()))
    )]
    Unknown {
        /// The key as written, with its section.
        key: String,
        /// The file.
        origin: String,
        /// The most similar key, if any is similar.
        nearest: Option<&'static Key>,
    },
    /// A section that users may expect, but whose settings belong elsewhere.
    #[error("{section} ({origin}): unknown section; {remedy}")]
    Misplaced {
        /// The section as written.
        section: String,
        /// The file.
        origin: String,
        /// Where its settings belong.
        remedy: &'static str,
    },
    /// A value that is not accepted.
    #[error("{key} = {value} ({origin}): {reason}")]
    Invalid {
        /// The key, such as `limits.max_workers` or `workers[2].endpoint`.
        key: String,
        /// The value as written.
        value: String,
        /// Where the value was set.
        origin: String,
        /// Description of the accepted values.
        reason: String,
    },
}

/// One key with its value in effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// Section and name, such as `limits.max_workers`.
    pub key: &'static str,
    /// Value in TOML syntax.
    pub value: String,
    /// Where the value was set: `default`, a file, a variable or a flag.
    pub origin: String,
}

impl Setting {
    const DEFAULT_ORIGIN: &str = "default";

    /// Returns true if the value is neither set nor derived from others.
    #[must_use]
    pub fn is_default(&self) -> bool {
        self.origin == Self::DEFAULT_ORIGIN
    }
}

/// A configuration with the origin of every value.
#[derive(Debug)]
pub struct LoadedConfig {
    /// The checked configuration.
    pub config: Config,
    /// Unknown environment variables with kvindex's prefix, which are probably misspelled.
    pub unknown_variables: Vec<String>,
    /// Every key with its value and origin, in order.
    pub settings: Vec<Setting>,
}

#[cfg(test)]
mod config_test;
