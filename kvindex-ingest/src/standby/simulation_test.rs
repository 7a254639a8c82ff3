//! Several nodes receive one engine's events over lossy connections, and one of them leads. The
//! leader, the results of the sink, the connections and the engine's restarts are random. All nodes
//! share one index, whose content is compared with the engine's batches.

use std::collections::VecDeque;

use proptest::prelude::*;

use super::simulated_test::ReadOrder::{self, BatchesFirst, ConnectionsFirst};
use super::simulated_test::{Index, Node, Wire};
use crate::sequencer::inputs_test::EngineSetup::{self, WithReplay, WithoutReplay};
use crate::sequencer::inputs_test::{Content, arrival, batch};
use crate::sequencer::{Action, Input, SequencerConfig, SyncPhase};

const NODES: usize = 3;
const GRACE_MS: u64 = 10;

/// A random event.
#[derive(Debug, Clone)]
enum ClusterStep {
    /// The engine publishes a batch for each entry; the flags say which nodes it reaches.
    Publish(Vec<[bool; NODES]>),
    /// The last batch sent to a node is sent once more.
    Repeat(usize),
    /// A node reads this many batches.
    Deliver {
        node: usize,
        count: usize,
        order: ReadOrder,
    },
    /// The engine sends this many frames of the leader's replay.
    Answer(usize),
    /// The running replay fails.
    ReplayDies,
    /// The engine restarts.
    Restart,
    /// A node's connection is lost and restored.
    Reconnect(usize),
    /// A node's connection is lost, and restored by the next reconnect.
    Disconnect(usize),
    /// This node becomes the leader.
    Lead(usize),
    /// A node restarts without state.
    Crash(usize),
    /// This many of the leader's next commands are applied, but all are reported as not taken.
    Refuse(usize),
    /// A node reads the index's position.
    Tick(usize),
    /// Time passes.
    Silence,
}

fn step() -> impl Strategy<Value = ClusterStep> {
    let reaches = || prop::bool::weighted(0.9);
    let reaches = move || [reaches(), reaches(), reaches()];
    let node = || 0..NODES;
    prop_oneof![
        8 => prop::collection::vec(reaches(), 1..6).prop_map(ClusterStep::Publish),
        1 => node().prop_map(ClusterStep::Repeat),
        12 => (node(), 1usize..8, prop::sample::select(vec![BatchesFirst, ConnectionsFirst]))
            .prop_map(|(node, count, order)| ClusterStep::Deliver { node, count, order }),
        8 => (1usize..8).prop_map(ClusterStep::Answer),
        1 => Just(ClusterStep::ReplayDies),
        1 => Just(ClusterStep::Restart),
        1 => node().prop_map(ClusterStep::Reconnect),
        1 => node().prop_map(ClusterStep::Disconnect),
        3 => node().prop_map(ClusterStep::Lead),
        1 => node().prop_map(ClusterStep::Crash),
        2 => (0usize..4).prop_map(ClusterStep::Refuse),
        4 => node().prop_map(ClusterStep::Tick),
        1 => Just(ClusterStep::Silence),
    ]
}

struct ClusterWorld {
    config: SequencerConfig,
    nodes: Vec<Node>,
    leader: Option<usize>,
    index: Index,
    refuse: Option<usize>,
    buffer_steps: usize,
    now_ms: u64,
    engine_run: u64,
    next: u64,
    buffer: VecDeque<Content>,
    answer: Option<VecDeque<Content>>,
    /// By coincidence, the first number received from one engine run was the next one of another
    /// run.
    mixed: bool,
    /// A replay failed, so engine runs that it would have distinguished may be treated as one.
    replay_died: bool,
    /// Number of consecutive replays that failed because the engine restarted. After two, sequence
    /// numbers are trusted, and unread batches of later connections may belong to another engine
    /// run.
    died_with_engine: usize,
}

impl ClusterWorld {
    fn new(engine: EngineSetup, buffer_steps: usize) -> Self {
        let config = engine.config();
        Self {
            config,
            nodes: (0..NODES).map(|_| Node::new(config)).collect(),
            leader: None,
            index: Index::default(),
            refuse: None,
            buffer_steps,
            now_ms: 0,
            engine_run: 1,
            next: 0,
            buffer: VecDeque::new(),
            answer: None,
            mixed: false,
            replay_died: false,
            died_with_engine: 0,
        }
    }

    fn publish(&mut self, reaches: [bool; NODES]) {
        self.now_ms += 1;
        let batch = batch(self.engine_run, self.next);
        self.next += 1;
        self.buffer.push_back(batch);
        if self.buffer.len() > self.buffer_steps {
            self.buffer.pop_front();
        }
        let reached = self
            .nodes
            .iter_mut()
            .zip(reaches)
            .filter(|(node, reached)| *reached && !node.cut_off);
        reached.for_each(|(node, _)| node.wire.push_back(Wire::Batch(batch)));
    }

