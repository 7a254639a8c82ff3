//! The endpoint picker, which chooses the engine for each request on behalf of a Kubernetes gateway
//! (docs/router/picker.md).
//!
//! `service.rs` receives the gateway's messages, `exchange.rs` decides the replies, and `pick.rs`
//! picks the endpoint. This file starts and stops the picker.

mod body_start;
pub(crate) mod exchange;
mod messages;
mod pick;
mod service;

#[allow(clippy::all, clippy::semicolon_if_nothing_returned, unreachable_pub)]
pub(crate) mod wire {
    tonic::include_proto!("envoy.service.ext_proc.v3");
}

use axum::Extension;
use axum::routing::post;
use futures_util::future::BoxFuture;
use kvindex_client::Client;
use kvindex_kubernetes::InferencePool;
use kvindex_net::Tasks;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::HealthReporter;

use crate::fleet::AddressForm;
use crate::models::ModelCatalog;
use crate::pipeline::{GatewayOptions, Pipeline};
use crate::server::Server;
use crate::serving::{ServeError, serve_until_failure};
use crate::status::admin_server;
use crate::tls::{HandshakeLog, ServingTls};
pub(crate) use service::PROCESS_PATH;
use service::SERVICE_NAME;

/// Names under which the gRPC health service reports readiness. `liveness` is always `SERVING`.
/// The manifests of the Gateway API Inference Extension probe `inference-extension`.
const READINESS: [&str; 4] = ["", "readiness", "inference-extension", SERVICE_NAME];

/// Maximum size of a health check request, which contains only a service name.
const MAX_HEALTH_BYTES: usize = 1024;
/// Time for which a new picker waits for the index's workers, before it becomes ready without them.
const FIRST_LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Options of a picker.
#[derive(Debug, Clone, Default)]
pub struct PickerOptions {
    /// The options shared with the router.
    pub gateway: GatewayOptions,
    /// The `InferencePool`, as `NAME` or `NAMESPACE/NAME`. `None`: all workers of the index that
    /// have an address.
    pub pool: Option<String>,
    /// TLS of the gateway's connections.
    pub tls: ServingTls,
    /// Number of fallback addresses in a pick. Some gateways accept none.
    pub fallbacks: usize,
    /// Whether to support the headers of the Gateway API's conformance tests. They let clients
    /// choose engines.
    pub test_headers: bool,
    /// Time that gateways need to notice that a picker is not ready.
    pub drain_delay: Duration,
}

#[derive(Debug)]
pub(crate) struct Picker {
    options: PickerOptions,
    pub(crate) pipeline: Arc<Pipeline>,
    models: Arc<ModelCatalog>,
    /// Tracks the open streams for draining. Each stream holds a receiver.
    open_streams: Mutex<watch::Sender<()>>,
}

/// Serves gateways on `listener`, and health, metrics and the status page on `admin`. After
/// `shutdown` has resolved, it returns when the last response has ended.
///
/// # Errors
/// If the certificate is invalid, a pool is given and no Kubernetes API server is configured, or a
/// background task fails.
pub fn serve(
    client: Client,
    options: PickerOptions,
    listener: TcpListener,
    admin: TcpListener,
    shutdown: BoxFuture<'_, ()>,
) -> BoxFuture<'_, Result<(), ServeError>> {
    Box::pin(Picker::new(client, options).serve(listener, admin, shutdown))
}

impl Picker {
    pub(crate) fn new(client: Client, options: PickerOptions) -> Arc<Self> {
        // With a pool, the addresses come from its pods.
        let form = if options.pool.is_some() {
            AddressForm::HostPort
        } else {
            AddressForm::IpPort
        };
        let pipeline = Pipeline::new("picker", client, &options.gateway, form);
        Arc::new(Self {
            options,
            models: ModelCatalog::new(Arc::clone(&pipeline.fleet)),
            pipeline,
            open_streams: Mutex::default(),
        })
    }

