//! Salts and images in hybrid models. An event shows the extra keys of the blocks that it lists,
//! and a window or Mamba group lists only some. The events here have the form of vLLM 0.35's.

use std::ops::Range;

use kvindex_core::command::Change;
use kvindex_core::engine::{ClearPolicy, EngineProfile, GroupKind};
use kvindex_core::hash::ExtraKey;
use kvindex_core::ids::Group;
use kvindex_core::limits::MAX_SALT_BYTES;
use kvindex_core::query::{PromptItem, Tokens};
use kvindex_core::{
    BlockStored, Doubt, EngineBlockHash, EventBatch, KvEvent, Prompt, Query, StreamHasher, Tier,
    WorkerMatch,
};

use crate::rig::{BLOCK, MODEL, Rig, engine_hash, tokens};

/// The prompt of every request. Each letter is one hash unit.
const PATH: &[u8] = b"stuvwxyz";

/// A KV-cache group.
#[derive(Debug, Clone, Copy)]
struct KeyedLayout {
    kind: GroupKind,
    /// Units per block.
    hashes_per_block: usize,
    /// The blocks that the group keeps, by the number of units up to their end.
    ends: &'static [usize],
}

const FULL: KeyedLayout = KeyedLayout {
    kind: GroupKind::Full,
    hashes_per_block: 1,
    ends: &[1, 2, 3, 4, 5, 6, 7, 8],
};
const LARGE_FULL: KeyedLayout = KeyedLayout {
    hashes_per_block: 4,
    ends: &[4, 8],
    ..FULL
};
/// This group and the following ones can serve hits of 4 and of 8 units.
const WINDOW: KeyedLayout = KeyedLayout {
    kind: GroupKind::SlidingWindow,
    hashes_per_block: 1,
    ends: &[3, 4, 7, 8],
};
const WINDOW_WITH_FIRST_BLOCK: KeyedLayout = KeyedLayout {
    ends: &[1, 3, 4, 7, 8],
    ..WINDOW
};
const LARGE_WINDOW: KeyedLayout = KeyedLayout {
    hashes_per_block: 2,
    ends: &[4, 8],
    ..WINDOW
};
const MAMBA: KeyedLayout = KeyedLayout {
    kind: GroupKind::Mamba,
    hashes_per_block: 1,
    ends: &[4, 8],
};

#[derive(Debug, Clone, Copy)]
struct Request {
    salt: Option<&'static str>,
    /// The unit that an image fills.
    image: Option<usize>,
    lora: Option<&'static str>,
}

const PLAIN: Request = Request {
    salt: None,
    image: None,
    lora: None,
};
const SALTED: Request = Request {
    salt: Some("salt"),
    ..PLAIN
};
const SALTED_ADAPTER: Request = Request {
    lora: Some("adapter"),
    ..SALTED
};

impl Request {
    /// Returns the engine hash of the first `end` units.
    fn hash(self, end: usize) -> EngineBlockHash {
        let seen = Self {
            image: self.image.filter(|unit| *unit < end),
            ..self
        };
        engine_hash(&format!("{seen:?}"), &PATH[..end])
    }

