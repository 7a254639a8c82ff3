//! Workers of the configuration file, on a single node and in a cluster. A worker that cannot be
//! registered blocks neither the others nor later changes of the file, and is retried.

use kvindex_core::WorkerId;
use kvindex_core::command::GapPolicy;
use kvindex_engines::workers::{RawWorker, WorkerDefinition};
use kvindex_server::RunningApp;
use kvindex_server::config::Config;
use kvindex_testkit::{ReservedPort, wait};
use kvindex_testkit_node::{TestCluster, TestNode, config};

fn worker(id: &str, endpoint: &str) -> WorkerDefinition {
    let worker_id = id.into();
    let model = "llama".into();
    let endpoint = endpoint.into();
    let raw = RawWorker {
        worker_id,
        model,
        endpoint,
        ..RawWorker::default()
    };
    raw.check(GapPolicy::Purge).unwrap()
}

fn workers(ids: &[&str]) -> Vec<WorkerDefinition> {
    ids.iter().map(|id| worker(id, "")).collect()
}

/// Replaces the configured workers.
fn list(running: &RunningApp, workers: Vec<WorkerDefinition>) {
    let mut config: Config = running.live_config().get();
    config.workers = workers;
    running.live_config().apply(&config, &[]);
}

fn known(running: &RunningApp) -> Vec<String> {
    let known = running.node().registered_workers();
    known
        .iter()
        .map(|known| known.definition.spec.id.to_string())
        .collect()
}

/// Waits until this many worker changes are waiting to be retried.
pub(crate) async fn until_waiting(server: &TestNode, change: &str, count: u32) {
    let series = format!("kvindex_workers_waiting{{change=\"{change}\"}}");
    server.wait_for_metric(&series, count).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_port_in_use_does_not_block_startup() {
    let port = ReservedPort::new().unwrap();
    let listener = std::net::TcpListener::bind(port.address()).unwrap();
    let listed = vec![
        worker("bad", &format!("bind+tcp://{}", port.address())),
        worker("good", ""),
    ];
    let server = TestNode::with(config(|config| config.workers = listed)).await;
    assert_eq!(known(&server.running), ["bad", "good"]);
    until_waiting(&server, "follow", 1).await;
    drop(listener);
    wait::until("kvindex binds the port", async || {
        std::net::TcpStream::connect(port.address())
    })
    .await;
    until_waiting(&server, "follow", 0).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_worker_changes_are_retried_after_a_reload() {
    let port = ReservedPort::new().unwrap();
    let listener = std::net::TcpListener::bind(port.address()).unwrap();
    let server = TestNode::with(config(|config| config.workers = workers(&["old"]))).await;
    let listed = [
        worker("bad", &format!("bind+tcp://{}", port.address())),
        worker("good", ""),
    ];
    list(&server.running, listed.into());
    wait::until("both workers are registered", async || {
        wait::equal(known(&server.running), ["bad", "good"])
    })
    .await;
    until_waiting(&server, "follow", 1).await;
    drop(listener);
    until_waiting(&server, "follow", 0).await;
    server.stop().await;
}

/// Regression test: a worker replaced through the API was removed together with its entry in the
/// file.
#[tokio::test(flavor = "multi_thread")]
async fn file_removal_keeps_workers_replaced_through_the_api() {
    let server = TestNode::with(config(|config| config.workers = workers(&["gone", "kept"]))).await;
    let worker = r#"{"worker_id": "kept", "model": "other", "replace": true}"#;
    let replaced = "replaced";
    let (status, answer) = server.http("POST", "/v1/workers", worker).await;
    assert!(
        status == 200 && answer.contains(replaced),
        "{status} {answer}"
    );
    // Registrations follow removals, so the new worker shows that all removals are done.
    list(&server.running, workers(&["new"]));
    wait::until("the new worker is registered", async || {
        known(&server.running).contains(&"new".to_owned())
    })
    .await;
    assert_eq!(known(&server.running), ["kept", "new"]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_limit_does_not_block_later_configurations() {
    let mut rig = TestCluster::with_slots(3);
    rig.start_some(0..3, |_, config| config.limits.workers = 2)
        .await;
    rig.wait_ready().await;
    rig.node(1).register("x").await;
    wait::until("the worker is registered", async || {
        wait::equal(known(rig.running(0)), ["x"])
    })
    .await;
    list(rig.running(0), workers(&["a", "b"]));
    for slot in 0..3 {
        wait::until("one worker is registered", async || {
            wait::equal(known(rig.running(slot)), ["a", "x"])
        })
        .await;
    }
    list(rig.running(0), workers(&["c", "d"]));
    wait::until("the next list is applied", async || {
        wait::equal(known(rig.running(2)), ["c", "x"])
    })
    .await;
    until_waiting(rig.node(0), "enter", 1).await;
    let x = WorkerId::new("x").unwrap();
    rig.running(1).cluster().unregister(x).await.unwrap();
    for slot in 0..3 {
        wait::until("the waiting worker is registered", async || {
            wait::equal(known(rig.running(slot)), ["c", "d"])
        })
        .await;
    }
    rig.stop_all().await;
}

/// Both the list at startup and a list changed meanwhile wait for a quorum.
#[tokio::test(flavor = "multi_thread")]
async fn worker_list_changed_without_quorum_replaces_the_old_one() {
    let ids: Vec<String> = (0..12).map(|number| format!("w{number:02}")).collect();
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    let mut rig = TestCluster::start_three().await;
    for slot in 0..3 {
        rig.stop(slot).await;
    }
    rig.start_some(0..1, |_, config| config.workers = workers(&ids))
        .await;
    until_waiting(rig.node(0), "enter", 12).await;
    list(rig.running(0), workers(&["last"]));
    rig.start_some(1..3, |_, _| ()).await;
    rig.wait_ready().await;
    wait::until("the new list is applied", async || {
        known(rig.running(1)).contains(&"last".to_owned())
    })
    .await;
    // Attempts run one after another, so those for the previous list have ended.
    until_waiting(rig.node(0), "enter", 0).await;
    until_waiting(rig.node(0), "leave", 0).await;
    wait::until("only the new list is applied", async || {
        (0..3).all(|slot| known(rig.running(slot)) == ["last"])
    })
    .await;
    rig.stop_all().await;
}
