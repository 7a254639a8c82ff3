//! What a stream buffers, for how long, and what the next leader receives of it, as sequences of
//! inputs and expected results.

use kvindex_core::BatchSeq;
use kvindex_core::ids::Generation;

use super::Freshness::{self, Fresh, Stale};
use super::{SETTLED_MS, StreamBuffer};
use crate::sequencer::inputs_test::EngineSetup::{self, WithReplay, WithoutReplay};
use crate::sequencer::inputs_test::{Content, arrival, batch};
use crate::sequencer::{Action, Input, ReplayOutcome, Resume, SequencerConfig, SyncPhase};

const GRACE_MS: u64 = 100;

struct BufferStory(StreamBuffer<Content>);

impl BufferStory {
    /// Creates a connected stream on standby.
    fn new(engine: EngineSetup) -> Self {
        let config = engine.config();
        let mut story = Self(StreamBuffer::new(config));
        story.0.on_connect(0);
        story
    }

    fn receive(&mut self, batches: &[Content]) -> &mut Self {
        for batch in batches {
            self.0.receive(arrival(*batch), batch.seq);
        }
        self
    }

    /// The connection is lost and restored, and no message of the old one is left.
    fn reconnect(&mut self) -> &mut Self {
        self.0.on_disconnect(0);
        self.0.on_connect(0);
        self.0.drained();
        self
    }

    fn lead(&mut self, resume: Option<Resume>, expected: &str) -> &mut Self {
        self.0.lead(resume);
        self.read(expected)
    }

    /// Checks the sequencer's actions for all unread items.
    fn read(&mut self, expected: &str) -> &mut Self {
        let mut out = Vec::new();
        while let Some((input, at_ms)) = self.0.next_input() {
            self.0.step(input, at_ms, &mut out);
        }
        let shown: Vec<String> = out.iter().map(show).collect();
        assert_eq!(shown.join(" "), expected);
        self
    }

    /// Trims the backlog, and checks that it is empty then.
    fn trim_all(&mut self, resume: Option<Resume>) -> &mut Self {
        self.0.trim(resume);
        assert!(!self.0.needs_trim(), "{:?}", self.0);
        self
    }

    /// Trims the backlog, and checks that items are left.
    fn trim_not_all(&mut self, resume: Option<Resume>) -> &mut Self {
        self.0.trim(resume);
        assert!(self.0.needs_trim(), "{:?}", self.0);
        self
    }

    /// Checks which batch is requested from the engine, given the index's position and whether the
    /// node has applied all committed entries.
    fn probe(
        &mut self,
        applied: Option<Resume>,
        freshness: Freshness,
        now_ms: u64,
        from: Option<u64>,
    ) -> &mut Self {
        assert!(self.0.needs_probe());
        let request = self.0.next_probe(applied, freshness, now_ms);
        assert_eq!(request.map(|seq| seq.0), from, "at {now_ms}");
        self
    }

    /// Passes in the engine's reply up to its end marker.
    fn reply(&mut self, batches: &[Content], now_ms: u64) {
        let all_match = batches
            .iter()
            .all(|batch| self.0.probe_reply(batch.seq, arrival(*batch).digest));
        let outcome = if all_match {
            ReplayOutcome::Complete
        } else {
            ReplayOutcome::Incomplete
        };
        self.0.probe_ended(outcome, now_ms);
    }

    fn verifying_reply(&mut self, batches: &[Content], now_ms: u64) -> &mut Self {
        self.reply(batches, now_ms);
        assert!(!self.0.needs_probe());
        self.standing(now_ms, SyncPhase::CaughtUp, None)
    }

    fn inconclusive_reply(&mut self, batches: &[Content], now_ms: u64) -> &mut Self {
        self.reply(batches, now_ms);
        assert!(self.0.needs_probe());
        self.standing(now_ms, SyncPhase::Unverified, None)
    }

    fn standing(
        &mut self,
        now_ms: u64,
        phase: SyncPhase,
        behind_since_ms: Option<u64>,
    ) -> &mut Self {
        self.0.update_lag(now_ms, GRACE_MS);
        let standing = self.0.progress();
        assert_eq!(
            (standing.led, standing.phase, standing.behind_since_ms),
            (false, phase, behind_since_ms)
        );
        self
    }
}

