//! The engines and the clients, as a balancer reaches them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use kvindex_emulator::model::{EngineEvent, Job};

use super::Tally;
use super::case::{Case, Change, Effect, Order};
use super::server::{Server, State, Transition};

/// Seconds from a balancer to an engine.
const HOP_S: f64 = 0.005;
/// Seconds until an engine that has crashed has started again.
const RESTART_S: f64 = 60.0;
/// Tokens of a probe's prompt, and of its answer.
const PROBE_TOKENS: u64 = 2;

/// One sending of a request or a probe to an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Call {
    /// Also the number of its job in the engine.
    number: usize,
    pub(super) engine: usize,
    rank: usize,
    /// The position in the case's orders; `None` for a probe.
    pub(super) order: Option<usize>,
}

/// What a balancer hears of a call. All but `FirstOutput` end the call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reply {
    /// The first token of a stream, or a whole answer.
    FirstOutput,
    Served,
    NotConnected,
    /// Status 400 or 401.
    Rejected,
    Refused,
    Error,
    Broken,
}

/// How a request ends for its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    Served,
    Failed,
}

pub(super) struct Network<'a> {
    pub(super) case: &'a Case,
    pub(super) now: f64,
    /// One for each rank.
    pub(super) servers: Vec<Server>,
    pub(super) tally: Tally,
    /// The orders whose clients wait.
    pub(super) waiting: BTreeSet<usize>,
    /// Those that have a part of their answer.
    begun: BTreeSet<usize>,
    /// The calls that have not ended, by their numbers.
    calls: BTreeMap<usize, Call>,
    next_number: usize,
    /// The numbers of those with a generated token.
    generating: BTreeSet<usize>,
    /// Calls on their way, with the times of their arrival.
    in_transit: VecDeque<(f64, Call)>,
    /// In the order of their times.
    changes: VecDeque<Change>,
    replies: VecDeque<(Call, Reply)>,
}

impl<'a> Network<'a> {
    pub(super) fn new(case: &'a Case) -> Self {
        Self {
            case,
            now: 0.0,
            servers: case.fleet.iter().copied().map(Server::new).collect(),
            tally: Tally::default(),
            waiting: BTreeSet::new(),
            begun: BTreeSet::new(),
            calls: BTreeMap::new(),
            next_number: 0,
            generating: BTreeSet::new(),
            in_transit: VecDeque::new(),
            changes: case.changes.iter().copied().collect(),
            replies: VecDeque::new(),
        }
    }

    pub(super) fn time(&self) -> Duration {
        Duration::from_secs_f64(self.now)
    }

    pub(super) fn has_metrics(&self) -> bool {
        self.now < self.case.metrics_fail_s
    }

    /// Returns true if an engine accepts no connection. Its ranks die together.
    pub(super) fn is_dead(&self, engine: usize) -> bool {
        let mut ranks = self.case.ranks(engine);
        ranks.any(|rank| self.servers[rank].state() == State::Dead)
    }

    /// Sends a call without naming a rank. Like vLLM, the engine chooses its least loaded one.
    pub(super) fn send_to_engine(&mut self, engine: usize, order: Option<usize>) -> Call {
        let load = |rank: &usize| {
            let arriving = self
                .in_transit
                .iter()
                .filter(|(_, call)| call.rank == *rank);
            self.servers[*rank].requests() + arriving.count() as u64
        };
        let rank = self.case.ranks(engine).min_by_key(load);
        self.send(rank.expect("an engine has a rank"), order)
    }

    /// Sends an order to a rank, or else a probe.
    pub(super) fn send(&mut self, rank: usize, order: Option<usize>) -> Call {
        let number = self.next_number;
        self.next_number += 1;
        let call = Call {
            number,
            engine: self.case.engine(rank),
            rank,
            order,
        };
        self.calls.insert(number, call);
        self.in_transit.push_back((self.now + HOP_S, call));
        call
    }

    /// Closes a call whose caller has stopped waiting for it.
    pub(super) fn close(&mut self, call: Call) {
        self.calls.remove(&call.number);
        self.generating.remove(&call.number);
        self.servers[call.rank].abort(self.now, call.number);
    }

    /// Closes a call although its client still waits, and counts that if the engine works.
    pub(super) fn abort(&mut self, call: Call) {
        let server = &self.servers[call.rank];
        let is_harmful = match server.state() {
            State::Hanging | State::Dead => false,
            _ if server.looks_paused(self.now) => self.generating.contains(&call.number),
            _ => true,
        };
        if is_harmful {
            self.tally.aborted += 1;
        }
        self.close(call);
    }

    /// Ends an order.
    ///
    /// # Panics
    /// Panics if it has ended before.
    pub(super) fn answer(&mut self, order: usize, answer: Answer) {
        assert!(self.waiting.remove(&order), "a request has ended twice");
        let has_begun = self.begun.remove(&order);
        if answer == Answer::Failed && self.case.orders[order].effect == Effect::Harmless {
            self.tally.failed += 1;
            self.tally.cut += usize::from(has_begun);
        }
        let backlog_at_s = self.case.backlog_at_s;
        if answer == Answer::Served && self.case.orders[order].at_s <= backlog_at_s {
            self.tally.backlog_s = self.tally.backlog_s.max(self.now - backlog_at_s);
        }
    }

