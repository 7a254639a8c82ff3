//! Long-lived streams from end to end. After a failed replay, a restart, a wrong rank or a lost
//! tail, the node's answers equal the engines' own, or carry a stamp with the reason for the
//! difference.

use std::time::Duration;

use kvindex_core::BatchSeq;
use kvindex_core::ids::Generation;
use kvindex_emulator::recording::{
    Faults, Publisher, PublisherOptions, Recording, ReplayFault, ReplayFrames, SeqRange,
};
use kvindex_engines::workers::{RawStream, RawWorker};
use kvindex_server::node::TrustState;
use kvindex_testkit::{ReservedPort, wait};

use crate::ingest::node::{IngestNode, checkpoints, worker};
use crate::ingest::rig::{NEVER, recording};

fn with(faults: Faults) -> PublisherOptions {
    PublisherOptions {
        faults,
        downtime: Duration::from_millis(100),
        ..PublisherOptions::default()
    }
}

fn dropped(seqs: std::ops::RangeInclusive<u64>) -> Faults {
    Faults {
        drop: vec![SeqRange::new(0, seqs)],
        ..Faults::default()
    }
}

/// Starts a case's engines and a node that is connected to them.
fn follow(case: &str, options: PublisherOptions) -> (Publisher, IngestNode) {
    follow_as(case, options, |_| ())
}

fn follow_as(
    case: &str,
    options: PublisherOptions,
    change: impl Fn(&mut RawWorker),
) -> (Publisher, IngestNode) {
    let publisher = Publisher::start(recording(case), options).unwrap();
    let ingest_node = IngestNode::start(&publisher.recording().header);
    ingest_node.follow(publisher.endpoints(), change);
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    (0..ingest_node.streams.len()).for_each(|engine| ingest_node.wait_connected(engine));
    (publisher, ingest_node)
}

#[test]
fn replay_makes_answers_exact_in_both_framings() {
    for replay_frames in [ReplayFrames::Two, ReplayFrames::Three] {
        let options = PublisherOptions {
            replay_frames,
            ..with(dropped(10..=25))
        };
        let (publisher, ingest_node) = follow("dup", options);
        publisher.play_all().unwrap();
        ingest_node.assert_exact(checkpoints("dup").last().unwrap());
        // The publisher counts a replay after it has sent it.
        ingest_node.wait("the replay is counted", |_| {
            publisher.stats().replayed >= 16
        });
        let stats = publisher.stats();
        assert_eq!((stats.dropped, stats.bad_replay_requests), (16, 0));
    }
}

/// The engine no longer buffers some of the missing batches, so its replay starts later than
/// requested.
#[test]
fn incomplete_replay_gives_low_answers_with_a_warning() {
    let options = PublisherOptions {
        buffer_steps: 5,
        ..with(dropped(10..=25))
    };
    let (publisher, ingest_node) = follow("dup", options.clone());
    publisher.play_all().unwrap();
    let checkpoints = checkpoints("dup");
    let last = checkpoints.last().unwrap();
    ingest_node.wait_applied(last, 0, TrustState::Partial);
    ingest_node.assert_never_too_high(last, 0);
    assert_eq!(
        ingest_node.trust(0).generation,
        Generation(0),
        "the same generation, with a gap"
    );
    ingest_node.wait("the replay is counted", |_| publisher.stats().replayed > 0);
    // The earlier blocks may be kept instead, and are marked as suspect then.
    let (publisher, ingest_node) =
        follow_as("dup", options, |w| w.gap_policy = "keep_as_suspect".into());
    publisher.play_all().unwrap();
    ingest_node.wait_applied(last, 0, TrustState::Suspect);
}

