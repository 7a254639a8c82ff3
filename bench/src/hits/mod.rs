//! Accuracy of `kvindex hits`: compares its estimates with what the simulation knows.

mod index_feed;

use kvindex_proto::v1::RequestState;
use std::collections::HashSet;
use std::path::PathBuf;

use clap::Args;
use kvindex_bench_output::{Results, Row};
use kvindex_core::worker::DEFAULT_TENANT;
use kvindex_core::{DpRank, Query};
use kvindex_server::hits::{
    Bin, FleetMatches, HitCounts, ModelHits, QueryContext, RETENTION_MS, RouteReport, StoredPrefix,
    findings,
};

use index_feed::{IndexFeed, MODEL, NodeStatistics, prompt_of};
use kvindex_emulator::model::{EngineEvent, EngineModel};
use kvindex_routing_bench::replay::{EVENT_LAG_S, Observer, replay};
use kvindex_routing_bench::setup::{Peer, Routing, Setup};
use kvindex_routing_bench::trace::{self, Request};

/// No request waits in a queue with any of them, so requests are routed in the order of the trace.
const ROUTINGS: [(&str, Routing); 3] = [
    ("round robin", Routing::Peer(Peer::RoundRobin)),
    ("Dynamo", Routing::Peer(Peer::Dynamo)),
    ("kvindex", Routing::NoQueue),
];
const ENGINES: usize = 8;
const LOAD: f64 = 0.8;
const SEED: u64 = 42;
/// Nodes of the cluster that is measured beside a single node.
const CLUSTER: usize = 3;
/// Makes the cluster's nodes get more queries per second than they sample.
const CLUSTER_SPEED_UP: f64 = 20.0;
/// The bins that the simulation can fill. Its engines never clear their caches.
const BINS: [Bin; 6] = [
    Bin::Reused,
    Bin::Unused,
    Bin::Elsewhere,
    Bin::Evicted,
    Bin::NeverSeen,
    Bin::PartialBlock,
];

#[derive(Args, Debug)]
pub(crate) struct HitsArgs {
    /// Trace from kvcache-ai/Mooncake, FAST25-release/traces, optionally gzipped; can be repeated
    #[arg(long, required = true)]
    trace: Vec<PathBuf>,
    /// Cache sizes in blocks of 512 tokens
    #[arg(long, value_delimiter = ',', default_value = "1000,4000")]
    cache_blocks: Vec<usize>,
    /// Block copies in the history of each cluster node
    #[arg(long, default_value_t = 10_000)]
    history: usize,
}

/// What the simulation knows about a request, in tokens.
#[derive(Debug, Clone, Copy)]
struct Truth {
    /// Where each of [`BINS`] ends in the prompt, unless an earlier one ends later.
    ends: [u64; BINS.len()],
    met_full_caches: bool,
    /// Each node that sampled the request, with the sample's id.
    samples: [(usize, Option<u32>); 2],
}

/// Follows a replay, with the truth and with the statistics of nodes.
#[derive(Default)]
struct HitObserver {
    /// Its statistics are those of the single node, then those of the cluster. `None` if only the truth is needed.
    feed: Option<IndexFeed>,
    truths: Vec<Truth>,
    seen: HashSet<u64>,
    full_engines: HashSet<usize>,
    stored_blocks: u64,
    /// Stored blocks that another engine held.
    recomputed_blocks: u64,
}

