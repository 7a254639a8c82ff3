//! Computes the worked example of `docs/router/routing.md`, and compares it with the table on that
//! page.

use std::sync::Arc;
use std::time::Duration;

use super::Scheduler;
use crate::estimate::{AnswerJob, Batch, CostModel, FleetMeans, PromptJob};
use crate::work::Work;
use crate::{Cached, Candidate, Decision, EngineId, Offer, Reason, Request, RequestId};

const ENGINES: [EngineId; 3] = [EngineId(0), EngineId(1), EngineId(2)];
const CACHE_TOKENS: u64 = 200_000;
const PROMPT_TOKENS: u32 = 12_000;
/// The prompt's match at each engine.
const CACHED_TOKENS: [u32; 3] = [10_000, 8000, 0];
const ROWS: [&str; 7] = [
    "waiting for earlier prompts",
    "waiting for a batch slot",
    "computing the prompt",
    "delaying others",
    "generating the answer",
    "keeping the load even",
    "**cost**",
];

fn offer(engines: &[EngineId]) -> Offer {
    Offer {
        candidates: Arc::new(engines.iter().copied().map(Candidate::new).collect()),
        ..Offer::default()
    }
}

/// Returns the scheduler and its time. A computes one prompt, B generates four answers, and C
/// three.
fn busy_fleet() -> (Scheduler, Duration) {
    let mut scheduler = Scheduler::default();
    let mut now = Duration::ZERO;
    for _ in ENGINES {
        let engine = scheduler.add_engine(now);
        scheduler.set_cache_tokens(engine, Some(CACHE_TOKENS));
    }
    let [a, b, c] = ENGINES;
    for (id, engine) in (1..).map(RequestId).zip([b, b, b, b, c, c, c]) {
        let sent = scheduler.submit(now, id, Request::matched(2000), offer(&[engine]));
        assert!(sent.is_ok());
        now += scheduler.prefill_time(2000);
        scheduler.end_prefill(now, id);
    }
    let long = Request::matched(20_000);
    let sent = scheduler.submit(now, RequestId(8), long, offer(&[a]));
    assert!(sent.is_ok());
    (scheduler, now)
}

/// Returns the seconds of each of `ROWS` at one engine.
fn column(scheduler: &Scheduler, request: &Request, engine: EngineId) -> [f64; 7] {
    let Scheduler {
        ledger, estimator, ..
    } = scheduler;
    let model = CostModel::new(ledger, estimator, FleetMeans::new(ledger, &ENGINES));
    let cached = Cached::on_device(CACHED_TOKENS[engine.index()]);
    let work = estimator
        .speeds
        .usual_seconds(Work::for_prompt(request.tokens, cached));
    let prompt_job = PromptJob {
        usual_work: work,
        own_context: Some(0.0),
        ..PromptJob::default()
    };
    let answer_job = AnswerJob {
        prompt_tokens: request.tokens,
        prefix: &request.prefix,
        sequences: 1.0,
        answer_tokens: estimator.traffic.expected_answer_tokens(request),
        queued_ahead: Batch::default(),
    };
    let prompt = model.prompt_cost(engine, prompt_job);
    let answer = model.answer_cost(engine, answer_job);
    let balance = model.engine_cost(engine, None);
    [
        prompt.wait,
        answer.wait,
        work,
        (prompt.total - prompt.wait - work).max(0.0),
        answer.total - answer.wait,
        balance.total,
        (prompt + answer + balance).total,
    ]
}

#[test]
fn documented_example_has_the_schedulers_numbers() {
    let (mut scheduler, now) = busy_fleet();
    let request = Request {
        conversation: Some(1),
        fallbacks: 2,
        ..Request::matched(PROMPT_TOKENS)
    };
    let columns = ENGINES.map(|engine| column(&scheduler, &request, engine));
    let table: String = ROWS
        .iter()
        .enumerate()
        .map(|(row, name)| {
            let [a, b, c] = columns.map(|column| column[row]);
            format!("| {name} | {a:.2} | {b:.2} | {c:.2} |\n")
        })
        .collect();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/router/routing.md");
    let page = std::fs::read_to_string(path).expect("the page is in the repository");
    assert!(
        page.contains(&table),
        "put these rows into docs/router/routing.md, and update its text and picture:\n{table}"
    );

    let offer = Offer {
        matches: ENGINES
            .into_iter()
            .zip(CACHED_TOKENS.map(Cached::on_device))
            .collect(),
        ..offer(&ENGINES)
    };
    let submitted = scheduler.submit(now, RequestId(9), request, offer);
    let decision = submitted.map(crate::Submission::decision);
    let Ok(Some(Decision::Assigned(assignment))) = decision else {
        panic!("{decision:?}");
    };
    let [a, b, c] = ENGINES;
    assert_eq!(
        assignment.plan.first().engine,
        b,
        "the page says that B wins"
    );
    assert_eq!(assignment.reason, Reason::BestMatchBusy);
    assert_eq!(assignment.fallbacks, [c, a]);
}
