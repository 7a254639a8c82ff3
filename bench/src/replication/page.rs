//! The page with the cost of replication.

use std::fmt::Write;
use std::time::Duration;

use super::answers::{Latencies, Pair, QueryRound};
use super::intake::{IngestRound, Topology};
use super::returning::RejoinResults;
use super::{Bench, ReplicationResults, settings};
use crate::machine;

/// Median, minimum and maximum.
#[derive(Debug, Clone, Copy)]
struct Spread {
    middle: f64,
    least: f64,
    greatest: f64,
}

impl Spread {
    fn of(values: impl IntoIterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_unstable_by(f64::total_cmp);
        let at = |i: usize| values.get(i).copied().unwrap_or(f64::NAN);
        Self { middle: at(values.len() / 2), least: at(0), greatest: at(values.len().saturating_sub(1)) }
    }

    fn show(self, digits: usize) -> String {
        format!("{:.digits$} ({:.digits$} – {:.digits$})", self.middle, self.least, self.greatest)
    }

    /// Returns whether the target is reached.
    fn against(self, target: f64, at_least: bool) -> &'static str {
        let reached = if at_least { self.middle >= target } else { self.middle <= target };
        if reached { "yes" } else { "**no**" }
    }
}

/// Returns the page.
pub(super) fn of(bench: &Bench, measured: &ReplicationResults) -> String {
    let rounds = bench.scale.rounds;
    let mut page = format!(
        "# Cost of replication\n\n\
         Written by `kvindex-bench replication`. `kvindex serve` processes of one build on loopback, on one machine with {} cores; \
         data directories on {}. {rounds} rounds in one run; values are medians, with minimum and maximum. Compare the \
         ratios: absolute times depend on the machine.\n",
        machine::cores(),
        machine::file_system(&std::env::temp_dir()),
    );
    targets(&mut page, measured);
    if !measured.ingest.is_empty() {
        ingest(&mut page, bench, &measured.ingest);
    }
    if !measured.asked.is_empty() {
        query_section(&mut page, bench, &measured.asked);
    }
    if !measured.returned.is_empty() {
        rejoin_section(&mut page, &measured.returned);
    }
    page
}

/// Returns the ratio of a configuration's ingest rate to the single node's, over all rounds.
fn ratios(rounds: &[Vec<IngestRound>], setting: usize) -> Spread {
    Spread::of(rounds.iter().filter_map(|row| Some(row.get(setting)?.rate() / row.first()?.rate())))
}

/// Returns the ratio of the follower's latency to the single node's.
fn latency_ratio(
    asked: &[QueryRound],
    of: impl Fn(&QueryRound) -> Pair,
    time: impl Fn(Latencies) -> Duration,
) -> Spread {
    let ratio = |pair: Pair| time(pair.follower).as_secs_f64() / time(pair.alone).as_secs_f64();
    Spread::of(asked.iter().map(|asked| ratio(of(asked))))
}

fn restarts(returned: &RejoinResults) -> Spread {
    Spread::of(returned.restarts.iter().map(Duration::as_secs_f64))
}

/// Returns the catch-up rate in million entries per second.
fn joins(returned: &RejoinResults) -> Spread {
    let rate = |time: Duration| returned.entries as f64 / time.as_secs_f64() / 1e6;
    Spread::of(returned.joins.iter().map(|joined| rate(joined.caught_up)))
}

fn targets(page: &mut String, measured: &ReplicationResults) {
    page.push_str("\n| figure | median (min – max) | target | reached |\n|---|---|---|---|\n");
    let mut row = |name: &str, value: Spread, digits, (sign, target): (&str, f64)| {
        let reached = value.against(target, sign == "≥");
        let _ = writeln!(page, "| {name} | {} | {sign} {target} | {reached} |", value.show(digits));
    };
    if !measured.ingest.is_empty() {
        row("ingest, three nodes ÷ one, `memory`", ratios(&measured.ingest, 1), 2, ("≥", 0.5));
    }
    if measured.ingest.iter().any(|round| round.len() > 2) {
        row("ingest, three nodes ÷ one, `fsync`", ratios(&measured.ingest, 2), 2, ("≥", 0.35));
    }
    if !measured.asked.is_empty() {
        let idle = latency_ratio(&measured.asked, |asked| asked.idle, |times| times.p99);
        let busy = latency_ratio(&measured.asked, |asked| asked.busy, |times| times.p99);
        row("match p99, follower ÷ single node, idle", idle, 2, ("≤", 1.2));
        row("match p99, follower ÷ single node, during ingest", busy, 2, ("≤", 1.2));
    }
    for returned in &measured.returned {
        let of = format!("{:.1} M entries, {}", returned.entries as f64 / 1e6, hash_kind(returned));
        row(&format!("restart to ready, s: {of}"), restarts(returned), 2, ("≤", 10.0));
        row(&format!("catch-up, M entries/s: {of}"), joins(returned), 2, ("≥", 1.0));
    }
}

