//! `kvindex router`: `serve` runs the router, `engine` runs a simulated engine, `try` runs a demo of both.

use anyhow::Context;
use clap::{Args, Subcommand};
use kvindex_client::{Client, ClientConfig, v1};
use kvindex_gateway::engine::{Engine, EngineOptions};
use kvindex_gateway::{Router, RouterOptions, try_out};
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};

#[derive(Debug, Args)]
pub(crate) struct RouterArgs {
    #[command(subcommand)]
    command: RouterCommand,
}

#[derive(Debug, Subcommand)]
enum RouterCommand {
    /// Run the router: OpenAI's completions API in front of the engines registered in an index
    Serve(RouterServeArgs),
    /// Run a simulated engine and register it in an index
    Engine(SimulatedEngineArgs),
    /// Start an index, simulated engines and a router, and send requests to show how they are routed
    Try,
}

#[derive(Debug, Args)]
struct RouterServeArgs {
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:8080")]
    listen: String,
    /// URL of the index
    #[arg(
        long,
        alias = "server",
        env = "KVINDEX_SERVER",
        value_name = "ADDR",
        default_value = "http://127.0.0.1:9590"
    )]
    index: String,
    /// Proxy for requests to a prefill-decode group; it gets the chosen pair in headers. Without it the router calls
    /// both engines itself
    #[arg(long, value_name = "HOST:PORT")]
    proxy: Option<String>,
    /// Maximum time until an engine's response starts; after it, one other engine is tried
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    answer_timeout: u64,
    /// Maximum time to finish open responses after SIGTERM or Ctrl-C; a second signal stops the router immediately
    #[arg(long, value_name = "SECONDS", default_value_t = 25)]
    drain: u64,
}

#[derive(Debug, Args)]
struct SimulatedEngineArgs {
    /// URL of the index to register in
    #[arg(
        long,
        alias = "server",
        env = "KVINDEX_SERVER",
        value_name = "ADDR",
        default_value = "http://127.0.0.1:9590"
    )]
    index: String,
    /// Worker id
    #[arg(long)]
    id: String,
    /// Address of the engine's HTTP API
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:0")]
    listen: std::net::SocketAddr,
    /// Model name to report
    #[arg(long, default_value = "simulated")]
    model: String,
    /// Role: prefill, decode or aggregate
    #[arg(long)]
    role: Option<String>,
    /// Prefill-decode group
    #[arg(long)]
    group: Option<String>,
    /// Cache capacity in blocks of 16 tokens
    #[arg(long, default_value_t = 4096)]
    blocks: usize,
    /// Number of data-parallel ranks
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    ranks: u32,
}

pub(crate) fn run(args: RouterArgs) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Runtime::new().context("cannot start the async runtime")?;
    match args.command {
        RouterCommand::Serve(args) => runtime.block_on(serve(args))?,
        RouterCommand::Engine(args) => runtime.block_on(engine(args))?,
        RouterCommand::Try => {
            crate::output::line(&(runtime.block_on(try_out::aggregate())? + "\n"))?;
            crate::output::line(&runtime.block_on(try_out::prefill_decode())?)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The signals that stop the program: SIGINT and SIGTERM.
pub(crate) struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl ShutdownSignals {
    pub(crate) fn listen() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("cannot wait for signals");
        Ok(Self { interrupt: listen(SignalKind::interrupt())?, terminate: listen(SignalKind::terminate())? })
    }

    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

async fn serve(args: RouterServeArgs) -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let mut signals = ShutdownSignals::listen()?;
    let client = Client::connect(ClientConfig::new(args.index.as_str())).context("--index")?;
    let listener =
        TcpListener::bind(&args.listen).await.with_context(|| format!("--listen {}", args.listen))?;
    println!("serving http://{} with index {}; Ctrl-C to stop", listener.local_addr()?, args.index);
    let answer_timeout = Duration::from_secs(args.answer_timeout);
    let routes =
        Router::new(client, RouterOptions { proxy: args.proxy, answer_timeout, ..RouterOptions::default() })
            .routes();
    let (end, ended) = tokio::sync::oneshot::channel::<()>();
    let ended = async { ended.await.unwrap_or_default() };
    let mut serving = pin!(axum::serve(listener, routes).with_graceful_shutdown(ended).into_future());
    tokio::select! {
        served = &mut serving => return served.context("serving"),
        () = signals.next() => drop(end),
    }
    tokio::select! {
        served = serving => served.context("serving"),
        () = tokio::time::sleep(Duration::from_secs(args.drain)) => {
            eprintln!("open responses closed after the drain time of {} s", args.drain);
            Ok(())
        }
        () = signals.next() => Ok(()),
    }
}

async fn engine(args: SimulatedEngineArgs) -> anyhow::Result<()> {
    let mut signals = ShutdownSignals::listen()?;
    let client = ClientConfig::new(args.index.as_str()).admin_timeout(Duration::from_secs(5));
    let client = Client::connect(client).context("--index")?;
    let (model, blocks, ranks) = (args.model, args.blocks, args.ranks);
    let options = EngineOptions { listen: args.listen, model, blocks, ranks, ..EngineOptions::default() };
    let engine = Engine::start(options.clone()).await?;
    let worker = v1::RegisterRequest {
        role: args.role,
        pd_group: args.group,
        replace: true,
        ..try_out::registration(&args.id, &options, &engine)
    };
    client.register(worker).await.map_err(|error| crate::failure::from_call(&args.index, error))?;
    let events: Vec<String> = engine.streams().into_iter().map(|stream| stream.endpoint).collect();
    println!("{} on http://{}, events at {}; Ctrl-C to stop", args.id, engine.address(), events.join(", "));
    signals.next().await;
    client.unregister(args.id).await.context("cannot unregister the engine from the index")?;
    Ok(())
}
