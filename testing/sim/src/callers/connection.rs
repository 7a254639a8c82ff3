//! Takes a caller's gRPC calls over the simulated network, and tells the checker what reaches a node. The planted bugs
//! of scheduling are here too.

use bytes::{BufMut, Bytes};
use http_body_util::{BodyExt, Full};
use kvindex_client::internal::{Transport, TransportResponse};
use kvindex_client::prost::Message;
use kvindex_client::tonic::ConnectError;
use kvindex_client::tonic::body::Body;
use kvindex_client::tonic::codegen::StdError;
use kvindex_client::{http, v1};
use kvindex_net::ConnectionInfo;
use std::future::pending;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::oneshot;

use crate::mutation::Mutation;
use crate::network::{Delivery, node_at};
use crate::node::Running;
use crate::world::World;

const SCHEDULE: &str = "/kvindex.v1.ScheduleService/Schedule";
const REPORT: &str = "/kvindex.v1.ScheduleService/ReportProgress";
/// A gRPC message follows a flag and its length.
const FRAME_HEAD_BYTES: usize = 5;
/// A node keeps a decision for this long until its caller fetches it; see `PollDecisions`.
const FETCH_TIME_MS: u64 = 2_500;

/// The connections of one caller. It shares the machine of a node, and so that node's partitions and slow links.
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
    pub(super) async fn report_end(&self, node: u64, reservation: v1::Reservation) {
        let report = v1::Progress {
            reservation: Some(reservation),
            state: v1::ProgressState::Ended.into(),
            ..v1::Progress::default()
        };
        let request = v1::ReportProgressRequest {
            requests: vec![report],
            ..Default::default()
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
            let call = Call { head, body };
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
            // A call that its caller has given up is still on its way. The node then sees it cancelled.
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
        plant_bug(world.mutation, &mut call);
        tokio::select! {
            biased;
            response = answer(&running, machine, call) => response,
            () = cancelled => None,
        }
    };
    network.exchange(machine, node, handle).await
}

async fn answer(running: &Running, machine: u64, call: Call) -> Option<http::Response<Body>> {
    let mut request = http::Request::from_parts(call.head, axum::body::Body::from(call.body));
    *request.version_mut() = http::Version::HTTP_2;
    request.extensions_mut().insert(ConnectionInfo {
        client: Ipv4Addr::new(10, 0, 0, u8::try_from(machine).ok()?).into(),
        is_loopback: false,
        is_tls: false,
    });
    let (head, body) = running.api.handle(request).await.into_parts();
    let whole = body.collect().await.ok()?;
    Some(http::Response::from_parts(head, Body::new(whole)))
}

/// Tells the checker which requests a call names.
fn observe(world: &World, call: &Call) {
    let now_ms = world.trace.now_ms();
    if let Some(request) = call.message::<v1::ScheduleRequest>(SCHEDULE) {
        let hold_ms = u64::from(request.queue_timeout_ms() + request.lease_ms) + FETCH_TIME_MS;
        world.requests.named(request.request_id, now_ms, hold_ms);
    }
    let request = call.message::<v1::ReportProgressRequest>(REPORT);
    for report in request.unwrap_or_default().requests {
        let is_end = is_end(&report);
        let reservation = report.reservation.unwrap_or_default();
        if is_end {
            world.requests.end_arrived(reservation.request_id);
        } else {
            world
                .requests
                .named(reservation.request_id, now_ms, reservation.lease_ms.into());
        }
    }
}

fn is_end(report: &v1::Progress) -> bool {
    !matches!(
        report.state(),
        v1::ProgressState::Sent | v1::ProgressState::Prefilled
    )
}

fn plant_bug(mutation: Mutation, call: &mut Call) {
    if let Some(mut request) = call.message::<v1::ScheduleRequest>(SCHEDULE)
        && mutation == Mutation::StretchLease
    {
        request.lease_ms *= 10;
        call.body = encode(&request);
    }
    if let Some(mut request) = call.message::<v1::ReportProgressRequest>(REPORT)
        && mutation == Mutation::DropEnd
    {
        request.requests.retain(|report| !is_end(report));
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
