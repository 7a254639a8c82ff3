//! A plain balancer: it chooses the engine with the fewest requests, and retries a failed request
//! once.
//!
//! It refuses a request that does not fit into its memory. It avoids an engine that accepts no
//! connection, as a health check once a second would.
//!
//! It has Envoy's outlier detection by `consecutive_5xx`, with the default numbers, except that
//! half of the engines may be ejected instead of a tenth. Like Envoy, it neither retries nor counts
//! a status 400 or 401.

use std::collections::BTreeMap;

use super::Balancer;
use super::network::{Answer, Call, Network, Reply};

const CONSECUTIVE_ERRORS: u32 = 5;
/// An ejection lasts this long, times the number of recent ejections.
const BASE_EJECTION_S: f64 = 30.0;
const MAX_EJECTION_S: f64 = 300.0;
/// Each interval without an ejection lowers that number by one.
const INTERVAL_S: f64 = 10.0;

/// What outlier detection knows about an engine.
#[derive(Debug, Clone, Copy, Default)]
struct Outlier {
    consecutive_errors: u32,
    ejections: f64,
    ejected_until_s: f64,
}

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
    outliers: Vec<Outlier>,
    dice: fastrand::Rng,
}

impl Baseline {
    pub(super) fn new(network: &Network<'_>) -> Self {
        Self {
            open: BTreeMap::new(),
            bytes: 0,
            requests: vec![0; network.case.engine_count()],
            is_reachable: vec![true; network.case.engine_count()],
            outliers: vec![Outlier::default(); network.case.engine_count()],
            dice: fastrand::Rng::with_seed(network.case.seed),
        }
    }

    fn forward(&mut self, network: &mut Network<'_>, order: usize, tried: Option<usize>) {
        let mut engines: Vec<_> = (0..self.requests.len()).collect();
        engines.retain(|engine| self.is_reachable[*engine] && Some(*engine) != tried);
        let is_in_service = |engine: &usize| self.outliers[*engine].ejected_until_s <= network.now;
        // Envoy's panic mode: ejected engines are better than none.
        if engines.iter().any(is_in_service) {
            engines.retain(is_in_service);
        }
        // An operator weights the engines by their ranks.
        let load = |engine: &usize| {
            self.requests[*engine] as f64 / network.case.ranks(*engine).len() as f64
        };
        self.dice.shuffle(&mut engines);
        let Some(engine) = engines
            .into_iter()
            .min_by(|one, other| load(one).total_cmp(&load(other)))
        else {
            return self.finish(network, order, Answer::Failed);
        };
        self.requests[engine] += 1;
        let call = network.send_to_engine(engine, Some(order));
        let may_retry = tried.is_none();
        self.open.insert(order, Forwarded { call, may_retry });
    }

    fn record_error(&mut self, now: f64, engine: usize) {
        let is_ejected = |outlier: &&Outlier| outlier.ejected_until_s > now;
        let may_eject =
            2 * (self.outliers.iter().filter(is_ejected).count() + 1) <= self.outliers.len();
        let outlier = &mut self.outliers[engine];
        outlier.consecutive_errors += 1;
        if outlier.consecutive_errors < CONSECUTIVE_ERRORS {
            return;
        }
        outlier.consecutive_errors = 0;
        if may_eject && outlier.ejected_until_s <= now {
            let quiet_intervals = ((now - outlier.ejected_until_s) / INTERVAL_S).floor();
            outlier.ejections = (outlier.ejections - quiet_intervals).max(0.0) + 1.0;
            outlier.ejected_until_s = now + MAX_EJECTION_S.min(BASE_EJECTION_S * outlier.ejections);
        }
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
        if matches!(reply, Reply::Served | Reply::Rejected) {
            self.outliers[call.engine].consecutive_errors = 0;
        } else {
            self.record_error(network.now, call.engine);
        }
        let forwarded = self.take(order);
        match reply {
            Reply::Served => self.finish(network, order, Answer::Served),
            Reply::Rejected => self.finish(network, order, Answer::Failed),
            _ if forwarded.may_retry => self.forward(network, order, Some(call.engine)),
            _ => self.finish(network, order, Answer::Failed),
        }
    }

    fn cancel(&mut self, network: &mut Network<'_>, order: usize) {
        network.close(self.take(order).call);
        self.finish(network, order, Answer::Failed);
    }

    fn tick(&mut self, network: &mut Network<'_>) {
        for (engine, is_reachable) in self.is_reachable.iter_mut().enumerate() {
            *is_reachable = !network.is_dead(engine);
        }
    }

    fn is_settled(&self) -> bool {
        self.open.is_empty() && self.bytes == 0
    }
}
