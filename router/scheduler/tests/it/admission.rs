//! Admission by memory, with agents on engines whose caches hold five contexts.

use kvindex_scheduler::{
    Cached, DeadlineAction, Decision, Ending, EngineId, FlowId, Offer, Precedence, Request,
    RequestId,
};
use std::time::Duration;

use crate::rig::{Prompt, Rig, SECOND, TICK, empty};

const CACHE_TOKENS: u64 = 115_000;
const CONTEXT_TOKENS: u32 = 20_000;
const PREFILL_TOKEN_TIME: Duration = Duration::from_micros(50);
const ANSWER_TIME: Duration = SECOND;

/// A client that sends its next turn a moment after each answer, and repeats a refused one.
struct Agent {
    prompt: Prompt,
    /// Changes each request.
    describe: fn(Request) -> Request,
    /// The tokens that each turn adds.
    growth: u32,
    pause: Duration,
    turns_left: u32,
    /// The engine and the length of its last turn, unless it has been held since.
    cached: Option<(EngineId, u32)>,
    stage: Stage,
    /// The share of its previous turn that its engine really has.
    hit_share: f64,
    /// Whether its responses have `cached_tokens`.
    has_usage: bool,
    /// The prompt tokens that engines have really computed for it.
    computed_tokens: u64,
    turns: u32,
    refusals: u32,
    /// When each of its turns has got an engine, and which.
    starts: Vec<(Duration, EngineId)>,
}

#[derive(Clone, Copy)]
enum Stage {
    Pausing { until: Duration },
    Waiting(RequestId),
    Prefilling { id: RequestId, until: Duration },
    Answering { id: RequestId, until: Duration },
}

struct Agents {
    rig: Rig,
    engines: usize,
    all: Vec<Agent>,
}

fn with_admission(request: Request) -> Request {
    Request {
        needs_admission: true,
        ..request
    }
}

impl Agents {
    fn new(engines: u32) -> Self {
        let mut rig = Rig::new(engines as usize);
        for engine in (0..engines).map(EngineId) {
            rig.scheduler.set_cache_tokens(engine, Some(CACHE_TOKENS));
        }
        Self {
            rig,
            engines: engines as usize,
            all: Vec::new(),
        }
    }

    /// Returns one engine that is full of agents, after more of them have evicted each other.
    fn full() -> Self {
        let mut agents = Self::after_overload();
        for _ in 0..5 {
            agents.add(CONTEXT_TOKENS);
        }
        agents.run(8);
        agents
    }

    /// Returns one idle engine whose scheduler has begun to hold requests.
    fn after_overload() -> Self {
        let mut agents = Self::new(1);
        for text in 0..15 {
            agents.add_with(Prompt::new(1000 + text, CONTEXT_TOKENS));
        }
        agents.run(120);
        for agent in &mut agents.all {
            agent.turns_left = 1;
        }
        while agents.all.iter().any(|agent| agent.turns_left > 0) {
            agents.run(1);
        }
        agents.all.clear();
        agents
    }

    fn add(&mut self, tokens: u32) -> &mut Agent {
        self.add_with(Prompt::new(self.all.len() as u64 + 1, tokens))
    }

    fn add_with(&mut self, prompt: Prompt) -> &mut Agent {
        self.all.push(Agent {
            prompt,
            describe: with_admission,
            growth: 1,
            pause: SECOND / 2,
            turns_left: u32::MAX,
            cached: None,
            hit_share: 1.0,
            has_usage: false,
            computed_tokens: 0,
            stage: Stage::Pausing {
                until: self.rig.now,
            },
            turns: 0,
            refusals: 0,
            starts: Vec::new(),
        });
        self.all.last_mut().unwrap()
    }

    fn run(&mut self, seconds: u32) {
        let end = self.rig.now + seconds * SECOND;
        while self.rig.now < end {
            self.rig.now += TICK;
            self.rig.scheduler.tick(self.rig.now);
            for agent in &mut self.all {
                agent.advance(&mut self.rig, self.engines);
            }
            for (id, decision) in self.rig.scheduler.dispatch(self.rig.now) {
                let is_waiting =
                    |agent: &&mut Agent| matches!(agent.stage, Stage::Waiting(own) if own == id);
                let agent = self.all.iter_mut().find(is_waiting).unwrap();
                agent.follow(self.rig.now, id, decision.unwrap());
            }
        }
    }

