//! Counts the pulls (transfers of cached KV blocks between engines) that a model's scheduler
//! planned, by outcome.

use hashbrown::HashMap;
use kvindex_proto::v1;
use kvindex_scheduler::{EngineId, PullOutcome, PullReport, Scheduler};
use std::time::Duration;

use crate::schedule::fleet::ModelFleet;

/// Pull size, in tokens, for which the status reports the estimated time. Must match the protocol
/// field `ms_per_10k_tokens`.
const PRICED_TOKENS: u32 = 10_000;

/// Pull statistics of one model since its scheduler started.
#[derive(Debug, Default)]
pub(crate) struct PullStatistics {
    /// The model's totals. `ms_per_10k_tokens` is not set here.
    totals: v1::ModelPulls,
    sources: HashMap<EngineId, SourceCounts>,
}

/// Counts of the pulls from one source engine.
#[derive(Debug, Clone, Copy, Default)]
struct SourceCounts {
    pulls: u64,
    failed_or_slow: u64,
}

impl PullStatistics {
    pub(crate) fn record(&mut self, report: &PullReport) {
        let totals = &mut self.totals;
        let count = match report.outcome {
            PullOutcome::Done => &mut totals.done,
            PullOutcome::Slow => &mut totals.slow,
            PullOutcome::Failed => &mut totals.failed,
            _ => &mut totals.unknown,
        };
        *count += 1;
        totals.pulled_tokens += u64::from(report.pulled_tokens.unwrap_or(0));
        // Skip the time of failed pulls, which measures a timeout or nothing at all.
        if let Some(time) = report.time
            && matches!(report.outcome, PullOutcome::Done | PullOutcome::Slow)
        {
            totals.timed += 1;
            totals.total_ms += in_ms(time);
        }

        let source = self.sources.entry(report.source).or_default();
        source.pulls += 1;
        if matches!(report.outcome, PullOutcome::Failed | PullOutcome::Slow) {
            source.failed_or_slow += 1;
        }
    }

    pub(crate) fn retain_engines(&mut self, fleet: &ModelFleet) {
        self.sources
            .retain(|engine, _| fleet.get(*engine).is_some());
    }

    /// Returns the totals; `None` if no pull was planned, and none of the model's `engines` has a
    /// peer tier (a cache tier that other engines can pull from).
    pub(crate) fn describe_model(
        &self,
        scheduler: &Scheduler,
        fleet: &ModelFleet,
        engines: &[v1::EngineSchedule],
    ) -> Option<v1::ModelPulls> {
        let has_peer_tier = engines.iter().any(|engine| engine.peer.is_some());
        if !has_peer_tier && self.totals == v1::ModelPulls::default() {
            return None;
        }
        Some(v1::ModelPulls {
            ms_per_10k_tokens: in_ms(scheduler.pull_time(PRICED_TOKENS)),
            proven: fleet.peers.has_received_blocks,
            ..self.totals
        })
    }

    /// Returns an engine's peer status and pull counts; `None` if it has no peer tier.
    pub(crate) fn describe_engine(
        &self,
        now: Duration,
        scheduler: &Scheduler,
        fleet: &ModelFleet,
        engine: EngineId,
    ) -> Option<v1::PeerSchedule> {
        let status = scheduler.peer_status(now, engine)?;
        let counts = self.sources.get(&engine).copied().unwrap_or_default();
        Some(v1::PeerSchedule {
            peers: status.peers as u32,
            connected_peers: status.connected as u32,
            cooldown_ms: status.cooldown.map(|cooldown| cooldown.as_millis() as u64),
            host_fill: status.host_fill,
            source_pulls: counts.pulls,
            bad_source_pulls: counts.failed_or_slow,
            is_source: fleet.peers.sources.contains(engine),
        })
    }
}

fn in_ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
