//! The server's parts of log entries, messages and snapshots. A node must read those of the release
//! before it.

use std::collections::BTreeMap;

use kvindex_core::command::{Batch, GapPolicy, StreamEvents};
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::internal::replication::{
    Entry, LogPosition, ShardCommand, StateMachine, Versions,
};
use kvindex_core::internal::{StreamRange, Version};
use kvindex_core::replication::NodeAddress;
use kvindex_core::{
    BatchSeq, BlockStored, DpRank, EngineBlockHash, EventBatch, KvEvent, StreamHasher, StreamId,
};
use serde_json::json;

use super::peers::messages::{self, BootstrapPlan, Handshake};
use super::*;
use crate::config::Config;
use crate::exchange::{ExchangeReply, ExchangeRequest};
use crate::golden::{self, check_messages, check_messages_beside, shaped_like};
use crate::node::{IfDifferent, Metrics, StreamLimitError, WorkerChange, WorkerOrigin};
use kvindex_core::WorkerId;
use kvindex_engines::workers::{
    EngineField, RankRouting, RawWorker, TransferFacts, WorkerDefinition,
};
use std::time::Duration;

/// Returns a definition with all optional fields.
fn definition() -> WorkerDefinition {
    let raw = json!({
        "worker_id": "vllm-0", "model": "m", "tenant": "t", "engine": "vllm", "engine_version": "0.35.0",
        "address": "https://a:8000", "pod": {"namespace": "n", "name": "p", "uid": "u"}, "service": "s",
        "role": "prefill", "pd_group": "g", "labels": {"zone": "z"}, "copies": "set", "cleared": "all_tiers",
        "endpoint": "tcp://a:5557", "replay_endpoint": "tcp://a:5558", "topic": "kv", "offload_chunk": 32,
        "groups": [{"kind": "sliding_window", "block_size": 16, "sliding_window": 64}],
        "hidden_identity": "unused", "hash_profile": {"algorithm": "sha256", "none_hash": "ab".repeat(32)},
    });
    WorkerDefinition {
        base_names: vec!["m".into()],
        from_engine: [EngineField::Role].into(),
        by_tenant: true,
        pod_unready: true,
        rank_routing: RankRouting::PortPerRank,
        transfer: TransferFacts {
            stated: Some(Box::default()),
            reported: Some(Box::default()),
            from_pod: Some(Box::default()),
        },
        ..serde_json::from_value::<RawWorker>(raw)
            .unwrap()
            .check(GapPolicy::KeepAsSuspect)
            .unwrap()
    }
}

/// Returns one change of each kind. The worker is registered and drained after them.
fn worker_changes() -> Vec<WorkerChange> {
    let definition = Box::new(definition());
    let worker = definition.spec.id.clone();
    let stored = KvEvent::BlockStored(BlockStored::new(vec![EngineBlockHash(9)], vec![7; 16], 16));
    let changes = StreamHasher::new(definition.spec.profile()).hash(&EventBatch::new(vec![stored]));
    let events = Box::new(
        StreamEvents::new(
            StreamId {
                worker: worker.clone(),
                dp_rank: DpRank(1),
            },
            Generation(1),
            [Batch::new(BatchSeq(0), changes)].into(),
        )
        .with_at_ms(5)
        .with_payload_digest(Some(6))
        .with_registration(Registration(1)),
    );
    vec![
        WorkerChange::Unregister {
            worker: worker.clone(),
        },
        WorkerChange::Update {
            before: definition.clone(),
            after: definition.clone(),
        },
        WorkerChange::Clear {
            worker: worker.clone(),
            at_ms: 5,
        },
        WorkerChange::Register {
            definition,
            origin: WorkerOrigin::Registered,
            if_different: IfDifferent::Replace,
        },
        WorkerChange::Publish { events },
        WorkerChange::Drain {
            worker,
            drained: true,
        },
    ]
}

fn address() -> NodeAddress {
    NodeAddress {
        peer: "a:9591".into(),
        public: "a:9590".into(),
    }
}

const CLUSTER: ClusterId = ClusterId(0x1234);
const VERSIONS: Versions = Versions {
    oldest: Version(1),
    newest: Version(2),
};

fn worker() -> WorkerId {
    WorkerId::new("W").unwrap()
}

fn stream() -> StreamId {
    StreamId {
        worker: worker(),
        dp_rank: DpRank(1),
    }
}

fn handshake() -> Handshake {
    Handshake {
        member: Some((CLUSTER, NodeId(2))),
        address: address(),
        run: 5,
        shards: 8,
        size: 3,
        led: true,
        versions: VERSIONS,
        cluster_version: Some(Version(1)),
    }
}

fn founders() -> BTreeMap<NodeId, KnownNode> {
    let known = KnownNode {
        address: address(),
        nonce: 5,
        voter: true,
    };
    [(NodeId(1), known)].into()
}

/// Log entries have these bytes, so they must not change at all.
#[test]
fn host_commands_version_1() {
    let directory_changes = [
        DirectoryChange::Join {
            address: address(),
            nonce: 7,
            size: 3,
            versions: VERSIONS,
        },
        DirectoryChange::Command {
            command: MemberCommand::Promote(NodeId(2)),
            revision: 5,
        },
        DirectoryChange::Move {
            node: NodeId(2),
            address: address(),
        },
        DirectoryChange::Found {
            nodes: founders(),
            version: Version(1),
        },
        DirectoryChange::Upgrade {
            version: Version(2),
            nodes: vec![NodeId(1)],
        },
    ];
    let mut commands = vec![HostCommand::Checkpoint];
    commands.extend(directory_changes.map(HostCommand::Directory));
    commands.extend(worker_changes().into_iter().map(HostCommand::Worker));
    let mut all = Vec::new();
    for command in commands {
        let bytes = command.to_bytes();
        assert_eq!(HostCommand::from_bytes(&bytes), Ok(command));
        all.extend_from_slice(&bytes);
    }
    assert_golden("host-commands-v1.bin", &all);
}

