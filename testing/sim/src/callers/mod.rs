//! Routers that have their requests scheduled. They use the real client, and the real API of any
//! node. Some leave while a request waits, some crash, and some repeat their calls.

pub(crate) mod batch_job;
mod blocking;
mod connection;

use kvindex_client::internal::{Transport, connect_through};
use kvindex_client::tonic::Code;
use kvindex_client::{CallError, Client, ClientConfig, Reservation, ScheduleError, v1};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::invariants::{EMPTY_LEDGER, ONE_DECISION, StableScheduler};
use crate::network::address;
use crate::query::{BLOCK, MODEL, sequence_hashes};
use crate::rng::Rng;
use crate::world::World;
use connection::Connection;

/// Above the four hops of a forwarded call on a usual link.
const ROUTING_TIMEOUT: Duration = Duration::from_millis(150);
/// A call must end this long after its queue timeout: two calls and a poll of 500 ms each.
const OVERTIME: Duration = Duration::from_millis(1_500);
/// Share of a caller's requests after which it crashes, in ‰.
const CRASH_PERMILLE: u32 = 20;
/// Share of the requests that use the blocking call instead of the client.
const BLOCKING_PERCENT: u32 = 25;
const LEAVING_PERCENT: u32 = 15;
const CONVERSATIONS: usize = 12;
const LAST_REQUESTS: usize = 3;

/// One process of a router.
struct Router {
    client: Client,
    connection: Arc<Connection>,
    requests: JoinSet<()>,
}

impl Router {
    fn start(world: &Arc<World>, rng: &mut Rng) -> Self {
        let nodes: Vec<_> = world.nodes().iter().map(|node| node.number).collect();
        let machine = rng.pick(&nodes).copied().unwrap_or(1);
        let connection = Connection::new(world, machine);
        let servers = nodes.iter().map(|node| address(*node).public);
        let config = ClientConfig::from_servers(servers).with_routing_timeout(ROUTING_TIMEOUT);
        let transport: Arc<dyn Transport> = Arc::clone(&connection) as _;
        let client = connect_through(config, &transport, Some(rng.next()));
        Self {
            client: client.expect("the addresses are valid"),
            connection,
            requests: JoinSet::new(),
        }
    }
}

/// Sends requests until the engines stop.
pub(crate) async fn run(world: Arc<World>, caller: u64) {
    let mut rng = Rng::from_seed(world.plan.seed, &format!("caller {caller}"));
    let _running = world.requests.begin_request();
    let mut router = Router::start(&world, &mut rng);
    while !world.engines_stopped() {
        sleep(Duration::from_millis(rng.within(5..250))).await;
        let request = draw_request(&world, &mut rng);
        let own_rng = Rng::new(rng.next());
        if rng.percent(BLOCKING_PERCENT) {
            let connection = Arc::clone(&router.connection);
            let call = blocking::serve(Arc::clone(&world), connection, request, own_rng);
            router.requests.spawn(call);
        } else {
            let client = router.client.clone();
            router
                .requests
                .spawn(serve(Arc::clone(&world), client, request, own_rng));
        }
        if rng.permille(CRASH_PERMILLE) {
            world
                .trace
                .log("FAULT", 0, format!("caller {caller} crashes"));
            world.requests.count(|counts| counts.crashes += 1);
            // First, so that the dropped reservations report nothing.
            router.connection.cut();
            router = Router::start(&world, &mut rng);
        }
    }
    router.requests.join_all().await;
    // A loss is no violation: the lease then ends the request.
    let _ = router.client.flush().await;
}

fn draw_request(world: &World, rng: &mut Rng) -> v1::ScheduleRequest {
    let path = rng.pick(&world.plan.prompts).cloned().unwrap_or_default();
    let hashes = sequence_hashes(&path).into_iter().map(|hash| hash.0);
    v1::ScheduleRequest {
        prompt: Some(v1::Prompt {
            model: MODEL.into(),
            sequence_hashes: hashes.collect(),
            block_size: BLOCK,
            ..v1::Prompt::default()
        }),
        // The long prompts keep the engines busy, so that requests wait.
        total_tokens: [0, 4_000, 60_000][rng.below(3)],
        queue_timeout_ms: Some([0, 400, 3_000, 3_000][rng.below(4)]),
        at_deadline: [v1::DeadlineAction::Send, v1::DeadlineAction::Refuse][rng.below(2)].into(),
        sheddable: rng.percent(10),
        // Conversations return often, so that admission finds it worthwhile to hold others.
        conversation: rng.below(CONVERSATIONS).to_string(),
        admission: world.plan.seed.is_multiple_of(2),
        streamed: true,
        ..v1::ScheduleRequest::default()
    }
}

