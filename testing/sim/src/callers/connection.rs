//! Takes a caller's gRPC calls over the simulated network, and tells the checker what reaches a
//! node. The planted bugs of scheduling are here too.

use bytes::{BufMut, Bytes};
use http_body_util::{BodyExt, Full};
use kvindex_client::internal::{Transport, TransportResponse};
use kvindex_client::prost::Message;
use kvindex_client::tonic::ConnectError;
use kvindex_client::tonic::body::Body;
use kvindex_client::tonic::codegen::StdError;
use kvindex_client::{http, v1};
use kvindex_net::ConnectionInfo;
use std::future::{pending, ready};
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::oneshot;

use super::batch_job::LONGER_TOKENS;
use super::may_outlast_deadline;
use crate::mutation::Mutation;
use crate::network::{Delivery, node_at};
use crate::node::Running;
use crate::world::World;

const SCHEDULE: &str = "/kvindex.v1.ScheduleService/Schedule";
const POLL: &str = "/kvindex.v1.ScheduleService/PollDecisions";
const REPORT: &str = "/kvindex.v1.ScheduleService/Report";
/// A gRPC message follows a flag and its length.
const FRAME_HEAD_BYTES: usize = 5;
/// A node keeps a decision for this long until its caller fetches it; see `PollDecisions`.
const FETCH_TIME_MS: u64 = 2_500;

/// The connections of one caller. It shares the machine of a node, and so that node's partitions
/// and slow links.
#[derive(Debug)]
pub(super) struct Connection {
    /// Weak, because a client's tasks may outlive the run.
    world: Weak<World>,
    machine: u64,
    is_cut: Arc<AtomicBool>,
}

/// A call as it arrives at a node.
#[derive(Debug, Clone)]
struct Call {
    head: http::request::Parts,
    body: Bytes,
    /// Of a client's `Schedule` call: the time since the request's first call.
    true_age_ms: u64,
}

impl Connection {
    pub(super) fn new(world: &Arc<World>, machine: u64) -> Arc<Self> {
        Arc::new(Self {
            world: Arc::downgrade(world),
            machine,
            is_cut: Arc::default(),
        })
    }

    /// Lets no further call pass, as after the caller's crash.
    pub(super) fn cut(&self) {
        self.is_cut.store(true, Ordering::Relaxed);
    }

    /// Calls `Schedule` without a client. Returns `None` after an error.
    pub(super) async fn schedule(
        &self,
        node: u64,
        request: &v1::ScheduleRequest,
    ) -> Option<v1::ScheduleResponse> {
        let response = self
            .send(node, grpc_request(SCHEDULE, request))
            .await
            .ok()?;
        decode(&response.into_body().collect().await.ok()?.to_bytes())
    }

    /// Reports without a client that a request was served.
    pub(super) async fn report_end(&self, node: u64, reservation: v1::RoutedRequest) {
        let report = v1::RequestReport {
            request: Some(reservation),
            result: v1::RequestResult::Served.into(),
            state: v1::RequestState::Ended.into(),
            ..v1::RequestReport::default()
        };
        let request = v1::ReportRequest {
            reports: vec![report],
        };
        let _ = self.send(node, grpc_request(REPORT, &request)).await;
    }

    fn send(&self, node: u64, request: http::Request<Body>) -> TransportResponse {
        let world = self.world.upgrade();
        let machine = self.machine;
        let is_cut = Arc::clone(&self.is_cut);
        Box::pin(async move {
            let Some(world) = world.filter(|_| !is_cut.load(Ordering::Relaxed)) else {
                return pending().await;
            };
            let (head, body) = request.into_parts();
            let body = body.collect().await?.to_bytes();
            let mut call = Call {
                head,
                body,
                true_age_ms: 0,
            };
            if let Some(request) = call.message::<v1::ScheduleRequest>(SCHEDULE) {
                call.true_age_ms = world
                    .requests
                    .true_age_ms(request.request_id, world.trace.now_ms());
            }
            if world.mutation == Mutation::CountTwice && call.head.uri.path() == REPORT {
                let other = node % world.nodes_created() + 1;
                tokio::spawn(deliver(
                    Arc::clone(&world),
                    machine,
                    other,
                    call.clone(),
                    pending(),
                ));
            }
            // A call that its caller has given up is still on its way. The node then sees it
            // cancelled.
            let (_is_awaited, cancelled) = oneshot::channel::<()>();
            let cancelled = async move { drop(cancelled.await) };
            match tokio::spawn(deliver(world, machine, node, call, cancelled)).await? {
                Delivery::Reply(Some(response)) => Ok(response),
                Delivery::NoProcess => {
                    Err(StdError::from(ConnectError("connection refused".into())))
                }
                Delivery::Reply(None) | Delivery::Lost => pending().await,
            }
        })
    }
}

impl Transport for Connection {
    fn call(&self, server: &str, request: http::Request<Body>) -> TransportResponse {
        self.send(node_at(server.trim_start_matches("http://")), request)
    }
}

