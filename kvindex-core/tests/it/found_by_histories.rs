//! Regression tests: random histories against the naive model, reduced to a few steps. Each is
//! named after the rule that it checks.

use std::collections::BTreeSet;

use kvindex_core::hash::{BlockHasher, ExtraKey};
use kvindex_core::internal::ChangeEvent;
use kvindex_core::{
    BlockRemoved, BlockStored, Command, EngineBlockHash, IndexLimits, KvEvent, KvIndex,
    SequenceHash, Tier, WorkerId,
};

use crate::naive::{Entry, Naive, View};
use crate::rig::{
    BLOCK, Rig, by_hashes, engine_hash, find_checked, on_host, placed, spec, stored, tokens,
};

/// A block with known position, as its owner's tier and its sequence hash.
type TierBlocks = BTreeSet<(Tier, SequenceHash)>;

fn chain(path: &[u8]) -> Vec<SequenceHash> {
    let mut hasher = BlockHasher::new();
    let mut before = None;
    let chained = path.iter().map(|letter| {
        let hash = SequenceHash::chain(before, hasher.local(&tokens(&[*letter]), &[]));
        before = Some(hash);
        hash
    });
    chained.collect()
}

/// Returns the workers with a match, and its tokens.
fn lengths(index: &KvIndex, path: &[u8]) -> Vec<(WorkerId, usize)> {
    let found = find_checked(index, &by_hashes(&chain(path), BLOCK));
    found
        .lengths
        .iter()
        .filter(|(_, tokens)| *tokens > 0)
        .map(|(id, tokens)| (id.worker.clone(), tokens))
        .collect()
}

fn held(index: &KvIndex) -> TierBlocks {
    index.internal().check_invariants().unwrap();
    placed(index)
        .map(|block| (block.tier, block.hash))
        .collect()
}

fn on(tier: &Tier, path: &[u8], blocks: &[usize]) -> TierBlocks {
    let chain = chain(path);
    blocks
        .iter()
        .map(|block| (tier.clone(), chain[*block]))
        .collect()
}

fn restored(index: &KvIndex) -> KvIndex {
    KvIndex::restore(&index.snapshot(), IndexLimits::default()).unwrap()
}

#[test]
fn changing_a_workers_model_removes_its_blocks() {
    let mut rig = Rig::new(&["a", "b"]);
    rig.store("a", "y", 0);
    rig.store("b", "z", 0);
    assert_eq!(lengths(&rig.index, b"y"), [(spec("a").id, BLOCK as usize)]);
    let moved = spec("a").with_model("n".into());
    let outcome = rig.index.apply(&Command::register(moved));
    assert_eq!(outcome.dropped, 1);
    let restored = restored(&rig.index);
    for index in [&rig.index, &restored] {
        assert_eq!(held(index), on(&Tier::Device, b"z", &[0]));
        assert_eq!(lengths(index, b"y"), []);
        assert_eq!(
            lengths(index, b"z"),
            [(spec("b").id, BLOCK as usize)],
            "the other worker is unchanged"
        );
    }
}

#[test]
fn stored_parent_places_waiting_blocks_on_all_tiers() {
    let mut rig = Rig::new(&["a"]);
    let orphans = KvEvent::BlockStored(stored("a", b"rxy", 1));
    let name = BlockStored::default()
        .with_block_hashes(vec![engine_hash("a", b"rx")])
        .with_tier(Tier::Host);
    rig.send("a", vec![orphans]);
    rig.send("a", vec![KvEvent::BlockStored(name)]);
    assert_eq!(
        held(&rig.index),
        TierBlocks::new(),
        "no position is known yet"
    );
    let outcome = rig.send(
        "a",
        vec![on_host(KvEvent::BlockStored(stored("a", b"r", 0)))],
    );
    assert_eq!(outcome.joined, 0, "the host's tokens place no device block");
    let outcome = rig.send("a", vec![KvEvent::BlockStored(stored("a", b"r", 0))]);
    assert_eq!(
        outcome.joined, 3,
        "two orphans on the device, and the name on the host"
    );
    let mut expected = on(&Tier::Host, b"rxy", &[0, 1]);
    expected.extend(on(&Tier::Device, b"rxy", &[0, 1, 2]));
    assert_eq!(held(&rig.index), expected);
    assert_eq!(held(&restored(&rig.index)), expected);
}

#[test]
fn change_events_report_positions_corrected_by_device_events() {
    let mut rig = Rig::new(&["a"]);
    let salt = vec![vec![ExtraKey::Text("s".into())], vec![]];
    let salted = stored("a", b"xy", 0)
        .with_carries_extra_keys(true)
        .with_extra_keys(salt);
    let events = [
        on_host(KvEvent::BlockStored(stored("a", b"xy", 0))),
        KvEvent::BlockStored(salted),
    ];
    let mut followed = TierBlocks::new();
    let mut taken = TierBlocks::new();
    for event in events {
        let command = rig.next_batch("a", vec![event]);
        rig.index
            .internal()
            .apply_observed(&command, &mut |notice| match notice {
                ChangeEvent::Stored { tier, blocks, .. } => {
                    followed.extend(blocks.iter().map(|block| (tier.clone(), *block)));
                }
                ChangeEvent::Removed { tier, block, .. } => {
                    taken.extend([(tier.clone(), block)]);
                    followed.remove(&(tier.clone(), block));
                }
                _ => {}
            });
        assert_eq!(
            followed,
            held(&rig.index),
            "change events report exactly the held blocks"
        );
    }
    assert_eq!(taken, on(&Tier::Host, b"xy", &[0, 1]));
}

/// Returns an event with these engine hashes below `parent`, each with tokens derived from its
/// hash.
fn named(names: &[u64], parent: Option<u64>) -> BlockStored {
    let letters: Vec<u8> = names.iter().map(|name| b'A' + *name as u8).collect();
    stored("a", &letters, 0)
        .with_block_hashes(names.iter().copied().map(EngineBlockHash).collect())
        .with_parent(parent.map(EngineBlockHash))
}

#[test]
fn only_positions_from_device_events_replace_others() {
    let mut rig = Rig::new(&["a"]);
    let mut naive = Naive::new(IndexLimits::default().max_orphans_per_owner);
    naive.apply(&Command::register(spec("a")));
    let gone = BlockRemoved::new([0, 13].map(EngineBlockHash).to_vec());
    let events = [
        KvEvent::BlockStored(named(&[9, 13, 0], None)),
        on_host(KvEvent::BlockStored(named(&[10], Some(3)))),
        KvEvent::BlockStored(named(&[1, 12, 7, 2], Some(0))),
        KvEvent::BlockRemoved(gone),
        on_host(KvEvent::BlockStored(named(&[0], Some(3)))),
        KvEvent::BlockStored(named(&[0], Some(10))),
        KvEvent::BlockStored(named(&[3], Some(2))),
    ];
    for event in events {
        let command = rig.next_batch("a", vec![event]);
        assert_eq!(rig.index.apply(&command), naive.apply(&command));
        rig.index.internal().check_invariants().unwrap();
        let held: Vec<_> = placed(&rig.index).collect();
        let mut entries: Vec<_> = held.iter().map(Entry::from_block).collect();
        entries.sort_unstable();
        assert_eq!(entries, View::new(&naive).placed());
    }
}
