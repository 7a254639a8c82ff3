//! Reads the load of the engines from their metrics, which include the requests of other replicas.

use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinError, JoinSet};

use crate::fleet::Fleet;
use crate::forward::Forwarder;

/// Time between two scrapes of an engine, and time limit of each.
pub const SCRAPE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_BYTES: usize = 8 << 20;
/// More requests than any engine holds. Keeps costs from overflowing.
const MAX_REQUESTS: f64 = 100_000.0;

const WAITING: [&str; 2] = ["vllm:num_requests_waiting", "sglang:num_queue_reqs"];
const RUNNING: [&str; 2] = ["vllm:num_requests_running", "sglang:num_running_reqs"];

/// Scrapes all engines without end. An engine without metrics has only the load that this replica has sent.
pub(super) async fn scrape_loop(fleet: Arc<Fleet>) {
    let forward = Forwarder::new(SCRAPE_INTERVAL);
    let mut scrapes = JoinSet::new();
    loop {
        while let Some(ended) = scrapes.try_join_next() {
            if let Err(Ok(panic)) = ended.map_err(JoinError::try_into_panic) {
                std::panic::resume_unwind(panic);
            }
        }
        let (mut engines, began) = (fleet.all(), tokio::time::Instant::now());
        engines.sort_by(|one, other| one.address.cmp(&other.address));
        // Spread over the interval, so that no burst delays a pick.
        let pause = SCRAPE_INTERVAL / engines.len().max(1) as u32;
        for (i, engine) in (0..).zip(engines) {
            tokio::time::sleep_until(began + pause * i).await;
            let forward = forward.clone();
            scrapes.spawn(async move {
                // An overloaded engine answers late. It keeps its last numbers.
                if let Some((_, page)) = forward.get(&engine, "/metrics", MAX_BYTES).await {
                    let page = std::str::from_utf8(&page).unwrap_or_default();
                    engine.set_reported_load(sum(page, WAITING), sum(page, RUNNING));
                }
            });
        }
        tokio::time::sleep_until(began + SCRAPE_INTERVAL).await;
    }
}

/// Adds up all series of these metrics.
fn sum(page: &str, names: [&str; 2]) -> u64 {
    let value = |line: &str| {
        let rest = names
            .iter()
            .find_map(|name| line.strip_prefix(name))
            .filter(|rest| rest.starts_with(['{', ' ']))?;
        rest.rsplit('}').next()?.split_whitespace().next()?.parse::<f64>().ok()
    };
    page.lines().filter_map(value).sum::<f64>().clamp(0.0, MAX_REQUESTS) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_all_ranks_are_added() {
        let page = "# TYPE vllm:num_requests_waiting gauge\n\
                    vllm:num_requests_waiting{engine=\"0\",model_name=\"a} 9\"} 2.0\n\
                    vllm:num_requests_waiting{engine=\"1\"} 3.0 1700000000\n\
                    vllm:num_requests_waiting_by_reason{reason=\"capacity\"} 5.0\n\
                    sglang:num_running_reqs 7\n";
        assert_eq!((sum(page, WAITING), sum(page, RUNNING)), (5, 7));
    }
}