impl Observer for HitObserver {
    fn routed(&mut self, now: f64, request: &Request, engine: usize, engines: &[EngineModel]) {
        let held = |engine: &EngineModel| request.saved_by(engine.prefix(&request.blocks));
        let seen = request.saved_by(
            request
                .blocks
                .iter()
                .take_while(|block| self.seen.contains(block))
                .count(),
        );
        let best = engines.iter().map(held).max().unwrap_or(0);
        let mut samples = [(0, None), (1 + request.number % CLUSTER, None)];
        if let Some(feed) = &mut self.feed {
            feed.apply_until(now)
                .expect("the simulated events are valid");
            let tokens = prompt_of(request);
            let query = Query::tokens(MODEL, &tokens);
            let matches = FleetMatches::find(&feed.index, &query).expect("the query is valid");
            let context = QueryContext {
                will_report: true,
                ..QueryContext::default()
            };
            for (node, sample) in &mut samples {
                let hits = &feed.nodes[*node].hits;
                let now_ms = feed.nodes[*node].clock_ms(now);
                *sample = hits
                    .sample(&query, context)
                    .and_then(|weight| hits.record(weight, &query, &matches, context, now_ms));
                hits.run_checks(now_ms, |query, _| {
                    Some(StoredPrefix {
                        tokens: feed.find(query).first()?.matched_tokens,
                        is_live: true,
                    })
                });
            }
        }
        let ends = [
            0,
            held(&engines[engine]),
            best,
            seen,
            request.saved_by(usize::MAX),
            request.tokens,
        ];
        self.truths.push(Truth {
            ends,
            met_full_caches: self.full_engines.len() >= ENGINES / 2,
            samples,
        });
        self.report(now, request.number, engine, None);
    }

    fn handle_event(
        &mut self,
        now: f64,
        engine: usize,
        event: &EngineEvent,
        engines: &[EngineModel],
    ) {
        self.feed
            .iter_mut()
            .for_each(|feed| feed.publish(now, engine, event));
        match event {
            EngineEvent::FirstToken { request, saved } => {
                self.truths[*request].ends[0] = *saved;
                self.report(now, *request, engine, Some(index_feed::scaled(*saved)));
            }
            EngineEvent::Stored { blocks, .. } => {
                let others = engines
                    .iter()
                    .enumerate()
                    .filter(|(other, _)| *other != engine);
                self.recomputed_blocks += others
                    .map(|(_, other)| other.prefix(blocks) as u64)
                    .max()
                    .unwrap_or(0);
                self.stored_blocks += blocks.len() as u64;
                self.seen.extend(blocks);
            }
            EngineEvent::Removed(_) => drop(self.full_engines.insert(engine)),
            EngineEvent::Finished(_) | EngineEvent::HostTierChanged { .. } => {}
        }
    }
}

impl HitObserver {
    fn report(&self, now: f64, request: usize, engine: usize, cached_tokens: Option<u64>) {
        let Some(feed) = &self.feed else { return };
        for (node, sample) in self.truths[request].samples {
            let (Some(sample), worker) = (sample, feed.spec(engine)) else {
                continue;
            };
            let report = RouteReport {
                sample,
                worker: worker.id.clone(),
                dp_rank: DpRank(0),
                state: cached_tokens.map_or(RequestState::Sent, |_| RequestState::Ended),
                is_unverified: false,
                cached_tokens,
                prompt_tokens: None,
                has_usage: true,
                pull_tokens: 0,
            };
            feed.nodes[node]
                .hits
                .report(report, worker, feed.nodes[node].clock_ms(now));
        }
    }

    /// Returns the true share of the tokens in the first `bins` bins, for the requests from `first` on.
    fn true_share(&self, bins: usize, first: usize) -> f64 {
        let tokens = |bins| {
            self.truths[first..]
                .iter()
                .filter_map(|truth| truth.ends[..bins].iter().max())
                .sum::<u64>()
        };
        tokens(bins) as f64 / tokens(BINS.len()) as f64
    }

    /// Returns the counts of the single node and of the cluster.
    fn estimates(&self) -> [HitCounts; 2] {
        let mut nodes = self
            .feed
            .iter()
            .flat_map(|feed| &feed.nodes)
            .map(|node| node.hits.timeline(RETENTION_MS, 0));
        let single = nodes.next().unwrap_or_default();
        let mut cluster = nodes.next().unwrap_or_default();
        nodes.for_each(|node| cluster.add_node(node));
        [single.total(), cluster.total()]
    }
}

