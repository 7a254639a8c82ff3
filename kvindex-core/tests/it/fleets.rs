//! Matches in fleets whose owners fill several words, and more words than are processed at once.
//! Random histories are too small to reach this.

use std::cmp::Reverse;

use kvindex_core::{
    Command, Filter, IndexLimits, KvEvent, KvIndex, Query, Tier, WorkerMatch, WorkerSpec,
};

use crate::rig::{
    BLOCK, Feed, MODEL, Rig, compare_lengths, find_checked, on_host, removed, spec, stored, tokens,
};

/// Chains that branch at the start, in the middle and near the end.
const CHAINS: [&str; 4] = [
    "abcdefghijklmnop",
    "abcdefghABCDEFGH",
    "abcdefghijklmnOP",
    "qrstuvwxyz",
];

/// Returns numbers below `n` from a fixed sequence.
fn draw(state: &mut u64, n: usize) -> usize {
    *state = state
        .wrapping_mul(6_364_136_223_846_793_005)
        .wrapping_add(1_442_695_040_888_963_407);
    (*state >> 33) as usize % n
}

/// Queries whole chains, prefixes of them, and one that continues with blocks which were never
/// stored.
fn compare_all(rig: &Rig) {
    for chain in CHAINS {
        for end in [1, 8, 9, chain.len()] {
            compare_lengths(&rig.index, &chain.as_bytes()[..end.min(chain.len())]);
        }
        compare_lengths(&rig.index, format!("{chain}!?").as_bytes());
    }
}

#[test]
fn lengths_are_correct_for_fleets_of_all_sizes() {
    let mut state = 11;
    for size in [3, 64, 65, 200, 700] {
        let names: Vec<String> = (0..size).map(|i| format!("w{i:04}")).collect();
        let mut rig = Rig::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
        let mut held = Vec::new();
        for name in &names {
            let chain = CHAINS[draw(&mut state, 4)];
            // Most workers hold the whole chain, so that whole words end together. The others end
            // anywhere.
            let end = if draw(&mut state, 3) > 0 {
                chain.len()
            } else {
                1 + draw(&mut state, chain.len())
            };
            rig.store(name, &chain[..end], 0);
            held.push((name, chain, end));
        }
        compare_all(&rig);
        for (name, chain, end) in held.iter().step_by(3) {
            for last in (end / 2..*end).rev() {
                rig.remove(name, &chain[..=last]);
            }
        }
        compare_all(&rig);
        rig.index.internal().check_invariants().unwrap();
    }
}

#[test]
fn lengths_are_correct_if_few_workers_match_far() {
    let names: Vec<String> = (0..700).map(|i| format!("w{i:04}")).collect();
    let mut rig = Rig::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
    for (i, name) in names.iter().enumerate() {
        let chain = CHAINS[usize::from(i == 699)];
        // All workers hold the beginning, then one word of them, then two words, then only the
        // first and the last.
        let end = match i {
            0 | 699 => 16,
            128..192 => 10,
            450..460 => 12,
            _ => 8,
        };
        rig.store(name, &chain[..end], 0);
    }
    compare_all(&rig);
}

/// A worker that holds parts of one chain on the device and on the host.
struct Tiered {
    spec: WorkerSpec,
    chain: &'static [u8],
    /// Blocks per host event. Without `offload_chunk`, the index must guess that they form a chunk.
    chunk: usize,
    /// For each block of the chain, whether the device holds it, and whether the host does.
    held: [Vec<bool>; 2],
}

impl Tiered {
    /// Registers a random worker and stores its blocks. Each tier may have a hole.
    fn add(rig: &mut Rig, name: &str, state: &mut u64) -> Self {
        let chain = CHAINS[draw(state, 4)].as_bytes();
        let chunk = [1, 1, 1, 2, 4][draw(state, 5)];
        let spec = spec(name)
            .with_offload_chunk((chunk == 1 && draw(state, 2) == 0).then_some(1))
            .with_role(Some(["prefill", "decode"][draw(state, 2)].into()))
            .with_labels([("zone".into(), ["x", "y", "z"][draw(state, 3)].into())].into());
        rig.index.feed(&Command::register(spec.clone()));
        let ends = [
            1 + draw(state, chain.len()),
            draw(state, chain.len() / chunk + 1) * chunk,
        ];
        rig.send(
            name,
            vec![KvEvent::BlockStored(stored(name, &chain[..ends[0]], 0))],
        );
        for from in (0..ends[1]).step_by(chunk) {
            rig.send(
                name,
                vec![on_host(KvEvent::BlockStored(stored(
                    name,
                    &chain[..from + chunk],
                    from,
                )))],
            );
        }
        let mut held = ends.map(|end| {
            (0..chain.len())
                .map(|block| block < end)
                .collect::<Vec<_>>()
        });
        for (tier, held) in held.iter_mut().enumerate() {
            let hole = draw(state, 2 * chain.len());
            if held.get(hole) == Some(&true) {
                held[hole] = false;
                let event = KvEvent::BlockRemoved(removed(name, &chain[..=hole]));
                rig.send(name, vec![if tier == 0 { event } else { on_host(event) }]);
            }
        }
        Self {
            spec,
            chain,
            chunk,
            held,
        }
    }