    /// Returns the turns that each agent completes in the next seconds.
    fn turns_in(&mut self, seconds: u32) -> Vec<u32> {
        self.all.iter_mut().for_each(|agent| agent.turns = 0);
        self.run(seconds);
        self.all.iter().map(|agent| agent.turns).collect()
    }

    fn waiting(&self) -> usize {
        let load = self.rig.scheduler.admission_load(self.rig.now);
        load.unwrap().waiting
    }
}

impl Agent {
    fn advance(&mut self, rig: &mut Rig, engines: usize) {
        let now = rig.now;
        match self.stage {
            Stage::Pausing { until } if now >= until && self.turns_left > 0 => {
                let matched = self
                    .cached
                    .map(|(engine, tokens)| (engine, Cached::on_device(tokens)));
                let offer = Offer {
                    matches: matched.into_iter().collect(),
                    ..empty(engines)
                };
                match rig.submit((self.describe)(self.prompt.request()), &offer) {
                    Some(decision) => self.follow(now, rig.last(), decision),
                    None => self.stage = Stage::Waiting(rig.last()),
                }
            }
            Stage::Prefilling { id, until } if now >= until => {
                rig.end_prefill(id);
                let previous_tokens = if self.starts.len() > 1 {
                    self.prompt.tokens - self.growth
                } else {
                    0
                };
                let hit = (self.hit_share * f64::from(previous_tokens)) as u32;
                self.computed_tokens += u64::from(self.prompt.tokens - hit);
                if self.has_usage {
                    rig.scheduler.record_cached_tokens(now, id, hit);
                }
                let until = now + ANSWER_TIME;
                self.stage = Stage::Answering { id, until };
            }
            Stage::Answering { id, until } if now >= until => {
                rig.finish(id, Ending::Served);
                self.turns += 1;
                self.turns_left -= 1;
                self.prompt = self.prompt.continued(self.growth);
                let until = now + self.pause;
                self.stage = Stage::Pausing { until };
            }
            _ => {}
        }
    }

    fn follow(&mut self, now: Duration, id: RequestId, decision: Decision) {
        let Decision::Assigned(assignment) = decision else {
            self.refusals += 1;
            self.cached = None;
            self.stage = Stage::Pausing {
                until: now + SECOND,
            };
            return;
        };
        let target = assignment.plan.first();
        let until = now + (self.prompt.tokens - target.cached.all) * PREFILL_TOKEN_TIME;
        self.stage = Stage::Prefilling { id, until };
        self.cached = Some((target.engine, self.prompt.tokens));
        self.starts.push((now, target.engine));
    }
}

fn running(turns: &[u32]) -> usize {
    turns.iter().filter(|turns| **turns > 0).count()
}

#[test]
fn new_conversation_waits_until_another_has_ended() {
    let mut agents = Agents::full();
    agents.add(CONTEXT_TOKENS);
    let turns = agents.turns_in(20);
    assert!(turns[..5].iter().all(|turns| *turns >= 12), "{turns:?}");
    assert_eq!(turns[5], 0);
    let load = agents.rig.scheduler.admission_load(agents.rig.now).unwrap();
    assert_eq!((load.admitted, load.waiting), (5, 1));

    agents.all[0].turns_left = 1;
    assert!(agents.turns_in(8)[5] > 0);
}

#[test]
fn while_everything_fits_decisions_are_those_without_admission() {
    for seed in kvindex_testkit::seeds(5, 100) {
        let starts = |describe: fn(Request) -> Request| {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut agents = Agents::new(3);
            // They fit even if the scheduler puts them all on one engine.
            for _ in 0..6 {
                let agent = agents.add(random.u32(500..14_000));
                agent.describe = describe;
                agent.growth = random.u32(..40);
                agent.pause = Duration::from_millis(random.u64(..3000));
                agents.run(random.u32(..5));
            }
            agents.run(60);
            agents
                .all
                .into_iter()
                .map(|agent| agent.starts)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            starts(with_admission),
            starts(|request| request),
            "seed {seed}"
        );
    }
}

