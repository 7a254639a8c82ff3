//! What a changed definition does to a worker's running streams, for every field of a worker.

use std::collections::BTreeSet;

use kvindex_core::StreamId;
use kvindex_core::command::GapPolicy;
use kvindex_engines::workers::{EngineField, RankRouting, RawWorker, WorkerDefinition};
use kvindex_ingest::internal::Reception;
use kvindex_ingest::{CommandSink, IngestError, Resume, Subscription};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use tokio::time::sleep;

use super::rig_test::{Rig, SECOND, SlowDisk, node};
use super::*;
use crate::node::{IfDifferent, WorkerOrigin};

/// The ingest of one node, with one stream.
#[derive(Debug, Default)]
struct RecordedStream {
    source: Mutex<Option<Subscription>>,
    /// How often the stream was closed, or stopped proposing its batches.
    interruptions: Mutex<usize>,
}

impl Streams for RecordedStream {
    fn subscribe(&self, source: Subscription, _: Arc<dyn CommandSink>) -> Result<(), IngestError> {
        *self.source.lock() = Some(source);
        Ok(())
    }
    fn update(&self, source: Subscription) {
        *self.source.lock() = Some(source);
    }
    fn unsubscribe<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()> {
        *self.source.lock() = None;
        self.stand_by(stream)
    }
    fn lead(&self, _: &StreamId, _: Option<Resume>) {}
    fn stand_by<'a>(&'a self, _: &'a StreamId) -> BoxFuture<'a, ()> {
        *self.interruptions.lock() += 1;
        async {}.boxed()
    }
    fn reception(&self, _: &StreamId) -> Option<Reception> {
        None
    }
}

fn definition(fields: Value) -> WorkerDefinition {
    let raw: RawWorker = serde_json::from_value(fields).unwrap();
    raw.check(GapPolicy::Purge).unwrap()
}

fn to_fields(definition: &WorkerDefinition) -> Map<String, Value> {
    serde_json::from_value(serde_json::to_value(definition).unwrap()).unwrap()
}

fn plain_worker() -> WorkerDefinition {
    definition(json!({"worker_id": "w", "model": "m", "endpoint": "tcp://127.0.0.1:1"}))
}

/// Returns a worker that differs from [`plain_worker`] in every field but its id.
///
/// A new field of the definition does not compile until it has a value here. A new field of
/// `WorkerSpec` fails `other_worker_differs_in_every_field`.
fn other_worker() -> WorkerDefinition {
    let written = definition(json!({
        "worker_id": "w", "model": "n", "tenant": "t", "engine_version": "0.35.0",
        "address": "127.0.0.1:2", "pod": {"namespace": "a", "name": "b", "uid": "c"},
        "service": "s", "role": "prefill", "pd_group": "g", "labels": {"kvindex.io/block-size": "32"},
        "copies": "set", "gap_policy": "keep_as_suspect", "cleared": "all_tiers",
        "groups": [{"group_idx": 0, "kind": "full_attention", "block_size": 16, "sliding_window": 0}],
        "hidden_identity": "unused", "offload_chunk": 2, "weights": "v2",
        "hash_profile": {"algorithm": "sha256_cbor", "hash_seed": "1"},
        "endpoint": "tcp://127.0.0.1:3",
    }));
    WorkerDefinition {
        spec: (written.spec)
            .with_engine(kvindex_core::EngineKind::Other)
            .with_shared_store(Some("store".into())),
        streams: written.streams,
        unseen_ranks: serde_json::from_value(json!([{"dp_rank": 1}])).unwrap(),
        gap_policy: written.gap_policy,
        hash_profile: written.hash_profile,
        https: true,
        base_names: vec!["m".into()],
        from_engine: BTreeSet::from([EngineField::EngineVersion]),
        by_tenant: true,
        rank_routing: RankRouting::LocalHeader,
        pod_unready: true,
        pod_terminating: true,
        pd_proxy: Some("127.0.0.1:4".into()),
        transfer: written.transfer,
        reported_cache: serde_json::from_value(
            json!({"hidden_layers": "mamba", "offload_chunk": 4}),
        )
        .unwrap(),
    }
}

/// Returns `base` with one field of [`other_worker`].
fn with_other_field(base: &WorkerDefinition, name: &str) -> WorkerDefinition {
    let mut fields = to_fields(base);
    fields.insert(name.into(), to_fields(&other_worker())[name].clone());
    serde_json::from_value(fields.into()).unwrap()
}

fn field_names() -> Vec<String> {
    let names = to_fields(&other_worker()).into_iter().map(|(name, _)| name);
    names.filter(|name| name != "id").collect()
}

#[test]
fn other_worker_differs_in_every_field() {
    for name in field_names() {
        assert_ne!(
            with_other_field(&plain_worker(), &name),
            plain_worker(),
            "{name}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn stream_is_interrupted_only_if_it_cannot_be_kept_and_always_gets_the_change() {
    let rig = Arc::new(Rig::default());
    let streams = [(); 3].map(|()| Arc::new(RecordedStream::default()));
    let start = |number: u16| {
        let stream = Arc::clone(&streams[usize::from(number) - 1]);
        rig.start_with_streams(number, 3, SlowDisk::default(), stream)
    };
    let nodes = [1, 2, 3].map(start);
    sleep(20 * SECOND).await;
    let id = plain_worker().spec.id;
    let mut reopening = BTreeSet::new();
    let mut change_to = async |after: &WorkerDefinition, field: &str| {
        let known = node(&nodes[0]).registered_worker(&id);
        let can_keep = known.is_none_or(|known| {
            known.can_keep_streams(after, kvindex_core::internal::Version::NEWEST)
        });
        let origin = WorkerOrigin::Registered;
        let registering = nodes[0].register(after.clone(), origin, IfDifferent::Replace);
        registering.await.unwrap();
        sleep(SECOND / 2).await;
        for (cluster, stream) in nodes.iter().zip(&streams) {
            let interruptions = std::mem::take(&mut *stream.interruptions.lock());
            assert_eq!(interruptions == 0, can_keep, "{field}: {after:?}");
            let (wanted, _) = node(cluster).subscriptions().remove(0);
            assert_eq!(*stream.source.lock(), Some(wanted), "{field}");
        }
        if !can_keep {
            reopening.insert(field.to_owned());
        }
    };

    // A hash profile depends on the engine's version, so each field also changes beside one.
    let with_profile = with_other_field(&plain_worker(), "hash_profile");
    for base in [plain_worker(), with_profile] {
        change_to(&base, "hash_profile").await;
        for name in field_names() {
            change_to(&with_other_field(&base, &name), &name).await;
            change_to(&base, &name).await;
        }
    }
    let expected = "copies engine gap_policy groups hash_profile model streams tenant";
    assert_eq!(reopening, expected.split(' ').map(str::to_owned).collect());
}

/// A worker that is registered in an older version loses the fields that this version lacks.
#[tokio::test(start_paused = true)]
async fn new_cluster_begins_with_the_newest_version() {
    let rig = Arc::new(Rig::default());
    let nodes = [1, 2, 3].map(|number| rig.start(number, 3, SlowDisk::default()));
    while nodes[0].directory().is_empty() {
        sleep(SECOND / 1000).await;
    }
    let newest = kvindex_core::internal::Version::NEWEST;
    assert_eq!(nodes[0].directory().version(), Some(newest));
}
