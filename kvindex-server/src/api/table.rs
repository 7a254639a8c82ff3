//! The table of native calls. The gRPC and HTTP routes, rights, limits, metrics and the OpenAPI
//! document are all derived from it. A new call needs its definition in a protocol file, its method
//! on [`Api`](super::Api), and a row here.

use std::sync::LazyLock;

use super::body::LargeJsonBody;
use super::call::CallKind::{
    Batch, Change, Description, HashListing, Inspect, Listing, Metrics, Poll, Probe, Publish,
    Query, Report, Schedule, Watch,
};
use super::endpoint::{NativeCall, call};
use super::message_limits as shapes;
use super::schedule::call_name;
use super::{grpc, health, http, openapi};

/// All native calls, in lookup order.
pub(super) static CALLS: LazyLock<Vec<NativeCall>> = LazyLock::new(|| {
    [
        queries(),
        schedule(),
        traffic(),
        ingest(),
        cluster(),
        operations(),
    ]
    .into_iter()
    .flatten()
    .collect()
});

/// Returns the call named `name`, which is the name that labels its metrics.
///
/// # Panics
/// Panics if there is none.
pub(super) fn named(name: &str) -> &'static NativeCall {
    CALLS
        .iter()
        .find(|call| call.spec.name == name)
        .expect("the name of a call")
}

fn queries() -> Vec<NativeCall> {
    vec![
        call("match", Query)
            .rpc("/kvindex.v1.QueryService/Match")
            .route("POST", "/v1/match")
            .large(&shapes::MATCH)
            .json(
                LargeJsonBody,
                |cx, request| async move { cx.api.find(&cx.caller, &request, cx.arrived).await },
                None,
            )
            .protobuf(
                |cx, request| async move { cx.api.find_encoded(&cx.caller, &request, cx.arrived).await },
                None,
            ),
        call("match_batch", Batch)
            .rpc("/kvindex.v1.QueryService/MatchBatch")
            .large(&shapes::BATCH)
            .post_large("/v1/match_batch", |cx, request| async move {
                cx.api.find_batch(&cx.caller, &request, cx.arrived).await
            }),
        call("explain", Query)
            .rpc("/kvindex.v1.QueryService/Explain")
            .large(&shapes::EXPLAIN)
            .post_large("/v1/explain", |cx, request| async move {
                cx.api.explain(&cx.caller, &request, cx.arrived).await
            }),
        call("tokenize", Query)
            .rpc("/kvindex.v1.QueryService/Tokenize")
            .route("POST", "/v1/tokenize")
            .large(&shapes::LEAF)
            .protobuf(|cx, request| async move { cx.api.tokenize(&cx.caller, &request, cx.arrived).await }, None)
            .raw_http(http::tokenize, openapi::tokenize),
        call("list_workers", Listing)
            .rpc("/kvindex.v1.QueryService/ListWorkers")
            .get("/v1/workers", |cx, request| async move {
                cx.api.list_workers(&cx.caller, &request).await
            }),
        call("hot_prefixes", HashListing)
            .rpc("/kvindex.v1.QueryService/HotPrefixes")
            .get("/v1/hot", |cx, request| async move {
                cx.api.hot_prefixes(&cx.caller, &request).await
            }),
        call("hits", Listing)
            .rpc("/kvindex.v1.QueryService/Hits")
            .get("/v1/hits", |cx, request| async move {
                cx.api.hits(&cx.caller, &request).await
            }),
        call("watch", Watch)
            .rpc("/kvindex.v1.QueryService/Watch")
            .route("GET", "/v1/watch")
            .small(&shapes::WATCH)
            .raw_grpc(grpc::watch)
            .raw_http(http::watch, openapi::watch),
    ]
}

