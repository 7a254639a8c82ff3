//! vLLM's counters for *pulls*, in which an engine fetches a cached prefix from the host memory of
//! another engine, its *peer*.
//!
//! Sources: vLLM's `v1/metrics/loggers.py` and `v1/kv_offload/tiering/metrics.py`. The pulling
//! engine exports the counters, and they do not identify the source. A pull from a dead or frozen
//! source fails in the lookup before the transfer, so it is not counted.

use kvindex_net::MetricSample;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A metric with one series for each offload tier, exported from the engine's first step on.
const TIERS: &str = "vllm:kv_offload_config_info";
const CACHED_BY_SOURCE: &str = "vllm:prompt_tokens_cached_by_source_total";
const TRANSFERS: &str = "vllm:kv_offload_tiering_promotion_latency_seconds_count";
const TRANSFER_SECONDS: &str = "vllm:kv_offload_tiering_promotion_latency_seconds_sum";
/// vLLM's name for the peer tier, and for tokens that come from another engine.
const PEER: &str = "p2p";

/// The pulls of an engine with all its ranks, since its start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullCounters {
    /// Prompt tokens that came from other engines. A decode engine also counts those from its
    /// prefill engines.
    pub tokens: u64,
    /// Successful transfers from a peer's host tier to the engine's own. One pull may take several.
    pub transfers: u64,
    /// Total time of the successful transfers, excluding the lookup before and the load onto the
    /// device after.
    pub transfer_time: Duration,
    /// Transfers that began and failed.
    pub failed_transfers: u64,
}

impl PullCounters {
    /// The series that [`Self::parse`] reads.
    pub(crate) const SERIES: [&str; 4] = [TIERS, CACHED_BY_SOURCE, TRANSFERS, TRANSFER_SECONDS];

    /// Returns the counters of a scrape; `None` unless the engine has a peer tier.
    pub(crate) fn parse(samples: &[MetricSample<'_>]) -> Option<Self> {
        if !samples.iter().any(is_of_peer_tier) {
            return None;
        }
        let transfer_counter = |name: &str, result: &str| {
            sum(samples.iter().filter(|sample| {
                sample.name == name
                    && is_of_peer_tier(sample)
                    && sample.label("result") == Some(result)
            }))
        };
        let from_peers = samples.iter().filter(|sample| {
            sample.name == CACHED_BY_SOURCE && sample.label("source") == Some(PEER)
        });
        let seconds = transfer_counter(TRANSFER_SECONDS, "success");
        Some(Self {
            tokens: sum(from_peers) as u64,
            transfers: transfer_counter(TRANSFERS, "success") as u64,
            transfer_time: Duration::try_from_secs_f64(seconds).unwrap_or_default(),
            failed_transfers: transfer_counter(TRANSFERS, "failure") as u64,
        })
    }

    /// Returns the increase since an `earlier` scrape. If a counter has fallen, the engine has
    /// restarted, so the current values are returned in full.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        self.checked_sub(earlier).unwrap_or(self)
    }

    fn checked_sub(self, other: Self) -> Option<Self> {
        Some(Self {
            tokens: self.tokens.checked_sub(other.tokens)?,
            transfers: self.transfers.checked_sub(other.transfers)?,
            transfer_time: self.transfer_time.checked_sub(other.transfer_time)?,
            failed_transfers: self.failed_transfers.checked_sub(other.failed_transfers)?,
        })
    }
}

/// Returns true if the sample describes a peer tier. The `tier` label consists of position and
/// type, such as `1:p2p`.
fn is_of_peer_tier(sample: &MetricSample<'_>) -> bool {
    let tier = sample.label("tier").and_then(|tier| tier.split_once(':'));
    tier.is_some_and(|(_, kind)| kind == PEER)
}

fn sum<'a>(samples: impl Iterator<Item = &'a MetricSample<'a>>) -> f64 {
    samples.filter_map(MetricSample::value).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn increase_survives_a_restart() {
        let scrape = |tokens, transfers| PullCounters {
            tokens,
            transfers,
            ..PullCounters::default()
        };
        assert_eq!(scrape(900, 5).since(scrape(500, 3)), scrape(400, 2));
        assert_eq!(scrape(900, 1).since(scrape(500, 3)), scrape(900, 1));
    }
}
