//! The router: a proxy that forwards each request to the engines that the pipeline chooses, and
//! retries failures on other engines.

mod cors;
mod events;
mod forward;
mod keep_alive;
mod pairs;
mod readiness;
mod relay;
mod retries;
mod upload;

use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router as Routes};
use futures_util::future::BoxFuture;
use kvindex_client::Client;
use kvindex_engines::EngineCall;
use kvindex_net::{HostPort, LogThrottle, Tasks};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::budget::{Lease, Wait};
use crate::connectors::infernex;
use crate::fleet::{AddressForm, EnginesFile, Fleet};
use crate::headers::HeaderList;
use crate::models::{MODELS_PATH, ModelAnswer, ModelCatalog, ModelQuery};
use crate::paths;
use crate::pipeline::{
    ClientRequest, EligibleEngines, GatewayOptions, HeaderAuthor, PairCaller, Pipeline,
    PreparedPrompt, RequestHead, Route, request_flow,
};
use crate::records::{REQUEST_ID, RequestRecord};
use crate::refusal::{Refusal, RefusalReason};
use crate::response::ErrorForm;
use crate::server::{CONNECTION_BYTES, Server};
use crate::serving::{ServeError, serve_until_failure};
use crate::status::admin_server;
use crate::tls::ServingTls;
pub use cors::{AllowedOrigins, InvalidOrigins};
use forward::{headers_for_engine, insert};
use keep_alive::KeepAlive;
use readiness::Readiness;
use upload::accept_body;

/// Options of the router.
#[derive(Debug, Clone)]
pub struct RouterOptions {
    /// The options shared with the picker.
    pub gateway: GatewayOptions,
    /// TLS of the clients' connections.
    pub tls: ServingTls,
    /// Default proxy for pairs of a prefill and a decode engine, used if discovery found no proxy
    /// for their group. The proxy receives the two engines' addresses in headers. If `None`, the
    /// router calls both engines of such a pair.
    pub proxy: Option<HostPort>,
    /// Maximum time until a response's first token; without streaming that is the whole response.
    /// After it, the request fails without a retry. `None`: no limit while the engine works.
    pub answer_timeout: Option<Duration>,
    /// Whether a gateway in front sets the headers with a request's objective (a named priority)
    /// and fairness id. If not, these headers come from end users, and can only lower a priority.
    pub trusts_gateway_headers: bool,
    /// The web pages that may call the router from a browser.
    pub allowed_origins: AllowedOrigins,
    /// The public host names by which clients may call a loopback listener, in lower case.
    pub allowed_hosts: Vec<String>,
    /// File that keeps the last list of engines, so that the router can restart while no node
    /// answers.
    pub engines_file: Option<PathBuf>,
    /// Time for which a stopping router still accepts requests, while load balancers notice that it
    /// is not ready.
    pub drain_delay: Duration,
}

impl Default for RouterOptions {
    fn default() -> Self {
        Self {
            gateway: GatewayOptions::default(),
            tls: ServingTls::Plaintext,
            proxy: None,
            answer_timeout: None,
            trusts_gateway_headers: false,
            allowed_origins: AllowedOrigins::default(),
            allowed_hosts: Vec::new(),
            engines_file: None,
            drain_delay: Duration::ZERO,
        }
    }
}

/// The router.
#[derive(Debug)]
pub struct Router {
    pub(crate) pipeline: Arc<Pipeline>,
    options: RouterOptions,
    models: Arc<ModelCatalog>,
    missing_links: LogThrottle,
}

/// A client's request, kept for retries.
struct KeptRequest {
    request: ClientRequest,
    matched: PreparedPrompt,
    /// The call to forward, with the client's original body.
    call: EngineCall,
}

/// The connection to the client of a request.
#[derive(Debug, Clone, Copy)]
struct Downstream<'a> {
    lease: &'a Arc<Lease>,
    keep_alive: &'a KeepAlive,
    record: &'a RequestRecord,
    error_form: ErrorForm,
}

impl Router {
    /// Creates a router on the index of `client`.
    #[must_use]
    pub fn new(client: Client, options: RouterOptions) -> Arc<Self> {
        let pipeline = Pipeline::new("router", client, &options.gateway, AddressForm::HostPort);
        pipeline
            .fleet
            .set_default_proxy(options.proxy.as_ref().map(HostPort::to_string));
        Arc::new(Self {
            models: ModelCatalog::new(Arc::clone(&pipeline.fleet)),
            pipeline,
            options,
            missing_links: LogThrottle::default(),
        })
    }

