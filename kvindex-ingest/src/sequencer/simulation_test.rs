//! Random engine restarts with losses, duplicates, reordering and failing replays. The applied
//! batches must be exactly those of the engine's current run minus the declared gaps, in order,
//! once.

use std::collections::{BTreeMap, VecDeque};

use kvindex_core::ids::Generation;
use proptest::prelude::*;

use super::inputs_test::EngineSetup::{self, WithReplay, WithoutReplay};
use super::inputs_test::{Content, arrival, batch};
use super::{Action, Input, Sequencer, SyncPhase};

/// A random event.
#[derive(Debug, Clone)]
enum Step {
    /// The engine publishes this many batches; the flags say which reach the subscriber.
    Publish {
        arrives: Vec<bool>,
    },
    /// The last received batch is received again.
    Repeat,
    /// The two oldest undelivered batches are swapped.
    Swap,
    /// The subscriber reads this many batches.
    Deliver {
        count: usize,
    },
    /// The replay socket sends this many more frames.
    Answer {
        count: usize,
    },
    /// The running replay fails.
    ReplayDies,
    /// The engine restarts. No TCP connection survives that, so a reconnect is noticed.
    Restart,
    /// The engine's encoder fails: a number is used, but nothing is sent or buffered.
    BurnNumber,
    /// This many held-back batches are dropped for the byte budget, oldest first.
    Drop {
        count: usize,
    },
    Silence,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => prop::collection::vec(prop::bool::weighted(0.85), 1..6).prop_map(|arrives| Step::Publish { arrives }),
        1 => Just(Step::Repeat),
        1 => Just(Step::Swap),
        8 => (1usize..8).prop_map(|count| Step::Deliver { count }),
        8 => (1usize..8).prop_map(|count| Step::Answer { count }),
        1 => Just(Step::ReplayDies),
        1 => Just(Step::Restart),
        1 => Just(Step::BurnNumber),
        2 => (1usize..8).prop_map(|count| Step::Drop { count }),
        1 => Just(Step::Silence),
    ]
}

/// An engine with its replay buffer, the connection to it, and the resulting index.
struct World {
    sequencer: Sequencer<Content>,
    has_replay: bool,
    /// The engine has a replay socket, and the history has a [`Step::ReplayDies`].
    replay_died: bool,
    buffer_steps: usize,
    now_ms: u64,
    engine_run: u64,
    next: u64,
    buffer: VecDeque<Content>,
    wire: VecDeque<Content>,
    last: Option<Content>,
    answer: Option<VecDeque<Content>>,
    generation: Generation,
    /// Each number of the generation, either applied with its content or declared lost.
    view: BTreeMap<u64, Option<Content>>,
    /// Batches applied since the last loss, which removes all earlier ones.
    kept: Vec<Content>,
}

impl World {
    fn new(engine: EngineSetup, buffer_steps: usize) -> Self {
        let config = engine.config();
        Self {
            sequencer: Sequencer::new(config, None),
            has_replay: config.has_replay,
            replay_died: false,
            buffer_steps,
            now_ms: 0,
            engine_run: 1,
            next: 0,
            buffer: VecDeque::new(),
            wire: VecDeque::new(),
            last: None,
            answer: None,
            generation: Generation(0),
            view: BTreeMap::new(),
            kept: Vec::new(),
        }
    }

    fn input(&mut self, input: Input<Content>) {
        self.now_ms += 1;
        let mut out = Vec::new();
        self.sequencer.step(input, self.now_ms, &mut out);
        out.iter().for_each(|action| self.obey(action));
    }

    /// Executes an action like an index, and asserts that numbers are consecutive, in order, once.
    fn obey(&mut self, action: &Action<Content>) {
        let next = self.view.last_key_value().map_or(0, |(seq, _)| seq + 1);
        match *action {
            Action::Apply {
                generation,
                seq,
                batch,
                ..
            } => {
                assert_eq!((generation, seq.0), (self.generation, next), "order");
                assert_eq!(batch.seq, seq.0, "content under its own number");
                self.view.insert(seq.0, Some(batch));
                self.kept.push(batch);
            }
            Action::Gap {
                generation,
                first,
                last,
            } => {
                assert_eq!((generation, first.0), (self.generation, next), "order");
                assert!(last >= first);
                self.view.extend((first.0..=last.0).map(|seq| (seq, None)));
                self.kept.clear();
            }
            Action::NewGeneration(generation) => {
                assert_eq!(generation.0, self.generation.0 + 1);
                self.generation = generation;
                self.view.clear();
                self.kept.clear();
            }
            Action::RequestReplay { from } => {
                assert!(self.has_replay);
                self.answer = Some(
                    self.buffer
                        .iter()
                        .filter(|batch| batch.seq >= from.0)
                        .copied()
                        .collect(),
                );
            }
            Action::Restore { .. } => panic!("no snapshot was requested"),
            Action::Duplicate => {}
        }
    }

