//! Identifies the server at `--server` when it does not respond like a node.
//!
//! The ports of routers, engines and nodes are easy to confuse, and the resulting gRPC errors mean
//! nothing to a user. After such an error, a few GET requests identify the server. They carry no
//! token, so they can safely accept any certificate.

use http::{Response, StatusCode};
use kvindex_client::internal::{Scheme, server_url};
use kvindex_gateway::UNKNOWN_ROUTE;
use kvindex_net::{HttpClient, HttpClientOptions, HttpError, Remote, ServerTrust};
use std::time::Duration;
use tonic::Code;

/// Size limit of a response. The largest is a scrape of a router's metrics.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// A route that every node serves. No model is named `-`, so the response is short.
const NODE_PATH: &str = "/v1/workers?model=-";
/// Fields that identify a node's response to [`NODE_PATH`]: a worker list, or an API error.
const NODE_FIELDS: [&str; 2] = [r#""list_version""#, r#""field":"#];

/// How the call to a node failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Symptom {
    /// The connection failed, or the call timed out.
    NoAnswer,
    /// The server speaks gRPC, but does not implement the method.
    UnknownCall,
    /// The answer is not valid gRPC.
    OtherProtocol,
}

impl Symptom {
    /// Classifies a refused call. Returns `None` if only a node would return this error.
    pub(crate) fn from_refusal(code: Code, message: &str) -> Option<Self> {
        // For a non-gRPC response, tonic derives the code from the HTTP status and notes that in
        // the message.
        let is_http = ["protocol error", "HTTP status code"]
            .iter()
            .any(|text| message.contains(text));
        match code {
            _ if is_http => Some(Self::OtherProtocol),
            Code::Internal | Code::Unknown => Some(Self::OtherProtocol),
            Code::Unimplemented => Some(Self::UnknownCall),
            _ => None,
        }
    }
}

/// The kind of server that listens at an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Listener {
    Node,
    /// A node behind a proxy that requires TLS. A node's own TLS port reports that requirement
    /// itself.
    NodeBehindTls,
    /// The TLS port of a node or a router, which was called without TLS.
    RequiresTls,
    Router,
    /// The admin port of a router or of a gateway's endpoint picker, or a node's separate port for
    /// metrics.
    MetricsPort,
    Engine,
    OtherHttp(StatusCode),
    OtherHttps(StatusCode),
    /// A server that answers HTTP/1 with a gRPC error, as a picker does.
    OtherGrpc,
    /// A server that completes a TLS handshake, but does not answer HTTP/1.
    OtherTls,
    /// A server that accepts connections, but speaks neither HTTP/1 nor TLS.
    OtherTcp,
}

/// What the probes have found at the addresses of a failed call.
pub(crate) enum Diagnosis {
    /// No server has answered.
    Silent,
    /// A server has answered that may be a node, so the failed call's own error says the most.
    MayBeNode,
    /// Another kind of server has answered. Contains its description and the remedy.
    WrongServer(String),
}

/// Identifies the servers at the comma-separated `addresses`. `timeout` applies to each probe.
pub(crate) async fn describe(
    addresses: &str,
    scheme: Scheme,
    symptom: Symptom,
    timeout: Duration,
) -> Diagnosis {
    let probe = Probe::new(timeout);
    let mut first_message = None;
    for address in addresses.split(',') {
        let url = server_url(address.trim(), scheme).unwrap_or_default();
        let Some((url_scheme, authority)) = url.split_once("://") else {
            return Diagnosis::Silent;
        };
        let Some(listener) = probe.identify(authority).await else {
            continue;
        };
        // Keep the original error if the listener may be a proxy in front of a node. Such a proxy
        // may forward only gRPC, which would mislead the HTTP probes, and the original error
        // already describes any certificate problem.
        let may_be_proxy = matches!(
            listener,
            Listener::OtherHttp(_)
                | Listener::OtherHttps(_)
                | Listener::OtherGrpc
                | Listener::OtherTls
                | Listener::OtherTcp
                | Listener::NodeBehindTls
        );
        if may_be_proxy && url_scheme == "https" && symptom == Symptom::NoAnswer {
            return Diagnosis::MayBeNode;
        }
        let Some(message) = message(listener, authority, symptom) else {
            return Diagnosis::MayBeNode;
        };
        first_message.get_or_insert(message);
    }
    first_message.map_or(Diagnosis::Silent, Diagnosis::WrongServer)
}

