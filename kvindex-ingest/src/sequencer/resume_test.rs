//! Resumed streams, as sequences of inputs and expected actions: which cases count as the same
//! generation, and which as a restart.

use kvindex_core::BatchSeq;
use kvindex_core::ids::Generation;

use super::inputs_test::EngineSetup::{self, WithReplay, WithoutReplay};
use super::inputs_test::{arrival, batch};
use super::rules_test::{Story, live, replayed};
use super::{Input, Resume, Sequencer, SequencerConfig, SyncPhase, VerifiedPosition};
use crate::limits::MAX_RESUME_WAIT_MS;

/// Returns the position of an index with batches up to 5 of engine run 1, in generation 4.
fn resume() -> Resume {
    let last = arrival(batch(1, 5));
    Resume {
        applied_at_ms: 0,
        generation: Generation(4),
        applied: Some(BatchSeq(5)),
        payload_digest: Some(last.digest),
    }
}

fn resumed(engine: EngineSetup) -> Story {
    let config = engine.config();
    let mut story = Story {
        sequencer: Sequencer::new(config, Some(resume())),
        now_ms: 0,
    };
    story.phase_without_lag(SyncPhase::Unverified);
    story
}

/// Creates a story whose subscription has already received batch `seq` of engine run 1.
fn proven(engine: EngineSetup, seq: u64) -> Story {
    let config = engine.config();
    let verified = VerifiedPosition {
        generation: Generation(4),
        seq,
        digest: arrival(batch(1, seq)).digest,
    };
    let sequencer =
        Sequencer::new(config, Some(resume())).with_verified_position(verified, &resume());
    Story {
        sequencer,
        now_ms: 0,
    }
}

#[test]
fn replay_from_the_last_applied_batch_continues_the_generation() {
    let mut story = resumed(WithReplay);
    story
        .check(Input::Connected, "ask5")
        .phase_without_lag(SyncPhase::Unverified)
        .check(replayed(1, 5), "");
    story
        .phase_without_lag(SyncPhase::CatchingUp)
        .check(replayed(1, 6), "a1.6")
        .check(Input::ReplayEnd, "");
    story
        .phase_without_lag(SyncPhase::CaughtUp)
        .check(live(1, 7), "a1.7");
    assert_eq!(story.sequencer.generation(), Generation(4));
    // The engine has published nothing since.
    resumed(WithReplay)
        .check(Input::Connected, "ask5")
        .check(replayed(1, 5), "")
        .check(Input::ReplayEnd, "");
}

#[test]
fn any_other_replay_starts_a_new_generation() {
    resumed(WithReplay)
        .check(Input::Connected, "ask5")
        .check(replayed(2, 5), "gen5 ask0");
    // The engine no longer has that batch, or never had it.
    resumed(WithReplay)
        .check(Input::Connected, "ask5")
        .check(replayed(1, 6), "gen5 ask0");
    resumed(WithReplay)
        .check(Input::Connected, "ask5")
        .check(replayed(1, 9), "gen5 ask0");
    resumed(WithReplay)
        .check(Input::Connected, "ask5")
        .check(Input::ReplayEnd, "gen5 ask0");
}

#[test]
fn replay_reveals_a_restart_with_higher_numbers() {
    let mut story = resumed(WithReplay);
    story
        .check(live(2, 6), "ask5")
        .check(live(2, 7), "")
        .phase_with_lag(SyncPhase::Unverified);
    story
        .check(replayed(2, 5), "gen5 ask0")
        .check(replayed(2, 0), "a2.0");
}

#[test]
fn sequence_numbers_decide_after_two_failed_replays() {
    let failed_once = || {
        let mut story = resumed(WithReplay);
        story
            .check(Input::Connected, "ask5")
            .check(Input::ReplayFailed, "")
            .phase_without_lag(SyncPhase::Unverified);
        story
    };
    failed_once()
        .check(live(1, 6), "ask5")
        .check(Input::ReplayFailed, "a1.6")
        .check(live(1, 7), "a1.7");
    failed_once()
        .check(live(1, 5), "ask5")
        .check(Input::ReplayFailed, "dup")
        .check(live(1, 6), "a1.6");
    failed_once()
        .check(live(1, 8), "ask5")
        .check(Input::ReplayFailed, "gen5 ask0");
    failed_once()
        .check(live(2, 3), "ask5")
        .check(replayed(1, 5), "")
        .check(Input::ReplayEnd, "dup");
}