fn show(action: &Action<Content>) -> String {
    match action {
        Action::Apply {
            batch: Content { run, seq },
            generation,
            ..
        } => format!("{generation}:a{run}.{seq}"),
        Action::NewGeneration(generation) => format!("gen{generation}"),
        Action::Gap { first, last, .. } => format!("gap{first}-{last}"),
        Action::RequestReplay { from } => format!("ask{from}"),
        Action::Restore { .. } => panic!("no snapshot was requested"),
        Action::Duplicate => "dup".into(),
    }
}

fn at(generation: u64, last: Content) -> Option<Resume> {
    let payload_digest = Some(arrival(last).digest);
    Some(Resume {
        applied_at_ms: 0,
        generation: Generation(generation),
        applied: Some(BatchSeq(last.seq)),
        payload_digest,
    })
}

#[test]
fn new_leader_applies_batches_missing_in_the_index() {
    let mut story = BufferStory::new(WithoutReplay);
    story.receive(&[
        batch(1, 3),
        batch(1, 4),
        batch(1, 5),
        batch(1, 6),
        batch(1, 8),
    ]);
    story.lead(at(2, batch(1, 5)), "2:a1.6 gap7-7 2:a1.8");
    // The same with a replay socket, without a request: the generation is verified.
    BufferStory::new(WithReplay)
        .receive(&[batch(1, 4), batch(1, 5), batch(1, 6)])
        .lead(at(2, batch(1, 5)), "2:a1.6");
}

#[test]
fn stream_unknown_to_the_index_starts_at_batch_0() {
    BufferStory::new(WithoutReplay)
        .receive(&[batch(1, 0), batch(1, 1)])
        .lead(None, "0:a1.0 0:a1.1");
    BufferStory::new(WithReplay)
        .receive(&[batch(1, 3), batch(1, 4)])
        .lead(None, "ask0");
}

#[test]
fn batches_in_the_index_are_dropped() {
    let mut story = BufferStory::new(WithoutReplay);
    story
        .receive(&[batch(1, 3), batch(1, 4), batch(1, 5)])
        .trim_not_all(at(0, batch(1, 4)))
        .trim_all(at(0, batch(1, 5)));
    story
        .receive(&[batch(1, 6)])
        .trim_not_all(at(0, batch(1, 5)))
        .lead(at(0, batch(1, 5)), "0:a1.6");
}

#[test]
fn batches_applied_by_other_nodes_are_dropped() {
    let mut story = BufferStory::new(WithoutReplay);
    story.receive(&[batch(1, 3)]).trim_all(at(0, batch(1, 3)));
    // Batch 6 was not received here, and 7 is not applied yet.
    story
        .receive(&[batch(1, 4), batch(1, 5), batch(1, 7)])
        .trim_not_all(at(0, batch(1, 6)))
        .lead(at(0, batch(1, 6)), "0:a1.7");
    let mut behind = BufferStory::new(WithoutReplay);
    behind
        .receive(&[batch(1, 3)])
        .trim_all(at(0, batch(1, 3)))
        .receive(&[batch(1, 4)])
        .trim_all(at(0, batch(1, 9)));
    behind
        .lead(at(0, batch(1, 9)), "")
        .receive(&[batch(1, 5), batch(1, 9), batch(1, 10)])
        .read("dup dup 0:a1.10");
}

#[test]
fn batches_that_the_index_may_need_are_kept() {
    let mut story = BufferStory::new(WithoutReplay);
    // A batch of another engine run with the same number, and a number that was not received.
    story
        .receive(&[batch(2, 3), batch(2, 4), batch(2, 5)])
        .trim_not_all(at(0, batch(1, 4)))
        .trim_not_all(at(0, batch(1, 9)))
        .trim_not_all(None);
    story.lead(at(0, batch(1, 4)), "gen1 gap0-2 1:a2.3 1:a2.4 1:a2.5");
}

#[test]
fn new_generation_in_the_index_is_found_in_the_backlog() {
    let mut story = BufferStory::new(WithoutReplay);
    story
        .receive(&[batch(1, 7), batch(1, 8)])
        .reconnect()
        .receive(&[batch(2, 0), batch(2, 1), batch(2, 2)]);
    story
        .trim_not_all(at(1, batch(2, 1)))
        .lead(at(1, batch(2, 1)), "1:a2.2");
}

