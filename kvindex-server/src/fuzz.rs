//! Fuzz entry points: each function parses untrusted bytes as far as possible without a node. It
//! returns true if the input was valid, so that a run can check that some inputs were.

use kvindex_core::command::{Change, GapPolicy};
use kvindex_core::engine::{EngineProfile, GroupKind};
use kvindex_core::internal::replication;
use kvindex_core::internal::replication::ShardCommand;
use kvindex_core::limits::IndexLimits;
use kvindex_core::{Command, KvEvent, KvIndex, StreamHasher};
use kvindex_proto::v1;
use prost::Message;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::sync::LazyLock;
use xxhash_rust::xxh3::xxh3_64;

use crate::access::{Caller, check_access};
use crate::api::{ValidatedQuery, parse_json, publication, raw_worker, walk_message};
use crate::compat::{QueryBy, WireFormat, parse_prompt};
use crate::config::{ApiLimits, Config, Setting};
use kvindex_ingest::decode::decode;
use kvindex_ingest::internal::count_changed_blocks;

/// Limits of a small node: larger inputs must be refused, not buffered. Created once, because a run
/// has millions of inputs.
static LIMITS: LazyLock<ApiLimits> = LazyLock::new(|| ApiLimits {
    prompt_tokens: 1 << 16,
    batch: 16,
    candidates: 16,
    ..Config::defaults().limits
});

/// Decodes an event batch of an engine, and hashes its blocks.
///
/// # Panics
/// Panics if the output is larger than the input.
#[must_use]
pub fn event_batch(payload: &[u8]) -> bool {
    let Ok(decoded) = decode(payload) else {
        return false;
    };
    assert!(count_changed_blocks(&decoded.batch) <= payload.len());
    let mut hasher = StreamHasher::new(EngineProfile::default());
    let changes = hasher.hash(&decoded.batch);
    // A clear becomes one change for each of two tiers. If the decoder skipped any events, the
    // hasher adds a single `Change::Unreadable` for all of them.
    let unreadable = usize::from(decoded.skipped.total() > 0);
    let events = &decoded.batch.events;
    let clears = events
        .iter()
        .filter(|event| matches!(event, KvEvent::AllBlocksCleared));
    let joined_removals = events.windows(2).filter(|pair| {
        matches!(pair, [KvEvent::BlockRemoved(one), KvEvent::BlockRemoved(next)]
            if one.tier == next.tier && one.group == next.group)
    });
    let most = events.len() + clears.count() - joined_removals.count() + unreadable;
    // The hasher may drop a partial full-attention block, but only in a stream with several groups.
    let is_hybrid = hasher.device_groups().len() > 1;
    let may_be_dropped = |event: &&KvEvent| {
        is_hybrid
            && matches!(event, KvEvent::BlockStored(stored) if stored.kind == Some(GroupKind::Full))
    };
    let droppable = events.iter().filter(may_be_dropped).count();
    // It may also announce each group of such a stream.
    let announced = if is_hybrid {
        hasher.device_groups().len()
    } else {
        0
    };
    assert!((most - droppable..=most + announced).contains(&changes.len()));
    assert_eq!(changes.last() == Some(&Change::Unreadable), unreadable == 1);
    true
}

/// Decodes an entry of a cluster's log. Encoding and decoding the result again must not change it.
///
/// # Panics
/// Panics if the result changes, or if it is larger than the input justifies.
#[must_use]
pub fn log_entry(entry: &[u8]) -> bool {
    let Ok(decoded) = replication::decode(entry) else {
        return false;
    };
    assert!(
        count_hashes(&decoded.commands) <= entry.len(),
        "more hashes than the bytes justify"
    );
    let again = replication::encode(decoded.version, &decoded.commands)
        .expect("decoded commands can be encoded");
    // No program writes such a command, but a damaged entry can have one.
    let is_too_new = |command: &ShardCommand| matches!(command, ShardCommand::Index(command) if decoded.version.restrict(command).is_some());
    if !decoded.commands.iter().any(is_too_new) {
        assert_eq!(replication::decode(&again).as_ref(), Ok(&decoded));
    }
    true
}

fn count_hashes(commands: &[ShardCommand]) -> usize {
    let batches = commands.iter().flat_map(|command| match command {
        ShardCommand::Index(Command::Events(events)) => events.batches.as_slice(),
        ShardCommand::Index(Command::Snapshot(part)) => std::slice::from_ref(&part.batch),
        _ => &[],
    });
    let changes = batches.flat_map(|batch| &batch.changes);
    let hashes = changes.map(|change| match change {
        Change::Stored(run) => run.engine_hashes.len() + run.local_hashes.len(),
        Change::Removed { hashes, .. } => hashes.len(),
        Change::Located(located) => located.path.len(),
        Change::Cleared { .. } | Change::Unreadable => 0,
        other => panic!("the hashes of {other:?} are not counted"),
    });
    hashes.sum()
}

