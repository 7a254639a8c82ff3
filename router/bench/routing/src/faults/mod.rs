//! Runs scenarios with faults, once with kvindex's rules and once with a plain balancer.
//!
//! | module | part |
//! |---|---|
//! | `case` | draws the faults |
//! | `server`, `network` | engines that can fail, and the calls to them |
//! | `gateway` | drives `kvindex-resilience` and the scheduler, as the router does |
//! | `baseline` | the plain balancer |

mod baseline;
mod case;
mod gateway;
mod network;
mod server;

use crate::router::Timer;
use baseline::Baseline;
pub(crate) use case::{Case, Cases, Fault, OVERLOAD};
use gateway::Gateway;
pub(crate) use gateway::Omission;
use network::{Call, Network, Reply};

/// Seconds between two ticks of a balancer.
const TICK_S: f64 = 1.0;
/// Seconds for which a run goes on after its last request, so that probes can end.
const SETTLING_S: f64 = 60.0;

/// The counts of one run.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Tally {
    /// Requests of well-behaved clients that got no complete answer.
    pub(crate) failed: usize,
    /// Those of them whose stream had begun. No balancer can retry these.
    pub(crate) cut: usize,
    /// Requests that the balancer has ended at an engine that runs, or at a paused one that had
    /// generated a token.
    pub(crate) aborted: usize,
    pub(crate) ejections: usize,
    /// Seconds from the case's `backlog_at_s` to the last answer to a request that had arrived by
    /// then.
    pub(crate) backlog_s: f64,
    /// Whether every counter of the balancer and of the engines has returned to zero.
    pub(crate) is_settled: bool,
}

/// Forwards the orders of a case. It ends each with [`Network::answer`].
trait Balancer {
    fn arrive(&mut self, network: &mut Network<'_>, order: usize);

    fn hear(&mut self, network: &mut Network<'_>, call: Call, reply: Reply);

    /// Ends an order whose client has left.
    fn cancel(&mut self, network: &mut Network<'_>, order: usize);

    fn tick(&mut self, network: &mut Network<'_>);

    /// Called after each event, and at [`next_time`](Self::next_time).
    fn advance(&mut self, _network: &mut Network<'_>) {}

    fn next_time(&self) -> f64 {
        f64::INFINITY
    }

    /// Returns true if all its counters are zero.
    fn is_settled(&self) -> bool;
}

impl Case {
    pub(crate) fn run_baseline(&self) -> Tally {
        let network = Network::new(self);
        run(Baseline::new(&network), network)
    }

    /// Runs kvindex, with all its rules or without one.
    pub(crate) fn run_kvindex(&self, omission: Option<Omission>) -> Tally {
        let network = Network::new(self);
        run(Gateway::new(&network, omission), network)
    }
}

fn run(mut balancer: impl Balancer, mut network: Network<'_>) -> Tally {
    let orders = &network.case.orders;
    let mut next_order = 0;
    let mut ticks = Timer::new(TICK_S);
    let mut busy_until = 0.0;
    loop {
        if next_order < orders.len() || !network.waiting.is_empty() {
            busy_until = network.now;
        } else {
            // An engine that hangs is probed for as long as it does.
            network.kill_hanging_engines();
            let is_settled = balancer.is_settled() && network.is_idle();
            if is_settled || network.now > busy_until + SETTLING_S {
                return Tally {
                    is_settled,
                    ..network.tally
                };
            }
        }
        let arrives_at = orders
            .get(next_order)
            .map_or(f64::INFINITY, |order| order.at_s);
        let timer_at = ticks.next.min(balancer.next_time());
        network.advance(network.next_time().min(arrives_at).min(timer_at));
        while let Some((call, reply)) = network.take_reply() {
            balancer.hear(&mut network, call, reply);
        }
        if arrives_at <= network.now {
            network.waiting.insert(next_order);
            balancer.arrive(&mut network, next_order);
            next_order += 1;
        }
        if ticks.has_fired(network.now) {
            let is_late = |order: &usize| orders[*order].deadline_s() <= network.now;
            for order in network
                .waiting
                .iter()
                .copied()
                .filter(is_late)
                .collect::<Vec<_>>()
            {
                balancer.cancel(&mut network, order);
            }
            balancer.tick(&mut network);
        }
        balancer.advance(&mut network);
    }
}
