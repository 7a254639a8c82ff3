//! Detects *silent* engines, which make no progress while requests wait, and judges the results of
//! *probes*, the gateway's own test requests.
//!
//! Silence counts against an engine only while it has a *witness*: a peer that makes progress. For
//! example, engine A stops at 0 s and B is idle. At 3 s, A is silent and both are probed. B serves
//! its probe, so from then on A is silent *alone*. At 7 s, A is ejected, and its requests without
//! generated tokens move to other engines. At 303 s, its remaining requests are abandoned too. If B
//! had stopped as well, nothing would have happened.
//!
//! If most engines stop together, they are probably paused, and will not resume at the same moment.
//! Their waiting requests then stay until a peer has worked for
//! [`Rules::abandon_after`](crate::Rules::abandon_after). Otherwise the first engine to resume
//! would get the backlog of the whole fleet.

use super::{Action, Breakers};
use crate::breaker::{Breaker, PeerGroup};
use crate::errors::Evidence;
use crate::silence::Silence;
use crate::{Condition, EjectionReason, EngineKey, MetricsView, Observation, Probe, TICK};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a peer counts as a witness after it last made progress. A scrape of its metrics is
/// usually less than 2.3 s old.
const WITNESS_TIME: Duration = Duration::from_secs(3);
/// Errors of requests that were not retried (*lone* errors) count against an engine only if, within
/// this window, its peers served a request and had no error. The window covers a client's usual
/// pauses between its own retries, so a bad request would have failed at a peer too within it.
pub(super) const COMPARISON_TIME: Duration = Duration::from_secs(10);

/// The state of a silent engine's peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Company {
    /// At least one peer is making progress.
    Witness,
    /// No peer is making progress, and at least one is silent too.
    Paused,
    Unknown,
}

