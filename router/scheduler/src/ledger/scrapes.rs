//! Reconciles the ledger (the scheduler's record of requests in flight) with an engine's metrics,
//! which take precedence over callers' reports.
//!
//! If the engine shows more sequences than the ledger, other clients use it, and they count as
//! load. If it shows fewer, a caller invented or abandoned a reservation. The metrics do not
//! identify which one, so those with the least evidence are *discounted*: they stay reserved until
//! their callers end them, but do not count as load. A real request that is discounted by mistake
//! still counts through the engine's metrics.
//!
//! Callers may also *announce* requests that they placed themselves. A caller could evade
//! discounting by replacing or moving those before they are expected in the metrics. So the ledger
//! stops accepting announcements for an engine at which they are repeatedly missing
//! (`announcements.rs`).

use kvindex_core::internal::EngineScrape;
use std::cmp::Reverse;
use std::time::Duration;

use super::Ledger;
use super::engine::RankScrape;
use super::flight::Flight;
use crate::engine_set::{EngineId, EngineSet};
use crate::request::RequestId;

/// The time that a request may need to appear in its engine's metrics: it is sent and tokenized
/// first.
const TRANSIT_TIME: Duration = Duration::from_secs(1);
/// The time that a request may need to appear in the metrics if its caller confirmed sending it to
/// the engine that the scheduler chose. vLLM updates its gauges only after a step, and a step with
/// a prefill can take seconds.
const FIRST_STEP_TIME: Duration = Duration::from_secs(15);
/// How long the appearance of a prompt's blocks in the index proves that its request is at the
/// engine, regardless of the metrics.
const PROOF_TIME: Duration = Duration::from_secs(3);
/// The time that callers have to announce their open requests to a new scheduler after a failover.
/// They announce once a second.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(3);
/// Cap on the sequence counts in a scrape, above that of any real engine. Keeps sums from
/// overflowing.
const MAX_SHOWN: u32 = 1_000_000;

/// A request that a scrape should show.
struct ExpectedRequest {
    id: RequestId,
    engine: EngineId,
    tokens: u32,
    sequences: u32,
    evidence: ClaimSupport,
}

/// Evidence that a request is at its engine, weakest first. Missing sequences are attributed to
/// requests in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ClaimSupport {
    /// The only evidence is the caller's announcement.
    Announced,
    /// The engine may still be in the request's first step, and updates its metrics only after that
    /// step. Such a request explains missing sequences, but is not discounted.
    InFirstStep,
    Scheduled,
    /// The index shows that the engine is computing the prompt, or it did so earlier and the answer
    /// is still growing.
    Proven,
}

impl ClaimSupport {
    fn for_flight(flight: &Flight, now: Duration) -> Self {
        let output_at = flight.output.map_or(Duration::ZERO, |output| output.at);
        match flight.confirmed_at {
            Some(at) if now < at.max(output_at) + PROOF_TIME => Self::Proven,
            None if flight.is_placed_by_caller => Self::Announced,
            None if flight.awaits_first_step() && now < flight.reserved_at + FIRST_STEP_TIME => {
                Self::InFirstStep
            }
            _ => Self::Scheduled,
        }
    }
}

impl Ledger {
    pub(crate) fn expect_announcements(&mut self, now: Duration) {
        self.incomplete_until = now + ANNOUNCEMENT_TIME;
    }

