//! Finds the engine that has a stored response of the Responses API. Only that engine knows the
//! response's id.
//!
//! A replica remembers the responses that have passed through it. For other ids it asks the
//! engines.

use axum::http::StatusCode;
use futures_util::{StreamExt, stream};
use kvindex_engines::{EngineCall, RequestBody};
use quick_cache::sync::Cache;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::affinity::Destination;
use crate::fleet::{Condition, Engine, Fleet};
use crate::pipeline::request::ClientRequest;

/// Number of remembered responses. They take about 50 MiB.
const REMEMBERED: usize = 1 << 18;
/// Maximum length of an id. Those of vLLM and SGLang have about 40 bytes.
const MAX_ID_BYTES: usize = 128;
/// Maximum number of concurrent calls per search for an id, and of concurrent searches.
const CALLS_PER_SEARCH: usize = 32;
const MAX_SEARCHES: usize = 16;
/// Time limit of one call, and of a search.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct StoredResponses {
    owners: Cache<String, Destination>,
    searches: Semaphore,
}

impl Default for StoredResponses {
    fn default() -> Self {
        Self {
            owners: Cache::new(REMEMBERED),
            searches: Semaphore::new(MAX_SEARCHES),
        }
    }
}

/// Returns the id in `previous_response_id`, or in a path such as `/v1/responses/ID/cancel`.
pub(crate) fn named_response(path: Option<&str>, body: Option<&RequestBody>) -> Option<String> {
    let in_path = path.and_then(|path| {
        path.split('?')
            .next()?
            .split_once("/responses/")?
            .1
            .split('/')
            .next()
    });
    let in_body = || {
        std::str::from_utf8(body?.raw("previous_response_id")?)
            .ok()
            .map(|json| json.trim_matches('"'))
    };
    in_body()
        .or(in_path)
        .filter(|id| is_valid(id))
        .map(str::to_owned)
}

/// Returns true for an id that is safe in a path.
fn is_valid(id: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    (1..=MAX_ID_BYTES).contains(&id.len()) && id.bytes().all(is_plain)
}

impl StoredResponses {
    pub(crate) fn record(&self, id: &str, owner: Destination) {
        if is_valid(id) {
            self.owners.insert(id.into(), owner);
        }
    }

    /// Returns the engine that stores a response. Calls to the engines carry the request's
    /// credential.
    pub(crate) async fn find(
        &self,
        id: &str,
        request: &ClientRequest,
        fleet: &Fleet,
    ) -> Option<Destination> {
        if let Some(owner) = self.owners.get(id) {
            return Some(owner);
        }
        let selection = fleet.snapshot().select(request.model.as_deref()).ok()?;
        let mut engines: Vec<_> = selection
            .engines
            .iter()
            .map(|numbered| Arc::clone(&numbered.engine))
            .collect();
        engines.retain(|engine| {
            engine.role.responds() && engine.state.condition() != Condition::Unreachable
        });
        let ask = async |engine: Arc<Engine>| {
            let call = EngineCall::get(format!("/v1/responses/{id}"))
                .with_headers(request.credentials.clone());
            let response = timeout(CALL_TIMEOUT, fleet.http.send(&engine.address, call)).await;
            (
                engine,
                response
                    .ok()
                    .and_then(Result::ok)
                    .map(|response| response.status()),
            )
        };
        let calls: Vec<_> = engines.into_iter().map(ask).collect();
        let search = async {
            let _permit = self.searches.acquire().await;
            let mut answers = stream::iter(calls).buffer_unordered(CALLS_PER_SEARCH);
            loop {
                match answers.next().await? {
                    (engine, Some(StatusCode::OK)) => return Some(engine),
                    // End the search, so that a client without a valid credential cannot cause a
                    // call to every engine.
                    (_, Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)) => return None,
                    _ => {}
                }
            }
        };
        let owner = (
            timeout(SEARCH_TIMEOUT, search)
                .await
                .ok()??
                .address
                .authority
                .clone(),
            None,
        );
        self.record(id, owner.clone());
        Some(owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_is_found_in_the_path_or_the_body_and_cannot_change_a_path() {
        let named = |path, body: &'static str| {
            named_response(Some(path), Some(&RequestBody::parse(&body.into()).unwrap()))
        };
        assert_eq!(
            named("/a/v1/responses/resp_1/cancel", "{}").as_deref(),
            Some("resp_1")
        );
        assert_eq!(
            named("/v1/responses/resp_1?stream=true", "{}").as_deref(),
            Some("resp_1")
        );
        assert_eq!(
            named("/v1/responses", r#"{"previous_response_id": "resp_2"}"#).as_deref(),
            Some("resp_2")
        );
        assert_eq!(
            named(
                "/v1/responses",
                r#"{"previous_response_id": "../../sleep"}"#
            ),
            None
        );
        assert_eq!(
            named("/v1/responses/%2e%2e", r#"{"previous_response_id": null}"#),
            None
        );
    }
}
