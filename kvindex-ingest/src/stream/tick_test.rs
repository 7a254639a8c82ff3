//! When a stream of a fleet of eight proposes its batches.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::stream_test::Rig;
use crate::read_tick::LARGE_BATCH_BYTES;
use crate::sink::CommandSink;

const MS: Duration = Duration::from_millis(1);

/// Returns a stream whose last tick has just passed.
async fn after_a_tick(is_replicated: bool) -> Rig {
    let rig = Rig::start(1, Duration::ZERO);
    rig.ingest.shared.read_tick.set_stream_count(8);
    rig.sink.is_replicated.store(is_replicated, Relaxed);
    sleep(1500 * MS).await;
    rig.publish();
    assert!(until_applied(&rig, 1).await <= MS, "an idle fleet waits");
    rig
}

/// Returns the time until the index has batch `seq`.
async fn until_applied(rig: &Rig, seq: u64) -> Duration {
    let began = Instant::now();
    let applied = || rig.sink.position(&rig.stream)?.applied.map(|seq| seq.0);
    while applied() < Some(seq) {
        assert!(began.elapsed() < 1000 * MS, "batch {seq} is not applied");
        sleep(MS).await;
    }
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn small_batch_waits_for_the_tick_which_is_longer_in_a_cluster() {
    for (is_replicated, expected_ms) in [(false, 33..=36), (true, 58..=61)] {
        let rig = after_a_tick(is_replicated).await;
        rig.publish_padded(LARGE_BATCH_BYTES - 100);
        let waited_ms = until_applied(&rig, 2).await.as_millis();
        assert!(expected_ms.contains(&waited_ms), "{waited_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn large_batch_is_proposed_at_once_with_the_small_ones_before_it() {
    for small in 0..3 {
        let rig = after_a_tick(true).await;
        let before = rig.sink.proposals.load(Relaxed);
        for _ in 0..small {
            rig.publish();
            sleep(5 * MS).await;
        }
        rig.publish_padded(LARGE_BATCH_BYTES);
        assert!(until_applied(&rig, 2 + small).await <= MS);
        assert_eq!(rig.sink.proposals.load(Relaxed), before + 1);
        rig.assert_complete();
    }
}

#[tokio::test(start_paused = true)]
async fn proposals_do_not_grow_with_the_pace() {
    // A second has 29 ticks for small batches, and 143 more for large ones.
    for (pause_ms, bytes, max_proposals) in [(5, 0, 30), (1, 0, 30), (2, LARGE_BATCH_BYTES, 175)] {
        let rig = after_a_tick(false).await;
        rig.engine.0.lock().has_queue = true;
        let before = rig.sink.proposals.load(Relaxed);
        for _ in 0..1000 / pause_ms {
            rig.publish_padded(bytes);
            sleep(pause_ms * MS).await;
        }
        assert!(until_applied(&rig, (1 + 1000 / pause_ms).into()).await <= 36 * MS);
        let proposals = rig.sink.proposals.load(Relaxed) - before;
        assert!(proposals <= max_proposals, "{proposals} at {pause_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn stream_on_standby_keeps_up_although_its_queue_fills_between_two_ticks() {
    let rig = after_a_tick(true).await;
    rig.engine.0.lock().has_queue = true;
    assert!(rig.ingest.internal().stand_by(&rig.stream).await);
    let before = rig.status().received;
    for published in 1..=2000 {
        rig.publish();
        sleep(MS).await;
        let unread = published - (rig.status().received - before);
        assert!(unread <= 65, "{unread} of {published} are unread");
    }
}

#[tokio::test(start_paused = true)]
async fn stream_that_is_behind_waits_for_no_tick() {
    let rig = after_a_tick(true).await;
    rig.engine.0.lock().has_unread_bytes = true;
    sleep(2000 * MS).await;
    for seq in 2..10 {
        rig.publish();
        assert!(until_applied(&rig, seq).await <= MS);
    }
}

#[tokio::test(start_paused = true)]
async fn order_does_not_wait_for_the_tick_and_loses_no_batch() {
    let rig = after_a_tick(true).await;
    rig.publish();
    sleep(5 * MS).await;
    let began = Instant::now();
    assert!(rig.ingest.internal().stand_by(&rig.stream).await);
    assert_eq!(began.elapsed(), Duration::ZERO);
    let position = rig.sink.position(&rig.stream);
    assert!(rig.ingest.internal().lead(&rig.stream, position));
    sleep(10 * MS).await;
    rig.assert_complete();
}

#[tokio::test(start_paused = true)]
async fn batch_that_was_read_before_its_tick_counts_as_lag_while_the_budget_is_full() {
    let rig = after_a_tick(false).await;
    let mut other = rig.ingest.shared.budget.share();
    other.record(0, crate::IngestConfig::default().budget / 2 + 1);
    rig.publish();
    sleep(500 * MS).await;
    assert_eq!(rig.status().behind, Some(500 * MS));
}
