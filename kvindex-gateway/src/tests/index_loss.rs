//! An index that restarts without its workers.

use kvindex_net::listen;
use kvindex_server::App;
use kvindex_server::config::Config;

use super::rig::{FRONTS, Front, Rig, gateway_options, prompt, until};

async fn run(front: Front) {
    let mut rig = Rig::start(front, gateway_options()).await;
    rig.index.take().unwrap().shutdown().await.unwrap();
    let _empty = App::start(
        Config::defaults(),
        listen(rig.index_port.address()).unwrap(),
    )
    .await
    .unwrap();
    while rig.fleet.refresh().await.is_err() {}
    assert_eq!(rig.fleet.all().len(), 2, "{front:?}");
    assert_eq!(rig.post("Bearer key", &prompt("a")).await.status, 200);

    rig.engines.pop().unwrap().stop().await;
    until("the dead engine goes", || rig.fleet.all().len() == 1).await;
    assert_eq!(rig.fleet.all()[0].address.authority, rig.engines[0].address);

    rig.register(&rig.engines[0]).await;
    rig.fleet.refresh().await.unwrap();
    rig.client
        .unregister(rig.engines[0].address.clone())
        .await
        .unwrap();
    until("the unregistered engine goes", || {
        rig.fleet.all().is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_stay_until_they_stop_or_are_unregistered() {
    futures_util::future::join_all(FRONTS.map(run)).await;
}
