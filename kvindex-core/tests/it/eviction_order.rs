//! Eviction takes leaves before their prefixes, on random histories of engines that announce each
//! block once.

use std::collections::{BTreeMap, BTreeSet};

use kvindex_core::command::{Batch, Change, StoredChain, StreamEvents};
use kvindex_core::engine::GroupKind;
use kvindex_core::hash::LocalBlockHash;
use kvindex_core::ids::{Generation, Group};
use kvindex_core::internal::EvictionBudget;
use kvindex_core::worker::CopyPolicy;
use kvindex_core::{
    BatchSeq, Command, EngineBlockHash, KvEvent, KvIndex, Prompt, Query, SequenceHash, Tier,
};

use crate::history::{Dice, local};
use crate::rig::{
    Feed, MODEL, Rig, evict, eviction, on_host, placed, removed, spec, stored, stream,
};

/// Workers with their tenants.
const WORKERS: [(&str, &str); 4] = [("a", "one"), ("b", "one"), ("c", "one"), ("d", "two")];
const FULL: Group = Group(0);
const SECOND: Group = Group(1);

/// The engines of a history. A hash unit is one token.
#[derive(Debug, Clone, Copy)]
struct Engines {
    /// Kind of the group beside full attention. Its blocks have one token.
    second: Option<GroupKind>,
    /// Tokens per block of full attention.
    block: usize,
    tiers: &'static [Tier],
    /// Tokens between two points at which prompts can diverge.
    span: usize,
}

const PLAIN: Engines = Engines {
    second: None,
    block: 1,
    tiers: &[Tier::Device],
    span: 1,
};
const TIERS: &[Tier] = &[Tier::Device, Tier::Host, Tier::Disk];

/// A worker's number, a group and a block.
type EntryKey = (usize, Group, SequenceHash);

struct ReplicaPair {
    engines: Engines,
    dice: Dice,
    /// Two replicas. The second one is restored from snapshots now and then.
    indexes: [KvIndex; 2],
    prompts: Vec<Vec<LocalBlockHash>>,
}

fn chain(prompt: &[LocalBlockHash]) -> Vec<SequenceHash> {
    let next = |before: &mut Option<SequenceHash>, local: &LocalBlockHash| {
        *before = Some(SequenceHash::chain(*before, *local));
        *before
    };
    prompt.iter().scan(None, next).collect()
}

/// The first two workers compute the same engine hashes.
fn engine_hash(worker: usize, block: SequenceHash) -> EngineBlockHash {
    EngineBlockHash(block.0 ^ (worker as u64 / 2))
}

impl ReplicaPair {
    fn new(engines: Engines, seed: u64) -> Self {
        let mut world = Self {
            engines,
            dice: Dice::new(seed),
            indexes: Default::default(),
            prompts: Vec::new(),
        };
        for (name, tenant) in WORKERS {
            let spec = spec(name)
                .with_tenant(tenant.into())
                .with_copies(CopyPolicy::Set);
            world.apply(&Command::register(spec));
        }
        world
    }

    fn apply(&mut self, command: &Command) {
        let [first, second] = &self.indexes;
        assert_eq!(first.apply(command), second.apply(command));
    }

    fn send(&mut self, worker: usize, changes: Vec<Change>) {
        let stream = stream(WORKERS[worker].0);
        let applied = self.indexes[0]
            .stream(&stream)
            .and_then(|stamp| stamp.applied);
        let seq = BatchSeq(applied.map_or(0, |seq| seq.0 + 1));
        self.apply(&Command::Events(
            StreamEvents::new(
                stream,
                Generation(0),
                vec![Batch::new(seq, changes.into())].into(),
            )
            .with_at_ms(1),
        ));
    }

    /// Returns the entries of the index, each with its number of tiers.
    fn entries(&self) -> BTreeMap<EntryKey, usize> {
        let mut entries = BTreeMap::new();
        for block in placed(&self.indexes[0]) {
            let worker = WORKERS
                .iter()
                .position(|(name, _)| *name == block.stream.worker.as_str())
                .unwrap();
            *entries
                .entry((worker, block.group, block.hash))
                .or_default() += 1;
        }
        entries
    }

    /// Returns the number of leading tokens for which a worker holds every block of full attention.
    fn reachable(
        &self,
        entries: &BTreeMap<EntryKey, usize>,
        worker: usize,
        chain: &[SequenceHash],
    ) -> usize {
        let ends = chain
            .chunks_exact(self.engines.block)
            .filter_map(<[_]>::last);
        ends.take_while(|end| entries.contains_key(&(worker, FULL, **end)))
            .count()
            * self.engines.block
    }

