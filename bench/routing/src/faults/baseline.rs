//! A plain balancer: it chooses the engine with the fewest requests, and retries a failed request once.
//!
//! It refuses a request that does not fit into its memory. It avoids an engine that accepts no connection, as a health
//! check once a second would.

use std::collections::BTreeMap;

use super::Balancer;
use super::network::{Answer, Call, Network, Reply};
use super::server::State;

/// A request at an engine.
struct Forwarded {
    call: Call,
    may_retry: bool,
}

pub(super) struct Baseline {
    open: BTreeMap<usize, Forwarded>,
    bytes: usize,
    /// By engine.
    requests: Vec<usize>,
    is_reachable: Vec<bool>,
    dice: fastrand::Rng,
}

impl Baseline {
    pub(super) fn new(network: &Network<'_>) -> Self {
        Self {
            open: BTreeMap::new(),
            bytes: 0,
            requests: vec![0; network.servers.len()],
            is_reachable: vec![true; network.servers.len()],
            dice: fastrand::Rng::with_seed(network.case.seed),
        }
    }

    fn forward(&mut self, network: &mut Network<'_>, order: usize, tried: Option<usize>) {
        let mut engines = Vec::from_iter(0..self.requests.len());
        engines.retain(|engine| self.is_reachable[*engine] && Some(*engine) != tried);
        self.dice.shuffle(&mut engines);
        let Some(engine) = engines
            .into_iter()
            .min_by_key(|engine| self.requests[*engine])
        else {
            return self.finish(network, order, Answer::Failed);
        };
        self.requests[engine] += 1;
        let call = network.send(engine, Some(order));
        let may_retry = tried.is_none();
        self.open.insert(order, Forwarded { call, may_retry });
    }

    fn take(&mut self, order: usize) -> Forwarded {
        let forwarded = self.open.remove(&order).expect("the request is open");
        self.requests[forwarded.call.engine] -= 1;
        forwarded
    }

    fn finish(&mut self, network: &mut Network<'_>, order: usize, answer: Answer) {
        self.bytes -= network.case.orders[order].bytes();
        network.answer(order, answer);
    }
}

impl Balancer for Baseline {
    fn arrive(&mut self, network: &mut Network<'_>, order: usize) {
        self.bytes += network.case.orders[order].bytes();
        if self.bytes > network.case.memory_bytes {
            return self.finish(network, order, Answer::Failed);
        }
        self.forward(network, order, None);
    }

    fn hear(&mut self, network: &mut Network<'_>, call: Call, reply: Reply) {
        let order = call.order.expect("the baseline sends no probes");
        if reply == Reply::FirstOutput {
            self.open
                .entry(order)
                .and_modify(|forwarded| forwarded.may_retry = false);
            return;
        }
        if reply == Reply::NotConnected {
            self.is_reachable[call.engine] = false;
        }
        let forwarded = self.take(order);
        match reply {
            Reply::Served => self.finish(network, order, Answer::Served),
            _ if forwarded.may_retry => self.forward(network, order, Some(call.engine)),
            _ => self.finish(network, order, Answer::Failed),
        }
    }

    fn cancel(&mut self, network: &mut Network<'_>, order: usize) {
        network.close(self.take(order).call);
        self.finish(network, order, Answer::Failed);
    }

    fn tick(&mut self, network: &mut Network<'_>) {
        for (is_reachable, server) in self.is_reachable.iter_mut().zip(&network.servers) {
            *is_reachable = server.state() != State::Dead;
        }
    }

    fn is_settled(&self) -> bool {
        self.open.is_empty() && self.bytes == 0
    }
}
