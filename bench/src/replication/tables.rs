//! Reduces the rounds of each part to tables.

use std::time::Duration;

use kvindex_bench_output::{Results, median};

use super::answers::{Pair, QueryRound};
use super::intake::{IngestRound, Topology};
use super::load::EngineHashes;
use super::returning::RejoinResults;
use crate::machine::cores;
use crate::stopwatch::micros;

/// Adds a row for each topology. Each round has all topologies, the single node first.
pub(super) fn ingest(results: &mut Results, topologies: &[Topology], rounds: &[Vec<IngestRound>]) {
    results
        .conditions
        .set("ingest: M blocks", rounds[0][0].blocks as f64 / 1e6);
    for (number, topology) in topologies.iter().enumerate() {
        let name = match topology {
            Topology::Alone => "one node, memory",
            Topology::Three("fsync") => "three nodes, fsync",
            Topology::Three(_) => "three nodes, memory",
            Topology::OneShard => "three nodes, memory, one shard",
        };
        let each =
            |value: fn(&IngestRound) -> f64| rounds.iter().map(move |round| value(&round[number]));
        let ratios = rounds
            .iter()
            .map(|round| round[number].rate() / round[0].rate());
        let cpu_ratios = rounds
            .iter()
            .map(|round| round[0].mean_cpu() / round[number].mean_cpu());
        let published = each(|it| it.published.div_duration_f64(it.whole));
        let busy =
            each(|it| (it.cpu.iter().sum::<f64>() + it.publisher_cpu) / it.whole.as_secs_f64());
        results
            .row("ingest")
            .set("nodes", name)
            .spread("M blocks/s", each(|it| it.rate() / 1e6))
            .spread("÷ one node", ratios)
            .set("publisher finished after, %", 100.0 * median(published))
            .spread("CPU s per node", each(|it| it.per_million(it.mean_cpu())))
            .set(
                "CPU s, publisher",
                median(each(|it| it.per_million(it.publisher_cpu))),
            )
            .set("cores per idle node", median(each(|it| it.idle)))
            .set("machine busy, %", 100.0 * median(busy) / cores() as f64)
            .spread("CPU of one node ÷ this", cpu_ratios);
        if *topology == Topology::OneShard {
            results
                .row("one shard")
                .spread("CPU s, leader", each(|it| it.per_million(it.cpu[0])))
                .spread(
                    "CPU s per follower",
                    each(|it| it.per_million(it.cpu[1].midpoint(it.cpu[2]))),
                );
        }
    }
}

pub(super) fn queries(results: &mut Results, rounds: &[QueryRound]) {
    results.conditions.spread(
        "match: k blocks/s",
        rounds.iter().map(|round| round.rate / 1e3),
    );
    let (idle, busy): (Vec<Pair>, Vec<Pair>) =
        rounds.iter().map(|round| (round.idle, round.busy)).unzip();
    for (phase, pairs) in [("idle", idle), ("during ingest", busy)] {
        let p50 = Vec::from_iter(pairs.iter().map(|pair| (pair.alone.p50, pair.follower.p50)));
        let p99 = Vec::from_iter(pairs.iter().map(|pair| (pair.alone.p99, pair.follower.p99)));
        let ratio = |(alone, follower): &(Duration, Duration)| follower.div_duration_f64(*alone);
        for (quantile, times) in [("p50", &p50), ("p99", &p99)] {
            results
                .row("match")
                .set("figure", format!("{phase}, {quantile}"))
                .spread(
                    "single node, µs",
                    times.iter().map(|(alone, _)| micros(*alone)),
                )
                .spread(
                    "follower, µs",
                    times.iter().map(|(_, follower)| micros(*follower)),
                )
                .spread("follower ÷ single node", times.iter().map(ratio));
        }
    }
}

pub(super) fn rejoin(results: &mut Results, rejoin: &RejoinResults) {
    let hashes = match rejoin.hashes {
        EngineHashes::Equal => "same",
        EngineHashes::Different => "different",
    };
    let entries = rejoin.entries as f64;
    let joins = || rejoin.joins.iter();
    let restarts = rejoin.restarts.iter().map(Duration::as_secs_f64);
    let rates = joins().map(|join| entries / join.caught_up.as_secs_f64() / 1e6);
    results
        .row("rejoin")
        .set("engines' hashes", hashes)
        .set("M entries", entries / 1e6)
        .set("snapshots, MB", rejoin.snapshots as f64 / 1e6)
        .spread("restart, s", restarts)
        .spread("joining, s", joins().map(|join| join.member.as_secs_f64()))
        .spread(
            "shards by snapshot",
            joins().map(|join| join.by_snapshot as f64),
        )
        .set(
            "B/entry",
            median(joins().map(|join| join.bytes as f64)) / entries,
        )
        .spread(
            "catch-up, s",
            joins().map(|join| join.caught_up.as_secs_f64()),
        )
        .spread("M entries/s", rates);
}
