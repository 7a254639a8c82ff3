//! Tests of the comparison of digests, and of a panic while a log entry or a pushed batch is
//! applied.

#![allow(clippy::unwrap_used)]

use futures_util::FutureExt;
use kvindex_core::command::GapPolicy;
use kvindex_core::ids::Generation;
use kvindex_core::internal::visits::{self, inject_panics};
use kvindex_core::{
    BatchSeq, BlockStored, Command, DpRank, EngineBlockHash, EventBatch, KvEvent, Query, StreamId,
};

use kvindex_core::WorkerId;
use kvindex_core::internal::replication::{ShardCommand, Versions};

use super::*;
use crate::config::Config;
use crate::node::{
    FeedKind, FindOptions, IfDifferent, Metrics, PushedBatch, PushedContent, TrustState,
    WorkerChange, WorkerOrigin,
};
use kvindex_engines::workers::RawWorker;
use kvindex_state::{AppliedEntry, HostCommand};

const SHARD: ShardId = ShardId(0);
/// The prompt that both workers hold at first.
const PROMPT: [u32; 3] = [1, 2, 3];

fn entry(commands: Vec<ShardCommand>) -> Entry {
    Entry {
        version: Versions::OWN.oldest,
        commands,
    }
}

/// Returns a batch that stores one block per token.
fn batch(worker: &str, seq: u64, tokens: &[u32]) -> PushedBatch {
    let block_hashes = tokens
        .iter()
        .map(|token| EngineBlockHash((*token).into()))
        .collect();
    let stored = BlockStored::new(block_hashes, tokens.to_vec(), 1);
    PushedBatch {
        stream: StreamId {
            worker: WorkerId::new(worker).unwrap(),
            dp_rank: DpRank(0),
        },
        generation: Generation(0),
        seq: BatchSeq(seq),
        content: PushedContent::Events(EventBatch::new(vec![KvEvent::BlockStored(stored)])),
    }
}

/// Returns a replica in which the workers `a` and `b` hold [`PROMPT`].
fn replica() -> NodeStateMachine {
    replica_with(["a", "b"])
}

fn replica_with<'a>(workers: impl IntoIterator<Item = &'a str>) -> NodeStateMachine {
    let node = Arc::new(Node::new(&Config::defaults(), Metrics::new()));
    for (at, worker) in (1..).zip(workers) {
        let raw = RawWorker {
            worker_id: worker.into(),
            model: "m".into(),
            ..RawWorker::default()
        };
        let definition = Box::new(raw.check(GapPolicy::Purge).unwrap());
        node.apply_change(
            WorkerChange::Register {
                definition,
                origin: WorkerOrigin::Registered,
                if_different: IfDifferent::Refuse,
            },
            AppliedEntry::at(at),
        );
        node.publish(batch(worker, 0, &PROMPT)).unwrap();
    }
    NodeStateMachine::new(node, 1, SnapshotContent::Full)
}

/// Returns the matched tokens and the trust state of each worker, ordered by id.
fn matches(node: &Node, tokens: &[u32]) -> Vec<(usize, TrustState)> {
    let mut found = node
        .find(&Query::tokens("m", tokens), FindOptions::default())
        .unwrap()
        .workers;
    found.sort_by_key(|it| it.matched.worker.id.clone());
    found
        .iter()
        .map(|it| (it.matched.matched_tokens, it.trust.state))
        .collect()
}

fn metrics(node: &Node) -> String {
    node.metrics().render(&node.stats(), &[], &[], None, &[])
}

/// Applies an entry in which `a` extends the prompt and then stores another one, with a panic at
/// this access to the index. Returns `None` if there are fewer accesses.
fn replica_after_panic(access: u64) -> Option<NodeStateMachine> {
    let replica = replica();
    let command = |batch| {
        ShardCommand::Index(Command::Events(
            PushedBatch::hash(batch, &replica.node).unwrap(),
        ))
    };
    let failing = command(batch("a", 1, &[1, 2, 3, 4, 5]));
    let next = command(batch("a", 2, &[7, 8]));
    inject_panics(access, 0);
    replica
        .apply(
            SHARD,
            LogPosition { term: 1, index: 3 },
            entry(vec![failing]),
        )
        .unwrap();
    inject_panics(0, 0);
    replica
        .apply(SHARD, LogPosition { term: 1, index: 4 }, entry(vec![next]))
        .unwrap();
    metrics(&replica.node)
        .contains("kvindex_index_panics_total 1")
        .then_some(replica)
}

/// A replica that replays its log after a restart makes the same calls as a running one.
#[test]
fn replicas_are_equal_after_a_panic_at_any_point_of_an_entry() {
    let replicas: Vec<NodeStateMachine> = (1..).map_while(replica_after_panic).collect();
    assert!(replicas.len() > 10, "{}", replicas.len());
    let restored = replica();
    restored
        .import(
            SHARD,
            &StreamRange::default(),
            &replicas[0].export(SHARD, None, usize::MAX).bytes,
        )
        .unwrap();
    for replica in &replicas {
        assert_eq!(
            matches(&replica.node, &PROMPT),
            [(0, TrustState::Partial), (3, TrustState::Live)]
        );
        assert_eq!(
            matches(&replica.node, &[7, 8])[0],
            (2, TrustState::Partial),
            "later batches count"
        );
        assert_eq!(replica.node.digest(), restored.node.digest());
        replica.node.index().internal().check_invariants().unwrap();
    }
}

