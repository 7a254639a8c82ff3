//! Discovery in a cluster: one node watches the API server and all nodes learn the workers. Another
//! node takes over when it stops.

use kvindex_kubernetes::DiscoveryConfig;
use kvindex_testkit_node::TestCluster;
use std::time::Duration;

use crate::discovery::rig::{EVENT_PORT, EnginePod, Kube, wait_for_pods};

#[tokio::test(flavor = "multi_thread")]
async fn next_leader_of_shard_0_continues_discovery() {
    let kube = Kube::start().await;
    for number in 0..3 {
        kube.run(&EnginePod::new(
            &format!("vllm-{number}"),
            EVENT_PORT + number,
        ));
    }
    let mut rig = TestCluster::with_slots(3);
    let settings = DiscoveryConfig {
        resync: Duration::from_secs(300),
        ..kube.settings()
    };
    rig.base.discovery = settings;
    rig.start_all().await;
    rig.wait_ready().await;
    for slot in 0..3 {
        wait_for_pods(rig.running(slot), &["vllm-0", "vllm-1", "vllm-2"]).await;
    }
    let leader = rig.wait_leader(0).await;
    rig.stop(leader).await;
    // The next node learns this change only from its initial list.
    kube.delete("vllm-0", 0);
    kube.run(&EnginePod::new("vllm-3", EVENT_PORT));
    for slot in rig.running_slots() {
        wait_for_pods(rig.running(slot), &["vllm-1", "vllm-2", "vllm-3"]).await;
    }
    kube.delete("vllm-3", 0);
    for slot in rig.running_slots() {
        wait_for_pods(rig.running(slot), &["vllm-1", "vllm-2"]).await;
    }
    rig.stop_all().await;
}
