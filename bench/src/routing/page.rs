//! The results as a Markdown page, with the assumptions of the model.

use std::fmt::Write;

use super::RoutingArgs;
use super::figures::Figures;
use super::router::Policy;
use super::scenario::{FleetCase, Kind, Scenarios, TraceResults};
use super::trace::{BLOCK_TOKENS, repeated};

/// Targets for mean TTFT and throughput as ratios to random routing, from the figures that InferNex' README (26.6)
/// gives for its own stack.
const TTFT_TARGET: f64 = 1.0 - 0.54;
const RATE_TARGET: f64 = 1.0 + 0.20;

/// Returns the whole page.
pub(super) fn page(
    args: &RoutingArgs,
    scenarios: &Scenarios,
    measured: &[TraceResults],
    plot: Option<&str>,
) -> String {
    let mut page = String::from(
        "# Benefit of routing with kvindex\n\n\
         Written by `kvindex-bench routing`. Published traces are replayed on simulated engines with \
         each routing policy. The engines are a model; the index and the event decoder are those of a node. Results \
         do not depend on the machine, because the simulation has its own clock.\n",
    );
    if let Some(plot) = plot {
        let _ = writeln!(page, "\n![TTFT by load, and prefix hit rates]({plot})");
    }
    targets(&mut page, scenarios, measured);
    versus_estimate(&mut page, scenarios, measured);
    picker(&mut page, scenarios, measured);
    assumptions(&mut page, args);
    for trace in measured {
        one_trace(&mut page, args, scenarios, trace);
    }
    page
}

fn label(scenarios: &Scenarios, case: FleetCase) -> String {
    let kind = match case.kind {
        Kind::Load(load) => format!("load {load}"),
        Kind::Closed => "saturated".to_owned(),
        Kind::ClosedWithAnswers => "saturated, with decoding".to_owned(),
    };
    let cache = if scenarios.caches().len() == 2 {
        let tight = scenarios.caches().iter().all(|other| *other >= case.cache_blocks);
        if tight { "small caches" } else { "large caches" }.to_owned()
    } else {
        format!("{} blocks", case.cache_blocks)
    };
    let routers = if case.routers > 1 { format!(", {} routers", case.routers) } else { String::new() };
    format!("{kind}{routers}, {} engines, {cache}", case.engines)
}

/// Returns the cases of the middle fleet that the summary compares.
fn cases(scenarios: &Scenarios) -> Vec<FleetCase> {
    let mut cases = scenarios.cases();
    let usual = Kind::Load(scenarios.default_load());
    cases.retain(|case| {
        let is_asked = !matches!(case.kind, Kind::Load(_)) || case.kind == usual;
        case.engines == scenarios.middle() && is_asked
    });
    cases
}

fn change(ratio: f64) -> String {
    format!("{:+.0} %", 100.0 * (ratio - 1.0)).replace('-', "−")
}

/// Formats the figures of both kvindex policies as one cell.
fn both(trace: &TraceResults, case: FleetCase, show: impl Fn(&Figures) -> String) -> Option<String> {
    let ways = [Policy::Kvindex, Policy::KvindexSpeculative].map(|policy| trace.of(case, policy));
    let shown: Vec<String> = ways.into_iter().flatten().map(show).collect();
    (!shown.is_empty()).then(|| shown.join(" / "))
}

fn targets(page: &mut String, scenarios: &Scenarios, measured: &[TraceResults]) {
    page.push_str(
        "\n## kvindex compared with round-robin\n\n\
         The targets are what InferNex reports for its own stack compared with random routing: mean TTFT −54 %, \
         throughput +20 %. Its load is 120 prompts of 8,000 tokens, each sent four times, eight at once, to engines \
         that also decode the answers. So three quarters of its prompts are repetitions. The share in each trace here \
         is stated with the trace.\n\n\
         Each cell has two values: kvindex / kvindex with a router that also counts its own requests until the engine \
         has announced their blocks. Bold values reach the target.\n\n\
         | trace | case | mean TTFT (≤ −54 %) | requests/s (≥ +20 %) |\n\
         |---|---|---|---|\n",
    );
    let bold = |ratio: f64, reached: bool| {
        if reached { format!("**{}**", change(ratio)) } else { change(ratio) }
    };
    for trace in measured {
        for case in cases(scenarios) {
            let Some(theirs) = trace.of(case, Policy::RoundRobin) else { continue };
            let ttft = both(trace, case, |ours| {
                let ratio = ours.ttft_mean / theirs.ttft_mean;
                bold(ratio, ratio <= TTFT_TARGET)
            });
            // At a given load all policies have the same throughput.
            let rate = match case.kind {
                Kind::Load(_) => Some("–".to_owned()),
                _ => both(trace, case, |ours| {
                    let ratio = ours.rate / theirs.rate;
                    bold(ratio, ratio >= RATE_TARGET)
                }),
            };
            let (Some(ttft), Some(rate)) = (ttft, rate) else { continue };
            let _ = writeln!(page, "| {} | {} | {ttft} | {rate} |", trace.name, label(scenarios, case));
        }
    }
    page.push_str(
        "\nReasons for missed targets:\n\n\
         - A policy cannot save more than the trace repeats and the caches can hold.\n\
         - *Saturated* runs have a fixed number of concurrent requests. The mean TTFT of a prefill pool is then that \
         number ÷ throughput, so −54 % would require +117 % throughput.\n\
         - *With decoding*, engines spend much of their time on answers, which a cached prefix does not shorten, and \
         answers use cache memory.\n\
         - Several routers that do not know each other's requests choose the same engine at the same time, even if \
         they know its cache.\n\n\
         If requests arrive at the trace's times, saved tokens also shorten the queues, so the gain grows with the \
         load.\n",
    );
}