#[test]
fn reconnect_keeps_its_position_in_the_backlog() {
    let mut story = BufferStory::new(WithReplay);
    story
        .receive(&[batch(1, 5), batch(1, 6)])
        .reconnect()
        .receive(&[batch(1, 7)]);
    story.lead(at(0, batch(1, 5)), "0:a1.6 ask6");
    // Without a verified position, batches of an earlier connection are left to the replay.
    let mut unproven = BufferStory::new(WithReplay);
    unproven
        .receive(&[batch(1, 6)])
        .reconnect()
        .receive(&[batch(2, 7)])
        .lead(at(0, batch(1, 5)), "ask5");
}

#[test]
fn batches_after_draining_belong_to_the_new_connection() {
    let mut story = BufferStory::new(WithoutReplay);
    story
        .lead(None, "")
        .receive(&[batch(1, 0), batch(1, 1)])
        .read("0:a1.0 0:a1.1")
        .0
        .on_disconnect(0);
    assert!(story.0.must_drain());
    story.0.drained();
    story.0.on_connect(0);
    assert!(!story.0.must_drain());
    // The connection is reported once, so the engine's second batch needs no verification.
    story.receive(&[batch(2, 0)]).0.drained();
    story.receive(&[batch(2, 1)]).read("gen1 1:a2.0 1:a2.1");
}

/// Regression test: on a busy machine, the second batch after a restart was taken for another
/// restart.
#[test]
fn overlapping_connections_count_as_one_restart() {
    let mut story = BufferStory::new(WithoutReplay);
    story
        .lead(None, "")
        .receive(&[batch(1, 0), batch(1, 1)])
        .read("0:a1.0 0:a1.1")
        .0
        .on_disconnect(0);
    story.0.on_connect(0);
    story.receive(&[batch(2, 0)]).0.drained();
    story.0.receive(arrival(batch(2, 1)), 500);
    story.read("gen1 1:a2.0 1:a2.1");
}

#[test]
fn leftover_batches_do_not_verify_the_new_connection() {
    let mut story = BufferStory::new(WithReplay);
    story.receive(&[batch(1, 5)]);
    story.0.on_connect(0); // noticed before batch 6 was read
    story.receive(&[batch(1, 6), batch(2, 7)]).0.drained();
    story
        .trim_not_all(at(0, batch(1, 6)))
        .lead(at(0, batch(1, 6)), "ask6");
    // The next number is not accepted as proof on a connection that carried another generation.
    let mut story = BufferStory::new(WithoutReplay);
    story
        .receive(&[batch(1, 5)])
        .trim_all(at(0, batch(1, 5)))
        .receive(&[batch(1, 8)]);
    story.lead(at(1, batch(2, 7)), "gen2 gap0-7 2:a1.8");
}

/// The disconnect may have left the backlog before this node becomes the leader.
#[test]
fn new_leader_does_not_trust_a_connection_after_the_verified_position() {
    let trimmed_with_a_late_batch = |story: &mut BufferStory| {
        story.0.on_disconnect(0);
        story.receive(&[batch(1, 5)]).trim_all(at(0, batch(1, 5)));
    };
    let read_by_an_earlier_sequencer = |story: &mut BufferStory| {
        story
            .receive(&[batch(1, 5)])
            .lead(at(0, batch(1, 5)), "")
            .0
            .on_disconnect(0);
        story.read("").0.commands_accepted();
        story.0.stand_by();
    };
    for disconnect in [trimmed_with_a_late_batch, read_by_an_earlier_sequencer] {
        let mut story = BufferStory::new(WithoutReplay);
        disconnect(&mut story);
        story.0.drained();
        story.0.on_connect(0);
        assert_eq!(
            story.lead(at(0, batch(1, 5)), "").0.progress().phase,
            SyncPhase::Unverified
        );
        // A restarted engine had time to reach the next number.
        story.0.receive(arrival(batch(2, 6)), 5_000);
        story.read("gen1 gap0-5 1:a2.6");
    }
}

#[test]
fn batches_not_taken_by_the_sink_are_kept() {
    let mut story = BufferStory::new(WithoutReplay);
    story
        .lead(None, "")
        .receive(&[batch(1, 0), batch(1, 1)])
        .read("0:a1.0 0:a1.1")
        .0
        .commands_accepted();
    story
        .receive(&[batch(1, 2), batch(1, 3)])
        .read("0:a1.2 0:a1.3")
        .0
        .stand_by();
    story
        .standing(GRACE_MS, SyncPhase::CaughtUp, None)
        .standing(GRACE_MS + 3, SyncPhase::CatchingUp, Some(2));
    // One of the two was applied nevertheless.
    story
        .lead(at(0, batch(1, 2)), "0:a1.3")
        .0
        .commands_accepted();
    story.0.stand_by();
    assert!(!story.0.needs_trim(), "{:?}", story.0);
}

