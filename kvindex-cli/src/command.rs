//! The commands of the command line.

use clap::{Parser, Subcommand};

use crate::output::Output;
use crate::{
    ask, bench, cluster, config, demo, discover, doctor, dump, explain, hits, man, picker, pool,
    prefixes, record, replay, router, serve, token, top, watch, workers,
};

/// A replicated index of the KV caches of LLM engines, and a cache-aware router on top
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
    /// Each key can be set in the configuration file, in the environment and as a flag. `--discovery-namespace` is
    /// KVINDEX_DISCOVERY_NAMESPACE, and `namespace` in the file's section `[discovery]`. `--listen` is KVINDEX_LISTEN,
    /// and `listen` in `[server]`. Flags override the environment, which overrides the file.
    Serve(Box<serve::ServeArgs>),
    /// Compare round robin with kvindex on your own engines, in two minutes
    ///
    /// Sends generated conversations directly to the engines in turn, and through a router that this command starts.
    /// Prints hit rate, time to first token (TTFT) and throughput side by side. It resets no cache, but its requests keep
    /// the engines busy, and may evict the cached prompts of other clients.
    Bench(Box<bench::BenchArgs>),
    /// Try a cluster on the recorded events of real engines, in under a minute
    ///
    /// Three nodes follow the events, and one of them is killed and restarted. Every answer is compared with the
    /// engines' own. Then round robin and cache-aware routing serve the same conversations on simulated engines.
    Demo(demo::DemoArgs),
    /// Show how much of a prompt each worker has cached
    Match(Box<ask::MatchArgs>),
    /// Show why a prompt misses: where each worker's match ends, and why
    ///
    /// With --request, also shows the field and the text at which the longest match ends. With --previous, compares the
    /// request with an earlier one.
    Explain(Box<explain::ExplainArgs>),
    /// Explain the cache hit rate of all traffic, and what would raise it
    ///
    /// Sorts the prompt tokens of all nodes' queries by what became of them. Without queries, shows how many computed
    /// tokens were cached at another worker. The numbers are estimates from samples.
    Hits(hits::HitsArgs),
    /// List the most queried prefixes, who holds them, and how much of the caches is duplicated
    ///
    /// Each node counts the queries that it has answered in about the last minute. Those of `kvindex match` are left out.
    Prefixes(prefixes::PrefixesArgs),
    /// Show requests or queries, engines and the index, live
    Top(Box<top::TopArgs>),
    /// List registered workers and their event streams
    ///
    /// The column "hash check" compares an engine's block hashes with the worker's optional hash_profile.
    /// Without one it reads "unchecked", which is no fault.
    Workers(workers::WorkersArgs),
    /// Register engines as workers
    ///
    /// The node asks each engine for its model, version and event endpoints, and asks again when the engine restarts.
    /// Flags override these. An engine without KV events is registered too. A worker with both an ID and --model is registered as written.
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
    /// Check that engines can serve, and find what is wrong with them or the node
    ///
    /// Fails if no node answers, if no engine can serve, or if another check fails. To check the settings of a node, give
    /// this command the same --config, variables and flags as `kvindex serve`.
    Doctor(Box<doctor::DoctorArgs>),
    /// Check the settings of a Mooncake pool against its keys
    Pool(Box<pool::PoolArgs>),
    /// Show which pods Kubernetes discovery accepts as engines
    Discover(Box<discover::DiscoverArgs>),
    /// Print changes of the index as they happen
    Watch(watch::WatchArgs),
    /// Run the endpoint picker for Kubernetes gateways
    Picker(picker::PickerArgs),
    /// Route requests to engines by their caches and load
    ///
    /// With the addresses of engines, the router has a node inside and needs no other process. It takes the engines as
    /// they are, and prints what each missing engine flag would gain. Without addresses, it routes to the workers of the
    /// node at --server.
    Router(router::RouterArgs),
    /// Record the KV events of an engine in a file, for `kvindex replay` or a bug report
    ///
    /// Begins with the engine's replay buffer, and runs until Ctrl-C or a limit. It needs no node. The events contain
    /// token ids, from which anyone can read the prompts, so only you can read the file.
    Record(record::RecordArgs),
    /// Publish a recording over ZeroMQ, as live engines would
    Replay(replay::ReplayArgs),
    /// Print the blocks in the data directory of a stopped node
    Dump(dump::DumpArgs),
    /// Create an access token
    Token(token::TokenArgs),
    /// Generate a completion script for a shell
    Completions(man::CompletionsArgs),
    /// Generate the manual pages
    Man(man::ManArgs),
}
