//! Keeps a client's stream alive while its request can still move to another engine.
//!
//! The router buffers the start of a stream until its first output. If there is none within
//! [`MAX_SILENCE`] of the request's arrival, the router forwards the headers of the engine that
//! accepted the request. After that, it sends an SSE comment whenever an engine sends anything but
//! output. Neither the headers nor the comments commit the request to that engine. The router
//! generates them itself while a separate prefill engine computes the prompt, and while a request
//! waits behind a higher priority or for KV cache capacity (admission).
//!
//! [`MAX_SILENCE`]: crate::pipeline::MAX_SILENCE

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::events::is_event_stream;
use super::relay::break_off;
use crate::response::ErrorForm;

/// An empty SSE comment.
const COMMENT: &str = ":\n\n";
/// Time between the router's own comments, as the standard for server-sent events suggests.
const COMMENT_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum size of an error body that is converted to an event. Engine errors are a few hundred
/// bytes.
const MAX_ERROR_BYTES: usize = 64 << 10;

/// Records the headers and keep-alive data that a request's engines send before their first output.
#[derive(Debug, Default)]
pub(super) struct KeepAlive(watch::Sender<Option<AcceptedStream>>);

/// A stream that has a 2xx status, and no output yet.
#[derive(Debug)]
struct AcceptedStream {
    headers: HeaderMap,
    /// Deadline for sending `headers` to the client.
    due: Instant,
    /// Whether the engine sent comments or opening events. Until it has, the router sends no
    /// comments, because the body may be compressed, or not an SSE stream.
    has_filler: bool,
}

/// Starts the client's response before the first output, from the activity that `KeepAlive`
/// records.
#[derive(Debug)]
pub(super) struct EarlyResponse {
    accepted: watch::Receiver<Option<AcceptedStream>>,
    error_form: ErrorForm,
}

impl KeepAlive {
    pub(super) fn early_response(&self, error_form: ErrorForm) -> EarlyResponse {
        EarlyResponse {
            accepted: self.0.subscribe(),
            error_form,
        }
    }

    /// Records that an engine has begun a stream with these headers.
    pub(super) fn record_headers(&self, headers: HeaderMap, due: Instant) {
        self.0.send_replace(Some(AcceptedStream {
            headers,
            due,
            has_filler: false,
        }));
    }

    /// Records that the engine has sent something other than output.
    pub(super) fn record_filler(&self) {
        self.0.send_modify(|accepted| {
            if let Some(accepted) = accepted {
                accepted.has_filler = true;
            }
        });
    }

    /// Runs `call`, which produces neither headers nor comments, and keeps the stream alive
    /// meanwhile.
    pub(super) async fn during<T>(
        &self,
        call: impl Future<Output = T>,
        headers: HeaderMap,
        due: Instant,
    ) -> T {
        self.record_headers(headers, due);
        let mut call = pin!(call);
        loop {
            tokio::select! {
                result = &mut call => return result,
                () = sleep(COMMENT_INTERVAL) => self.record_filler(),
            }
        }
    }

    /// Discards a failed engine's headers, so that the client can still receive the next engine's
    /// status.
    pub(super) fn record_failure(&self) {
        self.0.send_replace(None);
    }
}

impl EarlyResponse {
    /// Returns `answer` if it is ready before the headers are due. Otherwise starts a stream of
    /// comments that continues with the answer's body.
    pub(super) async fn or(
        mut self,
        answer: impl Future<Output = Response> + Send + 'static,
    ) -> Response {
        let mut answer = Box::pin(answer);
        let headers = tokio::select! {
            biased;
            response = &mut answer => return response,
            Some(headers) = self.headers_when_due() => headers,
        };
        self.accepted.mark_changed();
        let error_form = is_event_stream(&headers).then_some(self.error_form);
        let parts = stream::unfold(Some((self, answer)), move |waiting| async move {
            let (mut early, mut answer) = waiting?;
            tokio::select! {
                biased;
                response = &mut answer => Some((continuation(response, error_form).await, None)),
                Some(()) = early.next_filler() => Some((Body::from(COMMENT), Some((early, answer)))),
            }
        });
        let mut response = Response::new(Body::from_stream(parts.flat_map(Body::into_data_stream)));
        *response.headers_mut() = headers;
        response
    }

    /// Waits until an accepted stream's headers are due, and returns them; `None` if the request
    /// has ended.
    async fn headers_when_due(&mut self) -> Option<HeaderMap> {
        loop {
            let due = self
                .accepted
                .wait_for(Option::is_some)
                .await
                .ok()?
                .as_ref()?
                .due;
            sleep_until(due).await;
            if let Some(accepted) = self.accepted.borrow().as_ref() {
                return Some(accepted.headers.clone());
            }
        }
    }

    /// Waits until the next keep-alive comment should be sent. Returns `None` if the request has
    /// ended.
    async fn next_filler(&mut self) -> Option<()> {
        loop {
            self.accepted.changed().await.ok()?;
            let accepted = self.accepted.borrow_and_update();
            if accepted.as_ref().is_some_and(|stream| stream.has_filler) {
                return Some(());
            }
        }
    }
}

/// Returns the headers of a stream that the router begins by itself.
pub(super) fn event_stream_headers() -> HeaderMap {
    let content_type = HeaderValue::from_static("text/event-stream");
    HeaderMap::from_iter([(header::CONTENT_TYPE, content_type)])
}

