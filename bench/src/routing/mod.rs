//! Benefit of routing with kvindex: replays a published trace on simulated engines under different policies. The
//! engines are a model, whose assumptions are printed with the results. The index is real.

mod cache;
mod engine;
mod figures;
mod guess;
pub(crate) mod hits;
mod index_feed;
mod page;
mod plot;
mod replay;
mod router;
mod scenario;
mod trace;

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;

use router::Policy;
use scenario::{Scenarios, TraceResults};

/// Settings of the model. The defaults are those of the published page.
#[derive(Args, Debug, Clone)]
pub(crate) struct RoutingArgs {
    /// Trace from kvcache-ai/Mooncake, FAST25-release/traces, optionally gzipped; can be repeated
    #[arg(long, required = true)]
    trace: Vec<PathBuf>,
    /// Use only the first N requests of each trace
    #[arg(long, default_value_t = usize::MAX, hide_default_value = true)]
    requests: usize,
    /// Fleet sizes in engines; the middle one is run with all loads
    #[arg(long, value_delimiter = ',', default_value = "4,8,16", value_parser = positive)]
    engines: Vec<usize>,
    /// Cache sizes in blocks of 512 tokens: one small, one large
    #[arg(long, value_delimiter = ',', default_value = "1000,8000", value_parser = positive)]
    cache_blocks: Vec<usize>,
    /// Loads, as the ratio of all prompt tokens to the prefill capacity; determines the replay speed. The first one is
    /// used for all fleet sizes
    #[arg(long, value_delimiter = ',', default_value = "0.8,0.4,0.6,1.0,1.2", value_parser = above_zero)]
    load: Vec<f64>,
    /// Concurrent requests per engine in runs that ignore the trace's times
    #[arg(long, default_value = "4", value_parser = positive)]
    concurrency: usize,
    /// Number of routers in runs with several routers; each gets a part of the requests
    #[arg(long, default_value = "4", value_parser = positive)]
    routers: usize,
    /// Weight of a cached prompt token relative to a token that waits to be computed
    #[arg(long, default_value = "2", value_parser = not_negative)]
    overlap_weight: f64,
    /// Policies to compare [default: all]
    #[arg(long, value_delimiter = ',')]
    policies: Vec<Policy>,
    /// Prefill speed of an engine in tokens per second
    #[arg(long, default_value = "10000", value_parser = above_zero)]
    prefill_rate: f64,
    /// Delay in milliseconds until an engine's event is applied to the index
    #[arg(long, default_value = "20", value_parser = not_negative)]
    delay_ms: f64,
    /// Blocks per engine that the approximate router remembers if it does not know the cache size
    #[arg(long, default_value = "3906", value_parser = positive)]
    guess_blocks: usize,
    /// Seconds after which the approximate router forgets a block [default: never]
    #[arg(long, value_parser = above_zero)]
    guess_ttl_s: Option<f64>,
    /// Duration in milliseconds of a decoding step without a prefill
    #[arg(long, default_value = "25", value_parser = above_zero)]
    step_ms: f64,
    /// Additional milliseconds of a step per answer
    #[arg(long, default_value = "0.25", value_parser = not_negative)]
    each_ms: f64,
    /// Prompt tokens in a step with a prefill
    #[arg(long, default_value = "2048", value_parser = above_zero)]
    chunk: f64,
    /// Seed for breaking ties
    #[arg(long, default_value_t = 42)]
    seed: u64,
    /// Also write the page to this file
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
    /// Write the plot to this file, next to the page
    #[arg(long)]
    plot: Option<PathBuf>,
}

/// Runs all cases. Returns a Markdown page.
pub(crate) fn run(args: &RoutingArgs) -> anyhow::Result<String> {
    let scenarios = Scenarios::new(args)?;
    let mut measured = Vec::new();
    for path in &args.trace {
        let requests = trace::read(path, args.requests)?;
        let name = trace::name(path);
        measured.push(TraceResults { runs: scenarios.run(&name, &requests)?, name, requests });
    }
    if let Some(file) = &args.plot {
        let svg = plot::svg(&scenarios, &measured);
        std::fs::write(file, svg).with_context(|| format!("--plot {}", file.display()))?;
    }
    let plot = args.plot.as_ref().and_then(|file| file.file_name()).map(|name| name.to_string_lossy());
    Ok(page::page(args, &scenarios, &measured, plot.as_deref()))
}

fn positive(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(0) => Err("must be at least 1".to_owned()),
        Ok(number) => Ok(number),
        Err(error) => Err(error.to_string()),
    }
}

fn above_zero(text: &str) -> Result<f64, String> {
    number(text, |number| number > 0.0, "greater than 0")
}

fn not_negative(text: &str) -> Result<f64, String> {
    number(text, |number| number >= 0.0, "0 or greater")
}

fn number(text: &str, good: impl Fn(f64) -> bool, must: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| format!("{text:?} is not a number"))?;
    if number.is_finite() && good(number) { Ok(number) } else { Err(format!("{number} must be {must}")) }
}
