//! Runs the router until a signal stops it, using either an embedded node or the node at
//! `--server`.

use anyhow::Context;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use kvindex_gateway::{AllowedOrigins, Router, RouterOptions, ServingTls};
use kvindex_net::HostPort;
use std::io::{self, ErrorKind};
use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::Notify;

use super::announcer::{self, Announcer};
use super::inner_node::{InnerNode, InnerNodeArgs};
use super::{GatewayArgs, ShutdownSignals};
use crate::logs::{Logs, QueuedOutput};
use crate::output::Output;
use crate::{failure, units};

const DEFAULT_HOST: &str = "127.0.0.1";
const DEFAULT_PORT: u16 = 8080;

/// Log directives that silence routine messages from the embedded node, its client and their
/// libraries.
const QUIET_NODE: &str = "openraft=error,kube_runtime=error,kube_client=off,kvindex_server::cluster=warn,\
    kvindex_server::app=warn,kvindex_state=warn,kvindex_ingest::stream=warn,kvindex_client::balancer::resolve=warn";

#[derive(Debug, Args)]
pub(super) struct RouterServeArgs {
    // Must precede the `gateway` field, because parsing that field removes `--server` from clap's
    // matches.
    #[command(flatten)]
    server_source: ServerSource,
    #[command(flatten)]
    pub(super) node: InnerNodeArgs,
    /// Address for clients; --host and --port work too
    #[arg(long, value_name = "ADDR", default_value_t = format!("{DEFAULT_HOST}:{DEFAULT_PORT}"))]
    listen: String,
    /// Host to listen on, as in vLLM and other routers
    #[arg(long, value_name = "HOST", conflicts_with = "listen")]
    host: Option<String>,
    /// Port to listen on
    #[arg(long, value_name = "PORT", conflicts_with = "listen")]
    port: Option<u16>,
    /// Address for health checks, metrics and this replica's last picks [default: none]
    #[arg(long, value_name = "ADDR", value_parser = crate::units::listen_address)]
    admin_listen: Option<SocketAddr>,
    /// InferNex proxy for P/D groups without a discovered one; it receives the chosen pair in
    /// headers. Without a proxy, the router calls both engines itself
    #[arg(long, value_name = "HOST:PORT", value_parser = HostPort::parse)]
    proxy: Option<HostPort>,
    /// Time limit for the first token, or for the whole response if not streaming; the request then
    /// fails without a retry [default: no limit while the engine makes progress]
    #[arg(long, value_name = "DURATION", value_parser = units::time_limit)]
    answer_timeout: Option<Duration>,
    /// Trust the x-gateway-inference-objective and x-gateway-inference-fairness-id headers; only
    /// behind a gateway that sets them. Otherwise clients can only lower their priority, and flows
    /// are keyed by credential
    #[arg(long)]
    trust_gateway_headers: bool,
    /// Comma-separated origins that may call the router from a browser (CORS); * for all, or none
    #[arg(long, value_name = "ORIGINS", default_value = "none")]
    allow_origins: AllowedOrigins,
    /// Comma-separated public host names to accept on a loopback address, such as a reverse proxy's
    /// name
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = crate::units::list_item)]
    allow_hosts: Vec<String>,
    /// Abort an engine's started responses if it generates nothing for this long while its peers
    /// make progress
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = units::time_limit)]
    stall_timeout: Duration,
    /// File that caches the engine list, so that the router can restart while no node is reachable
    /// [default: none]
    #[arg(long, value_name = "PATH")]
    engines_file: Option<PathBuf>,
    /// Time to keep accepting requests after SIGTERM or Ctrl-C while /readyz fails, so that load
    /// balancers notice
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = units::wait)]
    drain_delay: Duration,
    /// Maximum time to finish open responses after --drain-delay; a second signal stops the router
    /// immediately
    #[arg(long, value_name = "DURATION", default_value = "25s", value_parser = units::wait)]
    drain: Duration,
    #[command(flatten)]
    pub(super) gateway: GatewayArgs,
}

/// The source of the value of `--server`. This type implements `Args`, but adds no argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ServerSource {
    Flag,
    /// The value comes from `KVINDEX_SERVER`. The variable may be meant for other commands, so
    /// unlike the flag it is not an error together with an embedded node.
    Environment,
    Default,
}

