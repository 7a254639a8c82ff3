//! Turns the answers, times and memory of both servers into tables.

use kvindex_bench_output::{Results, median};

use super::recorded::Compared;
use super::timed::Timed;

const MIB: f64 = (1 << 20) as f64;
const SERVERS: [&str; 2] = ["kvindex", "Dynamo"];

pub(super) fn answers(results: &mut Results, compared: &Compared) {
    let row = results
        .row("answers")
        .set("recording", compared.case.as_str());
    row.set("queries", compared.questions)
        .set("same", compared.same)
        .set("engine answers", compared.truths);
    for (name, score) in SERVERS.into_iter().zip([&compared.ours, &compared.theirs]) {
        row.set(&format!("{name} right"), score.right)
            .set(&format!("{name} too high"), score.too_high)
            .set(&format!("{name} too low"), score.too_low);
    }
    row.set("only Dynamo right", compared.only_theirs);
}

pub(super) fn times_and_memory(results: &mut Results, timed: &Timed) {
    for kind in &timed.kinds {
        let rounds = || kind.rounds.iter();
        let row = results
            .row("latency")
            .set("path", kind.path)
            .set("blocks", kind.blocks);
        row.set("instances per answer", kind.holders)
            .spread(
                "p50 ratio",
                rounds().map(|[ours, theirs]| ours.p50 / theirs.p50),
            )
            .spread(
                "p99 ratio",
                rounds().map(|[ours, theirs]| ours.p99 / theirs.p99),
            );
        for (server, name) in SERVERS.into_iter().enumerate() {
            row.set(
                &format!("{name} p50, µs"),
                median(rounds().map(|both| both[server].p50 / 1e3)),
            );
            row.set(
                &format!("{name} p99, µs"),
                median(rounds().map(|both| both[server].p99 / 1e3)),
            );
        }
    }
    let per_entry =
        |server: usize| (timed.full[server] - timed.empty[server]) as f64 / timed.entries as f64;
    for (figure, [ours, theirs]) in [
        ("empty, MiB", timed.empty.map(|bytes| bytes as f64 / MIB)),
        (
            "with all blocks, MiB",
            timed.full.map(|bytes| bytes as f64 / MIB),
        ),
        ("increase, B/entry", [0, 1].map(per_entry)),
    ] {
        let row = results.row("memory").set("resident memory", figure);
        row.set("kvindex", ours)
            .set("Dynamo", theirs)
            .set("ratio", ours / theirs);
    }
}
