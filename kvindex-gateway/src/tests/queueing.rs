//! Requests that wait in the scheduler's queue.

use kvindex_client::{PromptTokens, v1};
use kvindex_testkit::wait;
use std::time::Duration;
use tokio::time::Instant;

use super::rig::{ENGINE, FRONTS, Front, Rig, gateway_options, prompt};
use crate::budget::CLIENT_TIMEOUT;
use crate::{GatewayOptions, QueueOptions};

async fn drain_only(rig: &Rig, position: usize) {
    let drained = &rig.engines[position];
    let other = &rig.engines[1 - position];
    rig.client.undrain(&other.address).await.unwrap();
    rig.client.drain(&drained.address).await.unwrap();
    rig.fleet.refresh().await.unwrap();
    wait::until("the front knows it", async || {
        rig.condition(drained) == "drained" && rig.condition(other) != "drained"
    })
    .await;
}

async fn until_waiting(rig: &Rig) {
    wait::until("the request waits", async || {
        let status = rig.client.schedule_status(Default::default()).await;
        status.unwrap().models[0].waiting_requests > 0
    })
    .await;
}

/// What ends the wait.
#[derive(Clone, Copy)]
enum Release {
    EngineIsFree,
    NodeStops,
}

async fn run(front: Front, release: Release) {
    let options = GatewayOptions {
        queue: QueueOptions {
            timeout: Duration::from_secs(300),
            ..QueueOptions::default()
        },
        ..gateway_options()
    };
    let mut rig = Rig::start(front, options).await;
    let mut index = rig.index.take();
    drain_only(&rig, 1).await;
    let long = v1::ScheduleRequest {
        total_tokens: 500_000,
        streamed: true,
        ..(&PromptTokens::new("m", &[1; 32])).into()
    };
    let (_, running) = rig.client.schedule(long).await.unwrap();

    let meanwhile = async {
        until_waiting(&rig).await;
        rig.budget.expire(Instant::now() + 2 * CLIENT_TIMEOUT);
        drain_only(&rig, 0).await;
        match release {
            Release::NodeStops => Some(index.take().unwrap().stop().await),
            Release::EngineIsFree => {
                running.cancel();
                None
            }
        }
    };
    let request = prompt(&"a".repeat(5000));
    let (reply, _port) = tokio::join!(rig.post("Bearer key", &request), meanwhile);
    assert_eq!(
        (reply.status, reply.header(ENGINE)),
        (200, &*rig.engines[1].address),
        "{front:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_request_is_no_slow_client_and_avoids_an_engine_that_has_left() {
    futures_util::future::join_all(FRONTS.map(|front| run(front, Release::EngineIsFree))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn local_choice_after_a_wait_avoids_an_engine_that_has_left() {
    futures_util::future::join_all(FRONTS.map(|front| run(front, Release::NodeStops))).await;
}