fn hash_kind(returned: &RejoinResults) -> &'static str {
    if returned.alike { "same hashes on all engines" } else { "different hashes per engine" }
}

fn setting(takers: Topology) -> &'static str {
    match takers {
        Topology::Alone => "one node, `memory`",
        Topology::Three("fsync") => "three nodes, `fsync`",
        Topology::Three(_) => "three nodes, `memory`",
        Topology::OneShard => "three nodes, `memory`, one shard",
    }
}

fn ingest(page: &mut String, bench: &Bench, rounds: &[Vec<IngestRound>]) {
    let Some(first) = rounds.first().and_then(|row| row.first()) else { return };
    let _ = write!(
        page,
        "\n## Ingest\n\n\
         {} fleets play the recording `{}` over ZeroMQ, each for its own model: {:.2} M blocks stored or removed. The \
         publisher sends events at full speed, and time is measured until the slowest node has applied the last one. \
         No event is lost, and all nodes end with equal digests. The publisher and all nodes share the machine, so a \
         single node has more of it than a node of a cluster. The table therefore also shows the CPU seconds per \
         million blocks.\n\n\
         | | M blocks/s | ÷ one node | publisher finished after | CPU s per node | CPU s, publisher | cores per idle \
         node |\n\
         |---|---|---|---|---|---|---|\n",
        bench.scale.fleets,
        bench.case.name(),
        first.blocks as f64 / 1e6,
    );
    for (number, takers) in settings(&bench.scale).into_iter().enumerate() {
        let taken: Vec<&IngestRound> = rounds.iter().filter_map(|row| row.get(number)).collect();
        let middle = |of: &dyn Fn(&IngestRound) -> f64| Spread::of(taken.iter().map(|taken| of(taken)));
        let cpu = match takers {
            Topology::OneShard => {
                let leader = middle(&|taken| taken.per_million(taken.cpu.first().copied().unwrap_or(0.0)));
                let follower = middle(&|taken| {
                    let followers = taken.cpu.get(1..).unwrap_or_default();
                    taken.per_million(followers.iter().sum::<f64>() / followers.len().max(1) as f64)
                });
                format!("leader {}, followers {}", leader.show(2), follower.show(2))
            }
            _ => middle(&|taken| taken.per_million(taken.mean_cpu())).show(2),
        };
        let _ = writeln!(
            page,
            "| {} | {} | {} | {:.0} % | {cpu} | {:.2} | {:.3} |",
            setting(takers),
            middle(&|taken| taken.rate() / 1e6).show(2),
            ratios(rounds, number).show(2),
            middle(&|taken| 100.0 * taken.published.as_secs_f64() / taken.whole.as_secs_f64()).middle,
            middle(&|taken| taken.per_million(taken.publisher_cpu)).middle,
            middle(&|taken| taken.idle).middle,
        );
    }
    own_machines(page, rounds);
}

