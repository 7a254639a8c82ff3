//! What must not matter on any recording: how events are divided into batches, and when the index
//! joins.

use std::collections::BTreeSet;
use std::time::Duration;

use kvindex_core::ids::Group;
use kvindex_core::{EngineBlockHash, EventBatch, KvEvent, Tier};
use kvindex_emulator::recording::{Checkpoint, Header, Recording, Truth, cases_dir, splitmix64};
use kvindex_ingest::decode::decode;
use kvindex_ingest::internal::HashSettings;

use super::ask::{IndexResult, RecordedQuery, View, Way};
use super::hash_mirrors::profile;
use super::replay::{Replayed, Setting};

/// The matched tokens of one query at one engine.
struct Compared {
    engine: usize,
    complete: usize,
    other: IndexResult,
    label: String,
}

/// Runs a checkpoint's queries by tokens on an index with the recorded batches, and on another one.
fn compare(
    header: &Header,
    checkpoint: &Checkpoint,
    complete: &Replayed,
    other: &Replayed,
) -> Vec<Compared> {
    let mut compared = Vec::new();
    for (position, query) in checkpoint.queries.iter().enumerate() {
        for (engine, truth) in query.engines.iter().enumerate() {
            let recorded = RecordedQuery {
                header,
                engine,
                query,
            };
            for view in View::for_answer(truth) {
                let matched = |replayed: &Replayed| {
                    recorded
                        .ask(Way::Tokens, *view, &replayed.index, replayed.stream(engine))
                        .unwrap()
                };
                compared.push(Compared {
                    engine: view.expected(truth, header, engine),
                    complete: matched(complete).tokens,
                    other: matched(other),
                    label: format!(
                        "checkpoint {}, query {position}, engine {engine}, {view:?}",
                        checkpoint.checkpoint
                    ),
                });
            }
        }
    }
    compared
}

/// Divides a batch wherever the tier changes, and before each request that stores blocks on the
/// device. A request's events begin with its first KV-cache group, and their parents are not stored
/// by the events before them.
fn divide(batch: &EventBatch) -> Vec<EventBatch> {
    let mut pieces = vec![Vec::new()];
    let mut stored_in_piece = BTreeSet::<EngineBlockHash>::new();
    let mut last_tier: Option<&Tier> = None;
    for event in &batch.events {
        if let KvEvent::BlockStored(stored) = event {
            let is_continuation = stored
                .parent
                .is_some_and(|parent| stored_in_piece.contains(&parent));
            let starts_request =
                stored.tier == Tier::Device && stored.group == Group(0) && !is_continuation;
            if starts_request || last_tier.is_some_and(|tier| *tier != stored.tier) {
                pieces.push(Vec::new());
                stored_in_piece.clear();
            }
            last_tier = Some(&stored.tier);
            stored_in_piece.extend(&stored.block_hashes);
        }
        pieces.last_mut().unwrap().push(event.clone());
    }
    let empty = batch.clone().with_events(Vec::new());
    pieces
        .into_iter()
        .map(|events| empty.clone().with_events(events))
        .collect()
}

/// Checks that no match changes if each request's events have their own batch.
pub(super) fn check_batch_division(case: &str) {
    let path = cases_dir().join(case);
    let recording = Recording::open(&path).unwrap();
    let mut complete = Replayed::new(&recording.header, Setting::default());
    let mut divided = Replayed::new(&recording.header, Setting::default());
    let mut applied = 0;
    for checkpoint in Truth::open(&path).unwrap() {
        let checkpoint = checkpoint.unwrap();
        for record in &recording.records[applied..checkpoint.pos] {
            let batch = decode(&record.payload).unwrap().batch;
            divided.apply_as(record, &divide(&batch));
            complete.apply_as(record, &[batch]);
        }
        applied = checkpoint.pos;
        for matched in compare(&recording.header, &checkpoint, &complete, &divided) {
            assert_eq!(
                matched.other.tokens, matched.complete,
                "{case}, {}",
                matched.label
            );
        }
    }
}

/// Checks that no match exceeds both the engine's and a complete index's, after joining at random
/// batches.
pub(super) fn check_late_joins(case: &str) {
    // These engines announce hits as stores. The index counts them as copies, as the limits say.
    if ["full-report", "hybrid-report"].contains(&case) {
        return;
    }
    let recording = Recording::open(&cases_dir().join(case)).unwrap();
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    for seed in kvindex_testkit::seeds(1, 20) {
        let missed = 1 + splitmix64(seed) as usize % (recording.records.len() * 2).div_ceil(3);
        let recovered = runtime.block_on(join_late(case, &recording, missed));
        println!("{case}: joined after {missed} batches, and recovered {recovered} prefixes");
    }
}

/// Returns the number of recovered prefixes.
async fn join_late(case: &str, recording: &Recording, missed: usize) -> usize {
    let header = &recording.header;
    let mut complete = Replayed::new(header, Setting::default());
    let mut late = Replayed::new(header, Setting::default());
    let mut applied = 0;
    for checkpoint in Truth::open(&cases_dir().join(case)).unwrap() {
        let checkpoint = checkpoint.unwrap();
        // A checkpoint's queries contain the prompts that were served before it.
        sample_queries(header, &checkpoint, &late).await;
        for position in applied..checkpoint.pos {
            let record = &recording.records[position];
            complete.apply(record);
            if position < missed {
                late.skip(record);
            } else {
                late.apply(record);
            }
        }
        applied = checkpoint.pos;
        if applied <= missed || lacks_a_group(header, &late) {
            continue;
        }
        for matched in compare(header, &checkpoint, &complete, &late) {
            let Compared {
                engine,
                complete,
                other: late,
                label,
            } = matched;
            assert!(
                late.tokens <= engine.max(complete),
                "{case} without {missed} batches, {label}: matched {late:?}, engine {engine}, complete index {complete}"
            );
        }
    }
    late.index.internal().check_invariants().unwrap();
    late.recovered
}

/// Returns true if the index cannot know yet that the first engine has a hybrid model, which the
/// limits also say.
fn lacks_a_group(header: &Header, late: &Replayed) -> bool {
    let stream = late.stream(0);
    let generation = late.index.stream(stream).unwrap_or_default().generation;
    let hasher = late.index.stream_hasher(stream, generation).unwrap();
    let groups = header.engines[0].groups.len();
    groups > 1 && hasher.device_groups().len() < groups
}

/// Hashes a checkpoint's queries with the first engine's recorded profile.
async fn sample_queries(header: &Header, checkpoint: &Checkpoint, late: &Replayed) {
    let engine = &header.engines[0];
    for query in &checkpoint.queries {
        let recorded = RecordedQuery {
            header,
            engine: 0,
            query,
        };
        recorded.with_query(Way::Tokens, View::Device, late.stream(0), |query| {
            late.recovery.offer(&late.index, query, || {
                late.index.find(query).unwrap().lengths
            });
        });
        let Some(sample) = late.recovery.try_next_sample() else {
            continue;
        };
        let settings = HashSettings {
            profile: engine.hash_algo.is_some().then(|| profile(header, engine)),
            adapter_path: query.lora.as_ref().and_then(|lora| lora.path.clone()),
            ..HashSettings::default()
        };
        late.recovery
            .hash(&late.index, &sample, |_| settings.clone());
        tokio::time::advance(Duration::from_secs(1)).await;
    }
}