/// Describes the listener and the remedy. Returns `None` for a node that the call should have
/// reached.
fn message(listener: Listener, address: &str, symptom: Symptom) -> Option<String> {
    let found = match listener {
        Listener::Node | Listener::RequiresTls => return None,
        Listener::NodeBehindTls if symptom == Symptom::NoAnswer => {
            return Some(format!(
                "the node at {address} uses TLS\nuse https:// in --server, and give its CA with --ca"
            ));
        }
        Listener::NodeBehindTls => return None,
        Listener::Router => "the port on which a kvindex router serves its clients".to_owned(),
        Listener::MetricsPort => {
            "a port for kvindex's metrics, such as a router's admin port".to_owned()
        }
        Listener::Engine => format!(
            "an inference engine\nto route requests to this engine, run `kvindex router {address}`"
        ),
        Listener::OtherHttp(status) => format!("another HTTP server (status {status})"),
        Listener::OtherHttps(status) => format!("another HTTPS server (status {status})"),
        Listener::OtherGrpc => "another gRPC server, such as a picker".to_owned(),
        Listener::OtherTls | Listener::OtherTcp if symptom == Symptom::UnknownCall => {
            "another gRPC server, such as the port between a cluster's nodes".to_owned()
        }
        Listener::OtherTls => "a TLS server that does not answer HTTP/1".to_owned(),
        Listener::OtherTcp => {
            "a server that does not answer HTTP, such as an engine's port for KV events".to_owned()
        }
    };
    Some(format!(
        "{address} is not a kvindex node, but {found}\n\
         set --server or KVINDEX_SERVER to a node; `kvindex serve` and `kvindex router HOST:PORT`\n\
         start one at 127.0.0.1:9590 by default"
    ))
}

/// Sends the requests that identify a server.
struct Probe {
    client: HttpClient,
    timeout: Duration,
}

impl Probe {
    fn new(timeout: Duration) -> Self {
        let client = HttpClient::new(HttpClientOptions {
            trust: ServerTrust::AnyCertificate,
            ..HttpClientOptions::default()
        });
        Self { client, timeout }
    }

    /// Identifies the server at `authority`. Returns `None` if the connection fails, or if the
    /// server stays silent, as a stalled node does.
    async fn identify(&self, authority: &str) -> Option<Listener> {
        let plain = match self.classify(&format!("http://{authority}")).await {
            Err(HttpError::Unreachable(_) | HttpError::TimedOut(_)) => return None,
            Err(HttpError::Broken(_)) => None,
            // Some TLS servers answer a plain request with this status.
            Ok(listener @ Listener::OtherHttp(StatusCode::BAD_REQUEST)) => Some(listener),
            Ok(Listener::RequiresTls) => {
                // A node may refuse this probe too, for lack of a client certificate.
                let secure = self.classify(&format!("https://{authority}")).await;
                return Some(secure.unwrap_or(Listener::Node));
            }
            Ok(listener) => return Some(listener),
        };
        match self.classify(&format!("https://{authority}")).await {
            Ok(Listener::Node) => Some(Listener::NodeBehindTls),
            Ok(Listener::OtherHttp(status)) => Some(Listener::OtherHttps(status)),
            Ok(listener) => Some(listener),
            Err(_) if plain.is_some() => plain,
            Err(HttpError::Broken(_)) => Some(Listener::OtherTls),
            // A broken connection followed by a refused one may come from a node that is stopping,
            // which closes its connections first and then its port. Leave the server unidentified.
            Err(HttpError::Unreachable(cause)) if cause.contains("refused") => None,
            Err(HttpError::Unreachable(_) | HttpError::TimedOut(_)) => Some(Listener::OtherTcp),
        }
    }

    /// Returns the kind of the HTTP server at `origin`.
    async fn classify(&self, origin: &str) -> Result<Listener, HttpError> {
        let response = self.get(origin, NODE_PATH).await?;
        if response.body().contains(Remote::Client.tls_required()) {
            return Ok(Listener::RequiresTls);
        }
        if NODE_FIELDS
            .iter()
            .any(|text| response.body().contains(text))
        {
            return Ok(Listener::Node);
        }
        if response.body().contains(UNKNOWN_ROUTE) {
            return Ok(Listener::Router);
        }
        let metrics = self.page(origin, "/metrics").await.unwrap_or_default();
        if metrics.contains("# TYPE kvindex_") {
            return Ok(Listener::MetricsPort);
        }
        let models = self.page(origin, "/v1/models").await.unwrap_or_default();
        // Check the metrics too: an engine that requires an API key rejects `/v1/models`, but still
        // serves its metrics.
        let has_engine_metrics = metrics.contains("vllm:") || metrics.contains("sglang:");
        if models.contains(r#""data""#) || has_engine_metrics {
            return Ok(Listener::Engine);
        }
        if response.headers().contains_key("grpc-status") {
            return Ok(Listener::OtherGrpc);
        }
        Ok(Listener::OtherHttp(response.status()))
    }

    /// Returns the body of a successful response.
    async fn page(&self, origin: &str, path: &str) -> Option<String> {
        let response = self.get(origin, path).await.ok()?;
        response.status().is_success().then(|| response.into_body())
    }

    async fn get(&self, origin: &str, path: &str) -> Result<Response<String>, HttpError> {
        let url = format!("{origin}{path}");
        let response = self
            .client
            .get(&url, MAX_RESPONSE_BYTES, self.timeout)
            .await?;
        Ok(response.map(|body| String::from_utf8_lossy(&body).into_owned()))
    }
}