    /// Returns the file descriptors that a router uses when HTTP/1 connections fill its memory
    /// budget: one for each client, and one for its engine.
    #[must_use]
    pub fn descriptors_for(memory_budget_bytes: usize) -> usize {
        2 * (memory_budget_bytes / CONNECTION_BYTES)
    }

    /// Returns the list of engines.
    #[must_use]
    pub fn fleet(&self) -> &Arc<Fleet> {
        &self.pipeline.fleet
    }

    /// Serves clients on `listener`, and probes, metrics and the status page on `admin`. After
    /// `shutdown` has resolved, it is not ready, and returns when the last response has ended.
    ///
    /// # Errors
    /// If the certificate is invalid, or a background task fails.
    pub fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        admin: Option<TcpListener>,
        shutdown: BoxFuture<'_, ()>,
    ) -> BoxFuture<'_, Result<(), ServeError>> {
        Box::pin(self.run(listener, admin, shutdown))
    }

    async fn run(
        self: Arc<Self>,
        listener: TcpListener,
        admin: Option<TcpListener>,
        shutdown: BoxFuture<'_, ()>,
    ) -> Result<(), ServeError> {
        let mut tasks = self.follow_engines().await;
        let tls = self
            .options
            .tls
            .start(&mut tasks, &self.pipeline.status.net)?;
        let readiness = Readiness::new(Arc::clone(self.fleet()));
        let shutdown = async {
            shutdown.await;
            readiness.stop();
            tokio::time::sleep(self.options.drain_delay).await;
        };
        if let Some(admin) = admin {
            let server = admin_server(&self.pipeline, readiness.routes())
                .with_host_check(&admin, &self.options.allowed_hosts);
            tasks.spawn("admin port", server.serve(admin, std::future::pending()));
        }
        let origin_check = Arc::new(cors::OriginCheck::new(self.options.allowed_origins.clone()));
        let routes = paths::posted()
            .fold(Routes::new(), |routes, path| {
                routes.route(path, post(forward_request))
            })
            .route(
                paths::STORED_RESPONSE,
                get(forward_request).delete(forward_request),
            )
            .route(paths::VERSION, get(forward_request))
            .route(MODELS_PATH, get(models))
            .route("/v1/models/{*id}", get(models))
            .merge(readiness.routes())
            .fallback(unknown_route)
            .method_not_allowed_fallback(unknown_route)
            .with_state(Arc::clone(&self));
        let server = Server {
            routes,
            tls,
            budget: Arc::clone(&self.pipeline.budget),
        };
        let mut server = server.with_host_check(&listener, &self.options.allowed_hosts);
        let cors = from_fn_with_state(origin_check, cors::answer);
        server.routes = server.routes.layer(cors);
        serve_until_failure(
            tasks,
            &self.pipeline.client,
            server.serve(listener, shutdown),
        )
        .await
    }

    /// Starts the tasks that keep the fleet current, after reading the saved list of engines.
    async fn follow_engines(&self) -> Tasks {
        let Some(path) = self.options.engines_file.clone() else {
            return self.pipeline.follow_engines(|| {});
        };
        let file = EnginesFile::restore(path, Arc::clone(self.fleet())).await;
        let refreshed = Arc::new(Notify::new());
        let saving = file.save_loop(Arc::clone(&refreshed));
        let mut tasks = self.pipeline.follow_engines(move || refreshed.notify_one());
        tasks.spawn("saved engines", saving);
        tasks
    }

    /// Returns true if the engines need a key, and do not accept the one in `headers`.
    async fn lacks_key(&self, headers: &HeaderMap) -> bool {
        let callers = &self.pipeline.callers;
        let engine_key = &self.options.gateway.probe_key;
        if !callers.are_checked(engine_key) {
            return self.models.refuses_credential(headers).await;
        }
        callers.lacks_accepted_key(headers, engine_key)
            && !self.models.accepts_credential(headers).await
    }

    async fn handle(
        &self,
        request: Request,
        downstream: Downstream<'_>,
    ) -> Result<Response, Refusal> {
        let (parts, body) = request.into_parts();
        paths::check_plain(parts.uri.path())?;
        let mut headers = headers_for_engine(&parts.headers);
        let author = self.header_author();
        let flow = request_flow(&headers, author);
        let body = accept_body(body, flow, downstream.lease).await?;
        // Boxed, because few requests need it.
        if paths::is_unprotected(parts.uri.path()) && Box::pin(self.lacks_key(&headers)).await {
            return Err(paths::key_not_accepted());
        }
        paths::settle_content_type(parts.uri.path(), &mut headers);
        insert(&mut headers, REQUEST_ID, &downstream.record.id());
        let head = RequestHead {
            pair_caller: PairCaller::ProxyOrRouter,
            method: Some(parts.method.as_str()),
            path: Some(parts.uri.path()),
            headers: &headers,
            author,
            body_bytes: body.len(),
            is_upgrade: false,
            record: downstream.record,
        };
        let request = ClientRequest::read(&self.pipeline, head, || body.clone()).await?;
        let matched = self
            .pipeline
            .prepare_prompt(
                &request,
                &EligibleEngines::find(&request, self.fleet(), None)?,
            )
            .await;
        let path = paths::at_engine(&parts.uri);
        headers.extend(downstream.record.trace_headers());
        let call = EngineCall {
            method: parts.method,
            path,
            headers,
            body,
        };
        self.forward_with_retries(
            KeptRequest {
                request,
                matched,
                call,
            },
            downstream,
        )
        .await
    }

    fn header_author(&self) -> HeaderAuthor {
        if self.options.trusts_gateway_headers {
            HeaderAuthor::Gateway
        } else {
            HeaderAuthor::EndUser
        }
    }

    /// Returns the model list, or one model card. While the engines are queried, the memory budget
    /// counts the request as accepted, and so does not evict it.
    async fn list_models(&self, head: &Parts, lease: &Lease) -> Result<ModelAnswer, Refusal> {
        lease.accept(request_flow(&head.headers, self.header_author()), 0)?;
        let query = ModelQuery::from_path(head.uri.path()).unwrap_or(ModelQuery::List);
        let answer = self.models.answer(&query, &head.headers).await;
        // Let the memory budget evict the response if the client does not read it: a model list can
        // be large, and dropping it wastes no inference.
        lease.finish_request();
        answer
    }

    /// Returns the headers that explain the routing decision, if they are enabled.
    fn explanation(
        &self,
        request: &ClientRequest,
        matched: &PreparedPrompt,
        route: &Route,
    ) -> HeaderList {
        if !self.options.gateway.explain_headers {
            return Vec::new();
        }
        let mut headers = route.pick_record(request, matched).headers();
        headers.extend(infernex::headers(&route.plan));
        headers
    }
}

