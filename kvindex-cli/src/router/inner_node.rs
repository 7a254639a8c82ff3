//! The node embedded in `kvindex router HOST:PORT...`. It is the same node that `kvindex serve`
//! runs, with the listed engines as static workers. Its port serves the status page and commands
//! such as `kvindex hits`.

use anyhow::Context;
use kvindex_client::Client;
use kvindex_engines::EngineAddress;
use kvindex_engines::workers::WorkerDefinition;
use kvindex_gateway::Router;
use kvindex_server::config::{
    Config, DescriptorBudget, Flags, LoadedConfig, LogConfig, MemoryLimit,
};
use kvindex_server::{App, ListenError, Listeners, RunningApp};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

use super::{GatewayArgs, in_process, own_address};
use crate::logs::Logs;
use crate::serve::{self, ConfigSource, Reload};
use crate::transfer_args::KvTransferArgs;
use crate::{connect, engine_address, failure};

const LISTEN_KEY: &str = "server.listen";
const CONNECTIONS_KEY: &str = "limits.max_connections";

/// The flags that embed a node in the router's process.
#[derive(Debug, clap::Args)]
pub(super) struct InnerNodeArgs {
    /// Engines to route to, such as 10.0.0.7:8000; they may still be loading
    #[arg(value_name = "HOST:PORT", value_parser = engine_address::parse)]
    engines: Vec<EngineAddress>,
    /// More engines, in the style of other routers
    #[arg(long, value_name = "URL", num_args = 1.., value_parser = engine_address::parse)]
    worker_urls: Vec<EngineAddress>,
    /// Address for the status page and commands such as `kvindex hits` [default: 127.0.0.1:9590, or
    /// a free port]
    #[arg(long, value_name = "ADDR", value_parser = crate::units::listen_address)]
    node_listen: Option<SocketAddr>,
    /// Configuration file for the embedded node, as for `kvindex serve`; it may list more engines
    #[arg(long, value_name = "PATH")]
    config: Option<PathBuf>,
    #[command(flatten)]
    transfer: KvTransferArgs,
    #[arg(skip)]
    ignores_environment: bool,
}

impl InnerNodeArgs {
    fn engines(&self) -> impl Iterator<Item = &EngineAddress> {
        self.engines.iter().chain(&self.worker_urls)
    }

    /// Rejects `--config` and makes the embedded node ignore environment variables. Either could
    /// make this temporary node use a production node's data directory and engines.
    pub(super) fn make_temporary(&mut self) -> anyhow::Result<()> {
        if self.config.is_some() {
            return Err(failure::usage(
                "--config: this command's node must not share the data or the engines of a real one; list the engines",
            ));
        }
        self.ignores_environment = true;
        Ok(())
    }

    pub(super) fn wants_node(&self) -> bool {
        self.engines().next().is_some() || self.node_listen.is_some() || self.config.is_some()
    }

    /// Returns an error if KV transfer flags are given without any engine on the command line.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        if self.engines().next().is_none() && self.transfer != KvTransferArgs::default() {
            return Err(failure::usage(
                "--weights, --shared-store, --peer-port, --connector and --bootstrap-port describe the engines on this \
                 command line; list the engines, or give these flags to `kvindex register`",
            ));
        }
        Ok(())
    }

    /// Returns the node's configuration file, and the router's flags that apply to the node too.
    fn source(&self, gateway: &GatewayArgs, log: &LogConfig) -> ConfigSource {
        let mut flags = Flags::default();
        if self.ignores_environment {
            flags.ignore_environment();
        }
        flags.set("server.log_filter", log.filter.as_str());
        flags.set("server.log_format", <&str>::from(log.format));
        if let Some(address) = self.node_listen {
            flags.set(LISTEN_KEY, address.to_string());
        }
        if let Some(path) = &gateway.engine_key_file {
            flags.set("server.engine_key_file", path.to_string_lossy());
        }
        let mut seen = BTreeSet::new();
        for engine in self.engines() {
            if !seen.insert(engine.authority.to_ascii_lowercase()) {
                let engine = engine.authority.as_str();
                tracing::warn!(engine, "an engine is listed twice; using it once");
                continue;
            }
            flags.add_engine(self.transfer.worker_at(engine_address::for_worker(engine)));
        }
        // Subtract the router's memory budget from the memory available to the node, because the
        // index's default size limit is derived from that value.
        let mut memory = MemoryLimit::for_current_process();
        memory.bytes = memory.bytes.saturating_sub(gateway.memory_budget as u64);
        ConfigSource {
            file: self.config.clone(),
            flags,
            memory,
        }
    }
}

/// A node that serves in this process.
pub(super) struct InnerNode {
    running: RunningApp,
    source: ConfigSource,
    /// The default listen address, if it was in use and the node fell back to a free port.
    pub(super) taken_address: Option<SocketAddr>,
}