    /// Publishes a batch that does not reach the subscriber.
    fn publish_unheard(&mut self) -> Content {
        self.now_ms += 1;
        let batch = batch(self.engine_run, self.next);
        self.next += 1;
        self.buffer.push_back(batch);
        if self.buffer.len() > self.buffer_steps {
            self.buffer.pop_front();
        }
        batch
    }

    fn publish(&mut self) {
        let batch = self.publish_unheard();
        self.wire.push_back(batch);
    }

    fn deliver(&mut self, count: usize) {
        for _ in 0..count {
            let Some(batch) = self.wire.pop_front() else {
                return;
            };
            self.last = Some(batch);
            self.input(Input::Live(arrival(batch)));
        }
    }

    fn answer(&mut self, count: usize) {
        for done in 0..count {
            assert!(done < 10_000, "replays without end");
            match self.answer.as_mut().map(VecDeque::pop_front) {
                None => return,
                Some(Some(batch)) => self.input(Input::Replayed(arrival(batch))),
                Some(None) => {
                    self.answer = None;
                    self.input(Input::ReplayEnd);
                }
            }
        }
    }

    fn restart(&mut self) {
        // Messages on the old connection are read before the new one is noticed.
        self.deliver(usize::MAX);
        self.engine_run += 1;
        self.next = 0;
        self.buffer.clear();
        self.last = None;
        if self.answer.take().is_some() {
            self.input(Input::ReplayFailed);
        }
        self.input(Input::Disconnected);
        self.input(Input::Connected);
    }

    fn play(&mut self, step: &Step) {
        match step {
            Step::Publish { arrives } => {
                for has_arrived in arrives {
                    if *has_arrived {
                        self.publish();
                    } else {
                        self.publish_unheard();
                    }
                }
            }
            Step::Repeat => self.wire.extend(self.last),
            Step::Swap if self.wire.len() > 1 => self.wire.swap(0, 1),
            Step::Swap => {}
            Step::Deliver { count } => self.deliver(*count),
            Step::Answer { count } => self.answer(*count),
            Step::ReplayDies => {
                self.replay_died |= self.has_replay;
                if self.answer.take().is_some() {
                    self.input(Input::ReplayFailed);
                }
            }
            Step::Restart => self.restart(),
            Step::BurnNumber => self.next += 1,
            Step::Drop { count } => {
                for _ in 0..*count {
                    let first = self
                        .sequencer
                        .held
                        .front()
                        .map(|held| (held.seq, held.digest));
                    first
                        .into_iter()
                        .for_each(|(seq, digest)| assert!(self.sequencer.drop_held(seq, digest)));
                }
            }
            Step::Silence => {
                self.now_ms += 100_000;
                self.input(Input::Tick);
            }
        }
    }

    /// Delivers all messages. Twice, one more batch is published and delivered. Replays succeed.
    fn settle(&mut self) {
        for _ in 0..3 {
            self.publish();
            for _ in 0..64 {
                self.deliver(usize::MAX);
                self.answer(usize::MAX);
            }
            self.play(&Step::Silence);
            self.answer(usize::MAX);
        }
        assert!(
            self.wire.is_empty() && self.answer.is_none(),
            "messages are left after settling"
        );
    }

    /// Checks the final state. After a failed replay, losses that it could have filled may remain,
    /// and restarts that it would have revealed may be missed.
    fn check(&self) {
        let is_current = |batch: &Content| batch.run == self.engine_run;
        assert!(
            self.replay_died || self.kept.iter().all(is_current),
            "only batches of the current run: {:?}",
            self.kept
        );
        if self.has_replay && !self.replay_died {
            // Batches that the engine still buffers can be fetched, so only older ones may be
            // missing.
            for batch in &self.buffer {
                assert_eq!(
                    self.view.get(&batch.seq),
                    Some(&Some(*batch)),
                    "{:?}",
                    self.view
                );
            }
        }
        assert_eq!(
            self.view.len() as u64,
            self.next,
            "every number applied or declared lost"
        );
        assert_eq!(self.sequencer.phase(), SyncPhase::CaughtUp);
        assert_eq!(self.sequencer.behind_since_ms(), None);
    }
}

proptest! {
    #![proptest_config(kvindex_testkit::cases(1_000, 100_000))]

    #[test]
    fn with_replay_everything_buffered_is_applied_once_and_in_order(
        steps in prop::collection::vec(step(), 1..60),
        buffer_steps in prop_oneof![Just(4usize), Just(20), Just(10_000)],
    ) {
        let mut world = World::new(WithReplay, buffer_steps);
        world.input(Input::Connected);
        steps.iter().for_each(|step| world.play(step));
        world.settle();
        world.check();
    }

    #[test]
    fn without_replay_every_loss_is_declared(steps in prop::collection::vec(step(), 1..60)) {
        let mut world = World::new(WithoutReplay, 1);
        steps.iter().for_each(|step| world.play(step));
        world.settle();
        world.check();
    }
}
