//! The endpoint picker: tells a Kubernetes gateway which engine serves each request (docs/picker.md).
//!
//! `service.rs` receives the gateway's messages, `exchange.rs` decides the replies, and `pick.rs` picks the endpoint.
//! This file starts and stops the picker.

mod exchange;
mod inference_pool;
mod messages;
mod pick;
mod scrape;
mod service;
mod status;
mod tls;

#[allow(clippy::all, clippy::semicolon_if_nothing_returned, unreachable_pub)]
pub(crate) mod wire {
    tonic::include_proto!("envoy.service.ext_proc.v3");
}

use anyhow::Context;
use axum::Extension;
use axum::http::header::CONTENT_TYPE;
use axum::response::Html;
use axum::routing::{get, post};
use kvindex_client::Client;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::HealthReporter;

use crate::address::AddressForm;
use crate::budget::{Budget, MAX_HELD_BYTES};
use crate::route::Scheduler;
use crate::server::Server;
use crate::supervisor::Supervisor;
use crate::tokens::TOKENIZE_TIMEOUT;
pub use scrape::SCRAPE_INTERVAL;
pub(crate) use service::PROCESS_PATH;
use service::SERVICE_NAME;
use status::PickerStatus;
pub use tls::TlsIdentity;

/// Names under which the gRPC health service reports readiness. `liveness` is always `SERVING`.
const READINESS: [&str; 3] = ["", "readiness", SERVICE_NAME];

/// Maximum size of a health check's request, which has only one of those names.
const MAX_HEALTH_BYTES: usize = 1024;
/// Budget of the admin port. It is separate, so that a full budget for requests does not affect probes.
const ADMIN_BYTES: usize = 16 << 20;

/// Options of a picker.
#[derive(Debug, Clone)]
pub struct PickerOptions {
    /// The `InferencePool`, as `NAME` or `NAMESPACE/NAME`. `None`: all workers of the index that have an address.
    pub pool: Option<String>,
    /// Certificate and key for the gateway's connections; `None` for plain text.
    pub tls: Option<TlsIdentity>,
    /// Time for which a request waits for its token ids.
    pub tokenize_timeout: Duration,
    /// Number of further addresses in a pick. Some gateways accept none.
    pub fallbacks: usize,
    /// `InferenceObjective`s whose requests are refused while all engines are busy.
    pub sheddable: Vec<String>,
    /// Whether to support the headers of the Gateway API's conformance tests. They let clients choose engines.
    pub test_headers: bool,
    /// Time that gateways need to notice that a picker is not ready.
    pub drain_delay: Duration,
    /// Whether a request may ask for headers that explain its pick. They show engines' addresses and cached prefixes.
    pub explain_headers: bool,
    /// Memory for connections, requests and unread responses.
    pub max_held_bytes: usize,
}

