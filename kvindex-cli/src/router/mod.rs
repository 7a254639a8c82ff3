//! `kvindex router`: runs the router.
//!
//! With engines as its arguments, the router runs the ordinary node in its own process, so one
//! command starts everything. A router with only its own list of engines would have no index, no
//! status page and no `hits`.
//!
//! - The router's calls pass the node's ordinary handler (`in_process.rs`). Direct calls to the
//!   scheduler would be a second path past access checks, limits and encoding, which separate
//!   processes would not test.
//! - The end of either part stops the other. The router could go on without its node, but nothing
//!   would restart that node, so the router would route worse from then on.
//! - If the node's default port is in use, the node takes a free one. A second router on a machine
//!   would otherwise need a flag for a part that its user never asked for.
//! - An engine that answers is registered, even without KV events. Port 5557 is never guessed,
//!   because with two engines on a machine, one would get the other's blocks.

#[cfg(test)]
mod advice_test;
mod announcer;
mod embedded;
mod in_process;
mod inner_node;
mod own_address;
mod serving;

use anyhow::Context;
use clap::Args;
use kvindex_client::{Client, ClientConfig};
use kvindex_engines::{EngineAddress, TransferOptions, UnlistedNames};
use kvindex_gateway::{GatewayOptions, Policy, ProbeKey, QueueOptions, Rules};
use kvindex_net::{
    ClientAuth, ServerName, ServerTrust, TlsError, TlsFile, TlsFiles, examine_public_certificate,
};
use kvindex_server::config::{LogConfig, LogFormat};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::connect::ServerArgs;
use crate::output::Output;
use crate::{connect, failure, units};
pub(crate) use embedded::EmbeddedRouter;
use serving::RouterServeArgs;

/// Flags that picker and router share.
#[derive(Debug, Args)]
pub(crate) struct GatewayArgs {
    /// How engines are chosen: cost (by cache and load), round_robin, random or length_buckets
    #[arg(long, value_name = "NAME", default_value = "cost")]
    policy: Policy,
    /// Sustain throughput when agents outgrow the caches
    ///
    /// A conversation then waits until it fits into an engine's cache, which may take minutes.
    #[arg(long)]
    admission: bool,
    /// Maximum wait before a request is sent to a busy engine; 0 disables queueing. Streaming
    /// requests wait at most 25s. Requests below the highest --objective have no limit, except
    /// streams at a picker. If set with --admission, it limits every request, which is then refused
    /// [default: 30s, and no limit while admission holds a request]
    #[arg(long, value_name = "DURATION", value_parser = units::duration::<0, 3_600_000>)]
    queue_timeout: Option<Duration>,
    /// Priority of requests whose x-gateway-inference-objective header is NAME; repeatable. Higher
    /// priorities go first, and the default is 0. Requests with a negative priority get 429 instead
    /// of a long wait
    #[arg(long, value_name = "NAME=PRIORITY", value_parser = parse_objective)]
    objective: Vec<Objective>,
    /// Short for --objective NAME=-1; repeatable
    #[arg(long, value_name = "NAME")]
    sheddable: Vec<String>,
    /// Let a request's `priority` field also move it ahead of other flows; only for trusted clients
    #[arg(long)]
    trust_body_priority: bool,
    /// Let a fleet with one model answer requests for any model name
    ///
    /// By default, a name that no engine lists goes only to vLLM, which checks it. SGLang and
    /// llama.cpp check no name, so with this flag they also answer in place of a second model that
    /// is still loading, or has left.
    #[arg(long)]
    any_model_name: bool,
    /// Send even short prompts through a prefill engine, for decode engines or proxies that need
    /// one
    #[arg(long)]
    always_split: bool,
    /// Never let an engine pull a prefix from a peer's host tier [default: engines with a peer tier
    /// and equal weights pull if that is faster]
    #[arg(long)]
    no_pulls: bool,
    /// Extra kv_transfer_params key that clients may set; repeatable. A trailing * matches any
    /// suffix. LMCache and vLLM offloading options are allowed by default
    #[arg(long, value_name = "KEY")]
    transfer_option: Vec<String>,
    /// A kv_transfer_params key that clients may not set, even if otherwise allowed; repeatable. A
    /// trailing * matches any suffix
    #[arg(long, value_name = "KEY")]
    deny_transfer_option: Vec<String>,
    /// Time limit for tokenizing a prompt, plus 10 ms per 1,000 tokens in it and ahead of it
    #[arg(long, value_name = "DURATION", default_value = "150ms", value_parser = units::duration::<1, 60_000>)]
    tokenize_timeout: Duration,
    /// Prompts below this size are routed without tokenizing or cache matching. Lower it for slow
    /// engines, such as those on CPUs; 0B matches every prompt
    #[arg(long, value_name = "SIZE", default_value = "2KiB", value_parser = units::text_size)]
    short_prompt: usize,
    /// Time limit for querying the index; a long prompt waits a quarter of its prefill time, up to
    /// 500ms
    #[arg(long, value_name = "DURATION", default_value = "20ms", value_parser = units::duration::<1, 60_000>)]
    match_timeout: Duration,
    /// Service that renders requests in place of the engines, such as `vllm launch render`
    #[arg(long, value_name = "HOST:PORT", value_parser = EngineAddress::parse)]
    render_service: Option<EngineAddress>,
    /// Allow response headers that explain each pick. They reveal the engines and cached prefixes
    /// to clients
    #[arg(long)]
    explain_headers: bool,
    /// Memory for connections, requests and unread responses; when it is full, new requests get 429
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = units::memory)]
    memory_budget: usize,
    /// TLS certificate for --listen, in PEM format; reloaded when it changes [default: no TLS for
    /// the router, self-signed for the picker]
    #[arg(long, value_name = "PATH", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key of --tls-cert, in PEM format
    #[arg(long, value_name = "PATH", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// CA certificates to verify engines with, in PEM format. This process then uses TLS for all
    /// engine calls, and each certificate must match the engine's address [default: any certificate
    /// is accepted]
    #[arg(long, value_name = "PATH")]
    engine_ca: Option<PathBuf>,
    /// Name to expect in the engines' certificates instead of their address, such as their Service
    /// name
    #[arg(long, value_name = "NAME", requires = "engine_ca", value_parser = parse_server_name)]
    engine_server_name: Option<ServerName<'static>>,
    /// File with the engines' API key (their --api-key)
    ///
    /// Used for health probes and for the embedded node's calls to engines. Client requests keep
    /// their own keys. A router then also requires a key at the routes where vLLM checks none, such
    /// as /tokenize.
    #[arg(long, value_name = "PATH")]
    engine_key_file: Option<PathBuf>,
    /// Log level; info logs every request. `--output json` selects JSON logs
    #[arg(long, value_name = "FILTER", default_value = "info")]
    log_filter: String,
    #[command(flatten)]
    server: ServerArgs,
}