    /// Returns the streamed orders that a rank is decoding, with their tokens so far.
    pub(super) fn streams(&self, rank: usize) -> impl Iterator<Item = (usize, u64)> {
        let generated = self.servers[rank].generated(self.now);
        generated.filter_map(|(number, tokens)| {
            let call = self.calls.get(&number)?;
            let order = call.order?;
            self.is_streamed(*call).then_some((order, tokens))
        })
    }

    pub(super) fn kill_hanging_engines(&mut self) {
        for rank in 0..self.servers.len() {
            if self.servers[rank].state() == State::Hanging {
                self.apply(rank, Transition::To(State::Dead));
            }
        }
    }

    /// Returns true if no call is open, and no rank has a request.
    pub(super) fn is_idle(&self) -> bool {
        self.calls.is_empty() && self.servers.iter().all(|server| server.requests() == 0)
    }

    /// Returns the next reply to a call that is still open.
    pub(super) fn take_reply(&mut self) -> Option<(Call, Reply)> {
        while let Some((call, reply)) = self.replies.pop_front() {
            if !self.calls.contains_key(&call.number) {
                continue;
            }
            if reply == Reply::FirstOutput {
                self.begun.extend(call.order);
            } else {
                self.calls.remove(&call.number);
                self.generating.remove(&call.number);
            }
            return Some((call, reply));
        }
        None
    }

    pub(super) fn next_time(&self) -> f64 {
        let steps = self.servers.iter().map(Server::next_time);
        let arrival = self.in_transit.front().map(|(at_s, _)| *at_s);
        let change = self.changes.front().map(|change| change.at_s);
        steps
            .chain(arrival)
            .chain(change)
            .fold(f64::INFINITY, f64::min)
    }

    /// Lets the engines do all that is due at `now`.
    pub(super) fn advance(&mut self, now: f64) {
        self.now = self.now.max(now);
        for rank in 0..self.servers.len() {
            if self.servers[rank].next_time() <= self.now {
                self.end_steps(rank);
            }
        }
        while let Some(change) = self.changes.front().copied()
            && change.at_s <= self.now
        {
            self.changes.pop_front();
            self.apply(change.rank, change.transition);
        }
        while let Some((at_s, call)) = self.in_transit.front().copied()
            && at_s <= self.now
        {
            self.in_transit.pop_front();
            if self.calls.contains_key(&call.number) {
                self.deliver(call);
            }
        }
    }

    fn is_streamed(&self, call: Call) -> bool {
        call.order
            .is_some_and(|order| self.case.orders[order].is_streamed())
    }

    fn end_steps(&mut self, rank: usize) {
        for event in self.servers[rank].end_steps() {
            match event {
                EngineEvent::FirstToken { request, .. } => {
                    let call = self.calls[&request];
                    self.generating.insert(request);
                    if self.is_streamed(call) {
                        self.replies.push_back((call, Reply::FirstOutput));
                    }
                }
                EngineEvent::Finished(number) => {
                    let call = self.calls[&number];
                    if call.order.is_some() && !self.is_streamed(call) {
                        self.replies.push_back((call, Reply::FirstOutput));
                    }
                    self.replies.push_back((call, Reply::Served));
                }
                EngineEvent::Stored { .. }
                | EngineEvent::Removed(_)
                | EngineEvent::HostTierChanged { .. } => {}
            }
        }
    }

    fn apply(&mut self, rank: usize, transition: Transition) {
        self.servers[rank].apply(self.now, transition);
        if transition != Transition::To(State::Dead) {
            return;
        }
        let first_in_transit = self
            .in_transit
            .front()
            .map_or(self.next_number, |(_, call)| call.number);
        for (_, call) in self.calls.range(..first_in_transit) {
            if call.rank == rank {
                self.replies.push_back((*call, Reply::Broken));
            }
        }
    }

    fn deliver(&mut self, call: Call) {
        let order = call.order.map(|order| &self.case.orders[order]);
        let server = &mut self.servers[call.rank];
        let reply = match (server.state(), order.map(|order| order.effect)) {
            (State::Dead, _) => Reply::NotConnected,
            (_, None) if self.case.needs_key => Reply::Rejected,
            (State::WithOtherKey, _) | (_, Some(Effect::Rejection)) => Reply::Rejected,
            (State::WithoutToolParser, _) if order.is_some_and(Order::has_tools) => Reply::Rejected,
            (State::Limited(limit), _) if server.requests() >= limit => Reply::Refused,
            (State::Failing, _) | (State::FailingRequests, Some(_)) => Reply::Error,
            (_, Some(Effect::Error)) => Reply::Error,
            (_, Some(Effect::Crash)) => return self.crash(call.engine),
            (_, Some(Effect::Harmless) | None) => {
                let probe = Job {
                    tokens: PROBE_TOKENS,
                    output: PROBE_TOKENS,
                    ..Job::default()
                };
                let mut job = order.map_or(probe, |order| order.request.job());
                job.number = call.number;
                return server.submit(self.now, job);
            }
        };
        self.replies.push_back((call, reply));
    }

    fn crash(&mut self, engine: usize) {
        let at_s = self.now + RESTART_S;
        let position = self.changes.partition_point(|change| change.at_s <= at_s);
        for rank in self.case.ranks(engine) {
            self.apply(rank, Transition::To(State::Dead));
            let transition = Transition::To(State::Running);
            self.changes.insert(
                position,
                Change {
                    at_s,
                    rank,
                    transition,
                },
            );
        }
    }
}
