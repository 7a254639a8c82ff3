//! Each rule of the sequencer, as a sequence of inputs and expected actions.

use kvindex_core::BatchSeq;
use kvindex_core::ids::Generation;

use super::inputs_test::EngineSetup::{self, WithReplay, WithoutReplay};
use super::inputs_test::{Content, arrival, batch};
use super::{Action, Input, Resume, Sequencer, SyncPhase};

/// A sequencer under test. Batches are identified by engine run and number.
pub(super) struct Story {
    pub(super) sequencer: Sequencer<Content>,
    pub(super) now_ms: u64,
}

pub(super) fn live(run: u64, seq: u64) -> Input<Content> {
    Input::Live(arrival(batch(run, seq)))
}

pub(super) fn replayed(run: u64, seq: u64) -> Input<Content> {
    Input::Replayed(arrival(batch(run, seq)))
}

/// Formats an action: `a1.5` (batch 5 of engine run 1 applied), `gen2`, `gap3-4`, `ask7` or `dup`.
fn show(action: &Action<Content>) -> String {
    match action {
        Action::Apply {
            seq,
            batch: Content { run, seq: number },
            ..
        } => {
            assert_eq!(seq.0, *number);
            format!("a{run}.{number}")
        }
        Action::NewGeneration(generation) => format!("gen{generation}"),
        Action::Gap { first, last, .. } => format!("gap{first}-{last}"),
        Action::RequestReplay { from } => format!("ask{from}"),
        Action::Restore { .. } => panic!("no snapshot was requested"),
        Action::Duplicate => "dup".into(),
    }
}

impl Story {
    fn new(engine: EngineSetup) -> Self {
        let config = engine.config();
        Self {
            sequencer: Sequencer::new(config, None),
            now_ms: 0,
        }
    }

    /// Creates a story that has applied batches 0 to `seq` of engine run 1.
    fn at(engine: EngineSetup, seq: u64) -> Self {
        let mut story = Self::new(engine);
        for seq in 0..=seq {
            story.check(live(1, seq), &format!("a1.{seq}"));
        }
        story
    }

    pub(super) fn check(&mut self, input: Input<Content>, expected: &str) -> &mut Self {
        self.now_ms += 1;
        let mut out = Vec::new();
        let shown_input = format!("{input:?}");
        self.sequencer.step(input, self.now_ms, &mut out);
        let shown: Vec<String> = out.iter().map(show).collect();
        assert_eq!(shown.join(" "), expected, "after {shown_input}");
        self
    }

    pub(super) fn phase_without_lag(&mut self, phase: SyncPhase) -> &mut Self {
        assert_eq!(self.sequencer.phase(), phase);
        assert_eq!(self.sequencer.behind_since_ms(), None);
        self
    }

    pub(super) fn phase_with_lag(&mut self, phase: SyncPhase) -> &mut Self {
        assert_eq!(self.sequencer.phase(), phase);
        assert_ne!(self.sequencer.behind_since_ms(), None);
        self
    }

    fn silence(&mut self, expected: &str) -> &mut Self {
        self.now_ms += 5_000;
        self.check(Input::Tick, expected)
    }
}

#[test]
fn consecutive_batches_are_applied() {
    let mut story = Story::at(WithoutReplay, 2);
    story
        .phase_without_lag(SyncPhase::CaughtUp)
        .check(Input::Connected, "")
        .check(live(1, 3), "a1.3");
    assert_eq!(story.sequencer.next_seq(), BatchSeq(4));
    assert_eq!(story.sequencer.generation(), Generation(0));
}

