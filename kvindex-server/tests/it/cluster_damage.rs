//! A node with corrupt data sets it aside and joins under a new id. Temporary errors leave the data in place.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kvindex_core::replication::{NodeIdentity, ShardId};
use kvindex_server::config::ClusterConfig;
use kvindex_server::{App, RunningApp, StartError};
use kvindex_testkit_node::config;
use tokio::net::TcpListener;

use crate::patience::PATIENCE;

/// A temporary data directory, deleted on drop.
struct Data(PathBuf);

impl Data {
    fn new(name: &str) -> Self {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR"))
            .join(format!("damage-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&path);
        Self(path)
    }

    /// Starts a single-node cluster.
    async fn try_start(&self) -> Result<RunningApp, StartError> {
        let config = config(|config| {
            config.cluster = ClusterConfig {
                listen: Some("127.0.0.1:0".parse().unwrap()),
                size: 1,
                shards: Some(2),
                data_dir: Some(self.0.clone()),
                ..ClusterConfig::default()
            };
        });
        App::start(config, TcpListener::bind("127.0.0.1:0").await.unwrap()).await
    }

    async fn start(&self) -> (RunningApp, NodeIdentity) {
        let running = self.try_start().await.unwrap();
        let cluster = running.cluster();
        tokio::time::timeout(PATIENCE, cluster.until_joined())
            .await
            .unwrap();
        let identity = cluster.replica().unwrap().identity();
        until("the node leads", || {
            cluster.status().iter().all(|shard| shard.lag.age.is_some())
        })
        .await;
        (running, identity)
    }

    /// Stops a node and waits until its files are closed, as after the end of a process.
    async fn stop(&self, running: RunningApp) {
        running.shutdown().await.unwrap();
        let lock = fs::File::open(self.0.join("log/lock")).unwrap();
        until("the log is free", || lock.try_lock().is_ok()).await;
    }

    fn aside(&self) -> PathBuf {
        self.0.join("aside-1")
    }
}

async fn until(what: &str, mut done: impl FnMut() -> bool) {
    let end = Instant::now() + PATIENCE;
    while !done() {
        assert!(Instant::now() < end, "not within {PATIENCE:?}: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

impl Drop for Data {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Flips a byte in the middle of a file's data, not counting trailing zeros.
fn flip(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[used / 2] ^= 0x40;
    fs::write(path, bytes).unwrap();
}

/// Starts a node, damages its data, and starts it again. It must get a new id.
async fn restart_after(data: &Data, damage: impl FnOnce(&Path)) {
    let (running, before) = data.start().await;
    running
        .cluster()
        .replica()
        .unwrap()
        .snapshot(ShardId(1))
        .await
        .unwrap();
    let snapshot = data.0.join("snapshots/shard-1.snapshot");
    until("there is a snapshot", || snapshot.exists()).await;
    data.stop(running).await;
    damage(&data.0);
    let (running, after) = data.start().await;
    assert_ne!(before, after);
    assert!(data.aside().join("node.json").exists());
    assert!(data.aside().join("snapshots/shard-1.snapshot").exists());
    data.stop(running).await;
    // The data is set aside only once.
    let (running, again) = data.start().await;
    assert_eq!(after, again);
    assert!(!data.0.join("aside-2").exists());
    running.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_log_is_put_aside() {
    let data = Data::new("log");
    restart_after(&data, |data| {
        flip(&data.join("log/segments/00000000000000000001.segment"))
    })
    .await;
    assert!(data.aside().join("log/segments").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_snapshot_is_put_aside() {
    let data = Data::new("snapshot");
    restart_after(&data, |data| flip(&data.join("snapshots/shard-1.snapshot"))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_locked_by_another_process_is_not_put_aside() {
    let data = Data::new("held");
    let (running, before) = data.start().await;
    let refused = data.try_start().await.unwrap_err().to_string();
    assert!(
        refused.contains("another process has this log open"),
        "{refused}"
    );
    assert!(!data.aside().exists());
    data.stop(running).await;
    let (running, after) = data.start().await;
    assert_eq!(before, after);
    running.shutdown().await.unwrap();
}
