//! The recorder against the publisher: what was played is what the file has.

use kvindex_emulator::recording::{
    Faults, Publisher, PublisherOptions, RecordedStream, Recorder, RecorderOptions, RecorderStats,
    Recording, ReplayFrames, SeqRange, cases_dir,
};
use kvindex_testkit::wait::{self, TIMEOUT};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

fn publisher(case: &str, options: PublisherOptions) -> Publisher {
    Publisher::start(Recording::open(&cases_dir().join(case)).unwrap(), options).unwrap()
}

fn recorder_options(publisher: &Publisher, folder: &Path) -> RecorderOptions {
    let header = &publisher.recording().header;
    let streams = publisher.endpoints().iter().map(|engine| RecordedStream {
        name: engine.name.clone(),
        dp_rank: engine.dp_rank,
        endpoint: engine.publish.clone(),
        replay_endpoint: Some(engine.replay.clone()),
        topic: engine.topic.clone(),
    });
    RecorderOptions {
        path: folder.join("copy.kvrec.gz"),
        engine: header.engine,
        version: header.version,
        model: "m".into(),
        streams: streams.collect(),
        max_bytes: u64::MAX,
        replay_timeout: TIMEOUT,
    }
}

/// Returns each engine's batches in order. The order between engines is not defined.
fn streams(recording: &Recording) -> Vec<(u32, u64, &[u8])> {
    let records = recording.records.iter();
    let mut batches: Vec<_> = records
        .map(|record| (record.engine, record.seq, &record.payload[..]))
        .collect();
    batches.sort_by_key(|(engine, ..)| *engine);
    batches
}

/// Plays the rest of the recording, and records until the file has `batches`.
fn record_rest(publisher: &Publisher, mut recorder: Recorder, batches: usize) -> RecorderStats {
    assert!(publisher.wait_for_subscribers(TIMEOUT));
    std::thread::scope(|scope| {
        // A socket reconnects to a restarted engine only while it is polled.
        scope.spawn(|| publisher.play_until(usize::MAX).unwrap());
        wait::until_blocking("all batches are recorded", || {
            recorder.poll(Duration::from_millis(10)).unwrap();
            wait::equal(recorder.stats().batches as usize, batches)
        });
    });
    recorder.finish().unwrap()
}

#[test]
fn file_has_the_replay_buffer_and_then_every_live_batch_once() {
    for replay_frames in [ReplayFrames::Two, ReplayFrames::Three] {
        let faults = Faults {
            drop_fraction: 0.2,
            ..Faults::default()
        };
        let options = PublisherOptions {
            replay_frames,
            faults,
            ..PublisherOptions::default()
        };
        let publisher = publisher("basic", options);
        let played = publisher.recording();
        let late = publisher.play_until(played.records.len() / 2).unwrap();
        let folder = kvindex_testkit::temp_dir();
        let options = recorder_options(&publisher, folder.path());
        let recorder = Recorder::start(options.clone()).unwrap();
        assert_eq!(recorder.stats().replayed as usize, late);

        let stats = record_rest(&publisher, recorder, played.records.len());
        assert!(
            publisher.stats().dropped > 0 && stats.missed == 0,
            "{stats:?}"
        );
        let copy = Recording::open(&folder.path().join("copy")).unwrap();
        assert!(streams(&copy) == streams(played));
        assert_eq!(copy.header.model.as_deref(), Some("m"));

        let mode = options.path.metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let error = Recorder::start(options).unwrap_err().to_string();
        assert!(error.contains("exists"), "{error}");
    }
}

#[test]
fn restarts_are_kept_and_lost_batches_are_counted() {
    let faults = Faults {
        lose: vec![SeqRange::new(0, 1..=1)],
        ..Faults::default()
    };
    for (case, faults, lost) in [("restart", Faults::default(), 0), ("basic", faults, 1)] {
        let options = PublisherOptions {
            faults,
            ..PublisherOptions::default()
        };
        let publisher = publisher(case, options);
        let folder = kvindex_testkit::temp_dir();
        let recorder = Recorder::start(recorder_options(&publisher, folder.path())).unwrap();
        let mut expected = streams(publisher.recording());
        expected.drain(1..=lost);
        let stats = record_rest(&publisher, recorder, expected.len());
        assert_eq!(stats.missed as usize, lost, "{case}");
        let copy = Recording::open(&folder.path().join("copy")).unwrap();
        assert!(streams(&copy) == expected, "{case}");
    }
}

#[test]
fn size_limit_ends_the_file_between_two_batches() {
    let publisher = publisher("basic", PublisherOptions::default());
    publisher.play_until(usize::MAX).unwrap();
    let folder = kvindex_testkit::temp_dir();
    let options = RecorderOptions {
        max_bytes: 10_000,
        ..recorder_options(&publisher, folder.path())
    };
    let stats = Recorder::start(options).unwrap().finish().unwrap();
    assert!(
        stats.is_full && (1..=10_000).contains(&stats.bytes),
        "{stats:?}"
    );
    let copy = Recording::open(&folder.path().join("copy")).unwrap();
    assert_eq!(copy.records.len() as u64, stats.batches);
    assert!(streams(publisher.recording()).starts_with(&streams(&copy)));
}

/// Live batches that are older than the replay buffer are no restart.
#[test]
fn recorder_that_lags_behind_a_short_replay_buffer_writes_no_batch_twice() {
    let faults = Faults {
        drop: vec![SeqRange::new(0, 1..=1)],
        ..Faults::default()
    };
    let options = PublisherOptions {
        buffer_steps: 3,
        faults,
        ..PublisherOptions::default()
    };
    let publisher = publisher("basic", options);
    let folder = kvindex_testkit::temp_dir();
    let mut recorder = Recorder::start(recorder_options(&publisher, folder.path())).unwrap();
    assert!(publisher.wait_for_subscribers(TIMEOUT));
    publisher.play_until(usize::MAX).unwrap();
    wait::until_blocking("the recorder has asked for the dropped batch", || {
        recorder.poll(Duration::from_millis(10)).unwrap();
        recorder.stats().replayed > 0
    });
    for _ in &publisher.recording().records {
        recorder.poll(Duration::ZERO).unwrap();
    }
    recorder.finish().unwrap();

    let copy = Recording::open(&folder.path().join("copy")).unwrap();
    let first_stream = |recording| {
        let batches = streams(recording).into_iter();
        let seqs = batches.filter(|(engine, ..)| *engine == 0);
        seqs.map(|(_, seq, _)| seq).collect::<Vec<u64>>()
    };
    let played = first_stream(publisher.recording());
    assert_eq!(
        first_stream(&copy),
        [&[0], &played[played.len() - 3..]].concat()
    );
}
