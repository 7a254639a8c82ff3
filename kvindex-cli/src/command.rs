//! Defines the CLI's subcommands.

use clap::{Parser, Subcommand};

use crate::output::Output;
use crate::{
    ask, bench, cluster, config, demo, discover, doctor, dump, explain, hits, man, picker, pool,
    prefixes, record, replay, router, secrets, serve, token, watch, workers,
};

/// A replicated index of the KV caches of LLM engines, and a cache-aware router on top
#[derive(Debug, Parser)]
#[command(name = "kvindex", version, about, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    /// Output format
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value = "table",
        env = "KVINDEX_OUTPUT",
        value_name = "FORMAT",
        display_order = 100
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
    /// Each setting can come from the configuration file, the environment or a flag.
    /// `--discovery-namespace` is KVINDEX_DISCOVERY_NAMESPACE, or `namespace` in the file's
    /// `[discovery]` section. `--listen` is KVINDEX_LISTEN, or `listen` in `[server]`. Flags
    /// override the environment, which overrides the file.
    Serve(Box<serve::ServeArgs>),
    /// Compare round robin with kvindex on your own engines, in two minutes
    ///
    /// Sends generated conversations to the engines, both by round robin and through a router that
    /// this command starts. Prints hit rate, time to first token (TTFT) and throughput side by
    /// side. Caches are not reset, but the requests keep the engines busy and may evict other
    /// clients' cached prompts.
    Bench(Box<bench::BenchArgs>),
    /// Try a cluster on events recorded from real engines, in under a minute
    ///
    /// Three nodes index the events, and one of them is killed and restarted. Every match is
    /// checked against the engine's own. Then round robin and cache-aware routing serve the same
    /// conversations on simulated engines.
    Demo(demo::DemoArgs),
    /// Show how much of a prompt each worker has cached
    Match(Box<ask::MatchArgs>),
    /// Show why a prompt misses: where each worker's match ends, and why
    ///
    /// With --request, also shows the field and the text at which the longest match ends. A
    /// request that was served has stored its own blocks, so explain its miss with --previous,
    /// which compares it with an earlier request.
    Explain(Box<explain::ExplainArgs>),
    /// Explain the cache hit rate of all traffic, and what would raise it
    ///
    /// Breaks down the queried prompt tokens by cache outcome, across all nodes. Without queries,
    /// shows how many computed tokens were cached on another engine. The numbers are estimated from
    /// samples.
    Hits(hits::HitsArgs),
    /// List the most queried prefixes, the workers that hold them, and cache duplication
    ///
    /// Each node counts the queries that it answered in about the last minute, except those from
    /// `kvindex match`.
    Prefixes(prefixes::PrefixesArgs),
    /// List registered workers and their event streams
    ///
    /// The "hash check" column compares an engine's block hashes with the worker's optional
    /// hash_profile. Without one, it shows "unchecked", which is normal.
    Workers(workers::WorkersArgs),
    /// Register engines as workers
    ///
    /// The node asks each engine for its model, version and event endpoints, and asks again when
    /// the engine restarts. Flags override these values. KV events are not required. A worker with
    /// both an ID and --model is registered exactly as given.
    Register(Box<workers::RegisterArgs>),
    /// Unregister a worker and remove its blocks from the index
    Unregister(workers::OneWorkerArgs),
    /// Remove a worker's blocks after its engine slept or loaded new weights
    ///
    /// The worker stays registered, and its later events are applied. Prefixes that are still
    /// cached are recovered from queries. The worker is `partial` until its engine announces a
    /// cleared cache or restarts. The engine itself is not changed.
    Clear(workers::OneWorkerArgs),
    /// Stop routing new requests to a worker
    ///
    /// Running requests finish, and the worker's blocks stay in the index. The engine itself is not
    /// changed.
    Drain(workers::OneWorkerArgs),
    /// Resume routing to a drained worker
    Undrain(workers::OneWorkerArgs),
    /// Show or change the nodes of a cluster
    Cluster(cluster::ClusterArgs),
    /// Show or check the configuration of a node, or list all keys
    Config(config::ConfigArgs),
    /// Check that engines can serve, and diagnose engine and node problems
    ///
    /// Fails if no node answers, if engines are registered but none can serve, or if another check fails. To check the
    /// settings of a node, give this command the same --config, variables and flags as
    /// `kvindex serve`.
    Doctor(Box<doctor::DoctorArgs>),
    /// Check the settings of a Mooncake pool against its keys
    Pool(Box<pool::PoolArgs>),
    /// Show which pods Kubernetes discovery accepts as engines
    Discover(Box<discover::DiscoverArgs>),
    /// Print changes to the index as they happen
    Watch(watch::WatchArgs),
    /// Run the endpoint picker for Kubernetes gateways
    Picker(picker::PickerArgs),
    /// Route requests to engines by cache state and load
    ///
    /// Given engine addresses, the router embeds a node and needs no other process. It works with
    /// your engines' current flags, and prints the benefit of each missing one. Without addresses,
    /// it routes to the workers of the node at --server.
    Router(router::RouterArgs),
    /// Record an engine's KV events to a file, for `kvindex replay` or a bug report
    ///
    /// Starts with the engine's replay buffer, and runs until Ctrl-C or a limit. No node is needed.
    /// The events contain token IDs, which reveal the prompts, so the file is readable only by you.
    Record(record::RecordArgs),
    /// Publish a recording over ZeroMQ, as live engines would
    Replay(replay::ReplayArgs),
    /// Print the blocks in the data directory of a stopped node
    Dump(dump::DumpArgs),
    /// Create an access token
    Token(token::TokenArgs),
    /// Create the Secrets of a Kubernetes installation
    ///
    /// Creates tokens, and a certificate for the connections between nodes that does not expire.
    /// Secrets that exist are kept. The Helm chart runs this command in a Job.
    Secrets(secrets::SecretsArgs),
    /// Generate a completion script for a shell
    Completions(man::CompletionsArgs),
    /// Generate the manual pages
    Man(man::ManArgs),
}
