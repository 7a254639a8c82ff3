//! A host tier continues the device's hit as vLLM's `OffloadingConnector` does.

use kvindex_core::engine::GroupKind;
use kvindex_core::ids::Group;
use kvindex_core::{BlockRemoved, BlockStored, KvEvent, Tier};

use crate::rig::{BLOCK, Rig, engine_hash, publish, spec, stored, tokens};

const PATH: &str = "abcdefgh";

/// An engine that has announced all of [`PATH`] in each of its groups.
struct Engine {
    rig: Rig,
    next_seq: u64,
}

impl Engine {
    fn new(kinds: &[GroupKind], chunk: Option<u32>) -> Self {
        let rig = Rig::new(&[]);
        rig.index
            .register(spec("a").with_offload_chunk(chunk))
            .unwrap();
        let mut engine = Self { rig, next_seq: 0 };
        for (group, kind) in (0..).zip(kinds) {
            let window = (*kind == GroupKind::SlidingWindow).then_some(2 * BLOCK + 1);
            let all = stored("a", PATH.as_bytes(), 0).with_kind(Some(*kind));
            let all = all.with_group(Group(group)).with_sliding_window(window);
            engine.send(KvEvent::BlockStored(all));
        }
        engine
    }

    fn send(&mut self, event: KvEvent) {
        _ = publish(&self.rig.index, "a", self.next_seq, vec![event]);
        self.next_seq += 1;
    }

    /// Announces a chunk on the host by the hash of its last block.
    fn offload_placeholder(&mut self, group: u16, end: usize) {
        let hash = engine_hash("a", &PATH.as_bytes()[..end]);
        let placeholder = BlockStored::new(vec![hash], Vec::new(), 0).with_group(Group(group));
        self.send(KvEvent::BlockStored(placeholder.with_tier(Tier::Host)));
    }

    /// Announces blocks of group 0 on the host, with their tokens.
    fn offload(&mut self, start: usize, end: usize) {
        let blocks = stored("a", &PATH.as_bytes()[..end], start).with_tier(Tier::Host);
        self.send(KvEvent::BlockStored(blocks));
    }

    /// Removes the blocks of a group that end at these lengths from the device.
    fn evict(&mut self, group: u16, ends: impl IntoIterator<Item = usize>) {
        let hash = |end| engine_hash("a", &PATH.as_bytes()[..end]);
        let removed = BlockRemoved::new(ends.into_iter().map(hash).collect());
        self.send(KvEvent::BlockRemoved(removed.with_group(Group(group))));
    }

    fn hit(&self) -> usize {
        self.rig.hit("a", PATH)
    }
}

#[test]
fn all_groups_continue_on_the_host_from_the_devices_hit() {
    let mut engine = Engine::new(&[GroupKind::Full, GroupKind::Mamba], Some(1));
    engine.offload_placeholder(1, 4);
    engine.evict(1, 3..=8);
    assert_eq!(engine.hit(), 2);
    engine.offload_placeholder(0, 4);
    assert_eq!(engine.hit(), 2);
    engine.offload_placeholder(0, 3);
    assert_eq!(engine.hit(), 4);
}

#[test]
fn load_of_less_than_a_chunk_is_none() {
    for (chunk, has_tokens) in [(Some(4), false), (Some(4), true), (None, true)] {
        let mut engine = Engine::new(&[GroupKind::Full], chunk);
        for end in [4, 8] {
            if has_tokens {
                engine.offload(end - 4, end);
            } else {
                engine.offload_placeholder(0, end);
            }
        }
        engine.evict(0, 6..=8);
        assert_eq!(engine.hit(), 5, "{chunk:?} {has_tokens}");
        engine.evict(0, [5]);
        assert_eq!(engine.hit(), 8, "{chunk:?} {has_tokens}");
    }
}

/// LMCache announces such blocks.
#[test]
fn store_with_large_blocks_loads_a_part_of_one() {
    let mut engine = Engine::new(&[GroupKind::Full], None);
    let hashes = vec![engine_hash("a", PATH.as_bytes())];
    let large = BlockStored::new(hashes, tokens(PATH.as_bytes()), 8 * BLOCK);
    engine.send(KvEvent::BlockStored(large.with_tier(Tier::Host)));
    engine.evict(0, 6..=8);
    assert_eq!(engine.hit(), 8);
}

#[test]
fn window_has_the_chunks_of_full_attention() {
    let mut engine = Engine::new(&[GroupKind::Full, GroupKind::SlidingWindow], None);
    engine.offload(0, 4);
    engine.offload(4, 8);
    engine.offload_placeholder(1, 8);
    engine.evict(0, 1..=8);
    engine.evict(1, 1..=8);
    assert_eq!(engine.hit(), 8);
}
