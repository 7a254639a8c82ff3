//! Golden files of the messages between nodes, of a shard's snapshot and of the log's files. For a
//! new version, set `KVINDEX_WRITE_GOLDEN=1` to write new files, and keep the old ones.

use bytes::{BufMut, Bytes, BytesMut};
use openraft::{EntryPayload, Membership};
use std::collections::{BTreeMap, BTreeSet};

use super::cluster_id::ClusterId;
use super::ids::{NodeAddress, NodeId, NodeIdentity, ShardId};
use super::log_store::{LogBackend, LogChange, SegmentBackend, StateField};
use super::protocol::envelope::{
    Envelope, ReceivedRequest, Refusal, ShardSender, decode_response, encode_response,
};
use super::protocol::wire::{Request, Response};
use super::raft::{EncodedCommands, LogEntry, LogId, SnapshotMeta, StoredMembership, Vote};
use super::snapshot::format::{Frame, Reader, Writer, verify};
use super::snapshot::{MemorySnapshotStore, SnapshotStore};

const RECEIVER: NodeIdentity = NodeIdentity {
    cluster: ClusterId(0x1234),
    node: NodeId(2),
    shards: 8,
};

const ENVELOPE: Envelope = Envelope::Shard {
    sender: ShardSender {
        cluster: RECEIVER.cluster,
        from: NodeId(1),
        shard: ShardId(3),
    },
    to: RECEIVER.node,
};

fn receive(bytes: &[u8]) -> Result<Request, Refusal> {
    ReceivedRequest::parse(bytes)?.body_for(Some(RECEIVER))
}

fn golden(name: &str, bytes: &[u8]) {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name);
    if std::env::var_os("KVINDEX_WRITE_GOLDEN").is_some() {
        std::fs::write(&path, bytes).unwrap();
    }
    let kept = std::fs::read(&path).unwrap();
    assert!(
        kept == bytes,
        "{name} changed: {} bytes kept, {} now",
        kept.len(),
        bytes.len()
    );
}

fn at(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

fn members() -> Membership<NodeId, NodeAddress> {
    let address = |n: u64| NodeAddress {
        peer: format!("node-{n}:9591"),
        public: format!("node-{n}:9590"),
    };
    let nodes: BTreeMap<NodeId, NodeAddress> = (1..=3).map(|n| (NodeId(n), address(n))).collect();
    let voters = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect::<BTreeSet<_>>();
    Membership::new(vec![voters(&[1, 2]), voters(&[1, 2, 3])], nodes).unwrap()
}

fn requests() -> Vec<Request> {
    let vote = Vote::new_committed(7, NodeId(2));
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(EncodedCommands(Bytes::from_static(b"commands"))),
        EntryPayload::Membership(members()),
    ];
    let entries = (10..).zip(payloads).map(|(index, payload)| {
        LogEntry {
            log_id: at(7, index),
            payload,
        }
        .into()
    });
    let last = Some(at(7, 9).into());
    vec![
        Request::Append {
            vote: (&vote).into(),
            previous: last,
            entries: entries.collect(),
            commit: None,
            has_quorum: true,
        },
        Request::Vote {
            vote: (&Vote::new(8, NodeId(3))).into(),
            last,
            transfer: Some((&Vote::new_committed(7, NodeId(1))).into()),
            trial: true,
        },
        Request::Transfer {
            vote: (&vote).into(),
            to: NodeId(3),
            last,
        },
        Request::Snapshot {
            vote: (&vote).into(),
            transfer: 1,
            offset: 4,
            total: 9,
            part: Bytes::from_static(b"parts"),
        },
        Request::ReadPosition { lease: true },
        Request::LogLoss {
            had: at(7, 9).into(),
        },
        Request::Copy {
            min_index: 9,
            offset: 4,
        },
    ]
}

fn responses() -> Vec<Response> {
    let vote = Vote::new(8, NodeId(3));
    let last = Some(at(7, 9).into());
    vec![
        Response::AppendedUpTo(last),
        Response::Conflict,
        Response::HigherVote((&vote).into()),
        Response::Vote {
            vote: (&vote).into(),
            granted: true,
            last,
        },
        Response::Transferring,
        Response::SnapshotTaken(Some((&vote).into())),
        Response::SnapshotLost,
        Response::ReadPosition(at(7, 9).into()),
        Response::NotLeader(Some(NodeId(2))),
        Response::Failed("why".into()),
        Response::Noted,
        Response::CopyPending,
        Response::CopyPart {
            index: 9,
            total: 9,
            part: Bytes::from_static(b"parts"),
        },
    ]
}

/// All messages in one file, each after its length.
#[test]
fn peer_messages_version_1() {
    let mut all = BytesMut::new();
    let mut keep = |message: Bytes| {
        all.put_u32_le(u32::try_from(message.len()).unwrap());
        all.put_slice(&message);
        message
    };
    for request in requests() {
        let bytes = keep(ENVELOPE.encode_request(&request));
        assert_eq!(ReceivedRequest::parse(&bytes).unwrap().envelope(), ENVELOPE);
        assert_eq!(receive(&bytes).unwrap(), request);
    }
    for response in responses() {
        let bytes = keep(encode_response(&response));
        assert_eq!(decode_response::<Response>(&bytes).unwrap(), response);
    }
    keep(Refusal::NotJoined.to_response());
    golden("peer-messages-v1.bin", &all);
}

