//! `kvindex bench`: compares round robin, another router and kvindex on the user's own engines.

mod engines;

use anyhow::Context;
use kvindex_demo::comparison::{
    ChatClient, ComparedLoad, Contestant, ConversationKind, EngineSpeed, ROUNDS, RequestTrace,
    RoutingComparison,
};
use kvindex_engines::EngineAddress;
use kvindex_gateway::GatewayOptions;
use kvindex_net::ServerTrust;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio_rustls::rustls::RootCertStore;

use crate::output::{self, Output};
use crate::router::{EmbeddedRouter, ShutdownSignals};
use crate::wrap::wrapped;
use crate::{engine_address, failure, printable, units};
use engines::BenchedEngines;

/// Exit code of a process terminated by SIGINT.
const INTERRUPTED: u8 = 130;
const TEXT_WIDTH: usize = 80;

/// Arguments of `kvindex bench`.
#[derive(Debug, clap::Args)]
pub(crate) struct BenchArgs {
    /// Engines that serve the same model, such as 10.0.0.7:8000
    #[arg(value_name = "HOST:PORT", required = true, value_parser = engine_address::parse)]
    engines: Vec<EngineAddress>,
    /// Also benchmark your current router, in front of the same engines; repeatable
    #[arg(long, value_name = "URL", value_parser = engine_address::parse)]
    against: Vec<EngineAddress>,
    /// Model name for the requests [default: the engines' model]
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// File with the API key for the engines and --against. Over HTTPS, the key is sent only to
    /// verified servers: engines need `-- --engine-ca`, and --against needs a system CA or one in
    /// SSL_CERT_FILE
    #[arg(long, value_name = "PATH")]
    engine_key_file: Option<PathBuf>,
    /// Target duration of the benchmark; longer runs vary less
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = units::duration::<1000, 7_200_000>)]
    duration: Duration,
    /// Requests per conversation; with 1, prompts share only the system prompt
    #[arg(long, value_name = "N", default_value_t = ConversationKind::DEFAULT.turns,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    turns: u32,
    /// Percentage of each first prompt that is a shared system prompt
    #[arg(long, value_name = "PERCENT", default_value_t = (100.0 * ConversationKind::DEFAULT.shared) as u8,
          value_parser = clap::value_parser!(u8).range(..=95))]
    shared: u8,
    /// Replay a trace in Mooncake's format instead of generating conversations
    #[arg(long, value_name = "PATH", conflicts_with_all = ["turns", "shared"])]
    trace: Option<PathBuf>,
    /// Short for --output json
    #[arg(long)]
    json: bool,
    /// Flags of `kvindex router`, such as --engine-ca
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
    let router = EmbeddedRouter::start(args.router_arguments(), &runtime, |options| {
        args.check_engine_trust(options)
    })?;
    runtime.block_on(async {
        let mut comparison = tokio::select! {
            prepared = args.prepare(&router, trace, format) => prepared?,
            () = signals.next() => return Ok(ExitCode::from(INTERRUPTED)),
        };
        let ended = tokio::select! {
            ended = comparison.run() => Some(ended),
            () = signals.next() => None,
        };
        let is_interrupted = ended.is_none();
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
        ended.transpose()?;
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

    /// Refuses to send the key to an HTTPS engine whose certificate is not verified.
    fn check_engine_trust(&self, options: &GatewayOptions) -> anyhow::Result<()> {
        let has_key = options.probe_key.is_set();
        let is_unverified = matches!(options.engine_trust, ServerTrust::AnyCertificate);
        match self.engines.iter().find(|engine| engine.is_https) {
            Some(engine) if has_key && is_unverified => Err(failure::usage(format!(
                "https://{}: the key is sent only to a verified engine; add `-- --engine-ca PATH` with its CA certificate",
                engine.authority
            ))),
            _ => Ok(()),
        }
    }

    fn router_arguments(&self) -> Vec<OsString> {
        let engines = self.engines.iter().map(engine_address::for_worker);
        let mut arguments: Vec<_> = engines.map(OsString::from).collect();
        if let Some(path) = &self.engine_key_file {
            arguments.extend(["--engine-key-file".into(), path.into()]);
        }
        arguments.extend(self.router_flags.iter().cloned());
        arguments
    }

    /// Queries and probes the engines, sizes the load, and prints the plan.
    async fn prepare(
        &self,
        router: &EmbeddedRouter,
        trace: Option<RequestTrace>,
        format: Output,
    ) -> anyhow::Result<RoutingComparison> {
        let engines = BenchedEngines::from_workers(&router.described_workers().await?)?;
        let model = self.model.as_ref().unwrap_or(&engines.model);
        say(format, &engines.description())?;
        let client = ChatClient::new(model.clone(), router.key.headers());
        let engine_client = client.with_trust(&router.engine_trust);
        let has_key = !router.key.headers().is_empty();
        let mut contestants = vec![Contestant::round_robin(
            engine_client.clone(),
            &engines.addresses,
        )];
        for other in &self.against {
            let other_client = if has_key && other.is_https {
                client.with_trust(&system_trust())
            } else {
                client.clone()
            };
            contestants.push(Contestant::other(other_client, other.clone()));
        }
        contestants.push(Contestant::kvindex(client, router.address.clone()));
        for contestant in &contestants {
            contestant.warm_up().await?;
        }
        let speed =
            EngineSpeed::measure_slowest(&engine_client, &engines.addresses, engines.size).await?;

        let count = contestants.len() as u32;
        let time = self.duration / count;
        let load = match trace {
            Some(trace) => trace.load(time, engines.size, speed).context("--trace")?,
            None => ComparedLoad::from_conversations(
                self.conversation_kind(),
                time,
                engines.size,
                speed,
            )?,
        };
        let names = contestants
            .iter()
            .map(Contestant::name)
            .collect::<Vec<_>>()
            .join(", ");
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
            engine_client,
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

/// Returns the operating system's CA certificates, or those in `SSL_CERT_FILE`.
fn system_trust() -> ServerTrust {
    let mut authorities = RootCertStore::empty();
    authorities.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    ServerTrust::Authorities(authorities)
}

/// Prints a paragraph. In JSON mode it is written to stderr, so that stdout contains only the
/// report.
fn say(format: Output, text: &str) -> anyhow::Result<()> {
    let lines = wrapped(text, TEXT_WIDTH).join("\n");
    match format {
        Output::Table => output::line(&lines)?,
        Output::Json => eprintln!("{}", printable::lines(&lines)),
    }
    Ok(())
}