async fn forward_request(
    State(router): State<Arc<Router>>,
    Extension(lease): Extension<Arc<Lease>>,
    request: Request,
) -> Response {
    let record = begin_record(&router, &lease, &request);
    let error_form = ErrorForm::from_path(request.uri().path());
    let keep_alive = KeepAlive::default();
    let early = keep_alive.early_response(error_form);
    let answer_record = record.clone();
    let answer = async move {
        let downstream = Downstream {
            lease: &lease,
            keep_alive: &keep_alive,
            record: &answer_record,
            error_form,
        };
        let response = router.handle(request, downstream).await;
        lease.set_request_bytes(0);
        lease.wait_for(Wait::Engine);
        response
            .inspect_err(|refusal| answer_record.refuse(refusal))
            .into_response()
    };
    identified(early.or(answer).await, &record)
}

/// Begins a request's record for the access log.
fn begin_record(router: &Router, lease: &Arc<Lease>, request: &Request) -> RequestRecord {
    let record = RequestRecord::begin(&router.pipeline.status.ended, lease);
    let id = request.headers().get(REQUEST_ID);
    record.adopt_id(id.and_then(|id| id.to_str().ok()));
    record
}

/// Records the response's status, and adds the request id header.
fn identified(mut response: Response, record: &RequestRecord) -> Response {
    record.set_status(response.status().as_u16());
    insert(response.headers_mut(), REQUEST_ID, &record.id());
    response
}

async fn unknown_route(
    State(router): State<Arc<Router>>,
    Extension(lease): Extension<Arc<Lease>>,
    request: Request,
) -> Response {
    let refusal = if request.headers().contains_key(header::UPGRADE) {
        Refusal::new(
            RefusalReason::Upgrade,
            "the router does not forward WebSockets; use a gateway with the endpoint picker",
        )
    } else {
        paths::not_forwarded()
    };
    let record = begin_record(&router, &lease, &request);
    record.set_refused_route(request.method(), request.uri().path());
    record.refuse(&refusal);
    identified(refusal.into_response(), &record)
}

/// Returns the cards of all models, or the card of one.
async fn models(
    State(router): State<Arc<Router>>,
    Extension(lease): Extension<Arc<Lease>>,
    request: Request,
) -> Response {
    let record = begin_record(&router, &lease, &request);
    let (head, _) = request.into_parts();
    let answer = router.list_models(&head, &lease).await;
    match &answer {
        Ok(answer) => answer.add_to(&record),
        Err(refusal) => record.refuse(refusal),
    }
    identified(answer.into_response(), &record)
}