    fn matched(&self, worker: usize, chain: &[SequenceHash]) -> usize {
        let (name, tenant) = WORKERS[worker];
        let prompt = Prompt::SequenceHashes(chain);
        let query = Query::new(MODEL, prompt)
            .with_tenant(tenant)
            .with_block_size(Some(1));
        let found = self.indexes[0].find(&query).unwrap();
        found
            .workers
            .iter()
            .find(|it| it.worker.id.as_str() == name)
            .map_or(0, |it| it.matched_tokens)
    }

    /// Returns a part of an earlier prompt, followed by spans of two letters.
    fn next_prompt(&mut self) -> Vec<LocalBlockHash> {
        let Engines { block, span, .. } = self.engines;
        let mut prompt = if self.prompts.is_empty() {
            Vec::new()
        } else {
            self.dice.pick(&self.prompts)
        };
        prompt.truncate(self.dice.below(prompt.len() / span + 1) * span);
        for _ in 0..1 + self.dice.below(5) {
            prompt.extend(vec![local(&[self.dice.below(2) as u8]); span]);
        }
        prompt.resize(prompt.len().next_multiple_of(block), local(&[0]));
        prompt
    }

    fn is_on_device(&self, worker: usize, block: SequenceHash) -> bool {
        placed(&self.indexes[0]).any(|held| {
            held.stream.worker.as_str() == WORKERS[worker].0
                && held.tier == Tier::Device
                && held.hash == block
        })
    }

    /// Announces the blocks of a prompt after those that the worker holds.
    fn store(&mut self, worker: usize, prompt: Vec<LocalBlockHash>) {
        let chain = chain(&prompt);
        let from = self.reachable(&self.entries(), worker, &chain);
        let mut tier = self.dice.pick(self.engines.tiers);
        // An engine's device continues only a prefix that it holds itself.
        if tier == Tier::Device && from > 0 && !self.is_on_device(worker, chain[from - 1]) {
            tier = Tier::Host;
        }
        let run = |group, kind, hashes_per_block: usize| {
            StoredChain::new(
                1,
                chain[from..]
                    .chunks(hashes_per_block)
                    .map(|it| engine_hash(worker, it[hashes_per_block - 1]))
                    .collect(),
                prompt[from..].into(),
            )
            .with_hashes_per_block(hashes_per_block as u32)
            .with_tier(tier.clone())
            .with_group(group)
            .with_kind(Some(kind))
            .with_sliding_window((kind == GroupKind::SlidingWindow).then_some(3))
            .with_parent(
                chain[..from]
                    .last()
                    .map(|parent| engine_hash(worker, *parent)),
            )
        };
        let mut runs = vec![run(FULL, GroupKind::Full, self.engines.block)];
        if let Some(kind) = self.engines.second {
            let mut second = run(SECOND, kind, 1);
            if kind == GroupKind::Mamba {
                second.engine_hashes = second.engine_hashes.last().copied().into_iter().collect();
            }
            runs.insert(self.dice.below(2), second);
        }
        self.send(worker, runs.into_iter().map(Change::Stored).collect());
        self.prompts.push(prompt);
    }

    /// Removes any part of a prompt, also one in the middle, from some workers.
    fn remove(&mut self) {
        let chain = chain(&self.dice.pick(&self.prompts));
        let start = self.dice.below(chain.len());
        let blocks = &chain[start..=start + self.dice.below(chain.len() - start)];
        for worker in self.dice.below(2)..WORKERS.len() {
            let groups = if self.dice.chance(50) {
                &[FULL, SECOND][..]
            } else {
                &[SECOND]
            };
            let owners = self
                .engines
                .tiers
                .iter()
                .flat_map(|tier| groups.iter().map(move |group| (tier, group)));
            let removals = owners.map(|(tier, group)| {
                Change::removed(
                    tier.clone(),
                    *group,
                    blocks
                        .iter()
                        .map(|block| engine_hash(worker, *block))
                        .collect(),
                )
            });
            self.send(worker, removals.collect());
        }
    }

    /// Restores the second replica worker by worker, as from the snapshots of shards. Its runs then
    /// differ.
    fn restore(&mut self) {
        let restored = KvIndex::default();
        let first = self.dice.below(WORKERS.len());
        for (name, _) in WORKERS.iter().cycle().skip(first).take(WORKERS.len()) {
            restored
                .import(&self.indexes[1].export(&[stream(name).worker]))
                .unwrap();
        }
        self.indexes[1] = restored;
    }

