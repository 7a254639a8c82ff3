//! The self-check's verdict on simulated traffic, with faults and with healthy look-alikes. Queries
//! and events take the real path through `ModelHits`, on a simulated clock.

use kvindex_core::hash::HashScheme;
use kvindex_core::ids::Group;
use kvindex_core::internal::{ChangeEvent, Namespace};
use kvindex_core::{BatchSeq, DpRank, Prompt, Query, SequenceHash, StreamId, Tier, WorkerSpec};
use kvindex_ingest::TrustState;
use kvindex_proto::v1::RequestState;
use std::collections::VecDeque;

use super::*;
use crate::engines::KnownEngines;
use crate::prompt_checks::Hashing;
use crate::{
    EngineCounters, EventProgress, EventSupply, FleetMatches, ModelHits, QueryContext, RouteReport,
    StreamCounts,
};

const QUIET: [&str; 0] = [];
const MISMATCH_ALARM: [&str; 1] = ["prompt_mismatch alarm"];
const BLOCK_SIZE: u32 = 16;
const PROMPT_BLOCKS: u64 = 20;

/// One second of an engine and its router. Each request has a new prompt, which no engine matches.
#[derive(Debug, Clone, Copy)]
struct Load {
    /// Requests that the engine gets as they were queried.
    right: u64,
    /// Requests that the engine gets in another form.
    wrong: u64,
    /// Requests that are queried, and then refused or answered from a cache.
    refused: u64,
    /// Requests that reach the engine without a query.
    unqueried: u64,
    queries_per_request: u64,
    queue_seconds: u64,
    /// Blocks at the end of a prompt that the engine does not store.
    unstored_blocks: u64,
    has_schedule_calls: bool,
    lacks_node: bool,
    has_counters: bool,
    has_events: bool,
    is_followed: bool,
    is_complete: bool,
    /// Whether the new blocks continue a prefix that the index has missed.
    is_unplaced: bool,
    /// The engines of the model. All requests go to the first.
    engines: usize,
    /// Those of them whose streams are `live` in any case.
    sound_engines: usize,
    /// Whether the router reports the requests that the engine has served.
    reports: bool,
}

const HEALTHY: Load = Load {
    right: 5,
    wrong: 0,
    refused: 0,
    unqueried: 0,
    queries_per_request: 1,
    queue_seconds: 0,
    unstored_blocks: 0,
    has_schedule_calls: false,
    lacks_node: false,
    has_counters: true,
    has_events: true,
    is_followed: true,
    is_complete: true,
    is_unplaced: false,
    engines: 2,
    sound_engines: 0,
    reports: false,
};
const ALL_WRONG: Load = Load {
    right: 0,
    wrong: 5,
    ..HEALTHY
};
const NO_QUERIES: Load = Load {
    right: 0,
    unqueried: 5,
    ..HEALTHY
};
const NO_EVENTS: Load = Load {
    has_events: false,
    ..HEALTHY
};

/// Returns the blocks of the prompt with this number.
fn blocks(prompt: u64) -> Vec<SequenceHash> {
    let hash = |block: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&block.to_le_bytes(), prompt);
    (0..PROMPT_BLOCKS).map(hash).map(SequenceHash).collect()
}

struct Fleet {
    worker: WorkerSpec,
    hits: ModelHits,
    matches: StepRing<u64>,
    counters: EngineCounters,
    /// The engine's waiting prompts, each with the time at which it is served.
    queue: VecDeque<(u64, u64)>,
    prompts: u64,
    batches: u64,
    now_ms: u64,
    verdict: ModelVerdict,
}

impl Fleet {
    fn new() -> Self {
        let worker = WorkerSpec::new(WorkerId::new("engine-7").unwrap(), "m");
        let hits = ModelHits::new("t", "m", 0);
        hits.add_engine(&worker.id, 0, EventSupply::Expected);
        Self {
            worker,
            hits,
            matches: StepRing::default(),
            counters: EngineCounters::default(),
            queue: VecDeque::new(),
            prompts: 0,
            batches: 0,
            now_ms: 3_600_000,
            verdict: ModelVerdict::default(),
        }
    }

