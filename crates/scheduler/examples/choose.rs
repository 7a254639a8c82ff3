//! Chooses between an empty engine and one that has cached most of a prompt.

use kvindex_scheduler::{
    Cached, Candidate, Decision, Ending, Matches, NoEngine, Offer, Request, RequestId, Scheduler,
};
use std::sync::Arc;
use std::time::Duration;

fn main() -> Result<(), NoEngine> {
    let mut scheduler = Scheduler::default();
    let now = Duration::ZERO;
    let cold = scheduler.add_engine(now);
    let warm = scheduler.add_engine(now);
    let offer = Offer {
        candidates: Arc::new([cold, warm].into_iter().map(Candidate::new).collect()),
        matches: Matches::from_iter([(warm, Cached::on_device(900))]),
        ..Offer::default()
    };
    let id = RequestId(1);
    let decision = scheduler.submit(now, id, Request::matched(1000), offer)?;
    let Some(Decision::Assigned(assignment)) = decision else {
        unreachable!("the request may not wait, and is not sheddable");
    };
    assert_eq!(assignment.prefill.engine, warm);
    println!("chosen as {}", assignment.reason.name());
    scheduler.end_prefill(Duration::from_millis(100), id);
    scheduler.finish(Duration::from_secs(2), id, Ending::Served);
    Ok(())
}