#[test]
fn short_request_is_not_held_even_with_a_long_system_prompt() {
    let mut agents = Agents::after_overload();
    let system_prompt = Prompt::new(100, 30_000);
    for text in 1..=4 {
        agents.add_with(system_prompt.followed_by(text, 18_000));
    }
    agents.run(20);
    agents.add_with(system_prompt.followed_by(5, 18_000));
    agents.add_with(system_prompt.followed_by(6, 1000));
    agents.add(1000);
    let turns = agents.turns_in(10);
    assert_eq!(turns[4], 0);
    assert!(turns[5] >= 5 && turns[6] >= 5, "{turns:?}");
}

#[test]
fn conversation_that_grows_in_short_steps_needs_room_too() {
    let mut agents = Agents::full();
    agents.add(500).growth = 1500;
    agents.run(30);
    assert_eq!(agents.waiting(), 1);
    assert_eq!(running(&agents.turns_in(10)), 5);
}

#[test]
fn growing_contexts_are_held_until_the_others_fit() {
    let mut agents = Agents::full();
    agents.all.iter_mut().for_each(|agent| agent.growth = 1000);
    agents.run(20);
    agents.all.iter_mut().for_each(|agent| agent.growth = 1);
    agents.run(3);
    let turns = agents.turns_in(10);
    let active = agents
        .all
        .iter()
        .zip(&turns)
        .filter(|(_, turns)| **turns > 0);
    let tokens: u32 = active.map(|(agent, _)| agent.prompt.tokens).sum();
    assert!(
        u64::from(tokens) <= CACHE_TOKENS,
        "{tokens} tokens, {turns:?}"
    );
    assert_eq!(running(&turns), 3, "{turns:?}");
}

#[test]
fn request_without_room_is_refused_at_its_timeout_and_keeps_its_place() {
    let mut agents = Agents::full();
    agents.add(CONTEXT_TOKENS).describe = |request| Request {
        queue_timeout: 4 * SECOND,
        at_deadline: DeadlineAction::Refuse,
        ..with_admission(request)
    };
    agents.run(1);
    agents.add(CONTEXT_TOKENS);
    assert_eq!(agents.turns_in(15)[5..], [0, 0]);
    assert_eq!(agents.all[5].refusals, 3);

    agents.all[0].turns_left = 1;
    let turns = agents.turns_in(10);
    assert!(turns[5] > 0 && turns[6] == 0, "{turns:?}");
}

#[test]
fn request_that_may_not_wait_is_refused_at_once() {
    let mut agents = Agents::full();
    let request = with_admission(Prompt::new(9, CONTEXT_TOKENS).request());
    let decision = agents.rig.submit(
        Request {
            queue_timeout: Duration::ZERO,
            ..request
        },
        &empty(1),
    );
    assert!(
        matches!(decision, Some(Decision::Refused { .. })),
        "{decision:?}"
    );
}

#[test]
fn conversations_that_never_end_take_turns() {
    let mut agents = Agents::full();
    for tokens in [CONTEXT_TOKENS, 3 * CONTEXT_TOKENS, CONTEXT_TOKENS / 4] {
        agents.add(tokens);
    }
    for _ in 0..3 {
        let turns = agents.turns_in(600);
        assert_eq!(running(&turns), 8, "{turns:?}");
    }
}

#[test]
fn large_context_is_not_starved_by_a_stream_of_smaller_ones() {
    let mut agents = Agents::full();
    agents.add(4 * CONTEXT_TOKENS).turns_left = 1;
    for (agent, turns) in agents.all.iter_mut().zip([2, 4, 6, 8, 10]) {
        agent.turns_left = turns;
    }
    for _ in 0..30 {
        agents.add(CONTEXT_TOKENS).turns_left = 8;
        agents.run(1);
    }
    assert_eq!(agents.all[5].turns, 1);
}

#[test]
fn higher_priority_does_not_wait_for_the_contexts_of_a_lower_one() {
    let mut agents = Agents::full();
    agents.add(CONTEXT_TOKENS);
    agents.run(5);
    agents.add(CONTEXT_TOKENS).describe = |request| Request {
        precedence: Precedence {
            priority: 10,
            ..Precedence::default()
        },
        ..with_admission(request)
    };
    assert!(agents.turns_in(3)[6] > 0);
    let turns = agents.turns_in(20);
    assert!(turns[6] >= 12, "{turns:?}");
    assert_eq!(running(&agents.turns_in(5)), 5);
}

