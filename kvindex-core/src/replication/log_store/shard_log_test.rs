//! Compares a shard's log with a model in memory, through random appends, truncations, purges and
//! restarts.

use kvindex_testkit::wait;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{EntryPayload, RaftLogReader};
use proptest::prelude::*;
use std::sync::Arc;
use strum::VariantArray;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::super::ids::{NodeId, ShardId};
use super::super::raft::{EncodedCommands, LogEntry, LogId, Membership, Raft, Vote};
use super::record;
use super::{
    BackendKind, LogBackend, LogChange, LogError, LogStore, MemoryBackend, SegmentBackend,
    ShardLog, SledBackend, WriteMode,
};

/// Storage for a log that can be closed and reopened.
struct Storage {
    kind: BackendKind,
    folder: TempDir,
    memory: MemoryBackend,
}

impl Storage {
    fn new(kind: BackendKind) -> Self {
        Self {
            kind,
            folder: kvindex_testkit::temp_dir(),
            memory: MemoryBackend::default(),
        }
    }

    fn backend(&self) -> Result<Arc<dyn LogBackend>, LogError> {
        let folder = self.folder.path();
        Ok(match self.kind {
            BackendKind::Segments => Arc::new(SegmentBackend::open(folder)?),
            BackendKind::Sled => Arc::new(SledBackend::open(folder)?),
            BackendKind::Memory => Arc::new(self.memory.clone()),
        })
    }

    fn open(&self) -> LogStore {
        LogStore::start(self.backend().unwrap())
    }

    /// Opens a store again after its handles were dropped. Waits until the old one has completed
    /// its queued requests.
    async fn open_once_free(&self) -> LogStore {
        let backend = wait::until("the old store has released the backend", async || {
            self.backend().inspect_err(|error| {
                assert!(error.to_string().contains("another process"), "{error}");
            })
        })
        .await;
        LogStore::start(backend)
    }
}

fn entry(term: u64, index: u64, payload: EntryPayload<EncodedCommands, Membership>) -> LogEntry {
    LogEntry {
        log_id: LogId::new_term_index(term, index),
        payload,
    }
}

fn commands(term: u64, index: u64, bytes: usize) -> LogEntry {
    let payload = EncodedCommands(vec![u8::try_from(index % 251).unwrap(); bytes].into());
    entry(term, index, EntryPayload::Normal(payload))
}

async fn append(log: &mut ShardLog, entries: Vec<LogEntry>) {
    let (sender, receiver) = Raft::oneshot();
    log.append(entries, IOFlushed::signal(sender))
        .await
        .unwrap();
    receiver.await.unwrap().unwrap();
}

async fn all(log: &mut ShardLog) -> Vec<LogEntry> {
    log.try_get_log_entries(..).await.unwrap()
}

/// Expected content of the log.
#[derive(Debug, Default)]
struct Model {
    entries: Vec<LogEntry>,
    purged: Option<LogId>,
    vote: Option<Vote>,
}

impl Model {
    fn last(&self) -> Option<LogId> {
        self.entries
            .last()
            .map(|entry| entry.log_id)
            .or(self.purged)
    }

    fn next(&self) -> u64 {
        self.last().map_or(0, |last| last.index + 1)
    }

    fn bytes(&self, shard: ShardId) -> u64 {
        self.entries
            .iter()
            .map(|entry| record::encode_entry(shard, entry, 0).unwrap().len() as u64)
            .sum()
    }

    async fn check(&self, log: &mut ShardLog, shard: ShardId) {
        assert_eq!(all(log).await, self.entries);
        let state = log.get_log_state().await.unwrap();
        assert_eq!(
            (state.last_purged_log_id, state.last_log_id),
            (self.purged, self.last())
        );
        assert_eq!(log.read_vote().await.unwrap(), self.vote);
        assert_eq!(log.log_bytes(), self.bytes(shard));
    }
}

#[derive(Debug, Clone)]
enum Step {
    Append {
        entries: u8,
        bytes: u16,
    },
    Truncate {
        back: u8,
    },
    Purge {
        ahead: u8,
    },
    /// Purges beyond the last entry, as after installing a snapshot.
    PurgeBeyond {
        by: u8,
    },
    Vote {
        term: u64,
        committed: bool,
    },
    Reopen,
    Drop,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (1..20_u8, 0..3000_u16).prop_map(|(entries, bytes)| Step::Append { entries, bytes }),
        2 => (0..30_u8).prop_map(|back| Step::Truncate { back }),
        2 => (0..30_u8).prop_map(|ahead| Step::Purge { ahead }),
        1 => (0..30_u8).prop_map(|by| Step::PurgeBeyond { by }),
        1 => (1..9_u64, any::<bool>()).prop_map(|(term, committed)| Step::Vote { term, committed }),
        1 => Just(Step::Reopen),
        1 => Just(Step::Drop),
    ];
    proptest::collection::vec(step, 1..25)
}