fn picker(page: &mut String, scenarios: &Scenarios, measured: &[TraceResults]) {
    page.push_str(
        "\n## The endpoint picker\n\n\
         The picker runs [its own cost function](../picker.md#how-it-picks), and reads the engines' numbers of requests \
         once a second. Each cell has the hit rate and the mean TTFT.\n\n\
         | trace | case | round-robin | approximate prefix, sized | picker |\n\
         |---|---|---|---|---|\n",
    );
    for trace in measured {
        for case in cases(scenarios) {
            let cell = |one: &Figures| format!("{:.1} %, {:.2} s", 100.0 * one.hit_rate(), one.ttft_mean);
            let cells = [Policy::RoundRobin, Policy::Guess, Policy::Picker]
                .map(|policy| trace.of(case, policy).map_or("–".into(), cell));
            let _ = writeln!(page, "| {} | {} | {} |", trace.name, label(scenarios, case), cells.join(" | "));
        }
    }
}

fn versus_estimate(page: &mut String, scenarios: &Scenarios, measured: &[TraceResults]) {
    page.push_str(
        "\n## kvindex compared with approximate prefix routing\n\n\
         An approximate router estimates the caches from its own requests. *Sized*: it remembers as many blocks per \
         engine as the engine's cache holds. *Default*: it remembers a fixed number. The table shows how kvindex \
         (alone / own requests counted) changes the saved tokens and the mean TTFT. *Wrongly expected* is the share \
         of all prompt tokens that a router expected in the cache of the chosen engine, but that were not there.\n\n\
         | trace | case | saved tokens, vs. sized | mean TTFT | saved tokens, vs. default | mean TTFT | wrongly \
         expected: sized | default | kvindex |\n\
         |---|---|---|---|---|---|---|---|---|\n",
    );
    for trace in measured {
        for case in cases(scenarios) {
            let guesses = [Policy::Guess, Policy::GuessDefault].map(|policy| trace.of(case, policy));
            let [Some(sized), Some(fixed)] = guesses else { continue };
            let saved = |theirs: &Figures| {
                both(trace, case, |ours| change(ours.saved_tokens as f64 / theirs.saved_tokens as f64))
            };
            let ttft = |theirs: &Figures| both(trace, case, |ours| change(ours.ttft_mean / theirs.ttft_mean));
            let wrong = |of: &Figures| format!("{:.1} %", 100.0 * of.share(of.believed_wrongly));
            let cells = [
                saved(sized),
                ttft(sized),
                saved(fixed),
                ttft(fixed),
                Some(wrong(sized)),
                Some(wrong(fixed)),
                both(trace, case, wrong),
            ];
            let cells: Vec<String> = cells.into_iter().flatten().collect();
            let _ = writeln!(page, "| {} | {} | {} |", trace.name, label(scenarios, case), cells.join(" | "));
        }
    }
    page.push_str(INTERPRETATION);
}

/// Interpretation of the tables. Written for the published page; review it with every new run.
const INTERPRETATION: &str = "\nA single router that sees every request and knows the cache sizes can simulate the engines' \
    evictions. In this model the simulation is accurate: no engine restarts, there are no other clients, and nearly \
    all cache memory holds prompts. The index gains nothing over such a router.\n\n\
    With long queues, kvindex alone is worse: events describe what an engine holds now, but a request needs what the \
    engine holds when the request leaves the queue. A router that also counts its own requests closes nearly all of \
    this gap. This is the recommended way to route with kvindex.\n\n\
    The index gains if one of these conditions does not hold:\n\n\
    - A list that is longer than the cache contains evicted blocks. The load estimated from it is wrong too, which \
    affects TTFT more than saved tokens. A shorter list misses cached blocks.\n\
    - With several routers, each knows only its own requests. Approximate routers lose a third to more than half of \
    their hits, kvindex loses none.\n\n\
    Session affinity is about as good. It saves the most if waiting in a queue takes less time than computing a \
    conversation again, because it never moves a session. Here it knows all sessions; in practice, a router knows \
    them only if clients send them. It does not use prefixes that sessions share.\n";

