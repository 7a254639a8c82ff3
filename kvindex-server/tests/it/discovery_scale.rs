//! Time to discover a thousand pods. Not run by default: `cargo test --workspace --test it -- --ignored --nocapture
//! discovery_scale`.

use kvindex_kubernetes::DiscoveryConfig;
use kvindex_testkit_node::{TestCluster, TestNode, config};
use std::time::{Duration, Instant};

use crate::discovery_rig::{EnginePod, Kube, pods};

const FLEET: u16 = 1000;

async fn until_count(what: &str, count: usize, counted: impl Fn() -> usize) -> Duration {
    let start = Instant::now();
    while counted() != count {
        assert!(
            start.elapsed() < Duration::from_secs(120),
            "{what}: {} of {count}",
            counted()
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    start.elapsed()
}

/// Returns settings with the timers of a real node.
fn settings(kube: &Kube) -> DiscoveryConfig {
    DiscoveryConfig {
        timers: DiscoveryConfig::default().timers,
        ..kube.settings()
    }
}

/// Creates pods on addresses that refuse connections at once.
fn fleet(kube: &Kube, size: u16) {
    for number in 0..size {
        let [high, low] = number.to_be_bytes();
        let mut pod = EnginePod::new(&format!("vllm-{number:04}"), 5557);
        pod.address = [127, 1, high, low].into();
        kube.run(&pod);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn a_thousand_pods_on_a_single_node() {
    let kube = Kube::start().await;
    let server = TestNode::with(config(|config| config.discovery = settings(&kube))).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let known = || pods(&server.running).len();
    fleet(&kube, FLEET);
    let took = until_count("reported by the watch", FLEET.into(), known).await;
    println!("single node: {FLEET} new pods registered after {took:.2?}");
    for number in 0..FLEET {
        kube.delete(&format!("vllm-{number:04}"), 0);
    }
    let took = until_count("gone", 0, known).await;
    println!("single node: {FLEET} deleted pods unregistered after {took:.2?}");
    server.stop().await;
    fleet(&kube, FLEET);
    let server = TestNode::with(config(|config| config.discovery = settings(&kube))).await;
    let took = until_count("listed", FLEET.into(), || pods(&server.running).len()).await;
    println!("single node: {FLEET} existing pods registered {took:.2?} after its start");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn a_thousand_pods_in_a_cluster_of_three() {
    let kube = Kube::start().await;
    let mut rig = TestCluster::with_slots(3);
    rig.base.discovery = DiscoveryConfig {
        resync: Duration::from_secs(300),
        ..settings(&kube)
    };
    rig.start_all().await;
    rig.wait_ready().await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    fleet(&kube, FLEET);
    let start = Instant::now();
    for slot in 0..3 {
        until_count("registered on all nodes", FLEET.into(), || {
            pods(rig.running(slot)).len()
        })
        .await;
    }
    println!(
        "three nodes: {FLEET} pods registered on all nodes after {:.2?}",
        start.elapsed()
    );
    rig.stop_all().await;
}
