//! Random histories of a modelled engine, with duplicate copies, salts, a window group, and chunks
//! in host memory. The engine evicts in any order, also a parent before its child.

use std::collections::BTreeMap;

use kvindex_core::engine::GroupKind;
use kvindex_core::ids::Group;
use kvindex_core::{BlockRemoved, BlockStored, EngineBlockHash, KvEvent, Tier};
use proptest::prelude::*;

use super::rig_test::{BLOCK, Request, Rig, vllm};

/// Blocks of a chunk in host memory, and of the sliding window.
const CHUNK: usize = 2;
const WINDOW: usize = 2;

#[derive(Debug, Clone)]
enum Operation {
    /// The engine serves a prompt. It reuses at most `reused` blocks, so it may store further
    /// copies.
    Serve {
        prompt: usize,
        reused: usize,
    },
    /// The engine copies the chunks of a prompt's cached prefix to host memory.
    Offload {
        prompt: usize,
    },
    /// A store's connector announces some blocks of a prompt. Their parent is missing, or any block
    /// of any prompt.
    Misreport {
        prompt: usize,
        first: prop::sample::Index,
        parent: Option<(usize, prop::sample::Index)>,
    },
    Evict(prop::sample::Index),
    Clear,
}

#[derive(Debug, Clone)]
struct Step {
    operation: Operation,
    starts_batch: bool,
    /// Whether a late index samples the step's prompt, and whether it loses the batch that the step
    /// starts.
    is_sampled: bool,
    is_lost: bool,
}

#[derive(Debug, Clone)]
struct History {
    is_hybrid: bool,
    /// Letters of each prompt, and whether it has a salt.
    prompts: Vec<(String, bool)>,
    steps: Vec<Step>,
}

const PROMPTS: usize = 6;

fn history() -> impl Strategy<Value = History> {
    let operation = prop_oneof![
        20 => (0..PROMPTS, 0..16usize).prop_map(|(prompt, reused)| Operation::Serve { prompt, reused }),
        6 => (0..PROMPTS).prop_map(|prompt| Operation::Offload { prompt }),
        8 => (0..PROMPTS, any::<prop::sample::Index>(), prop::option::of((0..PROMPTS, any::<prop::sample::Index>())))
            .prop_map(|(prompt, first, parent)| Operation::Misreport { prompt, first, parent }),
        20 => any::<prop::sample::Index>().prop_map(Operation::Evict),
        1 => Just(Operation::Clear),
    ];
    let chance = prop::bool::weighted;
    let step = (operation, chance(0.6), chance(0.8), chance(0.05)).prop_map(
        |(operation, starts_batch, is_sampled, is_lost)| Step {
            operation,
            starts_batch,
            is_sampled,
            is_lost,
        },
    );
    let letters = prop::collection::vec(prop::sample::select(&['x', 'x', 'x', 'y']), 1..7)
        .prop_map(String::from_iter);
    let prompts = prop::collection::vec((letters, chance(0.2)), PROMPTS);
    (chance(0.3), prompts, prop::collection::vec(step, 1..40)).prop_map(
        |(is_hybrid, prompts, steps)| History {
            is_hybrid,
            prompts,
            steps,
        },
    )
}

/// A prompt with its engine hashes.
struct KnownPrompt {
    request: Request,
    hashes: Vec<EngineBlockHash>,
}

impl Operation {
    /// Returns the event of a [`Misreport`](Self::Misreport).
    fn misreported(&self, prompts: &[KnownPrompt]) -> Option<KvEvent> {
        let Self::Misreport {
            prompt,
            first,
            parent,
        } = self
        else {
            return None;
        };
        let KnownPrompt { request, hashes } = &prompts[*prompt];
        let parent = parent.map(|(prompt, block)| *block.get(&prompts[prompt].hashes));
        let stored = request.store(first.index(hashes.len())..hashes.len());
        Some(KvEvent::BlockStored(
            stored.with_parent(parent).with_tier(Tier::External),
        ))
    }
}

struct ModelEngine {
    is_hybrid: bool,
    copies: BTreeMap<(Tier, Group, EngineBlockHash), usize>,
}

impl ModelEngine {
    fn holds(&self, tier: Tier, group: u16, block: EngineBlockHash) -> bool {
        self.copies.contains_key(&(tier, Group(group), block))
    }

    /// Returns the longest prefix on the device that the engine can reuse, of at most `max_blocks`
    /// blocks.
    fn reusable(&self, prompt: &KnownPrompt, max_blocks: usize) -> usize {
        let hashes = &prompt.hashes;
        let held = hashes
            .iter()
            .take(max_blocks)
            .take_while(|block| self.holds(Tier::Device, 0, **block))
            .count();
        let has_window = |end: &usize| {
            let window = &hashes[end.saturating_sub(WINDOW)..*end];
            !self.is_hybrid
                || window
                    .iter()
                    .all(|block| self.holds(Tier::Device, 1, *block))
        };
        (0..=held).rev().find(has_window).unwrap()
    }