/// Replays a trace. With `history`, the limit of the cluster's nodes, also collects the statistics.
fn observe(
    requests: &[Request],
    routing: Routing,
    cache_blocks: usize,
    history: Option<usize>,
) -> anyhow::Result<HitObserver> {
    let mut feed = None;
    if let Some(copies) = history {
        let nodes = &mut feed.insert(IndexFeed::new(ENGINES, EVENT_LAG_S)?).nodes;
        let node = |speed_up| NodeStatistics {
            hits: ModelHits::new(DEFAULT_TENANT, MODEL, 0),
            speed_up,
        };
        nodes.push(node(1.0));
        nodes.resize_with(1 + CLUSTER, || node(CLUSTER_SPEED_UP));
        nodes[1..]
            .iter()
            .for_each(|node| node.hits.limit_history(copies, 0));
    }
    let mut observer = HitObserver {
        feed,
        ..HitObserver::default()
    };
    anyhow::ensure!(
        requests[0].session.is_none(),
        "the trace has sessions; give one with timestamps"
    );
    anyhow::ensure!(
        requests
            .iter()
            .all(|request| request.prompt_blocks() <= cache_blocks),
        "a request does not fit into {cache_blocks} blocks; raise --cache-blocks"
    );
    let setup = Setup {
        routing,
        engines: ENGINES,
        cache_blocks,
        load: LOAD,
        seed: SEED,
        ..Setup::default()
    };
    anyhow::ensure!(
        replay(requests, setup, &mut observer).mean.is_finite(),
        "the simulated fleet is overloaded"
    );
    Ok(observer)
}

/// The largest errors in points, of the single node and of the cluster. `None` before the first comparison.
#[derive(Default)]
struct LargestErrors([Option<f64>; 2]);

impl LargestErrors {
    /// Sets a column to the true share in per cent, followed by the errors of both estimates.
    fn compare(&mut self, row: &mut Row, figure: &str, truth: f64, estimates: [f64; 2]) {
        row.set(&format!("{figure}, %"), 100.0 * truth);
        for (i, source) in ["node", "cluster"].into_iter().enumerate() {
            let error = 100.0 * (estimates[i] - truth);
            row.set(&format!("{figure}, % ({source})"), error);
            self.0[i] = Some(error.abs().max(self.0[i].unwrap_or(0.0)));
        }
    }
}

/// The errors of all cases.
#[derive(Default)]
struct Errors {
    bins: LargestErrors,
    routed: LargestErrors,
    longest_match: LargestErrors,
    false_alarms: usize,
}

impl Errors {
    /// Replays a trace with each routing policy.
    fn add_trace(
        &mut self,
        results: &mut Results,
        name: &str,
        requests: &[Request],
        blocks: usize,
        history: usize,
    ) -> anyhow::Result<()> {
        for (router, routing) in ROUTINGS {
            let today = observe(requests, routing, blocks, Some(history))?;
            let estimates = today.estimates();
            self.false_alarms += estimates
                .iter()
                .flat_map(findings)
                .filter(|found| found.is_alarm)
                .count();
            let mut row = Row::default();
            row.set("trace", name)
                .set("blocks", blocks)
                .set("routing", router);
            let mut bins = row.clone();
            let mut routed = row.clone();
            let mut longest_match = row;
            for (i, bin) in BINS.into_iter().enumerate() {
                let truth = today.true_share(i + 1, 0) - today.true_share(i, 0);
                let shares = estimates.each_ref().map(|counts| counts.share(bin));
                self.bins.compare(&mut bins, bin.name(), truth, shares);
            }
            self.bins.compare(
                &mut bins,
                "recomputed",
                today.recomputed_blocks as f64 / today.stored_blocks as f64,
                estimates
                    .each_ref()
                    .map(|counts| counts.computed.recomputed / counts.computed.all),
            );
            *results.row("bins") = bins;
            let Some(first) = today.truths.iter().position(|truth| truth.met_full_caches) else {
                continue;
            };
            for points in estimates[0]
                .curve()
                .into_iter()
                .zip(estimates[1].curve())
                .map(<[_; 2]>::from)
            {
                let resized = observe(
                    requests,
                    routing,
                    (blocks as f64 * points[0].size) as usize,
                    None,
                )?;
                let size = format!("× {}", points[0].size);
                let shares = points.map(|point| point.routed.unwrap_or(0.0));
                self.routed
                    .compare(&mut routed, &size, resized.true_share(1, first), shares);
                let shares = points.map(|point| point.longest_match);
                self.longest_match.compare(
                    &mut longest_match,
                    &size,
                    resized.true_share(3, first),
                    shares,
                );
            }
            *results.row("cache size") = routed;
            *results.row("longest match") = longest_match;
        }
        Ok(())
    }
}