    /// Repeats a second, and returns the findings afterwards.
    fn run(&mut self, seconds: u32, load: Load) -> Vec<String> {
        for _ in 0..seconds {
            self.now_ms += 1000;
            self.route(load);
            self.serve(load);
            self.judge(load);
        }
        let describe = |found: &HitFinding| {
            let level = if found.is_alarm { "alarm" } else { "warning" };
            format!("{} {level}", found.cause)
        };
        self.verdict.findings.iter().map(describe).collect()
    }

    fn assert_quiet(&mut self, seconds: u32, load: Load, name: &str) {
        for second in 0..seconds {
            assert_eq!(self.run(1, load), QUIET, "{name}, second {second}");
        }
    }

    fn new_prompt(&mut self) -> u64 {
        self.prompts += 1;
        self.prompts
    }

    fn route(&mut self, load: Load) {
        let due_ms = self.now_ms + 1000 * load.queue_seconds;
        for _ in 0..load.right {
            let prompt = self.query_new_prompt(load);
            self.queue.push_back((due_ms, prompt));
        }
        for _ in 0..load.wrong {
            self.query_new_prompt(load);
        }
        for _ in 0..load.refused {
            self.query_new_prompt(Load {
                reports: false,
                ..load
            });
        }
        for _ in 0..load.wrong + load.unqueried {
            let prompt = self.new_prompt();
            self.queue.push_back((due_ms, prompt));
        }
        if load.has_schedule_calls {
            self.hits.record_schedule_call(self.now_ms);
        }
    }

    fn query_new_prompt(&mut self, load: Load) -> u64 {
        let prompt = self.new_prompt();
        let hashes = blocks(prompt);
        let query =
            Query::new("m", Prompt::SequenceHashes(&hashes)).with_block_size(Some(BLOCK_SIZE));
        let context = QueryContext {
            will_report: load.reports,
            is_scheduled: false,
            total_tokens: 0,
            repeated_tokens: 0,
        };
        for _ in 0..load.queries_per_request {
            *self.matches.at(step_at(self.now_ms)) += 1;
            let tokens = query.prompt_tokens() as u64;
            let matches = FleetMatches::default();
            if let Some(sample) = self
                .hits
                .record(tokens, &query, &matches, context, self.now_ms)
            {
                self.report_served(sample);
            }
        }
        prompt
    }

    fn report_served(&self, sample: u32) {
        let report = RouteReport {
            sample,
            worker: self.worker.id.clone(),
            dp_rank: DpRank(0),
            state: RequestState::Ended,
            is_unverified: false,
            cached_tokens: None,
            prompt_tokens: None,
            has_usage: false,
            pull_tokens: 0,
        };
        self.hits.report(report, &self.worker, self.now_ms);
    }

    fn serve(&mut self, load: Load) {
        while let Some(&(due_ms, prompt)) = self.queue.front()
            && due_ms <= self.now_ms
        {
            self.queue.pop_front();
            self.counters.prompts.tokens += PROMPT_BLOCKS * u64::from(BLOCK_SIZE);
            *self.counters.prompts.requests.get_or_insert(0) += 1;
            self.batches += u64::from(load.is_unplaced);
            if load.has_events && !load.is_unplaced {
                self.store_and_evict(
                    &blocks(prompt)[..(PROMPT_BLOCKS - load.unstored_blocks) as usize],
                );
            }
        }
        self.counters.events = load.is_followed.then_some(EventProgress {
            mark: self.batches,
            is_followed: true,
        });
        self.counters.waiting = self.queue.len() as u32;
        if load.has_counters {
            self.hits
                .read_counters(&self.worker, "address", self.counters, self.now_ms);
        }
    }

