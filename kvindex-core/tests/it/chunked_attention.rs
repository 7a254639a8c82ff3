//! Chunked local attention, as in Llama 4, needs only the blocks of its last chunk.

use kvindex_core::engine::GroupKind;
use kvindex_core::ids::Group;
use kvindex_core::internal::Version;
use kvindex_core::{
    BlockRemoved, BlockStored, Command, Doubt, EngineBlockHash, KvEvent, Query, WorkerMatch,
};

use crate::rig::{Feed, MODEL, Rig};

const BLOCK: u32 = 1024;
/// Blocks in a chunk of 8,192 tokens.
const CHUNK: u64 = 8;
const BLOCKS: u64 = 2 * CHUNK + 3;

fn prompt() -> Vec<u32> {
    (0..BLOCKS as u32 * BLOCK).collect()
}

fn serve(rig: &mut Rig) -> Command {
    let stored = |(group, kind)| {
        let blocks = BlockStored::new((1..=BLOCKS).map(EngineBlockHash).collect(), prompt(), BLOCK)
            .with_carries_extra_keys(true);
        KvEvent::BlockStored(
            blocks
                .with_group(Group(group))
                .with_kind(Some(GroupKind::from_wire(kind))),
        )
    };
    let groups = [(0, "chunked_local_attention"), (1, "full_attention")];
    rig.next_batch("a", groups.map(stored).into())
}

/// Returns the match after the chunked group has lost these blocks, counted from 1.
fn find_without(rig: &mut Rig, blocks: &[u64]) -> WorkerMatch {
    let removed = BlockRemoved::new(blocks.iter().copied().map(EngineBlockHash).collect());
    rig.send("a", vec![KvEvent::BlockRemoved(removed)]);
    let prompt = prompt();
    rig.index
        .find(&Query::tokens(MODEL, &prompt))
        .unwrap()
        .workers
        .remove(0)
}

#[test]
fn hit_needs_the_blocks_since_the_last_multiple_of_the_chunk() {
    let all: Vec<u64> = (1..=BLOCKS).collect();
    for (evicted, expected) in [
        (&[1, CHUNK, 2 * CHUNK][..], BLOCKS),
        (&[2 * CHUNK + 2], 2 * CHUNK + 1),
        (&all, 2 * CHUNK),
    ] {
        let mut rig = Rig::new(&["a"]);
        let command = serve(&mut rig);
        rig.index.feed(&command);
        let found = find_without(&mut rig, evicted);
        assert_eq!(found.matched_blocks as u64, expected, "{evicted:?}");
        assert!(found.doubts.is_empty(), "{found:?}");
    }
}

#[test]
fn version_1_lacks_the_kind_and_a_later_event_supplies_it() {
    let mut rig = Rig::new(&["a"]);
    let command = serve(&mut rig);
    assert_eq!(Version::TWO.restrict(&command), None);
    rig.apply_in(Version(1), &Version(1).restrict(&command).unwrap());
    let found = find_without(&mut rig, &[1]);
    assert_eq!(found.matched_blocks, 0);
    assert!(found.doubts.contains(Doubt::UnknownGroups));
    assert_eq!(rig.index.snapshot()[8], 1);

    let command = serve(&mut rig);
    rig.index.feed(&command);
    let found = find_without(&mut rig, &[1]);
    assert_eq!(
        (found.matched_blocks as u64, found.doubts.is_empty()),
        (BLOCKS, true)
    );
    assert_eq!(rig.index.snapshot()[8], 2);
}
