//! Runs the queue's example of `docs/router/queue.md`, and compares it with the table on that
//! page.

use kvindex_scheduler::DEFAULT_QUEUE_TIMEOUT;
use std::time::Duration;

use crate::fleet::{Fleet, Job, USUAL};

const ENGINE_NAMES: [&str; 2] = ["A", "B"];
const ANSWER_TOKENS: u32 = 10;

struct Arrival {
    time: Duration,
    tokens: u32,
}

const ARRIVALS: [Arrival; 5] = [
    Arrival {
        time: Duration::ZERO,
        tokens: 40_000,
    },
    Arrival {
        time: Duration::ZERO,
        tokens: 20_000,
    },
    Arrival {
        time: Duration::from_millis(500),
        tokens: 30_000,
    },
    Arrival {
        time: Duration::from_secs(1),
        tokens: 10_000,
    },
    Arrival {
        time: Duration::from_millis(1500),
        tokens: 200,
    },
];

/// Returns the finished jobs, in the order of `ARRIVALS`.
fn run(queue_timeout: Duration) -> Vec<Job> {
    let mut fleet = Fleet::new(&[USUAL; ENGINE_NAMES.len()]);
    for arrival in ARRIVALS {
        fleet.run(arrival.time.saturating_sub(fleet.rig.now));
        let mut job = Job::new(fleet.prompt(arrival.tokens), ANSWER_TOKENS);
        job.request.queue_timeout = queue_timeout;
        fleet.submit(job);
    }
    fleet.drain();
    fleet.jobs
}

/// Returns a time as the page writes it, rounded to a tenth of a second.
fn seconds(time: Duration) -> String {
    let tenths = (time.as_millis() + 50) / 100;
    format!("{}.{} s", tenths / 10, tenths % 10)
}

/// Returns a number below a million as the page writes it.
fn with_comma(number: u32) -> String {
    if number < 1000 {
        return number.to_string();
    }
    format!("{},{:03}", number / 1000, number % 1000)
}

#[test]
fn timeline_has_the_schedulers_numbers() {
    let with_queue = run(DEFAULT_QUEUE_TIMEOUT);
    let without_queue = run(Duration::ZERO);
    let rows = ARRIVALS.iter().enumerate().map(|(index, arrival)| {
        let job = &with_queue[index];
        let cells = [
            (index + 1).to_string(),
            with_comma(arrival.tokens),
            seconds(arrival.time),
            seconds(job.waited),
            ENGINE_NAMES[job.engine.unwrap()].to_owned(),
            seconds(job.first_token.unwrap()),
            seconds(without_queue[index].first_token.unwrap()),
        ];
        format!("| {} |", cells.join(" | "))
    });
    let table = rows.into_iter().collect::<Vec<_>>().join("\n");
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/router/queue.md");
    let page = std::fs::read_to_string(path).expect("the page is in the repository");
    assert!(
        page.contains(&table),
        "put these rows into docs/router/queue.md, and update its text and picture:\n{table}"
    );
}
