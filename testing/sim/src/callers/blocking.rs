//! A simple router without the client: it calls the blocking `Schedule` at any node, repeats that
//! call, and reports the end to one node, once or twice.

use kvindex_client::v1;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

use super::connection::Connection;
use super::{count_decision, draw_patience};
use crate::invariants::{ONE_DECISION, StableScheduler};
use crate::mutation::Mutation;
use crate::rng::Rng;
use crate::world::World;

/// This router renews nothing, so its lease covers the whole response.
const LEASE_MS: u32 = 4_000;
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) async fn serve(
    world: Arc<World>,
    connection: Arc<Connection>,
    request: v1::ScheduleRequest,
    mut rng: Rng,
) {
    let mut request = v1::ScheduleRequest {
        request_id: rng.next(),
        lease_ms: LEASE_MS,
        ..request
    };
    let nodes: Vec<_> = world.nodes().iter().map(|node| node.number).collect();
    let any_node = |rng: &mut Rng| rng.pick(&nodes).copied().unwrap_or(1);
    let (patience, is_leaving) = draw_patience(&request, &mut rng);
    let began = Instant::now();
    let scheduler = StableScheduler::find(&world);
    let is_stable = || scheduler.is_some() && scheduler == StableScheduler::find(&world);

    let first = timeout(patience, connection.schedule(any_node(&mut rng), &request)).await;
    if first.is_err() && is_leaving {
        return world.requests.count(|counts| counts.left += 1);
    }
    let mut choice = first.ok().flatten();
    if choice.is_none() || rng.percent(50) {
        if world.mutation == Mutation::ForgetRequest {
            request.request_id = rng.next();
        }
        let repeated = timeout(patience, connection.schedule(any_node(&mut rng), &request)).await;
        let repeated = repeated.ok().flatten();
        let is_within_lease = began.elapsed() < Duration::from_millis(LEASE_MS.into());
        if let (Some(first), Some(repeated)) = (&choice, &repeated)
            && is_within_lease
            && is_stable()
        {
            compare(&world, first, repeated);
        }
        choice = choice.or(repeated);
    }
    let Some(choice) = choice.filter(|choice| !choice.plan.is_empty()) else {
        return;
    };
    count_decision(&world, &choice);

    sleep(Duration::from_millis(rng.within(0..1_500))).await;
    let node = any_node(&mut rng);
    let reservation = choice.reservation.unwrap_or_default();
    for _ in 0..=rng.below(2) {
        let _ = timeout(
            REPORT_TIMEOUT,
            connection.report_end(node, reservation.clone()),
        )
        .await;
    }
}

fn compare(world: &World, first: &v1::ScheduleResponse, repeated: &v1::ScheduleResponse) {
    // A refusal reserves nothing, so the repeated call is a new attempt.
    if first.plan.is_empty() {
        return;
    }
    world.requests.count(|counts| counts.compared += 1);
    if first.plan != repeated.plan {
        let detail = format!(
            "the first call got {:?}, the repeated one {:?}",
            first.plan, repeated.plan
        );
        world.checker.fail(ONE_DECISION, detail);
    }
}