/// Returns the time after which a caller stops waiting for its decision, and whether that is its
/// own choice.
fn draw_patience(request: &v1::ScheduleRequest, rng: &mut Rng) -> (Duration, bool) {
    if rng.percent(LEAVING_PERCENT) {
        return (Duration::from_millis(rng.within(0..400)), true);
    }
    let queue_timeout = Duration::from_millis(request.queue_timeout_ms().into());
    (queue_timeout + OVERTIME, may_outlast_deadline(request))
}

/// Returns true if admission may hold a request until its caller leaves.
fn may_outlast_deadline(request: &v1::ScheduleRequest) -> bool {
    let is_refused = request.sheddable || request.at_deadline() == v1::DeadlineAction::Refuse;
    request.admission && request.queue_timeout_ms() > 0 && !is_refused
}

/// Takes one request through the client, from its call to its end.
async fn serve(world: Arc<World>, client: Client, request: v1::ScheduleRequest, mut rng: Rng) {
    let (patience, is_leaving) = draw_patience(&request, &mut rng);
    let is_sheddable = request.sheddable;
    let reservation = match timeout(patience, client.schedule(request)).await {
        Ok(Ok((choice, reservation))) => {
            count_decision(&world, &choice);
            reservation
        }
        Ok(Err(ScheduleError::Call(error))) => {
            check_error(&world, &error);
            world.requests.count(|counts| counts.undecided += 1);
            announce(&world, &client, &mut rng)
        }
        Ok(Err(_shed)) if is_sheddable => return,
        Ok(Err(_refused)) => return world.requests.count(|counts| counts.refused += 1),
        Err(_) if is_leaving => return world.requests.count(|counts| counts.left += 1),
        Err(_) => {
            let detail = format!("the client has not returned after {patience:?}");
            return world.checker.fail(ONE_DECISION, detail);
        }
    };
    respond(reservation, &mut rng).await;
}

fn count_decision(world: &World, choice: &v1::ScheduleResponse) {
    world.requests.count(|counts| {
        counts.decided += 1;
        counts.waited += u64::from(choice.waited_ms > 0);
    });
}

/// A fault may keep a node from answering, or take the workers away. It cannot make a node call the
/// request invalid, or say that it is over.
fn check_error(world: &World, error: &CallError) {
    if let CallError::Refused { code, .. } = error
        && matches!(
            code,
            Code::AlreadyExists | Code::InvalidArgument | Code::Internal
        )
    {
        world.checker.fail(ONE_DECISION, error.to_string());
    }
}

/// Chooses an engine without a node, as a router must.
fn announce(world: &World, client: &Client, rng: &mut Rng) -> Reservation {
    let stream = &world.engines[rng.below(world.engines.len())].plan.stream;
    let step = v1::ReservedStep::new(
        v1::StepKind::Serve,
        stream.worker.as_str(),
        stream.dp_rank.0,
    );
    client.announce(v1::RoutedRequest {
        model: MODEL.into(),
        plan: vec![step],
        prompt_tokens: 4_000,
        ..v1::RoutedRequest::default()
    })
}

/// Plays the engine's response. Some responses outlast a lease, so that only renewals keep their
/// reservations.
async fn respond(mut reservation: Reservation, rng: &mut Rng) {
    sleep(Duration::from_millis(rng.within(0..1_200))).await;
    match rng.below(20) {
        0 => return reservation.fail(),
        1 => return reservation.cancel(),
        _ => reservation.first_token(),
    }
    let decode_ms = [0..20, 0..500, 0..500, 3_000..4_000][rng.below(4)].clone();
    sleep(Duration::from_millis(rng.within(decode_ms))).await;
    reservation.end(Some(0), 100);
}

/// Sends some requests to the cluster after its recovery. Each must get a node's decision, and
/// leave the ledger with its end, long before its lease runs out.
pub(crate) async fn run_last_requests(world: &Arc<World>) {
    let mut rng = Rng::from_seed(world.plan.seed, "last requests");
    let client = Router::start(world, &mut rng).client;
    for _ in 0..LAST_REQUESTS {
        let request = v1::ScheduleRequest {
            sheddable: false,
            admission: false,
            at_deadline: v1::DeadlineAction::Send.into(),
            ..draw_request(world, &mut rng)
        };
        let before = StableScheduler::find(world);
        let scheduled = client.schedule(request).await;
        let id =
            scheduled.map(|(choice, _ends_here)| choice.reservation.unwrap_or_default().request_id);
        let flushed = client.flush().await;
        let Some(scheduler) =
            StableScheduler::find(world).filter(|now| Some(now) == before.as_ref())
        else {
            continue;
        };
        match id {
            Err(error) => world
                .checker
                .fail(ONE_DECISION, format!("after the recovery: {error}")),
            Ok(id) if flushed.is_err() || scheduler.has_request(world, id) => {
                let detail = format!(
                    "request {id:x} is still open after its end; the flush of reports gave {flushed:?}"
                );
                world.checker.fail(EMPTY_LEDGER, detail);
            }
            Ok(_) => {}
        }
    }
}
