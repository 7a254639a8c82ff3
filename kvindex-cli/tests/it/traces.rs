//! Test of spans: they reach a collector by OTLP as part of the caller's trace, and contain nothing
//! of a prompt.

use kvindex_demo::engine::{Engine, EngineOptions};
use kvindex_testkit_node::Signal;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use serde_json::json;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use kvindex_testkit::http::Request;
use kvindex_testkit::wait;
use tokio_stream::wrappers::TcpListenerStream;

use crate::node::{KVINDEX, kvindex};

/// Receives spans like a collector.
struct Collector(SyncSender<Span>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: tonic::Request<ExportTraceServiceRequest>,
    ) -> Result<tonic::Response<ExportTraceServiceResponse>, tonic::Status> {
        let resources = request.into_inner().resource_spans.into_iter();
        for span in resources
            .flat_map(|r| r.scope_spans)
            .flat_map(|scope| scope.spans)
        {
            self.0
                .try_send(span)
                .map_err(|_| tonic::Status::resource_exhausted("full"))?;
        }
        Ok(tonic::Response::new(ExportTraceServiceResponse::default()))
    }
}

/// Starts a collector. Returns its address and the received spans.
fn collector() -> (String, Receiver<Span>) {
    let (spans, taken) = sync_channel(1000);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let incoming =
                TcpListenerStream::new(tokio::net::TcpListener::from_std(listener).unwrap());
            let service = TraceServiceServer::new(Collector(spans));
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(incoming)
                .await
                .unwrap();
        });
    });
    (address, taken)
}

/// Only a caller starts a trace.
fn variables(collector: &str) -> [(&str, &str); 2] {
    [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", collector),
        ("OTEL_TRACES_SAMPLER", "parentbased_always_off"),
    ]
}

#[test]
fn trace_runs_from_the_router_to_the_node() {
    let (address, taken) = collector();
    let node = KVINDEX.serve_with_env(&[], &variables(&address));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let engine = runtime
        .block_on(Engine::start(EngineOptions::default()))
        .unwrap();
    let worker = json!({"worker_id": "a", "model": "simulated", "address": engine.address()});
    let registered = Request::post(format!("{}/v1/workers", node.url))
        .json(&worker)
        .send_blocking();
    assert!(registered.status < 300, "{registered:?}");
    let mut command = kvindex(&["router", "--listen", "127.0.0.1:0", "--match-timeout", "1m"]);
    let router = KVINDEX.start_server(
        command
            .args(["--server", &node.url])
            .envs(variables(&address)),
    );
    let parent = format!("00-{}-{}-01", "07".repeat(16), "09".repeat(8));
    wait::until_blocking("the router knows the engine", || {
        let request = Request::post(format!("{}/v1/completions", router.url))
            .header("traceparent", &parent)
            .json(&json!({"model": "simulated", "prompt": [1]}));
        wait::equal(request.send_blocking().status, 200)
    });
    assert!(router.end(Signal::TERM).success() && node.end(Signal::TERM).success());
    let spans: Vec<Span> = taken.try_iter().collect();
    let schedule = spans.iter().find(|span| span.name == "schedule").unwrap();
    let route = spans
        .iter()
        .find(|span| span.span_id == schedule.parent_span_id)
        .unwrap();
    assert_eq!(
        (&*route.name, &*route.parent_span_id, &*schedule.trace_id),
        ("route", &[9; 8][..], &[7; 16][..])
    );
}

#[test]
fn call_is_a_span_of_the_callers_trace() {
    let (address, taken) = collector();
    let node = KVINDEX.serve_with_env(&[], &variables(&address));
    // A short token id would appear by chance in the span's times.
    let question = json!({"prompt": {"model": "secret-model", "token_ids": [2047114711, 4712]}});
    let ask = || Request::post(format!("{}/v1/match", node.url)).json(&question);
    // A call starts no trace, but the caller's decision takes precedence.
    assert_eq!(ask().send_blocking().status, 200);
    let trace = "0af7651916cd43dd8448eb211c80319c";
    let parent = format!("00-{trace}-b7ad6b7169203331-01");
    assert_eq!(
        ask().header("traceparent", &parent).send_blocking().status,
        200
    );
    // Queued spans are sent at shutdown.
    assert!(node.end(Signal::TERM).success());
    let spans: Vec<Span> = taken.try_iter().collect();
    assert_eq!(spans.len(), 1, "{spans:?}");
    let span = &spans[0];
    let hex = |bytes: &[u8]| {
        bytes
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };
    assert_eq!(
        (span.name.as_str(), hex(&span.trace_id).as_str()),
        ("match", trace)
    );
    assert_eq!(hex(&span.parent_span_id), "b7ad6b7169203331");
    let text = format!("{span:?}");
    assert!(
        text.contains("code") && text.contains("transport"),
        "{text}"
    );
    assert!(
        !text.contains("secret-model") && !text.contains("2047114711"),
        "{text}"
    );
}
