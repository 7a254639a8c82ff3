//! The allowlist of engine routes that router and picker forward.
//!
//! An engine serves inference and administration on one port, and each release adds routes of both
//! kinds. So this module lists the inference routes, and all others are refused. It also leaves out
//! `/invocations` and `/vertex_generate`, which wrap other routes: vLLM checks no key for the
//! first, and the second nests fields that clients must not set.
//!
//! A list of denied routes would be incomplete after an engine's upgrade. The price of the
//! allowlist is that a new inference route gets 404 until it is listed here.
//!
//! The keys of a client's `kv_transfer_params` have an allowlist for the same reason, in
//! `kvindex-engines`. Other keys are removed instead of refused, because a client that sends back
//! an engine's `kv_transfer_params` can still be served.

use axum::http::{HeaderMap, Uri, header};
use kvindex_engines::Api;
use strum::VariantArray;

use crate::form::RequestForm;
use crate::refusal::{Refusal, RefusalReason};

/// The path at which a stored response is read and deleted.
pub(crate) const STORED_RESPONSE: &str = "/v1/responses/{id}";

/// The path at which vLLM reports its version. Any engine may answer.
pub(crate) const VERSION: &str = "/version";

/// Routes of vLLM and SGLang with a JSON body, besides those of [`Api`]. Their input is not matched
/// against the index.
const JSON_PATHS: [&str; 30] = [
    "/v1/responses/{id}/cancel",
    // Embeddings, classification and scoring.
    "/v1/embeddings",
    "/v2/embed",
    "/encode",
    "/pooling",
    "/classify",
    "/v1/classify",
    "/score",
    "/v1/score",
    "/generative_scoring",
    "/rerank",
    "/v1/rerank",
    "/v2/rerank",
    "/v1/decisions",
    "/v1/systemone",
    // Other APIs that generate text.
    "/v1/chat/completions/batch",
    "/cohere/v2/chat",
    "/api/chat",
    "/api/generate",
    // The tokenizer.
    "/tokenize",
    "/v1/tokenize",
    "/detokenize",
    "/v1/detokenize",
    "/v1/messages/count_tokens",
    "/v1/chat/completions/render",
    "/v1/completions/render",
    "/v1/messages/render",
    "/v1/responses/render",
    "/v1/chat/completions/derender",
    "/v1/completions/derender",
];

/// Routes whose body is a form.
const FORM_PATHS: [&str; 2] = ["/v1/audio/transcriptions", "/v1/audio/translations"];

/// Routes that only a picker forwards: the router answers the first three itself, and does not
/// support WebSockets.
const PICKER_PATHS: [&str; 4] = ["/health", "/ping", "/v1/models", "/v1/realtime"];

/// Routes for which vLLM checks no API key, although it does for their equivalents under `/v1`.
const PATHS_WITH_TWIN: [&str; 2] = ["/score", "/rerank"];

/// Routes for which vLLM checks no API key, and that have no protected equivalent under `/v1`.
const UNPROTECTED_PATHS: [&str; 5] = [
    "/pooling",
    "/classify",
    "/generative_scoring",
    "/tokenize",
    "/detokenize",
];

/// Returns the path and query to send to the engine, rewritten to the protected `/v1` equivalent if
/// the route has one.
pub(crate) fn at_engine(uri: &Uri) -> String {
    let target = uri.path_and_query().map_or("/", |target| target.as_str());
    if PATHS_WITH_TWIN.contains(&uri.path()) {
        format!("/v1{target}")
    } else {
        target.to_owned()
    }
}

/// Returns true if an engine that needs a key may serve the path without one.
pub(crate) fn is_unprotected(path: &str) -> bool {
    UNPROTECTED_PATHS.contains(&path)
}

/// Returns the refusal for a request to an unprotected route with an API key that no engine has
/// accepted.
pub(crate) fn key_not_accepted() -> Refusal {
    let message = "this route needs an API key that the engines accept; \
        check the key with GET /v1/models, or send a prompt with it first";
    Refusal::new(RefusalReason::UnverifiedKey, message)
}