impl FromArgMatches for ServerSource {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(match matches.value_source("server") {
            Some(ValueSource::CommandLine) => Self::Flag,
            Some(ValueSource::EnvVariable) => Self::Environment,
            _ => Self::Default,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for ServerSource {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

impl RouterServeArgs {
    /// Returns `--listen`, or else the address of `--host` and `--port`.
    fn listen_address(&self) -> String {
        let port = self.port.unwrap_or(DEFAULT_PORT);
        match (&self.host, self.port) {
            (None, None) => self.listen.clone(),
            (None, Some(_)) => format!("{DEFAULT_HOST}:{port}"),
            (Some(host), _) if host.parse::<Ipv6Addr>().is_ok() => format!("[{host}]:{port}"),
            (Some(host), _) => format!("{host}:{port}"),
        }
    }

    /// Returns an error if flags contradict each other.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        if self.node.wants_node() && self.server_source == ServerSource::Flag {
            return Err(failure::usage(
                "--server names a node, but engines, --config and --node-listen are for an embedded node; leave \
                 out --server, or give the engines to that node with `kvindex register`",
            ));
        }
        self.node.check()?;
        let objectives = self.gateway.objectives();
        let raises_priority = objectives.values().any(|priority| *priority > 0);
        if raises_priority && !self.trust_gateway_headers {
            return Err(failure::usage(
                "--objective: any client could claim a positive priority; put a gateway in front that sets the header, \
                 and add --trust-gateway-headers",
            ));
        }
        Ok(())
    }

    pub(super) fn options(&self) -> anyhow::Result<RouterOptions> {
        let certificate = self.gateway.certificate()?;
        let mut gateway = self.gateway.options()?;
        gateway.rules.abandon_after = self.stall_timeout;
        let hosts = self.allow_hosts.iter();
        Ok(RouterOptions {
            allowed_hosts: hosts.map(|name| name.to_ascii_lowercase()).collect(),
            proxy: self.proxy.clone(),
            answer_timeout: self.answer_timeout,
            trusts_gateway_headers: self.trust_gateway_headers,
            engines_file: self.engines_file.clone(),
            drain_delay: self.drain_delay,
            allowed_origins: self.allow_origins.clone(),
            tls: certificate.map_or(ServingTls::Plaintext, ServingTls::Files),
            gateway,
        })
    }
}

/// The router's bound ports.
struct Ports {
    clients: TcpListener,
    admin: Option<TcpListener>,
}

impl Ports {
    async fn bind(args: &RouterServeArgs) -> anyhow::Result<Self> {
        let listen = args.listen_address();
        let clients = listen_by_name(&listen).await.map_err(|error| {
            if error.kind() == ErrorKind::InvalidInput {
                let expected = "must be HOST:PORT, such as 127.0.0.1:8080 or 0.0.0.0:8080";
                return failure::usage(format!("--listen {listen}: {expected}"));
            }
            anyhow::anyhow!(
                "--listen {listen}: {error}; choose another address, such as 127.0.0.1:8081"
            )
        })?;
        let bind = |address| {
            kvindex_net::listen(address).with_context(|| format!("--admin-listen {address}"))
        };
        let admin = args.admin_listen.map(bind).transpose()?;
        Ok(Self { clients, admin })
    }

    /// Returns the addresses to print at startup, one per line. Scripts wait for the first line.
    fn addresses(&self, gateway: &GatewayArgs) -> anyhow::Result<String> {
        let scheme = if gateway.tls_cert.is_some() {
            "https"
        } else {
            "http"
        };
        let mut lines = vec![
            format!(
                "Send requests to  {scheme}://{}",
                self.clients.local_addr()?
            ),
            format!("Status page       {}", gateway.server.url()),
        ];
        if let Some(admin) = &self.admin {
            lines.push(format!("Last picks        http://{}", admin.local_addr()?));
        }
        Ok(lines.join("\n"))
    }
}

/// Listens on the first address of `HOST:PORT` that can be bound.
async fn listen_by_name(name: &str) -> io::Result<TcpListener> {
    let mut result = Err(ErrorKind::AddrNotAvailable.into());
    for address in kvindex_net::look_up_address(name).await? {
        result = kvindex_net::listen(address);
        if result.is_ok() {
            break;
        }
    }
    result
}

pub(super) fn run(
    mut args: RouterServeArgs,
    format: Output,
    runtime: &Runtime,
) -> anyhow::Result<()> {
    args.check()?;
    let mut log = args.gateway.log_config(format);
    if log
        .filter
        .split(',')
        .any(|directive| directive.trim().eq_ignore_ascii_case("info"))
    {
        // Prepend the defaults, so that the user's own directives override them.
        log.filter = format!("{QUIET_NODE},{}", log.filter);
    }
    let logs = runtime.block_on(async { Logs::start("kvindex-router", &log) })?;
    let mut signals = runtime.block_on(async { ShutdownSignals::listen() })?;
    // Load the options before binding any port, so that an unusable file is reported first.
    let mut options = args.options()?;
    let ports = runtime.block_on(Ports::bind(&args))?;
    let stdout = QueuedOutput::start(io::stdout());
    if !args.node.wants_node() {
        return runtime.block_on(async {
            let router = Router::new(args.gateway.connect()?, options);
            announcer::print(stdout.writer(), &ports.addresses(&args.gateway)?);
            serve(router, ports, &args, &mut signals, std::future::pending()).await
        });
    }

    let url_of_commands = args.gateway.server.url();
    let address = ports.clients.local_addr()?;
    let (node, node_runtime) = InnerNode::start(&args.node, &mut args.gateway, &log, address)?;
    // Read the engines' API key again, because the node's configuration may have set the key file.
    options.gateway.probe_key = args.gateway.probe_key()?;
    let served = runtime.block_on(async {
        let client = node.connect(&args.gateway)?;
        let router = Router::new(client.clone(), options);
        announcer::print(stdout.writer(), &ports.addresses(&args.gateway)?);
        if let Some(hint) = server_hint(&args, &node, &url_of_commands) {
            announcer::print(stdout.writer(), &hint);
        }
        let announcer = Announcer::default();
        let fleet = Arc::clone(router.fleet());
        let announcing = tokio::spawn(announcer.run(client, fleet, stdout.writer()));
        let node_ended = Notify::new();
        let routing = async {
            let routed = serve(router, ports, &args, &mut signals, node_ended.notified()).await;
            announcing.abort();
            routed
        };
        let router_ended = Notify::new();
        let indexing = node.run_until(&logs, router_ended.notified());
        both(
            ending(routing, &router_ended),
            ending(indexing, &node_ended),
        )
        .await
    });
    // Do not wait for the node's threads, because one may hang after a failure.
    node_runtime.shutdown_background();
    served
}

/// Returns a hint if other commands need `--server` to reach the embedded node.
fn server_hint(args: &RouterServeArgs, node: &InnerNode, url_of_commands: &str) -> Option<String> {
    let url = args.gateway.server.url();
    let cause = if url == url_of_commands {
        return None;
    } else if let Some(address) = node.taken_address {
        format!("{address} is in use")
    } else if args.server_source == ServerSource::Environment {
        "KVINDEX_SERVER names another node".to_owned()
    } else {
        "The node has its own address".to_owned()
    };
    Some(format!(
        "{cause}, so commands such as `kvindex hits` need --server {url}"
    ))
}

/// Runs one half of the process (router or node), and then notifies the other half to stop.
async fn ending<T>(half: impl Future<Output = T>, other_half: &Notify) -> T {
    let result = half.await;
    other_half.notify_one();
    result
}

/// Waits for the router and the embedded node to stop. The node stops last, because the router's
/// open responses still need it. If the node fails, the router finishes its open responses, and the
/// process exits with the node's error, so that its supervisor restarts it.
async fn both(
    router: impl Future<Output = anyhow::Result<()>>,
    node: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let (routed, indexed) = tokio::join!(router, node);
    indexed.context("the embedded node has failed")?;
    routed
}

/// Serves until a signal arrives or `stop` resolves, and then finishes the open responses.
async fn serve(
    router: Arc<Router>,
    ports: Ports,
    args: &RouterServeArgs,
    signals: &mut ShutdownSignals,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let draining = Notify::new();
    let mut serving = router.serve(ports.clients, ports.admin, Box::pin(draining.notified()));
    tokio::select! {
        served = &mut serving => return Ok(served?),
        () = signals.next() => {}
        () = stop => {}
    }
    draining.notify_one();
    tokio::select! {
        served = serving => Ok(served?),
        () = tokio::time::sleep(args.drain_delay + args.drain) => {
            tracing::warn!("open responses closed after the drain time of {:?}", args.drain);
            Ok(())
        }
        () = signals.next() => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failure_of_either_half_stops_the_other_and_is_returned() {
        for failing in ["router", "node"] {
            let stop_router = Notify::new();
            let stop_node = Notify::new();
            let half = async |name: &str, stop: &Notify| {
                anyhow::ensure!(name != failing, "{name} broke");
                stop.notified().await;
                Ok(())
            };
            let router = ending(half("router", &stop_router), &stop_node);
            let node = ending(half("node", &stop_node), &stop_router);
            let error = format!("{:?}", both(router, node).await);
            assert!(error.contains(&format!("{failing} broke")), "{error}");
        }
    }
}
