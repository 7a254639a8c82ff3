//! The endpoint picker: tells a Kubernetes gateway which engine serves each request (docs/picker.md).
//!
//! `service.rs` receives the gateway's messages, `exchange.rs` decides the replies, and `pick.rs` picks the endpoint.
//! This file starts and stops the picker.

mod exchange;
mod inference_pool;
mod pick;
mod scrape;
mod service;
mod status;

#[allow(clippy::all, clippy::semicolon_if_nothing_returned, unreachable_pub)]
mod wire {
    tonic::include_proto!("envoy.service.ext_proc.v3");
}

use anyhow::Context;
use axum::Extension;
use axum::http::header::CONTENT_TYPE;
use axum::response::Html;
use axum::routing::get;
use kvindex_client::Client;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Identity, Server, ServerTlsConfig};
use tonic_health::ServingStatus;

use crate::request::MAX_BODY;
use crate::route::Scheduler;
pub use scrape::SCRAPE_INTERVAL;
use status::PickerStatus;
use wire::external_processor_server::{ExternalProcessorServer, SERVICE_NAME};

/// Names under which the gRPC health service reports readiness. `liveness` is always `SERVING`.
const READINESS: [&str; 3] = ["", "readiness", SERVICE_NAME];

/// Options of a picker.
#[derive(Debug, Clone)]
pub struct PickerOptions {
    /// The `InferencePool`, as `NAME` or `NAMESPACE/NAME`. `None`: all workers of the index that have an address.
    pub pool: Option<String>,
    /// Certificate and key for the gateway's connections; `None` for plain text.
    pub tls: Option<Identity>,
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
}

#[derive(Debug)]
struct Picker {
    options: PickerOptions,
    scheduler: Scheduler,
    status: PickerStatus,
    /// Each stream holds a receiver.
    open_streams: Mutex<watch::Sender<()>>,
    /// Bytes of the request bodies in memory.
    held_bytes: AtomicUsize,
}

/// Creates a certificate for gateways that use TLS without checking the picker's identity.
///
/// # Errors
/// If no key can be generated.
pub fn self_signed() -> anyhow::Result<Identity> {
    let made = rcgen::generate_simple_self_signed(["kvindex-picker".to_owned()])?;
    Ok(Identity::from_pem(made.cert.pem(), made.signing_key.serialize_pem()))
}

/// Serves gateways on `listener`, and health, metrics and the status page on `admin`. After `shutdown` has resolved, it
/// returns when the last response has ended.
///
/// # Errors
/// If the certificate is invalid, or a pool is given and no Kubernetes API server is configured.
pub async fn serve(
    client: Client,
    options: PickerOptions,
    listener: TcpListener,
    admin: TcpListener,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    // A gateway resets a stream whenever a client leaves. By default, 20 such resets at once close the connection.
    let mut server = Server::builder()
        .max_frame_size(1 << 20)
        .initial_connection_window_size(64 << 20)
        .http2_max_pending_accept_reset_streams(Some(65_536));
    if let Some(identity) = options.tls.clone() {
        server = server
            .tls_config(ServerTlsConfig::new().identity(identity))
            .context("invalid certificate or key")?;
    }
    let scheduler = Scheduler::new(client, options.tokenize_timeout);
    let picker = Arc::new(Picker {
        options,
        scheduler,
        status: PickerStatus::new(),
        open_streams: Mutex::default(),
        held_bytes: AtomicUsize::new(0),
    });
    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_service_status("liveness", ServingStatus::Serving).await;
    let set_readiness = async |status| {
        for name in READINESS {
            health.set_service_status(name, status).await;
        }
    };
    set_readiness(ServingStatus::NotServing).await;
    let synced = Arc::new(Notify::new());
    let mut tasks = picker.follow_engines(Arc::clone(&synced)).await?;
    let admin_routes = tonic::service::Routes::new(health_service.clone())
        .into_axum_router()
        .route("/", get(page))
        .route("/metrics", get(metrics))
        .layer(Extension(Arc::clone(&picker)));
    tasks.spawn(async { drop(axum::serve(admin, admin_routes).await) });
    let lifetime = async {
        let become_ready = async {
            synced.notified().await;
            set_readiness(ServingStatus::Serving).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = become_ready => {}
            () = shutdown => {}
        }
        set_readiness(ServingStatus::NotServing).await;
        picker.drain().await;
    };
    let service = ExternalProcessorServer::new(Arc::clone(&picker)).max_decoding_message_size(MAX_BODY);
    let incoming =
        TcpIncoming::from(listener).with_nodelay(Some(true)).with_keepalive(Some(Duration::from_secs(30)));
    Ok(server
        .add_service(service)
        .add_service(health_service)
        .serve_with_incoming_shutdown(incoming, lifetime)
        .await?)
}

impl Picker {
    /// Starts the tasks that keep the fleet current. Notifies `synced` once the engines are known.
    async fn follow_engines(&self, synced: Arc<Notify>) -> anyhow::Result<JoinSet<()>> {
        let (mut tasks, fleet) = (JoinSet::new(), Arc::clone(&self.scheduler.fleet));
        if let Some(pool) = self.options.pool.clone() {
            let kube = kube::Client::try_default()
                .await
                .context("no Kubernetes API server is configured; set KUBECONFIG")?;
            fleet.set_pods(Vec::new());
            let update = move |pods| {
                fleet.set_pods(pods);
                synced.notify_one();
            };
            tasks.spawn(async move { inference_pool::watch(kube, &pool, update).await });
        } else {
            tasks.spawn(async move {
                while fleet.refresh().await.is_err() {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                synced.notify_one();
            });
        }
        tasks.spawn(Arc::clone(&self.scheduler.fleet).refresh_loop());
        tasks.spawn(scrape::scrape_loop(Arc::clone(&self.scheduler.fleet)));
        Ok(tasks)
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

async fn page(Extension(picker): Extension<Arc<Picker>>) -> Html<String> {
    Html(picker.status.page(picker.scheduler.fleet.all()))
}

async fn metrics(Extension(picker): Extension<Arc<Picker>>) -> impl axum::response::IntoResponse {
    let open_streams = picker.open_streams.lock().receiver_count();
    let text = picker.status.metrics(&picker.scheduler.fleet.all(), open_streams);
    ([(CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], text)
}
