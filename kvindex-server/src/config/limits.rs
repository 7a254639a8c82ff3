//! Keys for access control, and for limits on requests, concurrent calls and the index.

use kvindex_core::limits::MAX_PROMPT_TOKENS;
use std::path::PathBuf;
use std::thread::available_parallelism;
use std::time::Duration;

use super::ConfigError;
use super::descriptors::open_file_limit;
use super::forms::{ByteSize, Count, FilePath, LIST, Optional, OrZero, Switch, ValueSyntax};
use super::keys::{Key, Section, Shown, section};
use super::load::Reader;
use crate::config::InvalidValue;
use kvindex_net::Host;

/// Key whose default depends on the memory limit of the process.
pub(super) const INDEX_CAP: &str = "limits.max_index";
/// Key whose default depends on [`INDEX_CAP`].
pub(super) const WORKER_LIMIT: &str = "limits.max_workers";

/// Lower bound of `held_bytes`, the memory limit for buffered requests and for buffered responses.
/// Large responses need this much memory, however small the requests are.
const MIN_HELD_BYTES: usize = 64 << 20;

const MAX_WORKERS: u64 = 65_536;

/// Minimum memory cap of the index. In a smaller index, fixed overhead (the change journal and
/// empty tables) would use most of the memory.
const MIN_INDEX_BYTES: u64 = 16 << 20;

/// Maximum memory of the journal of removals, which holds 4.2 million blocks. `explain` reads all of
/// them, and meanwhile holds up one shard's events at a time.
const MAX_JOURNAL_BYTES: usize = 64 << 20;
/// The journal takes at most this part of the index's memory cap.
const CAP_PER_JOURNAL: usize = 8;

/// Bytes of the index's memory cap per worker, from which the default worker limit is derived.
const BYTES_PER_WORKER: usize = 64 << 10;

// The default of max_body fits four prompts of the maximum length as packed bytes, or one as JSON
// numbers.
section! {
    /// Limits on requests. Errors name the limit that was exceeded.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct ApiLimits {
        /// Maximum size of a request. All requests in memory may take eight times as much, and so
        /// may all answers.
        pub body_bytes: usize = "limits.max_body", "64MiB", ByteSize(1024..=1 << 30);
        /// Maximum length of a prompt in tokens.
        pub prompt_tokens: usize => MAX_PROMPT_TOKENS;
        /// Maximum queries in one batch.
        pub batch: usize => 256;
        /// Maximum candidates or labels in one query.
        pub candidates: usize => 16_384;
        /// Maximum open `Watch` streams.
        pub streams: usize => 1024;
        /// Changes buffered for a slow watcher before some are dropped.
        pub watch_buffer: usize => 4096;
        /// The process's limit of open files, which [`DescriptorBudget`](super::DescriptorBudget)
        /// divides.
        pub open_files: usize => open_file_limit();
        /// Maximum registered workers. The default is higher if max_index is above 256 MiB: one
        /// worker for every 64 KiB.
        pub workers: usize = "limits.max_workers", "4096", Count(1..=MAX_WORKERS);
        /// Maximum memory of the index; above it blocks are evicted, 0 for no limit. Unless it is
        /// set, it is half of the memory above 320 MiB: of the machine, or of the control group if
        /// that has less. It is a quarter for a node with cluster.listen but without
        /// server.data_dir.
        pub index_bytes: usize = "limits.max_index", "0", OrZero(ByteSize(MIN_INDEX_BYTES..=1 << 44)), essential, derived;
    }
}

