//! Compares private hashes with a plain map, and checks that their memory is freed.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeMap;

/// Returns hashes that filled several columns before most were removed, so that later changes pack
/// and free columns.
fn scattered(model: &mut BTreeMap<EngineBlockHash, Option<Position>>) -> PrivateHashes {
    let mut names = PrivateHashes::default();
    for n in 0..3 * COLUMN as u64 {
        names.insert(EngineBlockHash(10_000 + n), None);
    }
    for n in 0..3 * COLUMN as u64 {
        let block = EngineBlockHash(10_000 + n);
        if n % 40 == 0 {
            model.insert(block, None);
        } else {
            assert_eq!(names.remove(block), Holding::Unplaced);
        }
    }
    names
}

proptest! {
    #![proptest_config(kvindex_testkit::cases(256, 10_000))]
    /// Uses hashes that differ only in their low bits or only in their high bits.
    #[test]
    fn behaves_like_a_map(
        used in any::<bool>(),
        steps in prop::collection::vec((0u8..8, 0u64..120, any::<bool>(), 0u32..40), 1..400),
    ) {
        let mut model = BTreeMap::new();
        let mut names = if used { scattered(&mut model) } else { PrivateHashes::default() };
        for (kind, n, high, at) in steps {
            let block = EngineBlockHash(if high { n << 57 } else { n });
            let position = Position { run: at / 8, offset: at };
            match kind {
                0..=3 => {
                    let new = names.insert(block, (kind == 0).then_some(position));
                    prop_assert_eq!(new, !model.contains_key(&block));
                    model.entry(block).or_insert((kind == 0).then_some(position));
                }
                4 => if model.contains_key(&block) {
                    names.set_position(block, position);
                    model.insert(block, Some(position));
                },
                5 => {
                    let twice = at % 5 == 0;
                    let fresh = (0..3).map(|i| EngineBlockHash(1000 + n * 2 + if twice { i / 2 } else { i }));
                    let fresh: Vec<_> = fresh.collect();
                    let new = !twice && fresh.iter().all(|b| !model.contains_key(b));
                    prop_assert_eq!(names.insert_all(&fresh, position), new);
                    for (i, b) in fresh.iter().enumerate().filter(|_| new) {
                        model.insert(*b, Some(Position { run: position.run, offset: position.offset + i as u32 }));
                    }
                }
                6 => prop_assert_eq!(names.remove(block), model.remove(&block).map_or(Holding::Absent, Holding::from_held_position)),
                _ => if at == 0 {
                    names.compact();
                },
            }
            prop_assert_eq!(names.len(), model.len());
            let expected = model.get(&block).copied().map_or(Holding::Absent, Holding::from_held_position);
            prop_assert_eq!(names.holding(block), expected);
        }
        names.check().unwrap();
        let mut all: Vec<_> = names.iter().collect();
        all.sort_unstable();
        let mut expected: Vec<_> = model.into_iter().collect();
        expected.sort_unstable();
        prop_assert_eq!(all, expected);
    }
}

#[test]
fn removing_all_hashes_frees_all_memory() {
    kvindex_testkit::print_seed();
    let mut names = PrivateHashes::default();
    let blocks: Vec<EngineBlockHash> = (0..50_000).map(|n| EngineBlockHash(n * 7919)).collect();
    blocks
        .iter()
        .for_each(|block| assert!(names.insert(*block, None)));
    let full = names.heap_bytes();
    assert!(full / blocks.len() < 20, "{full} bytes");
    blocks[1000..]
        .iter()
        .for_each(|block| assert_eq!(names.remove(*block), Holding::Unplaced));
    assert!(names.heap_bytes() < full / 10);
    blocks[..1000]
        .iter()
        .for_each(|block| assert_eq!(names.remove(*block), Holding::Unplaced));
    assert_eq!(names.heap_bytes(), 0);
}