#[test]
fn batch_received_twice_is_applied_once() {
    let mut story = BufferStory::new(WithoutReplay);
    story
        .receive(&[batch(1, 5), batch(1, 5), batch(1, 6), batch(1, 6)])
        .trim_not_all(at(0, batch(1, 5)));
    story.lead(at(0, batch(1, 5)), "0:a1.6 dup");
}

#[test]
fn oldest_batches_are_dropped_first() {
    let mut story = BufferStory::new(WithoutReplay);
    story.receive(&[batch(1, 5), batch(1, 6), batch(1, 7)]);
    assert_eq!(
        [(); 4].map(|()| story.0.drop_oldest()),
        [Some(true), Some(true), Some(true), None]
    );
    assert_eq!(story.0.buffered_bytes(), 0);
    // Batch 5 was found in the index in time, so the missing batches are a gap in the same
    // generation.
    let mut proven = BufferStory::new(WithoutReplay);
    proven
        .receive(&[batch(1, 5)])
        .trim_all(at(0, batch(1, 5)))
        .receive(&[batch(1, 6), batch(1, 7), batch(1, 8)]);
    assert_eq!(proven.0.drop_oldest(), Some(true));
    proven.lead(at(0, batch(1, 5)), "gap6-6 0:a1.7 0:a1.8");
    // Commands were built from both, so they are not lost, but cannot be submitted again.
    assert_eq!(
        [(); 3].map(|()| proven.0.drop_oldest()),
        [Some(false), Some(false), None]
    );
}

#[test]
fn dropped_batches_count_for_the_lag_until_the_index_has_them() {
    let late_ms = GRACE_MS + 100;
    for dropped in 1..=3 {
        let mut story = BufferStory::new(WithoutReplay);
        story
            .receive(&[batch(1, 5)])
            .trim_all(at(0, batch(1, 5)))
            .receive(&[batch(1, 6), batch(1, 7), batch(1, 8)]);
        for _ in 0..dropped {
            story.0.drop_oldest();
        }
        story
            .trim_not_all(at(0, batch(1, 5)))
            .standing(late_ms, SyncPhase::CatchingUp, Some(6))
            .trim_all(at(0, batch(1, 8)))
            .standing(late_ms, SyncPhase::CaughtUp, None);
    }
}

#[test]
fn leader_is_behind_after_dropping_the_last_batch_until_it_knows_of_the_gap() {
    let mut story = BufferStory::new(WithoutReplay);
    story.lead(None, "").receive(&[batch(1, 0)]).read("0:a1.0");
    story.0.commands_accepted();
    story.receive(&[batch(1, 1)]).0.drop_oldest();
    assert_eq!(story.0.progress().behind_since_ms, Some(1));
    story.receive(&[batch(1, 2)]).read("gap1-1 0:a1.2");
    assert_eq!(story.0.progress().behind_since_ms, None);
}

#[test]
fn batches_held_for_a_replay_can_be_dropped_and_requested() {
    let mut story = BufferStory::new(WithReplay);
    story
        .lead(None, "ask0")
        .receive(&[batch(1, 1), batch(1, 2), batch(1, 3)])
        .read("");
    assert_eq!(
        [(); 2].map(|()| story.0.drop_oldest()),
        [Some(true), Some(true)]
    );
    let mut out = Vec::new();
    story
        .0
        .step(Input::Replayed(arrival(batch(1, 0))), 9, &mut out);
    story.0.step(Input::ReplayEnd, 10, &mut out);
    assert_eq!(out.iter().map(show).collect::<Vec<_>>(), ["0:a1.0", "ask0"]);
}

#[test]
fn reconnect_is_reported_although_its_batches_were_dropped() {
    let mut story = BufferStory::new(WithoutReplay);
    story.lead(None, "").receive(&[batch(1, 0)]).read("0:a1.0");
    story.0.commands_accepted();
    story
        .receive(&[batch(1, 1)])
        .reconnect()
        .receive(&[batch(2, 0), batch(2, 1)]);
    assert_eq!(
        [(); 2].map(|()| story.0.drop_oldest()),
        [Some(true), Some(true)]
    );
    let mut reconnects = Vec::new();
    while let Some((input, _)) = story.0.next_input() {
        reconnects.push(matches!(input, Input::Connected));
    }
    assert!(
        reconnects.contains(&true) && reconnects.last() == Some(&false),
        "{reconnects:?}"
    );
}

