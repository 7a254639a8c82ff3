//! Runs the router of `kvindex router HOST:PORT...` for `kvindex bench`, on ephemeral ports and
//! without output.

use anyhow::Context;
use clap::{Args, Command, FromArgMatches};
use kvindex_client::{Client, v1};
use kvindex_engines::EngineAddress;
use kvindex_gateway::{GatewayOptions, ProbeKey, Router};
use kvindex_net::ServerTrust;
use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep};

use super::inner_node::InnerNode;
use super::serving::RouterServeArgs;
use crate::output::Output;
use crate::{awaited, tips};

const ANY_LOOPBACK_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
/// How long to wait for running engines to report their settings.
const DESCRIBE_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct EmbeddedRouter {
    pub(crate) address: EngineAddress,
    /// The API key from `--engine-key-file`.
    pub(crate) key: ProbeKey,
    /// How the engines' certificates are verified, as set by `--engine-ca`.
    pub(crate) engine_trust: ServerTrust,
    client: Client,
    router: Arc<Router>,
    /// The embedded node and its runtime. `None` only during `drop`.
    node: Option<(InnerNode, Runtime)>,
}

impl EmbeddedRouter {
    /// Starts a router with the arguments of `kvindex router`, which must list engines. `check` can
    /// refuse the options before any engine is called.
    pub(crate) fn start(
        mut arguments: Vec<OsString>,
        runtime: &Runtime,
        check: impl FnOnce(&GatewayOptions) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        arguments.push(format!("--node-listen={ANY_LOOPBACK_PORT}").into());
        let command = Command::new("kvindex router").no_binary_name(true);
        let mut args = RouterServeArgs::augment_args(command)
            .try_get_matches_from(arguments)
            .and_then(|matches| RouterServeArgs::from_arg_matches(&matches))
            .unwrap_or_else(|error| tips::with_tip(error).exit());
        args.node.make_temporary()?;
        args.check()?;
        let options = args.options()?;
        check(&options.gateway)?;
        let key = options.gateway.probe_key.clone();
        let engine_trust = options.gateway.engine_trust.clone();
        let listener = runtime.block_on(async { kvindex_net::listen(ANY_LOOPBACK_PORT) })?;
        let address = listener.local_addr()?;
        let is_https = args.gateway.tls_cert.is_some();
        let log = args.gateway.log_config(Output::Table);
        let (node, node_runtime) = InnerNode::start(&args.node, &mut args.gateway, &log, address)?;

        let _context = runtime.enter();
        let client = node.connect(&args.gateway)?;
        let router = Router::new(client.clone(), options);
        let never = Box::pin(std::future::pending());
        runtime.spawn(Arc::clone(&router).serve(listener, None, never));
        Ok(Self {
            address: EngineAddress {
                authority: address.to_string(),
                is_https,
            },
            key,
            engine_trust,
            client,
            router,
            node: Some((node, node_runtime)),
        })
    }

    /// Waits until all engines have reported their settings and the router can use them, and
    /// returns the workers.
    pub(crate) async fn described_workers(&self) -> anyhow::Result<Vec<v1::Worker>> {
        let deadline = Instant::now() + DESCRIBE_TIME;
        loop {
            sleep(POLL_INTERVAL).await;
            let listed = self.client.list_workers(v1::ListWorkersRequest::default());
            let listed = listed.await.context("the router's node does not answer")?;
            let mut missing = awaited::lines(&listed.awaited_workers);
            for worker in listed.workers.iter().filter(|worker| !worker.described) {
                missing.push(format!(
                    "waiting for {}: it has not described itself",
                    worker.worker_id
                ));
            }
            if missing.is_empty() && !listed.workers.is_empty() {
                self.router.fleet().refresh().await?;
                return Ok(listed.workers);
            }
            if Instant::now() >= deadline {
                anyhow::bail!(
                    "not all engines are ready after {DESCRIBE_TIME:?}\n{}",
                    missing.join("\n")
                );
            }
        }
    }
}

impl Drop for EmbeddedRouter {
    fn drop(&mut self) {
        // Do not wait for the runtime: the node persists nothing, and one of its threads may be
        // blocked on an engine.
        if let Some((_node, runtime)) = self.node.take() {
            runtime.shutdown_background();
        }
    }
}
