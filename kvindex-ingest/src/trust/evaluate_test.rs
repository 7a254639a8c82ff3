//! The rules of trust, one condition at a time.

use std::time::Duration;

use kvindex_core::BatchSeq;
use kvindex_core::Coverage::{self, Complete, Incomplete, Suspect};
use kvindex_core::ids::Generation;
use kvindex_core::state::StreamStamp;

use super::evaluate::{
    ClusterDelay, EventSource, MAX_DELAY, NodeConditions, UP_TO_DATE, evaluate_trust,
};
use super::{Trust, TrustReason, TrustState};
use crate::profile_check::HashCheck;
use crate::sequencer::SyncPhase;
use crate::status::StreamStatus;
use crate::warnings::Warning;

fn stamp(applied: Option<u64>, coverage: Coverage) -> StreamStamp {
    StreamStamp::default()
        .with_applied(applied.map(BatchSeq))
        .with_coverage(coverage)
}

/// Returns the trust of a followed stream that is up to date, apart from `change`.
fn trust(stamp: &StreamStamp, change: impl FnOnce(&mut StreamStatus)) -> Trust {
    let mut status = UP_TO_DATE;
    change(&mut status);
    evaluate_trust(
        stamp,
        &EventSource::Followed(status),
        NodeConditions::default(),
    )
}

#[test]
fn worst_condition_determines_the_state() {
    for (applied, coverage, connected, behind, state) in [
        (None, Complete, true, false, TrustState::Pending),
        (None, Complete, false, false, TrustState::Pending),
        (Some(3), Complete, true, false, TrustState::Live),
        (Some(3), Complete, true, true, TrustState::Partial),
        (Some(3), Complete, false, false, TrustState::Suspect),
        (Some(3), Incomplete, true, false, TrustState::Partial),
        (Some(3), Incomplete, false, true, TrustState::Suspect),
        (Some(3), Suspect, true, false, TrustState::Suspect),
    ] {
        let trust = trust(&stamp(applied, coverage), |status| {
            status.connected = connected;
            status.behind = Some(Duration::from_millis(if behind { 1001 } else { 1000 }));
        });
        let case = format!("{applied:?} {coverage:?} {connected} {behind}");
        assert_eq!(trust.state, state, "{case}");
    }
}

#[test]
fn reason_tells_a_stream_that_is_behind_from_an_incomplete_one() {
    let incomplete = stamp(Some(3), Incomplete);
    let behind = trust(&incomplete, |status| status.phase = SyncPhase::CatchingUp);
    assert!(behind.reason_text().contains("not applied yet"));
    let caught_up = trust(&incomplete, |_| ());
    assert!(
        caught_up
            .reason_text()
            .contains("until the engine restarts")
    );
}

#[test]
fn stream_with_unusable_events_is_partial_with_a_reason_of_its_own() {
    let unplaced = stamp(Some(3), Complete).with_is_mostly_unplaced(true);
    let refused = stamp(Some(3), Incomplete).with_has_refused_blocks(true);
    for (stamp, reason) in [
        (unplaced, TrustReason::MostlyUnplaced),
        (refused, TrustReason::RefusedBlocks),
    ] {
        let trust = trust(&stamp, |_| ());
        assert_eq!(
            (trust.state, trust.reason),
            (TrustState::Partial, Some(reason))
        );
    }
}

#[test]
fn evictions_show_only_while_no_blocks_in_use_are_unknown() {
    let complete = stamp(Some(3), Complete);
    let incomplete = stamp(Some(3), Incomplete);
    for (stamp, shows_evictions) in [
        (complete, true),
        (incomplete, true),
        (incomplete.with_has_hidden_blocks(true), false),
        (incomplete.with_has_refused_blocks(true), false),
        (complete.with_is_mostly_unplaced(true), false),
        (stamp(Some(3), Suspect), false),
        (stamp(None, Complete), false),
    ] {
        let up_to_date = trust(&stamp, |_| ());
        assert_eq!(up_to_date.shows_evictions, shows_evictions, "{stamp:?}");
        let behind = trust(&stamp, |status| status.phase = SyncPhase::CatchingUp);
        let disconnected = trust(&stamp, |status| status.connected = false);
        assert!(!behind.shows_evictions && !disconnected.shows_evictions);
    }
}

#[test]
fn stream_with_delayed_batches_is_suspect_at_any_coverage() {
    for coverage in [Complete, Incomplete] {
        let stamp = stamp(Some(3), coverage);
        let after = |lag| trust(&stamp, |status| status.behind = Some(lag));
        assert_eq!(after(MAX_DELAY).state, TrustState::Partial);
        let too_long = MAX_DELAY + Duration::from_millis(1);
        assert_eq!(after(too_long).state, TrustState::Suspect);
        assert_eq!(after(too_long).lag, too_long);

        for (delay, reason) in [
            (ClusterDelay::Log, TrustReason::DelayedInLog),
            (
                ClusterDelay::OtherNodes,
                TrustReason::ReceivedOnlyByOtherNodes,
            ),
        ] {
            let node = NodeConditions {
                delay: Some(delay),
                ..NodeConditions::default()
            };
            for source in [EventSource::Pushed, EventSource::Followed(UP_TO_DATE)] {
                let trust = evaluate_trust(&stamp, &source, node);
                assert_eq!(trust.state, TrustState::Suspect, "{source:?}");
                assert_eq!(trust.reason, Some(reason), "{source:?}");
            }
        }
    }
}