    /// Returns the number of leading blocks that are on the device or in a chunk.
    fn held_on_any_tier(&self, prompt: &KnownPrompt) -> usize {
        let is_held = |block: &usize| {
            let chunk = prompt.hashes.get(block / CHUNK * CHUNK + CHUNK - 1);
            self.holds(Tier::Device, 0, prompt.hashes[*block])
                || chunk.is_some_and(|last| self.holds(Tier::Host, 0, *last))
        };
        (0..prompt.hashes.len()).take_while(is_held).count()
    }

    fn run(&mut self, operation: &Operation, prompts: &[KnownPrompt]) -> Vec<KvEvent> {
        let stores = match operation {
            Operation::Serve { prompt, reused } => self.serve(&prompts[*prompt], *reused),
            Operation::Offload { prompt } => self.offload(&prompts[*prompt]),
            Operation::Misreport { .. } => Vec::new(),
            Operation::Evict(choice) => return self.evict(choice).into_iter().collect(),
            Operation::Clear => {
                self.copies.retain(|(tier, ..), _| *tier != Tier::Device);
                return vec![KvEvent::AllBlocksCleared];
            }
        };
        for stored in &stores {
            for block in &stored.block_hashes {
                *self
                    .copies
                    .entry((stored.tier.clone(), stored.group, *block))
                    .or_default() += 1;
            }
        }
        stores.into_iter().map(KvEvent::BlockStored).collect()
    }

    fn serve(&self, prompt: &KnownPrompt, reused: usize) -> Vec<BlockStored> {
        let computed = self.reusable(prompt, reused)..prompt.hashes.len();
        if computed.is_empty() {
            return Vec::new();
        }
        let full = prompt.request.store(computed);
        if !self.is_hybrid {
            return vec![full];
        }
        let window = full
            .clone()
            .with_group(Group(1))
            .with_kind(Some(GroupKind::SlidingWindow));
        vec![
            full,
            window.with_sliding_window(Some((WINDOW * BLOCK + 1) as u32)),
        ]
    }

    /// Announces each new chunk as LMCache does: as one large block, with the hash of its last
    /// device block.
    fn offload(&self, prompt: &KnownPrompt) -> Vec<BlockStored> {
        if self.is_hybrid {
            return Vec::new();
        }
        let ends = (CHUNK..=self.reusable(prompt, usize::MAX)).step_by(CHUNK);
        let chunk = |end: usize| {
            let mut stored = prompt.request.store(end - CHUNK..end);
            stored.block_hashes.drain(..CHUNK - 1);
            stored.extra_keys.truncate(1);
            stored
                .with_block_size((CHUNK * BLOCK) as u32)
                .with_tier(Tier::Host)
        };
        ends.filter(|end| !self.holds(Tier::Host, 0, prompt.hashes[end - 1]))
            .map(chunk)
            .collect()
    }

    fn evict(&mut self, choice: &prop::sample::Index) -> Option<KvEvent> {
        let position = choice.index(self.copies.len().max(1));
        let (key, copies) = self.copies.iter_mut().nth(position)?;
        let key = key.clone();
        *copies -= 1;
        if *copies == 0 {
            self.copies.remove(&key);
        }
        let (tier, group, block) = key;
        Some(KvEvent::BlockRemoved(
            BlockRemoved::new(vec![block])
                .with_tier(tier)
                .with_group(group),
        ))
    }
}

impl History {
    fn engine(&self) -> ModelEngine {
        ModelEngine {
            is_hybrid: self.is_hybrid,
            copies: BTreeMap::new(),
        }
    }

    fn known_prompts(&self) -> Vec<KnownPrompt> {
        let known = |(letters, has_salt): &(String, bool)| {
            let request = Request {
                salt: has_salt.then_some("salt"),
                ..Request::new(letters)
            };
            KnownPrompt {
                hashes: request.hashes(),
                request,
            }
        };
        self.prompts.iter().map(known).collect()
    }

    fn batches(&self) -> impl Iterator<Item = &[Step]> {
        self.steps.chunk_by(|_, next| !next.starts_batch)
    }
}

