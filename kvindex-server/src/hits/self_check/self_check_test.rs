//! The self-check's verdict on steady traffic, with faults and with healthy look-alikes.
#![allow(clippy::unwrap_used)]

use kvindex_core::WorkerSpec;
use kvindex_traffic::MAX_MINUTES;

use super::*;
use crate::hits::engines::{KnownEngines, step_at};
use crate::hits::{EngineCounters, EventProgress, EventSupply, ModelHits};

const QUIET: [&str; 0] = [];

/// One second of an engine with blocks of 16 tokens, and of its router.
#[derive(Debug, Clone, Copy)]
struct Second {
    requests: u64,
    served: u64,
    reused: u64,
    external: u64,
    queries: u64,
    queried: u64,
    matched: u64,
    batches: u64,
    is_followed: bool,
    is_complete: bool,
}

const HEALTHY: Second = Second {
    requests: 10,
    served: 10_000,
    reused: 7_000,
    external: 0,
    queries: 10,
    queried: 10_000,
    matched: 7_000,
    batches: 10,
    is_followed: true,
    is_complete: true,
};
const NO_MATCH: Second = Second {
    matched: 0,
    ..HEALTHY
};
const NO_BATCH: Second = Second {
    batches: 0,
    ..HEALTHY
};

struct Fleet {
    worker: WorkerSpec,
    hits: ModelHits,
    routers: RouterEvidence,
    counters: EngineCounters,
    batches: u64,
    now_ms: u64,
}

impl Fleet {
    fn new() -> Self {
        let worker = WorkerSpec::new(WorkerId::new("engine-7").unwrap(), "m");
        let hits = ModelHits::new("t", "m", 0);
        hits.add_engine(&worker.id, 0, EventSupply::Expected);
        hits.state.lock().history.hashing = Some((16, Default::default()));
        Self {
            worker,
            hits,
            routers: RouterEvidence::default(),
            counters: EngineCounters::default(),
            batches: 0,
            now_ms: 3_600_000,
        }
    }

    /// Repeats a second, and returns the causes of the findings afterwards.
    fn run(&mut self, seconds: u32, second: Second) -> Vec<&'static str> {
        for _ in 0..seconds {
            self.now_ms += 1000;
            self.batches += second.batches;
            let prompts = &mut self.counters.prompts;
            prompts.tokens += second.served;
            prompts.cached += second.reused;
            prompts.external += second.external;
            *prompts.requests.get_or_insert(0) += second.requests;
            self.counters.events = second.is_followed.then_some(EventProgress {
                is_followed: true,
                mark: self.batches,
                is_complete: second.is_complete,
            });
            self.hits
                .read_counters(&self.worker, "address", self.counters, self.now_ms);
            if second.queries > 0 {
                self.routers
                    .queries
                    .at(step_at(self.now_ms))
                    .merge(QuerySums {
                        queries: second.queries,
                        tokens: TokenSums {
                            prompt: second.queried,
                            cached: second.matched,
                        },
                    });
            }
        }
        self.verdict()
            .findings
            .iter()
            .map(|found| found.cause)
            .collect()
    }

    fn window(&self) -> Window {
        Window::ending_with(step_at(self.now_ms), MAX_MINUTES)
    }

    fn verdict(&self) -> ModelVerdict {
        ModelVerdict::new(
            &self.routers,
            &self.hits.evidence(self.now_ms),
            self.window(),
        )
    }
}

#[test]
fn mismatch_begins_and_ends_within_a_minute() {
    for matched in [0, 3_000] {
        let mut fleet = Fleet::new();
        assert_eq!(fleet.run(900, HEALTHY), QUIET);
        assert_eq!(fleet.verdict().not_checked, None);
        assert_eq!(
            fleet.run(60, Second { matched, ..HEALTHY }),
            ["prompt_mismatch"]
        );
        assert_eq!(fleet.run(40, HEALTHY), QUIET);
    }
}