impl InnerNode {
    /// Starts the node, and points `--server` at it. Returns the node's own runtime too: its
    /// threads apply KV events, and must not delay the responses that the router relays.
    pub(super) fn start(
        args: &InnerNodeArgs,
        gateway: &mut GatewayArgs,
        log: &LogConfig,
        router: SocketAddr,
    ) -> anyhow::Result<(Self, Runtime)> {
        let mut source = args.source(gateway, log);
        let loaded = source.load_at_start()?;
        serve::warn_of_unknown_variables(&loaded);
        let may_move = has_default(&loaded, LISTEN_KEY);
        let has_default_connections = has_default(&loaded, CONNECTIONS_KEY);
        let mut config = loaded.config;
        check_credentials(&config, gateway)?;
        share_descriptors(&mut config, gateway.memory_budget);
        if has_default_connections {
            // The default connection limit is sized for a node that serves many routers, so lower
            // it to fit the remaining file descriptors, without a warning.
            let connections = DescriptorBudget::from_config(&config).public_connections;
            config.net.max_connections = connections;
            source.flags.set(CONNECTIONS_KEY, connections.to_string());
        }
        gateway.engine_key_file.clone_from(&config.engine_key_file);

        let runtime = serve::runtime(&config)?;
        runtime.block_on(check_engines(&config, router))?;
        let mut taken_address = None;
        let listeners = {
            let _context = runtime.enter();
            match Listeners::bind(&config) {
                Err(error) if may_move && is_listen_address_taken(&error) => {
                    taken_address = Some(config.listen);
                    let mut any_port = config.clone();
                    any_port.listen.set_port(0);
                    Listeners::bind(&any_port)?
                }
                Err(error) if error.key == LISTEN_KEY => anyhow::bail!(
                    "the node cannot listen on {}: {}; choose another address with --node-listen",
                    error.address,
                    error.source
                ),
                bound => bound?,
            }
        };
        point_at(gateway, &config, listeners.public.local_addr()?);
        let starting = App::start_with_engine_trust(config, listeners, gateway.engine_trust()?);
        let running = runtime.block_on(starting)?;
        let node = Self {
            running,
            source,
            taken_address,
        };
        Ok((node, runtime))
    }

    /// Returns the router's client of this node. Needs a tokio runtime.
    pub(super) fn connect(&self, gateway: &GatewayArgs) -> anyhow::Result<Client> {
        in_process::connect(gateway, self.running.request_handler())
    }

    /// Serves until `shutdown` resolves or the node fails, and reloads the configuration file if
    /// there is one.
    pub(super) async fn run_until(
        self,
        logs: &Logs,
        shutdown: impl Future<Output = ()> + Send,
    ) -> anyhow::Result<()> {
        // Without a file to reload, leave SIGHUP unhandled, so that closing the terminal ends the
        // process.
        if self.source.file.is_none() {
            return Ok(self.running.run_until(Box::pin(shutdown)).await?);
        }
        let hang_up = signal(SignalKind::hangup()).context("cannot wait for SIGHUP")?;
        let reload = Reload::new(&self.source, &self.running, logs);
        let shutdown = async {
            tokio::select! {
                () = shutdown => {}
                () = reload.run(hang_up) => {}
            }
        };
        Ok(self.running.run_until(Box::pin(shutdown)).await?)
    }
}

fn has_default(loaded: &LoadedConfig, key: &str) -> bool {
    let mut settings = loaded.settings.iter();
    settings.any(|setting| setting.key == key && setting.is_default())
}

fn is_listen_address_taken(error: &ListenError) -> bool {
    error.key == LISTEN_KEY && error.source.kind() == ErrorKind::AddrInUse
}

/// Returns an error if the router, which listens on `router`, is one of its own engines.
async fn check_engines(config: &Config, router: SocketAddr) -> anyhow::Result<()> {
    let workers = config.workers.iter();
    let engines = workers.filter_map(WorkerDefinition::engine_address);
    match own_address::find(engines.collect(), router).await {
        Some(engine) => Err(failure::usage(format!(
            "{} is the router's own address; list only engines, or give the router another port with --listen",
            engine.authority
        ))),
        None => Ok(()),
    }
}

/// Returns an error if the node would refuse every call of the router.
fn check_credentials(config: &Config, gateway: &GatewayArgs) -> anyhow::Result<()> {
    let server = &gateway.server;
    if config.access.file.is_some() && connect::token(server.token_file.as_deref())?.is_none() {
        return Err(failure::usage(
            "the node has an access.file, so the router needs a token with the rights read and schedule; add --token-file",
        ));
    }
    Ok(())
}

/// Reserves the file descriptors that the router needs, up to half of the process's limit. The node
/// budgets the rest.
fn share_descriptors(config: &mut Config, memory_budget_bytes: usize) {
    let open_files = config.limits.open_files;
    let needed = Router::descriptors_for(memory_budget_bytes);
    let granted = needed.min(open_files / 2);
    config.limits.open_files = open_files - granted;
    if granted < needed {
        tracing::warn!(
            open_files,
            needed = 2 * needed,
            "the limit of open files is low, so many clients at once can exhaust it; raise `ulimit -Hn`, or lower \
             --memory-budget"
        );
    }
}

/// Points `--server` at the embedded node, overriding any value from the environment. The router
/// prints this address.
fn point_at(gateway: &mut GatewayArgs, config: &Config, mut address: SocketAddr) {
    if address.ip().is_unspecified() {
        // Use the IPv4 loopback address for any wildcard, because a node on `[::]` accepts IPv4
        // too.
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let scheme = if config.tls.public.is_some() {
        "https"
    } else {
        "http"
    };
    gateway.server.server = Some(format!("{scheme}://{address}"));
    gateway.server.ca = None;
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_gateway::DEFAULT_MEMORY_BUDGET_BYTES;

    #[test]
    fn node_divides_only_the_descriptors_that_the_router_leaves() {
        for (limit, node_limit) in [(1_024, 512), (16_384, 8_192), (65_536, 57_344)] {
            let mut config = Config::defaults();
            config.limits.open_files = limit;
            share_descriptors(&mut config, DEFAULT_MEMORY_BUDGET_BYTES);
            assert_eq!(config.limits.open_files, node_limit);
        }
    }
}