#[test]
fn next_room_goes_to_the_flow_that_has_had_less() {
    let mut agents = Agents::full();
    for _ in 0..3 {
        agents.add(CONTEXT_TOKENS);
    }
    agents.run(5);
    agents.add(CONTEXT_TOKENS).describe = |request| Request {
        precedence: Precedence {
            flow: FlowId(1),
            ..Precedence::default()
        },
        ..with_admission(request)
    };
    agents.all[0].turns_left = 2;
    let turns = agents.turns_in(10);
    assert!(turns[8] > 0 && turns[5..8] == [0, 0, 0], "{turns:?}");
}

#[test]
fn host_tier_counts_in_place_of_the_device() {
    let mut agents = Agents::full();
    let scheduler = &mut agents.rig.scheduler;
    scheduler.set_host_tokens(EngineId(0), Some(2 * CACHE_TOKENS));
    for _ in 0..10 {
        agents.add(CONTEXT_TOKENS);
    }
    assert_eq!(running(&agents.turns_in(20)), 10);
}

#[test]
fn rollouts_with_one_key_count_separately_and_their_task_once() {
    let mut agents = Agents::after_overload();
    let task = Prompt::new(100, 40_000);
    let add_rollout = |agents: &mut Agents, text| {
        let rollout = agents.add_with(task.followed_by(text, CONTEXT_TOKENS));
        rollout.describe = |request| Request {
            conversation: Some(100),
            ..with_admission(request)
        };
    };
    for text in 1..=3 {
        add_rollout(&mut agents, text);
    }
    agents.run(20);
    assert_eq!(agents.waiting(), 0);
    for text in 4..=6 {
        add_rollout(&mut agents, text);
    }
    agents.run(10);
    assert_eq!(agents.waiting(), 3);
    assert_eq!(running(&agents.turns_in(10)), 3);
}

#[test]
fn rollout_that_is_longer_than_a_running_one_is_not_its_next_turn() {
    let mut agents = Agents::after_overload();
    let task = Prompt::new(100, 40_000);
    for text in 1..=6 {
        let tokens = CONTEXT_TOKENS + 100 * text as u32;
        let rollout = agents.add_with(task.followed_by(text, tokens));
        rollout.describe = |request| Request {
            conversation: Some(100),
            ..with_admission(request)
        };
        agents.run(1);
    }
    agents.run(5);
    assert_eq!(agents.waiting(), 3);
}

#[test]
fn admission_begins_with_an_overload_and_ends_after_it() {
    let mut agents = Agents::new(1);
    let is_holding = |agents: &Agents| {
        let load = agents.rig.scheduler.admission_load(agents.rig.now);
        !load.unwrap().hold_time.is_zero()
    };
    for _ in 0..5 {
        agents.add(CONTEXT_TOKENS);
    }
    agents.run(60);
    assert!(!is_holding(&agents));
    for _ in 0..10 {
        agents.add(CONTEXT_TOKENS);
    }
    agents.run(120);
    assert_eq!(agents.waiting(), 10);
    for agent in &mut agents.all[5..] {
        agent.turns_left = 1;
    }
    agents.run(1200);
    assert!(!is_holding(&agents));
}

#[test]
fn conversations_without_a_key_are_known_by_their_prompts() {
    let mut agents = Agents::new(1);
    for _ in 0..15 {
        let agent = agents.add(CONTEXT_TOKENS);
        agent.describe = |request| Request {
            conversation: None,
            ..with_admission(request)
        };
    }
    agents.run(90);
    assert_eq!(agents.waiting(), 10);
}

#[test]
fn next_turn_may_overtake_the_report_of_the_previous_end() {
    let mut agents = Agents::full();
    agents.add(CONTEXT_TOKENS);
    agents.run(2);
    let is_answering = |agent: &&Agent| matches!(agent.stage, Stage::Answering { .. });
    let next_turn = agents
        .all
        .iter()
        .find(is_answering)
        .unwrap()
        .prompt
        .continued(100);
    let offer = crate::rig::cached(&[CONTEXT_TOKENS]);
    agents
        .rig
        .assign(with_admission(next_turn.request()), &offer);
}