#[test]
fn node_reports_the_lost_blocks_and_accepts_the_next_batch() {
    let node = replica().node;
    let mut watcher = node.watch();
    inject_panics(1, 0);
    assert_eq!(
        node.publish(batch("a", 1, &[4])).unwrap().applied,
        BatchSeq(1)
    );
    let event = watcher.next().now_or_never().unwrap().unwrap().unwrap();
    assert_eq!(
        (event.kind, event.worker.as_str(), event.count),
        (FeedKind::Cleared, "a", 3)
    );
    assert!(metrics(&node).contains("kvindex_index_effects_total{effect=\"dropped\"} 3"));
    node.publish(batch("a", 2, &[1])).unwrap();
    assert_eq!(
        matches(&node, &PROMPT),
        [(1, TrustState::Partial), (3, TrustState::Live)]
    );
}

#[test]
fn second_panic_while_blocks_are_copied_costs_all_blocks_but_no_worker() {
    let all_lost = |period: u64| {
        let replica = replica();
        let node = Arc::clone(&replica.node);
        inject_panics(1, period);
        let command =
            ShardCommand::Index(Command::Events(batch("a", 1, &[4]).hash(&node).unwrap()));
        let at = LogPosition { term: 1, index: 3 };
        replica.apply(SHARD, at, entry(vec![command])).unwrap();
        inject_panics(0, 0);
        node.index().internal().check_invariants().unwrap();
        (node.entry_count() == 0).then_some(node)
    };
    // The first two accesses of the recovery count the workers' entries. A panic there aborts the
    // process.
    let nodes: Vec<Arc<Node>> = (3..).map_while(all_lost).collect();
    assert!(nodes.len() >= 5, "{}", nodes.len());
    for node in nodes {
        assert_eq!(matches(&node, &PROMPT), [(0, TrustState::Partial); 2]);
        node.publish(batch("b", 1, &PROMPT)).unwrap();
        assert_eq!(matches(&node, &PROMPT)[1], (3, TrustState::Partial));
    }
}

#[test]
fn checkpoint_shows_a_difference_in_blocks_or_in_the_registry() {
    let [original, equal, other_blocks, drained] = [(); 4].map(|()| replica());
    other_blocks.node.publish(batch("a", 1, &[9])).unwrap();
    let drain = WorkerChange::Drain {
        worker: WorkerId::new("a").unwrap(),
        drained: true,
    };
    drained.node.apply_change(drain, AppliedEntry::at(3));
    let digest = |replica: &NodeStateMachine| {
        let nobody = WorkerId::new("nobody").unwrap();
        let change = ShardCommand::Index(Command::Unregister { worker: nobody });
        let command = ShardCommand::Host(HostCommand::Checkpoint.to_bytes());
        let at = LogPosition { term: 1, index: 4 };
        replica
            .apply(SHARD, at, entry(vec![change, command]))
            .unwrap();
        let checkpoints = replica.checkpoints(SHARD).unwrap().borrow();
        assert!(
            !checkpoints.has_new_changes(),
            "an idle shard needs no more"
        );
        checkpoints.digest_at(4).unwrap()
    };
    let expected = digest(&original);
    let is_equal = [&equal, &other_blocks, &drained].map(|replica| digest(replica) == expected);
    assert_eq!(is_equal, [true, false, false]);

    equal.imported(SHARD, LogPosition { term: 1, index: 9 });
    assert_eq!(equal.checkpoints(SHARD).unwrap().borrow().latest(), None);
}

#[test]
fn snapshot_of_a_newer_version_is_refused_with_the_remedy() {
    let piece = Bytes::from_static(b"{\"version\": 9, \"workers\": \"another format\"}\n");
    let error = replica()
        .import(SHARD, &StreamRange::default(), &piece)
        .unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("this node is too old: its cluster has version 9"),
        "{error}"
    );
}

/// Returns the number of accesses to runs and owners for importing a snapshot with one piece for
/// each worker.
fn import_work(workers: u32) -> u64 {
    let names: Vec<String> = (0..workers).map(|number| format!("w{number}")).collect();
    let source = replica_with(names.iter().map(String::as_str));
    let target = replica_with([]);
    for (token, name) in (100..).zip(&names) {
        source.node.publish(batch(name, 1, &[token])).unwrap();
    }
    let next = |piece: &Piece| Some(source.export(SHARD, Some(piece.last.as_ref()?), 1));
    let pieces: Vec<Piece> =
        std::iter::successors(Some(source.export(SHARD, None, 1)), next).collect();
    pieces
        .iter()
        .for_each(|piece| target.prepare_import(&piece.bytes));
    let before = visits::total();
    let mut range = StreamRange::default();
    for piece in pieces {
        range = StreamRange {
            after: range.last,
            last: piece.last,
        };
        target.import(SHARD, &range, &piece.bytes).unwrap();
    }
    let work = visits::total() - before;
    assert_eq!(target.node.digest(), source.node.digest());
    work
}

#[test]
fn work_of_an_import_is_linear_in_its_pieces() {
    let small = import_work(50);
    let large = import_work(500);
    assert!(small > 0 && large <= 11 * small, "{small}, {large}");
}