fn assumptions(page: &mut String, args: &RoutingArgs) {
    let ttl =
        args.guess_ttl_s.map_or_else(|| "do not expire".to_owned(), |ttl| format!("expire after {ttl} s"));
    let _ = write!(
        page,
        "\n## Assumptions\n\n\
         - Command: `{}`. The traces are published by Mooncake (github.com/kvcache-ai/Mooncake, \
         FAST25-release/traces) and are not part of this project.\n\
         - An engine prefills {} tokens per second, one request at a time, in order of arrival. The quadratic cost of \
         attention and the fixed cost of a step are ignored. TTFT is the time in the queue plus the prefill, without \
         the network and the router.\n\
         - Blocks have {BLOCK_TOKENS} tokens, like the hashes in the trace; a partial last block is not cached. A \
         cache has {} blocks. Like vLLM, it evicts the least recently used blocks that no running request uses, and \
         the end of a prompt first. Blocks of answers are not cached, because the trace has no hashes for them.\n\
         - *Load* is the rate of prompt tokens ÷ the engines' prefill capacity without a cache. The trace is replayed \
         faster or slower to reach it (*speed* in the tables). Engines are then a prefill pool: answers are decoded \
         elsewhere, as in the deployment that the trace is from.\n\
         - *Saturated*: requests in the trace's order without its times, always {} concurrent requests per engine. \
         *With decoding*: a step of an engine takes {} ms, and {} ms more per answer; a step with a prefill processes \
         {} prompt tokens at prefill speed. Memory for the whole answer is reserved at the start.\n\
         - A router selects the engine with the lowest *prompt tokens waiting there for prefill − {} × tokens of this \
         prompt expected in its cache*; *with decoding*, the tokens held by unfinished requests are added. Ties are \
         broken at random, seed {}. With weight 1 instead of {} this is the default cost of Dynamo's router, in \
         tokens. Waiting tokens are those of the router's own requests without a first token, minus the expected \
         cache hits. The approximate router and kvindex use the same formula and differ only in the expected cache \
         hits.\n\
         - kvindex: every cache change is a msgpack batch as sent by vLLM. It is decoded by a node's decoder and \
         applied to a `kvindex-core` index in this process {} ms later. Prompts are queried by token ids with \
         `KvIndex::find`. The token ids are generated from the trace's hashes, 16 per block instead of 512, which does \
         not change the work of the index. There are no sockets, no sequencer and no lost events.\n\
         - Approximate prefix: the router keeps an LRU list of the blocks that it sent to each engine, and does not \
         see evictions. Blocks that are not sent again {ttl}. *Default* remembers {} blocks per engine (31,250 of 64 \
         tokens, a published default).\n\
         - Session affinity: the trace has no session ids; a session is identified by the first block of a prompt \
         that at most 1 % of the requests share. Its first request goes to the engine with the fewest waiting tokens, \
         and all later ones to the same engine.\n\
         - Several routers: each request goes to a random one. Each router knows only its own requests; the index or \
         the session cookies are shared.\n\
         - Columns: *saved tokens* are prompt tokens found in the cache. *Busiest engine ÷ mean* compares the \
         computed prompt tokens. *Wrongly expected* and *not expected* are shares of all prompt tokens: expected in \
         the cache but not there, and there but not expected.\n",
        command(args),
        args.prefill_rate,
        args.cache_blocks.iter().map(usize::to_string).collect::<Vec<_>>().join(" or "),
        args.concurrency,
        args.step_ms,
        args.each_ms,
        args.chunk,
        args.overlap_weight,
        args.seed,
        args.overlap_weight,
        args.delay_ms,
        args.guess_blocks,
    );
}

/// Returns the command that reproduces the page, without local folders.
fn command(args: &RoutingArgs) -> String {
    let name = |path: &std::path::Path| path.file_name().map(|name| name.to_string_lossy().into_owned());
    let traces = args.trace.iter().filter_map(|path| name(path)).map(|name| format!(" --trace {name}"));
    let mut command = format!("kvindex-bench routing{}", traces.collect::<String>());
    if args.requests != usize::MAX {
        let _ = write!(command, " --requests {}", args.requests);
    }
    command
}