    /// Stores a prompt whose end no other one has, below a prefix that the worker holds.
    fn store_newest(&mut self, worker: usize) -> Vec<SequenceHash> {
        let mut prompt = self.next_prompt();
        prompt.truncate(self.reachable(&self.entries(), worker, &chain(&prompt)));
        let letter = local(&self.prompts.len().to_le_bytes());
        prompt.extend(vec![letter; 2 * self.engines.block * self.engines.span]);
        self.store(worker, prompt.clone());
        chain(&prompt)
    }

    /// Returns a budget of up to all entries that are not part of the newest prompts.
    fn budget(&mut self, newest: &[(usize, Vec<SequenceHash>)]) -> EvictionBudget {
        let blocks = newest
            .iter()
            .flat_map(|(worker, chain)| chain.iter().map(|it| (WORKERS[*worker].1, *it)));
        let blocks: BTreeSet<(&str, SequenceHash)> = blocks.collect();
        let mut budget = EvictionBudget::new();
        for ((worker, _, block), tiers) in self.entries() {
            if !blocks.contains(&(WORKERS[worker].1, block)) {
                *budget.entry(WORKERS[worker].1.to_owned()).or_default() += tiers;
            }
        }
        // Without its parent, a run keeps the whole run of a further ancestor, so some old blocks
        // go last.
        let percent = self.dice.pick(if self.engines.block == 1 {
            &[5, 30, 60, 100]
        } else {
            &[5, 15, 30, 50]
        });
        budget
            .values_mut()
            .for_each(|entries| *entries = *entries * percent / 100);
        budget
    }

    fn evict(&mut self) {
        let newest = [0, 2, 3].map(|worker| (worker, self.store_newest(worker)));
        let newest_matched = newest
            .each_ref()
            .map(|(worker, chain)| self.matched(*worker, chain));
        let budget = self.budget(&newest);
        let chains: Vec<Vec<SequenceHash>> =
            self.prompts.iter().map(|prompt| chain(prompt)).collect();
        let cases = || {
            (0..WORKERS.len()).flat_map(|worker| chains.iter().map(move |chain| (worker, chain)))
        };
        let before = self.entries();
        let held = self.indexes[0].stats().entries;
        let matched: Vec<usize> = cases()
            .map(|(worker, chain)| self.matched(worker, chain))
            .collect();
        let plan = self.indexes[self.dice.below(2)]
            .internal()
            .plan_eviction(&budget, 1, |_| true);
        plan.iter().for_each(|command| self.apply(command));
        let after = self.entries();
        assert!(held - self.indexes[0].stats().entries >= budget.values().sum());
        for ((worker, chain), matched) in cases().zip(matched) {
            let holds = |block: &SequenceHash| {
                [FULL, SECOND]
                    .iter()
                    .any(|it| after.contains_key(&(worker, *it, *block)))
            };
            let was = self.reachable(&before, worker, chain);
            let is = self.reachable(&after, worker, chain);
            let cut_off = chain[is..was]
                .iter()
                .skip(self.engines.block - 1)
                .filter(|block| holds(block))
                .count();
            assert_eq!(
                cut_off, 0,
                "entries remain after token {is}, where the prefix now ends"
            );
            if chain[..matched].last().is_some_and(holds) {
                assert_eq!(
                    self.matched(worker, chain),
                    matched,
                    "the last block of the match remains"
                );
            }
        }
        for ((worker, chain), matched) in newest.iter().zip(newest_matched) {
            assert_eq!(self.matched(*worker, chain), matched, "a newest prompt");
            // A hybrid model cannot use a prefix whose groups are on different tiers.
            if self.engines.second.is_none() || self.engines.tiers.len() == 1 {
                assert_eq!(matched, chain.len());
            }
        }
        assert_eq!(
            self.indexes[0].internal().digest(),
            self.indexes[1].internal().digest()
        );
        self.indexes
            .iter()
            .for_each(|index| index.internal().check_invariants().unwrap());
    }
}

/// Runs `histories` histories in the full tier, and a fifth of them otherwise.
fn check(engines: Engines, histories: u64) {
    for seed in kvindex_testkit::seeds(histories.div_ceil(5), histories) {
        println!("seed {seed} of {engines:?}");
        let mut world = ReplicaPair::new(engines, seed);
        for step in 1..=48 {
            match world.dice.below(10) {
                _ if step % 16 == 0 => world.evict(),
                0 | 1 if !world.prompts.is_empty() => world.remove(),
                2 => world.restore(),
                _ => {
                    let worker = world.dice.below(WORKERS.len());
                    let prompt = world.next_prompt();
                    world.store(worker, prompt);
                }
            }
        }
    }
}

