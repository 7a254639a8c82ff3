//! The script of the engines in these tests: they do what a request tells them.

use bytes::Bytes;
use futures_util::stream;
use kvindex_testkit::engine::{
    Body, IntoResponse, Json, Request, Response, ScriptedEngine, StatusCode,
};
use serde_json::json;
use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use tokio::sync::Mutex;

use super::rig::{ENGINE, PATH, WRONG_KEY};

const PROMPT_PATHS: [&str; 4] = [PATH, "/v1/responses", "/v1/messages", "/v1/embeddings"];

/// An engine with a token for each byte, which renders only texts. Its tokenizer hangs on prompts
/// that start with `slow`. The request's field `answer` may be `never`, `endless` or `invalid`.
pub(super) struct Worker {
    /// The engine's address, which is also its worker id.
    pub(super) address: String,
    pub(super) engine: ScriptedEngine,
    /// The tokenizer waits while a test holds this lock.
    pub(super) tokenizer: Arc<Mutex<()>>,
}

impl Worker {
    pub(super) fn start() -> Self {
        let engine = ScriptedEngine::without_routes();
        let address = engine.address().to_string();
        let tokenizer = Arc::<Mutex<()>>::default();
        let lock = Arc::clone(&tokenizer);
        engine.answer_with("/tokenize", move |request| {
            tokenize(Arc::clone(&lock), request)
        });
        engine.answer(&format!("/v1/responses/{}", response_id(&address)), "{}");
        let worker = Self {
            address,
            engine,
            tokenizer,
        };
        worker.set_metrics("");
        worker.serve_prompts();
        worker
    }

    pub(super) fn set_metrics(&self, page: &'static str) {
        self.engine.answer("/metrics", page);
    }

    pub(super) fn serve_prompts(&self) {
        for path in PROMPT_PATHS {
            let address = self.address.clone();
            self.engine
                .answer_with(path, move |request| complete(address.clone(), request));
        }
    }

    pub(super) fn fail_prompts(&self, status: u16, body: &'static str) {
        let status = StatusCode::from_u16(status).unwrap();
        for path in PROMPT_PATHS {
            self.engine
                .answer(path, (status, [(ENGINE, self.address.clone())], body));
        }
    }

    /// Returns the prompts that have arrived, including probes, oldest first.
    pub(super) fn prompts(&self) -> Vec<Request> {
        let mut requests = self.engine.requests();
        requests.retain(|request| PROMPT_PATHS.contains(&request.path()));
        requests
    }
}

/// Returns the id of all responses of an engine.
fn response_id(address: &str) -> String {
    address.replace("127.0.0.1:", "resp_")
}

async fn tokenize(lock: Arc<Mutex<()>>, request: Request) -> Response {
    drop(lock.lock().await);
    let body = request.json();
    let text = body["prompt"].as_str().unwrap_or_default();
    if text.starts_with("slow") {
        pending::<()>().await;
    }
    Json(json!({"tokens": text.as_bytes()})).into_response()
}

async fn complete(address: String, request: Request) -> Response {
    let endless = stream::repeat(Ok::<_, Infallible>(Bytes::from(vec![b'.'; 16 << 10])));
    let response = match request.json()["answer"].as_str() {
        _ if request.header("authorization") == WRONG_KEY => {
            StatusCode::UNAUTHORIZED.into_response()
        }
        Some("invalid") => StatusCode::BAD_REQUEST.into_response(),
        Some("never") => pending().await,
        Some("endless") => Body::from_stream(endless).into_response(),
        _ => Json(json!({"id": response_id(&address), "choices": []})).into_response(),
    };
    ([(ENGINE, address)], response).into_response()
}