    /// Applies a batch after which the blocks are gone again, so that no look at the index would
    /// ever find them.
    fn store_and_evict(&mut self, blocks: &[SequenceHash]) {
        let stream = &StreamId::new(self.worker.id.clone(), DpRank(0));
        let namespace = &Namespace {
            tenant: "t".into(),
            model: "m".into(),
            lora: None,
            block_size: BLOCK_SIZE,
            scheme: HashScheme::default(),
        };
        let mut changes = self.hits.collector(self.worker.clone().into());
        changes.events_ms = Some(self.now_ms);
        changes.device_hashing = Some(Hashing {
            block_size: BLOCK_SIZE,
            scheme: HashScheme::default(),
            group_blocks: 1,
        });
        changes.record(ChangeEvent::Stored {
            stream,
            batch: BatchSeq(self.batches),
            tier: &Tier::Device,
            group: Group(0),
            namespace,
            blocks,
            before: &[],
        });
        changes.record(ChangeEvent::Cleared {
            stream,
            tier: None,
            blocks: blocks.len() as _,
        });
        self.hits.apply(&changes, self.now_ms);
        self.batches += 1;
    }

    fn routers(&self) -> RouterEvidence {
        let mut routers = RouterEvidence {
            matches: self.matches.clone(),
            last_scheduled_ms: self.hits.last_scheduled_ms(),
            ..RouterEvidence::default()
        };
        let window = Window::ending_with(step_at(self.now_ms), MAX_MINUTES);
        for (step, sums) in self.hits.check_sums(window) {
            *routers.checks.at(step) = sums;
        }
        routers
    }

    fn judge(&mut self, load: Load) {
        let state = if load.is_followed {
            TrustState::Live
        } else {
            TrustState::Suspect
        };
        self.hits.expire_checks(self.now_ms, |_| Some(state));
        let troubled = load.engines - load.sound_engines;
        let streams = StreamCounts {
            all: load.engines,
            partial: troubled * usize::from(!load.is_complete),
            unplaced: troubled * usize::from(load.is_unplaced),
            unreliable: troubled * usize::from(!load.is_followed),
            has_hybrid: false,
        };
        let engines = self.hits.evidence(streams, self.now_ms);
        let routers = RouterEvidence {
            is_incomplete: load.lacks_node,
            ..self.routers()
        };
        self.verdict = self.verdict.next(&routers, &engines, self.now_ms);
    }
}

#[test]
fn mismatch_begins_and_ends_in_about_two_minutes() {
    for has_counters in [true, false] {
        let healthy = Load {
            has_counters,
            ..HEALTHY
        };
        let mut fleet = Fleet::new();
        assert_eq!(fleet.run(300, healthy), QUIET);
        assert_eq!(fleet.verdict.not_checked, None);
        assert_eq!(
            fleet.run(
                140,
                Load {
                    has_counters,
                    ..ALL_WRONG
                }
            ),
            MISMATCH_ALARM
        );
        assert_eq!(fleet.run(150, healthy), QUIET);
    }
}

#[test]
fn mismatch_is_found_whatever_else_the_fleet_does() {
    for (name, load) in [
        (
            "nearly all prompts",
            Load {
                right: 1,
                wrong: 10,
                ..HEALTHY
            },
        ),
        (
            "a fifth of the prompts, with reports",
            Load {
                right: 4,
                wrong: 1,
                reports: true,
                ..HEALTHY
            },
        ),
        (
            "one disconnected engine of three",
            Load {
                engines: 3,
                sound_engines: 2,
                is_followed: false,
                ..ALL_WRONG
            },
        ),
        (
            "a queue",
            Load {
                queue_seconds: 60,
                ..ALL_WRONG
            },
        ),
        (
            "a query for each candidate",
            Load {
                queries_per_request: 4,
                ..ALL_WRONG
            },
        ),
        (
            "other clients",
            Load {
                unqueried: 20,
                ..ALL_WRONG
            },
        ),
        (
            "refused requests",
            Load {
                refused: 5,
                ..ALL_WRONG
            },
        ),
    ] {
        assert_eq!(Fleet::new().run(240, load), MISMATCH_ALARM, "{name}");
    }
}

