//! When requests arrive: at the scaled times of their trace, or in a closed loop of sessions.

use std::ops::Range;

use crate::setup::Setup;
use crate::trace::Request;
use kvindex_demo::model::prefill_s;

/// Sessions start within the ramp, and are measured after the warm-up. In seconds.
const RAMP_S: f64 = 600.0;
const WARM_UP_S: f64 = 900.0;
const MAX_PAUSE_S: f64 = 120.0;
/// Seconds for each token of an answer that is generated outside the fleet.
const REMOTE_TOKEN_S: f64 = 0.025;
/// Number of sessions that each concurrent client runs at least, on average.
const MIN_ROUNDS: usize = 3;

pub(crate) struct Traffic<'a> {
    requests: &'a [Request],
    decodes: bool,
    /// First requests of the sessions that have not started.
    sessions: Vec<usize>,
    /// The requests that arrive in this time are measured. It ends when no session is left.
    pub(crate) measured: Range<f64>,
}

impl<'a> Traffic<'a> {
    /// Returns the traffic, and the arrivals that depend on no answer.
    pub(crate) fn start(requests: &'a [Request], setup: Setup) -> (Self, Vec<(f64, usize)>) {
        let mut random = fastrand::Rng::with_seed(setup.seed);
        let mut traffic = Self {
            requests,
            decodes: setup.decodes,
            sessions: Vec::new(),
            measured: 0.0..f64::INFINITY,
        };
        if requests[0].session.is_none() {
            return (traffic, timed_arrivals(requests, setup, &mut random));
        }
        let clients = (setup.load * setup.engines as f64).round().max(1.0) as usize;
        let sessions = requests.chunk_by(|one, other| one.session == other.session);
        traffic.sessions = sessions.map(|session| session[0].number).collect();
        let distinct = traffic
            .sessions
            .len()
            .div_ceil(crate::trace::SESSION_COPIES);
        traffic
            .sessions
            .truncate((MIN_ROUNDS * clients).next_multiple_of(distinct));
        random.shuffle(&mut traffic.sessions);
        traffic.measured.start = WARM_UP_S;
        let first = traffic
            .sessions
            .split_off(traffic.sessions.len().saturating_sub(clients));
        (
            traffic,
            first
                .into_iter()
                .map(|request| (RAMP_S * random.f64(), request))
                .collect(),
        )
    }

    /// Returns the arrival that follows the end of a request.
    pub(crate) fn next_after(&mut self, now: f64, number: usize) -> Option<(f64, usize)> {
        let ended = &self.requests[number];
        if ended.session.is_none() || now >= self.measured.end {
            return None;
        }
        let next_turn = self
            .requests
            .get(number + 1)
            .filter(|next| next.session == ended.session);
        let Some(next) =
            next_turn.or_else(|| self.sessions.pop().map(|first| &self.requests[first]))
        else {
            self.measured.end = now;
            return None;
        };
        let answer_s = if self.decodes {
            0.0
        } else {
            REMOTE_TOKEN_S * ended.output as f64
        };
        Some((now + answer_s + next.at_s.min(MAX_PAUSE_S), next.number))
    }
}

fn timed_arrivals(
    requests: &[Request],
    setup: Setup,
    random: &mut fastrand::Rng,
) -> Vec<(f64, usize)> {
    let work_s: f64 = requests
        .iter()
        .map(|request| prefill_s(request.tokens))
        .sum();
    let duration_s = requests.last().map_or(0.0, |last| last.at_s).max(1e-3);
    let scale = work_s / (setup.load * setup.engines as f64) / duration_s;
    let mut times = Vec::with_capacity(requests.len());
    for burst in requests.chunk_by(|one, other| one.at_s == other.at_s) {
        let next = requests
            .get(times.len() + burst.len())
            .filter(|_| !setup.bursts);
        let gap = next.map_or(0.0, |next| next.at_s - burst[0].at_s);
        times.extend(
            burst
                .iter()
                .map(|request| (request.at_s + gap * random.f64()) * scale),
        );
    }
    times.sort_by(f64::total_cmp);
    times.into_iter().zip(0..).collect()
}