#[test]
fn connection_may_change_between_two_trims() {
    let mut story = BufferStory::new(WithoutReplay);
    story.0.on_disconnect(0);
    story.0.on_connect(0);
    story.0.trim(at(0, batch(1, 4)));
    story.0.on_disconnect(0);
    story.0.trim(at(0, batch(1, 4)));
}

#[test]
fn standby_reports_since_when_the_index_is_behind() {
    let mut story = BufferStory::new(WithoutReplay);
    story
        .standing(1_000, SyncPhase::Unverified, None)
        .receive(&[batch(1, 5), batch(1, 6)]);
    story
        .standing(50, SyncPhase::CaughtUp, None)
        .standing(1_000, SyncPhase::CatchingUp, Some(5));
    story
        .trim_not_all(at(3, batch(1, 5)))
        .standing(1_000, SyncPhase::CatchingUp, Some(6));
    story
        .trim_all(at(3, batch(1, 6)))
        .standing(1_000, SyncPhase::CaughtUp, None);
    let standing = story.0.progress();
    assert_eq!(
        (standing.generation, standing.next),
        (Generation(3), BatchSeq(7))
    );
}

#[test]
fn new_leader_keeps_the_proof_of_its_probe_until_the_connection_ends() {
    let last = at(0, batch(1, 4));
    let probed = || {
        let mut story = BufferStory::new(WithReplay);
        story.probe(last, Fresh, 0, Some(4));
        story.verifying_reply(&[batch(1, 4)], 1);
        story
    };
    probed().receive(&[batch(1, 5)]).lead(last, "0:a1.5");
    // The probe has overtaken the subscription.
    let late = [batch(1, 4), batch(1, 5)];
    let mut story = probed();
    story.receive(&[batch(1, 3)]).lead(last, "dup");
    story.receive(&late).read("dup 0:a1.5");
    let mut story = probed();
    story.reconnect().receive(&[batch(2, 5)]).lead(last, "ask4");
}

#[test]
fn standby_probes_an_engine_without_received_batches() {
    let mut story = BufferStory::new(WithReplay);
    story
        .probe(None, Fresh, 0, None)
        .probe(at(0, batch(1, 4)), Stale, 1, None);
    story.probe(at(0, batch(1, 4)), Fresh, 2, Some(4));
    story.probe(at(0, batch(1, 4)), Fresh, 3, None);
    // A reply of another engine run, an empty one, and one with more than the index has: the probe
    // is repeated with growing delays.
    story
        .inconclusive_reply(&[batch(2, 4)], 10)
        .probe(at(0, batch(1, 4)), Fresh, 5_009, None);
    story
        .probe(at(0, batch(1, 4)), Fresh, 5_010, Some(4))
        .inconclusive_reply(&[], 5_020);
    story.probe(at(0, batch(1, 4)), Fresh, 15_019, None).probe(
        at(0, batch(1, 4)),
        Fresh,
        15_020,
        Some(4),
    );
    story
        .inconclusive_reply(&[batch(1, 4), batch(1, 5)], 15_030)
        .probe(at(0, batch(1, 4)), Fresh, 30_030, Some(4));
    story.verifying_reply(&[batch(1, 4)], 30_040);
    // The engine may have restarted before the new connection.
    story
        .reconnect()
        .standing(30_050, SyncPhase::Unverified, None)
        .probe(at(0, batch(1, 4)), Fresh, 30_050, Some(4));
    story.inconclusive_reply(&[batch(2, 4)], 30_060);
}

/// Time from which on log entries verify an engine that was connected at 0.
const S: u64 = SETTLED_MS;

