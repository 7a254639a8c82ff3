//! Determines how much memory this process may use: the machine's memory, or its limit in cgroups
//! v1 or v2. The defaults of `limits.max_index` and the ingest budget are derived from it.

use std::path::PathBuf;

use super::ClusterConfig;
use super::forms::size;

/// Memory that does not grow with the fleet: process, log store, connections.
const BASE_BYTES: u64 = 320 << 20;
/// Memory to plan as a multiple of the index size, for snapshots, bursts of events and the
/// allocator's overhead. See `docs/operate/sizing.md`.
const PEAK_FACTOR: u64 = 2;
/// Like [`PEAK_FACTOR`], for a node that keeps its log and its snapshots in memory. Together they
/// take up to twice the index.
const PEAK_FACTOR_IN_MEMORY: u64 = 4;

/// Memory to plan for an entry of the index, in bytes; see `docs/operate/sizing.md`.
const BYTES_PER_ENTRY: u64 = 30;
/// Memory to plan for an event stream: its sockets, its buffers and its engine's metrics.
const BYTES_PER_STREAM: u64 = 256 << 10;

/// The memory that the sizing guide plans for a fleet, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlannedMemory {
    /// Memory for the index itself.
    pub index_bytes: u64,
    /// Memory limit for a node that has a data directory or no peers.
    pub limit_bytes: u64,
}

impl PlannedMemory {
    /// Returns the memory for a fleet with this many event streams and index entries.
    #[must_use]
    pub fn for_fleet(streams: u64, entries: u64) -> Self {
        let index_bytes = entries.saturating_mul(BYTES_PER_ENTRY);
        let limit_bytes = BASE_BYTES
            .saturating_add(streams.saturating_mul(BYTES_PER_STREAM))
            .saturating_add(index_bytes.saturating_mul(PEAK_FACTOR));
        Self {
            index_bytes,
            limit_bytes,
        }
    }
}

/// The memory limit divided by this number is the default maximum size of the event backlog:
/// batches that are received but not yet applied.
const BACKLOG_DIVISOR: u64 = 8;

/// The memory that a process may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemoryLimit {
    /// Size in bytes.
    pub bytes: u64,
    /// The control group's file that contains the limit; `None` if it is the physical memory.
    pub file: Option<PathBuf>,
}

impl MemoryLimit {
    /// Returns the lowest limit that applies to this process.
    #[must_use]
    pub fn for_current_process() -> Self {
        let control_group = kvindex_os::control_group_limit().map(|limit| Self {
            bytes: limit.bytes,
            file: Some(limit.file),
        });
        Self::lowest(kvindex_os::physical_memory(), control_group)
    }

    /// Returns the name of the limit's source, for messages.
    #[must_use]
    pub fn source(&self) -> String {
        self.file.as_ref().map_or_else(
            || "the physical memory".into(),
            |file| file.display().to_string(),
        )
    }

    fn lowest(physical: u64, control_group: Option<Self>) -> Self {
        control_group
            .filter(|limit| limit.bytes <= physical)
            .unwrap_or(Self {
                bytes: physical,
                file: None,
            })
    }

    /// Returns the maximum index size for this limit.
    pub(super) fn index_bytes(&self, cluster: &ClusterConfig) -> u64 {
        self.bytes.saturating_sub(BASE_BYTES) / peak_factor(cluster)
    }

    /// Returns the maximum size of the event backlog for this limit.
    pub(super) fn backlog_bytes(&self) -> u64 {
        self.bytes / BACKLOG_DIVISOR
    }

    /// Returns the origin of the index's maximum size, as shown in printed configurations.
    pub(super) fn index_origin(&self, cluster: &ClusterConfig) -> String {
        let factor = peak_factor(cluster);
        let base = size(BASE_BYTES);
        format!(
            "1/{factor} of the memory above {base}; {} is {}",
            self.source(),
            size(self.bytes)
        )
    }
}

/// Returns a node's peak memory as a multiple of its index. A node with neither peers nor a data
/// directory keeps no snapshots, because nothing would read them.
fn peak_factor(cluster: &ClusterConfig) -> u64 {
    if cluster.listen.is_some() && cluster.data_dir.is_none() {
        PEAK_FACTOR_IN_MEMORY
    } else {
        PEAK_FACTOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_share_reserves_memory_for_the_process() {
        let index_mib = |settings: &str| {
            let cluster = crate::config::Config::from_toml(settings).unwrap().cluster;
            [256, 512, 2048, 16_384].map(|mib: u64| {
                let limit = MemoryLimit {
                    bytes: mib << 20,
                    file: None,
                };
                limit.index_bytes(&cluster) >> 20
            })
        };
        let peers = "cluster.listen = '127.0.0.1:9591'\n";
        let disk = "server.data_dir = 'data'\n";
        assert_eq!(index_mib(peers), [0, 48, 432, 4016]);
        for settings in ["", disk, &format!("{peers}{disk}")] {
            assert_eq!(index_mib(settings), [0, 96, 864, 8032], "{settings}");
        }
    }

    #[test]
    fn physical_memory_applies_unless_the_control_group_has_less() {
        let group = |bytes| MemoryLimit {
            bytes,
            file: Some("memory.max".into()),
        };
        let physical = MemoryLimit {
            bytes: 8,
            file: None,
        };
        assert_eq!(MemoryLimit::lowest(8, None), physical);
        assert_eq!(MemoryLimit::lowest(8, Some(group(9))), physical);
        assert_eq!(MemoryLimit::lowest(8, Some(group(7))), group(7));
    }
}
