//! Compares kvindex-core with other prefix indexes on public traces. `../README.md` has the method
//! and the results.

mod allocator;
mod indexes;
mod load;
mod replay;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Parser;
use kvindex_bench_output::{Results, median};
use kvindex_emulator::trace;

use indexes::Contender::{
    self, Dashmap, Dynamo, Kvindex, KvindexAsInNode, RadixTrie, Smg, SmgWithJoinedRemovals,
};
use load::{Load, Phase};
use replay::{EngineHashes, Measurements, WRITER_BLOCKS_PER_S, replay};

const ALL_CONTENDERS: &[Contender] = &[
    Kvindex,
    KvindexAsInNode,
    Smg,
    SmgWithJoinedRemovals,
    Dynamo,
    RadixTrie,
    Dashmap,
];
/// The others give wrong answers unless all engines use the same hashes.
const FOR_ANY_HASHES: &[Contender] = &[Kvindex, KvindexAsInNode, Smg];

const CHAT: FleetSize = FleetSize {
    engines: 64,
    cache_blocks: 24_000,
    max_requests: usize::MAX,
};
const AGENTS: FleetSize = FleetSize {
    engines: 32,
    cache_blocks: 40_000,
    max_requests: 7000,
};

/// Compares kvindex-core with other prefix indexes, and prints the results as JSON
#[derive(Debug, Parser)]
struct Settings {
    /// Mooncake's trace of conversations
    #[arg(long)]
    chat: PathBuf,
    /// A trace with the sessions of coding agents
    #[arg(long)]
    agents: PathBuf,
    /// Replays of each trace
    #[arg(long, default_value_t = 3)]
    passes: usize,
}

#[derive(Debug, Clone, Copy)]
struct FleetSize {
    engines: usize,
    cache_blocks: usize,
    max_requests: usize,
}

/// The measurements of each pass over a load.
struct Passes {
    name: &'static str,
    measured: Vec<BTreeMap<Contender, Measurements>>,
}

fn main() -> anyhow::Result<()> {
    let settings = Settings::parse();
    let mut results = Results::default();
    results
        .conditions
        .set("cores", std::thread::available_parallelism()?.get())
        .set("passes", settings.passes)
        .set("blocks/s of the writer beside queries", WRITER_BLOCKS_PER_S);
    let mut run = |name, load: &Load, hashes, contenders| {
        eprintln!("{name}");
        let measured = (0..settings.passes).map(|_| replay(load, hashes, contenders));
        let measured = measured.collect::<anyhow::Result<_>>().context(name)?;
        let passes = Passes { name, measured };
        passes.add_answers(&mut results, load)?;
        anyhow::Ok(passes)
    };
    let load = read_load(&settings.chat, CHAT)?;
    let chat = run("chat", &load, EngineHashes::Equal, ALL_CONTENDERS)?;
    let different = run(
        "chat, different hashes",
        &load,
        EngineHashes::Different,
        FOR_ANY_HASHES,
    )?;
    let load = read_load(&settings.agents, AGENTS)?;
    let agents = run("agents", &load, EngineHashes::Equal, ALL_CONTENDERS)?;
    add_figures(&mut results, &chat, &agents, &different);
    results.print();
    Ok(())
}

fn read_load(path: &Path, fleet: FleetSize) -> anyhow::Result<Load> {
    let trace = trace::read(path).with_context(|| format!("trace {}", path.display()))?;
    Ok(Load::new(
        &trace,
        fleet.engines,
        fleet.cache_blocks,
        fleet.max_requests,
    ))
}

/// A row of the table: its name with the unit, and how its value follows from the measurements.
type Figure = (&'static str, fn(&Measurements) -> f64);

fn add_figures(results: &mut Results, chat: &Passes, agents: &Passes, different: &Passes) {
    let query: Figure = ("query, median µs", Measurements::median_query_us);
    let memory: Figure = ("memory, bytes/entry", |measured| measured.bytes_per_entry);
    let events: Figure = ("all events, ns/block", |measured| {
        measured.ns_per_block(&[Phase::Prefill, Phase::Decode, Phase::Removal])
    });
    for passes in [chat, agents] {
        for figure in [query, events, memory] {
            passes.add_figure(results, figure, Smg);
        }
    }
    let details: [Figure; 4] = [
        ("removals, ns/block", |measured| {
            measured.ns_per_block(&[Phase::Removal])
        }),
        ("stores of prefills, ns/block", |measured| {
            measured.ns_per_block(&[Phase::Prefill])
        }),
        ("stores of one block, ns", |measured| {
            measured.ns_per_block(&[Phase::Decode])
        }),
        (
            "short query beside a writer, p99 µs",
            Measurements::p99_beside_writer_us,
        ),
    ];
    for figure in details {
        chat.add_figure(results, figure, Smg);
    }
    let joined = ("all events if SMG gets joined removals, ns/block", events.1);
    chat.add_figure(results, joined, SmgWithJoinedRemovals);
    different.add_figure(results, events, Smg);
    different.add_figure(results, memory, Smg);
}

impl Passes {
    fn values(
        &self,
        contender: Contender,
        value: fn(&Measurements) -> f64,
    ) -> impl Iterator<Item = f64> {
        self.measured
            .iter()
            .filter_map(move |pass| pass.get(&contender).map(value))
    }

    /// Adds a row with the median of the passes for each index. `smg` is the variant in SMG's
    /// column.
    fn add_figure(&self, results: &mut Results, (name, value): Figure, smg: Contender) {
        let row = results.row("figures");
        row.set("trace", self.name).set("figure", name);
        for contender in [Kvindex, KvindexAsInNode, smg, Dynamo, RadixTrie, Dashmap] {
            row.set(contender.name(), median(self.values(contender, value)));
        }
        let pairs = self.values(Kvindex, value).zip(self.values(smg, value));
        row.spread("kvindex ÷ SMG", pairs.map(|(ours, theirs)| ours / theirs));
    }

    /// Adds the size of the load. Fails if an index has given a wrong answer, because its times
    /// then mean nothing.
    fn add_answers(&self, results: &mut Results, load: &Load) -> anyhow::Result<()> {
        for (contender, measured) in self.measured.iter().flatten() {
            let wrong = measured.wrong_answers;
            ensure!(
                wrong == 0,
                "{contender:?} gave {wrong} wrong answers on {}",
                self.name
            );
        }
        let queries = self
            .measured
            .first()
            .map(|pass| pass[&Kvindex].timed_queries());
        results
            .row("loads")
            .set("trace", self.name)
            .set("engines", load.engines)
            .set("entries", load.entries)
            .set("timed queries", queries);
        Ok(())
    }
}