    fn is_accepted(&self, filter: &Filter<'_>) -> bool {
        filter
            .role
            .is_none_or(|role| self.spec.role.as_deref() == Some(role))
            && filter
                .labels
                .iter()
                .all(|(key, value)| self.spec.labels[*key] == *value)
            && (filter.candidates.is_empty() || filter.candidates.contains(&self.spec.id.as_str()))
    }

    /// Returns the matched blocks, the prefix on the device, and the matched blocks on the device.
    fn serves(&self, path: &[u8], only: Option<&str>) -> [usize; 3] {
        let common = self
            .chain
            .iter()
            .zip(path)
            .take_while(|(one, other)| one == other)
            .count();
        let counts =
            [Tier::Device, Tier::Host].map(|tier| only.is_none_or(|name| name == tier.name()));
        let holds =
            |tier: usize, block: usize| counts[tier] && block < common && self.held[tier][block];
        let in_whole_chunk =
            |block: usize| (0..self.chunk).all(|i| holds(1, block - block % self.chunk + i));
        let matched = (0..common)
            .take_while(|block| holds(0, *block) || in_whole_chunk(*block))
            .count();
        let prefix = (0..common).take_while(|block| holds(0, *block)).count();
        // A load of less than one chunk is none.
        let matched = if matched - prefix < self.chunk {
            prefix
        } else {
            matched
        };
        let on_device = (0..matched).map(|block| holds(0, block));
        [
            matched,
            on_device.clone().take_while(|held| *held).count(),
            on_device.filter(|held| *held).count(),
        ]
    }
}

/// Returns the same numbers as [`Tiered::serves`].
fn served(found: &WorkerMatch) -> [usize; 3] {
    assert_eq!(found.matched_tokens, found.matched_blocks * BLOCK as usize);
    assert_eq!(
        found.tiers.last().map_or(0, |part| part.prefix_blocks),
        found.matched_blocks
    );
    let device = found.tiers.iter().find(|part| part.tier == Tier::Device);
    let (prefix, blocks) = device.map_or((0, 0), |part| (part.prefix_blocks, part.blocks));
    [found.matched_blocks, prefix, blocks]
}

#[test]
fn tiers_and_filters_are_correct_in_a_large_fleet() {
    let filters = [
        Filter::default(),
        Filter::default().with_role(Some("decode")),
        Filter::default()
            .with_role(Some("prefill"))
            .with_labels(&[("zone", "y")]),
        Filter::default().with_candidates(&["w007", "w150", "w299"]),
        Filter::default().with_tier(Some(Tier::Device.name())),
        Filter::default()
            .with_tier(Some(Tier::Host.name()))
            .with_labels(&[("zone", "x")]),
    ];
    let paths = CHAINS
        .iter()
        .flat_map(|chain| [1, 7, 9, chain.len()].map(|end| &chain.as_bytes()[..end]));
    let [one, eight] = [1, 8].map(|shards| {
        let index = KvIndex::with_shards(shards, IndexLimits::default());
        let mut rig = Rig { index, now_ms: 0 };
        let mut state = 5;
        let mut answers = Vec::new();
        let fleet: Vec<Tiered> = (0..300)
            .map(|i| Tiered::add(&mut rig, &format!("w{i:03}"), &mut state))
            .collect();
        rig.index.internal().check_invariants().unwrap();
        for (path, filter) in paths
            .clone()
            .flat_map(|path| filters.map(|filter| (path, filter)))
        {
            let accepted = fleet.iter().filter(|worker| worker.is_accepted(&filter));
            let mut expected: Vec<_> = accepted
                .map(|it| (&it.spec.id, it.serves(path, filter.tier)))
                .collect();
            expected.sort_by_key(|(id, served)| (Reverse(served[0]), *id));
            let found = find_checked(
                &rig.index,
                &Query::tokens(MODEL, &tokens(path)).with_filter(filter),
            );
            assert_eq!(found.workers.len(), expected.len(), "{filter:?}");
            for (found, expected) in found.workers.iter().zip(expected) {
                assert_eq!(
                    (&found.worker.id, served(found)),
                    expected,
                    "{path:?}, {filter:?}, {shards} shards"
                );
            }
            answers.push(found);
        }
        answers
    });
    assert!(one == eight, "the number of shards changes an answer");
}
