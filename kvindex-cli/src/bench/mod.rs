//! `kvindex bench`: compares round robin, another router and kvindex on the user's own engines.

mod engines;

use anyhow::Context;
use kvindex_demo::comparison::{
    ChatClient, ComparedLoad, Contestant, ConversationKind, EngineSpeed, ROUNDS, RequestTrace,
    RoutingComparison,
};
use kvindex_engines::EngineAddress;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::runtime::Runtime;

use crate::output::{self, Output};
use crate::router::{EmbeddedRouter, ShutdownSignals};
use crate::wrap::wrapped;
use crate::{engine_address, failure, printable, units};
use engines::BenchedEngines;

/// The exit code of a program that SIGINT has ended.
const INTERRUPTED: u8 = 130;
const TEXT_WIDTH: usize = 80;

/// Arguments of `kvindex bench`.
#[derive(Debug, clap::Args)]
pub(crate) struct BenchArgs {
    /// Engines that serve the same model, such as 10.0.0.7:8000
    #[arg(value_name = "HOST:PORT", required = true, value_parser = engine_address::parse)]
    engines: Vec<EngineAddress>,
    /// Also compare the router that you have today, in front of the same engines; repeatable
    #[arg(long, value_name = "URL", value_parser = engine_address::parse)]
    against: Vec<EngineAddress>,
    /// Model name for the requests [default: that of the engines]
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// File with the API key of the engines, and of --against
    #[arg(long, value_name = "PATH")]
    engine_key_file: Option<PathBuf>,
    /// Time for which the load is sized; longer runs have less spread
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = units::duration::<1000, 7_200_000>)]
    duration: Duration,
    /// Requests of each conversation; with 1, prompts share only the system prompt
    #[arg(long, value_name = "N", default_value_t = ConversationKind::DEFAULT.turns,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    turns: u32,
    /// Part of each first prompt that is a shared system prompt, in percent
    #[arg(long, value_name = "PERCENT", default_value_t = (100.0 * ConversationKind::DEFAULT.shared) as u8,
          value_parser = clap::value_parser!(u8).range(..=95))]
    shared: u8,
    /// Replay a trace in Mooncake's format in place of generated conversations
    #[arg(long, value_name = "PATH", conflicts_with_all = ["turns", "shared"])]
    trace: Option<PathBuf>,
    /// Short for --output json
    #[arg(long)]
    json: bool,
    /// Routing flags of `kvindex router`, such as --admission
    #[arg(last = true, value_name = "ROUTER_FLAGS")]
    router_flags: Vec<OsString>,
}

pub(crate) fn run(args: &BenchArgs, format: Output) -> anyhow::Result<ExitCode> {
    let format = if args.json { Output::Json } else { format };
    if let Some(engine) = args.against.iter().find(|url| args.engines.contains(url)) {
        let address = &engine.authority;
        return Err(failure::usage(format!(
            "--against {address}: this is one of the engines; give the address of a router"
        )));
    }
    let trace = args.read_trace()?;
    let runtime = Runtime::new().context("cannot start the async runtime")?;
    let mut signals = runtime.block_on(async { ShutdownSignals::listen() })?;
    let router = EmbeddedRouter::start(args.router_arguments(), &runtime)?;
    runtime.block_on(async {
        let mut comparison = tokio::select! {
            prepared = args.prepare(&router, trace, format) => prepared?,
            () = signals.next() => return Ok(ExitCode::from(INTERRUPTED)),
        };
        let is_interrupted = tokio::select! {
            () = comparison.run() => false,
            () = signals.next() => true,
        };
        if is_interrupted {
            eprintln!(
                "\nStopped; the open requests were cancelled, and only finished rounds count."
            );
        }
        let report = comparison.report();
        match (&report, format) {
            (Some(report), Output::Json) => output::json_line(report)?,
            (Some(report), Output::Table) => output::line(&format!("\n{report}"))?,
            (None, _) => {}
        }
        Ok(if is_interrupted {
            ExitCode::from(INTERRUPTED)
        } else if report.is_some_and(|report| report.has_failures()) {
            ExitCode::FAILURE
        } else {
            ExitCode::SUCCESS
        })
    })
}

impl BenchArgs {
    fn read_trace(&self) -> anyhow::Result<Option<RequestTrace>> {
        let read = |path: &PathBuf| {
            RequestTrace::read(path)
                .map_err(|error| failure::usage(format!("--trace {}: {error:#}", path.display())))
        };
        self.trace.as_ref().map(read).transpose()
    }

    fn router_arguments(&self) -> Vec<OsString> {
        let engines = self.engines.iter().map(engine_address::for_worker);
        let mut arguments = Vec::from_iter(engines.map(OsString::from));
        if let Some(path) = &self.engine_key_file {
            arguments.extend(["--engine-key-file".into(), path.into()]);
        }
        arguments.extend(self.router_flags.iter().cloned());
        arguments
    }

    /// Asks and probes the engines, sizes the load, and says what will be sent.
    async fn prepare(
        &self,
        router: &EmbeddedRouter,
        trace: Option<RequestTrace>,
        format: Output,
    ) -> anyhow::Result<RoutingComparison> {
        let engines = BenchedEngines::of(&router.described_workers().await?)?;
        let model = self.model.as_ref().unwrap_or(&engines.model);
        say(format, &engines.description())?;
        let client = ChatClient::new(model.clone(), router.key.headers().clone());
        client.greet(&engines.addresses).await?;
        client.greet(&self.against).await.context("--against")?;
        client.greet(std::slice::from_ref(&router.address)).await?;
        let speed = EngineSpeed::measure(&client, &engines.addresses[0], engines.size).await?;

        let mut contestants = vec![Contestant::round_robin(&engines.addresses)];
        contestants.extend(self.against.iter().cloned().map(Contestant::other));
        contestants.push(Contestant::kvindex(router.address.clone()));
        let count = contestants.len() as u32;
        let time = self.duration / count;
        let load = match trace {
            Some(trace) => trace.load(time, engines.size, speed).context("--trace")?,
            None => {
                ComparedLoad::of_conversations(self.conversation_kind(), time, engines.size, speed)?
            }
        };
        let names = Vec::from_iter(contestants.iter().map(Contestant::name)).join(", ");
        let seconds = (load.duration() * count)
            .as_secs()
            .max(1)
            .next_multiple_of(10);
        let plan = format!(
            "An engine computes {:.0} prompt tokens a second. Each routing ({names}) gets {load}. They take turns in \
             {ROUNDS} rounds, which takes about {seconds} s. No cache is reset; Ctrl-C stops.",
            speed.prefill_rate
        );
        say(format, &plan)?;
        Ok(RoutingComparison::new(
            client,
            engines.addresses,
            contestants,
            load,
        ))
    }

    fn conversation_kind(&self) -> ConversationKind {
        ConversationKind {
            turns: self.turns,
            shared: f64::from(self.shared) / 100.0,
        }
    }
}

/// Prints a paragraph. With JSON, standard output has only the report.
fn say(format: Output, text: &str) -> anyhow::Result<()> {
    let lines = wrapped(text, TEXT_WIDTH).join("\n");
    match format {
        Output::Table => output::line(&lines)?,
        Output::Json => eprintln!("{}", printable::lines(&lines)),
    }
    Ok(())
}
