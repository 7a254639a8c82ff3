//! Plain HTTP/1 calls to pool masters.

use axum::body::{Body, Bytes};
use axum::http::{Request, StatusCode};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use std::error::Error;

/// A client that reuses its connections. It follows no redirects and has no timeout.
#[derive(Debug)]
pub struct HttpClient(Client<HttpConnector, Body>);

impl Default for HttpClient {
    fn default() -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        Self(
            Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .build(connector),
        )
    }
}

impl HttpClient {
    /// Returns the status and a body of up to `max_bytes`, or the root cause of the failure.
    pub async fn send(
        &self,
        request: Request<Body>,
        max_bytes: usize,
    ) -> Result<(StatusCode, Bytes), String> {
        let (head, body) = self
            .0
            .request(request)
            .await
            .map_err(|error| root_cause(&error))?
            .into_parts();
        let body = axum::body::to_bytes(Body::new(body), max_bytes)
            .await
            .map_err(|error| root_cause(&error))?;
        Ok((head.status, body))
    }
}

fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