#[test]
fn replicated_batch_verifies_a_connected_engine() {
    let mut story = BufferStory::new(WithoutReplay);
    // Entries applied while catching up prove nothing, nor does the index's first position.
    story
        .probe(at(0, batch(1, 2)), Stale, 0, None)
        .probe(at(0, batch(1, 4)), Fresh, 1, None);
    story
        .probe(at(0, batch(1, 4)), Fresh, S + 1, None)
        .standing(S + 2, SyncPhase::Unverified, None);
    // The node was cut off in between, so the time starts again.
    story.probe(at(0, batch(1, 6)), Stale, S + 3, None).probe(
        at(0, batch(1, 6)),
        Fresh,
        S + 4,
        None,
    );
    story.probe(at(0, batch(1, 7)), Fresh, S + 5, None).probe(
        at(0, batch(1, 7)),
        Fresh,
        2 * S + 4,
        None,
    );
    story
        .standing(2 * S + 4, SyncPhase::Unverified, None)
        .probe(at(0, batch(1, 8)), Fresh, 2 * S + 5, None);
    story
        .standing(2 * S + 5, SyncPhase::CaughtUp, None)
        .reconnect()
        .standing(2 * S + 6, SyncPhase::Unverified, None);
    story
        .probe(at(0, batch(1, 8)), Fresh, 2 * S + 7, None)
        .probe(at(0, batch(1, 8)), Fresh, 3 * S + 7, None);
    story
        .probe(at(1, batch(2, 0)), Fresh, 3 * S + 8, None)
        .standing(3 * S + 9, SyncPhase::CaughtUp, None);
    let mut first = BufferStory::new(WithoutReplay);
    first
        .probe(None, Fresh, 0, None)
        .probe(None, Fresh, S, None)
        .probe(at(0, batch(1, 0)), Fresh, S + 1, None);
    first.standing(S + 2, SyncPhase::CaughtUp, None);
}

/// A node may be seconds behind, and commands may be in flight for seconds. Entries applied in that
/// time may contain events from before a restart.
#[test]
fn early_replicated_batches_do_not_verify_the_engine() {
    let mut story = BufferStory::new(WithoutReplay);
    story
        .probe(at(0, batch(1, 4)), Fresh, 0, None)
        .probe(at(0, batch(1, 5)), Fresh, 2_000, None);
    story
        .probe(at(0, batch(1, 6)), Fresh, S - 1, None)
        .standing(S, SyncPhase::Unverified, None);
}

#[test]
fn replaced_engine_starts_a_generation_at_its_first_batch() {
    let mut story = BufferStory::new(WithoutReplay);
    story
        .lead(None, "")
        .receive(&[batch(1, 0), batch(1, 1)])
        .0
        .replaced();
    story.receive(&[batch(2, 2)]).0.on_connect(1);
    story.read("0:a1.0 0:a1.1 gen1 gap0-1 1:a2.2");
    // The next leader gets the same input.
    let mut story = BufferStory::new(WithoutReplay);
    story.receive(&[batch(1, 4), batch(1, 5)]).0.replaced();
    story
        .receive(&[batch(2, 6)])
        .lead(at(0, batch(1, 5)), "gen1 gap0-5 1:a2.6");
}

#[test]
fn batches_of_an_earlier_connection_do_not_verify_the_engine() {
    let mut story = BufferStory::new(WithReplay);
    story
        .receive(&[batch(1, 5)])
        .trim_all(at(0, batch(1, 5)))
        .standing(10, SyncPhase::CaughtUp, None);
    story
        .reconnect()
        .standing(11, SyncPhase::Unverified, None)
        .probe(at(0, batch(1, 5)), Fresh, 12, Some(5));
    story.inconclusive_reply(&[batch(2, 5)], 13);
    // Batches read before the earlier connection is drained may belong to it.
    story.0.on_disconnect(0);
    story.0.on_connect(0);
    story.receive(&[batch(1, 6)]).0.drained();
    story
        .trim_not_all(at(0, batch(1, 6)))
        .standing(20, SyncPhase::Unverified, None);
    story
        .receive(&[batch(1, 7)])
        .standing(21, SyncPhase::CaughtUp, None);
    // The first connection has no earlier one.
    let mut first = BufferStory(StreamBuffer::new(SequencerConfig::default()));
    first.receive(&[batch(1, 0)]).0.on_connect(1);
    first.standing(1, SyncPhase::CaughtUp, None);
}