#[test]
fn node_requests_version_1() {
    let plan = BootstrapPlan {
        cluster: CLUSTER,
        shards: 8,
        nodes: founders(),
    };
    let join = NodeRequest::Join {
        address: address(),
        nonce: 7,
        versions: VERSIONS,
    };
    let requests = [
        NodeRequest::Hello(handshake()),
        NodeRequest::Found(plan),
        join,
    ];
    check_messages("node-requests-v1.bin", &requests);
}

#[test]
fn member_requests_version_1() {
    let shard = ShardId(1);
    let claim = json!({
        "worker": "W", "tenant": "T", "cost": {"streams": 2, "descriptors": 8}, "max_descriptors": 1024,
        "max_tenant_streams": 16,
    });
    let requests = [
        MemberRequest::Change {
            shard,
            command: HostCommand::Checkpoint.to_bytes(),
        },
        MemberRequest::TransferLeadership {
            shard,
            to: NodeId(2),
        },
        MemberRequest::Candidacies {
            shards: [(shard, [stream()].into())].into(),
        },
        MemberRequest::Evict(messages::EvictionRequest {
            node: NodeId(2),
            shard,
            limit: kvindex_core::internal::ShardLimit {
                index_entries: 1 << 30,
                tenants: [("T".to_owned(), 1 << 20)].into(),
            },
        }),
        MemberRequest::Digest { shard, index: 3 },
        MemberRequest::DiskFault,
        MemberRequest::CanVote(NodeId(2)),
        MemberRequest::Progress(MemberCommand::Remove(NodeId(2))),
        MemberRequest::ClaimStreams(shaped_like(&claim)),
        MemberRequest::ReleaseStreams { ticket: 4 },
    ];
    check_messages_beside::<ExchangeRequest, _>("member-requests-v1.bin", &requests);
}

#[test]
fn node_responses_version_1() {
    let connected = json!({"age": Duration::from_secs(3), "last_batch": (7, Duration::ZERO), "is_overdue": true});
    let candidacy = messages::Candidacy {
        obstacle: Some("why".into()),
        has_yielded: true,
        applied: Some(9),
        streams: [(stream(), shaped_like(&connected))].into(),
    };
    let too_many_streams = StreamLimitError::Tenant {
        tenant: "T".into(),
        streams: 17,
        limit: 16,
    };
    let responses = [
        NodeResponse::Hello(handshake()),
        NodeResponse::Founding,
        NodeResponse::Joined {
            cluster: CLUSTER,
            node: NodeId(2),
            shards: 8,
        },
        NodeResponse::Changed(Bytes::from_static(b"answer")),
        NodeResponse::Done,
        NodeResponse::NotLeader(Some(NodeId(3))),
        NodeResponse::Unsure("why".into()),
        NodeResponse::Refused("why".into()),
        NodeResponse::Removed,
        NodeResponse::Digest {
            from: NodeId(2),
            digest: Some(5),
        },
        NodeResponse::Progress(messages::CommandProgress::Pending("why".into())),
        NodeResponse::Candidacies([(ShardId(1), candidacy)].into()),
        NodeResponse::DiskFault("why".into()),
        NodeResponse::StreamsClaimed(Ok(4)),
        NodeResponse::StreamsClaimed(Err(too_many_streams)),
    ];
    check_messages_beside::<ExchangeReply, _>("node-responses-v1.bin", &responses);
}

fn assert_golden(name: &str, bytes: &[u8]) {
    assert!(
        golden::file(name, bytes) == bytes,
        "the format of {name} has changed"
    );
}

/// The index's part of a piece has its golden file in the core.
#[test]
fn snapshot_header_version_1() {
    let nodes = [(); 2].map(|()| Arc::new(Node::new(&Config::defaults(), Metrics::new())));
    let [written, restored] = nodes
        .clone()
        .map(|node| NodeStateMachine::new(node, 1, SnapshotContent::Full));
    let shard = ShardId(0);
    let version = Version(1);
    let found = HostCommand::Directory(DirectoryChange::Found {
        nodes: founders(),
        version,
    });
    let commands = worker_changes()
        .into_iter()
        .map(HostCommand::Worker)
        .chain([found]);
    let commands = commands
        .map(|command| ShardCommand::Host(command.to_bytes()))
        .collect();
    written
        .apply(
            shard,
            LogPosition { term: 1, index: 1 },
            Entry { version, commands },
        )
        .unwrap();

    let piece = written.export(shard, None, usize::MAX).bytes;
    assert_golden(
        "snapshot-header-v1.json",
        piece.split_inclusive(|byte| *byte == b'\n').next().unwrap(),
    );
    restored
        .import(shard, &StreamRange::default(), &piece)
        .unwrap();
    assert_eq!(restored.directory(), written.directory());
    assert_eq!(nodes[1].registered_workers(), nodes[0].registered_workers());
    assert_eq!(nodes[1].digest(), nodes[0].digest());
}
