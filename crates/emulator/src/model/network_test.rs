//! Tests of host tiers and pulls, with times computed by hand.

use super::*;
use crate::model::{EngineEvent, Job, ModelSpec, Stages};

/// The prompts have 20 blocks and one token. Computing one takes 0.68 s, and moving one 0.2 s.
const BLOCKS: u64 = 20;
const CACHED: u64 = BLOCKS * 512;
const LINK_TOKEN_S: f64 = 20e-6;

struct Fleet {
    now: f64,
    engines: Vec<EngineModel>,
    network: PeerNetwork,
    events: Vec<EngineEvent>,
}

/// A first token.
#[derive(Debug)]
struct Started {
    after_s: f64,
    saved: u64,
}

fn prompt(number: usize) -> Job {
    let first = 1000 * number as u64;
    Job {
        number,
        tokens: CACHED + 1,
        output: 1,
        blocks: (first..first + BLOCKS).collect(),
        ..Job::default()
    }
}

fn pull(number: usize, source: usize) -> Job {
    Job {
        source: Some(source),
        ..prompt(number)
    }
}

impl Fleet {
    /// A device holds two prompts, and a host tier five.
    fn new(engines: usize) -> Self {
        let spec = ModelSpec::new(42, 512, Stages::PrefillAndDecode).with_host_tier(2.5);
        Self {
            now: 0.0,
            engines: (0..engines).map(|_| EngineModel::new(spec)).collect(),
            network: PeerNetwork::new(engines, LINK_TOKEN_S),
            events: Vec::new(),
        }
    }

    /// Engine 0 has the prompts 0 and 1, and a connection to each other engine.
    fn with_source(engines: usize) -> Self {
        let mut fleet = Self::new(engines);
        for engine in 1..engines {
            fleet.network.connect(0.0, engine, 0);
        }
        fleet.serve(0, prompt(0));
        fleet.serve(0, prompt(1));
        fleet
    }

    fn submit(&mut self, engine: usize, job: Job) {
        if let Some(source) = job.source {
            self.network.connect(self.now, engine, source);
        }
        self.engines[engine].submit(self.now, job);
        self.network
            .start_pulls(self.now, &mut self.engines, engine);
    }

    /// Ends the next steps of any engine. Returns `None` if all are idle.
    fn step(&mut self) -> Option<Vec<EngineEvent>> {
        let times = self.engines.iter().map(EngineModel::next_time).enumerate();
        let busy = times.filter(|(_, time)| time.is_finite());
        let (engine, time) = busy.min_by(|one, other| one.1.total_cmp(&other.1))?;
        self.now = time;
        let events = self.engines[engine].end_steps();
        self.network.start_pulls(time, &mut self.engines, engine);
        Some(events)
    }

    /// Runs until all engines are idle. Returns the first tokens in their order.
    fn run(&mut self) -> Vec<Started> {
        let start = self.now;
        let mut started = Vec::new();
        while let Some(events) = self.step() {
            for event in &events {
                if let EngineEvent::FirstToken { saved, .. } = *event {
                    let after_s = self.now - start;
                    started.push(Started { after_s, saved });
                }
            }
            self.events.extend(events);
        }
        started
    }

    fn serve(&mut self, engine: usize, job: Job) -> Started {
        self.submit(engine, job);
        self.run().remove(0)
    }
}

#[track_caller]
fn assert_started(started: &Started, after_s: f64, saved: u64) {
    assert!((started.after_s - after_s).abs() < 0.005, "{started:?}");
    assert_eq!(started.saved, saved);
}

#[test]
fn host_tier_keeps_what_the_device_has_evicted_and_evicts_on_its_own() {
    let mut fleet = Fleet::new(1);
    for number in 0..5 {
        assert_started(&fleet.serve(0, prompt(number)), 0.675, 0);
    }
    assert_eq!(fleet.engines[0].prefix(&prompt(0).blocks), 0);
    // 31 ms for the load, and a step.
    assert_started(&fleet.serve(0, prompt(0)), 0.043, CACHED);

    fleet.events.clear();
    fleet.serve(0, prompt(5));
    let evicted = fleet.events.iter().flat_map(|event| match event {
        EngineEvent::HostTierChanged { evicted, .. } => evicted.clone(),
        _ => Vec::new(),
    });
    // The tier has 105 blocks, and the least recently used prompt loses its end.
    assert_eq!(
        evicted.into_iter().collect::<Vec<_>>(),
        (1005..1020).rev().collect::<Vec<_>>()
    );
}