/// Parses an HTTP body. The first byte selects the call.
#[must_use]
pub fn http_body(input: &[u8]) -> bool {
    let Some((kind, body)) = input.split_first() else {
        return false;
    };
    parse_request(*kind, body, &JSON)
}

/// Parses a query in the format of another indexer. The first byte selects the format, and whether
/// the query is by hashes. The result must not be larger than the input, and must not change when
/// it is written and parsed again. Mooncake's and kv-conductor's formats are checked as JSON and as
/// MessagePack.
///
/// # Panics
/// Panics if the result changes, or if an invalid body is not refused as a client error.
#[must_use]
pub fn dialect_body(input: &[u8]) -> bool {
    let Some((kind, body)) = input.split_first() else {
        return false;
    };
    let wire = WIRES[usize::from(kind & 3)];
    let by = if kind & 4 == 4 {
        QueryBy::Hashes
    } else {
        QueryBy::Tokens
    };
    let prompt = match parse_prompt(wire, by, body, &LIMITS) {
        Ok(prompt) => prompt,
        Err(status) => {
            assert!(status.is_client_error(), "refused with {status}");
            return false;
        }
    };
    let items = prompt.token_ids.len() + prompt.token_ids_le.len() + prompt.sequence_hashes.len();
    assert!(items <= body.len(), "{items} of {} bytes", body.len());
    // Skip the round trip: these formats send per-block hashes, which parsing chains into sequence
    // hashes, so the original body cannot be rebuilt.
    if matches!(wire, WireFormat::Dynamo | WireFormat::KvConductorMsgPack) && by == QueryBy::Hashes
    {
        return true;
    }
    let prompt = unpack_tokens(prompt);
    // Skip the round trip for a prompt above the token limit. Parsing accepts it as packed bytes,
    // which are checked only when the query runs, but would refuse it as a list.
    if prompt.token_ids.len() > LIMITS.prompt_tokens {
        return true;
    }
    let written = dialect_json(wire, by, &prompt);
    let json = serde_json::to_vec(&written).expect("JSON can be written");
    let packed = rmp_serde::to_vec_named(&written).expect("JSON can be written as MessagePack");
    let again = match wire {
        WireFormat::Mooncake | WireFormat::MooncakeMsgPack => {
            vec![
                (WireFormat::Mooncake, json),
                (WireFormat::MooncakeMsgPack, packed),
            ]
        }
        WireFormat::KvConductor | WireFormat::KvConductorMsgPack => {
            vec![
                (WireFormat::KvConductor, json),
                (WireFormat::KvConductorMsgPack, packed),
            ]
        }
        WireFormat::Dynamo => vec![(wire, json)],
    };
    for (wire, body) in again {
        assert_eq!(
            parse_prompt(wire, by, &body, &LIMITS).as_ref(),
            Ok(&prompt),
            "{wire:?} {written}"
        );
    }
    true
}

const WIRES: [WireFormat; 4] = [
    WireFormat::KvConductorMsgPack,
    WireFormat::MooncakeMsgPack,
    WireFormat::Mooncake,
    WireFormat::Dynamo,
];

/// Returns the same prompt with its packed tokens as a list.
fn unpack_tokens(mut prompt: v1::Prompt) -> v1::Prompt {
    let words = std::mem::take(&mut prompt.token_ids_le);
    let words = words
        .chunks_exact(4)
        .filter_map(|word| Some(u32::from_le_bytes(word.try_into().ok()?)));
    prompt.token_ids.extend(words);
    prompt
}

/// Returns a prompt as a body of this format. Absent fields are left out.
fn dialect_json(wire: WireFormat, by: QueryBy, prompt: &v1::Prompt) -> Value {
    let is_dynamo = wire == WireFormat::Dynamo;
    let (model, tenant) = if is_dynamo {
        ("model_name", "routing_group")
    } else {
        ("model", "tenant_id")
    };
    let mut body = json!({(model): prompt.model, (tenant): prompt.tenant});
    if !is_dynamo {
        body["block_size"] = prompt.block_size.into();
    }
    for (name, text) in [
        ("lora_name", &prompt.lora_name),
        ("cache_salt", &prompt.cache_salt),
    ] {
        if let Some(text) = text {
            body[name] = text.as_str().into();
        }
    }
    if by == QueryBy::Hashes {
        body["seq_hashes"] = prompt.sequence_hashes.as_slice().into();
    } else {
        body["token_ids"] = prompt.token_ids.as_slice().into();
    }
    body
}

