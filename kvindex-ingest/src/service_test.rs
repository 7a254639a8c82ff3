//! Mistakes of a user end in an error, a panic or a suspect stream, never in silence.

use std::sync::Arc;
use std::time::Duration;

use kvindex_core::command::GapPolicy;
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::{
    BatchSeq, Command, Coverage, DpRank, EngineKind, KvIndex, WorkerId, WorkerSpec,
};

use crate::decode::decode;
use crate::{CommandSink, Ingest, IngestConfig, IngestError, Rejected, Subscription};

/// No engine listens here.
const ENDPOINT: &str = "tcp://127.0.0.1:1";

fn worker() -> WorkerSpec {
    WorkerSpec::new(WorkerId::new("w").unwrap(), "m")
}

fn index_with_worker() -> Arc<KvIndex> {
    let index = KvIndex::default();
    index.register(worker()).unwrap();
    Arc::new(index)
}

#[test]
fn ingest_outside_a_runtime_is_an_error() {
    let error = Ingest::new(IngestConfig::default()).unwrap_err();
    assert!(matches!(error, IngestError::NoRuntime), "{error}");
}

#[tokio::test]
async fn settings_with_which_no_stream_works_are_refused() {
    let default = IngestConfig::default();
    let cases = [
        ("idle_poll", default.with_idle_poll(Duration::ZERO)),
        (
            "replay_timeout",
            default.with_replay_timeout(Duration::from_micros(999)),
        ),
        ("budget", default.with_budget(512)),
    ];
    for (name, config) in cases {
        let error = Ingest::new(config).unwrap_err();
        assert!(
            matches!(error, IngestError::SettingTooSmall { setting, .. } if setting == name),
            "{error}"
        );
    }
}

#[test]
#[should_panic(expected = "timers are disabled")]
fn runtime_without_timers_panics_in_the_caller() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .unwrap();
    let _ingest = Ingest::on_runtime(IngestConfig::default(), runtime.handle().clone());
}

#[tokio::test]
async fn worker_that_is_not_registered_is_not_followed() {
    let ingest = Ingest::new(IngestConfig::default()).unwrap();
    let subscription = Subscription::new(&worker(), ENDPOINT);
    let index = Arc::new(KvIndex::default());
    let error = ingest.follow(subscription, index).unwrap_err();
    assert!(matches!(error, IngestError::UnknownWorker(_)), "{error}");
    assert!(ingest.statuses().is_empty());
}

#[tokio::test]
async fn worker_that_is_registered_as_another_engine_is_not_followed() {
    let ingest = Ingest::new(IngestConfig::default()).unwrap();
    let other = worker().with_engine(EngineKind::Sglang);
    let subscription = Subscription::new(&other, ENDPOINT);
    let error = ingest
        .follow(subscription, index_with_worker())
        .unwrap_err();
    assert!(matches!(error, IngestError::WorkerDiffers(_)), "{error}");
    assert!(ingest.statuses().is_empty());
}

#[tokio::test]
async fn each_rank_is_followed_once() {
    let ingest = Ingest::new(IngestConfig::default()).unwrap();
    let index = index_with_worker();
    let follow = |rank| {
        let subscription = Subscription::new(&worker(), ENDPOINT).with_rank(DpRank(rank));
        ingest.follow(subscription, Arc::clone(&index))
    };
    follow(0).unwrap();
    follow(1).unwrap();
    assert!(matches!(follow(1), Err(IngestError::AlreadyFollowed(_))));
    assert_eq!(ingest.statuses().len(), 2);
}

#[tokio::test]
async fn index_rejects_the_commands_of_a_worker_that_was_unregistered() {
    let index = index_with_worker();
    let stream = Subscription::new(&worker(), ENDPOINT).stream;
    let gap = Command::Gap {
        stream: stream.clone(),
        generation: Generation(0),
        first: BatchSeq(0),
        last: BatchSeq(0),
        policy: GapPolicy::Purge,
        at_ms: 0,
        registration: Registration::default(),
    };
    assert_eq!(index.propose(&stream, vec![gap.clone()]).await, Ok(()));
    index.unregister(&stream.worker).unwrap();
    assert_eq!(index.propose(&stream, vec![gap]).await, Err(Rejected));
}

#[test]
fn decoded_batch_with_a_skipped_event_makes_its_stream_suspect() {
    // [0, [["BlockRemoved", "x"]]]: the hashes are not a list.
    let decoded = decode(b"\x92\x00\x91\x92\xacBlockRemoved\xa1x").unwrap();
    assert_eq!(decoded.skipped.total(), 1);
    let index = index_with_worker();
    let stream = Subscription::new(&worker(), ENDPOINT).stream;
    index
        .apply_batch(&stream, BatchSeq(0), &decoded.batch)
        .unwrap();
    assert_eq!(index.stream(&stream).unwrap().coverage, Coverage::Suspect);
}