/// The priority that `--sheddable` assigns: the highest one at which a request is refused instead
/// of waiting long.
const SHEDDABLE_PRIORITY: i32 = -1;

/// A value of `--objective`.
#[derive(Debug, Clone)]
struct Objective {
    name: String,
    priority: i32,
}

fn parse_objective(text: &str) -> Result<Objective, String> {
    let expected = || "must be a name and a whole number, such as chat=10 or batch=-1".to_owned();
    let (name, priority) = text.rsplit_once('=').ok_or_else(expected)?;
    if name.is_empty() {
        return Err(expected());
    }
    Ok(Objective {
        name: name.to_owned(),
        priority: priority.parse().map_err(|_| expected())?,
    })
}

fn parse_server_name(text: &str) -> Result<ServerName<'static>, String> {
    ServerName::try_from(text.to_owned())
        .map_err(|_| "must be a DNS name without a port, such as vllm.models.svc".to_owned())
}

fn unusable_file(error: &TlsError) -> anyhow::Error {
    failure::usage(format!(
        "{} {}: {}",
        error.key,
        error.path.display(),
        error.reason
    ))
}

impl GatewayArgs {
    fn objectives(&self) -> BTreeMap<String, i32> {
        let mut priorities = BTreeMap::new();
        for objective in &self.objective {
            priorities.insert(objective.name.clone(), objective.priority);
        }
        for name in &self.sheddable {
            let priority = priorities.entry(name.clone()).or_insert(SHEDDABLE_PRIORITY);
            *priority = SHEDDABLE_PRIORITY.min(*priority);
        }
        priorities
    }

    /// Returns the files of `--tls-cert` and `--tls-key`, or an error if they are unusable.
    pub(crate) fn certificate(&self) -> anyhow::Result<Option<TlsFiles>> {
        let (Some(cert), Some(key)) = (&self.tls_cert, &self.tls_key) else {
            return Ok(None);
        };
        let files = TlsFiles {
            cert: TlsFile::new("--tls-cert", cert),
            key: TlsFile::new("--tls-key", key),
            ca: None,
        };
        examine_public_certificate(&files, ClientAuth::default())
            .map_err(|error| unusable_file(&error))?;
        Ok(Some(files))
    }

