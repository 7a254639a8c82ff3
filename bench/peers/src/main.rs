//! Runs the same generated load on kvindex and on published indexes with the same purpose, and prints the results as
//! JSON.
//!
//! `report` takes half an hour on an idle machine. `--smoke` takes seconds and fails if kvindex gives a wrong answer.
//! Absolute times depend on the machine; compare the ratios.

mod allocator;
mod answers;
mod cli;
mod figures;
mod fleets;
mod indexes;
mod machine;
mod runs;
mod samples;
mod service;
mod tables;
mod threads;
mod timing;
mod work;

use std::time::Duration;

use clap::Parser;
use kvindex_bench_output::Results;

use answers::Answers;
use cli::{Cli, Part, ReportArgs, Task};
use indexes::Implementation;
use runs::Run;
use samples::Samples;
use strum::VariantArray;
use work::long::LONG_SHAPES;
use work::zipf::ZipfLoad;
use work::{RunSize, Scale};

#[global_allocator]
static ALLOCATOR: allocator::Counting = allocator::Counting;

fn main() -> anyhow::Result<()> {
    let mut results = Results::default();
    let outcome = run_command(&mut results, Cli::parse());
    results.conditions.set("machine", machine::describe());
    // Also after a failure, because the tables show the wrong answers.
    results.print();
    outcome
}

fn run_command(results: &mut Results, cli: Cli) -> anyhow::Result<()> {
    match cli.command {
        None if cli.smoke => smoke(results),
        None => {
            anyhow::bail!(
                "missing command: use report, fleets, probes, service or --smoke; see --help"
            )
        }
        Some(Task::Report(args)) => full_report(results, &args),
        Some(Task::Fleets) => fleets::run(results, RunSize::Full),
        Some(Task::Probes) => probes_only(results),
        Some(Task::Service(args)) => service::run(results, &args),
        Some(Task::DynamoServer { threads }) => service::dynamo(threads),
        Some(Task::MemoryOf(args)) => runs::memory::child(args.which, &args.load, &args.scale()),
    }
}

fn new_run(scale: Scale, rounds: usize, patience: Duration, only: &[Implementation]) -> Run {
    Run {
        scale,
        rounds,
        patience,
        implementations: only.to_vec(),
        trace: None,
        samples: Samples::default(),
        answers: Answers::default(),
    }
}

/// Runs all measurements in order. Fails if kvindex gives a wrong answer.
fn measure(
    results: &mut Results,
    run: &mut Run,
    parts: &[Part],
    size: RunSize,
) -> anyhow::Result<()> {
    let probes = runs::probes::run(run)?;
    let load = ZipfLoad::new(&run.scale);
    if parts.contains(&Part::Zipf) {
        runs::zipf::run(run, &load)?;
    }
    if parts.contains(&Part::Mixed) {
        runs::mixed::run(run, &load)?;
    }
    drop(load);
    for shape in LONG_SHAPES
        .into_iter()
        .filter(|_| parts.contains(&Part::Long))
    {
        runs::long::run(run, shape)?;
    }
    if let Some(file) = run.trace.clone() {
        runs::trace::run(run, &file)?;
    }
    if parts.contains(&Part::Memory) {
        runs::memory::run(run, size)?;
    }
    for which in run.implementations.clone() {
        let wrong = probes
            .iter()
            .filter(|probe| probe.which == which && !probe.is_right())
            .count();
        run.samples.add(figures::PROBES, which, wrong as f64, 0.0);
        run.samples
            .add(figures::WRONG, which, run.answers.wrong(which) as f64, 0.0);
    }
    let figures = figures::all();
    tables::medians(results, &figures, &run.samples);
    tables::spreads(results, &figures, &run.samples);
    tables::answers(results, &run.answers);
    tables::probes(results, &probes);
    let mut bad = run.answers.ours();
    bad.extend(
        probes
            .iter()
            .filter(|p| p.which.is_ours() && !p.is_right())
            .map(|p| format!("{p:?}")),
    );
    anyhow::ensure!(
        bad.is_empty(),
        "wrong answers of kvindex:\n{}",
        bad.join("\n")
    );
    Ok(())
}

fn full_report(results: &mut Results, args: &ReportArgs) -> anyhow::Result<()> {
    let patience = Duration::from_millis(args.wait_ms);
    let mut run = new_run(Scale::full(args.seed), args.rounds, patience, &args.only);
    run.trace.clone_from(&args.trace);
    measure(results, &mut run, &args.parts, RunSize::Full)?;
    results
        .conditions
        .set("rounds", run.rounds)
        .set("seed", run.scale.seed)
        .set("zipf entries", run.scale.entries)
        .set("zipf workers", run.scale.workers)
        .set("zipf system prompts", run.scale.prompts)
        .set("blocks per chain", run.scale.depth)
        .set("chaining, ns/block", indexes::kvindex::chaining_ns())
        .set(
            "trace",
            args.trace
                .as_ref()
                .and_then(|path| path.file_name()?.to_str()),
        );
    Ok(())
}

fn smoke(results: &mut Results) -> anyhow::Result<()> {
    let mut run = new_run(
        Scale::smoke(42),
        1,
        Duration::ZERO,
        Implementation::VARIANTS,
    );
    measure(results, &mut run, Part::VARIANTS, RunSize::Smoke)?;
    let first_ratio = figures::all()[0]
        .outcome(&run.samples)
        .and_then(|outcome| outcome.ratio);
    anyhow::ensure!(first_ratio.is_some(), "the report is incomplete");
    fleets::run(results, RunSize::Smoke)
}

fn probes_only(results: &mut Results) -> anyhow::Result<()> {
    let run = new_run(
        Scale::smoke(42),
        1,
        Duration::ZERO,
        Implementation::VARIANTS,
    );
    tables::probes(results, &runs::probes::run(&run)?);
    Ok(())
}
