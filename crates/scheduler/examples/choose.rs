//! Chooses between an empty engine and one that has cached most of a prompt.

use kvindex_scheduler::{
    Cached, Candidate, Ending, EngineId, NoEngine, Request, RequestId, Scheduler,
};

fn main() -> Result<(), NoEngine> {
    let cold = EngineId::new("a", 0);
    let warm = EngineId::new("b", 0);
    let candidates = vec![
        Candidate::new(cold),
        Candidate {
            cached: Cached::on_device(900),
            ..Candidate::new(warm)
        },
    ];
    let mut scheduler = Scheduler::default();
    scheduler.submit(0.0, RequestId(1), Request::matched(1000), candidates)?;
    for (id, assignment) in scheduler.dispatch(0.0) {
        assert_eq!(assignment.prefill.engine, warm);
        println!("chosen as {}", assignment.reason.name());
        scheduler.end_prefill(0.1, id);
        scheduler.finish(2.0, id, Ending::Served);
    }
    Ok(())
}
