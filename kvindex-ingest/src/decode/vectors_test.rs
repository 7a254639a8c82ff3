//! Payloads from 31 vLLM and 17 SGLang releases, each compared with its expected content.

use kvindex_core::engine::GroupKind;
use kvindex_core::hash::ExtraKey;
use kvindex_core::ids::Group;
use kvindex_core::{BlockRemoved, BlockStored, DpRank, EngineBlockHash, EventBatch, KvEvent, Tier};
use serde_json::Value;

use super::{DecodedBatch, decode, parse_rank};

/// Returns the schemas, each with the releases that share it and their samples.
pub(super) fn schemas() -> Vec<Value> {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../crates/emulator/wire_vectors.json"
    );
    serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap()
}

/// Returns every sample payload of every release.
pub(super) fn payloads() -> Vec<Vec<u8>> {
    let schemas = schemas();
    let vectors = schemas
        .iter()
        .flat_map(|schema| schema["vectors"].as_array().unwrap());
    vectors
        .map(|vector| from_hex(vector["hex"].as_str().unwrap()))
        .collect()
}

fn from_hex(text: &str) -> Vec<u8> {
    (0..text.len())
        .step_by(2)
        .map(|i| u8::from_str_radix(&text[i..i + 2], 16).unwrap())
        .collect()
}

fn hash(value: &Value) -> EngineBlockHash {
    if let Some(hex) = value.get("hex") {
        let bytes = from_hex(hex.as_str().unwrap());
        return EngineBlockHash(u64::from_be_bytes(
            bytes[bytes.len() - 8..].try_into().unwrap(),
        ));
    }
    match value.as_u64() {
        Some(hash) => EngineBlockHash(hash),
        None => EngineBlockHash(value.as_i64().unwrap() as u64),
    }
}

fn hashes(value: &Value) -> Vec<EngineBlockHash> {
    value.as_array().unwrap().iter().map(hash).collect()
}

fn u32s(value: &Value) -> Vec<u32> {
    value
        .as_array()
        .unwrap()
        .iter()
        .map(|token| u32::try_from(token.as_u64().unwrap()).unwrap())
        .collect()
}

fn key(value: &Value) -> ExtraKey {
    match value {
        Value::String(text) => ExtraKey::Text(text.clone()),
        Value::Array(pair) => ExtraKey::Item {
            identifier: pair[0].as_str().unwrap().into(),
            offset: pair[1].as_i64().unwrap(),
        },
        other => panic!("{other}"),
    }
}

/// Returns field `name` of an event in either form, by the schema's list of fields.
fn field<'a>(event: &'a Value, names: &[&str], name: &str) -> &'a Value {
    match event {
        Value::Array(items) => names
            .iter()
            .position(|n| *n == name)
            .and_then(|i| items.get(i + 1))
            .unwrap_or(&Value::Null),
        map => &map[name],
    }
}

fn tag(event: &Value) -> &str {
    let tag = if event.is_array() {
        &event[0]
    } else {
        &event["type"]
    };
    tag.as_str().unwrap()
}

/// Returns true for events of vLLM's encoder cache, which has its own publisher.
fn is_of_encoder(event: &&Value) -> bool {
    ["ECStored", "ECRemoved", "AllECCleared"].contains(&tag(event))
}

fn expected_event(schema: &Value, event: &Value) -> KvEvent {
    let tag = tag(event);
    let list = if tag == "BlockStored" {
        "stored_fields"
    } else {
        "removed_fields"
    };
    let names: Vec<&str> = schema[list]
        .as_array()
        .unwrap()
        .iter()
        .map(|n| n.as_str().unwrap())
        .collect();
    let get = |name| field(event, &names, name);
    let text = |name| get(name).as_str().map(String::from);
    let tier = match (get("medium").as_str(), get("locality").as_str()) {
        (_, Some("REMOTE")) | (Some("cpu"), None) => Tier::External,
        (medium, _) => Tier::from_medium(medium),
    };
    let group = Group(u16::try_from(get("group_idx").as_u64().unwrap_or(0)).unwrap());
    match tag {
        "AllBlocksCleared" => KvEvent::AllBlocksCleared,
        "BlockRemoved" => KvEvent::BlockRemoved(
            BlockRemoved::new(hashes(get("block_hashes")))
                .with_tier(tier)
                .with_group(group),
        ),
        "BlockStored" => {
            let metadata = event
                .as_array()
                .and_then(|items| items.get(7))
                .and_then(|m| m.get("cache_salt"));
            let keys = get("extra_keys").as_array().cloned().unwrap_or_default();
            KvEvent::BlockStored(
                BlockStored::new(
                    hashes(get("block_hashes")),
                    u32s(get("token_ids")),
                    u32::try_from(get("block_size").as_u64().unwrap()).unwrap(),
                )
                .with_parent(
                    Some(get("parent_block_hash"))
                        .filter(|p| !p.is_null())
                        .map(hash),
                )
                .with_tier(tier)
                .with_lora_name(text("lora_name"))
                .with_lora_id(get("lora_id").as_u64())
                .with_carries_extra_keys(event.is_object() || names.contains(&"extra_keys"))
                .with_extra_keys(
                    keys.iter()
                        .map(|k| k.as_array().unwrap().iter().map(key).collect())
                        .collect(),
                )
                .with_cache_salt(
                    metadata
                        .and_then(Value::as_str)
                        .map(String::from)
                        .or_else(|| text("cache_salt")),
                )
                .with_lookahead(
                    get("lookahead_token_ids")
                        .as_array()
                        .map(|blocks| blocks.iter().map(u32s).collect())
                        .unwrap_or_default(),
                )
                .with_group(group)
                .with_kind(
                    text("kv_cache_spec_kind")
                        .as_deref()
                        .map(GroupKind::from_wire),
                )
                .with_sliding_window(
                    get("kv_cache_spec_sliding_window")
                        .as_u64()
                        .map(|window| u32::try_from(window).unwrap()),
                ),
            )
        }
        other => panic!("{other}"),
    }
}

