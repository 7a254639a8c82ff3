//! The invariants of scheduled requests. They compare what the callers have sent with what the
//! nodes hold.
//!
//! | invariant | meaning |
//! |---|---|
//! | one decision | a call ends in time; a repeated call gets the same plan; no ledger has a request twice |
//! | lease | no node keeps a request for longer than the last message about it allows |
//! | empty ledger | a reported end releases the request at once; after the last end, all ledgers become empty |
//! | counted once | the nodes together count each reported end once |
//! | age | the wait that a node reports includes the time before a failover |
//! | no starvation | a bounded number of requests passes a longer one; see `callers/batch_job.rs` |

use kvindex_client::v1;
use kvindex_core::worker::DEFAULT_TENANT;
use kvindex_server::SchedulerState;
use kvindex_server::node::Node as Server;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::AddAssign;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

use crate::node::Running;
use crate::process::ProcessRun;
use crate::query::MODEL;
use crate::workers::BATCH_MODEL;
use crate::world::World;

pub(crate) const ONE_DECISION: &str = "each request gets one decision";
const LEASE: &str = "no reservation outlives its lease";
pub(crate) const EMPTY_LEDGER: &str = "the ledger is empty after the last end";
const COUNTED_ONCE: &str = "each end counts once";
const AGE: &str = "a request keeps its age through a failover";
pub(crate) const NO_STARVATION: &str = "no request starves within its priority";

/// The models whose requests are scheduled.
const MODELS: [&str; 2] = [MODEL, BATCH_MODEL];
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Time for a message's second hop, and for the scheduler's next tick.
const MARGIN_MS: u64 = 400;
/// Within this time, the client may repeat one call unchanged at other nodes.
const CALL_TIME_MS: u64 = 500;
/// Time in which the last requests end, and their leases run out.
const DRAIN_TIME: Duration = Duration::from_secs(20);

/// What became of the requests of some runs. A simulation in which no request waits would prove
/// little.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestCounts {
    /// Requests that got a plan from a node.
    pub decided: u64,
    /// The part of them that has waited in the queue.
    pub waited: u64,
    /// Requests that were refused at their deadline, or by admission.
    pub refused: u64,
    /// Requests that waited again after a failover, and whose age was checked.
    pub resubmitted: u64,
    /// Repeated calls whose plans were compared.
    pub compared: u64,
    /// Requests that no node has decided, so that their caller chose an engine.
    pub undecided: u64,
    /// Requests whose caller left before the decision.
    pub left: u64,
    /// Crashes of callers.
    pub crashes: u64,
}

impl AddAssign for RequestCounts {
    fn add_assign(&mut self, other: Self) {
        self.decided += other.decided;
        self.waited += other.waited;
        self.refused += other.refused;
        self.resubmitted += other.resubmitted;
        self.compared += other.compared;
        self.undecided += other.undecided;
        self.left += other.left;
        self.crashes += other.crashes;
    }
}

impl fmt::Display for RequestCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            decided,
            waited,
            refused,
            resubmitted,
            compared,
            undecided,
            left,
            crashes,
        } = self;
        write!(
            f,
            "requests: {decided} decided, {waited} of them after a wait; {refused} refused; {resubmitted} kept their age after a failover; {compared} repeated; \
             {undecided} without a node's decision; {left} left; {crashes} crashes of callers"
        )
    }
}

#[derive(Debug, Default)]
pub(crate) struct RequestChecker(Mutex<Seen>);

#[derive(Debug, Default)]
struct Seen {
    /// By request id.
    holds: BTreeMap<u64, Hold>,
    /// The time of the first `Schedule` call, by request id.
    first_calls: BTreeMap<u64, u64>,
    /// The true age at which a request joined a wait list, by the ids of list and request.
    enlisted_ages: BTreeMap<(u64, u64), u64>,
    /// The requests whose end has reached a node, with the first such node and its latest process.
    arrived_ends: BTreeMap<u64, (u64, u64)>,
    /// The ends that were repeated after a restart of that node, which has lost its count and
    /// counts them anew.
    ends_after_restart: u64,
    /// The part of them whose call was neither cancelled nor cut short by a crash.
    accepted_ends: BTreeSet<u64>,
    /// All processes so far. The counts of a killed one still matter.
    servers: Vec<Arc<Server>>,
    /// The requests whose callers are still at work.
    running: u64,
    counts: RequestCounts,
}