/// Returns the body that continues a stream whose headers are already sent. An error response
/// becomes an error event, or aborts the stream if `error_form` is `None`.
async fn continuation(response: Response, error_form: Option<ErrorForm>) -> Body {
    if response.status().is_success() {
        return response.into_body();
    }
    match error_form {
        Some(form) => Body::from(form.event(&extract_error(response).await, 0)),
        None => Body::from_stream(stream::iter([Err::<Bytes, _>(break_off())])),
    }
}

/// Extracts the object that contains `message` from an error response. All engines except SGLang
/// nest it under `error`.
async fn extract_error(response: Response) -> Value {
    let status = response.status();
    let body = to_bytes(response.into_body(), MAX_ERROR_BYTES).await;
    let body: Value = serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
    for error in [&body["error"], &body] {
        if error["message"].is_string() {
            return error.clone();
        }
    }
    let message = format!("the engine has answered with status {status}");
    json!({"message": message, "code": status.as_u16()})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pipeline::MAX_SILENCE;
    use axum::http::StatusCode;
    use axum::response::IntoResponse;

    /// One second of a simulated request.
    #[derive(Debug, Clone, Copy)]
    enum Step {
        Nothing,
        Headers,
        Filler,
        Failure,
        /// The prefill engine of a pair takes this many seconds more.
        Prefill(u64),
    }

    /// The response as the client observed it.
    #[derive(Debug)]
    struct Seen {
        status: StatusCode,
        body: String,
        longest_silence: Duration,
    }

    async fn play(steps: Vec<Step>, status: StatusCode, body: &'static str) -> Seen {
        let mut last_sign = Instant::now();
        let due = last_sign + MAX_SILENCE;
        let keep_alive = KeepAlive::default();
        let early = keep_alive.early_response(ErrorForm::Chat);
        let answer = async move {
            for step in steps {
                sleep(Duration::from_secs(1)).await;
                match step {
                    Step::Nothing => {}
                    Step::Headers => keep_alive.record_headers(event_stream_headers(), due),
                    Step::Filler => keep_alive.record_filler(),
                    Step::Failure => keep_alive.record_failure(),
                    Step::Prefill(seconds) => {
                        let prefill = sleep(Duration::from_secs(seconds));
                        keep_alive
                            .during(prefill, event_stream_headers(), due)
                            .await;
                    }
                }
            }
            (status, body).into_response()
        };
        let response = early.or(answer).await;
        let mut seen = Seen {
            status: response.status(),
            body: String::new(),
            longest_silence: last_sign.elapsed(),
        };
        last_sign = Instant::now();
        let mut pieces = response.into_body().into_data_stream();
        while let Some(piece) = pieces.next().await {
            seen.body += std::str::from_utf8(&piece.unwrap()).unwrap();
            seen.longest_silence = seen.longest_silence.max(last_sign.elapsed());
            last_sign = Instant::now();
        }
        seen
    }

    fn nothing(seconds: usize) -> Vec<Step> {
        vec![Step::Nothing; seconds]
    }

    #[tokio::test(start_paused = true)]
    async fn time_in_the_queue_and_time_before_the_first_output_share_one_limit() {
        for queued in [0, 10, 25] {
            for pause in [1, 20] {
                let fillers = [nothing(pause), vec![Step::Filler]].concat().repeat(30);
                let steps = [nothing(queued), vec![Step::Headers], fillers].concat();
                let seen = play(steps, StatusCode::OK, "output").await;
                assert!(seen.longest_silence < Duration::from_secs(30), "{seen:?}");
                assert_eq!(seen.body.trim_start_matches(COMMENT), "output");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_of_a_pair_is_kept_alive_during_the_prefill() {
        for queued in [0, 10, 25] {
            for prefill in [1, 6, 40, 300] {
                let steps = [nothing(queued), vec![Step::Prefill(prefill), Step::Headers]];
                let seen = play(steps.concat(), StatusCode::OK, "output").await;
                assert!(seen.longest_silence < Duration::from_secs(30), "{seen:?}");
                assert_eq!(seen.body.trim_start_matches(COMMENT), "output");
            }
        }
        let refused = play(vec![Step::Prefill(20)], StatusCode::BAD_REQUEST, "no").await;
        assert_eq!(refused.status, StatusCode::BAD_REQUEST);
    }

    #[tokio::test(start_paused = true)]
    async fn next_engine_continues_a_stream_that_has_no_output() {
        let retry = vec![Step::Failure, Step::Headers];
        let steps = [vec![Step::Headers], nothing(40), retry].concat();
        assert_eq!(
            play(steps.clone(), StatusCode::OK, "output").await.body,
            "output"
        );
        for error in [
            "{\n\"error\": {\"message\": \"no\"}}",
            r#"{"message": "no"}"#,
        ] {
            let failed = play(steps.clone(), StatusCode::BAD_REQUEST, error).await;
            assert_eq!(failed.body, "data: {\"error\":{\"message\":\"no\"}}\n\n");
        }
    }

    #[tokio::test]
    async fn error_breaks_off_a_body_that_cannot_have_events() {
        let body = continuation(StatusCode::BAD_REQUEST.into_response(), None).await;
        assert!(body.into_data_stream().next().await.unwrap().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn client_gets_the_status_unless_an_engine_has_its_stream_at_the_limit() {
        for start in [vec![], vec![Step::Headers, Step::Filler, Step::Failure]] {
            let seen = play([start, nothing(60)].concat(), StatusCode::BAD_REQUEST, "no").await;
            assert_eq!(
                (seen.status, seen.body.as_str()),
                (StatusCode::BAD_REQUEST, "no")
            );
        }
    }
}