    /// Reconciles the ledger with a scrape that covers `ranks`. `connecting` is the number of extra
    /// requests that the scrape may include, which only open connections between engines for KV
    /// transfers. O(requests of these ranks).
    pub(crate) fn record_scrape(
        &mut self,
        now: Duration,
        ranks: &[EngineId],
        scrape: EngineScrape,
        connecting: u32,
    ) {
        let known: EngineSet = ranks
            .iter()
            .copied()
            .filter(|rank| self.exists(*rank))
            .collect();
        let ranks: Vec<_> = known.iter().collect();
        if ranks.is_empty() {
            return;
        }
        let running = scrape.running.min(MAX_SHOWN);
        let waiting = scrape.waiting.min(MAX_SHOWN);
        let shown = running + waiting;
        self.discount_missing(now, &ranks, shown);
        self.check_announcements(now, &ranks, shown);

        // Compare the scrape with the ledger's peak sequence count since the last scrape, because
        // the metrics may still show a request that has ended.
        let mut own = connecting;
        let mut discounted = 0_u32;
        for rank in &ranks {
            let engine = self.engine_mut(*rank);
            own = own.saturating_add(engine.take_peak_sequences());
            discounted = discounted.saturating_add(engine.discounted.sequences);
        }
        let surplus = shown.saturating_sub(own);
        let rank_count = ranks.len() as u32;
        let usage = scrape.kv_usage.filter(|usage| (0.0..=1.0).contains(usage));
        let part = RankScrape {
            scrape: EngineScrape {
                running: running.div_ceil(rank_count),
                waiting: waiting.saturating_sub(connecting).div_ceil(rank_count),
                kv_usage: usage,
                ..scrape
            },
            surplus: f64::from(surplus) / f64::from(rank_count),
            has_other_clients: surplus > discounted,
            is_mean: rank_count > 1,
        };
        for rank in ranks {
            if !part.is_mean {
                self.check_progress(now, rank, usage);
            }
            self.engine_mut(rank).record_scrape(now, part);
            if now < self.incomplete_until {
                self.engine_mut(rank).forget_other_clients();
            }
            if surplus > 0 {
                self.engine_mut(rank).announcements.record_shown();
            }
            if self.engine(rank).is_shared(now) {
                self.drop_unproven_prompts(now, rank);
            }
        }
    }

    /// Treats a change in a rank's KV usage as progress. A rank that hangs under load keeps
    /// reporting a queue, which keeps its prefills from expiring, so only the frozen usage reveals
    /// the stall.
    fn check_progress(&mut self, now: Duration, rank: EngineId, usage: Option<f64>) {
        let engine = self.engine(rank);
        let Some((before, after)) = engine.measured.kv_usage.zip(usage) else {
            return;
        };
        if before != after {
            self.record_progress(now, rank);
            return;
        }
        let mut flights = engine
            .requests
            .iter()
            .map(|running| &self.flights[&running.id]);
        let is_overdue = |flight: &Flight| {
            let silent_since = flight.reserved_at.max(engine.working_until);
            flight.request.is_streamed
                && flight.awaits_first_step()
                && now >= silent_since + FIRST_STEP_TIME
        };
        if engine.has_queue() && self.is_present(rank) && flights.any(is_overdue) {
            self.stalls.begin(now, rank);
        }
    }

    /// Removes announced prompts from an engine's prefill backlog if the index has not confirmed
    /// them after `PROOF_TIME`. Used for an engine shared with other clients, whose requests would
    /// mask an invented one in the sequence count.
    fn drop_unproven_prompts(&mut self, now: Duration, engine: EngineId) {
        for request in self.expected_requests(now, &[engine]) {
            let is_old = self.flights[&request.id].reserved_at + PROOF_TIME <= now;
            if request.evidence == ClaimSupport::Announced && is_old {
                self.engine_mut(engine).prefills.remove(now, request.id);
            }
        }
    }

    /// Compares a scrape with the announced requests that are too recent to be checked
    /// individually.
    fn check_announcements(&mut self, now: Duration, ranks: &[EngineId], shown: u32) {
        let mut young = Vec::new();
        let mut unexplained = shown;
        for &engine in ranks {
            for running in &self.engine(engine).requests {
                let flight = &self.flights[&running.id];
                match flight.expected_since(engine) {
                    // Count only one sequence for an older request, even if it asked for several
                    // answers, because the other answers may have ended.
                    Some(since) if since + TRANSIT_TIME <= now => {
                        unexplained = unexplained.saturating_sub(1);
                    }
                    Some(_) if flight.is_placed_by_caller => young.push((running.id, engine)),
                    _ => {}
                }
            }
        }
        if young.is_empty() {
            return;
        }
        // The scrape only needs to show half of the recent requests, because a few are always in
        // transit or just ended.
        let are_shown = 2 * unexplained as usize >= young.len();
        for &rank in ranks {
            let announcements = &mut self.engine_mut(rank).announcements;
            if are_shown {
                announcements.record_shown();
            } else {
                announcements.record_missing(now);
            }
        }
        for (id, engine) in young {
            if self.engine(engine).announcements.are_doubted(now) {
                self.discount(now, id, engine);
            }
        }
    }