#[test]
fn first_replay_starts_at_0_and_holds_live_batches_back() {
    let mut story = Story::new(WithReplay);
    story.phase_without_lag(SyncPhase::Unverified);
    story
        .check(Input::Connected, "ask0")
        .check(live(1, 3), "")
        .check(live(1, 4), "");
    story.phase_with_lag(SyncPhase::CatchingUp);
    story
        .check(replayed(1, 0), "a1.0")
        .check(replayed(1, 1), "a1.1")
        .check(replayed(1, 2), "a1.2");
    story
        .check(replayed(1, 3), "a1.3 dup")
        .check(Input::ReplayEnd, "a1.4")
        .phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn complete_replay_from_0_ends_a_failed_verification() {
    let mut story = Story::new(WithReplay);
    // The held-back batch makes the second connection need a comparison, and is dropped when that
    // fails.
    story.sequencer.set_origin(super::BatchOrigin::Unclear);
    story
        .check(Input::Connected, "ask0")
        .check(live(1, 0), "")
        .check(Input::Connected, "ask0")
        .check(Input::ReplayFailed, "");
    story
        .sequencer
        .set_origin(super::BatchOrigin::LastConnection);
    story
        .check(Input::Connected, "ask0")
        .check(replayed(1, 0), "a1.0")
        .check(Input::ReplayEnd, "")
        .phase_without_lag(SyncPhase::CaughtUp)
        .check(live(1, 1), "a1.1");
}

#[test]
fn empty_engine_is_live_after_the_first_replay() {
    Story::new(WithReplay)
        .check(Input::Connected, "ask0")
        .check(Input::ReplayEnd, "")
        .phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn first_replay_from_a_short_buffer_leaves_a_gap() {
    let mut story = Story::new(WithReplay);
    story
        .check(Input::Connected, "ask0")
        .check(replayed(1, 7), "gap0-6 a1.7")
        .check(Input::ReplayEnd, "");
    story.phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn failed_first_replay_leaves_a_gap() {
    let mut story = Story::new(WithReplay);
    story
        .check(Input::Connected, "ask0")
        .check(Input::ReplayFailed, "")
        .phase_without_lag(SyncPhase::Unverified);
    story
        .check(live(1, 4), "ask0")
        .check(Input::ReplayFailed, "gap0-3 a1.4")
        .phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn without_replay_missing_batches_are_a_gap_immediately() {
    let mut story = Story::new(WithoutReplay);
    story
        .check(live(1, 3), "gap0-2 a1.3")
        .check(live(1, 4), "a1.4")
        .check(live(1, 7), "gap5-6 a1.7");
    story.phase_without_lag(SyncPhase::CaughtUp).silence("");
}

#[test]
fn a_duplicate_is_ignored() {
    Story::at(WithoutReplay, 5)
        .check(live(1, 5), "dup")
        .check(live(1, 0), "dup")
        .check(live(1, 6), "a1.6");
}

#[test]
fn old_number_without_a_stored_digest_means_a_restart() {
    let mut story = Story::at(WithoutReplay, 3_000);
    story
        .check(live(1, 0), "dup")
        .check(live(1, 2_999), "dup")
        .check(live(1, 5), "gen1 gap0-4 a1.5");
}

#[test]
fn different_digest_for_an_applied_number_means_a_restart() {
    Story::at(WithoutReplay, 5)
        .check(live(2, 0), "gen1 a2.0")
        .check(live(2, 1), "a2.1");
    Story::at(WithoutReplay, 5).check(live(2, 2), "gen1 gap0-1 a2.2");
    let mut story = Story::at(WithReplay, 5);
    story
        .check(live(2, 2), "gen1 ask0")
        .check(live(2, 3), "")
        .phase_with_lag(SyncPhase::CatchingUp);
    story
        .check(replayed(2, 0), "a2.0")
        .check(replayed(2, 1), "a2.1")
        .check(replayed(2, 2), "a2.2 dup");
    story
        .check(Input::ReplayEnd, "a2.3")
        .phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn gap_is_replayed_from_the_last_applied_batch() {
    let mut story = Story::at(WithReplay, 5);
    story
        .check(live(1, 8), "ask5")
        .phase_with_lag(SyncPhase::CatchingUp);
    story
        .check(replayed(1, 5), "")
        .check(replayed(1, 6), "a1.6")
        .check(replayed(1, 7), "a1.7");
    story
        .check(replayed(1, 8), "a1.8 dup")
        .check(Input::ReplayEnd, "")
        .phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn replay_for_a_gap_can_reveal_a_restart() {
    let mut story = Story::at(WithReplay, 1);
    story
        .check(live(2, 3), "ask1")
        .check(replayed(2, 1), "gen1 ask0")
        .phase_with_lag(SyncPhase::CatchingUp);
    for seq in 0..4 {
        story.check(replayed(2, seq), &format!("a2.{seq}"));
    }
    story
        .check(Input::ReplayEnd, "")
        .phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn a_replay_that_starts_later_leaves_a_gap() {
    let mut story = Story::at(WithReplay, 5);
    story
        .check(live(1, 20), "ask5")
        .check(replayed(1, 15), "gap6-14 a1.15")
        .check(replayed(1, 16), "a1.16");
}

/// Returns a story in which a replay has overtaken the live batches 11 to 14, which the engine no
/// longer buffers.
fn overtaken() -> Story {
    let mut story = Story::at(WithReplay, 5);
    story
        .check(live(1, 10), "ask5")
        .check(replayed(1, 15), "gap6-9 a1.10 gap11-14 a1.15");
    story.check(Input::ReplayEnd, "");
    story
}

/// Regression test: the first late batch was taken for a restart.
#[test]
fn live_batches_that_a_replay_has_overtaken_are_dropped() {
    let mut story = overtaken();
    story
        .check(live(1, 11), "ask15")
        .check(live(1, 12), "")
        .phase_with_lag(SyncPhase::CatchingUp);
    // Batch 12 arrived after the request, so it needs another one.
    story
        .check(replayed(1, 15), "")
        .check(Input::ReplayEnd, "dup ask15");
    story
        .check(replayed(1, 15), "")
        .check(Input::ReplayEnd, "dup")
        .phase_without_lag(SyncPhase::CaughtUp);
    story.check(live(1, 15), "dup").check(live(1, 16), "a1.16");
    // The live batches have caught up, so none can be late any more.
    story.check(live(2, 11), "gen1 ask0");
}

#[test]
fn restart_is_detected_while_a_replay_is_ahead() {
    overtaken()
        .check(live(2, 11), "ask15")
        .check(Input::ReplayEnd, "gen1 ask0");
    overtaken()
        .check(live(2, 11), "ask15")
        .check(replayed(2, 15), "gen1 ask0");
    overtaken()
        .check(live(2, 11), "ask15")
        .check(Input::ReplayFailed, "gen1 ask0");
}

#[test]
fn replay_from_the_next_number_starts_a_new_generation() {
    let mut story = Story::at(WithReplay, 5);
    story
        .check(live(1, 9), "ask5")
        .check(replayed(1, 6), "gen1 ask0")
        .check(replayed(1, 6), "gap0-5 a1.6");
}

#[test]
fn replay_that_starts_later_after_a_reconnect_means_a_restart() {
    let mut story = Story::at(WithReplay, 5);
    story
        .check(Input::Connected, "ask5")
        .check(replayed(1, 15), "gen1 ask0");
    story
        .check(replayed(1, 15), "gap0-14 a1.15")
        .check(Input::ReplayEnd, "")
        .phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn number_missing_in_the_replay_is_a_gap() {
    let mut story = Story::at(WithReplay, 5);
    story
        .check(live(1, 7), "ask5")
        .check(replayed(1, 5), "")
        .check(replayed(1, 7), "gap6-6 a1.7 dup");
    story
        .check(Input::ReplayEnd, "")
        .phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn interrupted_replay_is_repeated_while_it_makes_progress() {
    let mut story = Story::at(WithReplay, 2);
    story
        .check(live(1, 9), "ask2")
        .check(replayed(1, 2), "")
        .check(replayed(1, 3), "a1.3");
    story
        .check(replayed(1, 6), "ask3")
        .check(replayed(1, 3), "")
        .check(replayed(1, 6), "gap4-5 a1.6");
    story
        .check(Input::ReplayFailed, "ask6")
        .check(Input::ReplayFailed, "gap7-8 a1.9")
        .phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn failed_or_empty_replay_leaves_a_gap() {
    Story::at(WithReplay, 2)
        .check(live(1, 5), "ask2")
        .check(Input::ReplayFailed, "gap3-4 a1.5");
    let mut story = Story::at(WithReplay, 2);
    story
        .check(live(1, 5), "ask2")
        .check(replayed(1, 2), "")
        .check(Input::ReplayEnd, "gap3-4 a1.5");
    story.phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn unverified_reconnect_requests_a_second_replay() {
    let mut story = Story::at(WithReplay, 1);
    story
        .check(Input::Connected, "ask1")
        .check(Input::ReplayFailed, "")
        .phase_without_lag(SyncPhase::CatchingUp);
    story
        .check(live(2, 2), "ask1")
        .check(replayed(2, 1), "gen1 ask0");
    let mut story = Story::at(WithReplay, 1);
    story
        .check(Input::Connected, "ask1")
        .check(Input::ReplayFailed, "")
        .check(live(1, 2), "ask1");
    story
        .check(Input::ReplayFailed, "a1.2")
        .check(live(1, 3), "a1.3")
        .phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn silent_engine_stays_unverified_after_a_reconnect() {
    let reconnected = |engine, request| {
        let mut story = Story::at(engine, 5);
        story
            .check(Input::Disconnected, "")
            .check(Input::Connected, request)
            .phase_without_lag(SyncPhase::Unverified);
        story
    };
    let mut story = reconnected(WithoutReplay, "");
    story
        .silence("")
        .phase_without_lag(SyncPhase::Unverified)
        .check(live(2, 0), "gen1 a2.0")
        .phase_without_lag(SyncPhase::CaughtUp);
    // This holds however often a dead replay socket is asked.
    let mut story = reconnected(WithReplay, "ask5");
    story
        .check(Input::ReplayFailed, "")
        .phase_without_lag(SyncPhase::Unverified)
        .silence("")
        .silence("ask5");
    story
        .check(Input::ReplayFailed, "")
        .phase_without_lag(SyncPhase::Unverified);
    story
        .check(live(2, 6), "gen1 ask0")
        .check(Input::ReplayFailed, "gap0-5 a2.6")
        .phase_without_lag(SyncPhase::CaughtUp);
}

/// Batches are at least a millisecond apart, so a restarted engine reaches batch 5 within 5 ms, and
/// batch 6 within 6 ms.
#[test]
fn next_number_after_a_quick_reconnect_continues_the_generation() {
    for (silent_ms, expected) in [(5, "a1.6"), (6, "gen1 gap0-5 a1.6")] {
        let mut story = Story::at(WithoutReplay, 5);
        let last_batch_ms = story.now_ms;
        story
            .check(Input::Disconnected, "")
            .check(Input::Connected, "");
        story.now_ms = last_batch_ms + silent_ms - 1;
        story
            .check(live(1, 6), expected)
            .phase_without_lag(SyncPhase::CaughtUp);
        // The same connection may be reported again.
        story.check(Input::Connected, "");
        story.now_ms += 100;
        story.check(live(1, 7), "a1.7");
    }
}

#[test]
fn batch_read_after_a_disconnect_does_not_verify_the_next_connection() {
    // The late batch continues the generation, follows a gap, is a duplicate, or is mistaken for a
    // restart.
    for (silent_ms, seq, expected) in [
        (0, 6, "a1.6"),
        (0, 8, "gap6-7 a1.8"),
        (0, 5, "dup"),
        (5_000, 6, "gen1 gap0-5 a1.6"),
    ] {
        let mut story = Story::at(WithoutReplay, 5);
        story.now_ms += silent_ms;
        story
            .check(Input::Disconnected, "")
            .check(live(1, seq), expected);
        story
            .check(Input::Connected, "")
            .phase_without_lag(SyncPhase::Unverified);
        // A restarted engine has time to reach the next number.
        let generation = story.sequencer.generation().0 + 1;
        let next = story.sequencer.next_seq().0;
        story.silence("").check(
            live(2, next),
            &format!("gen{generation} gap0-{} a2.{next}", next - 1),
        );
    }
    let mut story = Story::at(WithReplay, 5);
    story
        .check(Input::Disconnected, "")
        .check(live(1, 6), "a1.6")
        .check(Input::Connected, "ask6");
    story
        .phase_without_lag(SyncPhase::Unverified)
        .check(replayed(1, 6), "")
        .check(Input::ReplayEnd, "");
    story.phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn replaced_engine_starts_a_new_generation() {
    Story::at(WithoutReplay, 5)
        .check(Input::Replaced, "gen1")
        .check(live(2, 6), "gap0-5 a2.6");
    let mut story = Story::at(WithReplay, 5);
    story
        .check(live(1, 8), "ask5")
        .check(Input::Replaced, "gen1 ask0")
        .check(live(2, 6), "");
    story
        .check(replayed(2, 5), "gap0-4 a2.5")
        .check(replayed(2, 6), "a2.6 dup")
        .check(Input::ReplayEnd, "");
    story.phase_without_lag(SyncPhase::CaughtUp);
    Story::new(WithoutReplay)
        .check(Input::Replaced, "")
        .check(live(1, 0), "a1.0");
}

#[test]
fn empty_replay_after_a_reconnect_means_a_restart() {
    let mut story = Story::at(WithReplay, 5);
    story
        .check(Input::Connected, "ask5")
        .check(Input::ReplayEnd, "gen1 ask0");
    story
        .check(Input::ReplayEnd, "")
        .phase_without_lag(SyncPhase::CaughtUp)
        .check(live(2, 0), "a2.0");
}

#[test]
fn idle_stream_requests_a_replay_and_finds_lost_batches() {
    let mut story = Story::new(WithReplay);
    story
        .check(Input::Connected, "ask0")
        .check(Input::ReplayEnd, "")
        .check(live(1, 0), "a1.0");
    story
        .check(Input::Tick, "")
        .silence("ask0")
        .phase_without_lag(SyncPhase::CaughtUp);
    story
        .check(replayed(1, 0), "")
        .check(replayed(1, 1), "a1.1")
        .check(Input::ReplayEnd, "");
    story
        .phase_without_lag(SyncPhase::CaughtUp)
        .check(Input::Tick, "");
    story.check(Input::Disconnected, "").silence("");
}

#[test]
fn failing_replay_socket_is_asked_less_often() {
    let mut story = Story::new(WithReplay);
    story
        .check(Input::Connected, "ask0")
        .check(Input::ReplayEnd, "")
        .check(live(1, 0), "a1.0");
    story
        .silence("ask0")
        .check(Input::ReplayFailed, "")
        .silence("")
        .silence("ask0");
    story
        .check(Input::ReplayFailed, "")
        .check(live(1, 1), "a1.1")
        .silence("ask1");
}

#[test]
fn reconnect_during_a_replay_repeats_the_request() {
    let mut story = Story::at(WithReplay, 1);
    story
        .check(live(1, 3), "ask1")
        .check(replayed(1, 1), "")
        .check(Input::Connected, "ask1");
    story
        .check(replayed(1, 1), "")
        .check(replayed(1, 2), "a1.2")
        .check(replayed(1, 3), "a1.3 dup");
    story
        .check(Input::ReplayEnd, "")
        .phase_without_lag(SyncPhase::CaughtUp);
    // The engine that answers the first request may have restarted.
    let mut story = Story::new(WithReplay);
    story
        .check(Input::Connected, "ask0")
        .check(live(1, 0), "")
        .check(Input::Connected, "ask0");
    story
        .check(replayed(2, 0), "a2.0")
        .check(Input::ReplayEnd, "dup")
        .check(live(2, 1), "a2.1");
}

#[test]
fn live_batches_are_applied_during_a_verified_replay() {
    let mut story = Story::at(WithReplay, 1);
    story
        .check(Input::Connected, "ask1")
        .check(live(1, 2), "")
        .check(replayed(1, 1), "");
    story
        .check(replayed(1, 2), "a1.2 dup")
        .check(live(1, 3), "a1.3")
        .check(replayed(1, 3), "dup");
    story
        .check(Input::ReplayEnd, "")
        .phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn dropped_held_batches_are_replayed_later() {
    let mut story = Story::new(WithReplay);
    story.check(Input::Connected, "ask0");
    (2..9).for_each(|seq| {
        story.check(live(1, seq), "");
    });
    let first = arrival(batch(1, 2));
    assert!(
        !story.sequencer.drop_held(3, arrival(batch(1, 3)).digest),
        "the first one only"
    );
    assert!(
        story.sequencer.drop_held(2, first.digest) && !story.sequencer.drop_held(2, first.digest)
    );
    story
        .check(replayed(1, 0), "a1.0")
        .check(replayed(1, 1), "a1.1")
        .check(Input::ReplayEnd, "ask1");
    story
        .phase_with_lag(SyncPhase::CatchingUp)
        .check(replayed(1, 1), "")
        .check(replayed(1, 2), "a1.2");
    story
        .check(Input::ReplayEnd, "a1.3 a1.4 a1.5 a1.6 a1.7 a1.8")
        .phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn a_restored_stream_is_rebuilt_under_a_new_generation() {
    let resumed = |engine: EngineSetup| {
        let config = engine.config();
        let resume = Some(Resume {
            applied_at_ms: 0,
            generation: Generation(4),
            applied: Some(BatchSeq(9)),
            payload_digest: None,
        });
        Story {
            sequencer: Sequencer::new(config, resume),
            now_ms: 0,
        }
    };
    let mut story = resumed(WithReplay);
    story
        .check(Input::Connected, "ask0")
        .phase_without_lag(SyncPhase::Unverified);
    story
        .check(replayed(1, 0), "gen5 a1.0")
        .check(replayed(1, 1), "a1.1")
        .check(Input::ReplayEnd, "");
    resumed(WithReplay)
        .check(Input::Connected, "ask0")
        .check(replayed(1, 3), "gen5 gap0-2 a1.3");
    resumed(WithReplay)
        .check(Input::Connected, "ask0")
        .check(Input::ReplayEnd, "gen5");
    resumed(WithoutReplay)
        .check(Input::Connected, "")
        .check(live(1, 10), "gen5 gap0-9 a1.10");
}

#[test]
fn end_marker_number_is_not_a_batch() {
    let mut story = Story::at(WithoutReplay, 1);
    story.check(live(1, u64::MAX), "").check(
        live(1, u64::MAX - 1),
        &format!("gap2-{} a1.{}", u64::MAX - 2, u64::MAX - 1),
    );
    story.check(live(1, 2), "gen1 gap0-1 a1.2");
}

#[test]
fn unrequested_replay_messages_are_ignored() {
    let mut story = Story::at(WithReplay, 5);
    story
        .check(replayed(2, 0), "")
        .check(Input::ReplayEnd, "")
        .check(Input::ReplayFailed, "");
    story
        .check(live(1, 9), "ask5")
        .check(replayed(2, 3), "")
        .check(replayed(1, 5), "");
}

#[test]
fn reconnect_before_the_first_applied_batch_is_remembered() {
    let mut story = Story::new(WithReplay);
    story
        .check(Input::Connected, "ask0")
        .check(Input::ReplayEnd, "")
        .check(live(1, 1), "ask0");
    // Batch 1 arrived on an earlier connection, and the engine does not have it.
    story
        .check(Input::Connected, "ask0")
        .check(replayed(2, 0), "a2.0")
        .check(Input::ReplayEnd, "dup ask0");
    story.check(replayed(2, 0), "").check(Input::ReplayEnd, "");
    story
        .phase_without_lag(SyncPhase::CaughtUp)
        .check(live(2, 1), "a2.1");
}

/// The engine restarts several times while replays are requested and fail, so batches of three runs
/// arrive.
#[test]
fn batches_of_several_connections_are_not_mixed_when_the_replay_fails() {
    let mut story = Story::at(WithReplay, 5);
    for (run, first) in [(2, 2), (3, 1), (4, 3)] {
        story
            .check(Input::Disconnected, "")
            .check(Input::Connected, "ask5");
        story
            .check(live(run, first), "")
            .check(live(run, first + 1), "");
    }
    story
        .check(Input::ReplayFailed, "gen1 ask0")
        .check(replayed(4, 7), "gap0-2 a4.3 a4.4 gap5-6 a4.7");
}

#[test]
fn missing_batches_after_a_reconnect_are_a_gap_only_if_the_engine_had_no_time_to_restart() {
    for (silent_ms, expected) in [(8, "gap6-8 a1.9"), (9, "gen1 gap0-8 a1.9")] {
        let mut story = Story::at(WithoutReplay, 5);
        story.now_ms += silent_ms - 3;
        story
            .check(Input::Disconnected, "")
            .check(Input::Connected, "")
            .check(live(1, 9), expected);
    }
}

/// Run 1 ends before its batch 0 was applied, so no digest shows that run 2 answers the replay.
#[test]
fn batches_of_a_lost_connection_never_continue_a_replay() {
    for read_before_disconnect in 0..=3 {
        for replayed_batches in 1..=4 {
            let mut inputs = vec![Input::Connected, Input::ReplayEnd];
            inputs.extend((1..=3).map(|seq| live(1, seq)));
            inputs.insert(2 + read_before_disconnect, Input::Disconnected);
            inputs.extend((0..replayed_batches).map(|seq| replayed(2, seq)));
            inputs.push(Input::ReplayEnd);

            let mut sequencer = Sequencer::new(WithReplay.config(), None);
            let mut actions = Vec::new();
            for input in inputs {
                sequencer.step(input, 0, &mut actions);
            }
            actions.retain(|action| !matches!(action, Action::RequestReplay { .. }));
            let seen: Vec<_> = actions.iter().map(show).collect();
            let expected: Vec<_> = (0..replayed_batches)
                .map(|seq| format!("a2.{seq}"))
                .collect();
            assert_eq!(seen, expected, "{read_before_disconnect}");
        }
    }
}
