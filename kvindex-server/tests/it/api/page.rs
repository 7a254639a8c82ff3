//! Files of the status page: response headers, and access without a token, unlike the API that the
//! page calls. `testing/e2e/test_status_page.py` tests the page in a browser.

use kvindex_testkit::http::Response;
use kvindex_testkit_node::{TestNode, config};

const FILES: [(&str, &str); 19] = [
    ("/ui", "text/html"),
    ("/ui/style.css", "text/css"),
    ("/ui/status.css", "text/css"),
    ("/ui/app.js", "text/javascript"),
    ("/ui/calls.js", "text/javascript"),
    ("/ui/cluster.js", "text/javascript"),
    ("/ui/draw.js", "text/javascript"),
    ("/ui/engines.js", "text/javascript"),
    ("/ui/explain.js", "text/javascript"),
    ("/ui/figures.js", "text/javascript"),
    ("/ui/hits.js", "text/javascript"),
    ("/ui/hot.js", "text/javascript"),
    ("/ui/losses.js", "text/javascript"),
    ("/ui/notices.js", "text/javascript"),
    ("/ui/plot.js", "text/javascript"),
    ("/ui/pulls.js", "text/javascript"),
    ("/ui/schedule.js", "text/javascript"),
    ("/ui/streams.js", "text/javascript"),
    ("/ui/icon.svg", "image/svg+xml"),
];

async fn get(server: &TestNode, path: &str) -> Response {
    server.request("GET", path).send().await
}

async fn get_unless_tagged(server: &TestNode, path: &str, tags: &str) -> Response {
    server
        .request("GET", path)
        .header("if-none-match", tags)
        .send()
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn page_files_have_a_strict_content_security_policy() {
    let server = TestNode::start().await;
    for (path, kind) in FILES {
        let response = get(&server, path).await;
        let text = response.text();
        assert!(
            response.status == 200 && !text.is_empty(),
            "{path}: {response:?}"
        );
        assert!(
            response.header("content-type").starts_with(kind),
            "{path}: {:?}",
            response.headers
        );
        let policy = response.header("content-security-policy");
        for part in [
            "default-src 'none'",
            "script-src 'self'",
            "frame-ancestors 'none'",
            "trusted-types 'none'",
        ] {
            assert!(policy.contains(part), "{path}: {policy}");
        }
        assert!(
            !policy.contains("unsafe") && !policy.contains("http"),
            "{path}: {policy}"
        );
        assert_eq!(
            (
                response.header("x-content-type-options"),
                response.header("referrer-policy")
            ),
            ("nosniff", "no-referrer")
        );
        assert_eq!(
            (
                response.header("cache-control"),
                response.header("x-frame-options")
            ),
            ("no-cache", "DENY")
        );
        for elsewhere in [
            "//cdn",
            "https://",
            "http://",
            "innerHTML",
            "insertAdjacentHTML",
            "style=\"",
            "onclick=",
        ] {
            let text = text.replace("http://www.w3.org/2000/svg", "");
            assert!(!text.contains(elsewhere), "{path} has {elsewhere}");
        }
    }
    let page = get(&server, "/ui").await.text();
    let named = page
        .split(['"', '\''])
        .filter(|word| word.starts_with("ui/"));
    for name in named {
        assert!(
            FILES
                .iter()
                .any(|(path, _)| path.strip_prefix('/') == Some(name)),
            "{name}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_imported_script_is_served() {
    let server = TestNode::start().await;
    for (path, _) in FILES {
        let text = get(&server, path).await.text();
        for name in text.split('"').filter_map(|word| word.strip_prefix("./")) {
            let imported = format!("/ui/{name}");
            let is_listed = FILES.iter().any(|(listed, _)| *listed == imported);
            assert!(is_listed, "{path} imports {name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn matching_etag_returns_not_modified() {
    let server = TestNode::start().await;
    let mut tags = Vec::new();
    for (path, _) in FILES {
        let tag = get(&server, path).await.header("etag").to_owned();
        assert_ne!(tag, "", "{path}");
        assert!(
            tag.len() == 18 && tag.starts_with('"') && tag.ends_with('"'),
            "{tag}"
        );
        for known in [
            tag.clone(),
            format!("W/{tag}"),
            format!("\"other\", {tag}"),
            "*".into(),
        ] {
            let response = get_unless_tagged(&server, path, &known).await;
            assert_eq!(response.status, 304);
            assert_eq!(response.text(), "");
            assert_eq!(response.header("etag"), tag);
            assert!(response.headers.contains_key("content-security-policy"));
        }
        let response = get_unless_tagged(&server, path, "\"0123456789abcdef\"").await;
        assert_eq!(response.status, 200, "{path}");
        assert!(!tags.contains(&tag), "two files have the same ETag {tag}");
        tags.push(tag);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn trailing_slash_redirects_and_other_paths_return_404() {
    let server = TestNode::start().await;
    let response = get(&server, "/ui/").await;
    assert_eq!(response.status, 308);
    assert_eq!(response.header("location"), "../ui");
    for path in ["/ui/mod.rs", "/ui/..%2fmod.rs", "/ui/app.js/", "/uix"] {
        assert_eq!(get(&server, path).await.status, 404, "{path}");
    }
    let (status, text) = server.http("POST", "/ui", "{}").await;
    assert!(
        status == 405 && text.contains("/ui does not support POST"),
        "{status} {text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_can_be_switched_off() {
    let server = TestNode::with(config(|config| config.net.ui = false)).await;
    for (path, _) in FILES {
        assert_eq!(get(&server, path).await.status, 404, "{path}");
    }
    assert_eq!(get(&server, "/v1/workers").await.status, 200);
}