proptest! {
    #![proptest_config(kvindex_testkit::cases(100, 50_000))]

    #[test]
    fn dividing_requests_into_other_batches_never_changes_a_match(history in history()) {
        let prompts = history.known_prompts();
        let mut engine = history.engine();
        let mut joined = Rig::new(vllm("0.36.0"));
        let mut divided = Rig::new(vllm("0.36.0"));
        for steps in history.batches() {
            let events: Vec<_> = steps.iter().map(|step| engine.run(&step.operation, &prompts)).collect();
            joined.apply(events.concat());
            for step_events in events {
                divided.apply(step_events);
            }
            for KnownPrompt { request, .. } in &prompts {
                for tier in [None, Some("device"), Some("host")] {
                    prop_assert_eq!(joined.matched_on(request, tier), divided.matched_on(request, tier), "{:?}", tier);
                }
            }
        }
    }

    #[test]
    fn late_match_never_exceeds_both_the_engine_and_a_complete_index(history in history(), join in 1..12usize) {
        let prompts = history.known_prompts();
        let mut engine = history.engine();
        let mut complete = Rig::new(vllm("0.36.0"));
        let mut late = Rig::new(vllm("0.36.0"));
        for (seq, steps) in history.batches().enumerate() {
            let events: Vec<_> = steps.iter().flat_map(|step| engine.run(&step.operation, &prompts)).collect();
            complete.apply(events.clone());
            if seq < join || steps[0].is_lost {
                late.next_seq += 1;
                continue;
            }
            for step in steps.iter().filter(|step| step.is_sampled) {
                if let Operation::Serve { prompt, .. } = step.operation {
                    late.force_sample(&prompts[prompt].request);
                }
            }
            late.apply(events);
            for prompt in &prompts {
                let on_device = (Some("device"), engine.reusable(prompt, usize::MAX));
                let on_any_tier = (None, engine.held_on_any_tier(prompt));
                for (tier, held) in [on_device, on_any_tier] {
                    let bound = held.max(complete.matched_on(&prompt.request, tier));
                    let matched = late.matched_on(&prompt.request, tier);
                    prop_assert!(matched <= bound, "batch {seq}, {tier:?}: {matched} > {bound}");
                }
            }
        }
    }

    #[test]
    fn wrong_parents_on_another_tier_misplace_no_device_block(history in history(), join in 0..12usize) {
        let prompts = history.known_prompts();
        let mut engine = history.engine();
        let mut plain = Rig::new(vllm("0.36.0"));
        let mut with_store = Rig::new(vllm("0.36.0"));
        for (seq, step) in history.steps.iter().enumerate() {
            let events = engine.run(&step.operation, &prompts);
            let misreported = step.operation.misreported(&prompts);
            for (rig, further) in [(&mut plain, None), (&mut with_store, misreported)] {
                follow(rig, step, seq >= join, &prompts, events.iter().cloned().chain(further));
            }
            for prompt in &prompts {
                // The store's copy of an evicted device block is a further parent, so the match may
                // be longer.
                let least = plain.matched_on(&prompt.request, Some("device"));
                let most = least.max(engine.reusable(prompt, usize::MAX));
                let matched = with_store.matched_on(&prompt.request, Some("device"));
                prop_assert!((least..=most).contains(&matched), "step {seq}: {matched} is not in {least}..={most}");
            }
        }
    }

    #[test]
    fn invented_hashes_change_no_match_by_tokens(history in history(), join in 1..12usize) {
        let prompts = history.known_prompts();
        let mut engine = history.engine();
        let mut plain = Rig::sglang();
        let mut attacked = Rig::sglang();
        for (seq, step) in history.steps.iter().enumerate() {
            let events = engine.run(&step.operation, &prompts);
            if let Operation::Serve { prompt, .. } = step.operation {
                // The caller claims that all other prompts precede this one.
                let claimed = prompts.iter().chain([&prompts[prompt]]);
                attacked.force_hash_sample(claimed.flat_map(|known| known.hashes.clone()).collect());
            }
            for rig in [&mut plain, &mut attacked] {
                follow(rig, step, seq >= join, &prompts, events.iter().cloned());
            }
            for KnownPrompt { request, .. } in &prompts {
                for tier in [None, Some("device")] {
                    prop_assert_eq!(attacked.matched_on(request, tier), plain.matched_on(request, tier), "step {}", seq);
                }
            }
        }
    }
}

/// Applies a step as one batch, unless the index misses it.
fn follow(
    rig: &mut Rig,
    step: &Step,
    has_joined: bool,
    prompts: &[KnownPrompt],
    events: impl Iterator<Item = KvEvent>,
) {
    if !has_joined || step.is_lost {
        rig.next_seq += 1;
        return;
    }
    if let Operation::Serve { prompt, .. } = step.operation
        && step.is_sampled
    {
        rig.force_sample(&prompts[prompt].request);
    }
    rig.apply(events.collect::<Vec<_>>());
}
