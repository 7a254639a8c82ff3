//! Cost of queries for a model whose engine has many KV-cache groups.
//!
//! `cargo test -p kvindex-core --test it many_groups -- --ignored --nocapture` prints the times.

use std::time::{Duration, Instant};

use kvindex_core::command::{Batch, Change, StoredChain, StreamEvents};
use kvindex_core::engine::GroupKind;
use kvindex_core::hash::{BlockHasher, HashScheme, LocalBlockHash};
use kvindex_core::ids::{Generation, Group, Registration};
use kvindex_core::{BatchSeq, Command, EngineBlockHash, KvIndex, Matches, Prompt, Query, Tier};

use crate::rig::{MODEL, spec, stream};

const BLOCK: u32 = 16;
const GROUPS: u16 = 64;
const ENGINES: usize = 16;
const LENGTH: usize = 1000;

/// Returns the tokens of a prompt with this many blocks. Prompts with the same seed share a prefix.
fn prompt(seed: u32, blocks: usize) -> Vec<u32> {
    (0..blocks as u32 * BLOCK)
        .map(|token| token.wrapping_mul(2_654_435_761) ^ seed)
        .collect()
}

fn locals(tokens: &[u32]) -> Vec<LocalBlockHash> {
    let mut hasher = BlockHasher::new();
    tokens
        .chunks_exact(BLOCK as usize)
        .map(|block| hasher.local(block, &[]))
        .collect()
}

/// Returns the engine hash of a prompt's block.
fn name(seed: u32, block: usize) -> EngineBlockHash {
    EngineBlockHash(((u64::from(seed) + 1) << 32) | (block as u64 + 1))
}

/// Returns blocks of a prompt as announced by one group.
fn run(group: u16, seed: u32, blocks: std::ops::Range<usize>) -> StoredChain {
    StoredChain {
        lora: None,
        block_size: BLOCK,
        hashes_per_block: 1,
        scheme: HashScheme::default(),
        tier: Tier::Device,
        group: Group(group),
        kind: Some(GroupKind::Full),
        sliding_window: None,
        parent: blocks.start.checked_sub(1).map(|parent| name(seed, parent)),
        engine_hashes: blocks.clone().map(|block| name(seed, block)).collect(),
        local_hashes: locals(&prompt(seed, blocks.end))[blocks].to_vec().into(),
    }
}

fn send(index: &KvIndex, worker: &str, seq: u64, changes: Vec<Change>) {
    let batches = vec![Batch {
        seq: BatchSeq(seq),
        changes: changes.into(),
    }]
    .into();
    index.apply(&Command::Events(StreamEvents {
        stream: stream(worker),
        generation: Generation(0),
        at_ms: 1,
        payload_digest: None,
        registration: Registration::default(),
        batches,
    }));
}

/// Adds ordinary engines. Each holds its own prompt and most of the queried one.
fn fleet() -> KvIndex {
    let index = KvIndex::default();
    for engine in 0..ENGINES {
        let worker = format!("ordinary-{engine:02}");
        index.apply(&Command::register(spec(&worker)));
        let own = StoredChain {
            kind: None,
            ..run(0, 100 + engine as u32, 0..LENGTH)
        };
        let shared = StoredChain {
            kind: None,
            ..run(0, 0, 0..LENGTH - 10 * engine)
        };
        send(
            &index,
            &worker,
            0,
            vec![Change::Stored(own), Change::Stored(shared)],
        );
    }
    index
}