#[test]
fn a_replay_without_end_marker_makes_answers_exact() {
    // Only the last batch reveals the gap. Batches after that one would wait for the end of the
    // replay.
    let publisher = Publisher::start(recording("dup"), with(dropped(10..=37))).unwrap();
    let ingest_node = IngestNode::with(&publisher.recording().header, |config| {
        config.ingest.idle_poll = NEVER;
        config.ingest.replay_timeout = NEVER;
    });
    ingest_node.follow(publisher.endpoints(), |_| ());
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    publisher.play_until(10).unwrap();
    ingest_node.wait("the first replay has ended", |ingest_node| {
        let trust = ingest_node.trust(0);
        trust.state == TrustState::Live && trust.applied == Some(BatchSeq(9))
    });
    publisher
        .set_replay_fault(0, ReplayFault::NoEndMarker)
        .unwrap();
    publisher.play_all().unwrap();
    ingest_node.wait("the last batch is applied", |ingest_node| {
        ingest_node.trust(0).applied == Some(BatchSeq(38))
    });
    ingest_node.assert_answers_are_exact(checkpoints("dup").last().unwrap());
}

#[test]
fn a_lost_tail_is_found_while_the_engine_is_idle() {
    let (publisher, ingest_node) = follow("dup", with(dropped(30..=38)));
    publisher.play_all().unwrap();
    // Nothing is published after batch 29, so only a replay reveals the loss.
    ingest_node.assert_exact(checkpoints("dup").last().unwrap());
    assert_eq!(publisher.stats().dropped, 9);
}

/// Returns `restart` with the engine's second run (6 batches) placed before its first (8), so that
/// the later run reaches higher numbers than the earlier one.
fn longer_second_run() -> Recording {
    let mut recording = recording("restart");
    let mut records = recording.records[12..18].to_vec();
    records.extend_from_slice(&recording.records[..12]);
    recording.records = records;
    recording
}

/// The engine restarts and publishes more batches than before while the node is disconnected. By
/// numbers alone, this looks like a gap without a restart.
#[test]
fn restart_with_higher_batch_numbers_is_detected_by_digest() {
    let options = PublisherOptions {
        resubscribe_wait: Duration::ZERO,
        ..with(Faults::default())
    };
    let publisher = Publisher::start(longer_second_run(), options).unwrap();
    let ingest_node = IngestNode::start(&publisher.recording().header);
    ingest_node.follow(publisher.endpoints(), |_| ());
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    publisher.play_until(6).unwrap();
    let at_5 = |f: &IngestNode| f.trust(0).applied.is_some_and(|seq| seq.0 == 5);
    ingest_node.wait("the first run", |f| {
        at_5(f) && f.trust(0).state == TrustState::Live
    });
    let before = ingest_node.trust(0);
    // All but the last record of the new run are published before the subscription is back.
    publisher.play_until(16).unwrap();
    publisher.play_all().unwrap();
    let checkpoints = checkpoints("restart");
    let truth = checkpoints
        .iter()
        .find(|checkpoint| checkpoint.pos == 12)
        .unwrap();
    ingest_node.assert_exact(truth);
    assert!(ingest_node.trust(0).generation > before.generation);
    assert_eq!(publisher.stats().restarts, 1);
}

#[test]
fn restarting_engines_are_exact_at_every_checkpoint() {
    let (publisher, ingest_node) = follow("restart", with(Faults::default()));
    for checkpoint in checkpoints("restart") {
        publisher.play_until(checkpoint.pos).unwrap();
        ingest_node.assert_exact(&checkpoint);
    }
}

/// Consecutive ports for consecutive ranks, as engines use them: one registration for all ranks.
#[test]
fn dp_ranks_on_consecutive_ports_are_exact() {
    let reserved = ReservedPort::consecutive(6).unwrap();
    let publish = reserved.port();
    let replay = publish + 3;
    let ports = PublisherOptions {
        port: Some(publish),
        replay_port: Some(replay),
        ..with(dropped(2..=3))
    };
    let publisher = Publisher::start(recording("dp"), ports).unwrap();
    let mut ingest_node = IngestNode::start(&publisher.recording().header);
    register_ranks(
        &mut ingest_node,
        format!("tcp://127.0.0.1:{publish}"),
        replay,
    );
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    publisher.play_all().unwrap();
    ingest_node.assert_exact(checkpoints("dp").last().unwrap());
    assert_eq!(publisher.stats().dropped, 2);
}

