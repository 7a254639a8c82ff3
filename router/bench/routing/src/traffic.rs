//! When requests arrive: at given times, or after the answer to an earlier one.

use std::ops::Range;

use kvindex_emulator::model::Stages;

use crate::setup::Setup;
use crate::trace::{Request, SESSION_COPIES};

/// The sessions of a whole trace start within the ramp, and are measured after the warm-up. In
/// seconds.
const RAMP_S: f64 = 600.0;
const WARM_UP_S: f64 = 900.0;
/// Longer pauses in a session are cut to this many seconds.
pub(crate) const MAX_PAUSE_S: f64 = 120.0;
/// Seconds for each token of an answer that is generated outside the fleet.
pub(crate) const REMOTE_TOKEN_S: f64 = 0.025;
/// Number of sessions that each concurrent client runs at least, on average.
pub(crate) const MIN_ROUNDS: usize = 3;

/// A request and its time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Start {
    pub(crate) at_s: f64,
    pub(crate) request: usize,
}

/// The arrivals of a run.
#[derive(Debug, Clone)]
pub(crate) struct Traffic {
    /// The arrivals that depend on no answer.
    pub(crate) starts: Vec<Start>,
    /// In a closed loop: the first requests of further sessions. The last one starts when a session
    /// ends.
    pub(crate) spare_sessions: Option<Vec<usize>>,
    /// The requests that arrive in this time are measured. It ends early if a closed loop has no
    /// session left.
    pub(crate) measured: Range<f64>,
}

impl Traffic {
    pub(crate) fn from_trace(requests: &[Request], setup: &Setup) -> Self {
        let mut random = fastrand::Rng::with_seed(setup.seed);
        if requests[0].session.is_none() {
            return Self {
                starts: timed_arrivals(requests, setup, &mut random),
                spare_sessions: None,
                measured: 0.0..f64::INFINITY,
            };
        }
        let clients = (setup.load * setup.engines as f64).round().max(1.0) as usize;
        let sessions = requests.chunk_by(|one, other| one.session == other.session);
        let mut sessions: Vec<_> = sessions.map(|session| session[0].number).collect();
        let distinct = sessions.len().div_ceil(SESSION_COPIES);
        sessions.truncate((MIN_ROUNDS * clients).next_multiple_of(distinct));
        random.shuffle(&mut sessions);
        let first = sessions.split_off(sessions.len().saturating_sub(clients));
        let start = |request| Start {
            at_s: RAMP_S * random.f64(),
            request,
        };
        Self {
            starts: first.into_iter().map(start).collect(),
            spare_sessions: Some(sessions),
            measured: WARM_UP_S..f64::INFINITY,
        }
    }

    /// Returns the arrival that follows the end of a request.
    pub(crate) fn next_after(
        &mut self,
        now: f64,
        ended: &Request,
        requests: &[Request],
        stages: Stages,
    ) -> Option<Start> {
        if ended.session.is_none() || now >= self.measured.end {
            return None;
        }
        let next = match requests.get(ended.number + 1) {
            Some(next_turn) if next_turn.session == ended.session => next_turn,
            _ => &requests[self.take_spare_session(now)?],
        };
        let answer_s = match stages {
            Stages::PrefillAndDecode => 0.0,
            Stages::Prefill => REMOTE_TOKEN_S * ended.output as f64,
        };
        Some(Start {
            at_s: now + answer_s + next.at_s.min(MAX_PAUSE_S),
            request: next.number,
        })
    }

    fn take_spare_session(&mut self, now: f64) -> Option<usize> {
        let first_request = self.spare_sessions.as_mut()?.pop();
        if first_request.is_none() {
            self.measured.end = now;
        }
        first_request
    }
}

fn timed_arrivals(requests: &[Request], setup: &Setup, random: &mut fastrand::Rng) -> Vec<Start> {
    let spec = setup.spec();
    let work_s: f64 = requests
        .iter()
        .map(|request| spec.prefill_s(request.tokens))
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
    let numbered = times.into_iter().enumerate();
    numbered
        .map(|(request, at_s)| Start { at_s, request })
        .collect()
}