async fn deliver(
    world: Arc<World>,
    machine: u64,
    node: u64,
    mut call: Call,
    cancelled: impl Future<Output = ()> + Send + 'static,
) -> Delivery<Option<http::Response<Body>>> {
    let network = Arc::clone(&world.network);
    let handle = move |running: Arc<Running>| async move {
        let text = format!("{} from machine {machine}", call.head.uri.path());
        world.trace.log("is called", node, text);
        observe(&world, &call);
        let ends = ends_in(&call);
        world.requests.ends_arrived(&running.process, &ends);
        plant_bug(world.mutation, &mut call);
        let response = tokio::select! {
            biased;
            response = answer(&world, &running, machine, call) => response,
            () = cancelled => None,
        };
        if response.as_ref().is_some_and(is_success) {
            world.requests.ends_accepted(ends);
        }
        response
    };
    network.exchange(machine, node, handle).await
}

async fn answer(
    world: &World,
    running: &Running,
    machine: u64,
    call: Call,
) -> Option<http::Response<Body>> {
    let mut request =
        http::Request::from_parts(call.head.clone(), axum::body::Body::from(call.body.clone()));
    *request.version_mut() = http::Version::HTTP_2;
    request.extensions_mut().insert(ConnectionInfo {
        client: Ipv4Addr::new(10, 0, 0, u8::try_from(machine).ok()?).into(),
        is_loopback: false,
        sockets: None,
        is_tls: false,
        age: std::time::Duration::ZERO,
    });
    let (head, body) = running.api.handle(request).await.into_parts();
    let whole = body.collect().await.ok()?;
    let trailers = whole.trailers().cloned().map(Ok);
    let frame = whole.to_bytes();
    observe_response(world, &call, &frame);
    let body = Full::new(frame).with_trailers(ready(trailers));
    Some(http::Response::from_parts(head, Body::new(body)))
}

/// Reports to the checker which requests wait, and how long their node says that they have waited.
fn observe_response(world: &World, call: &Call, frame: &[u8]) {
    if let Some(request) = call.message::<v1::ScheduleRequest>(SCHEDULE)
        && let Some(response) = decode::<v1::ScheduleResponse>(frame)
        && response.wait_list_id != 0
    {
        world
            .requests
            .enlisted(response.wait_list_id, request.request_id, call.true_age_ms);
    }
    if let Some(poll) = call.message::<v1::PollDecisionsRequest>(POLL) {
        let response = decode::<v1::PollDecisionsResponse>(frame).unwrap_or_default();
        for decision in &response.decisions {
            world.requests.check_age(world, poll.wait_list_id, decision);
        }
    }
}

/// Tells the checker which requests a call names.
fn observe(world: &World, call: &Call) {
    let now_ms = world.trace.now_ms();
    if let Some(request) = call.message::<v1::ScheduleRequest>(SCHEDULE) {
        let wait_ms = if may_outlast_deadline(&request) {
            u32::MAX
        } else {
            request.queue_timeout_ms().saturating_sub(request.age_ms)
        };
        let hold_ms = u64::from(wait_ms) + u64::from(request.lease_ms) + FETCH_TIME_MS;
        world.requests.named(request.request_id, now_ms, hold_ms);
    }
    let message = call.message::<v1::ReportRequest>(REPORT);
    for report in message.unwrap_or_default().reports {
        let request = report.request.clone().unwrap_or_default();
        if !report.state().is_end() {
            world
                .requests
                .named(request.request_id, now_ms, request.lease_ms.into());
        }
    }
}

/// Returns the requests whose results a call reports.
fn ends_in(call: &Call) -> Vec<u64> {
    let mut reports = call
        .message::<v1::ReportRequest>(REPORT)
        .unwrap_or_default()
        .reports;
    reports.retain(|report| report.result() != v1::RequestResult::Unspecified);
    let requests = reports.into_iter().filter_map(|report| report.request);
    requests.map(|request| request.request_id).collect()
}

/// A gRPC error has its status among the headers.
fn is_success(response: &http::Response<Body>) -> bool {
    !response.headers().contains_key("grpc-status")
}

fn plant_bug(mutation: Mutation, call: &mut Call) {
    if let Some(mut request) = call.message::<v1::ScheduleRequest>(SCHEDULE) {
        match mutation {
            Mutation::StretchLease => request.lease_ms *= 10,
            Mutation::ForgetAge => request.age_ms = 0,
            Mutation::ShortestFirst if request.total_tokens == LONGER_TOKENS => {
                request.request_priority = -1;
            }
            _ => return,
        }
        call.body = encode(&request);
    }
    if let Some(mut request) = call.message::<v1::ReportRequest>(REPORT)
        && mutation == Mutation::DropEnd
    {
        request.reports.retain(|report| !report.state().is_end());
        call.body = encode(&request);
    }
}

impl Call {
    /// Returns the call's message; `None` if the call has another path.
    fn message<M: Message + Default>(&self, path: &str) -> Option<M> {
        if self.head.uri.path() != path {
            return None;
        }
        decode(&self.body)
    }
}

fn grpc_request(path: &str, message: &impl Message) -> http::Request<Body> {
    let request = http::Request::post(path).header("content-type", "application/grpc");
    let body = Body::new(Full::new(encode(message)));
    request.body(body).expect("the path is valid")
}

fn encode(message: &impl Message) -> Bytes {
    let mut frame = vec![0];
    frame.put_u32(u32::try_from(message.encoded_len()).expect("the message is small"));
    frame.extend(message.encode_to_vec());
    frame.into()
}

fn decode<M: Message + Default>(frame: &[u8]) -> Option<M> {
    M::decode(frame.get(FRAME_HEAD_BYTES..)?).ok()
}