    /// Runs a round of the leader: its sequencer reads the backlog and `inputs`, and the sink
    /// receives the resulting commands.
    fn turn(&mut self, inputs: Vec<Input<Content>>) {
        self.now_ms += 1;
        let Some(leader) = self.leader else { return };
        let mut inputs: VecDeque<_> = inputs.into();
        let mut decided = Vec::new();
        loop {
            let buffer = &mut self.nodes[leader].buffer;
            let (input, at_ms) = match buffer.next_input() {
                Some(received) => received,
                None => match inputs.pop_front() {
                    Some(input) => (input, self.now_ms),
                    None => break,
                },
            };
            let mut out = Vec::new();
            buffer.step(input, at_ms, &mut out);
            for action in out {
                if let Action::RequestReplay { from } = action {
                    assert!(self.config.has_replay);
                    self.answer = Some(
                        self.buffer
                            .iter()
                            .filter(|batch| batch.seq >= from.0)
                            .copied()
                            .collect(),
                    );
                    inputs.clear(); // the rest of the earlier reply
                } else {
                    decided.push(action);
                }
            }
        }
        self.hand_over(leader, &decided);
    }

    fn hand_over(&mut self, leader: usize, decided: &[Action<Content>]) {
        match self.refuse.filter(|_| !decided.is_empty()) {
            None => {
                decided.iter().for_each(|action| self.apply(leader, action));
                self.nodes[leader].buffer.commands_accepted();
            }
            Some(some) => {
                self.refuse = None;
                decided
                    .iter()
                    .take(some)
                    .for_each(|action| self.apply(leader, action));
                self.nodes[leader].buffer.fall_back();
                self.leader = None;
                self.answer = None;
            }
        }
    }

    fn apply(&mut self, leader: usize, action: &Action<Content>) {
        let next = self.index.next();
        match *action {
            Action::Restore { .. } => panic!("no snapshot was requested"),
            Action::Apply {
                generation,
                seq,
                digest,
                batch,
            } => {
                assert_eq!((batch.seq, digest), (seq.0, arrival(batch).digest));
                if !self.index.enter(generation) || seq.0 < next {
                    return;
                }
                assert_eq!(seq.0, next, "in order, without holes");
                self.check_engine_run(leader, batch);
                self.index.view.insert(seq.0, Some(batch));
                self.index.ever.insert(batch);
            }
            Action::Gap {
                generation,
                first,
                last,
            } => {
                if self.index.enter(generation) && last.0 >= next {
                    assert_eq!(first.0, next, "in order, without holes");
                    // Its blocks are removed, so earlier batches have no effect.
                    self.index.view = (0..=last.0).map(|seq| (seq, None)).collect();
                    let others = self
                        .nodes
                        .iter_mut()
                        .enumerate()
                        .filter(|(node, _)| *node != leader);
                    others.for_each(|(_, node)| node.lost_by_others.extend(0..=last.0));
                }
            }
            Action::NewGeneration(generation) => {
                self.index.enter(generation);
            }
            Action::Duplicate | Action::RequestReplay { .. } => {}
        }
    }

    /// Two engine runs are never mixed in a generation. Without a replay socket, the first number
    /// received on a connection may by coincidence continue the previous run.
    fn check_engine_run(&mut self, leader: usize, batch: Content) {
        let mixed = self
            .index
            .engine_run
            .replace(batch.run)
            .is_some_and(|before| before != batch.run);
        let chance = self.nodes[leader].firsts.contains(&batch);
        let excused = if self.config.has_replay {
            self.replay_died
        } else {
            chance
        };
        assert!(
            !mixed || excused || self.mixed,
            "{batch:?} in {:?} {:?}",
            self.index.generation,
            self.index.view
        );
        self.mixed |= mixed;
    }

    /// Reads the replay, after all messages that were sent earlier.
    fn answer(&mut self, count: usize) {
        if let Some(leader) = self.leader.filter(|_| self.answer.is_some()) {
            self.deliver(leader, usize::MAX, ConnectionsFirst);
        }
        for done in 0..count {
            assert!(done < 10_000, "replays without end");
            let answered = self.answer.as_mut().map(VecDeque::pop_front);
            self.died_with_engine = if answered.is_some() {
                0
            } else {
                self.died_with_engine
            };
            match answered {
                None => return,
                Some(Some(batch)) => self.turn(vec![Input::Replayed(arrival(batch))]),
                Some(None) => {
                    self.answer = None;
                    self.turn(vec![Input::ReplayEnd]);
                }
            }
        }
    }