    fn engine_trust(&self) -> anyhow::Result<ServerTrust> {
        let Some(path) = &self.engine_ca else {
            return Ok(ServerTrust::AnyCertificate);
        };
        let file = TlsFile::new("--engine-ca", path);
        ServerTrust::from_file(file, self.engine_server_name.clone())
            .map_err(|error| unusable_file(&error))
    }

    fn probe_key(&self) -> anyhow::Result<ProbeKey> {
        let Some(path) = &self.engine_key_file else {
            return Ok(ProbeKey::default());
        };
        ProbeKey::from_file(path.clone())
            .map_err(|error| failure::usage(format!("--engine-key-file {error}")))
    }

    pub(crate) fn options(&self) -> anyhow::Result<GatewayOptions> {
        if self.admission && self.policy != Policy::Cost {
            return Err(failure::usage(
                "--admission needs --policy cost, which is the default; remove one of the two flags",
            ));
        }
        Ok(GatewayOptions {
            probe_key: self.probe_key()?,
            rules: Rules::default(),
            engine_trust: self.engine_trust()?,
            tokenize_timeout: self.tokenize_timeout,
            short_prompt_bytes: self.short_prompt,
            render_service: self.render_service.clone(),
            explain_headers: self.explain_headers,
            memory_budget_bytes: self.memory_budget,
            unlisted_names: if self.any_model_name {
                UnlistedNames::AllEngines
            } else {
                UnlistedNames::CheckingEngines
            },
            policy: self.policy,
            queue: QueueOptions {
                timeout: self.queue_timeout,
                admission: self.admission,
                objectives: self.objectives(),
                trusts_body_priority: self.trust_body_priority,
            },
            always_split: self.always_split,
            allows_pulls: !self.no_pulls,
            transfer_options: TransferOptions::with_listed(self.transfer_option.clone())
                .without(self.deny_transfer_option.clone()),
        })
    }

    /// Returns a client that uses every address that `--server` resolves to, and avoids lagging
    /// nodes.
    pub(crate) fn connect(&self) -> anyhow::Result<Client> {
        let config = self.for_routing(connect::config(&self.server)?.with_every_address());
        Client::connect(config).map_err(|error| failure::usage(format!("--server: {error}")))
    }

    /// Adds the time limits of a gateway's calls, and its token file.
    fn for_routing(&self, config: ClientConfig) -> ClientConfig {
        let config = config.with_routing_timeout(self.match_timeout);
        match &self.server.token_file {
            // The client reloads the token file when it changes.
            Some(path) => config.with_token_file(path),
            None => config,
        }
    }

    pub(crate) fn log_config(&self, format: Output) -> LogConfig {
        let format = if format == Output::Json {
            LogFormat::Json
        } else {
            LogFormat::Text
        };
        LogConfig {
            format,
            filter: self.log_filter.clone(),
        }
    }
}

#[derive(Debug, Args)]
#[command(arg_required_else_help = true)]
pub(crate) struct RouterArgs {
    #[command(flatten)]
    serve: Box<RouterServeArgs>,
}

pub(crate) fn run(args: RouterArgs, format: Output) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Runtime::new().context("cannot start the async runtime")?;
    serving::run(*args.serve, format, &runtime)?;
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
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
        })
    }

    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::FromArgMatches;

    #[test]
    fn flags_have_the_defaults_of_the_library() {
        let matches =
            GatewayArgs::augment_args(clap::Command::new("gateway")).get_matches_from(["gateway"]);
        let options = GatewayArgs::from_arg_matches(&matches)
            .unwrap()
            .options()
            .unwrap();
        assert_eq!(
            format!("{options:?}"),
            format!("{:?}", GatewayOptions::default())
        );
    }

    #[test]
    fn sheddable_objective_has_a_negative_priority() {
        let flags =
            "gateway --objective chat=10 --objective night=-5 --sheddable night --sheddable batch";
        let command = GatewayArgs::augment_args(clap::Command::new("gateway"));
        let matches = command.get_matches_from(flags.split(' '));
        let options = GatewayArgs::from_arg_matches(&matches)
            .unwrap()
            .options()
            .unwrap();
        assert_eq!(
            format!("{:?}", options.queue.objectives),
            r#"{"batch": -1, "chat": 10, "night": -5}"#
        );
        for invalid in ["chat", "=1", "chat=high"] {
            assert!(parse_objective(invalid).is_err(), "{invalid}");
        }
    }
}
