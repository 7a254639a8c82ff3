//! Samples the number of waiting requests of each model, for the call `Traffic`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::Schedulers;
use crate::node::TrafficKey;

/// Interval between samples. Engines are not scraped more often than this.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Records a sample every `SAMPLE_INTERVAL`. Never returns.
pub(super) async fn run(schedulers: Arc<Schedulers>) {
    loop {
        let waiting = waiting_requests(&schedulers);
        schedulers.node.traffic().record_waiting(&waiting);
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

/// Returns each model's number of requests waiting in this node's queue and at the engines. Omits a
/// model if neither is known.
fn waiting_requests(schedulers: &Schedulers) -> BTreeMap<TrafficKey, u64> {
    let mut waiting = BTreeMap::new();
    for model in schedulers.all() {
        let key = TrafficKey::for_model(&model.key.tenant, &model.key.model);
        let (reservations, _) = model.lock();
        waiting.insert(key, reservations.scheduler.queue_load().requests as u64);
    }
    for aged in schedulers.node.scrapes().list(|_| true) {
        let scrape = aged.scrape;
        if let Some(at_engine) = scrape.metrics().and_then(|metrics| metrics.waiting) {
            let key = TrafficKey::for_model(&scrape.target.tenant, &scrape.target.model);
            let sum: &mut u64 = waiting.entry(key).or_default();
            *sum = sum.saturating_add(at_engine);
        }
    }
    waiting
}