/// Regression test: a quota that refused some requests gave a warning, depending on the fleet's size.
#[test]
fn below_the_alarm_every_fleet_gets_the_count_and_the_same_causes() {
    for engines in [1, 4, 12] {
        for (wrong, refused) in [(1, 0), (0, 1)] {
            let load = Load {
                right: 4,
                wrong,
                refused,
                engines,
                ..HEALTHY
            };
            let mut fleet = Fleet::new();
            fleet.assert_quiet(300, load, "a fifth is missing");
            let count = fleet.verdict.missing_prompts.unwrap();
            for cause in [
                "cancelled",
                "not registered",
                "model's name",
                "another prompt",
                "from token ",
                "chat template",
            ] {
                assert!(count.contains(cause), "{count}");
            }
        }
    }
}

#[test]
fn prompts_of_one_disconnected_engine_are_not_counted() {
    let load = Load {
        refused: 2,
        engines: 3,
        sound_engines: 2,
        is_followed: false,
        ..HEALTHY
    };
    let mut fleet = Fleet::new();
    fleet.assert_quiet(300, load, "disconnected");
    assert!(fleet.verdict.not_checked.unwrap().contains("do not arrive"));
}

#[test]
fn stuck_queue_gives_no_clean_verdict() {
    let mut fleet = Fleet::new();
    let mut stuck = EngineCounters {
        waiting: 1,
        ..EngineCounters::default()
    };
    stuck.prompts.requests = Some(7);
    for _ in 0..400 {
        fleet
            .hits
            .read_counters(&fleet.worker, "stuck", stuck, fleet.now_ms);
        fleet.run(
            1,
            Load {
                wrong: 3,
                ..HEALTHY
            },
        );
    }
    assert!(fleet.verdict.not_checked.unwrap().contains("queue"));
}

#[test]
fn missing_prompts_without_further_evidence_are_only_counted() {
    let mut fleet = Fleet::new();
    fleet.run(60, HEALTHY);
    assert_eq!(fleet.verdict.missing_prompts, None);
    fleet.assert_quiet(
        300,
        Load {
            wrong: 5,
            ..HEALTHY
        },
        "half",
    );
    let count = fleet.verdict.missing_prompts.unwrap();
    assert!(count.contains("300 of 600 sampled queries"), "{count}");
}

#[test]
fn healthy_fleets_are_quiet_at_all_times() {
    let disconnected = Load {
        is_followed: false,
        ..NO_EVENTS
    };
    for (name, load) in [
        (
            "a queue of a minute",
            Load {
                queue_seconds: 60,
                ..HEALTHY
            },
        ),
        (
            "most requests are refused",
            Load {
                refused: 15,
                ..HEALTHY
            },
        ),
        (
            "a canary whose clients cancel",
            Load {
                refused: 10,
                unqueried: 20,
                ..HEALTHY
            },
        ),
        (
            "a batch job outlasts the users",
            Load {
                right: 0,
                unqueried: 3,
                ..HEALTHY
            },
        ),
        (
            "all requests are refused",
            Load {
                right: 0,
                refused: 5,
                ..HEALTHY
            },
        ),
        (
            "most traffic bypasses the router",
            Load {
                unqueried: 20,
                ..HEALTHY
            },
        ),
        (
            "a query for each candidate",
            Load {
                queries_per_request: 4,
                ..HEALTHY
            },
        ),
        (
            "refused requests, and a node that does not respond",
            Load {
                refused: 10,
                unqueried: 10,
                lacks_node: true,
                ..HEALTHY
            },
        ),
        (
            "speculative decoding",
            Load {
                unstored_blocks: 2,
                ..HEALTHY
            },
        ),
        (
            "idle",
            Load {
                right: 0,
                ..HEALTHY
            },
        ),
        ("disconnected", disconnected),
        (
            "disconnected, without counters",
            Load {
                has_counters: false,
                ..disconnected
            },
        ),
        (
            "calls of Schedule without prompts",
            Load {
                has_schedule_calls: true,
                ..NO_QUERIES
            },
        ),
    ] {
        let mut fleet = Fleet::new();
        fleet.assert_quiet(150, HEALTHY, name);
        fleet.assert_quiet(400, load, name);
        // A node that responds again would also bring its queries, which this fleet does not keep.
        let afterwards = Load {
            lacks_node: load.lacks_node,
            ..HEALTHY
        };
        fleet.assert_quiet(150, afterwards, name);
    }
}

