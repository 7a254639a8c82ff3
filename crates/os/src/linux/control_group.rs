//! Finds the memory limit of this process in cgroups v1 or v2.

use std::fs;
use std::path::{Component, Path, PathBuf};

use crate::ControlGroupLimit;

/// cgroups v1 report a number near 2^63 if there is no limit.
const NO_LIMIT: u64 = 1 << 60;

/// Returns the lowest memory limit of this process's control group and its parents, or `None` if
/// they have none.
#[must_use]
pub fn control_group_limit() -> Option<ControlGroupLimit> {
    lowest_limit(Path::new("/"))
}

fn lowest_limit(root: &Path) -> Option<ControlGroupLimit> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let files = groups.lines().flat_map(|line| limit_files(root, line));
    let limit = |file: PathBuf| {
        let bytes = fs::read_to_string(&file).ok()?.trim().parse().ok()?;
        (bytes < NO_LIMIT).then_some(ControlGroupLimit { bytes, file })
    };
    files.filter_map(limit).min_by_key(|limit| limit.bytes)
}

/// Returns the files that may contain a limit, for a line of `/proc/self/cgroup`: `0::/path` for
/// v2, `4:memory:/path` for v1. In a container the path may be the host's and not exist there; the
/// limit is then found in the mounted group.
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
    use super::*;

    /// Returns the limit found in a file system with these files.
    fn limit(files: &[(&str, &str)]) -> Option<(u64, String)> {
        let root = tempfile::TempDir::with_prefix("kvindex test ").unwrap();
        for (file, text) in files {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let limit = lowest_limit(root.path())?;
        let file = limit.file.strip_prefix(root.path()).unwrap();
        Some((limit.bytes, file.display().to_string()))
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
