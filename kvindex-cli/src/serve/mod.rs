//! `kvindex serve`: runs a node until a signal stops it.

mod reload;

use anyhow::Context;
use clap::Args;
use kvindex_server::config::{Config, Flags, LoadedConfig};
use kvindex_server::{App, Listeners};
use std::path::PathBuf;
use std::process::ExitCode;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::logs::Logs;
use crate::{failure, output};
use reload::Reload;

/// Run a node: index the KV events of engines and answer queries of routers.
#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// Configuration file in TOML; required to define static workers
    #[arg(long, value_name = "PATH", env = "KVINDEX_CONFIG")]
    config: Option<PathBuf>,
    /// Print the configuration with the source of each value, and exit
    #[arg(long)]
    print_config: bool,
    #[command(flatten)]
    settings: Flags,
}

pub(crate) fn run(args: &ServeArgs) -> anyhow::Result<ExitCode> {
    let loaded = Config::load(args.config.as_deref(), &args.settings)
        .map_err(|error| failure::usage(format!("configuration: {error}")))?;
    if args.print_config {
        output::write(loaded.print_config().as_bytes())?;
        return Ok(ExitCode::SUCCESS);
    }
    // One thread for each query. One more would take over all sockets, and then wait for a core while queries run.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(loaded.config.access.running_queries)
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let served = runtime.block_on(serve(args, loaded));
    if served.is_err() {
        // After a failure, a thread may never return.
        runtime.shutdown_background();
    }
    served.map(|()| ExitCode::SUCCESS)
}

async fn serve(args: &ServeArgs, loaded: LoadedConfig) -> anyhow::Result<()> {
    let logs = Logs::start("kvindex", &loaded.config.log)?;
    for variable in &loaded.unknown_variables {
        tracing::warn!(
            variable,
            "unknown environment variable ignored; check its spelling"
        );
    }
    let listeners = Listeners::bind(&loaded.config)?;
    let scheme = if loaded.config.tls.public.is_some() {
        "https"
    } else {
        "http"
    };
    // Set up before the node starts, so that an early signal closes the log too.
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot wait for SIGINT")?;
    let mut terminate = signal(SignalKind::terminate()).context("cannot wait for SIGTERM")?;
    let hang_up = signal(SignalKind::hangup()).context("cannot wait for SIGHUP")?;
    let running = App::start(loaded.config, listeners).await?;
    // Printed once the node accepts connections, because scripts wait for this line.
    let address = running.local_addr();
    if let Err(error) = output::line(&format!("kvindex listening on {scheme}://{address}")) {
        tracing::debug!(%error, "cannot print the address");
    }
    let reload = Reload {
        file: args.config.clone(),
        flags: &args.settings,
        live: running.live_config().clone(),
        logs: &logs,
        metrics: running.node().metrics().clone(),
    };
    let shutdown = async {
        tokio::select! {
            () = wait(&mut interrupt, &mut terminate) => {}
            () = reload.run(hang_up) => {}
        }
    };
    Ok(running.run_until(shutdown).await?)
}

async fn wait(interrupt: &mut Signal, terminate: &mut Signal) {
    let name = tokio::select! {
        _ = interrupt.recv() => "SIGINT",
        _ = terminate.recv() => "SIGTERM",
    };
    tracing::info!(signal = name, "shutting down");
}