    /// See [`serve`].
    pub(crate) async fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        admin: TcpListener,
        shutdown: BoxFuture<'_, ()>,
    ) -> Result<(), ServeError> {
        let (health, health_service) = tonic_health::server::health_reporter();
        health
            .set_service_status("liveness", ServingStatus::Serving)
            .await;
        set_readiness(&health, ServingStatus::NotServing).await;
        let synced = Arc::new(Notify::new());
        let mut tasks = self.follow_engines(Arc::clone(&synced)).await?;
        let tls = self
            .options
            .tls
            .start(&mut tasks, &self.pipeline.status.net)?
            .map(|acceptor| acceptor.with_failure_log(HandshakeLog::default()));
        let (routes, admin_server) = self.routes(health_service);
        let admin_server = admin_server.with_host_check(&admin, &[]);
        tasks.spawn(
            "admin port",
            admin_server.serve(admin, std::future::pending()),
        );
        let lifetime = async {
            let become_ready = async {
                synced.notified().await;
                set_readiness(&health, ServingStatus::Serving).await;
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = become_ready => {}
                () = shutdown => {}
            }
            set_readiness(&health, ServingStatus::NotServing).await;
            self.drain().await;
        };
        let server = Server {
            routes,
            tls,
            budget: Arc::clone(&self.pipeline.budget),
        };
        serve_until_failure(
            tasks,
            &self.pipeline.client,
            server.serve(listener, lifetime),
        )
        .await
    }

    /// Returns the routes for gateways, and the server of the admin port.
    fn routes(self: &Arc<Self>, health: HealthServer<impl Health>) -> (axum::Router, Server) {
        let health = health.max_decoding_message_size(MAX_HEALTH_BYTES);
        let health = tonic::service::Routes::new(health).into_axum_router();
        let gateway = health.clone().route(PROCESS_PATH, post(service::process));
        (
            gateway.layer(Extension(Arc::clone(self))),
            admin_server(&self.pipeline, health),
        )
    }

    /// Starts the tasks that keep the fleet current. Notifies `synced` once the engines are known.
    async fn follow_engines(&self, synced: Arc<Notify>) -> Result<Tasks, ServeError> {
        let Some(pool) = self.options.pool.clone() else {
            return Ok(self.pipeline.follow_engines(move || synced.notify_one()));
        };
        let pool = InferencePool::connect(pool).await;
        let pool = pool.map_err(|error| ServeError::NoKubernetes(error.into()))?;
        let fleet = Arc::clone(&self.pipeline.fleet);
        let listed = Arc::new(Notify::new());
        fleet.set_pods(kvindex_kubernetes::PoolPods::default());
        let first_list = Arc::clone(&listed);
        let mut tasks = self.pipeline.follow_engines(move || listed.notify_one());
        let pool = Arc::new(pool);
        let pool_of_objectives = Arc::clone(&pool);
        let pipeline = Arc::clone(&self.pipeline);
        tasks.spawn("InferenceObjective watch", async move {
            let update = move |priorities| pipeline.objectives.set_cluster_priorities(priorities);
            pool_of_objectives.watch_objectives(&update).await;
        });
        tasks.spawn("InferencePool watch", async move {
            // Wait for the index's workers first. Without them, pods would get requests for models
            // that they do not serve.
            let _ = tokio::time::timeout(FIRST_LIST_TIMEOUT, first_list.notified()).await;
            let update = move |pods| {
                fleet.set_pods(pods);
                synced.notify_one();
            };
            pool.watch(&update).await;
        });
        Ok(tasks)
    }

    /// Keeps serving until gateways know that the picker is not ready, and the responses begun
    /// until then have ended. The server then sends GOAWAY to gateways that still use it, and waits
    /// for their responses too.
    async fn drain(&self) {
        tracing::info!("stopping; waiting for open responses");
        tokio::time::sleep(self.options.drain_delay).await;
        let open = std::mem::take(&mut *self.open_streams.lock());
        open.closed().await;
    }
}

async fn set_readiness(health: &HealthReporter, status: ServingStatus) {
    for name in READINESS {
        health.set_service_status(name, status).await;
    }
}
