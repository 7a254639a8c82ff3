//! The page: method, tables and wrong answers.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::figures::{Figure, Outcome};
use super::table::{measured, medians, number, spreads};
use crate::indexes::Implementation;
use crate::runs::Run;
use crate::runs::probes::Probe;
use crate::samples::Samples;

/// Description of the columns.
const COLUMNS: &str = "\
- **kvindex**: `KvIndex::find` of this repository with one shard, behind its own lock, as an embedder and a server call \
it. It returns the same as the peers: a length for each worker. Each event is a separate command. Ratios and targets \
refer to this column.
- **sharded**: the same with the eight shards of a node. **described**: eight shards, and the best 16 workers get their \
tiers, stream state and doubts. [Large fleets](fleets.md) has two tiers and 10,000 engines; [CPU time per \
query](cpu.md) measures the whole server.
- **crtc**, **radix**, **pos**: indexes of Dynamo, crate `dynamo-kv-router` 1.6.1. *crtc* is the concurrent \
compressed radix tree with one writer thread behind a queue, as in production. *radix* is the single-threaded radix \
tree, called directly; production adds a channel, which costs more. *pos* is the positional indexer with one writer \
thread.
- **smg**: index of Shepherd Model Gateway, crate `smg-radix-tree` 0.1.0, single-threaded.
- **trie**, **dashmap**: baselines that map each block's chained hash to its workers, with `radix_trie` 0.3 and \
`dashmap` 6. They are correct only if all engines use the same hashes, so they do not count as peers.
";

/// Returns the whole page.
pub(crate) fn page(run: &Run, figures: &[Figure], probes: &[Probe]) -> String {
    let samples = &run.samples;
    let mut page = String::from("# Comparison with other indexes\n\n");
    page.push_str("Written by the command below. Compare the ratios: absolute times depend on the machine. All \
        implementations did the same work in turn, in one run. Other benchmarks: [instruction \
        counts](instructions.md), [ingest speed](ingest.md), [CPU time per query](cpu.md), [query \
        latency](questions.md), [cost of replication](replication.md), [log size](consensus-bytes.md), [comparison with Dynamo's indexer](service.md), \
        [pool lookups](pool.md), [endpoint picker](picker.md), [benefit of routing with kvindex](routing.md), \
        [accuracy of `kvindex hits`](hits.md).\n\n");
    page.push_str(&conditions(run));
    let _ = write!(page, "\n{COLUMNS}\n{}\n", summary(figures, samples));
    page.push_str("![Ratio of kvindex to the best peer, by figure](ratios.svg)\n\n\
        [Why targets are missed](missed-targets.md).\n\n\
        ## Figures\n\n\
        CPU times include all threads of the process. An entry is one block on one worker. *Shared hashes*: all \
        engines use the same block hashes; *private hashes*: each engine has its own. *Live bytes* are allocated by \
        the index, *resident bytes* occupied by the process. *(disturbed)*: other processes used more than a quarter \
        of the machine during a sample of kvindex or of the best peer, so the figure is unreliable.\n\n");
    page.push_str(&medians(figures, samples));
    page.push_str(
        "\n## Answers\n\n\
         Wrong answers during the measurements, compared with the load generator's expected answers.\n\n",
    );
    page.push_str(&answers(run));
    page.push_str("\n## Semantics probes\n\n\
        Short event sequences with one correct answer, written as `worker:matched blocks`. Wrong answers are shown in \
        the same form. *kvindex-private* is kvindex with private hashes.\n\n");
    page.push_str(&probe_table(probes));
    page.push_str("\n## Spread\n\n\
        Minimum and maximum of the samples, and the largest share of the machine that other processes used during one \
        of them.\n\n");
    page.push_str(&spreads(figures, samples));
    page
}

/// Returns the page of instruction counts.
pub(crate) fn instructions(figures: &[Figure], samples: &Samples) -> String {
    let scale = crate::work::Scale::counted(0);
    let mut page = String::from("# Instruction counts compared with other indexes\n\n");
    let _ = write!(
        page,
        "Written by `kvindex-bench-peers instructions`. Instructions of the whole process, counted by callgrind. They are the \
         same in every run, except for waiting threads. The loads are those of the [comparison](README.md) in a \
         smaller size: *zipf* has {} entries, the others have at most {} workers and {} chains. Queries are counted \
         after a warm-up.\n\n\
         {}\n",
        scale.entries,
        scale.most_workers,
        scale.most_chains,
        summary(figures, samples)
    );
    page.push_str(&medians(figures, samples));
    page
}