/// An engine that uses as many groups as possible, as the changes that it sends.
type Strange = (&'static str, fn() -> Vec<Change>);

fn each(announce: impl Fn(u16) -> StoredChain) -> Vec<Change> {
    (0..GROUPS)
        .map(|group| Change::Stored(announce(group)))
        .collect()
}

fn window(group: u16, seed: u32, blocks: std::ops::Range<usize>, reach: u32) -> StoredChain {
    let sliding_window = Some(reach * BLOCK + 1);
    StoredChain {
        kind: Some(GroupKind::SlidingWindow),
        sliding_window,
        ..run(group, seed, blocks)
    }
}

/// Removes blocks of the queried prompt.
fn without(mut changes: Vec<Change>, gone: impl Fn(u16, usize) -> bool) -> Vec<Change> {
    changes.extend((0..GROUPS).map(|group| {
        let hashes = (0..LENGTH)
            .filter(|block| gone(group, *block))
            .map(|block| name(0, block));
        Change::Removed {
            tier: Tier::Device,
            group: Group(group),
            hashes: hashes.collect(),
        }
    }));
    changes
}

const STRANGE: [Strange; 13] = [
    ("every block, of other prompts", || {
        each(|group| run(group, 7, 0..4))
    }),
    ("windows, of other prompts", || {
        each(|group| window(group, 7, 0..4, 2))
    }),
    ("states, of other prompts", || {
        each(|group| StoredChain {
            kind: Some(GroupKind::Mamba),
            ..run(group, 7, 0..4)
        })
    }),
    ("every block, all of the prompt", || {
        each(|group| run(group, 0, 0..LENGTH))
    }),
    ("windows, all of the prompt", || {
        each(|group| window(group, 0, 0..LENGTH, u32::from(group) + 1))
    }),
    ("windows, every other block", || {
        without(each(|group| window(group, 0, 0..LENGTH, 2)), |_, block| {
            block % 2 == 0
        })
    }),
    ("windows, blocks here and there at the far end", || {
        without(
            each(|group| window(group, 0, 0..LENGTH, u32::from(group % 4) + 1)),
            |group, block| {
                block < LENGTH - 200 || !(block * 7 + usize::from(group)).is_multiple_of(5)
            },
        )
    }),
    ("windows, each group lacks other blocks", || {
        without(
            each(|group| window(group, 0, 0..LENGTH, 1)),
            |group, block| block % 64 == usize::from(group),
        )
    }),
    ("states, each group has other blocks", || {
        let states = each(|group| StoredChain {
            kind: Some(GroupKind::Mamba),
            ..run(group, 0, 0..LENGTH)
        });
        without(states, |group, block| block % 64 != usize::from(group))
    }),
    ("blocks of many sizes", || {
        each(|group| {
            let size =
                [1, 2, 3, 4, 5, 6, 8, 10, 12, 15, 20, 24, 30, 40, 60, 120][usize::from(group) % 16];
            let all = run(group, 0, 0..960);
            let ends = (size - 1..960).step_by(size).map(|end| name(0, end));
            StoredChain {
                hashes_per_block: size as u32,
                engine_hashes: ends.collect(),
                ..all
            }
        })
    }),
    ("a tier for each group", || {
        each(|group| StoredChain {
            tier: Tier::from_medium(Some(&format!("tier {group}"))),
            ..run(0, 0, 0..LENGTH)
        })
    }),
    ("chunks on another tier", || {
        each(|group| {
            let tier = if group < 32 { Tier::Device } else { Tier::Host };
            let size = if group < 32 {
                LENGTH
            } else {
                LENGTH / usize::from(group) * usize::from(group)
            };
            StoredChain {
                tier,
                ..window(group % 32, 0, 0..size, 2)
            }
        })
    }),
    ("one group that needs every block, and windows", || {
        without(
            each(|group| {
                if group == 0 {
                    run(group, 0, 0..LENGTH)
                } else {
                    window(group, 0, 0..LENGTH, 2)
                }
            }),
            |group, block| group == 0 && block == 3,
        )
    }),
];

/// Returns the shortest of several measurements.
fn time<A>(mut ask: impl FnMut() -> A) -> Duration {
    let go = |_| {
        let started = Instant::now();
        std::hint::black_box(ask());
        started.elapsed()
    };
    (0..200).map(go).min().unwrap()
}

/// Measures queries by tokens, sequence hashes and engine hashes, and an explanation. Engines may hold the first
/// `known` blocks of the prompt.
fn times(index: &KvIndex, (known, blocks): (usize, usize)) -> [Duration; 4] {
    let mut tokens = prompt(0, known);
    tokens.extend(&prompt(1, blocks)[tokens.len()..]);
    let names: Vec<EngineBlockHash> = (0..blocks)
        .map(|block| name(u32::from(block >= known), block))
        .collect();
    let mut before = None;
    let chain = locals(&tokens).into_iter().map(|local| {
        before = Some(kvindex_core::SequenceHash::chain(before, local));
        before.unwrap()
    });
    let chain: Vec<_> = chain.collect();
    let by = |prompt| Query::new(MODEL, prompt).with_block_size(Some(BLOCK));
    let reader = index;
    let find = |query: &Query<'_>| -> Matches { reader.find(query).unwrap() };
    let by_tokens = time(|| find(&Query::tokens(MODEL, &tokens)));
    let by_hashes = time(|| find(&by(Prompt::SequenceHashes(&chain))));
    let by_names = time(|| find(&by(Prompt::EngineHashes(&names))));
    let explained = time(|| reader.explain(&Query::tokens(MODEL, &tokens)).unwrap());
    [by_tokens, by_hashes, by_names, explained]
}

#[test]
#[ignore = "a measurement; needs an idle machine"]
fn measure_queries_next_to_an_engine_with_many_groups() {
    let ordinary = fleet();
    for blocks in [(10, 10), (LENGTH, LENGTH), (LENGTH / 10, LENGTH)] {
        let alone = times(&ordinary, blocks);
        println!(
            "{blocks:?} blocks known and asked for: by tokens, by sequence hashes, by engine hashes, explained"
        );
        println!("{:<50} {alone:?}", "ordinary engines");
        for (what, changes) in STRANGE {
            let index = fleet();
            index.apply(&Command::register(spec("strange").with_offload_chunk(None)));
            send(&index, "strange", 0, changes());
            let beside = times(&index, blocks);
            let times = alone.iter().zip(&beside).map(|(alone, beside)| {
                format!("{:.1}", beside.as_secs_f64() / alone.as_secs_f64())
            });
            println!(
                "{what:<50} {beside:?} times {}",
                times.collect::<Vec<_>>().join(" ")
            );
        }
    }
}
