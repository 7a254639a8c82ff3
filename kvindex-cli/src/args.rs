//! The command line: its commands and the flags that they share.

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;
use std::path::PathBuf;
use std::process::ExitCode;

pub(crate) use crate::demo::Output;
use crate::{
    ask, cluster, config, connect, demo, discover, doctor, dump, explain, help, hits, man, output, picker,
    pool, replay, router, serve, token, top, watch, workers,
};

/// KV-cache index for LLM inference routers: shows how much of a prompt each worker has cached.
#[derive(Debug, Parser)]
#[command(name = "kvindex", version, about, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    /// Output format
    #[arg(
        long,
        global = true,
        value_enum,
        default_value = "table",
        env = "KVINDEX_OUTPUT",
        value_name = "FORMAT"
    )]
    pub(crate) output: Output,
    #[command(subcommand)]
    pub(crate) command: Command,
}

const EXIT_CODES: &str =
    "Exit codes: 0 success, 1 failure, 2 wrong usage, 3 server unreachable, 4 query cannot match.";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node: index KV events and answer queries
    ///
    /// Each key can be set in the configuration file, in the environment and as a flag. `--discovery-namespace` is
    /// KVINDEX_DISCOVERY_NAMESPACE, and `namespace` in the file's section `[discovery]`. `--listen` is KVINDEX_LISTEN,
    /// and `listen` in `[server]`. Flags override the environment, which overrides the file.
    Serve(Box<serve::ServeArgs>),
    /// Route two requests, then check the index against recorded engines
    Demo(demo::DemoArgs),
    /// Show how much of a prompt each worker has cached
    Match(Box<ask::MatchArgs>),
    /// Show where each worker's match ends, and why
    Explain(Box<explain::ExplainArgs>),
    /// Explain the cache hit rate of all traffic, and what would raise it
    ///
    /// Sorts the prompt tokens of all nodes' queries by what became of them. Without queries, shows how many computed
    /// tokens were cached at another worker. The numbers are estimates from samples.
    Hits(hits::HitsArgs),
    /// Show live statistics of a node's workers, shards and queries
    Top(Box<top::TopArgs>),
    /// List registered workers and their event streams
    Workers(workers::WorkersArgs),
    /// Register an engine as a worker
    ///
    /// The node asks the engine at HOST:PORT for its model, version and event endpoints, and asks again when the engine
    /// restarts. Flags override these. A worker with both an ID and --model is registered as written.
    Register(Box<workers::RegisterArgs>),
    /// Unregister a worker and remove its blocks from the index
    Unregister(workers::OneWorkerArgs),
    /// Remove a worker's blocks after its engine slept or loaded new weights
    ///
    /// The worker stays registered, and its later events are applied. It is `rebuilding` until its engine announces a
    /// cleared cache or restarts. The engine itself is not changed.
    Clear(workers::OneWorkerArgs),
    /// Tell routers to send no new requests to a worker
    ///
    /// Running requests finish, and the worker's blocks stay in the index. The engine itself is not changed.
    Drain(workers::OneWorkerArgs),
    /// Let routers use a drained worker again
    Undrain(workers::OneWorkerArgs),
    /// Show or change the nodes of a cluster
    Cluster(cluster::ClusterArgs),
    /// Show or check the configuration of a node, or list all keys
    Config(config::ConfigArgs),
    /// Check a node's configuration, machine, network and engines
    Doctor(Box<doctor::DoctorArgs>),
    /// Check the settings of a Mooncake pool against its keys
    Pool(Box<pool::PoolArgs>),
    /// Show which pods Kubernetes discovery accepts as engines
    Discover(Box<discover::DiscoverArgs>),
    /// Print changes of the index as they happen
    Watch(watch::WatchArgs),
    /// Run the endpoint picker for Kubernetes gateways
    Picker(picker::PickerArgs),
    /// Run the router or simulated engines
    Router(router::RouterArgs),
    /// Publish a recording over ZeroMQ, as live engines would
    Replay(replay::ReplayArgs),
    /// Print the blocks in the data directory of a stopped node
    Dump(dump::DumpArgs),
    /// Create an access token
    Token(token::TokenArgs),
    /// Generate a completion script for a shell
    Completions(CompletionsArgs),
    /// Generate the manual pages
    Man(man::ManArgs),
}

#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate the script for
    shell: Shell,
}

/// Connection to a node.
#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    /// Node to query, or several nodes of a cluster with commas
    #[arg(
        long,
        alias = "index",
        value_name = "ADDR",
        env = "KVINDEX_SERVER",
        default_value = connect::DEFAULT_SERVER,
        help_heading = "Server"
    )]
    pub(crate) server: String,
    /// File that contains the access token; to pass the token itself, set KVINDEX_TOKEN
    #[arg(long, value_name = "PATH", env = "KVINDEX_TOKEN_FILE", help_heading = "Server")]
    pub(crate) token_file: Option<PathBuf>,
    /// CA certificate to verify the node with, in PEM format; required for https
    #[arg(long, value_name = "PATH", env = "KVINDEX_CA", help_heading = "Server")]
    pub(crate) ca: Option<PathBuf>,
    /// Client certificate for mutual TLS, in PEM format
    #[arg(
        long,
        value_name = "PATH",
        env = "KVINDEX_CLIENT_CERT",
        requires = "client_key",
        help_heading = "Server"
    )]
    pub(crate) client_cert: Option<PathBuf>,
    /// Private key of --client-cert, in PEM format
    #[arg(
        long,
        value_name = "PATH",
        env = "KVINDEX_CLIENT_KEY",
        requires = "client_cert",
        help_heading = "Server"
    )]
    pub(crate) client_key: Option<PathBuf>,
    /// Host name to expect in the node's certificate [default: the host of --server]
    #[arg(long, value_name = "NAME", env = "KVINDEX_SERVER_NAME", help_heading = "Server")]
    pub(crate) server_name: Option<String>,
    /// Time to wait for a response, in milliseconds
    #[arg(
        long = "timeout",
        value_name = "MS",
        env = "KVINDEX_TIMEOUT_MS",
        default_value_t = 5000,
        value_parser = clap::value_parser!(u64).range(1..=600_000),
        help_heading = "Server"
    )]
    pub(crate) timeout_ms: u64,
}

impl ServerArgs {
    /// Returns the complete URL of the node. An invalid address is reported when the client connects.
    pub(crate) fn url(&self) -> String {
        kvindex_client::server_url(&self.server, self.ca.is_some()).unwrap_or_default()
    }
}

/// Prints a completion script.
pub(crate) fn completions(args: &CompletionsArgs) -> anyhow::Result<ExitCode> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut help::command(), "kvindex", &mut script);
    output::write(&script)?;
    Ok(ExitCode::SUCCESS)
}