section! {
    /// Access control, and limits on concurrent calls.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct AccessConfig {
        /// File with tokens and tenants, reloaded when it changes; without it the node answers other
        /// machines only on probes and metrics.
        pub file: Option<PathBuf> = "access.file", "", Optional("", FilePath), essential;
        /// Without an access file, let other machines query and schedule. They can then find out
        /// which prompts are cached, so set it only on a trusted network.
        pub remote_queries: bool = "access.remote_queries", "false", Switch, essential;
        /// Without an access file, let other machines and users make all calls: also register and
        /// remove workers, publish events, read block hashes and change the cluster.
        pub remote_changes: bool = "access.remote_changes", "false", Switch;
        /// With an access file, serve /metrics without a token. The metrics name workers, models
        /// and tenants.
        pub open_metrics: bool = "access.open_metrics", "false", Switch;
        /// Without an access file, public DNS names by which browsers, clients on loopback and
        /// HTTP readers of block hashes may reach this node, separated by commas.
        pub hosts: Vec<String> = "access.hosts", "", HostNames;
        /// Number of threads that run queries. The concurrency limit has two turns for each.
        pub running_queries: usize => cores();
        /// Timeout for receiving a request's body.
        pub body_timeout: Duration => Duration::from_secs(30);
        /// Maximum size of all request bodies in memory, and separately of all answers; one tenant
        /// gets at most half.
        pub held_bytes: usize => 512 << 20;
        /// Maximum calls that are not completely answered yet.
        pub open_calls: usize => 4096;
    }
}

/// What other machines may do without a token. Each level includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RemoteAccess {
    /// No query and no change.
    Closed,
    /// Queries, lists and scheduling, except calls that return block hashes.
    Queries,
    /// Every call.
    All,
}

/// Host names, separated by commas. Parsed to lower case.
struct HostNames;

impl ValueSyntax<Vec<String>> for HostNames {
    const PLACEHOLDER: &'static str = LIST;

    fn parse(&self, text: &str) -> Result<Vec<String>, InvalidValue> {
        let name = |name: &str| match Host::parse(name) {
            Ok(_) => Ok(name.trim_end_matches('.').to_ascii_lowercase()),
            Err(_) => Err(InvalidValue(format!(
                "{name} must be a host name without a port, such as kvindex.example.com"
            ))),
        };
        text.split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty())
            .map(name)
            .collect()
    }

    fn print(&self, names: &Vec<String>) -> String {
        names.join(",")
    }
}

impl AccessConfig {
    /// Returns what other machines may do without a token.
    pub(crate) fn remote_access(&self) -> RemoteAccess {
        if self.file.is_some() {
            RemoteAccess::Closed
        } else if self.remote_changes {
            RemoteAccess::All
        } else if self.remote_queries {
            RemoteAccess::Queries
        } else {
            RemoteAccess::Closed
        }
    }

    /// Sets `held_bytes` so that several requests of the maximum size fit.
    pub(super) fn derive_held_bytes(&mut self, body_bytes: usize) {
        self.held_bytes = (8 * body_bytes).max(MIN_HELD_BYTES);
    }
}

pub(super) fn cores() -> usize {
    available_parallelism().map_or(1, usize::from)
}

impl ApiLimits {
    /// Returns the maximum memory of the journal from which `explain` knows removals.
    pub(crate) fn journal_bytes(&self) -> usize {
        match self.index_bytes {
            0 => MAX_JOURNAL_BYTES,
            cap => MAX_JOURNAL_BYTES.min(cap / CAP_PER_JOURNAL),
        }
    }

    /// Raises the worker limit in proportion to the index's memory cap, unless the limit is set
    /// explicitly. Returns true if it was raised.
    pub(super) fn derive_workers(&mut self, from: &Reader) -> bool {
        let workers = (self.index_bytes / BYTES_PER_WORKER).min(MAX_WORKERS as usize);
        let is_raised = workers > self.workers && !from.is_set(WORKER_LIMIT);
        if is_raised {
            self.workers = workers;
        }
        is_raised
    }

    /// Sets the index's memory cap to `bytes`, but to at least [`MIN_INDEX_BYTES`].
    pub(super) fn cap_index(&mut self, bytes: u64) {
        self.index_bytes = usize::try_from(bytes.max(MIN_INDEX_BYTES)).unwrap_or(usize::MAX);
    }
}
