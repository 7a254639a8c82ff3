//! The OpenAPI document, generated from the HTTP handlers and the protocol messages.

use std::sync::LazyLock;
use utoipa::OpenApi;

use super::http;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "kvindex",
        description = "Index of LLM KV caches: which workers have how much of a prompt cached."
    ),
    paths(
        http::find,
        http::find_batch,
        http::explain,
        http::list_workers,
        http::hot_prefixes,
        http::hits,
        http::report_route,
        http::schedule,
        http::report_progress,
        http::schedule_status,
        http::register,
        http::unregister,
        http::clear,
        http::drain,
        http::tokenize,
        http::publish,
        http::watch,
        http::cluster_status,
        http::remove_node,
        http::set_voter,
        http::hand_over,
        http::metrics,
        http::healthz,
        http::readyz,
        openapi_json,
    )
)]
struct Document;

/// Returns the OpenAPI document.
#[utoipa::path(get, path = "/openapi.json", responses((status = 200, description = "OpenAPI 3.1", body = String)))]
#[allow(dead_code)] // names the route for the document; `http.rs` serves it
fn openapi_json() {}

/// Returns the document as JSON. Generated once.
pub(super) fn document() -> &'static str {
    static JSON: LazyLock<String> = LazyLock::new(|| {
        // Cannot fail for plain structs. A test reads the document and would detect an empty one.
        Document::openapi().to_json().unwrap_or_default()
    });
    &JSON
}
