//! The status page at `/ui`. Its files are built into the binary and served without a token. They
//! contain no data; the page calls the API with the token that the user enters.
//!
//! A page that required a token would need it before it is loaded. A cookie would allow forged
//! requests, and a token in the URL would appear in logs. So the page asks for the token, stores it
//! for the tab, and sends it in a header. The page is on the API's port, because browsers reject
//! calls to another origin. It uses only the native API, so programs can read all that it shows.
//!
//! The scripts never parse text as markup, because callers choose worker ids and model names. They
//! create elements by name and fill them with text. The content security policy requires trusted
//! types and allows none, so a mistake causes an error in the console instead of a vulnerability.
//!
//! There is no framework or bundler, which would add a second tool chain and its dependencies.
//!
//! The page begins with the four figures of `crates/traffic`. Its table of engines then shows
//! whether one engine causes a bad figure, so unreachable engines come first, and in a large fleet
//! the worst follow. If no router reports requests, the page begins with the index's figures
//! instead: queries, query latency, matched share and live event streams.

use axum::Router;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use kvindex_net::PAGE_STYLE;
use sha2::{Digest, Sha256};
use std::fmt::Write;
use std::sync::LazyLock;

/// The Content Security Policy. It forbids external or inline content and requests to other hosts,
/// and prevents text such as worker ids from being interpreted as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

/// Headers of every file. Browsers revalidate the files each time, so that the page matches the
/// node's release.
const HEADERS: [(HeaderName, &str); 6] = [
    (header::CONTENT_SECURITY_POLICY, POLICY),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::X_FRAME_OPTIONS, "DENY"),
    (
        HeaderName::from_static("cross-origin-opener-policy"),
        "same-origin",
    ),
    (header::CACHE_CONTROL, "no-cache"),
];

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

/// Path, type and content of every file.
static FILES: [(&str, &str, &str); 19] = [
    (
        "/ui",
        "text/html; charset=utf-8",
        include_str!("index.html"),
    ),
    ("/ui/style.css", STYLE, PAGE_STYLE),
    ("/ui/status.css", STYLE, include_str!("status.css")),
    ("/ui/app.js", SCRIPT, include_str!("app.js")),
    ("/ui/calls.js", SCRIPT, include_str!("calls.js")),
    ("/ui/cluster.js", SCRIPT, include_str!("cluster.js")),
    ("/ui/draw.js", SCRIPT, include_str!("draw.js")),
    ("/ui/engines.js", SCRIPT, include_str!("engines.js")),
    ("/ui/explain.js", SCRIPT, include_str!("explain.js")),
    ("/ui/figures.js", SCRIPT, include_str!("figures.js")),
    ("/ui/hits.js", SCRIPT, include_str!("hits.js")),
    ("/ui/hot.js", SCRIPT, include_str!("hot.js")),
    ("/ui/losses.js", SCRIPT, include_str!("losses.js")),
    ("/ui/notices.js", SCRIPT, include_str!("notices.js")),
    ("/ui/plot.js", SCRIPT, include_str!("plot.js")),
    ("/ui/pulls.js", SCRIPT, include_str!("pulls.js")),
    ("/ui/schedule.js", SCRIPT, include_str!("schedule.js")),
    ("/ui/streams.js", SCRIPT, include_str!("streams.js")),
    ("/ui/icon.svg", "image/svg+xml", include_str!("icon.svg")),
];

/// Returns the page's routes.
pub(crate) fn router() -> Router {
    static TAGS: LazyLock<[String; FILES.len()]> =
        LazyLock::new(|| FILES.each_ref().map(|(_, _, content)| entity_tag(content)));
    let page = Router::new()
        .route("/", get(async || Redirect::temporary("ui")))
        .route("/ui/", get(async || Redirect::permanent("../ui")));
    FILES
        .iter()
        .zip(TAGS.iter())
        .fold(page, |routes, ((path, kind, content), tag)| {
            routes.route(
                path,
                get(async move |headers: HeaderMap| file(&headers, kind, tag, content)),
            )
        })
}

fn file(
    asked: &HeaderMap,
    kind: &'static str,
    tag: &'static str,
    content: &'static str,
) -> Response {
    let known = asked
        .get_all(header::IF_NONE_MATCH)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let is_known = known
        .flat_map(|tags| tags.split(','))
        .any(|known| is_same(known.trim(), tag));
    let head = [(header::CONTENT_TYPE, kind), (header::ETAG, tag)];
    if is_known {
        return (StatusCode::NOT_MODIFIED, HEADERS, head).into_response();
    }
    (HEADERS, head, content).into_response()
}

/// Compares entity tags, ignoring the weak prefix `W/` that compressing proxies add.
fn is_same(known: &str, tag: &str) -> bool {
    known == "*" || known.strip_prefix("W/").unwrap_or(known) == tag
}

fn entity_tag(content: &str) -> String {
    let digest = Sha256::digest(content.as_bytes());
    digest
        .iter()
        .take(8)
        .fold(String::from('"'), |mut text, byte| {
            // Writing to a string cannot fail.
            let _ = write!(text, "{byte:02x}");
            text
        })
        + "\""
}
