//! Replays a load on several indexes, and checks their answers.
//!
//! The load has three parts. The first fills the caches, and is not timed. In the second, the
//! indexes take turns, so that a change of the machine's speed affects all alike. In the third,
//! queries run beside a writer.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use kvindex_emulator::recording::splitmix64;

use crate::allocator::bytes_freed_by_dropping;
use crate::indexes::{Batch, Change, Contender, Index};
use crate::load::{BLOCK_TOKENS, Block, Load, Phase, Round, Step, tokens};

/// Rounds in a turn of one index.
const TURN_ROUNDS: usize = 10;
/// Blocks that are prepared and applied together. So few are still in the CPU's cache, as events
/// are after decoding.
const GROUP_BLOCKS: usize = 1024;

/// The rate of the writer beside the queries, about that of the largest published service.
pub(crate) const WRITER_BLOCKS_PER_S: usize = 160_000;
/// The writer applies its events in ticks, as a node does.
const WRITER_TICK: Duration = Duration::from_millis(50);
const WRITER_SECONDS: usize = 2;
/// The length of the queries beside the writer, and the pause between two of them.
const SHORT_QUERY_BLOCKS: usize = 128;
const QUERY_PAUSE: Duration = Duration::from_micros(200);

/// Whether all engines give a block the same hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EngineHashes {
    Equal,
    Different,
}

/// CPU time for a number of blocks.
#[derive(Debug, Clone, Copy, Default)]
struct Work {
    time: Duration,
    blocks: usize,
}

/// What one index has needed in one replay.
#[derive(Debug, Default)]
pub(crate) struct Measurements {
    /// Indexed by [`Phase`].
    events: [Work; 3],
    queries: Vec<Duration>,
    queries_beside_writer: Vec<Duration>,
    pub(crate) bytes_per_entry: f64,
    pub(crate) wrong_answers: usize,
}

impl Measurements {
    pub(crate) fn ns_per_block(&self, phases: &[Phase]) -> f64 {
        let work = || phases.iter().map(|phase| self.events[*phase as usize]);
        let time: Duration = work().map(|work| work.time).sum();
        let blocks: usize = work().map(|work| work.blocks).sum();
        time.as_nanos() as f64 / blocks as f64
    }

    pub(crate) fn timed_queries(&self) -> usize {
        self.queries.len()
    }

    pub(crate) fn median_query_us(&self) -> f64 {
        percentile_us(&self.queries, 50)
    }

    pub(crate) fn p99_beside_writer_us(&self) -> f64 {
        percentile_us(&self.queries_beside_writer, 99)
    }
}

fn percentile_us(times: &[Duration], percent: usize) -> f64 {
    let mut times = times.to_vec();
    times.sort_unstable();
    let time = times.get(times.len() * percent / 100);
    time.map_or(f64::NAN, |time| time.as_secs_f64() * 1e6)
}

/// Replays a load on new indexes.
pub(crate) fn replay(
    load: &Load,
    hashes: EngineHashes,
    contenders: &[Contender],
) -> anyhow::Result<BTreeMap<Contender, Measurements>> {
    let [filling, timed, beside_writer] =
        parts(load).context("the trace is too short to fill the caches")?;
    let mut players: Vec<_> = contenders
        .iter()
        .map(|contender| Player {
            index: contender.create(load.engines),
            load,
            hashes,
            measured: Measurements::default(),
        })
        .collect();
    for player in &mut players {
        player.apply_untimed(filling);
    }
    for turn in timed.chunks(TURN_ROUNDS) {
        for player in &mut players {
            turn.iter().for_each(|round| player.play(round));
        }
    }
    let finished = players.into_iter().map(|mut player| {
        player.query_beside_writer(beside_writer);
        player.index.sweep();
        let bytes = bytes_freed_by_dropping(player.index);
        player.measured.bytes_per_entry = bytes as f64 / load.entries as f64;
        player.measured
    });
    Ok(contenders.iter().copied().zip(finished).collect())
}

/// Returns the three parts of a load. The last has at most half of the rounds with full caches.
fn parts(load: &Load) -> Option<[&[Round]; 3]> {
    let (filling, full) = load.rounds.split_at(load.filling_rounds?);
    let mut writer_blocks = 0;
    let last_rounds = full.iter().rev().take(full.len() / 2).take_while(|round| {
        writer_blocks += round.changed_blocks();
        writer_blocks <= WRITER_SECONDS * WRITER_BLOCKS_PER_S
    });
    let (timed, beside_writer) = full.split_at(full.len() - last_rounds.count());
    (!beside_writer.is_empty()).then_some([filling, timed, beside_writer])
}

