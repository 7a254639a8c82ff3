//! `kvindex serve`: runs a node until a signal stops it.

mod reload;

use anyhow::Context;
use clap::Args;
use kvindex_engines::EngineAddress;
use kvindex_engines::workers::RawWorker;
use kvindex_server::config::{Config, ConfigError, Flags, LoadedConfig, MemoryLimit};
use kvindex_server::{App, Listeners};
use rustix::fs::Mode;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::logs::Logs;
use crate::{engine_address, failure, output};
pub(crate) use reload::Reload;

/// How long to wait for a stopped node's threads to exit.
const THREAD_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Run a node: index the KV events of engines and answer queries of routers.
#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// Engines to follow, such as 10.0.0.7:8000; they may start later
    #[arg(value_name = "HOST:PORT", value_parser = engine_address::parse)]
    engines: Vec<EngineAddress>,
    /// Configuration file in TOML; it may list more engines
    #[arg(long, value_name = "PATH", env = "KVINDEX_CONFIG")]
    config: Option<PathBuf>,
    #[command(flatten)]
    settings: Flags,
}

/// Where a node's configuration comes from, at its start and at each reload.
#[derive(Debug)]
pub(crate) struct ConfigSource {
    pub(crate) file: Option<PathBuf>,
    pub(crate) flags: Flags,
    /// The memory that the node may use.
    pub(crate) memory: MemoryLimit,
}

impl ConfigSource {
    fn load(&self) -> Result<LoadedConfig, ConfigError> {
        Config::load_with_memory_limit(self.file.as_deref(), &self.flags, &self.memory)
    }

    /// Returns the configuration, or a usage error.
    pub(crate) fn load_at_start(&self) -> anyhow::Result<LoadedConfig> {
        self.load()
            .map_err(|error| failure::usage(format!("configuration: {error}")))
    }
}

/// Prepares the process for a node, and builds the node's tokio runtime.
pub(crate) fn runtime(config: &Config) -> anyhow::Result<Runtime> {
    // sled has no setting for the mode of the files that it creates.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    // Use exactly as many threads as queries may run at once. An extra thread would end up polling
    // all sockets, and delay their I/O while it waits for a CPU core that the queries occupy.
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(config.access.running_queries)
        .enable_all()
        .build()
        .context("cannot start the async runtime")
}

pub(crate) fn warn_of_unknown_variables(loaded: &LoadedConfig) {
    for variable in &loaded.unknown_variables {
        tracing::warn!(
            variable,
            "unknown environment variable ignored; check its spelling"
        );
    }
}

pub(crate) fn run(args: &ServeArgs) -> anyhow::Result<ExitCode> {
    let mut flags = args.settings.clone();
    for engine in &args.engines {
        flags.add_engine(RawWorker {
            address: Some(engine_address::for_worker(engine)),
            ..RawWorker::default()
        });
    }
    let source = ConfigSource {
        file: args.config.clone(),
        flags,
        memory: MemoryLimit::for_current_process(),
    };
    let loaded = source.load_at_start()?;
    let runtime = runtime(&loaded.config)?;
    let served = runtime.block_on(serve(&source, loaded));
    // Limit the wait, because a thread may hang after a failure or an interrupted start.
    runtime.shutdown_timeout(THREAD_EXIT_TIMEOUT);
    served.map(|()| ExitCode::SUCCESS)
}

async fn serve(source: &ConfigSource, loaded: LoadedConfig) -> anyhow::Result<()> {
    let logs = Logs::start("kvindex", &loaded.config.log)?;
    warn_of_unknown_variables(&loaded);
    let listeners = Listeners::bind(&loaded.config)?;
    let scheme = if loaded.config.tls.public.is_some() {
        "https"
    } else {
        "http"
    };
    // Install the signal handlers before the node starts, so that an early signal also closes the
    // log.
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot wait for SIGINT")?;
    let mut terminate = signal(SignalKind::terminate()).context("cannot wait for SIGTERM")?;
    let hang_up = signal(SignalKind::hangup()).context("cannot wait for SIGHUP")?;
    let running = tokio::select! {
        running = App::start(loaded.config, listeners) => running?,
        // Loading a large index takes minutes. The node has served no calls yet, so it can exit
        // immediately.
        () = wait(&mut interrupt, &mut terminate) => return Ok(()),
    };
    // Printed once the node accepts connections, because scripts wait for this line.
    let address = running.local_addr();
    if let Err(error) = output::line(&format!("kvindex listening on {scheme}://{address}")) {
        tracing::debug!(%error, "cannot print the address");
    }
    let reload = Reload::new(source, &running, &logs);
    let shutdown = async {
        tokio::select! {
            () = wait(&mut interrupt, &mut terminate) => {}
            () = reload.run(hang_up) => {}
        }
    };
    Ok(running.run_until(Box::pin(shutdown)).await?)
}

async fn wait(interrupt: &mut Signal, terminate: &mut Signal) {
    let name = tokio::select! {
        _ = interrupt.recv() => "SIGINT",
        _ = terminate.recv() => "SIGTERM",
    };
    tracing::info!(signal = name, "shutting down");
}
