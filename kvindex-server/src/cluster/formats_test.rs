//! The server's parts of log entries, messages and snapshots. A node must read those of the release before it.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use kvindex_core::command::{Batch, GapPolicy, StreamEvents};
use kvindex_core::hash::BlockHasher;
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::internal::replication::{ReceivedRequest, Versions};
use kvindex_core::replication::{
    Entry, LogPosition, NodeAddress, NodeIdentity, ShardCommand, StateMachine, StreamRange, Version,
};
use kvindex_core::{BatchSeq, BlockStored, DpRank, EngineBlockHash, EventBatch, KvEvent, StreamId};
use serde_json::json;

use super::messages::{BootstrapPlan, Greeting};
use super::*;
use crate::config::Config;
use crate::node::{IfDifferent, Metrics, WorkerChange, WorkerOrigin};
use kvindex_engines::workers::{EngineField, RankRouting, RawWorker, WorkerDefinition};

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
    let changes = EventBatch::new(vec![stored])
        .hash_tokens(&definition.spec.profile(), &mut BlockHasher::new());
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

const RECEIVER: NodeIdentity = NodeIdentity {
    cluster: ClusterId(0x1234),
    node: NodeId(2),
    shards: 8,
};

/// Encodes a request, and checks that its receiver decodes the same.
fn encoded<T>(envelope: Envelope, request: &T) -> Bytes
where
    T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let bytes = envelope.encode_request(request);
    let received = ReceivedRequest::parse(&bytes).unwrap();
    assert_eq!(received.envelope(), envelope);
    assert_eq!(received.body_for::<T>(Some(RECEIVER)).unwrap(), *request);
    bytes
}

fn requests() -> Vec<Bytes> {
    let cluster = RECEIVER.cluster;
    let versions = Versions {
        oldest: Version(1),
        newest: Version(2),
    };
    let greeting = Greeting {
        member: Some((cluster, NodeId(2))),
        address: address(),
        run: 5,
        shards: 8,
        size: 3,
        led: true,
        versions,
        cluster_version: Some(Version(1)),
    };
    let known = KnownNode {
        address: address(),
        nonce: 5,
        voter: true,
    };
    let nodes = BTreeMap::from([(NodeId(1), known)]);
    let any_node = |request: NodeRequest| encoded(Envelope::AnyNode, &request);
    let member = |request: MemberRequest| encoded(Envelope::Member(cluster), &request);
    let change = |command| {
        member(MemberRequest::Change {
            shard: ShardId(1),
            command,
        })
    };
    let mut requests = vec![
        any_node(NodeRequest::Hello(greeting)),
        any_node(NodeRequest::Found(BootstrapPlan {
            cluster,
            shards: 8,
            nodes: nodes.clone(),
        })),
        any_node(NodeRequest::Join {
            address: address(),
            nonce: 7,
            versions,
        }),
        change(HostCommand::Checkpoint),
        change(HostCommand::Directory(DirectoryChange::Admit {
            address: address(),
            nonce: 7,
            size: 3,
            versions,
        })),
        change(HostCommand::Directory(DirectoryChange::Command {
            command: super::MemberCommand::Promote(NodeId(2)),
            revision: 5,
        })),
        change(HostCommand::Directory(DirectoryChange::Move {
            node: NodeId(2),
            address: address(),
        })),
        change(HostCommand::Directory(DirectoryChange::Found {
            nodes,
            version: Version(1),
        })),
        change(HostCommand::Directory(DirectoryChange::Upgrade {
            version: Version(2),
            nodes: vec![NodeId(1)],
        })),
        member(MemberRequest::Digest {
            shard: ShardId(1),
            index: 3,
        }),
        member(MemberRequest::CanVote(NodeId(2))),
        member(MemberRequest::Progress(super::MemberCommand::Remove(
            NodeId(2),
        ))),
        member(MemberRequest::HandOver {
            shard: ShardId(1),
            to: NodeId(2),
        }),
        member(MemberRequest::Candidacies {
            shards: [(ShardId(1), [].into())].into(),
        }),
        member(MemberRequest::Evict(eviction::EvictionRequest {
            node: NodeId(2),
            shard: ShardId(1),
            limit: kvindex_core::internal::ShardLimit {
                index_entries: 1 << 30,
                tenants: [("t".to_owned(), 1 << 20)].into(),
            },
        })),
    ];
    requests.extend(
        worker_changes()
            .into_iter()
            .map(HostCommand::Worker)
            .map(change),
    );
    requests
}

/// Set `KVINDEX_WRITE_GOLDEN=1` to write the file of a new version.
fn assert_golden(name: &str, bytes: &[u8]) {
    let path = format!("{}/tests/golden/{name}", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("KVINDEX_WRITE_GOLDEN").is_some() {
        std::fs::write(&path, bytes).unwrap();
    }
    assert!(
        std::fs::read(path).unwrap() == bytes,
        "the format of {name} has changed"
    );
}

/// Log entries contain host commands in the same form.
#[test]
fn node_messages_version_1() {
    let mut all = Vec::new();
    for bytes in requests() {
        all.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
        all.extend_from_slice(&bytes);
    }
    assert_golden("node-messages-v1.bin", &all);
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
    let founders = [(
        NodeId(1),
        KnownNode {
            address: address(),
            nonce: 5,
            voter: true,
        },
    )]
    .into();
    let found = HostCommand::Directory(DirectoryChange::Found {
        nodes: founders,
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