/// Estimates the result with a separate machine per node from the CPU times.
fn own_machines(page: &mut String, rounds: &[Vec<IngestRound>]) {
    let ratio = |setting: usize| {
        let cpu = |taken: &IngestRound| taken.per_million(taken.mean_cpu());
        Spread::of(rounds.iter().filter_map(|row| Some(cpu(row.first()?) / cpu(row.get(setting)?))))
    };
    let shares = Spread::of(rounds.iter().filter_map(|row| {
        let taken = row.get(1)?;
        let used = taken.cpu.iter().sum::<f64>() + taken.publisher_cpu;
        Some(100.0 * used / taken.whole.as_secs_f64() / machine::cores() as f64)
    }));
    let _ = write!(
        page,
        "\nEach of three nodes does the work of a single one, a third of it as the leader, and also writes the log. \
         With `memory`, all processes together kept the machine {:.0} % busy. If each node has its own machine, the \
         expected throughput ratio is that of the CPU times, single node ÷ replicating node: **{}** with `memory`",
        shares.middle,
        ratio(1).show(2),
    );
    if rounds.iter().any(|row| row.len() > 2) {
        let _ = write!(page, " and **{}** with `fsync`", ratio(2).show(2));
    }
    page.push_str(". This is an estimate, not a measurement.\n");
}

fn query_section(page: &mut String, bench: &Bench, asked: &[QueryRound]) {
    let rate = Spread::of(asked.iter().map(|asked| asked.rate / 1e3));
    let _ = write!(
        page,
        "\n## Match on a follower\n\n\
         A single node and a cluster run at the same time. Both follow the same {} fleets, hold the same blocks and \
         receive the same recorded queries in turn over gRPC, one every {:.1} ms. In the cluster, the node that leads \
         the fewest shards is queried. The measurement starts when all answers of both are equal. *Idle*: {} answers \
         of each per round. *During ingest*: {} thousand blocks per second, sent to all four nodes.\n\n\
         | | single node, µs | follower, µs | follower ÷ single node |\n\
         |---|---|---|---|\n",
        bench.scale.asked_fleets,
        bench.scale.ask_every.as_secs_f64() * 1e3,
        bench.scale.asks,
        rate.show(0),
    );
    type Of = fn(&QueryRound) -> Pair;
    let phases: [(&str, Of); 2] = [("idle", |asked| asked.idle), ("during ingest", |asked| asked.busy)];
    type Kind = fn(Latencies) -> Duration;
    let kinds: [(&str, Kind); 2] = [("p50", |times| times.p50), ("p99", |times| times.p99)];
    for (phase, of) in phases {
        for (kind, time) in kinds {
            let micros = |who: fn(Pair) -> Latencies| {
                Spread::of(asked.iter().map(|asked| time(who(of(asked))).as_secs_f64() * 1e6)).show(0)
            };
            let _ = writeln!(
                page,
                "| {phase}, {kind} | {} | {} | {} |",
                micros(|pair| pair.alone),
                micros(|pair| pair.follower),
                latency_ratio(asked, of, time).show(2)
            );
        }
    }
}

fn rejoin_section(page: &mut String, all: &[RejoinResults]) {
    page.push_str(
        "\n## Restart and catch-up\n\n\
         Synthetic prefills: conversations with shared system prompts, each held by two of 64 engines. *Restart*: time \
         from the start of a killed node until it is ready and has loaded every entry from the snapshots and the log \
         in its data directory (with a warm page cache). *Joining*: time until a node with an empty data directory is \
         the fourth member. *Catch-up*: time from then until it has every entry.\n\n\
         | | entries | snapshots, MB | restart, s | joining, s | shards by snapshot | B/entry | catch-up, s | M \
         entries/s |\n\
         |---|---|---|---|---|---|---|---|---|\n",
    );
    for returned in all {
        let mb = returned.snapshots as f64 / 1e6;
        let sent = Spread::of(returned.joins.iter().map(|joined| joined.bytes as f64));
        let _ = writeln!(
            page,
            "| {} | {:.1} M | {mb:.0} | {} | {} | {} | {:.1} | {} | {} |",
            hash_kind(returned),
            returned.entries as f64 / 1e6,
            restarts(returned).show(2),
            Spread::of(returned.joins.iter().map(|joined| joined.member.as_secs_f64())).show(2),
            Spread::of(returned.joins.iter().map(|joined| joined.by_snapshot as f64)).show(0),
            sent.middle / returned.entries as f64,
            Spread::of(returned.joins.iter().map(|joined| joined.caught_up.as_secs_f64())).show(2),
            joins(returned).show(2),
        );
    }
    page.push_str(
        "\nB/entry is the size of the snapshots that were sent to the joining node. Newer entries were sent from the \
         log.\n",
    );
}