#[test]
fn truncated_messages_are_refused_and_changed_ones_never_panic() {
    for request in requests() {
        let bytes = ENVELOPE.encode_request(&request);
        for end in 0..bytes.len() {
            assert!(receive(&bytes[..end]).is_err(), "{request:?} to {end}");
        }
        for place in 0..bytes.len() {
            let mut flipped = bytes.to_vec();
            flipped[place] ^= 0x41;
            // Must not panic. The transport is responsible for integrity.
            let _ = receive(&flipped);
        }
    }
}

fn frames() -> [Frame; 2] {
    let first = Frame {
        entries: Vec::new(),
        applied: Some(at(7, 8).into()),
        membership: (&StoredMembership::new(Some(at(2, 1)), members())).into(),
        last: Some(crate::StreamId {
            worker: crate::WorkerId::new("a").unwrap(),
            dp_rank: crate::DpRank(3),
        }),
        piece: Bytes::from_static(b"first piece"),
    };
    let entries = vec![(at(7, 9).into(), Bytes::from_static(b"entry"))];
    let last = Frame {
        entries,
        applied: Some(at(7, 9).into()),
        last: None,
        piece: vec![0; 300].into(),
        ..first.clone()
    };
    [first, last]
}

async fn snapshot() -> Bytes {
    let file = MemorySnapshotStore::default()
        .create(ShardId(3))
        .await
        .unwrap();
    let mut writer = Writer::start(ShardId(3), &*file).await.unwrap();
    for frame in frames() {
        writer.write(&frame).await.unwrap();
    }
    let mut reader = Reader::start(ShardId(3), &*file).await.unwrap();
    for frame in frames() {
        assert_eq!(
            Frame::decode(&reader.next_block().await.unwrap()).unwrap(),
            frame
        );
    }
    file.read(0, file.size() as usize).await.unwrap()
}

async fn verified(bytes: &[u8], shard: u16) -> Result<SnapshotMeta, String> {
    let file = MemorySnapshotStore::default()
        .create(ShardId(shard))
        .await
        .unwrap();
    file.append(Bytes::copy_from_slice(bytes)).await.unwrap();
    verify(ShardId(shard), &*file)
        .await
        .map_err(|error| error.to_string())
}

#[tokio::test]
async fn shard_snapshot_version_1() {
    let bytes = snapshot().await;
    golden("shard-snapshot-v1.bin", &bytes);
    assert_eq!(verified(&bytes, 3).await, Ok(frames()[1].meta()));
}

#[tokio::test]
async fn damaged_foreign_and_newer_snapshots_are_refused() {
    let bytes = snapshot().await;
    for place in 0..bytes.len() {
        let mut flipped = bytes.to_vec();
        flipped[place] ^= 1;
        let error = verified(&flipped, 3).await.unwrap_err();
        assert!(
            error.starts_with("damaged") || error == "not a snapshot of a shard",
            "changed byte {place}: {error}"
        );
        assert!(
            verified(&bytes[..place], 3).await.is_err(),
            "truncation at {place} was accepted"
        );
    }
    assert_eq!(
        verified(b"something else, as long as a header", 3)
            .await
            .unwrap_err(),
        "not a snapshot of a shard"
    );
    assert_eq!(
        verified(&bytes, 4).await.unwrap_err(),
        "it belongs to shard 3"
    );
    let newer = super::snapshot::format::encode_header(9, ShardId(3));
    let error = verified(&newer, 3).await.unwrap_err();
    assert!(
        error.contains("has format version 9, this program reads up to 1: upgrade this node first")
    );
}

/// Commits each kind of change, and closes the log.
async fn write_log(log: impl LogBackend) {
    let shard = ShardId(258);
    let append = |index: u64| LogChange::Append {
        shard,
        index,
        record: format!("entry {index}").into(),
    };
    let set = |field: StateField| LogChange::SetField {
        shard,
        field,
        record: format!("{field:?}").into(),
    };
    let remove = LogChange::Remove {
        shard,
        first: 1,
        last: 2,
    };
    let first = vec![set(StateField::Vote), append(1), append(2), append(3)];
    let second = vec![remove, set(StateField::Committed), set(StateField::Purged)];
    for changes in [first, second] {
        log.commit(changes).await.unwrap();
    }
}

#[tokio::test]
async fn segment_log_version_1() {
    let folder = kvindex_testkit::temp_dir();
    write_log(SegmentBackend::open(folder.path()).unwrap()).await;
    for (file, name) in [
        ("log-store", "log-marker-v1.txt"),
        ("commits", "commit-counter-v1.bin"),
        ("segments/00000000000000000001.segment", "segment-v1.bin"),
    ] {
        golden(name, &std::fs::read(folder.path().join(file)).unwrap());
    }
}

/// sled's own files differ from run to run, so this compares its keys and values.
#[cfg(feature = "sled")]
#[tokio::test]
async fn sled_log_version_1() {
    let folder = kvindex_testkit::temp_dir();
    write_log(super::log_store::SledBackend::open(folder.path()).unwrap()).await;
    let open = || sled::open(folder.path().join("sled"));
    let database = kvindex_testkit::wait::until_blocking("sled has released its lock", open);
    let line = |pair: sled::Result<(sled::IVec, sled::IVec)>| {
        let (key, value) = pair.unwrap();
        format!("{} = {}\n", key.escape_ascii(), value.escape_ascii())
    };
    let lines: String = database.iter().map(line).collect();
    golden("sled-keys-v1.txt", lines.as_bytes());
}