    fn extra_keys(self, units: Range<usize>) -> Vec<ExtraKey> {
        let text = |text: &str| ExtraKey::Text(text.into());
        let image = self
            .image
            .filter(|unit| units.contains(unit))
            .map(|unit| ExtraKey::Item {
                identifier: "image".into(),
                offset: i64::try_from(unit - units.start).unwrap() * i64::from(BLOCK),
            });
        let salt = self.salt.filter(|_| units.start == 0);
        [self.lora.map(text), image, salt.map(text)]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Returns the events of the step that computes `units`, one per group.
    fn events(self, groups: [KeyedLayout; 2], units: Range<usize>) -> Vec<BlockStored> {
        let event = |(group, layout): (u16, KeyedLayout)| {
            let ends = layout
                .ends
                .iter()
                .copied()
                .filter(|end| units.contains(&(end - 1)));
            BlockStored::new(
                ends.clone().map(|end| self.hash(end)).collect(),
                tokens(&PATH[units.clone()]),
                BLOCK * layout.hashes_per_block as u32,
            )
            .with_parent((units.start > 0).then(|| self.hash(units.start)))
            .with_lora_name(self.lora.map(Into::into))
            .with_carries_extra_keys(true)
            .with_extra_keys(
                ends.map(|end| self.extra_keys(end - layout.hashes_per_block..end))
                    .collect(),
            )
            .with_group(Group(group))
            .with_kind(Some(layout.kind))
            .with_sliding_window((layout.kind == GroupKind::SlidingWindow).then_some(2 * BLOCK + 1))
        };
        (0..).zip(groups).map(event).collect()
    }

    /// Returns the match of the first `units`.
    fn ask(self, rig: &Rig, units: usize) -> WorkerMatch {
        let length = u64::from(BLOCK);
        let image = self
            .image
            .map(|unit| PromptItem::new("image", unit as u64 * length, length));
        let tokens = tokens(&PATH[..units]);
        let prompt = Prompt::tokens(Tokens::Ids(&tokens), self.salt, image.as_slice());
        let query = Query::new(MODEL, prompt).with_lora(self.lora);
        rig.index.find(&query).unwrap().workers.remove(0)
    }

    fn matched_units(self, rig: &Rig, units: usize) -> usize {
        self.ask(rig, units).matched_tokens / BLOCK as usize
    }
}

fn send(rig: &mut Rig, events: Vec<BlockStored>) {
    rig.send("a", events.into_iter().map(KvEvent::BlockStored).collect());
    rig.index.internal().check_invariants().unwrap();
}

/// Stores the prompt in one step and in two, and checks its matches and those of the same tokens
/// without extra keys.
fn check(request: Request, groups: [KeyedLayout; 2]) {
    let has_first_block = groups.iter().all(|group| group.ends.contains(&1));
    let hit = |units: usize| {
        if units >= 4 {
            units / 4 * 4
        } else {
            units.min(usize::from(has_first_block))
        }
    };
    for units_per_step in [8, 4] {
        let case = format!("{request:?} on {groups:?}, {units_per_step} units per step");
        let mut rig = Rig::new(&["a"]);
        // Only the full group holds the plain prompt, so a misplaced block of the other group would
        // make it match.
        let plain = Request {
            lora: request.lora,
            ..PLAIN
        };
        let only_full = |group: KeyedLayout| match group.kind {
            GroupKind::Full => group,
            _ => KeyedLayout { ends: &[], ..group },
        };
        send(&mut rig, plain.events(groups.map(only_full), 0..8));
        for from in (0..8).step_by(units_per_step) {
            send(
                &mut rig,
                request.events(groups, from..from + units_per_step),
            );
        }
        assert_eq!(
            [8, 7, 3].map(|units| request.matched_units(&rig, units)),
            [8, 4, hit(3)],
            "{case}"
        );
        assert!(
            !request.ask(&rig, 8).doubts.contains(Doubt::UnplacedBlocks),
            "{case}"
        );
        let shared = request
            .image
            .filter(|_| request.salt.is_none())
            .unwrap_or(0);
        assert_eq!(plain.matched_units(&rig, 8), hit(shared), "{case}");
    }
}

#[test]
fn salts_and_images_match_in_listed_and_in_omitted_blocks() {
    let images = (0..8).flat_map(|unit| {
        [PLAIN, SALTED].map(|other| Request {
            image: Some(unit),
            ..other
        })
    });
    for request in images.chain([SALTED, SALTED_ADAPTER]) {
        for sparse in [WINDOW, WINDOW_WITH_FIRST_BLOCK, LARGE_WINDOW, MAMBA] {
            check(request, [FULL, sparse]);
            check(request, [sparse, FULL]);
        }
    }
}

#[test]
fn salts_match_if_the_full_group_has_larger_blocks() {
    for request in [SALTED, SALTED_ADAPTER] {
        check(request, [LARGE_FULL, WINDOW]);
        check(request, [LARGE_FULL, MAMBA]);
        check(request, [MAMBA, LARGE_FULL]);
    }
}

/// Otherwise many small events could each make the node hash one huge text.
#[test]
fn texts_that_are_too_long_for_a_salt_are_not_borrowed() {
    for (bytes, is_borrowed) in [(MAX_SALT_BYTES, true), (MAX_SALT_BYTES + 1, false)] {
        let request = Request {
            salt: Some("s".repeat(bytes).leak()),
            ..PLAIN
        };
        let batch = request.events([FULL, WINDOW], 0..8);
        let batch = EventBatch::new(batch.into_iter().map(KvEvent::BlockStored).collect());
        let changes = StreamHasher::new(EngineProfile::default()).hash(&batch);
        let [Change::Stored(full), Change::Stored(window)] = &changes[..] else {
            panic!("{changes:?}");
        };
        assert_eq!(window.local_hashes[0] == full.local_hashes[0], is_borrowed);
    }
}

#[test]
fn equal_tokens_in_one_batch_keep_their_own_salts() {
    let requests = [
        SALTED,
        PLAIN,
        Request {
            salt: Some("other"),
            ..PLAIN
        },
    ];
    let mut rig = Rig::new(&["a"]);
    send(
        &mut rig,
        requests
            .iter()
            .flat_map(|request| request.events([LARGE_FULL, WINDOW], 0..8))
            .collect(),
    );
    assert_eq!(
        requests.map(|request| request.matched_units(&rig, 8)),
        [8, 8, 8]
    );
}

#[test]
fn salted_window_blocks_match_if_the_full_group_came_in_an_earlier_batch() {
    let mut rig = Rig::new(&["a"]);
    for event in SALTED.events([FULL, WINDOW], 0..8) {
        send(&mut rig, vec![event]);
    }
    assert_eq!(
        [SALTED, PLAIN].map(|request| request.matched_units(&rig, 8)),
        [8, 0]
    );
}

#[test]
fn salted_blocks_match_after_they_were_offloaded() {
    let mut rig = Rig::new(&["a"]);
    let events = SALTED.events([FULL, WINDOW], 0..8);
    let placeholder = |event: &BlockStored| {
        BlockStored::default()
            .with_block_hashes(event.block_hashes.clone())
            .with_group(event.group)
            .with_tier(Tier::Host)
    };
    let placeholders = events.iter().map(placeholder).collect();
    send(&mut rig, events);
    send(&mut rig, placeholders);
    let device_only = EngineProfile::default().with_cleared(ClearPolicy::Device);
    rig.send_as("a", vec![KvEvent::AllBlocksCleared], &device_only);
    assert_eq!(
        [SALTED, PLAIN].map(|request| request.matched_units(&rig, 8)),
        [8, 0]
    );
}

#[test]
fn images_match_if_the_full_group_has_larger_blocks() {
    for unit in 0..8 {
        let request = Request {
            image: Some(unit),
            ..PLAIN
        };
        for groups in [
            [LARGE_FULL, WINDOW],
            [WINDOW, LARGE_FULL],
            [MAMBA, LARGE_FULL],
        ] {
            let mut rig = Rig::new(&["a"]);
            send(&mut rig, request.events(groups, 0..8));
            assert_eq!(
                [request, PLAIN].map(|request| request.matched_units(&rig, 8)),
                [8, unit / 4 * 4],
                "{unit} {groups:?}"
            );
        }
    }
}
