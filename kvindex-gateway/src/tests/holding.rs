//! Requests that the scheduler holds while the fleet changes.

use kvindex_client::{PromptTokens, v1};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

use super::rig::{ENGINE, FRONTS, Front, Rig, gateway_options, prompt, until};
use crate::GatewayOptions;
use crate::budget::CLIENT_TIMEOUT;
use kvindex_demo::testbed::STEP_TIMEOUT;

async fn drain_only(rig: &Rig, position: usize) {
    let drained = &rig.engines[position];
    let other = &rig.engines[1 - position];
    rig.client.undrain(&other.address).await.unwrap();
    rig.client.drain(&drained.address).await.unwrap();
    rig.fleet.refresh().await.unwrap();
    until("the front knows it", || {
        rig.condition(drained) == "drained" && rig.condition(other) != "drained"
    })
    .await;
}

async fn until_held(rig: &Rig) {
    let status = || {
        rig.client
            .schedule_status(v1::ScheduleStatusRequest::default())
    };
    while status().await.unwrap().models[0].held_requests == 0 {
        sleep(Duration::from_millis(5)).await;
    }
}

async fn run(front: Front, loses_node: bool) {
    let options = GatewayOptions {
        max_hold: Duration::from_secs(300),
        ..gateway_options()
    };
    let mut rig = Rig::start(front, options).await;
    let index = rig.index.take().unwrap();
    drain_only(&rig, 1).await;
    let long = v1::ScheduleRequest {
        total_tokens: 500_000,
        streamed: true,
        ..(&PromptTokens::new("m", &[1; 32])).into()
    };
    let (_, running) = rig.client.schedule(long).await.unwrap();

    let meanwhile = async {
        timeout(STEP_TIMEOUT, until_held(&rig)).await.unwrap();
        rig.budget.expire(Instant::now() + 2 * CLIENT_TIMEOUT);
        drain_only(&rig, 0).await;
        if loses_node {
            index.shutdown().await.unwrap();
            return None;
        }
        running.cancel();
        Some(index)
    };
    let request = prompt(&"a".repeat(5000));
    let (reply, _index) = tokio::join!(rig.post("Bearer key", &request), meanwhile);
    assert_eq!(
        (reply.status, reply.header(ENGINE)),
        (200, &*rig.engines[1].address),
        "{front:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn held_request_is_no_slow_client_and_avoids_an_engine_that_has_left() {
    futures_util::future::join_all(FRONTS.map(|front| run(front, false))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn local_choice_after_a_hold_avoids_an_engine_that_has_left() {
    futures_util::future::join_all(FRONTS.map(|front| run(front, true))).await;
}
