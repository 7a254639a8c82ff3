//! The `kvindex` binary: parses the command line, runs one command and returns its exit code.

mod admission;
mod ask;
mod awaited;
mod bench;
mod cluster;
mod command;
mod config;
mod connect;
mod demo;
mod discover;
mod doctor;
mod dump;
mod engine_address;
mod engine_args;
mod engine_flags;
mod explain;
mod failure;
mod hash_args;
mod hashes;
mod help;
mod hidden_engines;
mod hits;
mod logs;
mod losses;
mod man;
mod output;
mod paint;
mod picker;
mod pool;
mod prefixes;
mod printable;
mod prompt;
mod record;
mod replay;
mod router;
mod secrets;
mod serve;
mod tables;
mod tips;
mod token;
mod transfer_args;
mod units;
mod watch;
mod workers;
mod wrap;
mod wrong_server;

use clap::FromArgMatches;
use std::process::ExitCode;

use command::{Cli, Command};

/// mimalloc, because glibc's allocator fragments memory in a process that runs for months.
///
/// glibc gives each thread an arena, and returns only the memory at an arena's end. Event batches
/// are allocated by one thread and freed by another, next to allocations that live for days. libzmq
/// does the same, so on Linux mimalloc also replaces `malloc` and C++'s `new`. The libraries set no
/// allocator; the program that embeds them does.
///
/// This is version 2 without transparent huge pages, because version 3 and huge pages both keep
/// more memory resident. jemalloc needs `configure` and `make`, whereas mimalloc is one C file.
/// `MALLOC_ARENA_MAX` would apply only where a deployment sets it, and would make threads wait for
/// each other.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // A release sets this flag only for this crate, so `kvindex-os` cannot check it.
    if cfg!(target_feature = "crt-static") {
        kvindex_os::use_builtin_name_sources();
    }
    // `Cli::parse` would print the help without the examples.
    let cli = help::command()
        .try_get_matches_from(tips::with_server_after_command(
            std::env::args_os().collect(),
        ))
        .and_then(|matches| Cli::from_arg_matches(&matches))
        .unwrap_or_else(|error| tips::with_tip(error).exit());
    kvindex_os::raise_open_file_limit();
    run(cli).unwrap_or_else(|error| failure::report(&error))
}

fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    let output = cli.output;
    match cli.command {
        Command::Serve(args) => serve::run(&args),
        Command::Bench(args) => bench::run(&args, output),
        Command::Demo(args) => demo::run(args, output),
        Command::Match(args) => ask::run(*args, output),
        Command::Explain(args) => explain::run(&args, output),
        Command::Hits(args) => hits::run(args, output),
        Command::Prefixes(args) => prefixes::run(&args, output),
        Command::Workers(args) => workers::list(args, output),
        Command::Register(args) => workers::register(*args, output),
        Command::Unregister(args) => workers::unregister(&args, output),
        Command::Clear(args) => workers::clear(&args, output),
        Command::Drain(args) => workers::drain(&args, workers::DrainChange::Drain, output),
        Command::Undrain(args) => workers::drain(&args, workers::DrainChange::Undrain, output),
        Command::Config(args) => config::run(&args, output),
        Command::Cluster(args) => cluster::run(args, output),
        Command::Pool(args) => pool::run(*args, output),
        Command::Doctor(args) => doctor::run(&args, output),
        Command::Discover(args) => discover::run(&args, output),
        Command::Watch(args) => watch::run(args, output),
        Command::Picker(args) => picker::run(args, output),
        Command::Router(args) => router::run(args, output),
        Command::Record(args) => record::run(&args, output),
        Command::Replay(args) => replay::run(args, output),
        Command::Dump(args) => dump::run(&args, output),
        Command::Token(args) => token::run(args, output),
        Command::Secrets(args) => secrets::run(&args),
        Command::Completions(args) => man::completions(&args, help::command()),
        Command::Man(args) => man::run(&args, help::command()),
    }
}