impl Default for PickerOptions {
    fn default() -> Self {
        Self {
            pool: None,
            tls: None,
            tokenize_timeout: TOKENIZE_TIMEOUT,
            fallbacks: 0,
            sheddable: Vec::new(),
            test_headers: false,
            drain_delay: Duration::ZERO,
            explain_headers: false,
            max_held_bytes: MAX_HELD_BYTES,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Picker {
    options: PickerOptions,
    pub(crate) scheduler: Scheduler,
    status: PickerStatus,
    /// Each stream holds a receiver.
    open_streams: Mutex<watch::Sender<()>>,
    pub(crate) budget: Arc<Budget>,
}

/// Serves gateways on `listener`, and health, metrics and the status page on `admin`. After `shutdown` has resolved, it
/// returns when the last response has ended.
///
/// # Errors
/// If the certificate is invalid, a pool is given and no Kubernetes API server is configured, or a background task
/// fails.
pub async fn serve(
    client: Client,
    options: PickerOptions,
    listener: TcpListener,
    admin: TcpListener,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    Picker::new(client, options).serve(listener, admin, shutdown).await
}

impl Picker {
    pub(crate) fn new(client: Client, options: PickerOptions) -> Arc<Self> {
        // With a pool, the addresses come from its pods.
        let form = if options.pool.is_some() { AddressForm::HostPort } else { AddressForm::IpPort };
        Arc::new(Self {
            scheduler: Scheduler::new(client, options.tokenize_timeout, form),
            status: PickerStatus::new(),
            open_streams: Mutex::default(),
            budget: Budget::new(options.max_held_bytes),
            options,
        })
    }

    /// See [`serve`].
    pub(crate) async fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        admin: TcpListener,
        shutdown: impl Future<Output = ()>,
    ) -> anyhow::Result<()> {
        let tls = self.options.tls.as_ref().map(TlsIdentity::acceptor).transpose()?;
        let (health, health_service) = tonic_health::server::health_reporter();
        health.set_service_status("liveness", ServingStatus::Serving).await;
        set_readiness(&health, ServingStatus::NotServing).await;
        let synced = Arc::new(Notify::new());
        let mut supervisor = self.follow_engines(Arc::clone(&synced)).await?;
        let (routes, admin_routes) = self.routes(health_service);
        let admin_server = Server { routes: admin_routes, tls: None, budget: Budget::new(ADMIN_BYTES) };
        supervisor.spawn("admin port", admin_server.serve(admin, std::future::pending()));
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
        let server = Server { routes, tls, budget: Arc::clone(&self.budget) };
        supervisor.run(&self.scheduler.client, server.serve(listener, lifetime)).await
    }

    /// Returns the routes for gateways, and those of the admin port.
    fn routes(self: &Arc<Self>, health: HealthServer<impl Health>) -> (axum::Router, axum::Router) {
        let health = health.max_decoding_message_size(MAX_HEALTH_BYTES);
        let health = tonic::service::Routes::new(health).into_axum_router();
        let gateway = health.clone().route(PROCESS_PATH, post(service::process));
        let admin = health.route("/", get(page)).route("/metrics", get(metrics));
        (gateway.layer(Extension(Arc::clone(self))), admin.layer(Extension(Arc::clone(self))))
    }

    /// Starts the tasks that keep the fleet current. Notifies `synced` once the engines are known.
    async fn follow_engines(&self, synced: Arc<Notify>) -> anyhow::Result<Supervisor> {
        let (mut supervisor, fleet) = (Supervisor::default(), &self.scheduler.fleet);
        if let Some(pool) = self.options.pool.clone() {
            let kube = kube::Client::try_default()
                .await
                .context("no Kubernetes API server is configured; set KUBECONFIG")?;
            fleet.set_pods(Vec::new());
            supervisor.spawn("worker list", Arc::clone(fleet).refresh_loop(|| {}));
            let fleet = Arc::clone(fleet);
            let update = move |pods| {
                fleet.set_pods(pods);
                synced.notify_one();
            };
            supervisor.spawn("InferencePool watch", async move {
                inference_pool::watch(kube, &pool, update).await;
            });
        } else {
            supervisor.spawn("worker list", Arc::clone(fleet).refresh_loop(move || synced.notify_one()));
        }
        supervisor.spawn("engine metrics", scrape::scrape_loop(Arc::clone(fleet)));
        Ok(supervisor)
    }

    /// Keeps serving until gateways know that the picker is not ready, and the responses begun until then have ended.
    /// The server then sends GOAWAY to gateways that still use it, and waits for their responses too.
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

async fn page(Extension(picker): Extension<Arc<Picker>>) -> Html<String> {
    Html(picker.status.page(picker.scheduler.fleet.all()))
}

async fn metrics(Extension(picker): Extension<Arc<Picker>>) -> impl axum::response::IntoResponse {
    let open_streams = picker.open_streams.lock().receiver_count();
    let text = picker.status.metrics(&picker.scheduler.fleet.all(), open_streams, picker.budget.held_bytes());
    ([(CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], text)
}