impl Breakers {
    /// Advances the time. Call it once per [`TICK`], with an observation of every engine.
    ///
    /// A late call counts as only one tick, because a frozen gateway could not observe its engines.
    pub fn tick(&mut self, now: Duration, engines: &[Observation<'_>]) {
        let ticked_at = self.ticked_at.replace(now);
        let elapsed = ticked_at.map_or(TICK, |ticked_at| now.saturating_sub(ticked_at).min(TICK));
        for observation in engines {
            self.update(now, observation.engine, |breaker| {
                observe(breaker, observation, elapsed);
                breaker.answering_since = answering_since(now, breaker.worked_at, observation);
            });
            self.watch_ranks(now, observation, elapsed);
        }
        let mut companies = BTreeMap::new();
        for observation in engines {
            let Some(breaker) = self.engines.get(&observation.engine) else {
                continue;
            };
            if !breaker.silence.is_silent(&self.rules) {
                continue;
            }
            let peers = breaker.peers;
            let (company, have_most_stopped) = *companies.entry(peers).or_insert_with(|| {
                self.seek_witness(now, peers);
                (self.company(now, peers), self.have_most_stopped(peers))
            });
            if have_most_stopped {
                self.update(now, observation.engine, |breaker| {
                    breaker.silence.is_part_of_pause = true;
                    breaker.silence.in_minority = Duration::ZERO;
                });
            }
            match company {
                Company::Witness => self.count_alone(now, observation, elapsed),
                Company::Paused => {
                    self.update(now, observation.engine, |breaker| {
                        breaker.silence.alone = Duration::ZERO;
                        breaker.silence.in_minority = Duration::ZERO;
                    });
                }
                Company::Unknown => {}
            }
        }
    }

    /// Records the result of the probe that [`Action::Probe`] has asked for.
    pub fn probed(&mut self, now: Duration, engine: EngineKey, result: Probe) {
        let rules = self.rules;
        let is_at_fault = match result {
            Probe::Failed | Probe::NotListening => true,
            // Only a trial shows whether an ejected engine fails more than its probes.
            Probe::Erred => self
                .engines
                .get(&engine)
                .is_some_and(|breaker| !breaker.is_open()),
            Probe::Refused => false,
            Probe::Served | Probe::Rejected | Probe::TimedOut => {
                self.errors_show_fault(now, engine)
            }
        };
        self.update(now, engine, |breaker| {
            breaker.probing.is_open = false;
            if breaker.condition == Condition::Asleep {
                return;
            }
            breaker.probing.last_result = Some(result);
            if result == Probe::Served {
                breaker.record_work(now);
            } else {
                breaker.silence.probe = Some(result);
            }
            if result == Probe::Refused {
                breaker.run.clear();
            }
            let is_answered = matches!(
                result,
                Probe::Served | Probe::Rejected | Probe::Refused | Probe::Erred
            );
            if is_at_fault {
                breaker.eject(now, EjectionReason::Errors);
            } else if is_answered {
                breaker.offer_trial(now, &rules);
            }
        });
    }

    fn watch_ranks(&mut self, now: Duration, engine: &Observation<'_>, elapsed: Duration) {
        let Some(breaker) = self.engines.get_mut(&engine.engine) else {
            return;
        };
        if engine.metrics != MetricsView::ShowsWork {
            return;
        }
        let last_work = engine.ranks.iter().filter_map(|work| work.worked_at).max();
        let is_working = last_work.is_some_and(|worked_at| now < worked_at + WITNESS_TIME);
        for &work in engine.ranks {
            let has_witness = is_working && work.worked_at < last_work;
            let silence = breaker.rank_silences.entry(work.rank).or_default();
            let hang = silence.pass(elapsed, work, engine, has_witness, &self.rules);
            let action = hang.map(|hang| Action::Hangs(engine.engine, hang));
            self.actions.extend(action);
        }
    }

    fn errors_show_fault(&self, now: Duration, engine: EngineKey) -> bool {
        let breaker = self.engines.get(&engine);
        let Some(breaker) = breaker.filter(|breaker| breaker.is_in_service()) else {
            return false;
        };
        let is_recent =
            |time: Option<Duration>| time.is_some_and(|time| now < time + COMPARISON_TIME);
        match breaker
            .run
            .evidence(now, &breaker.successes, breaker.answering_since)
        {
            None => false,
            Some(Evidence::Confirmed) => true,
            Some(Evidence::Lone) => {
                let peers = || self.peers_in_service(engine);
                peers().any(|peer| is_recent(peer.successes.last_at))
                    && !peers().any(|peer| is_recent(peer.error_at))
            }
        }
    }

    fn company(&self, now: Duration, peers: PeerGroup) -> Company {
        if !self.rules.needs_witness || self.has_work_within(WITNESS_TIME, now, peers) {
            Company::Witness
        } else if self.count_stopped(peers) > 1 {
            Company::Paused
        } else {
            Company::Unknown
        }
    }

    /// Returns true if most engines have stopped, which suggests a fleet-wide pause rather than
    /// individual faults.
    fn have_most_stopped(&self, peers: PeerGroup) -> bool {
        let stopped = self.count_stopped(peers);
        self.rules.needs_witness && stopped > 1 && 2 * stopped > self.substitutes(peers).count()
    }

    fn count_stopped(&self, peers: PeerGroup) -> usize {
        let stopped = self.substitutes(peers).filter(|(_, breaker)| {
            breaker.silence.is_silent(&self.rules) || breaker.silence.probe == Some(Probe::TimedOut)
        });
        stopped.count()
    }

    fn has_work_within(&self, time: Duration, now: Duration, peers: PeerGroup) -> bool {
        self.substitutes(peers).any(|(_, breaker)| {
            let has_worked = breaker
                .worked_at
                .is_some_and(|worked_at| now < worked_at + time);
            has_worked && !breaker.silence.is_silent(&self.rules)
        })
    }

    /// Probes the peer that is most likely to serve the probe, unless a peer made progress within
    /// the last tick.
    fn seek_witness(&mut self, now: Duration, peers: PeerGroup) {
        if self.has_work_within(TICK, now, peers) {
            return;
        }
        let idle = self.substitutes(peers).filter(|(_, breaker)| {
            breaker.is_in_service()
                && !breaker.silence.is_silent(&self.rules)
                && breaker.probing.may_begin(now)
                && !matches!(
                    breaker.probing.last_result,
                    Some(Probe::Rejected | Probe::Erred)
                )
        });
        let best =
            idle.max_by_key(|(_, breaker)| (breaker.silence.probe.is_none(), breaker.worked_at));
        if let Some((engine, _)) = best {
            self.update(now, engine, |breaker| breaker.probing.is_wanted = true);
        }
    }

    fn count_alone(&mut self, now: Duration, observation: &Observation<'_>, elapsed: Duration) {
        let rules = self.rules;
        let mut hang = None;
        self.update(now, observation.engine, |breaker| {
            if !breaker.silence.is_attributable() {
                return;
            }
            breaker.silence.alone += elapsed;
            breaker.silence.in_minority += elapsed;
            hang = breaker
                .silence
                .hang(breaker.worked_at, observation.metrics, &rules);
            if breaker.silence.is_stall(&rules) {
                breaker.eject(now, EjectionReason::Stalled);
            }
        });
        if let Some(hang) = hang {
            self.actions.push(Action::Hangs(observation.engine, hang));
        }
    }
}

fn observe(breaker: &mut Breaker, observation: &Observation<'_>, elapsed: Duration) {
    if let Some(worked_at) = observation.worked_at
        && observation.worked_at > breaker.worked_at
    {
        breaker.record_work(worked_at);
    } else if breaker.condition == Condition::Asleep {
        breaker.silence = Silence::default();
    } else {
        breaker.silence.pass(elapsed, observation);
    }
}

/// Returns the send time of the oldest request for which the engine is generating a response.
fn answering_since(
    now: Duration,
    worked_at: Option<Duration>,
    observation: &Observation<'_>,
) -> Option<Duration> {
    if now >= worked_at? + WITNESS_TIME {
        return None;
    }
    let open = observation.open.iter();
    open.filter(|attempt| !attempt.waits_for_client && attempt.may_have_tokens(worked_at))
        .map(|attempt| attempt.sent_at)
        .min()
}