/// Divides steps into groups of about [`GROUP_BLOCKS`], each with its number of blocks.
fn groups(mut steps: &[Step]) -> impl Iterator<Item = (&[Step], usize)> {
    std::iter::from_fn(move || {
        let mut len = 0;
        let mut blocks = 0;
        while len < steps.len() && blocks < GROUP_BLOCKS {
            blocks += steps[len].blocks.len();
            len += 1;
        }
        let group = steps.split_off(..len)?;
        (len > 0).then_some((group, blocks))
    })
}

/// One index during a replay.
struct Player<'a> {
    index: Box<dyn Index>,
    load: &'a Load,
    hashes: EngineHashes,
    measured: Measurements,
}

impl Player<'_> {
    fn batch(&self, phase: Phase, step: &Step) -> Batch {
        let engine_hash = |block: &Block| match self.hashes {
            EngineHashes::Equal => block.hash,
            EngineHashes::Different => splitmix64(block.hash ^ step.engine as u64),
        };
        let change = match phase {
            Phase::Prefill | Phase::Decode => Change::Stored {
                parent: step.parent.as_ref().map(engine_hash),
                tokens: tokens(&step.blocks),
            },
            Phase::Removal => Change::Removed,
        };
        Batch {
            engine: step.engine,
            hashes: step.blocks.iter().map(engine_hash).collect(),
            change,
        }
    }

    /// Applies a round's events, and calls `on_group` after each group.
    fn apply(&self, round: &Round, mut on_group: impl FnMut(Phase, Work)) {
        for (phase, steps) in &round.phases {
            for (group, blocks) in groups(steps) {
                let batches = group.iter().map(|step| self.batch(*phase, step));
                let time = self.index.apply(batches.collect());
                on_group(*phase, Work { time, blocks });
            }
        }
    }

    fn apply_untimed(&self, rounds: &[Round]) {
        for round in rounds {
            self.apply(round, |_, _| {});
        }
    }

    fn play(&mut self, round: &Round) {
        for query in &round.queries {
            let (time, mut matches) = self.index.find(&self.load.prompt_tokens(query));
            matches.sort_unstable();
            self.measured.queries.push(time);
            self.measured.wrong_answers += usize::from(matches != query.expected);
        }
        let mut totals = self.measured.events;
        self.apply(round, |phase, work| {
            totals[phase as usize].time += work.time;
            totals[phase as usize].blocks += work.blocks;
        });
        self.measured.events = totals;
    }

    fn write_at_fixed_rate(&self, rounds: &[Round]) {
        let start = Instant::now();
        let mut written = 0;
        for round in rounds {
            self.apply(round, |_, work| {
                written += work.blocks;
                while written as f64 > WRITER_BLOCKS_PER_S as f64 * start.elapsed().as_secs_f64() {
                    thread::sleep(WRITER_TICK);
                }
            });
        }
    }

    fn query_beside_writer(&mut self, rounds: &[Round]) {
        let queries = rounds.iter().flat_map(|round| &round.queries);
        let prompts: Vec<_> = queries
            .map(|query| {
                let mut tokens = self.load.prompt_tokens(query);
                tokens.truncate(SHORT_QUERY_BLOCKS * BLOCK_TOKENS);
                tokens.shrink_to_fit();
                tokens
            })
            .collect();
        let mut times = Vec::new();
        thread::scope(|scope| {
            let writer = scope.spawn(|| self.write_at_fixed_rate(rounds));
            for prompt in prompts.iter().cycle().take_while(|_| !writer.is_finished()) {
                times.push(self.index.find(prompt).0);
                // After a sleep, a query would mostly measure how the core wakes up.
                let answered = Instant::now();
                while answered.elapsed() < QUERY_PAUSE {
                    std::hint::spin_loop();
                }
            }
        });
        self.measured.queries_beside_writer = times;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_emulator::trace::TracedRequest;

    #[test]
    fn all_indexes_answer_as_the_engines_do() {
        let request = |number: u64| TracedRequest {
            timestamp: 0.0,
            session: None,
            input_length: 1400,
            output_length: 50,
            hash_ids: vec![0, splitmix64(number) % 40, number % 7],
        };
        let trace: Vec<_> = (0..600).map(request).collect();
        let load = Load::new(&trace, 4, 500, usize::MAX);
        let measured = replay(&load, EngineHashes::Equal, crate::ALL_CONTENDERS).unwrap();
        for (contender, measured) in measured {
            assert!(measured.timed_queries() > 100, "{contender:?}");
            assert_eq!(measured.wrong_answers, 0, "{contender:?}");
        }
    }
}
