//! Discovery of a thousand pods, with the timers of a real node.

use kvindex_kubernetes::DiscoveryConfig;
use kvindex_server::RunningApp;
use kvindex_testkit::wait;
use kvindex_testkit_node::{TestNode, config};

use crate::discovery::rig::{EVENT_PORT, EnginePod, Kube, pods};

const FLEET: u16 = 1000;

async fn wait_for_count(running: &RunningApp, count: u16) {
    wait::until("the number of workers is right", async || {
        wait::equal(pods(running).len(), usize::from(count))
    })
    .await;
}

fn settings(kube: &Kube) -> DiscoveryConfig {
    DiscoveryConfig {
        timers: DiscoveryConfig::default().timers,
        ..kube.settings()
    }
}

/// Creates pods on addresses that refuse connections at once.
fn run_fleet(kube: &Kube) {
    for number in 0..FLEET {
        let [high, low] = number.to_be_bytes();
        let mut pod = EnginePod::new(&format!("vllm-{number:04}"), EVENT_PORT);
        pod.address = [127, 1, high, low].into();
        kube.run(&pod);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a thousand pods"]
async fn nightly_a_thousand_pods_on_a_single_node() {
    let kube = Kube::start().await;
    run_fleet(&kube);
    // The list reports the first fleet. The watch reports its end and the second fleet.
    let server = TestNode::with(config(|config| config.discovery = settings(&kube))).await;
    wait_for_count(&server.running, FLEET).await;
    for number in 0..FLEET {
        kube.delete(&format!("vllm-{number:04}"), 0);
    }
    wait_for_count(&server.running, 0).await;
    run_fleet(&kube);
    wait_for_count(&server.running, FLEET).await;
    server.stop().await;
}