    /// Discounts as many sequences as are missing from both this scrape and the previous one.
    fn discount_missing(&mut self, now: Duration, ranks: &[EngineId], shown: u32) {
        let mut expected = self.expected_requests(now, ranks);
        let sequences = expected.iter().map(|request| request.sequences);
        let missing = sequences.fold(0, u32::saturating_add).saturating_sub(shown);
        let certain = missing.min(self.engine(ranks[0]).measured.missing_sequences);
        let mut unexplained = certain;
        if unexplained > 0 {
            // First assume that requests with several answers have finished some. Those answers end
            // at different times, and no caller reports that.
            expected.sort_by_key(|request| (request.evidence, Reverse(request.sequences)));
            for request in &expected {
                let ended = unexplained.min(request.sequences - 1);
                if ended > 0 && request.evidence != ClaimSupport::InFirstStep {
                    self.engine_mut(request.engine)
                        .end_sequences(request.id, ended);
                }
                unexplained -= ended;
            }
            expected.retain(|request| request.evidence != ClaimSupport::Proven);
            expected.sort_by_key(|request| (request.evidence, Reverse(request.tokens)));
            for request in expected.iter().take(unexplained as usize) {
                unexplained -= 1;
                if request.evidence == ClaimSupport::InFirstStep {
                    continue;
                }
                // Missing requests can indicate a hung rank, whose gauges are frozen. Mark a stall
                // only if the scrape covers a single rank, because a sum over several ranks does
                // not identify which one hangs.
                let is_stalled = ranks.len() == 1 && self.flights[&request.id].awaits_first_step();
                if is_stalled && self.is_present(request.engine) {
                    let since = now.max(self.engine(request.engine).working_until);
                    self.stalls.begin(since, request.engine);
                }
                self.discount(now, request.id, request.engine);
            }
        }
        self.engine_mut(ranks[0]).measured.missing_sequences = missing - certain + unexplained;
    }

    fn expected_requests(&self, now: Duration, ranks: &[EngineId]) -> Vec<ExpectedRequest> {
        let mut expected = Vec::new();
        for &engine in ranks {
            for running in &self.engine(engine).requests {
                let flight = &self.flights[&running.id];
                let since = flight.expected_since(engine);
                if since.is_some_and(|since| since + TRANSIT_TIME <= now) {
                    expected.push(ExpectedRequest {
                        id: running.id,
                        engine,
                        tokens: flight.request.tokens,
                        sequences: running.sequences,
                        evidence: ClaimSupport::for_flight(flight, now),
                    });
                }
            }
        }
        expected
    }

    fn discount(&mut self, now: Duration, id: RequestId, engine: EngineId) {
        let Some(mut flight) = self.flights.remove(&id) else {
            return;
        };
        if flight.placement.plan.is_pair() && flight.prefilled_at.is_none() {
            // With separate prefill and decode engines, the request may be missing because its
            // prefill ended unobserved. Assume so, and let the decode engine's metrics verify the
            // request.
            flight.prefilled_at = Some(now);
            self.engine_mut(engine).remove_request(now, id);
        } else if flight.discounted_by.is_none() {
            self.unload(now, id, &flight);
            if flight.confirmed_at.is_none() {
                self.forget_prompt(id, &flight);
            }
            flight.discounted_by = Some(engine);
            let discounted = &mut self.engine_mut(engine).discounted;
            discounted.requests += 1;
            discounted.sequences = discounted
                .sequences
                .saturating_add(flight.request.sequences);
        }
        self.flights.insert(id, flight);
    }
}
