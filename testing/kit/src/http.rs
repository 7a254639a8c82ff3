//! HTTP requests of tests. An error status is a response like any other.
//!
//! ```ignore
//! let response = Request::post(url).bearer("secret").json(&json!({"seq": 0})).send().await;
//! assert_eq!(response.status, 200, "{}", response.text());
//! ```

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::HeaderMap;
use kvindex_net::{HttpClient, HttpError, ReceivedBody, read_body};
use serde_json::Value;

use crate::wait;

/// A request. Each one gets a new connection, and panics if it takes longer than [`wait::TIMEOUT`].
#[derive(Debug)]
#[must_use]
pub struct Request {
    head: hyper::http::request::Builder,
    body: Bytes,
}

impl Request {
    /// Creates a request without headers and body.
    pub fn new(method: &str, url: impl AsRef<str>) -> Self {
        Self {
            head: hyper::Request::builder().method(method).uri(url.as_ref()),
            body: Bytes::new(),
        }
    }

    /// Creates a GET request.
    pub fn get(url: impl AsRef<str>) -> Self {
        Self::new("GET", url)
    }

    /// Creates a POST request.
    pub fn post(url: impl AsRef<str>) -> Self {
        Self::new("POST", url)
    }

    /// Adds a header.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.head = self.head.header(name, value);
        self
    }

    /// Adds a bearer token, unless it is empty.
    pub fn bearer(self, token: &str) -> Self {
        if token.is_empty() {
            return self;
        }
        self.header("authorization", &format!("Bearer {token}"))
    }

    /// Sets the body, but no content type.
    pub fn body(mut self, body: impl Into<Vec<u8>>) -> Self {
        let bytes: Vec<u8> = body.into();
        self.body = bytes.into();
        self
    }

    /// Sets a JSON body and its content type.
    pub fn json(self, body: &Value) -> Self {
        self.header("content-type", "application/json")
            .body(body.to_string())
    }

    /// Sends the request and reads the whole response.
    ///
    /// # Panics
    /// Panics if there is no complete response.
    pub async fn send(self) -> Response {
        self.try_send().await.unwrap()
    }

    /// Like [`Self::send`], for a server that may be unreachable.
    ///
    /// # Errors
    /// Returns an error if there is no complete response.
    pub async fn try_send(self) -> Result<Response, HttpError> {
        let body = read_body(self.open().await?, usize::MAX);
        let (head, body) = wait::within_timeout("the response ends", body)
            .await?
            .into_parts();
        Ok(Response {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
        })
    }

    /// Sends the request and returns when the headers have arrived, for a response that is a
    /// stream.
    ///
    /// # Errors
    /// Returns an error if no response begins.
    pub async fn open(self) -> Result<hyper::Response<ReceivedBody>, HttpError> {
        let request = self.head.body(self.body).unwrap();
        let what = format!("{} {} is answered", request.method(), request.uri());
        let client = HttpClient::default();
        wait::within_timeout(what, client.send(request)).await
    }

    /// Like [`Self::send`], for a test without a runtime.
    pub fn send_blocking(self) -> Response {
        self.try_send_blocking().unwrap()
    }

    /// Like [`Self::try_send`], for a test without a runtime.
    ///
    /// # Errors
    /// Returns an error if there is no complete response.
    pub fn try_send_blocking(self) -> Result<Response, HttpError> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(self.try_send())
    }
}

/// The lines of a response that is a stream, such as server-sent events.
#[derive(Debug)]
pub struct Lines {
    body: ReceivedBody,
    /// Bytes that were received but not returned yet.
    buffer: Vec<u8>,
}

impl Lines {
    /// Wraps a response of [`Request::open`].
    pub fn from_response(response: hyper::Response<ReceivedBody>) -> Self {
        Self {
            body: response.into_body(),
            buffer: Vec::new(),
        }
    }

    /// Returns the next line without its line break. Panics if the stream ends first.
    pub async fn read(&mut self) -> String {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let mut line: Vec<u8> = self.buffer.drain(..=end).collect();
                line.pop();
                return String::from_utf8(line).unwrap();
            }
            let frame = wait::within_timeout("a line arrives", self.body.frame()).await;
            if let Ok(data) = frame.expect("the stream continues").unwrap().into_data() {
                self.buffer.extend_from_slice(&data);
            }
        }
    }
}

/// A complete response.
#[derive(Debug, Clone)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// All headers.
    pub headers: HeaderMap,
    /// The whole body.
    pub body: Bytes,
}

impl Response {
    /// Returns the first value of a header, or an empty string if the header is missing.
    pub fn header(&self, name: &str) -> &str {
        self.optional_header(name).unwrap_or_default()
    }

    /// Returns the first value of a header, for a test that distinguishes a missing header from an
    /// empty one.
    pub fn optional_header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    /// Returns the body as text. Panics if it is not UTF-8.
    #[track_caller]
    pub fn text(&self) -> String {
        String::from_utf8(self.body.to_vec()).unwrap()
    }

    /// Returns the body as JSON. Panics if it is not JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        match serde_json::from_slice(&self.body) {
            Ok(value) => value,
            Err(error) => panic!("not JSON ({error}): {self:?}"),
        }
    }
}