/// Returns the paths at which the router forwards POST requests.
pub(crate) fn posted() -> impl Iterator<Item = &'static str> {
    let with_prompt = Api::VARIANTS.iter().map(|api| api.path());
    with_prompt.chain(JSON_PATHS).chain(FORM_PATHS)
}

/// How the message for an unknown route begins. The command line recognizes a router by it.
pub const UNKNOWN_ROUTE: &str = "the router forwards only";

/// Returns the refusal for a route that is not on the allowlist.
pub(crate) fn not_forwarded() -> Refusal {
    let message = format!(
        "{UNKNOWN_ROUTE} inference routes, such as POST /v1/chat/completions; \
         check the method and the path, and call administrative routes at the engine"
    );
    Refusal::new(RefusalReason::OtherRoute, message)
}

/// Refuses a path that could lead to another route. For example, a proxy in front of an engine may
/// resolve `..%2f..%2fsleep`, given as a path's `{id}`, to `/sleep`.
pub(crate) fn check_plain(path: &str) -> Result<(), Refusal> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/_-.:".contains(&byte);
    let has_dot_segment = path.split('/').any(|segment| matches!(segment, "." | ".."));
    if path.bytes().all(is_plain) && !has_dot_segment {
        Ok(())
    } else {
        Err(not_forwarded())
    }
}

/// Refuses a picker's request unless its path ends with a listed route. Only the end is compared,
/// because a gateway may remove a prefix after the pick.
pub(crate) fn check_for_picker(path_and_query: &str) -> Result<(), Refusal> {
    let path = path_and_query.split('?').next().unwrap_or_default();
    check_plain(path)?;
    let mut routes = posted()
        .chain([STORED_RESPONSE, VERSION])
        .chain(PICKER_PATHS);
    // The name of a model may have slashes.
    let names_model = path.contains("/v1/models/");
    if names_model || routes.any(|route| ends_with_route(path, route)) {
        Ok(())
    } else {
        Err(not_forwarded())
    }
}

fn ends_with_route(path: &str, route: &str) -> bool {
    let mut segments = path.trim_end_matches('/').rsplit('/');
    let mut expected = route.trim_start_matches('/').rsplit('/');
    expected.all(|expected| {
        let segment = segments.next();
        segment.is_some_and(|segment| segment == expected || expected == "{id}")
    })
}

/// Removes `content-type`, except for a form sent to a form route. Without the header, both the
/// pipeline and the engine parse the body as JSON, so no content type can smuggle in reserved
/// fields.
pub(crate) fn settle_content_type(path: &str, headers: &mut HeaderMap) {
    let Some(content_type) = headers.remove(header::CONTENT_TYPE) else {
        return;
    };
    let is_form = content_type
        .to_str()
        .is_ok_and(RequestForm::is_content_type);
    if is_form && FORM_PATHS.contains(&path) {
        headers.insert(header::CONTENT_TYPE, content_type);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn picker_lets_the_routers_routes_pass_behind_any_prefix_and_no_others() {
        for route in posted().chain([STORED_RESPONSE, VERSION]) {
            let path = route.replace("{id}", "resp_1");
            for target in [format!("{path}?a=%20"), format!("/team/model{path}")] {
                assert_eq!(check_for_picker(&target), Ok(()), "{target}");
            }
        }
        for route in ["sleep", "invocations", "v1/load_lora_adapter", ""] {
            for target in [
                format!("/{route}"),
                format!("/{route}?/v1/completions"),
                format!("/{route}#/v1/completions"),
                format!("/v1/responses/../../{route}"),
                format!("/v1/responses/..%2f..%2f{route}"),
            ] {
                assert!(check_for_picker(&target).is_err(), "{target}");
            }
        }
    }

    #[test]
    fn ids_may_have_dots_and_colons_but_lead_to_no_other_route() {
        let passes = |id: &str| check_plain(&format!("/v1/responses/{id}/cancel")).is_ok();
        for id in ["resp_1-a", "resp_1.2", "team:resp", "a..b"] {
            assert!(passes(id), "{id}");
        }
        for id in [".", "..", "a/../b", "%2e%2e", "..%2fsleep", "..;"] {
            assert!(!passes(id), "{id}");
        }
    }
}
