//! Snapshot file: written at shutdown, restored at startup, replaced atomically, and ignored if damaged.

use kvindex_proto::v1;
use kvindex_server::config::{Config, SnapshotConfig};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

use crate::api_server::{Server, batch, blocks, config, prompt, removed, stored, tokens, worker};
use crate::patience::{PATIENCE, polls};

fn file(folder: &TempDir) -> PathBuf {
    folder.path().join("node.snapshot")
}

fn with_file(path: &Path, interval: Option<Duration>) -> Config {
    config(|c| c.snapshot = Some(SnapshotConfig { path: path.into(), interval }))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_gives_equal_answers() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::with(with_file(&file(&folder), None)).await;
    server.register("a").await;
    let subscribed = v1::RegisterRequest { endpoint: "tcp://127.0.0.1:1".into(), ..worker("b") };
    server.register_as(subscribed.clone()).await;
    server.push("a", 0, vec![stored(3), v1::PublishEvent { medium: "CPU".into(), ..stored(2) }]).await;
    server.push("a", 1, vec![removed(&[102])]).await;
    let (before, digest) = (server.find(prompt(tokens(48))).await, server.running.node().digest());
    let Server { running, query, ingest } = server;
    drop((query, ingest));
    running.shutdown().await.unwrap();

    let mut server = Server::with(with_file(&file(&folder), None)).await;
    assert_eq!(server.running.node().digest(), digest);
    assert_eq!(server.find(prompt(tokens(48))).await.workers, before.workers);
    let again = server.ingest.register(subscribed).await.unwrap().into_inner();
    assert_eq!(again.outcome, "unchanged", "definitions and endpoints must be restored");
    let duplicate = server.ingest.publish(batch("a", 1, 1, vec![stored(1)])).await.unwrap().into_inner();
    assert!(duplicate.duplicate);
    server.push("a", 2, vec![removed(&[100, 101])]).await;
    assert_eq!(
        blocks(&server.find(prompt(tokens(48))).await)[0],
        ("a", 2),
        "only the copies in host memory are left"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_above_the_cap_is_evicted_at_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::with(with_file(&file(&folder), None)).await;
    server.register("a").await;
    server.push("a", 0, vec![stored(30_000)]).await;
    let bytes = server.running.node().stats().bytes;
    server.running.shutdown().await.unwrap();

    let mut config = with_file(&file(&folder), None);
    config.limits.index_bytes = bytes / 2;
    let entries = Server::with(config).await.running.node().entry_count();
    assert!(entries < 30_000, "{entries}");
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_removed_from_the_configuration_are_not_restored() {
    let folder = tempfile::tempdir().unwrap();
    let definition = kvindex_server::RawWorker {
        worker_id: "old".into(),
        model: "llama".into(),
        ..kvindex_server::RawWorker::default()
    };
    let definition = definition.check(kvindex_core::command::GapPolicy::Purge).unwrap();
    let mut first = with_file(&file(&folder), None);
    first.workers = vec![definition];
    let mut server = Server::with(first).await;
    server.register("new").await;
    let Server { running, query, ingest } = server;
    drop((query, ingest));
    running.shutdown().await.unwrap();
    let server = Server::with(with_file(&file(&folder), None)).await;
    let known = server.running.node().registered_workers();
    assert_eq!(known.iter().map(|w| w.definition.spec.id.as_str()).collect::<Vec<_>>(), ["new"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_snapshot_is_put_aside() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::with(with_file(&file(&folder), None)).await;
    server.register("a").await;
    let Server { running, query, ingest } = server;
    drop((query, ingest));
    running.shutdown().await.unwrap();
    let good = std::fs::read(file(&folder)).unwrap();
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    for bad in [flipped, good[..good.len() - 1].to_vec(), Vec::new(), b"something else entirely".to_vec()] {
        std::fs::write(file(&folder), &bad).unwrap();
        let server = Server::with(with_file(&file(&folder), None)).await;
        assert!(server.running.node().registered_workers().is_empty());
        assert_eq!(std::fs::read(folder.path().join("node.snapshot.damaged")).unwrap(), bad);
        assert!(!file(&folder).exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_are_written_periodically() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::with(with_file(&file(&folder), Some(Duration::from_millis(50)))).await;
    server.register("a").await;
    for _ in 0..polls(20) {
        if file(&folder).exists() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("no snapshot after {PATIENCE:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unwritable_snapshot_is_an_error_at_shutdown() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("missing").join("node.snapshot");
    let server = Server::with(with_file(&path, None)).await;
    let Server { running, query, ingest } = server;
    drop((query, ingest, folder));
    let error = running.shutdown().await.unwrap_err().to_string();
    assert!(error.contains("node.snapshot"), "{error}");
}

fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

/// Golden file: a restored snapshot is written again without changes. `KVINDEX_WRITE_GOLDEN=1` regenerates the file.
#[tokio::test(flavor = "multi_thread")]
async fn golden_snapshot_is_restored_and_written_unchanged() {
    let golden = golden("node-snapshot-v1.bin");
    let folder = tempfile::tempdir().unwrap();
    if std::env::var_os("KVINDEX_WRITE_GOLDEN").is_some() {
        let mut server = Server::start().await;
        server.register("a").await;
        let subscribed = v1::RegisterRequest { endpoint: "tcp://127.0.0.1:1".into(), ..worker("b") };
        server.register_as(subscribed).await;
        server.push("a", 0, vec![stored(3)]).await;
        server.running.node().store_snapshot(&golden).unwrap();
    }
    std::fs::copy(&golden, file(&folder)).unwrap();
    let mut server = Server::with(with_file(&file(&folder), None)).await;
    assert_eq!(blocks(&server.find(prompt(tokens(48))).await)[0], ("a", 3));
    let again = folder.path().join("again");
    server.running.node().store_snapshot(&again).unwrap();
    assert!(std::fs::read(again).unwrap() == std::fs::read(golden).unwrap(), "the layout changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn frequent_configuration_changes_do_not_delay_snapshots() {
    let folder = tempfile::tempdir().unwrap();
    let mut now = with_file(&file(&folder), Some(Duration::from_secs(1)));
    let server = Server::with(now.clone()).await;
    let mut round = 0;
    while !file(&folder).exists() {
        round += 1;
        assert!(round < polls(100), "no snapshot after {PATIENCE:?} with an interval of 1 s");
        let drain = 5 + round % 2;
        now.drain = Duration::from_secs(drain);
        let (key, value, origin) = ("server.drain", format!("\"{drain}s\""), "test".into());
        server.running.live_config().apply(&now, &[kvindex_server::config::Setting { key, value, origin }]);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    server.running.shutdown().await.unwrap();
}
