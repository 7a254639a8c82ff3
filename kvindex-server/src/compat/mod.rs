//! APIs of other indexers ("dialects") on the public port, so that a router written for one of them
//! only needs another address. A dialect is a thin adapter: it reads the request, runs the same
//! query as a native call, with the same access rules and limits, and writes the answer in its own
//! format. It has no index and no matching of its own.
//!
//! A dialect is one module with a table of its routes, a name in `config/dialects.rs`, and an entry
//! in [`calls`] and [`router`]. Access control and metrics identify its calls by that table.
//!
//! Each dialect is off by default, because its paths are short and common (`/query`), and each one
//! can be attacked. Dialects have no ports of their own, which would each have to be protected,
//! encrypted and added to the chart. A separate process in front would add a hop, and would need
//! the complete native answer to write a part of it.
//!
//! Status codes and shapes follow the originals, but the wording of errors does not. The trust
//! state is in a header, because strict clients reject unknown keys in a body.
//!
//! Each data-parallel rank is a worker (`instances.rs`), and an instance's match is that of its
//! best rank (`fold.rs`).

mod body;
mod dynamo;
mod fold;
mod indexer;
mod infernex;
mod instances;
mod kv_conductor;
mod mooncake;
mod named;
mod native_query;
mod refusal;
mod sglang;
mod wire;

use axum::Router;
use axum::http::StatusCode;
use kvindex_proto::v1;
use std::sync::Arc;

use crate::api::{Api, DialectCall};
use crate::config::{ApiLimits, DialectsConfig};
use indexer::DialectQuery;
pub(crate) use wire::{QueryBy, WireFormat};

/// Returns the calls of all enabled dialects.
pub(crate) fn calls(config: &DialectsConfig) -> Vec<DialectCall> {
    let served: [(bool, &[DialectCall]); 5] = [
        (config.served.infernex, &infernex::ROUTES),
        (config.served.kv_conductor, &kv_conductor::ROUTES),
        (config.served.mooncake, &mooncake::ROUTES),
        (config.served.dynamo, &dynamo::ROUTES),
        (config.served.sglang, &sglang::ROUTES),
    ];
    let routes = served
        .iter()
        .filter(|(is_served, _)| *is_served)
        .flat_map(|(_, routes)| *routes);
    routes.copied().collect()
}

/// Returns the routes of all enabled dialects. The caller must wrap them in the native API's guard,
/// the middleware that checks access.
pub(crate) fn router(api: &Arc<Api>) -> Router {
    let config = api.dialects();
    let mut routes = Router::new();
    if config.served.mooncake || config.served.dynamo || config.served.kv_conductor {
        routes = routes.merge(indexer::router(api));
    }
    if config.served.sglang {
        routes = routes.merge(sglang::router(api));
    }
    if config.served.infernex {
        routes = routes.merge(infernex::router(api));
    }
    routes
}

/// Returns the prompt of a request's body, given as token ids or as hashes.
///
/// # Errors
/// Returns the HTTP status with which the request is rejected.
pub(crate) fn parse_prompt(
    wire: WireFormat,
    by: QueryBy,
    body: &[u8],
    limits: &ApiLimits,
) -> Result<v1::Prompt, StatusCode> {
    let query = DialectQuery::read(
        body::DialectBody {
            wire,
            bytes: body,
            limits,
        },
        by,
    );
    query
        .map(|mut query| std::mem::take(query.prompt_mut()))
        .map_err(|refusal| refusal.status)
}