#[test]
fn pull_takes_a_lookup_a_transfer_a_load_and_a_step() {
    let mut fleet = Fleet::with_source(2);
    assert_started(
        &fleet.serve(1, pull(0, 0)),
        0.01 + 0.225 + 0.031 + 0.012,
        CACHED,
    );
    assert_eq!(fleet.engines[1].host_prefix(&prompt(0).blocks), 20);
    let totals = fleet.engines[1].metrics().pulls;
    assert_eq!((totals.tokens, totals.transfers), (CACHED, 1));
}

#[test]
fn only_the_host_tier_of_a_source_is_read() {
    let mut fleet = Fleet::with_source(2);
    fleet.engines[0] = EngineModel::new(ModelSpec::new(42, 512, Stages::PrefillAndDecode));
    fleet.serve(0, prompt(0));
    assert_started(&fleet.serve(1, pull(0, 0)), 0.01 + 0.675, 0);
}

#[test]
fn first_pull_misses_and_opens_the_connection_in_both_directions() {
    let mut fleet = Fleet::new(2);
    fleet.serve(0, prompt(0));
    fleet.serve(1, prompt(1));
    assert_started(&fleet.serve(1, pull(0, 0)), 0.675, 0);
    assert_eq!(fleet.serve(0, pull(1, 1)).saved, CACHED);
}

#[test]
fn transfers_from_one_source_queue_on_its_link() {
    let mut fleet = Fleet::with_source(3);
    fleet.submit(1, pull(0, 0));
    fleet.submit(2, pull(1, 0));
    let started = fleet.run();
    assert_started(&started[1], started[0].after_s + 0.205, CACHED);
}

#[test]
fn equal_prompts_share_one_transfer() {
    let mut fleet = Fleet::with_source(2);
    fleet.submit(1, pull(0, 0));
    fleet.submit(
        1,
        Job {
            number: 7,
            ..pull(0, 0)
        },
    );
    let started = fleet.run();
    assert!(started.iter().all(|started| started.saved == CACHED));
    assert_eq!(fleet.engines[1].metrics().pulls.transfers, 1);
}

#[test]
fn pull_begins_only_when_a_step_has_tokens_to_spare() {
    let mut fleet = Fleet::with_source(2);
    fleet.submit(1, prompt(2));
    fleet.submit(1, pull(0, 0));
    // The lookup goes with the second step of the other prompt, and the transfer follows that step.
    assert_started(&fleet.run()[1], 0.675 + 0.225 + 0.031 + 0.012, CACHED);
}

#[test]
fn load_holds_device_memory_until_its_request_ends_or_is_aborted() {
    let mut fleet = Fleet::with_source(2);
    fleet.submit(1, pull(0, 0));
    assert_eq!(fleet.engines[1].metrics().usage, 0.0);
    fleet.step();
    let metrics = fleet.engines[1].metrics();
    assert_eq!(
        (metrics.waiting, metrics.running, metrics.usage),
        (1, 0, 0.5)
    );
    fleet.engines[1].abort(fleet.now, 0);
    assert!(fleet.run().is_empty());
    assert_eq!(fleet.engines[1].metrics().usage, 0.0);
}

#[test]
fn frozen_source_costs_eight_seconds_and_the_connection() {
    let mut fleet = Fleet::with_source(2);
    fleet.network.freeze(0, 100.0);
    assert_started(&fleet.serve(1, pull(0, 0)), 8.0 + 0.675, 0);
    assert_started(&fleet.serve(1, pull(1, 0)), 0.675, 0);
}

#[test]
fn source_that_has_left_costs_nothing() {
    let mut fleet = Fleet::with_source(2);
    fleet.network.remove(0);
    assert_started(&fleet.serve(1, pull(0, 0)), 0.675, 0);
}

#[test]
fn slow_transfer_is_given_up_after_ten_seconds() {
    let mut fleet = Fleet::with_source(2);
    fleet.network.token_s = 1e-3;
    assert_started(&fleet.serve(1, pull(0, 0)), 0.01 + 10.0 + 0.675, 0);
    assert_eq!(fleet.engines[1].metrics().pulls.failed_transfers, 1);
}

#[test]
fn engine_refuses_peer_129_until_others_have_been_idle() {
    let mut fleet = Fleet::with_source(130);
    assert_eq!(fleet.serve(128, pull(0, 0)).saved, CACHED);
    assert_eq!(fleet.serve(129, pull(0, 0)).saved, 0);
    fleet.now += IDLE_TIMEOUT_S;
    fleet.network.connect(fleet.now, 129, 0);
    fleet.now += 1.0;
    assert_eq!(fleet.serve(129, pull(1, 0)).saved, CACHED);
}

#[test]
fn transferred_prompt_takes_one_step() {
    let job = Job {
        is_transferred: true,
        ..prompt(0)
    };
    assert_started(&Fleet::new(1).serve(0, job), 0.012, 0);
}