fn schedule() -> Vec<NativeCall> {
    vec![
        call("schedule", Schedule)
            .rpc("/kvindex.v1.ScheduleService/Schedule")
            .large(&shapes::SCHEDULE)
            .post_counted_as("/v1/schedule", call_name, |cx, request| async move {
                cx.api.schedule(&cx.caller, request, cx.arrived).await
            }),
        call("poll_decisions", Poll)
            .rpc("/kvindex.v1.ScheduleService/PollDecisions")
            .post("/v1/poll_decisions", |cx, request| async move {
                cx.api.poll_decisions(&cx.caller, &request).await
            }),
        call("report", Report)
            .rpc("/kvindex.v1.ScheduleService/Report")
            .small(&shapes::REPORTS)
            .post("/v1/report", |cx, request| async move {
                cx.api.report(&cx.caller, &request).await
            }),
        call("schedule_status", Listing)
            .rpc("/kvindex.v1.ScheduleService/ScheduleStatus")
            .get("/v1/schedule", |cx, request| async move {
                cx.api.schedule_status(&cx.caller, &request).await
            }),
    ]
}

fn traffic() -> Vec<NativeCall> {
    vec![
        call("traffic", Listing)
            .rpc("/kvindex.v1.TrafficService/Traffic")
            .get("/v1/traffic", |cx, request| async move {
                cx.api.traffic(&cx.caller, &request).await
            }),
    ]
}

fn ingest() -> Vec<NativeCall> {
    vec![
        call("register", Change)
            .rpc("/kvindex.v1.IngestService/Register")
            .small(&shapes::REGISTER)
            .post("/v1/workers", |cx, request| async move {
                cx.api.register(&cx.caller, request).await
            }),
        // The route uses a wildcard, because worker ids may contain slashes.
        call("unregister", Change)
            .rpc("/kvindex.v1.IngestService/Unregister")
            .delete("/v1/workers/{*worker_id}", |cx, request| async move {
                cx.api.unregister(&cx.caller, request).await
            }),
        call("clear", Change)
            .rpc("/kvindex.v1.IngestService/Clear")
            .post("/v1/clear", |cx, request| async move {
                cx.api.clear(&cx.caller, request).await
            }),
        call("drain", Change)
            .rpc("/kvindex.v1.IngestService/Drain")
            .post("/v1/drain", |cx, request| async move {
                cx.api.drain(&cx.caller, request).await
            }),
        call("publish", Publish)
            .rpc("/kvindex.v1.IngestService/Publish")
            .large(&shapes::PUBLISH)
            .post_large("/v1/publish", |cx, request| async move {
                cx.api.publish(&cx.caller, request).await
            }),
    ]
}

fn cluster() -> Vec<NativeCall> {
    vec![
        call("cluster_status", Inspect)
            .rpc("/kvindex.v1.ClusterService/ClusterStatus")
            .get("/v1/cluster", |cx, request| async move {
                cx.api.cluster_status(&cx.caller, request).await
            }),
        call("remove_node", Change)
            .rpc("/kvindex.v1.ClusterService/RemoveNode")
            .post("/v1/cluster/remove_node", |cx, request| async move {
                cx.api.remove_node(&cx.caller, request).await
            }),
        call("set_voter", Change)
            .rpc("/kvindex.v1.ClusterService/SetVoter")
            .post("/v1/cluster/set_voter", |cx, request| async move {
                cx.api.set_voter(&cx.caller, request).await
            }),
        call("transfer_leadership", Change)
            .rpc("/kvindex.v1.ClusterService/TransferLeadership")
            .post(
                "/v1/cluster/transfer_leadership",
                |cx, request| async move { cx.api.transfer_leadership(&cx.caller, request).await },
            ),
    ]
}

fn operations() -> Vec<NativeCall> {
    vec![
        call("metrics", Metrics)
            .route("GET", "/metrics")
            .raw_http(http::metrics, openapi::metrics),
        call("healthz", Probe)
            .route("GET", "/healthz")
            .raw_http(http::healthz, openapi::healthz),
        call("readyz", Probe)
            .rpc("/grpc.health.v1.Health/Check")
            .route("GET", "/readyz")
            .raw_grpc(health::check)
            .raw_http(http::readyz, openapi::readyz),
        call("health_watch", Probe)
            .rpc("/grpc.health.v1.Health/Watch")
            .raw_grpc(health::watch),
        call("openapi", Description)
            .route("GET", "/openapi.json")
            .raw_http(openapi::serve, openapi::itself),
        call("reflection", Description)
            .rpc("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo")
            .raw_grpc(grpc::reflection),
        call("reflection", Description)
            .rpc("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo")
            .raw_grpc(grpc::reflection),
    ]
}

#[cfg(test)]
#[path = "table_test.rs"]
mod tests;