    fn replay_dies(&mut self) {
        if self.answer.take().is_some() {
            self.replay_died = true;
            self.turn(vec![Input::ReplayFailed]);
        }
    }

    fn lead(&mut self, node: usize) {
        if let Some(old) = self.leader.replace(node) {
            self.nodes[old].buffer.stand_by();
        }
        self.answer = None;
        self.nodes[node].buffer.lead(self.index.resume());
        self.turn(Vec::new());
    }

    fn tick(&mut self, node: usize) {
        if self.leader == Some(node) {
            return self.turn(vec![Input::Tick]);
        }
        let buffer = &mut self.nodes[node].buffer;
        buffer.trim(self.index.resume());
        buffer.update_lag(self.now_ms, GRACE_MS);
    }

    fn deliver(&mut self, node: usize, count: usize, order: ReadOrder) {
        let now_ms = self.now_ms;
        self.nodes[node].read(count, order, now_ms);
        if self.leader == Some(node) {
            self.turn(Vec::new());
        }
    }

    fn play(&mut self, step: &ClusterStep) {
        match step {
            ClusterStep::Publish(batches) => {
                batches.iter().for_each(|reaches| self.publish(*reaches));
            }
            ClusterStep::Repeat(node) => {
                let node = &mut self.nodes[*node];
                match node.wire.back().copied() {
                    None => node.wire.extend(node.last.map(Wire::Batch)),
                    Some(Wire::Batch(last)) => node.wire.push_back(Wire::Batch(last)),
                    Some(Wire::Up) => {} // a new connection does not repeat messages of an earlier one
                }
            }
            ClusterStep::Deliver { node, count, order } => self.deliver(*node, *count, *order),
            ClusterStep::Answer(count) => self.answer(*count),
            ClusterStep::ReplayDies => self.replay_dies(),
            ClusterStep::Restart => {
                self.engine_run += 1;
                self.next = 0;
                self.buffer.clear();
                self.nodes.iter_mut().for_each(Node::reconnect);
                self.replay_dies_with_the_engine();
            }
            ClusterStep::Reconnect(node) => self.nodes[*node].reconnect(),
            ClusterStep::Disconnect(node) => {
                self.nodes[*node].disconnect();
                if self.leader == Some(*node) {
                    self.turn(Vec::new());
                }
            }
            ClusterStep::Lead(node) => self.lead(*node),
            ClusterStep::Crash(node) => {
                self.nodes[*node] = Node::new(self.config);
                // The node receives only batches published from now on, and may miss all earlier
                // ones.
                self.nodes[*node].lost_by_others = (0..1_000).collect();
                if self.leader == Some(*node) {
                    self.leader = None;
                    self.answer = None;
                }
            }
            ClusterStep::Refuse(some) => self.refuse = Some(*some),
            ClusterStep::Tick(node) => self.tick(*node),
            ClusterStep::Silence => {
                self.now_ms += 100_000;
                (0..NODES).for_each(|node| self.tick(node));
            }
        }
    }

    fn replay_dies_with_the_engine(&mut self) {
        if self.answer.take().is_some() {
            self.died_with_engine += 1;
            self.replay_died |= self.died_with_engine > 1;
            self.turn(vec![Input::ReplayFailed]);
        }
    }

    /// Delivers all messages to a leader whose sink takes all commands, while more batches are
    /// published to every node. If two engine runs were mixed by coincidence, this is detected when
    /// the engine reaches the index's last number.
    fn settle(&mut self) -> usize {
        self.refuse = None;
        self.nodes
            .iter_mut()
            .filter(|node| node.cut_off)
            .for_each(Node::reconnect);
        let leader = self.leader.unwrap_or(0);
        self.lead(leader);
        let enough = self.next + 3;
        while self.next < enough || self.mixed && self.next < self.index.next() {
            self.publish([true; NODES]);
            for _ in 0..64 {
                (0..NODES).for_each(|node| self.deliver(node, usize::MAX, ConnectionsFirst));
                self.answer(usize::MAX);
            }
            self.play(&ClusterStep::Silence);
            self.answer(usize::MAX);
        }
        assert!(
            self.answer.is_none(),
            "a replay is still open after settling"
        );
        leader
    }

