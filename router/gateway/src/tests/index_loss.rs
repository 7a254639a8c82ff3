//! An index that restarts without its workers.

use kvindex_testkit::wait;
use kvindex_testkit_node::{TestNode, config};

use super::rig::{FRONTS, Front, Rig, gateway_options, prompt};

async fn run(front: Front) {
    let mut rig = Rig::start(front, gateway_options()).await;
    let port = rig.index.take().unwrap().stop().await;
    let _empty = TestNode::start_on(&port, config(|_| ())).await.unwrap();
    wait::until("the front reaches the new node", async || {
        rig.fleet.refresh().await
    })
    .await;
    assert_eq!(rig.fleet.all().len(), 2, "{front:?}");
    assert_eq!(rig.post("Bearer key", &prompt("a")).await.status, 200);

    rig.engines[1].engine.stop_http();
    wait::until("the dead engine goes", async || rig.fleet.all().len() == 1).await;
    assert_eq!(rig.fleet.all()[0].address.authority, rig.engines[0].address);

    rig.register(&rig.engines[0]).await;
    rig.fleet.refresh().await.unwrap();
    rig.client
        .unregister(rig.engines[0].address.clone())
        .await
        .unwrap();
    wait::until("the unregistered engine goes", async || {
        rig.fleet.all().is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_stay_until_they_stop_or_are_unregistered() {
    futures_util::future::join_all(FRONTS.map(run)).await;
}
