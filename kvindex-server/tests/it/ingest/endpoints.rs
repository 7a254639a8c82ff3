//! Endpoints that kvindex binds and engines connect to. They work like any other, and each wiring
//! mistake is detected.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use kvindex_emulator::recording::{Publisher, PublisherOptions};
use kvindex_ingest::SyncPhase;
use kvindex_proto::v1;
use kvindex_server::node::TrustState;
use kvindex_testkit::engine::EventSocket;
use kvindex_testkit::{ReservedPort, wait};
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::worker as api_worker;

use crate::ingest::answers::register_ranks;
use crate::ingest::node::{IngestNode, checkpoints, worker};
use crate::ingest::rig::{LED, Rig, quick, recording, subscription, wait_for_socket_event};

/// Returns the endpoint with which kvindex binds a port.
fn ours(port: &ReservedPort) -> String {
    format!("bind+{}", theirs(port))
}

/// Returns the endpoint with which an engine connects to a port.
fn theirs(port: &ReservedPort) -> String {
    format!("tcp://{}", port.address())
}

/// Returns a rig whose stream 0 binds a port.
fn bound() -> (Rig, ReservedPort) {
    let port = ReservedPort::new().unwrap();
    let rig = Rig::start(quick());
    rig.ingest
        .subscribe(subscription(0, &ours(&port), None), LED)
        .unwrap();
    (rig, port)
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
    let ports = [(); 2].map(|()| ReservedPort::new().unwrap());
    let publish_to = ports.each_ref().map(theirs);
    let publisher = Publisher::start(recording("restart"), options(&publish_to)).unwrap();
    let ingest_node = IngestNode::start(&publisher.recording().header);
    for (engine, port) in publisher.endpoints().iter().zip(&ports) {
        ingest_node
            .register(worker(&engine.name, &ours(port), &engine.replay))
            .unwrap();
    }
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    for checkpoint in checkpoints("restart") {
        publisher.play_until(checkpoint.pos).unwrap();
        ingest_node.assert_exact(&checkpoint);
    }
    publisher.stop().unwrap();
    ingest_node.wait("gone", |f| {
        f.trust(0).reason_text().contains("disconnected")
    });
    assert_eq!(ingest_node.trust(0).state, TrustState::Suspect);
}

#[test]
fn dp_ranks_that_connect_to_consecutive_ports_are_exact() {
    let reserved = ReservedPort::consecutive(6).unwrap();
    let first = reserved.port();
    let replay = first + 3;
    let to: Vec<_> = (first..first + 3)
        .map(|port| format!("tcp://127.0.0.1:{port}"))
        .collect();
    let ports = PublisherOptions {
        replay_port: Some(replay),
        ..options(&to)
    };
    let publisher = Publisher::start(recording("dp"), ports).unwrap();
    let mut ingest_node = IngestNode::start(&publisher.recording().header);
    register_ranks(
        &mut ingest_node,
        format!("bind+tcp://127.0.0.1:{first}"),
        replay,
    );
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    publisher.play_all().unwrap();
    ingest_node.assert_exact(checkpoints("dp").last().unwrap());
}

#[test]
fn bound_endpoint_accepts_late_and_restarted_engines() {
    let (rig, port) = bound();
    let status = rig.status(0);
    assert_eq!(
        (status.phase, status.binds, status.connected),
        (SyncPhase::Unverified, true, false)
    );
    for _ in 0..2 {
        let socket = EventSocket::connect(port.address());
        rig.wait("connected", |rig| rig.is_connected(0));
        assert_eq!(rig.status(0).publishers, 1);
        drop(socket);
        rig.wait("gone", |rig| !rig.is_connected(0));
    }
}

#[test]
fn several_engines_at_one_endpoint_are_reported() {
    let port = ReservedPort::new().unwrap();
    let ours = ours(&port);
    let publisher = Publisher::start(recording("dup"), options(&[theirs(&port)])).unwrap();
    let ingest_node = IngestNode::start(&publisher.recording().header);
    ingest_node
        .register(worker("dup", &ours, &publisher.endpoints()[0].replay))
        .unwrap();
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    publisher.play_until(20).unwrap();
    let checkpoints = checkpoints("dup");
    ingest_node.assert_exact(
        checkpoints
            .iter()
            .find(|checkpoint| checkpoint.pos == 20)
            .unwrap(),
    );

    // Another engine connects by mistake. Its numbers start from 0.
    let other = EventSocket::connect(port.address());
    ingest_node.wait("reported", |f| f.trust(0).state == TrustState::Suspect);
    assert!(
        ingest_node
            .trust(0)
            .reason_text()
            .contains("several engines"),
        "{:?}",
        ingest_node.trust(0)
    );
    let generation = ingest_node.trust(0).generation;
    ingest_node.wait("its batch numbers interfere", |f| {
        other.publish_as(0, &[]);
        f.trust(0).generation > generation
    });

    // After it disconnects, a replay from the correct engine restores the blocks.
    drop(other);
    publisher.play_all().unwrap();
    ingest_node.assert_exact(checkpoints.last().unwrap());
}

#[test]
fn bound_endpoint_ignores_connections_that_are_not_engines() {
    let (rig, port) = bound();
    let address = port.address();
    let other_connections = || {
        drop(TcpStream::connect(address).unwrap());
        TcpStream::connect(address)
            .unwrap()
            .write_all(b"GET / HTTP/1.1\r\n\r\n")
            .unwrap();
        let context = zmq::Context::new();
        let wrong_kind = context.socket(zmq::PUSH).unwrap();
        wrong_kind.set_linger(0).unwrap();
        wait_for_socket_event(
            &context,
            &wrong_kind,
            zmq::SocketEvent::DISCONNECTED,
            || {
                wrong_kind.connect(&theirs(&port)).unwrap();
            },
        );
    };
    other_connections();
    assert_eq!(rig.status(0).publishers, 0);
    let silent = TcpStream::connect(address).unwrap();
    let socket = EventSocket::connect(port.address());
    rig.wait("connected", |rig| rig.is_connected(0));
    other_connections();
    drop(silent);
    rig.wait("batches received despite other connections", |rig| {
        socket.publish_as(0, &[]);
        rig.view(0).next() == 1
    });
    assert_eq!(rig.status(0).publishers, 1);
    assert_eq!(rig.ingest.counters().extra_publishers.get(), 0);
    drop(socket);
    rig.wait("gone", |rig| !rig.is_connected(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn address_in_use_is_rejected_until_its_worker_is_unregistered() {
    let mut server = TestNode::start().await;
    let port = ReservedPort::new().unwrap();
    let ours = ours(&port);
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
    let bind = || {
        zmq::Context::new()
            .socket(zmq::SUB)
            .unwrap()
            .bind(&theirs(&port))
    };
    assert_eq!(bind(), Err(zmq::Error::EADDRINUSE));
    server.stop().await;
    wait::until("the port is free", async || bind()).await;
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
    let port = ReservedPort::new().unwrap();
    let ours = ours(&port);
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
