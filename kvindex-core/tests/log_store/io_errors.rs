//! Each file operation of the segment log and the snapshots fails in turn. The error must be
//! reported, and a power loss right after it must lose nothing that was acknowledged.
//!
//! A child process runs [`STEPS`] under two shims: `failing_io.c` injects the error, and
//! `powerloss.c` discards all unflushed writes at the end.

use bytes::Bytes;
use kvindex_core::internal::replication::log_store::{LogBackend, LogChange, SegmentBackend};
use kvindex_core::internal::replication::{FileSnapshotStore, SnapshotStore};
use kvindex_core::replication::ShardId;
use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;
use std::process::Command;

use crate::crash::{compile_shim, preload, print_line};

const SHARD: ShardId = ShardId(0);
/// Lines of the child: a step has succeeded, a step has failed, and the power may go.
const ACKNOWLEDGED: &str = "acknowledged";
const REPORTED: &str = "reported";
const END: &str = "end";
/// Index of the entry that fills a segment.
const LARGE_ENTRY: u8 = 1;

#[derive(Debug, Clone, Copy)]
enum Step {
    Append(u8),
    /// Stores a snapshot of the entries up to this index.
    Snapshot(u8),
    /// Removes the entries up to this index.
    Purge(u8),
    Restart,
}

const STEPS: [Step; 8] = [
    Step::Append(0),
    Step::Snapshot(0),
    Step::Restart,
    Step::Append(LARGE_ENTRY),
    Step::Snapshot(LARGE_ENTRY),
    // Starts the second segment.
    Step::Append(2),
    Step::Purge(LARGE_ENTRY),
    // Deletes the first segment.
    Step::Append(3),
];

/// Returns the content of an entry, and of the snapshot that ends with it.
fn content(index: u8) -> Bytes {
    let size = if index == LARGE_ENTRY { 16 << 20 } else { 100 };
    vec![index; size].into()
}

struct Disk {
    log: SegmentBackend,
    snapshots: FileSnapshotStore,
}

impl Disk {
    fn open(folder: &Path) -> Result<Self, Box<dyn Error>> {
        Ok(Self {
            log: SegmentBackend::open(&folder.join("log"))?,
            snapshots: FileSnapshotStore::open(&folder.join("snapshots"))?,
        })
    }

    /// Returns the index of the snapshot's last entry. Panics if the snapshot is incomplete.
    async fn snapshot_index(&self) -> Result<Option<u8>, Box<dyn Error>> {
        let Some(file) = self.snapshots.load(SHARD).await? else {
            return Ok(None);
        };
        let bytes = file.read(0, file.size().try_into()?).await?;
        let is_complete = bytes.first().is_some_and(|index| bytes == content(*index));
        assert!(is_complete, "the snapshot has only {} bytes", bytes.len());
        Ok(Some(bytes[0]))
    }

    async fn has_entry(&self, index: u8) -> Result<bool, Box<dyn Error>> {
        let at = index.into();
        let found = self.log.read(SHARD, at, at, usize::MAX).await?;
        Ok(found == [(at, content(index))])
    }
}

async fn run_steps(folder: &Path) -> Result<(), Box<dyn Error>> {
    let mut disk = Disk::open(folder)?;
    for step in STEPS {
        match step {
            Step::Append(index) => {
                let append = LogChange::Append {
                    shard: SHARD,
                    index: index.into(),
                    record: content(index),
                };
                disk.log.commit(vec![append]).await?;
            }
            Step::Snapshot(index) => {
                let file = disk.snapshots.create(SHARD).await?;
                file.append(content(index)).await?;
                file.commit().await?;
            }
            Step::Purge(last) => {
                let remove = LogChange::Remove {
                    shard: SHARD,
                    first: 0,
                    last: last.into(),
                };
                disk.log.commit(vec![remove]).await?;
            }
            Step::Restart => {
                disk.log.close().await?;
                drop(disk);
                disk = Disk::open(folder)?;
                assert!(disk.has_entry(0).await?);
                assert_eq!(disk.snapshot_index().await?, Some(0));
            }
        }
        print_line(ACKNOWLEDGED);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "a child process of the test below"]
async fn child() {
    let Ok(folder) = std::env::var("FAIL_DIR") else {
        return;
    };
    // Ends the line that the test harness may have begun.
    print_line("");
    if let Err(error) = run_steps(Path::new(&folder)).await {
        print_line(&format!("{REPORTED} {error}"));
    }
    print_line(END);
    std::future::pending::<()>().await;
}

/// Runs the child with a fault at this operation, and returns its output.
fn run_child(folder: &Path, shims: &[&Path], operation: u32) -> String {
    let mut command = Command::new(std::env::current_exe().unwrap());
    preload(&mut command, shims);
    let output = command
        .args(["--exact", "io_errors::child", "--ignored", "--nocapture"])
        .envs([("FAIL_DIR", folder), ("PL_DIR", folder)])
        .env("FAIL_AT", operation.to_string())
        .envs([("PL_MARK", END), ("PL_MS", "0")])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(77), "no power loss: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

async fn assert_nothing_is_lost(folder: &Path, output: &str) {
    let disk = Disk::open(folder).unwrap_or_else(|error| panic!("{error}\n{output}"));
    let snapshot = disk.snapshot_index().await.unwrap();
    let acknowledged = output.lines().filter(|line| *line == ACKNOWLEDGED).count();
    for &step in &STEPS[..acknowledged] {
        let is_kept = match step {
            Step::Append(index) => snapshot >= Some(index) || disk.has_entry(index).await.unwrap(),
            Step::Snapshot(index) => snapshot >= Some(index),
            Step::Purge(_) | Step::Restart => true,
        };
        assert!(is_kept, "{step:?} is lost\n{output}");
    }
}

/// Checks the order of the operations, because `powerloss.c` never loses a file's name.
fn assert_file_names_are_flushed(output: &str) {
    let mut unflushed = BTreeSet::new();
    for line in output.lines() {
        match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
            ["io", "create" | "mkdir" | "rename" | "unlink", path] => {
                unflushed.extend(Path::new(path).parent());
            }
            ["io", "sync", path] => _ = unflushed.remove(Path::new(path)),
            [ACKNOWLEDGED] => assert!(
                unflushed.is_empty(),
                "{unflushed:?} is not flushed\n{output}"
            ),
            _ => {}
        }
    }
}

#[tokio::test]
async fn each_failed_file_operation_is_reported_and_loses_nothing() {
    let build = kvindex_testkit::temp_dir();
    let shims = ["failing_io", "powerloss"].map(|name| compile_shim(&build, name));
    let shims = shims.each_ref().map(|shim| shim.as_path());
    let mut failed_kinds = BTreeSet::new();
    for operation in 1.. {
        let temporary = kvindex_testkit::temp_dir();
        // The shims compare canonical paths.
        let folder = temporary.path().canonicalize().unwrap();
        let output = run_child(&folder, &shims, operation);
        let fault = output.lines().find_map(|line| line.strip_prefix("fault "));
        let is_reported = output.lines().any(|line| line.starts_with(REPORTED));
        assert_eq!(is_reported, fault.is_some(), "fault: {fault:?}\n{output}");
        assert_nothing_is_lost(&folder, &output).await;
        assert_file_names_are_flushed(&output);
        let Some(fault) = fault else {
            break;
        };
        failed_kinds.extend(fault.split(' ').next().map(str::to_owned));
    }
    let all_kinds = "create mkdir open read rename sync truncate unlink write";
    assert!(
        failed_kinds.iter().eq(all_kinds.split(' ')),
        "{failed_kinds:?}"
    );
}
