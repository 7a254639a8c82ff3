//! Converts the readings of engines' metrics for routers.

use kvindex_engines::RankLoad;
use kvindex_proto::v1;

use crate::node::AgedReading;

/// Converts a reading.
pub(crate) fn engine_state(aged: &AgedReading) -> v1::EngineState {
    let page = aged.reading.page.clone();
    let unreadable = v1::EngineState {
        tenant: page.tenant,
        model: page.model,
        address: page.address,
        reading_id: aged.reading.id,
        age_ms: aged.age.as_millis() as u64,
        ..v1::EngineState::default()
    };
    let Some(metrics) = aged.reading.metrics() else {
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
        running: load.reading.running,
        waiting: load.reading.waiting,
        kv_usage: load.reading.kv_usage,
    }
}
