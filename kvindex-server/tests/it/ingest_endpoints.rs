//! Endpoints that kvindex binds and engines connect to. They work like any other, and each wiring mistake is detected.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use kvindex_demo::recording::{Publisher, PublisherOptions};
use kvindex_ingest::sequencer::SyncPhase;
use kvindex_proto::v1;
use kvindex_server::node::TrustState;
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::worker as api_worker;

use crate::discovery_rig::until;
use crate::ingest_answers::register_ranks;
use crate::ingest_node::{Follower, checkpoints, free_ports, worker};
use crate::ingest_rig::{LED, Rig, quick, recording, subscription};
use crate::patience::PATIENCE;

/// `bind+tcp://` and `tcp://` of a free port on loopback.
fn free() -> (String, String) {
    let address = format!("tcp://127.0.0.1:{}", free_ports(1));
    (format!("bind+{address}"), address)
}

/// Returns a rig whose stream 0 has a bound endpoint, and the address that publishers connect to.
fn bound() -> (Rig, String) {
    let (ours, theirs) = free();
    let rig = Rig::start(quick());
    rig.ingest
        .subscribe(subscription(0, &ours, None), LED)
        .unwrap();
    (rig, theirs)
}

/// Returns a publisher that connects to `endpoint`.
fn engine(endpoint: &str) -> zmq::Socket {
    let socket = zmq::Context::new().socket(zmq::PUB).unwrap();
    socket.set_linger(0).unwrap();
    socket.connect(endpoint).unwrap();
    socket
}

fn options(publish_to: &[String]) -> PublisherOptions {
    let publish_to = (0..).zip(publish_to.iter().cloned()).collect();
    PublisherOptions {
        publish_to,
        downtime: Duration::from_millis(100),
        ..PublisherOptions::default()
    }
}

#[test]
fn engines_that_connect_to_kvindex_are_exact_across_restarts() {
    let bound = [free(), free()];
    let publish_to = bound.clone().map(|(_, theirs)| theirs);
    let publisher = Publisher::start(recording("restart"), options(&publish_to)).unwrap();
    let follower = Follower::start(&publisher.recording().header);
    for (engine, (ours, _)) in publisher.endpoints().iter().zip(&bound) {
        follower
            .register(worker(&engine.name, ours, &engine.replay))
            .unwrap();
    }
    assert!(publisher.wait_for_subscribers(PATIENCE));
    for checkpoint in checkpoints("restart") {
        publisher.play_until(checkpoint.pos).unwrap();
        follower.assert_exact(&checkpoint);
    }
    publisher.stop().unwrap();
    follower.wait("gone", |f| f.trust(0).reason.contains("disconnected"));
    assert_eq!(follower.trust(0).state, TrustState::Suspect);
}

#[test]
fn dp_ranks_that_connect_to_consecutive_ports_are_exact() {
    let first = free_ports(3);
    let replay = free_ports(3);
    let to: Vec<_> = (first..first + 3)
        .map(|port| format!("tcp://127.0.0.1:{port}"))
        .collect();
    let ports = PublisherOptions {
        replay_port: Some(replay),
        ..options(&to)
    };
    let publisher = Publisher::start(recording("dp"), ports).unwrap();
    let mut follower = Follower::start(&publisher.recording().header);
    register_ranks(
        &mut follower,
        format!("bind+tcp://127.0.0.1:{first}"),
        replay,
    );
    assert!(publisher.wait_for_subscribers(PATIENCE));
    publisher.play_all().unwrap();
    follower.assert_exact(checkpoints("dp").last().unwrap());
}

#[test]
fn bound_endpoint_accepts_late_and_restarted_engines() {
    let (rig, endpoint) = bound();
    let status = rig.status(0);
    assert_eq!(
        (status.phase, status.binds, status.connected),
        (SyncPhase::Unverified, true, false)
    );
    for _ in 0..2 {
        let socket = engine(&endpoint);
        rig.wait("connected", |rig| rig.is_connected(0));
        assert_eq!(rig.status(0).publishers, 1);
        drop(socket);
        rig.wait("gone", |rig| !rig.is_connected(0));
    }
}

#[test]
fn several_engines_at_one_endpoint_are_reported() {
    let (ours, theirs) = free();
    let publisher =
        Publisher::start(recording("dup"), options(std::slice::from_ref(&theirs))).unwrap();
    let follower = Follower::start(&publisher.recording().header);
    follower
        .register(worker("dup", &ours, &publisher.endpoints()[0].replay))
        .unwrap();
    assert!(publisher.wait_for_subscribers(PATIENCE));
    publisher.play_until(20).unwrap();
    let checkpoints = checkpoints("dup");
    follower.assert_exact(
        checkpoints
            .iter()
            .find(|checkpoint| checkpoint.pos == 20)
            .unwrap(),
    );

    // Another engine connects by mistake. Its numbers start from 0.
    let other = engine(&theirs);
    follower.wait("reported", |f| f.trust(0).state == TrustState::Suspect);
    assert!(
        follower.trust(0).reason.contains("several engines"),
        "{:?}",
        follower.trust(0)
    );
    let generation = follower.trust(0).generation;
    follower.wait("its batch numbers interfere", |f| {
        let batch: &[&[u8]] = &[b"", &0u64.to_be_bytes(), &[0x92, 0, 0x90]];
        other.send_multipart(batch, 0).unwrap();
        f.trust(0).generation > generation
    });

    // After it disconnects, a replay from the correct engine restores the blocks.
    drop(other);
    publisher.play_all().unwrap();
    follower.assert_exact(checkpoints.last().unwrap());
}