/// Fields that kvindex uses, and that are part of the expected event.
const UNDERSTOOD: [&str; 14] = [
    "locality",
    "block_hashes",
    "parent_block_hash",
    "token_ids",
    "block_size",
    "lora_id",
    "medium",
    "lora_name",
    "extra_keys",
    "group_idx",
    "kv_cache_spec_kind",
    "kv_cache_spec_sliding_window",
    "lookahead_token_ids",
    "cache_salt",
];

/// Ignored fields. They do not affect where a prompt's blocks are. SGLang reuses blocks by
/// `cache_salt`, which may cover more than `request_cache_salt`.
const PASSED_OVER: [&str; 4] = [
    "ownership",
    "session_id",
    "mm_routing_spans",
    "request_cache_salt",
];

fn names<'a>(schema: &'a Value, list: &str) -> Vec<&'a str> {
    schema[list]
        .as_array()
        .unwrap()
        .iter()
        .map(|name| name.as_str().unwrap())
        .collect()
}

/// Returns the number of releases of one engine, or of their samples.
fn count(schemas: &[Value], engine: &str, list: &str) -> usize {
    let engine_schemas = schemas.iter().filter(|schema| schema["engine"] == engine);
    engine_schemas
        .map(|schema| schema[list].as_array().unwrap().len())
        .sum()
}

#[test]
fn every_release_decodes_to_the_expected_events() {
    let schemas = schemas();
    let mut compared = 0;
    for schema in &schemas {
        for vector in schema["vectors"].as_array().unwrap() {
            let payload = from_hex(vector["hex"].as_str().unwrap());
            let decoded = decode(&payload).unwrap();
            assert_eq!(
                parse_rank(&payload),
                decoded.batch.dp_rank,
                "{}",
                vector["name"]
            );
            let content = &vector["decoded"];
            let rank = content.get(2).and_then(Value::as_u64);
            assert_eq!(rank, vector["rank"].as_u64(), "{}", vector["name"]);
            let (encoder, events): (Vec<&Value>, Vec<_>) = content[1]
                .as_array()
                .unwrap()
                .iter()
                .partition(is_of_encoder);
            let batch = EventBatch::new(
                events
                    .iter()
                    .map(|event| expected_event(schema, event))
                    .collect(),
            )
            .with_engine_time_ms((content[0].as_f64().unwrap() * 1000.0) as u64)
            .with_dp_rank(rank.map(|rank| DpRank(u32::try_from(rank).unwrap())));
            let expected = DecodedBatch {
                batch,
                unknown_events: u32::try_from(encoder.len()).unwrap(),
                unknown_type: encoder.first().map(|event| tag(event).to_owned()),
                ..DecodedBatch::default()
            };
            assert_eq!(
                decoded, expected,
                "{} {}",
                schema["versions"], vector["name"]
            );
            compared += events.len() + encoder.len();
        }
    }
    // Every release and every event of every sample was compared.
    let counts =
        ["versions", "vectors"].map(|list| ["vllm", "sglang"].map(|e| count(&schemas, e, list)));
    assert_eq!((counts, compared), ([[31, 17], [139, 54]], 269));
}

/// The comparison above does not cover fields that no sample sets, or that are unknown.
#[test]
fn every_field_of_every_release_has_a_sample() {
    for schema in schemas() {
        let events: Vec<&Value> = schema["vectors"]
            .as_array()
            .unwrap()
            .iter()
            .flat_map(|vector| vector["decoded"][1].as_array().unwrap())
            .collect();
        for (list, tag) in [
            ("stored_fields", "BlockStored"),
            ("removed_fields", "BlockRemoved"),
        ] {
            let names = names(&schema, list);
            let tagged = |event: &&&Value| event[0] == tag || event["type"] == tag;
            let events: Vec<&Value> = events.iter().filter(tagged).copied().collect();
            for name in &names {
                assert!(
                    UNDERSTOOD.contains(name) || PASSED_OVER.contains(name),
                    "{name} of {tag}"
                );
                let set = events
                    .iter()
                    .any(|event| !field(event, &names, name).is_null());
                assert!(set, "{name}: {}", schema["versions"]);
            }
            for event in events {
                match event {
                    // SGLang 0.5.18 and 0.5.19 append a map of metadata, which their classes do not
                    // list.
                    Value::Array(items) if items.last().is_some_and(Value::is_object) => {
                        assert_eq!(
                            (items.len(), &items[7]),
                            (8, &serde_json::json!({"cache_salt": "tenant-1"}))
                        );
                    }
                    Value::Array(items) => assert_eq!(items.len(), names.len() + 1, "{event}"),
                    map => {
                        let keys = map.as_object().unwrap().keys().map(String::as_str);
                        assert!(
                            keys.filter(|key| *key != "type")
                                .all(|key| names.contains(&key)),
                            "{event}"
                        );
                    }
                }
            }
        }
    }
}
