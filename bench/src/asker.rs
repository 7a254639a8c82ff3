//! A minimal gRPC client for load tests. It sends the same encoded message each time and reads only the status of each
//! answer, so that the server is the bottleneck.

use std::time::Duration;

use anyhow::Context;
use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use prost::Message;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::codegen::http::uri::Authority;
use tonic::codegen::http::{HeaderMap, Method, Request, Version};

/// RESOURCE_EXHAUSTED, as gRPC writes it.
const EXHAUSTED: &str = "8";

/// Outcome of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Answered,
    Refused,
    /// Failed in another way, or came too late.
    Lost,
}

/// Sends one query repeatedly.
#[derive(Clone)]
pub(crate) struct QueryClient {
    sender: SendRequest<Bytes>,
    head: Request<()>,
    question: Bytes,
}

/// Returns a message with its gRPC header.
pub(crate) fn framed(message: &impl Message) -> Bytes {
    let mut bytes = BytesMut::with_capacity(message.encoded_len() + 5);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(message.encoded_len()).unwrap_or(u32::MAX));
    bytes.put_slice(&message.encode_to_vec());
    bytes.freeze()
}

impl QueryClient {
    /// Connects. Each call tells the node that it waits for `timeout`.
    pub(crate) async fn connect(
        authority: &Authority,
        question: Bytes,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        let socket = TcpStream::connect(authority.as_str()).await?;
        socket.set_nodelay(true)?;
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(1 << 20)
            .initial_connection_window_size(1 << 24)
            .handshake(socket)
            .await?;
        tokio::spawn(connection);
        let uri = format!("http://{authority}/kvindex.v1.QueryService/Match");
        let head = Request::builder()
            .method(Method::POST)
            .version(Version::HTTP_2)
            .uri(uri)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("grpc-timeout", format!("{}m", timeout.as_millis()))
            .body(())?;
        Ok(Self {
            sender,
            head,
            question,
        })
    }

    pub(crate) async fn query(&mut self, max_wait: Duration) -> Outcome {
        match timeout(max_wait, self.call()).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) | Err(_) => Outcome::Lost,
        }
    }

    async fn call(&mut self) -> anyhow::Result<Outcome> {
        let mut sender = self.sender.clone().ready().await?;
        let (answer, mut body) = sender.send_request(self.head.clone(), false)?;
        // Ignore errors: a node that refuses the call may answer without reading the body.
        let _ = body.send_data(self.question.clone(), true);
        let answer = answer.await?;
        if let Some(outcome) = outcome(answer.headers()) {
            return Ok(outcome);
        }
        let mut answer = answer.into_body();
        while let Some(data) = answer.data().await {
            answer.flow_control().release_capacity(data?.len())?;
        }
        let trailers = answer.trailers().await?.context("no status")?;
        outcome(&trailers).context("no status")
    }
}

/// Returns the outcome that the status in these headers stands for.
fn outcome(headers: &HeaderMap) -> Option<Outcome> {
    match headers.get("grpc-status")?.to_str().ok()? {
        "0" => Some(Outcome::Answered),
        EXHAUSTED => Some(Outcome::Refused),
        _ => Some(Outcome::Lost),
    }
}