#[test]
fn bound_endpoint_ignores_connections_that_are_not_engines() {
    let (rig, endpoint) = bound();
    let address = endpoint.strip_prefix("tcp://").unwrap().to_owned();
    let other_connections = || {
        drop(TcpStream::connect(&address).unwrap());
        TcpStream::connect(&address)
            .unwrap()
            .write_all(b"GET / HTTP/1.1\r\n\r\n")
            .unwrap();
        let wrong_kind = zmq::Context::new().socket(zmq::PUSH).unwrap();
        wrong_kind.connect(&endpoint).unwrap();
        std::thread::sleep(Duration::from_millis(200));
        drop(wrong_kind);
        std::thread::sleep(Duration::from_millis(200));
    };
    other_connections();
    assert_eq!(rig.status(0).publishers, 0);
    let silent = TcpStream::connect(&address).unwrap();
    let socket = engine(&endpoint);
    rig.wait("connected", |rig| rig.is_connected(0));
    other_connections();
    assert_eq!(rig.status(0).publishers, 1);
    assert_eq!(rig.ingest.counters().extra_publishers.get(), 0);
    drop(silent);
    rig.wait("batches received despite other connections", |rig| {
        socket
            .send_multipart([&b""[..], &0u64.to_be_bytes(), &[0x92, 0, 0x90]], 0)
            .unwrap();
        rig.view(0).next() == 1
    });
    drop(socket);
    rig.wait("gone", |rig| !rig.is_connected(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn address_in_use_is_rejected_until_its_worker_is_unregistered() {
    let mut server = TestNode::start().await;
    let (ours, theirs) = free();
    let request = |id: &str| v1::RegisterRequest {
        endpoint: ours.clone(),
        replace: true,
        ..api_worker(id)
    };
    server.register_as(request("a")).await;
    let refused = server.ingest.register(request("b")).await.unwrap_err();
    assert!(
        refused.message().contains(&ours) && refused.message().contains("the address is in use"),
        "{refused}"
    );
    assert_eq!(
        server.running.node().registered_workers().len(),
        1,
        "the rejected worker is not registered"
    );
    // When the worker is registered again, or another one in its place, the port is free.
    for round in 0..20 {
        let gap_policy = if round % 2 == 0 {
            v1::GapPolicy::KeepAsSuspect
        } else {
            v1::GapPolicy::Purge
        };
        let again = v1::RegisterRequest {
            gap_policy: gap_policy.into(),
            ..request("a")
        };
        server.ingest.register(again).await.unwrap();
    }
    server
        .ingest
        .unregister(v1::UnregisterRequest {
            worker_id: "a".into(),
        })
        .await
        .unwrap();
    server.register_as(request("b")).await;
    let bind = || zmq::Context::new().socket(zmq::SUB).unwrap().bind(&theirs);
    assert_eq!(bind(), Err(zmq::Error::EADDRINUSE));
    server.stop().await;
    until("the port is free", || bind().is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_of_another_machine_cannot_be_bound() {
    // TEST-NET-1, an address range that no machine uses (RFC 5737).
    let request = v1::RegisterRequest {
        endpoint: "bind+tcp://192.0.2.1:5557".into(),
        ..api_worker("a")
    };
    let refused = TestNode::start()
        .await
        .ingest
        .register(request)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains("cannot bind") && refused.contains("no such address"),
        "{refused}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn register_call_rejects_an_endpoint_in_use() {
    let mut server = TestNode::start().await;
    let (ours, _) = free();
    let definition = |id: &str| v1::RegisterRequest {
        endpoint: ours.clone(),
        ..api_worker(id)
    };
    server.register_as(definition("a")).await;
    let body = serde_json::json!({"worker_id": "b", "model": "llama", "endpoint": ours});
    let (status, answer) = server.post("/v1/workers", &body).await;
    assert_eq!(
        (status, &answer["error"]["field"]),
        (400, &serde_json::json!("endpoint")),
        "{answer}"
    );
    assert!(
        answer["error"]["message"]
            .as_str()
            .unwrap()
            .contains("address is in use"),
        "{answer}"
    );
    let listed = server
        .query
        .list_workers(v1::ListWorkersRequest::default())
        .await
        .unwrap()
        .into_inner();
    let trust = listed.workers[0].streams[0].trust.clone().unwrap();
    assert_eq!(trust.state(), v1::TrustState::Pending);
    assert!(
        trust
            .reason
            .contains("has not connected to the endpoint that kvindex binds"),
        "{trust:?}"
    );
    let (_, metrics) = server.http("GET", "/metrics", "").await;
    for name in ["extra_publishers", "batches_of_another_rank"] {
        assert!(
            metrics.contains(&format!("kvindex_ingest_{name}_total 0")),
            "{name}: {metrics}"
        );
    }
}
