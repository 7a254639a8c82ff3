//! Pods of one data-parallel deployment: each publishes on the ports of its own ranks.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use kvindex_server::RunningApp;
use kvindex_server::config::Setting;
use kvindex_testkit::engine::{Event, EventSocket, ReplaySocket};
use kvindex_testkit::{ReservedPort, wait};
use kvindex_testkit_node::messages::{prompt, tokens};
use kvindex_testkit_node::{TestNode, config};
use serde_json::json;

use crate::discovery::rig::{EnginePod, Kube, discovered};

/// Returns the address of a pod.
fn address(pod: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 0, 1 + u8::try_from(pod).unwrap())
}

fn at(pod: usize, port: u16) -> SocketAddr {
    (address(pod), port).into()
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
        let reserved = ReservedPort::consecutive(pods.iter().sum()).unwrap();
        let port = reserved.port();
        let mut expected = BTreeMap::new();
        let mut engines = Vec::new();
        let mut rank: u16 = 0;
        for (number, ranks) in pods.iter().enumerate() {
            kube.run(&pod(number, port, *ranks));
            let own = (rank..rank + ranks).map(|rank| {
                (
                    u32::from(rank),
                    format!("tcp://{}:{}", address(number), port + rank),
                )
            });
            expected.insert(format!("p{number}"), own.collect::<Vec<_>>());
            engines.extend(
                (rank..rank + ranks)
                    .map(|rank| EventSocket::bind(at(number, port + rank)).with_rank(rank.into())),
            );
            rank += ranks;
        }
        let mut config = config(|config| config.discovery = kube.settings());
        let mut server = TestNode::with(config.clone()).await;
        wait::until("all ranks are found", async || {
            wait::equal(streams(&server.running), expected.clone())
        })
        .await;
        wait::until("a block of the last rank arrives", async || {
            engines
                .last()
                .unwrap()
                .publish_as(0, &[Event::stored(&[7], &tokens(16))]);
            server.running.node().stats().entries > 0
        })
        .await;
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
        kube.wait_for_requests(before + 2).await;
        kube.wait_for_comparisons(&server.running).await;
        assert_eq!(streams(&server.running), expected);
        let found = server.find(prompt(tokens(16))).await.workers.remove(0);
        assert_eq!(
            (found.dp_rank, found.matched_blocks),
            (u32::from(rank) - 1, 1)
        );
        server.stop().await;
    }
}

/// With host networking, the ports where a starting engine's ranks could be may belong to other
/// engines.
#[tokio::test(flavor = "multi_thread")]
async fn ports_of_other_processes_are_not_followed() {
    let kube = Kube::start().await;
    let reserved = ReservedPort::consecutive(4).unwrap();
    let port = reserved.port();
    // Four engines of one deployment; the second has not opened its ports yet.
    let mut engines = vec![EventSocket::bind(at(0, port))];
    for number in 0..4 {
        kube.run(&pod(number, port, 1));
    }
    // Other users of neighboring ports: another pod's engine, a replay socket, and a server without
    // ZeroMQ.
    let mut neighbour = pod(1, port + 1, 1);
    neighbour.name = "neighbour".into();
    kube.run(&neighbour);
    engines.push(EventSocket::bind(at(1, port + 1)));
    let _replay = ReplaySocket::bind(at(1, port + 2));
    let other = std::net::TcpListener::bind(at(1, port + 3)).unwrap();
    let server = TestNode::with(config(|config| config.discovery = kube.settings())).await;
    wait::until("all found", async || {
        wait::equal(streams(&server.running).len(), 5)
    })
    .await;
    // Each search ends at the silent server, so a second connection shows that the first search is
    // complete.
    other.set_nonblocking(true).unwrap();
    let mut probes = Vec::new();
    wait::until("two searches", async || {
        probes.extend(other.accept());
        probes.len() == 2
    })
    .await;
    let second_pod_rank = |rank: u16| {
        vec![(
            u32::from(rank),
            format!("tcp://{}:{}", address(1), port + rank),
        )]
    };
    assert_eq!(streams(&server.running)["p1"], second_pod_rank(0));
    drop((other, probes));
    engines.push(EventSocket::bind(at(1, port + 3)));
    wait::until("its own port", async || {
        wait::equal(streams(&server.running)["p1"].clone(), second_pod_rank(3))
    })
    .await;
    server.stop().await;
}