#[test]
fn nothing_is_held_if_next_turns_do_not_come_or_come_late() {
    for (turns, pause) in [(1, SECOND), (u32::MAX, 100 * SECOND)] {
        let mut agents = Agents::new(1);
        for _ in 0..150 {
            let agent = agents.add(CONTEXT_TOKENS);
            agent.turns_left = turns;
            agent.pause = pause;
            agents.run(2);
            assert_eq!(agents.waiting(), 0);
        }
    }
}

#[test]
fn engine_of_unknown_capacity_always_has_room() {
    let mut agents = Agents::full();
    agents.add(CONTEXT_TOKENS);
    agents.rig.scheduler.set_cache_tokens(EngineId(0), None);
    assert_eq!(running(&agents.turns_in(5)), 6);
}

#[test]
fn held_request_outlasts_its_deadline() {
    let mut agents = Agents::full();
    agents.add(CONTEXT_TOKENS).describe = |request| Request {
        queue_timeout: SECOND,
        ..with_admission(request)
    };
    assert_eq!(agents.turns_in(15)[5], 0);
    agents.all[0].turns_left = 1;
    assert!(agents.turns_in(10)[5] > 0);
    assert_eq!(agents.all[5].refusals, 0);
}

#[test]
fn nobody_is_held_while_usage_or_counters_show_that_an_unreported_tier_has_the_contexts() {
    for (has_usage, has_counters) in [(true, true), (true, false), (false, true), (false, false)] {
        for is_evicting in [true, false] {
            let mut agents = Agents::new(1);
            for _ in 0..15 {
                let agent = agents.add(CONTEXT_TOKENS);
                agent.hit_share = if is_evicting { 0.0 } else { 1.0 };
                agent.has_usage = has_usage;
                agent.growth = 100;
            }
            let mut most_held = 0;
            for _ in 0..120 {
                if has_counters {
                    let computed = agents.all.iter().map(|agent| agent.computed_tokens).sum();
                    let rig = &mut agents.rig;
                    rig.scheduler
                        .record_computed_tokens(rig.now, &[EngineId(0)], computed);
                }
                agents.run(1);
                most_held = most_held.max(agents.waiting());
            }
            let case =
                format!("usage {has_usage}, counters {has_counters}, evicting {is_evicting}");
            if is_evicting || !(has_usage || has_counters) {
                assert!(agents.waiting() >= 9, "{case}: {}", agents.waiting());
            } else {
                assert_eq!(most_held, 0, "{case}");
            }
        }
    }
}

#[test]
fn rejected_request_costs_no_conversation_its_admission() {
    for ending in [Ending::Cancelled, Ending::Failed] {
        let mut agents = Agents::full();
        agents.add(CONTEXT_TOKENS);
        for _ in 0..10 {
            // A retry from another engine, and a turn that has outgrown the context length.
            let foreign = Prompt::new(99, 3 * CONTEXT_TOKENS);
            let outgrown = agents.all[0].prompt.continued(3 * CONTEXT_TOKENS);
            for prompt in [foreign, outgrown] {
                let rig = &mut agents.rig;
                rig.assign(
                    Request {
                        queue_timeout: Duration::ZERO,
                        ..prompt.request()
                    },
                    &empty(1),
                );
                rig.finish(rig.last(), ending);
            }
            agents.run(1);
        }
        let turns = agents.turns_in(5);
        assert_eq!((running(&turns), turns[5]), (5, 0), "{turns:?}");
    }
}

#[test]
fn short_is_one_percent_of_a_large_cache() {
    let mut agents = Agents::full();
    agents
        .rig
        .scheduler
        .set_cache_tokens(EngineId(0), Some(500_000));
    agents.add(400_000);
    agents.add(4_500);
    agents.add(5_500);
    let turns = agents.turns_in(5);
    assert!(turns[6] > 0 && turns[7] == 0, "{turns:?}");
}

#[test]
fn held_request_outlasts_a_sleep_but_not_the_removal_of_its_engines() {
    let Agents { mut rig, .. } = Agents::full();
    let held = rig.enqueue(
        with_admission(Prompt::new(9, CONTEXT_TOKENS).request()),
        &empty(1),
    );
    rig.scheduler.set_available(EngineId(0), false);
    assert_eq!(rig.pass(60 * SECOND), []);
    rig.scheduler.remove_engine(rig.now, EngineId(0));
    let decisions = rig.scheduler.dispatch(rig.now + SECOND);
    assert!(matches!(decisions[..], [(id, Err(_))] if id == held));
}