#[test]
fn a_growing_queue_lengthens_the_wait() {
    let mut fleet = Fleet::new();
    for queue_seconds in 0..200 {
        fleet.assert_quiet(
            4,
            Load {
                queue_seconds,
                ..HEALTHY
            },
            "a growing queue",
        );
    }
}

#[test]
fn requests_in_an_engines_queue_are_not_missing() {
    for queue_seconds in [100, 900] {
        let mut fleet = Fleet::new();
        fleet.run(60, HEALTHY);
        // The engine stores the prompts of an earlier batch job, behind which the requests wait.
        for second in 0..queue_seconds {
            let prompt = fleet.new_prompt();
            fleet
                .queue
                .push_back((fleet.now_ms + 1000 * second, prompt));
        }
        let queued = Load {
            queue_seconds,
            ..HEALTHY
        };
        for _ in 0..1200 {
            fleet.assert_quiet(1, queued, "a sudden queue");
            assert_eq!(fleet.verdict.missing_prompts, None);
        }
        let reason = fleet.verdict.not_checked.unwrap_or_default();
        assert_eq!(reason.contains("queue"), queue_seconds == 900, "{reason}");
    }
}

#[test]
fn decode_workers_are_no_evidence() {
    let mut fleet = Fleet::new();
    fleet.worker.role = Some("decode".into());
    fleet.assert_quiet(300, NO_EVENTS, "decode");
}

#[test]
fn late_join_has_three_minutes_to_heal_and_is_checked_afterwards() {
    for has_counters in [true, false] {
        let partial = |load| Load {
            is_complete: false,
            has_counters,
            ..load
        };
        let mut healed = Fleet::new();
        healed.assert_quiet(170, partial(ALL_WRONG), "while it heals");
        healed.assert_quiet(300, partial(HEALTHY), "after it has healed");
        assert_eq!(healed.verdict.not_checked, None);
        assert_eq!(Fleet::new().run(350, partial(ALL_WRONG)), MISMATCH_ALARM);
    }
}

#[test]
fn check_that_could_not_run_says_why() {
    let disconnected = Load {
        is_followed: false,
        ..HEALTHY
    };
    for (seconds, load, reason) in [
        (60, NO_QUERIES, "No router has queried"),
        (5, HEALTHY, "Fewer than 30"),
        (60, ALL_WRONG, "Fewer than 30"),
        (
            200,
            Load {
                right: 0,
                wrong: 5,
                ..disconnected
            },
            "do not arrive",
        ),
        (
            60,
            Load {
                is_complete: false,
                ..ALL_WRONG
            },
            "recovering",
        ),
        (
            400,
            Load {
                is_complete: false,
                is_unplaced: true,
                ..ALL_WRONG
            },
            "recovering",
        ),
    ] {
        let mut fleet = Fleet::new();
        assert_eq!(fleet.run(seconds, load), QUIET);
        let given = fleet.verdict.not_checked;
        assert!(
            given.is_some_and(|given| given.contains(reason)),
            "{given:?}"
        );
    }
}