/// Runs all cases.
pub(crate) fn run(results: &mut Results, args: &HitsArgs) -> anyhow::Result<()> {
    // The sampler is the only source of randomness.
    fastrand::seed(SEED);
    let mut errors = Errors::default();
    for path in &args.trace {
        let requests = trace::read(path)?;
        for blocks in &args.cache_blocks {
            errors.add_trace(
                results,
                &trace::name(path),
                &requests,
                *blocks,
                args.history,
            )?;
        }
    }
    let Errors {
        bins,
        routed,
        longest_match,
        false_alarms,
    } = errors;
    results
        .conditions
        .set("engines", ENGINES)
        .set("load", LOAD)
        .set("cluster nodes", CLUSTER)
        .set("cluster speed-up", CLUSTER_SPEED_UP)
        .set("cluster history, block copies", args.history);
    for (table, largest) in [
        ("bins", bins),
        ("cache size", routed),
        ("longest match", longest_match),
    ] {
        let row = results.row("largest errors").set("table", table);
        row.set("node, points", largest.0[0])
            .set("cluster, points", largest.0[1]);
    }
    results.row("alarms").set("false alarms", false_alarms);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_emulator::recording::splitmix64;
    use kvindex_routing_bench::trace::BLOCK_TOKENS;

    #[test]
    #[ignore = "simulates a fleet for several CPU seconds"]
    fn nightly_estimates_of_a_single_node_are_near_the_truth() {
        fastrand::seed(kvindex_testkit::seed());
        // Users are drawn at random, and begin a new conversation when theirs is long.
        let mut conversations = vec![Vec::new(); 200];
        let request = |number: usize| {
            let drawn = splitmix64(number as u64);
            let blocks = &mut conversations[(drawn % 200) as usize];
            if blocks.is_empty() || blocks.len() > 20 {
                *blocks = vec![0, 1];
            }
            blocks.extend((0..=(drawn >> 8) % 4).map(|at| 10 + 4 * number as u64 + at));
            let tokens = blocks.len() as u64 * BLOCK_TOKENS + (drawn >> 16) % BLOCK_TOKENS;
            Request {
                number,
                at_s: number as f64,
                tokens,
                output: 1,
                conversation: blocks[2],
                blocks: blocks.clone(),
                ..Request::default()
            }
        };
        let requests = Vec::from_iter((0..3000).map(request));
        let mut errors = Errors::default();
        let mut results = Results::default();
        errors
            .add_trace(&mut results, "conversations", &requests, 200, 1000)
            .expect("all requests fit");
        assert_eq!(errors.false_alarms, 0);
        // Here a larger cache changes the routing more than on the published traces.
        for (largest, target) in [
            (&errors.bins, 2.0),
            (&errors.routed, 6.0),
            (&errors.longest_match, 6.0),
        ] {
            assert!(
                largest.0[0].is_some_and(|error| error <= target),
                "{results:?}"
            );
        }
    }
}