/// Replayed batches are in no backlog. If a leader's commands were rejected, it knows of batches
/// that the index lacks.
#[test]
fn former_leader_is_behind_until_rejected_batches_are_resolved() {
    let led = || {
        let mut story = BufferStory::new(WithReplay);
        story.receive(&[batch(1, 4)]).lead(at(0, batch(1, 4)), "");
        let mut out = Vec::new();
        story.0.commands_accepted();
        story.0.step(Input::Tick, 1_000_000, &mut out);
        let lost_tail = [batch(1, 4), batch(1, 5)].map(|batch| Input::Replayed(arrival(batch)));
        lost_tail
            .into_iter()
            .chain([Input::ReplayEnd])
            .for_each(|input| story.0.step(input, 1_000_001, &mut out));
        assert_eq!(
            out.iter().map(show).collect::<Vec<_>>().join(" "),
            "ask4 0:a1.5"
        );
        story.0.fall_back();
        story.standing(1_000_002, SyncPhase::CatchingUp, None);
        story
    };
    let mut story = led();
    story.probe(at(0, batch(1, 4)), Fresh, 1_000_003, Some(4));
    assert!(
        story.0.probe_reply(4, arrival(batch(1, 4)).digest)
            && !story.0.probe_reply(5, arrival(batch(1, 5)).digest)
    );
    story.0.probe_ended(ReplayOutcome::Incomplete, 1_000_004);
    story
        .standing(1_000_005, SyncPhase::CatchingUp, None)
        .probe(at(0, batch(1, 5)), Fresh, 1_000_006, None);
    story.standing(1_000_007, SyncPhase::CaughtUp, None);
    // Resolved when the engine confirms that there is no more, when it restarts, or when this node
    // leads again.
    let mut confirmed = led();
    confirmed
        .probe(at(0, batch(1, 4)), Fresh, 1_000_003, Some(4))
        .verifying_reply(&[batch(1, 4)], 1_000_004);
    let mut renewed = led();
    renewed
        .probe(at(1, batch(2, 0)), Fresh, 1_000_003, Some(0))
        .standing(1_000_004, SyncPhase::CaughtUp, None);
    let mut again = led();
    again.lead(at(0, batch(1, 4)), "").0.stand_by();
    again.standing(1_000_005, SyncPhase::CaughtUp, None);
    // The new leader decided otherwise.
    let mut moved = led();
    moved
        .probe(at(0, batch(1, 3)), Stale, 1_000_003, None)
        .probe(at(0, batch(1, 4)), Stale, 1_000_004, None);
    moved.standing(1_000_005, SyncPhase::CaughtUp, None);
}

#[test]
fn unverified_leader_becomes_a_pending_standby() {
    let mut story = BufferStory::new(WithoutReplay);
    story
        .lead(None, "")
        .receive(&[batch(1, 0)])
        .read("0:a1.0")
        .0
        .commands_accepted();
    story.reconnect().read("");
    assert_eq!(story.0.progress().phase, SyncPhase::Unverified);
    story.0.stand_by();
    story.standing(1, SyncPhase::Unverified, None);
}

#[test]
fn generation_verified_by_a_replay_stays_verified_on_standby() {
    let mut story = BufferStory::new(WithReplay);
    story.lead(at(0, batch(1, 4)), "ask4");
    story.0.stand_by();
    story
        .standing(1, SyncPhase::Unverified, None)
        .lead(at(0, batch(1, 4)), "ask4");
    let mut out = Vec::new();
    story
        .0
        .step(Input::Replayed(arrival(batch(1, 4))), 2, &mut out);
    story.0.step(Input::ReplayEnd, 3, &mut out);
    story.0.stand_by();
    story
        .standing(4, SyncPhase::CaughtUp, None)
        .reconnect()
        .standing(5, SyncPhase::Unverified, None);
}

#[test]
fn first_batch_verifies_a_connection_only_when_the_index_reaches_it() {
    let reconnected = |first: Content| {
        let mut story = BufferStory::new(WithReplay);
        story.receive(&[batch(1, 4)]).trim_all(at(0, batch(1, 4)));
        story.reconnect().receive(&[first]);
        story.trim_not_all(at(0, batch(1, 4)));
        story
    };
    reconnected(batch(1, 5)).standing(10, SyncPhase::CaughtUp, None);
    // Batches are missing before it, or the engine has restarted.
    for (first, reached) in [
        (batch(1, 7), at(0, batch(1, 6))),
        (batch(1, 7), at(0, batch(1, 7))),
        (batch(2, 0), at(1, batch(2, 0))),
        (batch(2, 4), at(1, batch(2, 4))),
    ] {
        let mut story = reconnected(first);
        story.standing(10, SyncPhase::Unverified, None);
        story.receive(&[batch(first.run, first.seq + 1)]);
        story.standing(10, SyncPhase::Unverified, None);
        story
            .trim_not_all(reached)
            .standing(10, SyncPhase::CaughtUp, None);
    }
}