    fn check(&self, leader: usize) {
        let index = &self.index;
        let node = &self.nodes[leader];
        assert_eq!(
            index.next(),
            self.next,
            "every number applied or declared lost"
        );
        let standing = node.buffer.progress();
        assert_eq!(
            (standing.phase, standing.behind_since_ms),
            (SyncPhase::CaughtUp, None)
        );
        assert_eq!(
            (standing.generation, standing.next.0),
            (index.generation, self.next)
        );
        if self.config.has_replay && !self.replay_died {
            for batch in &self.buffer {
                assert_eq!(
                    index.view.get(&batch.seq),
                    Some(&Some(*batch)),
                    "{:?}",
                    index.view
                );
            }
            assert!(
                index
                    .view
                    .values()
                    .flatten()
                    .all(|batch| batch.run == self.engine_run)
            );
        }
        // With a replay socket, all batches in the engine's buffer must be applied. Older ones may
        // be lost if a new generation was started.
        let own = |batch: &&Content| {
            let ours = batch.run == self.engine_run && !node.lost_by_others.contains(&batch.seq);
            ours && !self.config.has_replay && !self.mixed
        };
        for batch in node.received.iter().filter(own) {
            assert!(
                index.ever.contains(batch),
                "{batch:?} was received but not applied: {:?}",
                index.view
            );
        }
        for other in self.nodes.iter().filter(|node| !node.buffer.is_led()) {
            let standing = other.buffer.progress();
            assert_eq!(
                (standing.phase, standing.behind_since_ms),
                (SyncPhase::CaughtUp, None)
            );
            assert!(
                !other.buffer.needs_trim(),
                "all received batches are applied: {:?}",
                other.buffer
            );
        }
    }

    fn run(mut self, steps: &[ClusterStep]) {
        steps.iter().for_each(|step| self.play(step));
        let leader = self.settle();
        self.check(leader);
    }
}

/// Regression test: a batch left over from a connection two restarts ago had the next number, and
/// was accepted as current after two consecutive replays had failed because of restarts.
#[test]
fn leftover_batches_prove_nothing_after_failed_replays() {
    use ClusterStep::{Answer, Deliver, Lead, Publish, Restart};
    let one = [false, true, false];
    let two = [false, false, true];
    let deliver = |node, count, order| Deliver { node, count, order };
    let steps = [
        Publish(vec![two; 12]),
        Restart,
        deliver(2, 5, BatchesFirst),
        Publish(vec![two]),
        deliver(2, 1, ConnectionsFirst),
        Lead(1),
        deliver(1, 1, BatchesFirst),
        Publish(vec![one, one, [false; NODES], one]),
        Answer(5),
        Lead(2),
        Restart,
        deliver(2, 1, BatchesFirst),
        Restart,
    ];
    let mut world = ClusterWorld::new(WithReplay, 4);
    steps.iter().for_each(|step| world.play(step));
    assert!(!world.mixed, "{:?}", world.index.view);
    world.run(&[]);
}

/// Regression test: batches of two engine runs were read at once, and the replay that would have
/// distinguished them failed.
#[test]
fn engine_runs_are_not_mixed_when_the_replay_fails() {
    use ClusterStep::{Answer, Deliver, Lead, Publish, Refuse, Restart};
    let none = [false; NODES];
    let one = [false, true, false];
    let deliver = |count| Deliver {
        node: 1,
        count,
        order: BatchesFirst,
    };
    let steps = [
        Refuse(1),
        Publish(vec![one]),
        deliver(1),
        Lead(1),
        Answer(1),
        Restart,
        Publish(vec![one]),
        Restart,
        Lead(1),
        Publish(vec![none, one]),
        deliver(2),
        Restart,
    ];
    ClusterWorld::new(WithReplay, 4).run(&steps);
}

/// Regression test: without a replay socket, batches of an earlier engine run were accepted as the
/// next ones, and a leader that knows the current run skipped its numbers up to the last of them.
#[test]
fn mixed_engine_runs_are_separated_at_the_last_number() {
    use ClusterStep::{Deliver, Lead, Publish, Restart};
    let none = [false; NODES];
    let one = [false, true, false];
    let two = [false, false, true];
    let deliver = |node, count| Deliver {
        node,
        count,
        order: BatchesFirst,
    };
    let steps = [
        Publish(vec![none, two, two, two, two, two, two]),
        Restart,
        Publish(vec![one]),
        deliver(1, 1),
        deliver(2, 4),
        Lead(1),
        Lead(2),
        Lead(1),
    ];
    ClusterWorld::new(WithoutReplay, 1).run(&steps);
}

proptest! {
    #![proptest_config(kvindex_testkit::cases(1_000, 100_000))]

    #[test]
    fn with_replay_the_index_matches_the_engine_under_any_leader(
        steps in prop::collection::vec(step(), 1..80),
        buffer_steps in prop_oneof![Just(4usize), Just(20), Just(10_000)],
    ) {
        ClusterWorld::new(WithReplay, buffer_steps).run(&steps);
    }

    #[test]
    fn without_replay_received_batches_are_neither_mixed_nor_lost(steps in prop::collection::vec(step(), 1..80)) {
        ClusterWorld::new(WithoutReplay, 1).run(&steps);
    }
}
