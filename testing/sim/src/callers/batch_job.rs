//! A batch job below the highest priority. Its requests have no deadline, so only the order of the
//! queue keeps its one longer prompt from starving.
//!
//! The job has its own model, and so its own scheduler. The queue orders requests by their
//! estimated prefill time on arrival. If other callers raised the speed estimate by a tenth, newer
//! requests would rightly overtake these minute-long prompts for several seconds.

use kvindex_client::{Client, v1};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::sleep;

use super::Router;
use crate::invariants::NO_STARVATION;
use crate::rng::Rng;
use crate::workers::BATCH_MODEL;
use crate::world::World;

/// An engine computes one such prompt at a time. The longer one takes about a second more.
const USUAL_TOKENS: u64 = 300_000;
pub(super) const LONGER_TOKENS: u64 = 302_000;
/// The number of usual prompts that the job keeps open.
const CONCURRENCY: usize = 4;
/// The time for which a request occupies the engine.
const SERVICE_TIME: Duration = Duration::from_millis(150);
/// About ten requests go before the longer one. The rest allows for a deposed leader, at which it
/// may wait for several leases.
const MAX_OVERTAKING: u64 = 80;

/// Sends requests until the engines stop.
pub(crate) async fn run(world: Arc<World>) {
    let _running = world.requests.begin_request();
    let mut router = Router::start(&world, &mut Rng::from_seed(world.plan.seed, "batch job"));
    let overtaking = Arc::new(AtomicU64::new(0));
    for _ in 0..CONCURRENCY {
        let client = router.client.clone();
        let overtaking = Arc::clone(&overtaking);
        let world = Arc::clone(&world);
        router.requests.spawn(async move {
            loop {
                let has_waited = serve(&client, USUAL_TOKENS).await;
                if has_waited && overtaking.fetch_add(1, Ordering::Relaxed) >= MAX_OVERTAKING {
                    let detail = format!("{MAX_OVERTAKING} requests have passed a longer one");
                    return world.checker.fail(NO_STARVATION, detail);
                }
            }
        });
    }
    while !world.engines_stopped() {
        serve(&router.client, LONGER_TOKENS).await;
        overtaking.store(0, Ordering::Relaxed);
    }
    router.requests.shutdown().await;
    let _ = router.client.flush().await;
}

/// Returns true if a node has assigned the request after a wait.
async fn serve(client: &Client, tokens: u64) -> bool {
    let request = v1::ScheduleRequest {
        prompt: Some(v1::Prompt {
            model: BATCH_MODEL.into(),
            ..v1::Prompt::default()
        }),
        unmatched: "batch".into(),
        candidates: vec![v1::CandidateSet {
            names: vec!["batch-engine".into()],
            ..v1::CandidateSet::default()
        }],
        total_tokens: tokens,
        streamed: true,
        priority: -1,
        outranked: true,
        queue_timeout_ms: Some(u32::MAX),
        ..v1::ScheduleRequest::default()
    };
    let scheduled = client.schedule(request).await;
    sleep(SERVICE_TIME).await;
    let Ok((choice, reservation)) = scheduled else {
        return false;
    };
    // A cancellation keeps the scheduler from learning the short service time as a speed.
    reservation.cancel();
    choice.waited_ms > 0
}
