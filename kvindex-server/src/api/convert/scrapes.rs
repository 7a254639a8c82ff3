//! Converts the scrapes of engines' metrics for routers.

use kvindex_engines::RankLoad;
use kvindex_proto::v1;

use crate::node::{AgedScrape, READ_INTERVAL};

/// Converts a scrape to an `EngineState` message.
pub(crate) fn engine_state(aged: &AgedScrape) -> v1::EngineState {
    let target = aged.scrape.target.clone();
    let pause = aged.scrape.pause();
    let unreadable = v1::EngineState {
        tenant: target.tenant,
        model: target.model,
        address: target.address,
        scrape_id: aged.scrape.id,
        age_ms: aged.age.as_millis() as u64,
        pause_ms: if pause > READ_INTERVAL {
            pause.as_millis() as u64
        } else {
            0
        },
        ..v1::EngineState::default()
    };
    let Some(metrics) = aged.scrape.metrics() else {
        return unreadable;
    };
    v1::EngineState {
        readable: true,
        asleep: metrics.is_asleep,
        progress: metrics.progress,
        running: metrics.running,
        waiting: metrics.waiting,
        ranks: metrics.load.ranks().iter().map(rank_gauges).collect(),
        ..unreadable
    }
}

fn rank_gauges(load: &RankLoad) -> v1::RankGauges {
    v1::RankGauges {
        rank: load.rank,
        running: load.scrape.running,
        waiting: load.scrape.waiting,
        kv_usage: load.scrape.kv_usage,
        progress: load.progress,
    }
}