#[test]
fn queries_that_stop_are_an_alarm_only_if_they_were_steady() {
    let mut fleet = Fleet::new();
    fleet.run(180, HEALTHY);
    assert_eq!(fleet.run(150, NO_QUERIES), ["queries_stopped alarm"]);
    assert_eq!(fleet.run(3600, NO_QUERIES), ["queries_stopped alarm"]);
    assert_eq!(fleet.run(1, HEALTHY), QUIET);

    let mut watching = Fleet::new();
    watching.run(60, NO_QUERIES);
    watching.run(10, HEALTHY);
    watching.assert_quiet(600, NO_QUERIES, "after one batch of queries");
}

#[test]
fn stalled_engine_is_named_until_its_next_event_and_is_no_mismatch() {
    let mut fleet = Fleet::new();
    fleet.run(60, HEALTHY);
    assert_eq!(fleet.run(30, NO_EVENTS), QUIET);
    for _ in 0..300 {
        assert_eq!(fleet.run(1, NO_EVENTS), ["events_stalled warning"]);
    }
    assert!(fleet.verdict.findings[0].message.contains("engine-7"));
    fleet.assert_quiet(200, HEALTHY, "afterwards");
}

#[test]
fn open_checks_are_bounded_and_leave_nothing_behind() {
    let mut fleet = Fleet::new();
    fleet.hits.limit_history(10_000, 0);
    for _ in 0..400 {
        fleet.run(
            1,
            Load {
                wrong: 20,
                ..ALL_WRONG
            },
        );
        let [checks, keys, _] = fleet.hits.state.lock().checks.sizes();
        assert!(checks <= 400 && keys <= 3 * 400, "{checks} {keys}");
    }
    assert_eq!(fleet.run(1, ALL_WRONG), MISMATCH_ALARM);
    fleet.run(400, NO_QUERIES);
    assert_eq!(fleet.hits.state.lock().checks.sizes(), [0; 3]);
}

#[test]
fn missing_events_are_an_alarm_only_for_a_queried_model_that_had_some() {
    let mut fleet = Fleet::new();
    fleet.run(5, HEALTHY);
    let mut engines = KnownEngines::default();
    engines.add(&fleet.worker.id, 0, EventSupply::Absent);
    let findings = |routers: &RouterEvidence, engines: &KnownEngines| {
        let evidence = engines.evidence(fleet.now_ms);
        ModelVerdict::default()
            .next(routers, &evidence, fleet.now_ms)
            .findings
    };
    assert_eq!(findings(&fleet.routers(), &engines), []);
    engines.record_events(1, fleet.now_ms);
    assert_eq!(findings(&fleet.routers(), &engines), [events_stopped()]);
    assert_eq!(findings(&RouterEvidence::default(), &engines), []);
}

#[test]
fn failed_queries_are_judged_by_their_share() {
    let unknown = QueryFailure::unknown_model("t", "retired");
    let invalid = QueryFailure::Invalid {
        tenant: None,
        call: "match".into(),
    };
    let filtered = QueryFailure::FilteredOut {
        tenant: "t".into(),
        model: "m".into(),
    };
    // The failed and the answered queries, and whether the finding is an alarm.
    for (failure, failed, answered, expected) in [
        (&unknown, 9, 0, None),
        (&unknown, 10, 0, Some(false)),
        (&unknown, 100, 100, Some(false)),
        (&unknown, 100, 60, Some(true)),
        (&invalid, 100, 100, None),
        (&invalid, 100, 10, Some(true)),
        (&filtered, 100, 200, None),
        (&filtered, 100, 100, Some(true)),
        (&QueryFailure::Unauthenticated, 100, 0, Some(false)),
    ] {
        let finding = failure.finding(failed, answered, &[]);
        assert_eq!(
            finding.map(|found| found.is_alarm),
            expected,
            "{failure:?} {failed} {answered}"
        );
    }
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
    assert!(
        recent
            .iter()
            .any(|(failure, sum)| *failure == frequent && sum.queries == 1000)
    );
    assert_eq!(table.recent(60_001), []);
}