/// Registers one worker with three ranks, one for each recorded engine.
pub(crate) fn register_ranks(ingest_node: &mut IngestNode, endpoint: String, replay_port: u16) {
    let definition = RawWorker {
        streams: Vec::new(),
        endpoint,
        replay_endpoint: format!("tcp://127.0.0.1:{replay_port}"),
        data_parallel_size: 3,
        ..worker("dp", "", "")
    };
    ingest_node.register(definition).unwrap();
    for (rank, stream) in (0..).zip(&mut ingest_node.streams) {
        stream.worker = kvindex_core::WorkerId::new("dp").unwrap();
        stream.dp_rank = kvindex_core::DpRank(rank);
    }
}

/// Each stream follows the port of the next rank. The answers are consistent with that rank, so
/// only the rank in the batches reveals the mistake.
#[test]
fn port_of_another_rank_is_reported() {
    let publisher = Publisher::start(recording("dp"), with(Faults::default())).unwrap();
    let mut ingest_node = IngestNode::start(&publisher.recording().header);
    let engines = publisher.endpoints();
    let stream = |dp_rank: u32, at: usize| RawStream {
        dp_rank,
        endpoint: engines[at].publish.clone(),
        replay_endpoint: engines[at].replay.clone(),
        ..RawStream::default()
    };
    let streams = vec![stream(0, 1), stream(1, 0), stream(2, 2)];
    ingest_node
        .register(RawWorker {
            streams,
            ..worker("dp", "", "")
        })
        .unwrap();
    for (rank, stream) in (0..).zip(&mut ingest_node.streams) {
        stream.worker = kvindex_core::WorkerId::new("dp").unwrap();
        stream.dp_rank = kvindex_core::DpRank(rank);
    }
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    publisher.play_all().unwrap();
    let checkpoint = checkpoints("dp").pop().unwrap();
    let reason = |f: &IngestNode, rank| f.trust(rank).reason_text();
    ingest_node.wait_applied(&checkpoint, 2, TrustState::Live);
    for rank in 0..2 {
        ingest_node.wait("reported", |f| {
            reason(f, rank).contains("name another data-parallel rank")
        });
    }
    // It counts as behind while commands of the other streams are in flight.
    ingest_node.wait("the correct stream has no warning", |f| {
        reason(f, 2).is_empty()
    });
}

#[test]
fn restarted_node_keeps_blocks_that_a_replay_confirms() {
    // The engines no longer buffer the first batches, so only the log has them.
    let options = PublisherOptions {
        buffer_steps: 5,
        ..PublisherOptions::default()
    };
    let publisher = Publisher::start(recording("basic"), options).unwrap();
    let header = &publisher.recording().header;
    let folder = kvindex_testkit::temp_dir();
    let ingest_node = IngestNode::with_data_dir(header, folder.path());
    ingest_node.follow(publisher.endpoints(), |_| ());
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    (0..ingest_node.streams.len()).for_each(|engine| ingest_node.wait_connected(engine));
    let checkpoints = checkpoints("basic");
    let middle = &checkpoints[checkpoints.len() / 2];
    let last = checkpoints.last().unwrap();
    publisher.play_until(middle.pos).unwrap();
    ingest_node.assert_exact(middle);
    drop(ingest_node);
    let ingest_node = IngestNode::with_data_dir(header, folder.path());
    ingest_node.assert_exact(middle);
    publisher.play_all().unwrap();
    ingest_node.assert_exact(last);
    assert!(
        (0..ingest_node.streams.len())
            .all(|engine| ingest_node.trust(engine).generation == Generation(0))
    );
}
