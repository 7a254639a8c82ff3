//! `kvindex-sim`: runs seeds, prints injected faults and violations, and replays a single seed with
//! its trace.

use clap::Parser;
use kvindex_sim::faults::Kind;
use kvindex_sim::{Mutation, Report, RequestCounts, Run, Verbosity};
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Simulate kvindex clusters under faults; each seed is one run
#[derive(Debug, Parser)]
#[command(name = "kvindex-sim")]
struct Arguments {
    /// Number of seeds to run
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Replay only this seed and print its trace
    #[arg(long)]
    seed: Option<u64>,
    /// With --seed: do not print the trace
    #[arg(long)]
    quiet: bool,
    /// Inject only faults of this kind; can be repeated
    #[arg(long = "fault")]
    faults: Vec<Kind>,
    /// Enable this deliberate bug and stop at the first seed that detects it
    #[arg(long, default_value = "none")]
    mutation: Mutation,
    /// Also print the components' own logs; takes a filter such as `openraft=debug`
    #[arg(long)]
    log: Option<String>,
    /// Number of seeds to run in parallel [default: number of processors]
    #[arg(long)]
    threads: Option<usize>,
    /// Continue after a violation
    #[arg(long)]
    keep_going: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(filter) = &arguments.log {
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .without_time()
            .with_ansi(false)
            .init();
    }
    if let Some(seed) = arguments.seed {
        let verbosity = if arguments.quiet {
            Verbosity::Quiet
        } else {
            Verbosity::EveryEvent
        };
        let run = configure_run(&arguments, seed, verbosity);
        let report = run.execute();
        println!("{}", summary(&report));
        return print_violation(&arguments, &report);
    }
    all(&arguments)
}

fn configure_run(arguments: &Arguments, seed: u64, verbosity: Verbosity) -> Run {
    Run {
        seed,
        only: arguments.faults.clone(),
        mutation: arguments.mutation,
        verbosity,
    }
}

/// Totals over all seeds.
#[derive(Debug, Default)]
struct Totals {
    kinds: BTreeMap<Kind, (u64, u64)>,
    runs: u32,
    broken: u32,
    entries: usize,
    recovered_prefixes: usize,
    requests: RequestCounts,
    virtual_ms: u64,
}

impl Totals {
    fn count(&mut self, report: &Report) {
        self.runs += 1;
        self.broken += u32::from(report.violation.is_some());
        self.entries += report.committed.iter().sum::<usize>();
        self.recovered_prefixes += report.recovered_prefixes;
        self.requests += report.requests;
        self.virtual_ms += report.took_ms;
        let kinds: BTreeSet<Kind> = report.faults.iter().copied().collect();
        for kind in kinds {
            let (seeds, violations) = self.kinds.entry(kind).or_default();
            *seeds += 1;
            *violations += u64::from(report.violation.is_some());
        }
    }

    fn print(&self, took: f64) {
        println!("{:<16}{:>8}{:>12}", "fault", "seeds", "violations");
        for (kind, (seeds, violations)) in &self.kinds {
            println!("{:<16}{seeds:>8}{violations:>12}", kind.name());
        }
        println!("{}", self.requests);
        println!(
            "{} prefixes were recovered after missed events",
            self.recovered_prefixes
        );
        let Self {
            runs,
            broken,
            entries,
            virtual_ms,
            ..
        } = self;
        println!(
            "{runs} seeds, {broken} with violations; {entries} entries, {} virtual minutes; {took:.1} s, {:.1} seeds/s",
            virtual_ms / 60_000,
            f64::from(*runs) / took
        );
    }
}

/// Runs all seeds, each on one thread, as many in parallel as configured.
fn all(arguments: &Arguments) -> ExitCode {
    let start = Instant::now();
    let next = AtomicU64::new(arguments.from);
    let end = arguments.from + arguments.seeds;
    let threads = arguments
        .threads
        .or_else(|| std::thread::available_parallelism().ok().map(Into::into));
    let (sender, reports) = std::sync::mpsc::sync_channel::<Report>(16);
    let mut totals = Totals::default();
    std::thread::scope(|scope| {
        for _ in 0..threads.unwrap_or(1) {
            let sender = sender.clone();
            let next = &next;
            scope.spawn(move || {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    // Sending fails once the main thread has stopped after a violation.
                    if seed >= end
                        || sender
                            .send(configure_run(arguments, seed, Verbosity::Quiet).execute())
                            .is_err()
                    {
                        return;
                    }
                }
            });
        }
        drop(sender);
        for report in reports {
            totals.count(&report);
            print_violation(arguments, &report);
            if report.violation.is_some() && !arguments.keep_going {
                break;
            }
        }
    });
    totals.print(start.elapsed().as_secs_f64());
    if totals.broken == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn summary(report: &Report) -> String {
    let count = report.trace.1;
    let digest = report.trace.0;
    format!(
        "seed {}: {}; {:?} entries in {} ms, {count} events, digest {digest:016x}",
        report.seed, report.plan, report.committed, report.took_ms,
    )
}

/// Prints a violation and the command that reproduces it.
fn print_violation(arguments: &Arguments, report: &Report) -> ExitCode {
    let Some(violation) = &report.violation else {
        return ExitCode::SUCCESS;
    };
    if arguments.seed.is_none() || arguments.quiet {
        report.recent.iter().for_each(|line| println!("{line}"));
    }
    println!("{}", summary(report));
    println!(
        "VIOLATION of \"{}\" at {} ms: {}",
        violation.invariant, violation.at_ms, violation.detail
    );
    let mut again = format!("cargo sim --seed {}", report.seed);
    for kind in &arguments.faults {
        again += &format!(" --fault {}", kind.name());
    }
    if arguments.mutation != Mutation::None {
        again += &format!(" --mutation {}", arguments.mutation.name());
    }
    println!("reproduce with: {again}");
    ExitCode::FAILURE
}
