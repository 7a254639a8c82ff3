//! Keys for access control, and for limits on requests, concurrent calls and the index.

use kvindex_core::limits::{IndexLimits, MAX_PROMPT_TOKENS};
use std::path::PathBuf;
use std::thread::available_parallelism;
use std::time::Duration;

use super::ConfigError;
use super::forms::{ByteSize, Count, FilePath, Optional, OrZero, Switch, TIMEOUT, ValueSyntax};
use super::keys::{Key, Section, Shown, section};
use super::load::Reader;
use kvindex_net::Host;

/// Key whose default depends on the memory limit of the process.
pub(super) const INDEX_CAP: &str = "limits.max_index";
/// Key whose default depends on [`INDEX_CAP`].
pub(super) const WORKER_LIMIT: &str = "limits.max_workers";

const MAX_WORKERS: u64 = 65_536;

/// Minimum. In a smaller index the journal and empty tables would use most of the memory.
const MIN_INDEX_BYTES: u64 = 16 << 20;

/// Bytes of the maximum index size for each worker that may register.
const BYTES_PER_WORKER: usize = 64 << 10;

// The default of max_body fits four prompts of the maximum length as packed bytes, or one as JSON numbers.
section! {
    /// Limits on requests. Errors name the limit that was exceeded.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct ApiLimits {
        /// Maximum size of a request.
        pub body_bytes: usize = "limits.max_body", "64MiB", ByteSize(1024..=1 << 30);
        /// Maximum length of a prompt in tokens.
        pub prompt_tokens: usize = "limits.max_prompt_tokens", "4194304", Count(1..=MAX_PROMPT_TOKENS as u64);
        /// Maximum queries in one batch.
        pub batch: usize = "limits.max_batch", "256", Count(1..=65_536);
        /// Maximum candidates or labels in one query.
        pub candidates: usize = "limits.max_candidates", "4096", Count(1..=65_536);
        /// Maximum open match streams and watchers.
        pub streams: usize = "limits.max_streams", "1024", Count(1..=65_536);
        /// Changes buffered for a slow watcher before some are dropped.
        pub watch_buffer: usize = "limits.watch_buffer", "4096", Count(16..=1 << 20);
        /// Maximum registered workers. The default is higher if max_index is above 256 MiB: one worker for every
        /// 64 KiB.
        pub workers: usize = "limits.max_workers", "4096", Count(1..=MAX_WORKERS);
        /// Maximum memory of the index; above it blocks are evicted, 0 for no limit. Unless it is set, it is a
        /// quarter of the memory above 320 MiB: of the machine, or of the control group if that has less.
        pub index_bytes: usize = "limits.max_index", "0", OrZero(ByteSize(MIN_INDEX_BYTES..=1 << 44)), essential;
    }
}

/// The limits inside the index have no keys, because all replicas must use the same ones.
impl Section for IndexLimits {
    fn read(_: &Reader) -> Result<Self, ConfigError> {
        Ok(Self::default())
    }

    fn show(&self, _: &mut Shown) {}

    fn keys(_: &mut Vec<Key>) {}
}

section! {
    /// Access control, and limits on concurrent calls.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct AccessConfig {
        /// File with tokens and tenants, reloaded when it changes; without it every client may query, and clients on loopback
        /// may make changes.
        pub file: Option<PathBuf> = "access.file", "", Optional("", FilePath), essential;
        /// Without an access file, let other machines register and remove workers, publish events and change the cluster.
        pub remote_changes: bool = "access.remote_changes", "false", Switch;
        /// Without an access file, public DNS names by which browsers and clients on loopback may reach this node,
        /// separated by commas.
        pub hosts: Vec<String> = "access.hosts", "", HostNames;
        /// Serve /metrics without a token even if an access file is set.
        pub metrics_open: bool = "access.metrics_open", "false", Switch;
        /// Maximum queries running at the same time; 0 for one per core.
        pub running_queries: usize = "limits.max_running_queries", "0", Count(0..=1024);
        /// Timeout for receiving a request's body, or one message of an open stream.
        pub body_timeout: Duration = "limits.body_timeout", "30s", TIMEOUT;
        /// Maximum size of all request bodies in memory, and separately of all answers; one tenant gets at most half.
        /// The default is at least four times max_body.
        pub held_bytes: usize = "limits.max_held_bodies", "512MiB", ByteSize(1024..=1 << 44);
        /// Maximum calls that are not completely answered yet.
        pub open_calls: usize = "limits.max_open_calls", "4096", Count(1..=1 << 20);
    }
}

/// Host names, separated by commas. Parsed to lower case.
struct HostNames;

impl ValueSyntax<Vec<String>> for HostNames {
    const PLACEHOLDER: &'static str = "LIST";

    fn parse(&self, text: &str) -> Result<Vec<String>, String> {
        let name = |name: &str| match Host::parse(name) {
            Ok(_) => Ok(name.trim_end_matches('.').to_ascii_lowercase()),
            Err(_) => Err(format!("{name} must be a host name without a port, such as kvindex.example.com")),
        };
        text.split(',').map(str::trim).filter(|name| !name.is_empty()).map(name).collect()
    }

    fn print(&self, names: &Vec<String>) -> String {
        names.join(",")
    }
}

impl AccessConfig {
    /// All bodies together must have space for a request of the maximum size.
    pub(super) fn check(&mut self, body_bytes: usize, from: &Reader) -> Result<(), ConfigError> {
        const KEY: &str = "limits.max_held_bodies";
        if !from.is_set(KEY) {
            self.held_bytes = self.held_bytes.max(4 * body_bytes);
        }
        if self.held_bytes < body_bytes {
            return Err(from.invalid(
                KEY,
                &super::forms::size(self.held_bytes as u64),
                "must be at least limits.max_body",
            ));
        }
        Ok(())
    }

    /// Returns the number of threads that serve calls: one per concurrent query, but at least one per core. Each thread
    /// polls its sockets before it runs a query. One more thread would take over all sockets, and then wait for a core
    /// while queries run.
    #[must_use]
    pub fn threads(&self) -> usize {
        self.slots().max(cores())
    }

    /// Returns the maximum number of queries running at the same time on this machine.
    #[must_use]
    pub fn slots(&self) -> usize {
        if self.running_queries == 0 { cores() } else { self.running_queries }
    }
}

fn cores() -> usize {
    available_parallelism().map_or(1, usize::from)
}

impl ApiLimits {
    /// Raises the maximum number of workers with the maximum size of the index, unless it is set. Returns true if so.
    pub(super) fn derive_workers(&mut self, from: &Reader) -> bool {
        let workers = (self.index_bytes / BYTES_PER_WORKER).min(MAX_WORKERS as usize);
        let is_raised = workers > self.workers && !from.is_set(WORKER_LIMIT);
        if is_raised {
            self.workers = workers;
        }
        is_raised
    }

    /// Sets the maximum memory of the index, but at least [`MIN_INDEX_BYTES`].
    pub(super) fn cap_index(&mut self, bytes: u64) {
        self.index_bytes = usize::try_from(bytes.max(MIN_INDEX_BYTES)).unwrap_or(usize::MAX);
    }
}