/// Parses a gRPC message. The first byte selects the call.
#[must_use]
pub fn grpc_message(input: &[u8]) -> bool {
    let Some((kind, body)) = input.split_first() else {
        return false;
    };
    let call = match kind % 5 {
        0 => "match",
        1 => "match_batch",
        2 => "explain",
        3 => "register",
        _ => "publish",
    };
    walk_message(call, body, &LIMITS) && parse_request(*kind, body, &PROTOBUF)
}

/// Parsers of one encoding, for each message.
struct Parsers {
    find: fn(&[u8]) -> Option<v1::MatchRequest>,
    batch: fn(&[u8]) -> Option<v1::MatchBatchRequest>,
    explain: fn(&[u8]) -> Option<v1::ExplainRequest>,
    register: fn(&[u8]) -> Option<v1::RegisterRequest>,
    publish: fn(&[u8]) -> Option<v1::PublishRequest>,
}

const JSON: Parsers = Parsers {
    find: json,
    batch: json,
    explain: json,
    register: json,
    publish: json,
};

const PROTOBUF: Parsers = Parsers {
    find: protobuf,
    batch: protobuf,
    explain: protobuf,
    register: protobuf,
    publish: protobuf,
};

fn json<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    parse_json(body).ok()
}

fn protobuf<T: Message + Default>(body: &[u8]) -> Option<T> {
    T::decode(body).ok()
}

fn parse_request(kind: u8, body: &[u8], parsers: &Parsers) -> bool {
    let limits = &*LIMITS;
    let caller = Caller::unrestricted();
    let is_valid = |request: &v1::MatchRequest| {
        ValidatedQuery::from_match(request, limits, &caller).is_ok_and(query_empty_index)
    };
    match kind % 5 {
        0 => (parsers.find)(body).is_some_and(|request| is_valid(&request)),
        1 => (parsers.batch)(body)
            .is_some_and(|batch| batch.requests.iter().take(limits.batch).all(is_valid)),
        2 => (parsers.explain)(body).is_some_and(|request| {
            ValidatedQuery::from_explain(&request, limits, &caller).is_ok_and(query_empty_index)
        }),
        3 => (parsers.register)(body)
            .is_some_and(|request| raw_worker(request).check(GapPolicy::default()).is_ok()),
        _ => (parsers.publish)(body).is_some_and(|request| publication(request).is_ok()),
    }
}

/// Queries an empty index.
#[allow(clippy::needless_pass_by_value)] // is_ok_and passes it by value
fn query_empty_index(validated: ValidatedQuery<'_>) -> bool {
    KvIndex::default().find(&validated.query()).is_ok()
}

/// Parses a configuration file or an access file. Printing and parsing a valid configuration must
/// not change it.
///
/// # Panics
/// Panics if the configuration changes.
#[must_use]
pub fn configuration(input: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(input) else {
        return false;
    };
    let access = check_access(text).is_ok();
    let Ok(config) = Config::from_toml(text) else {
        return access;
    };
    // Static workers are not printed.
    let printed: String = config
        .settings()
        .into_iter()
        .map(|Setting { key, value, .. }| format!("{key} = {value}\n"))
        .collect();
    match Config::from_toml(&printed) {
        Ok(again) => assert_eq!(again.settings(), config.settings(), "{printed}"),
        Err(error) => panic!("the printed configuration is not valid: {error}: {printed}"),
    }
    true
}

/// Restores a snapshot of an index, after correcting its length and checksum: otherwise these would
/// reject nearly every input before the rest is checked.
///
/// # Panics
/// Panics if storing and restoring the index changes it.
#[must_use]
pub fn snapshot(input: &[u8]) -> bool {
    const HEADER: usize = 24;
    const CHECKSUM: usize = 8;
    let mut bytes = input.to_vec();
    if let Some(body) = bytes.len().checked_sub(HEADER + CHECKSUM) {
        bytes[HEADER - 8..HEADER].copy_from_slice(&(body as u64).to_le_bytes());
        let sum = xxh3_64(&bytes[..HEADER + body]);
        bytes[HEADER + body..].copy_from_slice(&sum.to_le_bytes());
    }
    let limits = IndexLimits::default();
    let Ok(index) = KvIndex::restore(&bytes, limits) else {
        return false;
    };
    let again =
        KvIndex::restore(&index.snapshot(), limits).expect("a restored index has a valid snapshot");
    assert_eq!(again.internal().digest(), index.internal().digest());
    true
}