#[test]
fn prefixes_outlive_their_leaves() {
    check(PLAIN, 200);
}

#[test]
fn prefixes_outlive_leaves_on_other_tiers() {
    check(
        Engines {
            tiers: TIERS,
            ..PLAIN
        },
        200,
    );
}

#[test]
fn prefixes_of_hybrid_models_outlive_their_leaves() {
    for second in [GroupKind::SlidingWindow, GroupKind::Mamba].map(Some) {
        check(Engines { second, ..PLAIN }, 100);
        check(
            Engines {
                second,
                tiers: TIERS,
                ..PLAIN
            },
            100,
        );
    }
}

#[test]
fn prefixes_outlive_leaves_that_diverge_within_a_large_block() {
    for second in [GroupKind::SlidingWindow, GroupKind::Mamba].map(Some) {
        check(
            Engines {
                second,
                block: 5,
                ..PLAIN
            },
            200,
        );
    }
}

#[test]
fn prefixes_outlive_leaves_in_chains_of_several_runs() {
    check(
        Engines {
            span: 1100,
            ..PLAIN
        },
        1,
    );
    check(
        Engines {
            second: Some(GroupKind::Mamba),
            block: 3,
            span: 1100,
            ..PLAIN
        },
        1,
    );
}

/// The host holds chunks of four blocks by their last hash. The second chunk of the newest prompt
/// begins in a run that is gone, and so is the end of the run before it.
#[test]
fn chunks_outlive_a_leaf_whose_parent_has_left_the_tree() {
    let mut rig = Rig::new(&[]);
    rig.index
        .feed(&Command::register(spec("a").with_offload_chunk(Some(4))));
    let offload = |rig: &mut Rig, path: &str| {
        let mut last = stored("a", path.as_bytes(), path.len() - 1);
        last.parent = None;
        last.token_ids = Vec::new();
        last.block_size = 0;
        rig.send("a", vec![on_host(KvEvent::BlockStored(last))]);
    };
    rig.store("a", "abcdefgh", 0);
    offload(&mut rig, "abcd");
    rig.store("a", "abcdeijk", 5);
    rig.store("a", "pqrs", 0);
    offload(&mut rig, "pqrs");
    rig.store("a", "abcdeimn", 6);
    offload(&mut rig, "abcdeimn");
    for path in ["abcdefgh", "pqrs", "abcdeijk", "abcdeimn"].map(str::as_bytes) {
        rig.send(
            "a",
            (1..=path.len())
                .map(|end| KvEvent::BlockRemoved(removed("a", &path[..end])))
                .collect(),
        );
    }
    assert_eq!((rig.hit("a", "abcdeimn"), rig.hit("a", "pqrs")), (8, 4));
    evict(&rig.index, 1);
    assert_eq!((rig.hit("a", "abcdeimn"), rig.hit("a", "pqrs")), (8, 0));
}

/// Returns an index in which a prompt of `depth` blocks is divided into as many runs, and the
/// prompt.
fn nested_runs(depth: usize) -> (Rig, String) {
    let mut rig = Rig::new(&["a"]);
    let path = "x".repeat(depth);
    for from in 0..depth {
        rig.store("a", &format!("{}y", &path[..=from]), from);
    }
    (rig, path)
}

/// A round of eviction may end early in a cluster, and queries run between its steps.
#[test]
fn plan_lists_each_block_before_its_prefix() {
    let (mut rig, path) = nested_runs(20);
    // The first blocks move to a run with a higher number than those below it.
    rig.remove("a", "x");
    rig.remove("a", "xy");
    rig.store("a", "pq", 0);
    rig.store("a", "x", 0);
    let [Command::Evict(plan)] = &eviction(&rig.index, usize::MAX)[..] else {
        panic!("one owner")
    };
    let at = |end| {
        plan.hashes
            .iter()
            .position(|it| *it == crate::rig::engine_hash("a", &path.as_bytes()[..end]))
    };
    assert!((1..path.len()).all(|end| at(end + 1).unwrap() < at(end).unwrap()));
}

#[test]
fn planning_visits_each_run_a_few_times_however_deep_the_tree_is() {
    let (rig, _) = nested_runs(3000);
    assert_eq!(rig.index.stats().runs, 3000);
    let before = kvindex_core::internal::visits::total();
    assert!(!eviction(&rig.index, 5000).is_empty());
    let visits = kvindex_core::internal::visits::total() - before;
    assert!(visits <= 8 * 3000, "{visits}");
}
