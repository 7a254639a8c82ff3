//! Regression tests for the position of blocks whose engine hash could belong to several positions.

use kvindex_core::engine::{EngineProfile, GroupKind, HiddenIdentity, Release};
use kvindex_core::hash::ExtraKey;
use kvindex_core::ids::Group;
use kvindex_core::query::Tokens;
use kvindex_core::*;

use crate::rig::{BLOCK, Feed, MODEL, Rig, ask, engine_hash, removed, stored, tokens};

fn blocks(path: &[u8], from: usize) -> BlockStored {
    stored("a", path, from).with_carries_extra_keys(true)
}

fn asked(index: &KvIndex, path: &[u8], lora: Option<&str>, salt: Option<&str>) -> WorkerMatch {
    let tokens = tokens(path);
    let prompt = Prompt::tokens(Tokens::Ids(&tokens), salt, &[]);
    let query = Query::tokens(MODEL, &tokens)
        .with_prompt(prompt)
        .with_lora(lora);
    index.find(&query).unwrap().workers.remove(0)
}

/// SGLang 0.5.22: events contain the adapter's name, but hashes do not cover it, so two namespaces
/// share engine hashes.
#[test]
fn adapter_blocks_are_not_placed_in_the_base_namespace() {
    let mut rig = Rig::new(&[]);
    let mut spec = WorkerSpec::new(WorkerId::new("a").unwrap(), MODEL);
    spec.engine = EngineKind::Sglang;
    spec.hidden_identity = HiddenIdentity::Unused;
    rig.index.feed(&Command::register(spec));
    let profile = EngineProfile::default()
        .with_kind(EngineKind::Sglang)
        .with_version(Some(Release::new(0, 5, 22)));
    rig.send_as("a", vec![KvEvent::BlockStored(blocks(b"x", 0))], &profile);
    let adapted = blocks(b"xy", 0).with_lora_name(Some("ad".into()));
    rig.send_as("a", vec![KvEvent::BlockStored(adapted)], &profile);
    assert_eq!(
        asked(&rig.index, b"xy", None, None).matched_blocks,
        1,
        "y was stored for the adapter alone"
    );
    let found = asked(&rig.index, b"xy", Some("ad"), None);
    assert!(
        found.matched_blocks == 2 || !found.doubts.is_empty(),
        "{found:?}"
    );
}

/// Batch 1 has only group 0 (unit 4). Batch 2 has both groups, group 0 first, so unit 2 is learned
/// while the model still looks ordinary. The old chain must not become unreachable without a doubt.
#[test]
fn smaller_hash_unit_marks_existing_chains_as_unplaced() {
    let mut rig = Rig::new(&["a"]);
    let large = |path: &[u8]| {
        blocks(path, 0)
            .with_block_size(2 * BLOCK)
            .with_block_hashes(vec![engine_hash("a", path)])
            .with_kind(Some(GroupKind::Full))
    };
    rig.send("a", vec![KvEvent::BlockStored(large(b"xy"))]);
    let group = Group(1);
    let kind = Some(GroupKind::SlidingWindow);
    // The window covers one and a half large blocks, so these cannot stay the unit.
    let sliding_window = Some(3 * BLOCK + 1);
    let small = blocks(b"xy", 0)
        .with_group(group)
        .with_kind(kind)
        .with_sliding_window(sliding_window);
    rig.send(
        "a",
        vec![
            KvEvent::BlockStored(large(b"vw")),
            KvEvent::BlockStored(small),
        ],
    );
    let found = ask(&rig.index, b"xy").remove(0);
    assert!(
        found.matched_blocks == 2 || found.doubts.contains(Doubt::UnplacedBlocks),
        "{found:?}"
    );
}

/// A host copy that arrives first is placed by its tokens. A later device event for the same engine
/// hash must move it.
#[test]
fn device_event_corrects_a_position_derived_from_tokens() {
    let mut rig = Rig::new(&["a"]);
    let host = blocks(b"xy", 0).with_tier(Tier::Host);
    let salted = blocks(b"xy", 0).with_extra_keys(vec![vec![ExtraKey::Text("s".into())], vec![]]);
    rig.send(
        "a",
        vec![KvEvent::BlockStored(host), KvEvent::BlockStored(salted)],
    );
    rig.send(
        "a",
        (1..=2)
            .map(|end| KvEvent::BlockRemoved(removed("a", &b"xy"[..end])))
            .collect(),
    );
    let found = asked(&rig.index, b"xy", None, Some("s"));
    assert!(
        found.matched_blocks == 2 || !found.doubts.is_empty(),
        "{found:?}"
    );
}