/// The log of one shard, and its expected content.
struct Pair {
    shard: ShardId,
    log: ShardLog,
    model: Model,
}

impl Pair {
    async fn step(&mut self, step: &Step, term: u64) {
        let log = &mut self.log;
        let model = &mut self.model;
        match *step {
            Step::Append { entries, bytes } => {
                let new: Vec<_> = (0..u64::from(entries))
                    .map(|at| commands(term, model.next() + at, bytes.into()))
                    .collect();
                model.entries.extend(new.iter().cloned());
                append(log, new).await;
            }
            Step::Truncate { back } => {
                let kept = model.entries.len().saturating_sub(back.into());
                model.entries.truncate(kept);
                log.truncate_after(model.last()).await.unwrap();
            }
            Step::Purge { ahead } => {
                let gone = usize::from(ahead).min(model.entries.len());
                if let Some(last) = model.entries.drain(..gone).next_back() {
                    model.purged = Some(last.log_id);
                    log.purge(last.log_id).await.unwrap();
                }
            }
            Step::PurgeBeyond { by } => {
                let upto = LogId::new_term_index(term, model.next() + u64::from(by));
                *model = Model {
                    purged: Some(upto),
                    vote: model.vote,
                    ..Model::default()
                };
                log.purge(upto).await.unwrap();
            }
            Step::Vote { term, committed } => {
                let node = NodeId(7);
                let vote = if committed {
                    Vote::new_committed(term, node)
                } else {
                    Vote::new(term, node)
                };
                model.vote = Some(vote);
                log.save_vote(&vote).await.unwrap();
            }
            Step::Reopen | Step::Drop => {}
        }
    }
}

async fn follows_the_model(storage: &Storage, steps: &[Step]) {
    let mut store = storage.open();
    let mut pairs = Vec::new();
    for shard in [ShardId(0), ShardId(1)] {
        let log = store.shard_log(shard).await.unwrap();
        pairs.push(Pair {
            shard,
            log,
            model: Model::default(),
        });
    }
    for (at, step) in steps.iter().enumerate() {
        let term = at as u64 + 1;
        match step {
            Step::Reopen => store.close().await.unwrap(),
            // The memory backend has no lock to wait for. This write completes after all queued
            // ones.
            Step::Drop => store.write(Vec::new(), WriteMode::Flushed).await.unwrap(),
            step => pairs[at % 2].step(step, term).await,
        }
        if matches!(step, Step::Reopen | Step::Drop) {
            let models = pairs
                .drain(..)
                .map(|pair| (pair.shard, pair.model))
                .collect::<Vec<_>>();
            drop(store);
            store = storage.open_once_free().await;
            for (shard, model) in models {
                let log = store.shard_log(shard).await.unwrap();
                pairs.push(Pair { shard, log, model });
            }
        }
        for Pair { shard, log, model } in &mut pairs {
            model.check(log, *shard).await;
        }
    }
    store.close().await.unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..kvindex_testkit::cases(64, 2_000) })]
    #[test]
    fn memory_follows_the_model(steps in steps()) {
        Runtime::new().unwrap().block_on(follows_the_model(&Storage::new(BackendKind::Memory), &steps));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..kvindex_testkit::cases(4, 100) })]
    #[test]
    fn segments_follow_the_model(steps in steps()) {
        Runtime::new().unwrap().block_on(follows_the_model(&Storage::new(BackendKind::Segments), &steps));
    }

    #[test]
    fn sled_follows_the_model(steps in steps()) {
        Runtime::new().unwrap().block_on(follows_the_model(&Storage::new(BackendKind::Sled), &steps));
    }
}

/// The log is larger than its cache in memory: old entries are read from the store, in parts where
/// openraft allows it, and again after the store is reopened.
#[tokio::test]
async fn long_logs_are_read_from_the_store() {
    for &kind in BackendKind::VARIANTS {
        let storage = Storage::new(kind);
        let store = storage.open();
        let shard = ShardId(2);
        let mut log = store.shard_log(shard).await.unwrap();
        let mut model = Model::default();
        for from in (0..400).step_by(20) {
            let new: Vec<_> = (from..from + 20)
                .map(|index| commands(1, index, 32 << 10))
                .collect();
            model.entries.extend(new.iter().cloned());
            append(&mut log, new).await;
        }
        // The last 20 entries may not be stored yet when the tail is trimmed, so it can exceed its
        // limit by these.
        assert!(
            log.state.lock().tail.range(0, 400).count() < 200,
            "the tail is bounded"
        );
        model.check(&mut log, shard).await;
        let piece = log.limited_get_log_entries(0, 400).await.unwrap();
        assert_eq!(
            piece,
            model.entries[..31],
            "32 entries with their heads are over a MiB"
        );
        let piece = log.limited_get_log_entries(390, 400).await.unwrap();
        assert_eq!(piece, model.entries[390..]);
        store.close().await.unwrap();
        drop((log, store));
        let store = storage.open();
        let mut log = store.shard_log(shard).await.unwrap();
        model.check(&mut log, shard).await;
    }
}