fn one_trace(page: &mut String, args: &RoutingArgs, scenarios: &Scenarios, trace: &TraceResults) {
    let tokens: u64 = trace.requests.iter().map(|request| request.tokens).sum();
    let span = trace.requests.last().map_or(0.0, |last| last.at_s);
    let applied = trace.runs.iter().map(|run| run.applied).sum::<u64>();
    let _ = write!(
        page,
        "\n## {}\n\n\
         {} requests in {:.0} s, {:.1} M prompt tokens. Of these, {:.1} % repeat the beginning of an earlier prompt, \
         which is the most that a cache can save. In all runs, the index processed {:.1} M stored and removed \
         blocks.\n",
        trace.name,
        trace.requests.len(),
        span,
        tokens as f64 / 1e6,
        100.0 * repeated(&trace.requests) as f64 / tokens as f64,
        applied as f64 / 1e6,
    );
    let usual = Kind::Load(scenarios.default_load());
    let _ = writeln!(page, "\n### Prefill pools at load {}\n", scenarios.default_load());
    table(page, scenarios, trace, &scenarios.fleets(1, usual));
    loads(page, scenarios, trace);
    if args.routers > 1 {
        let _ = writeln!(page, "\n### {} routers, load {}\n", args.routers, scenarios.default_load());
        let mut several = scenarios.fleets(args.routers, usual);
        several.retain(|case| case.engines == scenarios.middle());
        table(page, scenarios, trace, &several);
    }
    let _ = writeln!(
        page,
        "\n### Saturated prefill pools, {} concurrent requests per engine\n",
        args.concurrency
    );
    table(page, scenarios, trace, &scenarios.fleets(1, Kind::Closed));
    let _ = writeln!(page, "\n### Saturated, with decoding\n");
    table(page, scenarios, trace, &scenarios.fleets(1, Kind::ClosedWithAnswers));
}

fn table(page: &mut String, scenarios: &Scenarios, trace: &TraceResults, cases: &[FleetCase]) {
    page.push_str(
        "| engines | cache blocks | policy | hit rate | saved tokens, M | mean TTFT, s | vs. round-robin | p50 | p90 \
         | p99 | requests/s | vs. round-robin | busiest engine ÷ mean | wrongly expected | not expected |\n\
         |---|---|---|---|---|---|---|---|---|---|---|---|---|---|---|\n",
    );
    for case in cases {
        let base = trace.of(*case, Policy::RoundRobin);
        for policy in &scenarios.policies {
            let Some(one) = trace.of(*case, *policy) else { continue };
            let to =
                |of: fn(&Figures) -> f64| base.map_or("–".to_owned(), |base| change(of(one) / of(base)));
            let knows = !matches!(policy, Policy::RoundRobin | Policy::Session);
            let share =
                |tokens| if knows { format!("{:.1} %", 100.0 * one.share(tokens)) } else { "–".to_owned() };
            let _ = writeln!(
                page,
                "| {} | {} | {} | {:.1} % | {:.1} | {:.2} | {} | {:.2} | {:.2} | {:.2} | {:.2} | {} | {:.2} | {} | {} |",
                case.engines,
                case.cache_blocks,
                policy.name(),
                100.0 * one.hit_rate(),
                one.saved_tokens as f64 / 1e6,
                one.ttft_mean,
                to(|of| of.ttft_mean),
                one.ttft_p50,
                one.ttft_p90,
                one.ttft_p99,
                one.rate,
                to(|of| of.rate),
                one.imbalance,
                share(one.believed_wrongly),
                share(one.not_known),
            );
        }
    }
}

/// Adds the table of mean TTFT by load for the middle fleet.
fn loads(page: &mut String, scenarios: &Scenarios, trace: &TraceResults) {
    let engines = scenarios.middle();
    let _ = write!(page, "\n### {engines} engines, mean TTFT by load, s\n\n| cache blocks | policy |");
    for load in &scenarios.loads {
        let _ = write!(page, " {load} (speed × {:.2}) |", trace.factor(scenarios, engines, *load));
    }
    let _ = writeln!(page, "\n|---|---|{}", "---|".repeat(scenarios.loads.len()));
    for cache_blocks in scenarios.caches() {
        for policy in &scenarios.policies {
            let _ = write!(page, "| {cache_blocks} | {} |", policy.name());
            for load in &scenarios.loads {
                let case =
                    FleetCase { engines, cache_blocks: *cache_blocks, routers: 1, kind: Kind::Load(*load) };
                let mean = trace.of(case, *policy).map_or(f64::NAN, |figures| figures.ttft_mean);
                let _ = write!(page, " {mean:.2} |");
            }
            page.push('\n');
        }
    }
}