/// For how long the messages about a request allow a node to keep it.
#[derive(Debug, Clone, Copy, Default)]
struct Hold {
    until_ms: u64,
    /// The longest time that any one of them has allowed.
    longest_ms: u64,
}

/// Identifies the one scheduler that all nodes use. If it is equal at two times, no other one has
/// decided in between.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StableScheduler {
    node: u64,
    /// For each process: its node, its run, the terms of its shards, and the calls that it could
    /// not forward.
    processes: Vec<(u64, u64, Vec<u64>, u64)>,
}

impl StableScheduler {
    /// Returns `None` unless exactly one node schedules the model, and no other would forward
    /// calls to a former leader.
    pub(crate) fn find(world: &World) -> Option<Self> {
        let all = world.network.all_running();
        let schedules = |running: &&Arc<Running>| running.services.schedules(DEFAULT_TENANT, MODEL);
        let [scheduling] = all.iter().filter(schedules).collect::<Vec<_>>()[..] else {
            return None;
        };
        let leaders = |running: &Running| {
            running
                .cluster
                .status()
                .into_iter()
                .map(|shard| shard.leader)
        };
        let disagrees = |running: &Arc<Running>| {
            let mut pairs = leaders(running).zip(leaders(scheduling));
            pairs.any(|pair| matches!(pair, (Some(one), Some(other)) if one != other))
        };
        if all.iter().any(disagrees) {
            return None;
        }
        let describe = |running: &Arc<Running>| {
            let terms = running.cluster.status().into_iter().map(|shard| shard.term);
            let process = &running.process;
            (
                process.node,
                process.number,
                terms.collect(),
                scheduler_state(running, MODEL).unforwarded,
            )
        };
        Some(Self {
            node: scheduling.process.node,
            processes: all.iter().map(describe).collect(),
        })
    }

    pub(crate) fn has_request(&self, world: &World, id: u64) -> bool {
        let running = world.network.running(self.node);
        running.is_some_and(|running| scheduler_state(&running, MODEL).open_requests.contains(&id))
    }
}

fn scheduler_state(running: &Running, model: &str) -> SchedulerState {
    let state = running.services.scheduler_state(DEFAULT_TENANT, model);
    state.unwrap_or_default()
}

/// Counts a request as running until it is dropped.
pub(crate) struct RunningRequest<'a>(&'a RequestChecker);

impl Drop for RunningRequest<'_> {
    fn drop(&mut self) {
        self.0.0.lock().running -= 1;
    }
}

impl RequestChecker {
    pub(crate) fn process_started(&self, server: &Arc<Server>) {
        self.0.lock().servers.push(Arc::clone(server));
    }