#[test]
fn state_of_a_pushed_stream_follows_from_its_stamp() {
    let pushed = |applied, coverage| {
        let stamp = stamp(applied, coverage);
        evaluate_trust(&stamp, &EventSource::Pushed, NodeConditions::default())
    };
    let live = pushed(Some(3), Complete);
    assert_eq!(live.state, TrustState::Live);
    assert_eq!(live.reason, None);

    let incomplete = pushed(Some(3), Incomplete);
    assert_eq!(incomplete.state, TrustState::Partial);
    let text = incomplete.reason_text();
    assert!(text.contains("until the engine restarts"), "{text}");

    assert_eq!(pushed(Some(3), Suspect).state, TrustState::Suspect);
    let pending = pushed(None, Complete);
    assert_eq!(pending.state, TrustState::Pending);
    assert_eq!(pending.reason, Some(TrustReason::NothingAnnounced));
}

#[test]
fn restored_stream_is_suspect_until_the_engine_sends_events() {
    let restored = stamp(Some(3), Complete);
    let silent = trust(&restored, |status| status.phase = SyncPhase::Unverified);
    assert_eq!(silent.state, TrustState::Suspect);
    let without_subscription = evaluate_trust(
        &restored,
        &EventSource::NotFollowed,
        NodeConditions::default(),
    );
    assert_eq!(without_subscription.state, TrustState::Suspect);
}

#[test]
fn match_from_before_a_restart_is_suspect() {
    let trust = trust(&stamp(Some(3), Complete), |status| {
        status.led = true;
        status.generation = Generation(1);
    });
    assert_eq!(trust.state, TrustState::Suspect);
    assert_eq!(trust.reason, Some(TrustReason::RestartedSinceMatch));
}

#[test]
fn stream_whose_task_does_not_run_is_suspect() {
    let trust = trust(&stamp(Some(3), Complete), |status| status.halted = true);
    assert_eq!(trust.state, TrustState::Suspect);
}

#[test]
fn endpoint_and_rank_mistakes_are_reported() {
    let live = stamp(Some(0), Complete);
    let crowded = trust(&live, |status| status.publishers = 2);
    assert_eq!(crowded.state, TrustState::Suspect);
    for warning in [Warning::AnotherRank, Warning::SeveralRanks] {
        let other = trust(&live, |status| status.warnings = warning.into());
        assert_eq!(other.state, TrustState::Live);
        assert!(other.reason_text().contains("rank"), "{other}");
    }
}

#[test]
fn unreadable_messages_are_reported_as_the_reason() {
    for (applied, coverage, warning, state) in [
        (None, Complete, Warning::Framing, TrustState::Pending),
        (Some(0), Complete, Warning::Framing, TrustState::Suspect),
        // An unreadable event may have been a removal. After an unreadable batch, the stream was
        // purged.
        (Some(0), Suspect, Warning::Unreadable, TrustState::Suspect),
        (
            Some(0),
            Incomplete,
            Warning::Unreadable,
            TrustState::Partial,
        ),
    ] {
        let trust = trust(&stamp(applied, coverage), |status| {
            status.warnings = warning.into();
        });
        let text = trust.reason_text();
        assert!(
            text.contains("messages c") && text.contains("be read"),
            "{trust}"
        );
        assert_eq!(trust.state, state, "{trust}");
    }
}

#[test]
fn hash_mismatch_is_reported_at_any_coverage() {
    for (coverage, state) in [
        (Complete, TrustState::Live),
        (Incomplete, TrustState::Partial),
    ] {
        let stamp = stamp(Some(0), coverage);
        let differing = trust(&stamp, |status| status.hash_check = HashCheck::Differs);
        assert_eq!(differing.state, state);
        assert!(differing.reason_text().contains("hash_profile"));
        let matching = trust(&stamp, |status| status.hash_check = HashCheck::Matches);
        assert!(!matching.reason_text().contains("hash_profile"));
    }
}

#[test]
fn only_the_live_state_has_no_reason() {
    assert_eq!(trust(&stamp(Some(0), Complete), |_| ()).reason, None);
    assert_ne!(trust(&stamp(None, Complete), |_| ()).reason, None);
}

/// A node counts streams in an array, by the number of their state.
#[test]
fn states_are_listed_in_the_order_of_their_numbers() {
    assert_eq!(TrustState::ALL.map(|state| state as usize), [0, 1, 2, 3]);
}

#[test]
fn unreachable_engine_is_suspect_unless_a_batch_has_come_since() {
    let node = NodeConditions {
        unreachable_for: Some(Duration::from_secs(5)),
        ..NodeConditions::default()
    };
    let reason = |source| evaluate_trust(&stamp(Some(3), Complete), &source, node).reason;
    for (seconds, expected) in [(6, Some(TrustReason::Vanished)), (4, None)] {
        let status = StreamStatus {
            silent_for: Duration::from_secs(seconds),
            ..UP_TO_DATE
        };
        assert_eq!(reason(EventSource::Followed(status)), expected);
    }
    assert_eq!(reason(EventSource::Pushed), None);
}
