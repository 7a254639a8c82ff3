//! Chooses between an empty engine and one that has cached most of a prompt.

use kvindex_scheduler::{
    Cached, Candidate, Candidates, Decision, Ending, Matches, NoEngine, Offer, Request, RequestId,
    Scheduler,
};
use std::sync::Arc;
use std::time::Duration;

fn main() -> Result<(), NoEngine> {
    let mut scheduler = Scheduler::default();
    let now = Duration::ZERO;
    let cold = scheduler.add_engine(now);
    let warm = scheduler.add_engine(now);
    let candidates: Candidates = [cold, warm].map(Candidate::new).into_iter().collect();
    let matches: Matches = [(warm, Cached::on_device(900))].into_iter().collect();
    let offer = Offer {
        matches,
        ..Offer::new(Arc::new(candidates))
    };
    let id = RequestId(1);
    let submission = scheduler.submit(now, id, Request::matched(1000), offer)?;
    let Some(Decision::Assigned(assignment)) = submission.decision() else {
        unreachable!("the request may not wait, and is not sheddable");
    };
    assert_eq!(assignment.plan.first().engine, warm);
    println!("chosen as {}", assignment.reason.name());
    scheduler.end_prefill(Duration::from_millis(100), id);
    scheduler.finish(Duration::from_secs(2), id, Ending::Served);
    Ok(())
}