#[test]
fn healthy_fleets_are_quiet_at_all_times() {
    type Change = fn(&mut Second);
    let cases: [(&str, Second, Change); 10] = [
        ("no events", NO_MATCH, |load| load.is_followed = false),
        ("disconnected", NO_BATCH, |load| load.is_followed = false),
        ("a tier without events", NO_MATCH, |load| {
            load.external = 7_000;
        }),
        ("cold", NO_MATCH, |load| load.reused = 1_000),
        (
            "idle",
            Second {
                reused: 0,
                ..NO_BATCH
            },
            |load| load.served = 0,
        ),
        (
            "short prompts",
            Second {
                reused: 0,
                ..NO_BATCH
            },
            |load| load.requests = 700,
        ),
        ("fully cached prompts", NO_BATCH, |load| load.reused = 9_840),
        ("most traffic bypasses the router", NO_MATCH, |load| {
            load.queried = 4_000;
        }),
        (
            "only the bypass reuses",
            Second {
                reused: 4_000,
                ..NO_MATCH
            },
            |load| load.queried = 6_000,
        ),
        ("a query for each candidate", HEALTHY, |load| {
            load.queried = 80_000;
        }),
    ];
    for (name, mut second, change) in cases {
        change(&mut second);
        let mut fleet = Fleet::new();
        for _ in 0..100 {
            assert_eq!(fleet.run(7, second), QUIET, "{name}");
        }
    }
}

#[test]
fn decode_workers_are_no_evidence() {
    let mut fleet = Fleet::new();
    fleet.worker.role = Some("decode".into());
    assert_eq!(
        fleet.run(
            300,
            Second {
                batches: 0,
                ..NO_MATCH
            }
        ),
        QUIET
    );
}

#[test]
fn late_join_has_three_minutes_to_heal() {
    let partial = |second| Second {
        is_complete: false,
        ..second
    };
    for (afterwards, expected) in [(HEALTHY, &QUIET[..]), (NO_MATCH, &["prompt_mismatch"])] {
        let mut fleet = Fleet::new();
        for _ in 0..18 {
            assert_eq!(fleet.run(10, partial(NO_MATCH)), QUIET);
        }
        assert_eq!(fleet.run(60, partial(afterwards)), expected);
    }
}

#[test]
fn check_that_could_not_run_says_why() {
    let unqueried = Second {
        queries: 0,
        ..HEALTHY
    };
    for (seconds, second, reason) in [
        (60, unqueried, "No router has queried"),
        (2, NO_MATCH, "too few queries"),
        (
            60,
            Second {
                queried: 100,
                ..NO_MATCH
            },
            "less than half",
        ),
    ] {
        let mut fleet = Fleet::new();
        assert_eq!(fleet.run(seconds, second), QUIET);
        assert!(fleet.verdict().not_checked.unwrap().contains(reason));
    }

    let mut scheduled = Fleet::new();
    scheduled.routers.has_reports = true;
    assert_eq!(scheduled.run(300, unqueried), QUIET);
    assert_eq!(scheduled.verdict().not_checked, None);
    scheduled.now_ms += 61_000;
    assert!(
        scheduled
            .verdict()
            .not_checked
            .unwrap()
            .contains("counters")
    );
}

#[test]
fn stalled_engine_is_named_until_its_next_event() {
    let mut fleet = Fleet::new();
    fleet.run(60, HEALTHY);
    assert_eq!(fleet.run(30, NO_BATCH), QUIET);
    assert_eq!(fleet.run(1, NO_BATCH), ["events_stalled"]);
    let finding = fleet.verdict().findings.remove(0);
    assert!(finding.message.contains("engine-7") && !finding.is_alarm);
    assert_eq!(fleet.run(1, HEALTHY), QUIET);
}

#[test]
fn missing_events_are_an_alarm_only_for_a_queried_model_that_had_some() {
    let mut fleet = Fleet::new();
    fleet.run(5, HEALTHY);
    let mut engines = KnownEngines::default();
    engines.add(&fleet.worker.id, 0, EventSupply::Absent);
    let findings = |routers: &RouterEvidence, engines: &KnownEngines| {
        ModelVerdict::new(routers, &engines.evidence(fleet.now_ms), fleet.window()).findings
    };
    assert_eq!(findings(&fleet.routers, &engines), []);
    engines.record_events(fleet.now_ms);
    assert_eq!(findings(&fleet.routers, &engines), [events_stopped()]);
    assert_eq!(findings(&RouterEvidence::default(), &engines), []);
}

#[test]
fn made_up_names_are_bounded_hide_no_frequent_one_and_expire() {
    let mut table = FailedQueries::default();
    let frequent = QueryFailure::unknown_model("t", "lama");
    for number in 0..1000 {
        table.record(frequent.clone(), 0);
        let name = number.to_string().repeat(200);
        table.record(QueryFailure::unknown_model("t", &name), 0);
        table.record(QueryFailure::unknown_model(&name, "m"), 0);
    }
    let recent = table.recent(60_000);
    assert_eq!(recent.len(), 8 + 255);
    assert!(recent.contains(&(frequent, 1000)));
    assert_eq!(table.recent(60_001), []);
}
