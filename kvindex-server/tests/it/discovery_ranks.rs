//! Pods of one data-parallel deployment: each publishes on the ports of its own ranks.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use kvindex_server::RunningApp;
use kvindex_server::config::Setting;
use kvindex_testkit_node::messages::{prompt, tokens};
use kvindex_testkit_node::{TestNode, config};
use serde_json::json;

use crate::api_engine::one_block;
use crate::discovery_rig::{EnginePod, Kube, discovered, until, wait_for_comparisons};
use crate::ingest_node::free_ports;

/// Returns the address of a pod.
fn address(pod: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 0, 1 + u8::try_from(pod).unwrap())
}

fn bound(kind: zmq::SocketType, pod: usize, port: u16) -> zmq::Socket {
    let socket = zmq::Context::new().socket(kind).unwrap();
    socket.set_linger(0).unwrap();
    socket
        .bind(&format!("tcp://{}:{port}", address(pod)))
        .unwrap();
    socket
}

/// Returns a pod with `ranks` ranks. Its template names the port of rank 0.
fn pod(number: usize, port: u16, ranks: u16) -> EnginePod {
    let mut pod = EnginePod::new(&format!("p{number}"), port);
    pod.address = address(number);
    pod.labels["openfuyao.com/dpSize"] = json!(ranks.to_string());
    pod
}

/// Returns each pod's ranks with their endpoints.
fn streams(running: &RunningApp) -> BTreeMap<String, Vec<(u32, String)>> {
    let streams = discovered(running).into_iter().map(|known| {
        let streams = known.definition.streams.into_iter();
        (
            known.definition.spec.pod.unwrap().name,
            streams.map(|s| (s.dp_rank.0, s.endpoint)).collect(),
        )
    });
    streams.collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn ranks_are_found_in_every_distribution_over_pods() {
    for pods in [vec![2, 2], vec![1, 1, 1, 1], vec![2, 1, 3]] {
        let kube = Kube::start().await;
        let port = free_ports(pods.iter().sum());
        let mut expected = BTreeMap::new();
        let mut engines = Vec::new();
        let mut rank = 0;
        for (number, ranks) in pods.iter().enumerate() {
            kube.run(&pod(number, port, *ranks));
            let own = (rank..rank + ranks).map(|rank| {
                (
                    u32::from(rank),
                    format!("tcp://{}:{}", address(number), port + rank),
                )
            });
            expected.insert(format!("p{number}"), own.collect::<Vec<_>>());
            engines.extend((rank..rank + ranks).map(|rank| bound(zmq::PUB, number, port + rank)));
            rank += ranks;
        }
        let mut config = config(|config| config.discovery = kube.settings());
        let mut server = TestNode::with(config.clone()).await;
        until(&format!("{expected:?}"), || {
            streams(&server.running) == expected
        })
        .await;
        // Wait until events of the last rank arrive.
        while server.running.node().stats().entries == 0 {
            let batch = [&b""[..], &0_u64.to_be_bytes(), &one_block()];
            engines.last().unwrap().send_multipart(batch, 0).unwrap();
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
        // Restart discovery, as on another node that does not know the previous attempts.
        config.discovery.resync += Duration::from_secs(1);
        let setting = Setting {
            key: "discovery.resync",
            value: "61s".into(),
            origin: "test".into(),
        };
        let before = kube.fake.requests();
        assert_eq!(
            server
                .running
                .live_config()
                .apply(&config, &[setting])
                .applied
                .len(),
            1
        );
        // The new list and the new watch.
        kube.until_requests(before + 2).await;
        wait_for_comparisons().await;
        assert_eq!(streams(&server.running), expected);
        let found = server.find(prompt(tokens(16))).await.workers.remove(0);
        assert_eq!(
            (found.dp_rank, found.matched_blocks),
            (u32::from(rank) - 1, 1)
        );
        server.stop().await;
    }
}

/// With host networking, the ports where a starting engine's ranks could be may belong to other engines.
#[tokio::test(flavor = "multi_thread")]
async fn ports_of_other_processes_are_not_followed() {
    let kube = Kube::start().await;
    let port = free_ports(4);
    // Four engines of one deployment; the second has not opened its ports yet.
    let mut engines = vec![bound(zmq::PUB, 0, port)];
    for number in 0..4 {
        kube.run(&pod(number, port, 1));
    }
    // Other users of neighboring ports: another pod's engine, a replay socket, and a server without ZeroMQ.
    let mut neighbour = pod(1, port + 1, 1);
    neighbour.name = "neighbour".into();
    kube.run(&neighbour);
    engines.push(bound(zmq::PUB, 1, port + 1));
    engines.push(bound(zmq::ROUTER, 1, port + 2));
    let other = std::net::TcpListener::bind((address(1), port + 3)).unwrap();
    let server = TestNode::with(config(|config| config.discovery = kube.settings())).await;
    until("all found", || streams(&server.running).len() == 5).await;
    // Each search ends at the silent server, so a second connection shows that the first search is complete.
    other.set_nonblocking(true).unwrap();
    let probes = RefCell::new(Vec::new());
    until("two searches", || {
        probes.borrow_mut().extend(other.accept());
        probes.borrow().len() == 2
    })
    .await;
    let of_second = |rank: u16| {
        vec![(
            u32::from(rank),
            format!("tcp://{}:{}", address(1), port + rank),
        )]
    };
    assert_eq!(streams(&server.running)["p1"], of_second(0));
    drop((other, probes));
    engines.push(bound(zmq::PUB, 1, port + 3));
    until("its own port", || {
        streams(&server.running)["p1"] == of_second(3)
    })
    .await;
    server.stop().await;
}