#[tokio::test]
async fn oversized_entry_is_read_alone() {
    let storage = Storage::new(BackendKind::Memory);
    let mut log = storage.open().shard_log(ShardId(0)).await.unwrap();
    append(&mut log, vec![commands(1, 0, 3 << 20), commands(1, 1, 10)]).await;
    assert_eq!(log.limited_get_log_entries(0, 2).await.unwrap().len(), 1);
}

#[tokio::test]
async fn append_with_a_missing_index_is_refused() {
    let storage = Storage::new(BackendKind::Memory);
    let log = storage.open().shard_log(ShardId(0)).await.unwrap();
    log.append_entries(vec![commands(1, 0, 1)], IOFlushed::noop())
        .await
        .unwrap();
    let refused = log
        .append_entries(
            vec![commands(1, 1, 1), commands(1, 3, 1)],
            IOFlushed::noop(),
        )
        .await;
    assert_eq!(
        refused,
        Err(LogError::NotNext {
            shard: ShardId(0),
            found: 3,
            last: 1
        })
    );
    assert_eq!(
        log.entries(0, 9, usize::MAX).await.unwrap().len(),
        1,
        "no new entry is stored"
    );
}

#[tokio::test]
async fn committed_log_id_is_kept_after_reopening() {
    for &kind in BackendKind::VARIANTS {
        let storage = Storage::new(kind);
        let store = storage.open();
        let mut log = store.shard_log(ShardId(0)).await.unwrap();
        append(&mut log, vec![commands(1, 0, 1), commands(1, 1, 1)]).await;
        let committed = Some(LogId::new_term_index(1, 1));
        log.save_committed(committed).await.unwrap();
        store.close().await.unwrap();
        drop((log, store));
        let mut log = storage.open().shard_log(ShardId(0)).await.unwrap();
        assert_eq!(log.read_committed().await.unwrap(), committed);
    }
}

/// A damaged record is reported with its shard and index, and never returned. So is a record stored
/// at the wrong index.
#[tokio::test]
async fn damaged_records_are_reported_with_their_index() {
    for &kind in BackendKind::VARIANTS {
        let storage = Storage::new(kind);
        let store = storage.backend().unwrap();
        let shard = ShardId(5);
        let mut log = LogStore::start(Arc::clone(&store))
            .shard_log(shard)
            .await
            .unwrap();
        append(
            &mut log,
            (0..5).map(|index| commands(1, index, 100)).collect(),
        )
        .await;
        let sound = record::encode_entry(shard, &commands(1, 3, 100), 0).unwrap();
        for at in 0..sound.len() {
            let mut record = sound.to_vec();
            record[at] ^= 0x10;
            damage(&storage, &store, shard, 3, record).await;
        }
        for length in 0..sound.len() {
            damage(&storage, &store, shard, 3, sound[..length].to_vec()).await;
        }
        damage(&storage, &store, shard, 2, sound.to_vec()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn log_does_not_open_if_entries_after_its_purge_position_are_missing() {
    for &kind in BackendKind::VARIANTS {
        let storage = Storage::new(kind);
        let store = storage.open();
        let shard = ShardId(5);
        let mut log = store.shard_log(shard).await.unwrap();
        let entries = (0..6).map(|index| commands(1, index, 100));
        append(&mut log, entries.collect()).await;
        log.purge(LogId::new_term_index(1, 1)).await.unwrap();
        let loss = LogChange::Remove {
            shard,
            first: 0,
            last: 2,
        };
        store.write(vec![loss], WriteMode::Flushed).await.unwrap();
        drop(log);
        drop(store);

        let reopened = storage.open_once_free().await;
        let error = reopened.shard_log(shard).await.err();
        assert!(
            matches!(error, Some(LogError::Hole { missing: 2, .. })),
            "{kind}: {error:?}"
        );
    }
}

async fn damage(
    storage: &Storage,
    backend: &Arc<dyn LogBackend>,
    shard: ShardId,
    index: u64,
    record: Vec<u8>,
) {
    let change = LogChange::Append {
        shard,
        index,
        record: record.into(),
    };
    // Damage stops a store. Each case uses a new one, which has no entries in memory.
    let store = LogStore::start(Arc::clone(backend));
    store.write(vec![change], WriteMode::Flushed).await.unwrap();
    let log = store.shard_log(shard).await.unwrap();
    let error = log.entries(0, 4, usize::MAX).await.unwrap_err();
    let place = match storage.kind {
        BackendKind::Memory => "memory".into(),
        _ => storage.folder.path().display().to_string(),
    };
    let text = error.to_string();
    assert!(matches!(error, LogError::Damaged { .. }), "{text}");
    assert_eq!(store.failure(), Some(error), "the store must stop");
    for part in ["shard 5", &format!("entry {index}"), &place] {
        assert!(text.contains(part), "{text}");
    }
}