#[test]
fn failed_replay_of_an_idle_engine_is_retried() {
    let mut story = resumed(WithReplay);
    story
        .check(Input::Connected, "ask5")
        .check(Input::ReplayFailed, "")
        .check(Input::Tick, "");
    story.now_ms = 5_000;
    story
        .check(Input::Tick, "ask5")
        .check(Input::ReplayFailed, "")
        .phase_without_lag(SyncPhase::Unverified);
    // From then on, the requests become less frequent.
    story.now_ms = 10_002;
    story.check(Input::Tick, "");
    story.now_ms = 15_000;
    story
        .check(Input::Tick, "ask5")
        .check(replayed(1, 5), "")
        .check(Input::ReplayEnd, "");
    story.phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn without_replay_the_last_applied_batch_continues_the_generation() {
    let mut story = resumed(WithoutReplay);
    story
        .check(Input::Connected, "")
        .phase_without_lag(SyncPhase::Unverified)
        .check(live(1, 5), "dup");
    story
        .phase_without_lag(SyncPhase::CaughtUp)
        .check(live(1, 6), "a1.6")
        .check(live(1, 9), "gap7-8 a1.9");
    let mut behind = resumed(WithoutReplay);
    behind
        .check(live(1, 3), "")
        .check(live(1, 4), "")
        .phase_with_lag(SyncPhase::Unverified);
    behind
        .check(live(1, 5), "dup dup dup")
        .check(live(1, 6), "a1.6")
        .phase_without_lag(SyncPhase::CaughtUp);
    assert_eq!(behind.sequencer.generation(), Generation(4));
}

#[test]
fn without_replay_the_next_number_continues_the_generation() {
    let mut story = resumed(WithoutReplay);
    story
        .check(Input::Connected, "")
        .check(live(1, 6), "a1.6")
        .phase_without_lag(SyncPhase::CaughtUp);
    assert_eq!(story.sequencer.generation(), Generation(4));
}

#[test]
fn without_replay_contradicting_numbers_start_a_new_generation() {
    resumed(WithoutReplay).check(live(2, 5), "gen5 gap0-4 a2.5");
    resumed(WithoutReplay).check(live(2, 7), "gen5 gap0-6 a2.7");
    let mut story = resumed(WithoutReplay);
    story
        .check(live(2, 3), "")
        .check(live(2, 4), "")
        .check(live(2, 5), "gen5 gap0-2 a2.3 a2.4 a2.5");
    // The connection is older than batch 5, or the engine has restarted, so a number after 5 proves
    // nothing.
    resumed(WithoutReplay)
        .check(live(2, 4), "")
        .check(live(2, 6), "gen5 gap0-3 a2.4 gap5-5 a2.6");
}

/// A stream that keeps its generation through a jump reports a gap, to which the gap policy
/// applies.
#[test]
fn without_replay_a_jump_is_a_gap_unless_a_restarted_engine_can_have_reached_it() {
    let silent_for = |silence_ms: i64| {
        let mut story = resumed(WithoutReplay);
        story.sequencer.set_alive_before_resume(-silence_ms);
        story
    };
    silent_for(1_000).check(live(1, 90_000), "gap6-89999 a1.90000");
    silent_for(3_600_000).check(live(2, 90_000), "gen5 gap0-89999 a2.90000");
}

#[test]
fn without_replay_lower_numbers_eventually_start_a_new_generation() {
    let mut story = resumed(WithoutReplay);
    story
        .check(live(2, 0), "")
        .check(Input::Tick, "")
        .check(live(2, 1), "");
    story.now_ms += MAX_RESUME_WAIT_MS;
    story
        .check(Input::Tick, "gen5 a2.0 a2.1")
        .phase_without_lag(SyncPhase::CaughtUp)
        .check(live(2, 2), "a2.2");
}

#[test]
fn numbers_of_two_connections_are_not_mixed() {
    let mut story = resumed(WithoutReplay);
    story
        .check(live(1, 4), "")
        .check(Input::Connected, "")
        .check(live(2, 6), "gen5 gap0-5 a2.6");
    let mut story = resumed(WithoutReplay);
    story
        .check(live(1, 3), "")
        .check(Input::Connected, "")
        .check(live(1, 5), "dup")
        .check(live(1, 6), "a1.6");
    // If the numbers continue, only the connection has changed.
    let mut story = resumed(WithoutReplay);
    story
        .check(live(2, 0), "")
        .check(live(2, 1), "")
        .check(Input::Connected, "")
        .check(live(2, 2), "");
    story.now_ms += MAX_RESUME_WAIT_MS;
    story.check(Input::Tick, "gen5 a2.0 a2.1 a2.2");
}

#[test]
fn earlier_batch_on_the_same_connection_continues_the_generation() {
    let mut story = proven(WithoutReplay, 5);
    story
        .phase_without_lag(SyncPhase::CaughtUp)
        .check(live(1, 8), "gap6-7 a1.8");
    assert_eq!(story.sequencer.generation(), Generation(4));
    proven(WithReplay, 5)
        .check(live(1, 8), "ask5")
        .check(replayed(1, 5), "")
        .check(replayed(1, 6), "a1.6");
    proven(WithoutReplay, 5).check(live(2, 0), "gen5 a2.0");
}

#[test]
fn batches_already_in_the_index_are_duplicates() {
    let mut story = proven(WithoutReplay, 2);
    story
        .check(live(1, 3), "dup")
        .check(live(1, 3), "dup")
        .check(live(1, 4), "dup")
        .check(live(1, 5), "dup");
    story
        .check(live(1, 6), "a1.6")
        .phase_without_lag(SyncPhase::CaughtUp);
    // Decreasing numbers show a restart, and so does a different batch 5.
    proven(WithoutReplay, 2)
        .check(live(1, 3), "dup")
        .check(live(2, 0), "gen5 a2.0");
    proven(WithoutReplay, 2).check(live(2, 5), "gen5 gap0-4 a2.5");
    // The engine may have restarted before the new connection.
    proven(WithoutReplay, 2)
        .check(Input::Connected, "")
        .check(live(2, 3), "gen5 gap0-2 a2.3");
    // A replay that verifies the generation has the same effect.
    let mut asked = resumed(WithReplay);
    asked
        .check(Input::Connected, "ask5")
        .check(live(1, 4), "")
        .check(replayed(1, 5), "");
    asked
        .check(replayed(1, 6), "a1.6")
        .check(Input::ReplayEnd, "dup")
        .check(live(1, 5), "dup");
    asked.check(live(1, 6), "dup").check(live(1, 7), "a1.7");
}

#[test]
fn buffered_batches_are_older_than_the_requested_replay() {
    let config = SequencerConfig::default();
    let gathering = || Story {
        sequencer: Sequencer::new(config, Some(resume())).holding_until_connected(),
        now_ms: 0,
    };
    let mut story = gathering();
    story
        .check(live(1, 3), "")
        .check(live(1, 7), "")
        .check(Input::Connected, "ask5");
    story
        .check(replayed(1, 5), "")
        .check(replayed(1, 6), "a1.6")
        .check(replayed(1, 7), "a1.7");
    story
        .check(Input::ReplayEnd, "dup dup")
        .phase_without_lag(SyncPhase::CaughtUp);
    // The connection event was missed.
    gathering().check(live(1, 6), "").check(Input::Tick, "ask5");
}

#[test]
fn generation_without_applied_batches_continues() {
    let resume = Resume {
        applied_at_ms: 0,
        generation: Generation(4),
        applied: None,
        payload_digest: None,
    };
    let begun = |engine: EngineSetup| {
        let config = engine.config();
        Story {
            sequencer: Sequencer::new(config, Some(resume)),
            now_ms: 0,
        }
    };
    let mut story = begun(WithReplay);
    story
        .check(Input::Connected, "ask0")
        .check(replayed(1, 0), "a1.0")
        .check(Input::ReplayEnd, "");
    assert_eq!(story.sequencer.generation(), Generation(4));
    begun(WithoutReplay)
        .check(live(1, 0), "a1.0")
        .check(live(1, 1), "a1.1")
        .phase_without_lag(SyncPhase::CaughtUp);
}

#[test]
fn verified_position_is_the_last_confirmed_batch() {
    let seq = |story: &Story| story.sequencer.verified().map(|verified| verified.seq);
    let mut story = proven(WithoutReplay, 2);
    assert_eq!(seq(&story), Some(2));
    story.check(live(1, 3), "dup");
    assert_eq!(seq(&story), Some(3));
    story.check(live(1, 5), "dup");
    assert_eq!(seq(&story), Some(5));
    story.check(Input::Connected, "");
    assert_eq!(seq(&story), None);
    story.check(live(1, 6), "a1.6");
    assert_eq!(seq(&story), Some(6));
    let mut asked = resumed(WithReplay);
    asked.check(Input::Connected, "ask5");
    assert_eq!(seq(&asked), None);
    asked.check(replayed(1, 5), "").check(Input::ReplayEnd, "");
    assert_eq!(
        seq(&asked),
        None,
        "the subscription itself received nothing"
    );
    asked.check(live(1, 6), "a1.6");
    assert_eq!(seq(&asked), Some(6));
}