    pub(crate) fn begin_request(&self) -> RunningRequest<'_> {
        self.0.lock().running += 1;
        RunningRequest(self)
    }

    /// Records that a node has got a message which allows it to keep a request for `hold_ms`.
    pub(crate) fn named(&self, id: u64, now_ms: u64, hold_ms: u64) {
        let mut seen = self.0.lock();
        let hold = seen.holds.entry(id).or_default();
        hold.until_ms = hold.until_ms.max(now_ms + hold_ms);
        hold.longest_ms = hold.longest_ms.max(hold_ms);
    }

    /// Records a `Schedule` call, and returns the time since the request's first one.
    pub(crate) fn true_age_ms(&self, id: u64, now_ms: u64) -> u64 {
        now_ms - *self.0.lock().first_calls.entry(id).or_insert(now_ms)
    }

    /// Records that a node has put a request of this true age into a wait list.
    pub(crate) fn enlisted(&self, list_id: u64, id: u64, age_ms: u64) {
        self.0.lock().enlisted_ages.insert((list_id, id), age_ms);
    }

    /// Checks that the wait in a decision includes the time before the request joined the list.
    pub(crate) fn check_age(&self, world: &World, list_id: u64, decision: &v1::WaitDecision) {
        let id = decision.request_id;
        let age_ms = self.0.lock().enlisted_ages.remove(&(list_id, id));
        let (Some(age_ms), Some(response)) = (age_ms, &decision.response) else {
            return;
        };
        if response.plan.is_empty() || age_ms <= CALL_TIME_MS {
            return;
        }
        self.count(|counts| counts.resubmitted += 1);
        let waited_ms = u64::from(response.waited_ms);
        if waited_ms + CALL_TIME_MS < age_ms {
            let detail =
                format!("request {id:x} came after {age_ms} ms, and has waited {waited_ms} ms");
            world.checker.fail(AGE, detail);
        }
    }

    /// Records that a node has got the ends of these requests.
    pub(crate) fn ends_arrived(&self, process: &ProcessRun, ids: &[u64]) {
        let mut seen = self.0.lock();
        for id in ids {
            let (node, run) = seen
                .arrived_ends
                .entry(*id)
                .or_insert((process.node, process.number));
            if *node == process.node && *run != process.number {
                *run = process.number;
                seen.ends_after_restart += 1;
            }
        }
    }

    /// Records that a node has answered the call with these ends.
    pub(crate) fn ends_accepted(&self, ids: Vec<u64>) {
        self.0.lock().accepted_ends.extend(ids);
    }

    pub(crate) fn count(&self, change: impl FnOnce(&mut RequestCounts)) {
        change(&mut self.0.lock().counts);
    }

    pub(crate) fn counts(&self) -> RequestCounts {
        self.0.lock().counts
    }

    /// Checks all nodes at an interval. Never returns.
    pub(crate) async fn watch(world: Arc<World>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            for running in world.network.all_running() {
                for model in MODELS {
                    world.requests.check_node(&world, &running, model);
                }
            }
        }
    }

    fn check_node(&self, world: &World, running: &Running, model: &str) {
        let node = running.process.node;
        let state = scheduler_state(running, model);
        let open = state.open_requests.len();
        if state.ledger_requests > open {
            let in_ledger = state.ledger_requests;
            let detail = format!("node {node} has {open} requests, and {in_ledger} in its ledger");
            world.checker.fail(ONE_DECISION, detail);
        }
        let now_ms = world.trace.now_ms();
        let delays_end_ms = world.plan.delays_end_ms(now_ms);
        let seen = self.0.lock();
        for id in state.open_requests {
            let hold = seen.holds.get(&id).copied().unwrap_or_default();
            // A message that another node forwards may have been held back.
            let until_ms = hold.until_ms.max(delays_end_ms + hold.longest_ms);
            if now_ms > until_ms + MARGIN_MS {
                let detail = format!("node {node} still has request {id:x}, due at {until_ms} ms");
                world.checker.fail(LEASE, detail);
            }
        }
    }

    /// Waits until all callers have ended their requests and all ledgers are empty. Then checks the
    /// counts.
    pub(crate) async fn finish(&self, world: &World) {
        let mut left = DRAIN_TIME;
        while let Some(detail) = self.remainder(world) {
            if left.is_zero() || world.checker.violation().is_some() {
                return world.checker.fail(EMPTY_LEDGER, detail);
            }
            sleep(CHECK_INTERVAL).await;
            left = left.saturating_sub(CHECK_INTERVAL);
        }
        let seen = self.0.lock();
        let counted: u64 = seen
            .servers
            .iter()
            .map(|server| server.counted_requests())
            .sum();
        let arrived = seen.arrived_ends.len() as u64 + seen.ends_after_restart;
        let accepted = seen.accepted_ends.len() as u64;
        if !(accepted..=arrived).contains(&counted) {
            let detail = format!(
                "{arrived} ends have arrived, {accepted} were accepted, and {counted} were counted"
            );
            world.checker.fail(COUNTED_ONCE, detail);
        }
    }

    /// Describes a request that is left; `None` if there is none.
    fn remainder(&self, world: &World) -> Option<String> {
        let running = self.0.lock().running;
        if running > 0 {
            return Some(format!(
                "the callers of {running} requests have not finished"
            ));
        }
        world.network.all_running().iter().find_map(|running| {
            MODELS.into_iter().find_map(|model| {
                let state = scheduler_state(running, model);
                let is_empty = state.open_requests.is_empty()
                    && state.ledger_requests == 0
                    && state.backlog_tokens == 0;
                (!is_empty).then(|| format!("node {} has {state:?}", running.process.node))
            })
        })
    }
}
