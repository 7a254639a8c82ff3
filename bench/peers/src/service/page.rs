//! Output of the results: a text with absolute times, and a page of ratios.

use std::fmt::Write;

use super::ServiceArgs;
use super::recorded::{Compared, KNOWN, Score};
use super::timed::{Kind, Timed};
use crate::report::table::number;

const MIB: f64 = (1 << 20) as f64;

/// Explains the differing answers.
const DIFFERENCES: &str = "
Causes of Dynamo's wrong answers:

- `dup*`: when one of two copies of a block is removed, the block is dropped.
- `restart*`: blocks from before an engine's restart are kept.
- `bytes-cbor`: hashes that are byte strings are not read.
- Prompts with a salt: no match, because salts in vLLM's events are used only if Dynamo's own worker has marked them.
- `hybrid-*`, `lookahead*`: answers for hybrid models and engines with lookahead are too high or too low.

With many engines, Dynamo's answers vary between runs: in seven runs of `conv-a`, 22,486 or 25,330 were right, and \
25,356 with one indexer thread. The cause was not investigated. kvindex's answers were the same in all runs.

Recordings with answers in which only Dynamo is right, and their number:

";

/// Returns median, minimum and maximum.
fn spread(mut values: Vec<f64>) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    let at = |at: usize| values.get(at).copied().unwrap_or(f64::NAN);
    [at(values.len() / 2), at(0), at(values.len().saturating_sub(1))]
}

fn ratio(values: Vec<f64>) -> String {
    let [median, least, greatest] = spread(values);
    format!("{}× ({} – {})", number(median), number(least), number(greatest))
}

impl Kind {
    fn name(&self) -> String {
        format!("`{}`, {} blocks", self.path, self.blocks)
    }

    fn ratios(&self) -> [String; 2] {
        let p50 = self.rounds.iter().map(|[ours, theirs]| ours.p50 / theirs.p50);
        let p99 = self.rounds.iter().map(|[ours, theirs]| ours.p99 / theirs.p99);
        [ratio(p50.collect()), ratio(p99.collect())]
    }

    /// Returns one server's p50 and p99 in microseconds, as medians over the rounds.
    fn micros(&self, server: usize) -> [String; 2] {
        let p50 = self.rounds.iter().map(|both| both[server].p50 / 1e3);
        let p99 = self.rounds.iter().map(|both| both[server].p99 / 1e3);
        [spread(p50.collect()), spread(p99.collect())].map(|[median, ..]| number(median))
    }
}

/// Returns the absolute times, which depend on the machine and are not part of the page.
pub(super) fn times(timed: &Timed) -> String {
    let mut text = String::new();
    for kind in &timed.kinds {
        let [[our50, our99], [their50, their99]] = [kind.micros(0), kind.micros(1)];
        let name = kind.name();
        let _ = writeln!(text, "{name}: kvindex p50 {our50} µs, p99 {our99}; Dynamo {their50}, {their99}");
    }
    for (name, server) in [("kvindex", 0), ("Dynamo", 1)] {
        let (empty, full) = (timed.empty[server] as f64, timed.full[server] as f64);
        let an_entry = number((full - empty) / timed.entries as f64);
        let [empty, full] = [empty, full].map(|bytes| number(bytes / MIB));
        let _ = writeln!(text, "{name}: {empty} MiB empty, {full} MiB full, {an_entry} bytes per entry");
    }
    text
}

/// Returns the page.
pub(super) fn page(args: &ServiceArgs, compared: &[Compared], timed: &Timed) -> String {
    let mut page = String::from("# Comparison with Dynamo's indexer\n\n");
    let _ = write!(
        page,
        "Written by `kvindex-bench-peers service`. Two servers on loopback: `kvindex serve --compat-dialects dynamo`, and the \
         standalone indexer of the crate `dynamo-kv-router` 1.6.1 with its own routes and {} indexer threads. Both \
         subscribe to the same engines over ZeroMQ and receive the same registrations and queries. The run fails if \
         an answer has a missing or an unknown field.\n\n\
         - Machine: {}; load average at the end: {}. If it exceeds the number of cores, p99 includes waiting for a \
         core.\n\
         - Both are built with the release profile (thin LTO). kvindex uses the allocator of its releases, Dynamo's \
         indexer that of the system.\n\n\
         {}\n\
         {}",
        args.threads,
        crate::machine::describe(),
        crate::machine::load(),
        answers(compared),
        ratios(args, timed)
    );
    page
}

/// Returns the table of answers on the recordings.
pub(super) fn answers(compared: &[Compared]) -> String {
    let mut text = String::from(
        "## Answers\n\n\
         Recorded engines publish to both servers.\n\n\
         - *Same*: both returned the same answer to `/query` or `/query_by_hash`, field by field.\n\
         - *Engine answers*: what the engine itself recorded about its device memory at that time, for prompts that \
         this API can express (no images, no extra keys). *Right*, *too high* and *too low* compare the servers' \
         answers with these.\n\
         - *Only Dynamo right*: Dynamo's answer was right and kvindex's was not.\n\n\
         | recording | queries | same | engine answers | kvindex right | too high | too low | Dynamo right | too high \
         | too low | only Dynamo right |\n\
         |",
    );
    text.push_str(" --- |");
    text.push_str(&" ---: |".repeat(10));
    text.push('\n');
    for c in compared {
        let (ours, theirs) = (cells(&c.ours), cells(&c.theirs));
        let (case, alone) = (&c.case, c.only_theirs);
        let _ = writeln!(
            text,
            "| {case} | {} | {} | {} | {ours} | {theirs} | {alone} |",
            c.questions, c.same, c.truths
        );
    }
    text.push_str(DIFFERENCES);
    for (case, most, why) in KNOWN.iter().filter(|known| compared.iter().any(|c| c.case == known.0)) {
        let _ = writeln!(text, "- `{case}`, {most}: {why}.");
    }
    text
}

fn cells(score: &Score) -> String {
    format!("{} | {} | {}", score.right, score.too_high, score.too_low)
}

fn ratios(args: &ServiceArgs, timed: &Timed) -> String {
    let (fleet, effort) = (args.fleet(), args.effort());
    let mut text = format!(
        "## Times and memory\n\n\
         Generated load: {} engines and {} conversations of {} blocks with {} system prompts, each held by two \
         engines. These are {} (block, engine) entries. Before the measurement, both servers answer every query \
         correctly. One client with a persistent connection to each server sends each query to both in turn: {} \
         queries of each kind in each of {} rounds. Ratios are kvindex ÷ Dynamo, as median (minimum – maximum) of the \
         rounds.\n\n\
         | query | instances per answer | p50 | p99 |\n\
         | --- | ---: | ---: | ---: |\n",
        fleet.engines,
        fleet.conversations,
        fleet.depth,
        fleet.systems,
        timed.entries,
        effort.asked,
        effort.rounds
    );
    for kind in &timed.kinds {
        let [p50, p99] = kind.ratios();
        let _ = writeln!(text, "| {} | {} | {p50} | {p99} |", kind.name(), number(kind.holders));
    }
    let [ours, theirs] = [0, 1].map(|server| (timed.full[server] - timed.empty[server]) as f64);
    let whole = timed.full[0] as f64 / timed.full[1] as f64;
    let _ = write!(
        text,
        "\nResident memory with all blocks loaded: {}× Dynamo's. Increase since the first block: {}×.\n",
        number(whole),
        number(ours / theirs)
    );
    text
}
