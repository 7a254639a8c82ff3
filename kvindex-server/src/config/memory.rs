//! Finds the memory that this process may use: that of the machine, or its limit in cgroups v1 or v2. The defaults of
//! `limits.max_index` and `the ingest budget` follow from it.

use std::fs;
use std::path::{Component, Path, PathBuf};

use super::ClusterConfig;
use super::forms::size;

/// Memory used by everything that does not grow with the index: process, log store, connections.
const BASE_BYTES: u64 = 320 << 20;
/// Peak memory beyond [`BASE_BYTES`], as a multiple of the index size. `docs/sizing.md` measures 1.5 while snapshots are
/// written and read.
const PEAK_FACTOR: u64 = 2;
/// Like [`PEAK_FACTOR`], for a node that keeps its log and its snapshots in memory. Together they take up to twice the
/// index.
const PEAK_FACTOR_IN_MEMORY: u64 = 4;

/// Divisor of the memory limit that gives the default size of the event backlog.
const BACKLOG_DIVISOR: u64 = 8;

/// cgroups v1 report a number near 2^63 if there is no limit.
const NO_LIMIT: u64 = 1 << 60;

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
    pub fn of_this_process() -> Self {
        Self::lowest(physical_memory(), Self::of_control_group(Path::new("/")))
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

    fn of_control_group(root: &Path) -> Option<Self> {
        let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
        let files = groups.lines().flat_map(|line| limit_files(root, line));
        let limit = |file: PathBuf| {
            let bytes = fs::read_to_string(&file).ok()?.trim().parse().ok()?;
            (bytes < NO_LIMIT).then_some(Self {
                bytes,
                file: Some(file),
            })
        };
        files.filter_map(limit).min_by_key(|limit| limit.bytes)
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

/// Returns a node's peak memory as a multiple of its index. A node with neither peers nor a data directory keeps no
/// snapshots, because nothing would read them.
fn peak_factor(cluster: &ClusterConfig) -> u64 {
    if cluster.listen.is_some() && cluster.data_dir.is_none() {
        PEAK_FACTOR_IN_MEMORY
    } else {
        PEAK_FACTOR
    }
}

/// Returns the memory of the machine in bytes.
fn physical_memory() -> u64 {
    let info = rustix::system::sysinfo();
    // The types of the fields differ between systems.
    #[allow(clippy::unnecessary_cast)]
    (info.totalram as u64).saturating_mul(u64::from(info.mem_unit))
}

/// Returns the files that may contain a limit, for a line of `/proc/self/cgroup`: `0::/path` for v2, `4:memory:/path`
/// for v1. In a container the path may be the host's and not exist there; the limit is then found in the mounted group.
fn limit_files(root: &Path, line: &str) -> Vec<PathBuf> {
    let mut parts = line.splitn(3, ':').skip(1);
    let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else {
        return Vec::new();
    };
    let (mount, names): (_, &[&str]) = match controllers {
        "" => (root.join("sys/fs/cgroup"), &["memory.max", "memory.high"]),
        some if some.split(',').any(|name| name == "memory") => (
            root.join("sys/fs/cgroup/memory"),
            &["memory.limit_in_bytes"],
        ),
        _ => return Vec::new(),
    };
    let mut folder = mount;
    let mut folders = vec![folder.clone()];
    for component in Path::new(path).components() {
        if let Component::Normal(name) = component {
            folder.push(name);
            folders.push(folder.clone());
        }
    }
    folders
        .iter()
        .flat_map(|folder| names.iter().map(|name| folder.join(name)))
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use figment::Jail;

    /// Returns the limit found in a file system with these files.
    #[allow(clippy::result_large_err)]
    fn limit(files: &[(&str, &str)]) -> Option<(u64, String)> {
        let mut found = None;
        Jail::expect_with(|jail| {
            for (file, text) in files {
                fs::create_dir_all(jail.directory().join(file).parent().unwrap()).unwrap();
                fs::write(jail.directory().join(file), text).unwrap();
            }
            let limit = MemoryLimit::of_control_group(jail.directory());
            found = limit.map(|limit| {
                let file = limit
                    .file
                    .as_ref()
                    .unwrap()
                    .strip_prefix(jail.directory())
                    .unwrap();
                (limit.bytes, file.display().to_string())
            });
            Ok(())
        });
        found
    }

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

    #[test]
    fn v2_uses_the_lowest_limit_of_group_and_parents() {
        let pod = "sys/fs/cgroup/kubepods/pod1/memory.max";
        let own = ("proc/self/cgroup", "0::/kubepods/pod1/c1\n");
        let c1 = "sys/fs/cgroup/kubepods/pod1/c1/memory.max";
        assert_eq!(
            limit(&[own, (pod, "2000\n"), (c1, "3000\n")]),
            Some((2000, pod.into()))
        );
        assert_eq!(
            limit(&[own, (pod, "max\n"), (c1, "3000\n")]),
            Some((3000, c1.into()))
        );
        assert_eq!(limit(&[own, (pod, "max\n"), (c1, "max\n")]), None);
        let high = "sys/fs/cgroup/kubepods/pod1/c1/memory.high";
        assert_eq!(
            limit(&[own, (c1, "3000\n"), (high, "2500\n")]),
            Some((2500, high.into()))
        );
    }

    #[test]
    fn v2_reads_the_root_group_in_a_container() {
        let max = "sys/fs/cgroup/memory.max";
        assert_eq!(
            limit(&[("proc/self/cgroup", "0::/\n"), (max, "536870912\n")]),
            Some((536_870_912, max.into()))
        );
        assert_eq!(
            limit(&[("proc/self/cgroup", "0::/../..\n"), (max, "7\n")]),
            Some((7, max.into()))
        );
    }

    #[test]
    fn v1_reads_the_mounted_and_the_host_path() {
        let groups = (
            "proc/self/cgroup",
            "5:cpu,cpuacct:/a\n4:memory:/docker/abc\n0::/\n",
        );
        let mounted = "sys/fs/cgroup/memory/memory.limit_in_bytes";
        let own = "sys/fs/cgroup/memory/docker/abc/memory.limit_in_bytes";
        assert_eq!(
            limit(&[groups, (mounted, "4096\n")]),
            Some((4096, mounted.into()))
        );
        let none = "9223372036854771712\n";
        assert_eq!(
            limit(&[groups, (mounted, none), (own, "8192\n")]),
            Some((8192, own.into()))
        );
        assert_eq!(limit(&[groups, (mounted, none)]), None);
    }

    #[test]
    fn missing_or_invalid_groups_mean_no_limit() {
        assert_eq!(limit(&[]), None);
        let max = ("sys/fs/cgroup/memory.max", "12x");
        assert_eq!(
            limit(&[("proc/self/cgroup", "0\nnonsense\n0::/\n"), max]),
            None
        );
    }
}