fn conditions(run: &Run) -> String {
    let scale = &run.scale;
    let file = run.trace.as_ref().and_then(|path| path.file_name());
    let trace = file.map(|name| format!(" --trace {}", name.to_string_lossy())).unwrap_or_default();
    format!(
        "- Command: `cargo run --release --manifest-path bench/peers/Cargo.toml --target-dir target/peers -- report \
         --rounds {}{trace}`.\n\
         - Machine: {}. Built with the release profile (thin LTO).\n\
         - {} rounds; each figure is the median of at most 5 samples, those that other processes disturbed least. \
         Memory is measured once, in a separate process for each index.\n\
         - Load *zipf*: {} (block, worker) entries, {} workers, {} system prompts, seed {}.\n\
         - Loads *full64*, *full1000*, *stagger64*, *stagger1000*: chains of {} blocks on 64 or 1000 workers. *full*: \
         each worker holds the whole chain. *stagger*: each worker holds a part of different length.\n\
         - *match 128* is a query of 128 blocks. The peers receive local block hashes, kvindex and the baselines \
         chained hashes. Computing these is not included in the times and takes {} ns per block here. *pos* does it \
         within the measured time; *crtc*, *radix* and *smg* do not need it.\n",
        run.rounds,
        crate::machine::describe(),
        run.rounds,
        scale.entries,
        scale.workers,
        scale.prompts,
        scale.seed,
        scale.depth,
        number(crate::indexes::kvindex::chaining_ns()),
    )
}

/// Returns the number of reached targets and the list of missed ones.
pub(crate) fn summary(figures: &[Figure], samples: &Samples) -> String {
    let bars: Vec<(&Figure, Outcome)> =
        measured(figures, samples).filter(|(_, outcome)| outcome.reached.is_some()).collect();
    let missed: Vec<&str> = bars
        .iter()
        .filter(|(_, outcome)| outcome.reached == Some(false))
        .map(|(figure, _)| figure.title.as_str())
        .collect();
    let mut text = format!("**{} of {} targets reached.**", bars.len() - missed.len(), bars.len());
    if !missed.is_empty() {
        let _ = write!(text, " Not reached: {}.", missed.join("; "));
    }
    text.push('\n');
    text
}

fn answers(run: &Run) -> String {
    let mut by_load: BTreeMap<&str, BTreeMap<Implementation, String>> = BTreeMap::new();
    for (load, which, wrong) in run.answers.iter() {
        let cell = if wrong.wrong == 0 {
            format!("0 of {}", wrong.asked)
        } else {
            format!(
                "**{} of {}** ({} workers too high, {} too low)",
                wrong.wrong, wrong.asked, wrong.over, wrong.under
            )
        };
        by_load.entry(load).or_default().insert(which, cell);
    }
    grid("load", &run.timed(), by_load)
}

fn probe_table(probes: &[Probe]) -> String {
    let credits = |credits: &[(u32, u32)]| {
        let words: Vec<String> = credits.iter().map(|(worker, depth)| format!("{worker}:{depth}")).collect();
        if words.is_empty() { "none".into() } else { words.join(" ") }
    };
    let mut order: Vec<&str> = Vec::new();
    let mut rows: BTreeMap<&str, BTreeMap<Implementation, String>> = BTreeMap::new();
    for probe in probes {
        if !order.contains(&probe.story) {
            order.push(probe.story);
        }
        let cell = if probe.is_right() { "ok".into() } else { credits(&probe.got) };
        rows.entry(probe.story).or_default().insert(probe.which, cell);
    }
    let mut table = String::from("| event sequence | correct answer |");
    let columns: Vec<Implementation> = Implementation::ALL
        .into_iter()
        .filter(|which| probes.iter().any(|probe| probe.which == *which))
        .collect();
    columns.iter().for_each(|which| table.push_str(&format!(" {} |", which.name())));
    let _ = writeln!(table, "\n|{}", "---|".repeat(columns.len() + 2));
    for story in order {
        let right = probes.iter().find(|probe| probe.story == story).map(|probe| credits(&probe.right));
        let _ = write!(table, "| {story} | {} |", right.unwrap_or_default());
        let row = rows.remove(story).unwrap_or_default();
        columns.iter().for_each(|which| {
            table.push_str(&format!(" {} |", row.get(which).map_or("–", String::as_str)));
        });
        table.push('\n');
    }
    table
}

fn grid(
    first: &str,
    columns: &[Implementation],
    rows: BTreeMap<&str, BTreeMap<Implementation, String>>,
) -> String {
    let names: Vec<&str> = columns.iter().map(|which| which.name()).collect();
    let mut table = format!("| {first} | {} |\n|{}\n", names.join(" | "), "---|".repeat(names.len() + 1));
    for (name, row) in rows {
        let cells: Vec<&str> =
            columns.iter().map(|which| row.get(which).map_or("–", String::as_str)).collect();
        let _ = writeln!(table, "| {name} | {} |", cells.join(" | "));
    }
    table
}
