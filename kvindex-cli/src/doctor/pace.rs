//! Measures how many event batches the engines send, which decides a node's CPU time for events.

use kvindex_client::Client;
use kvindex_client::v1::{self, TrustState};
use kvindex_server::preflight::Finding;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

use crate::units::counted;

const CHECK: &str = "event pace";

/// The shortest time between the two listings that are compared.
const MIN_WINDOW: Duration = Duration::from_millis(500);

/// The batches that a fleet sends in a second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Pace {
    /// Number of streams that have sent a batch.
    streams: usize,
    pub(super) total: f64,
    /// The pace of the fastest stream.
    fastest: f64,
}

/// Lists the workers again, and compares the positions of their streams with those in `earlier`.
/// Returns a pace of zero if the node no longer answers.
pub(super) async fn measure(client: &Client, earlier: &[v1::Worker], listed_at: Instant) -> Pace {
    if positions(earlier).is_empty() {
        return Pace::default();
    }
    sleep_until(listed_at + MIN_WINDOW).await;
    let later = client.list_workers(v1::ListWorkersRequest::default()).await;
    later.map_or_else(
        |_| Pace::default(),
        |later| Pace::between(earlier, &later.workers, listed_at.elapsed()),
    )
}

/// Maps the worker, rank and generation of each stream to the number of its last batch. Leaves out
/// the streams that may be catching up, because a replay is faster than its engine.
fn positions(workers: &[v1::Worker]) -> BTreeMap<(&str, u32, u64), u64> {
    let mut positions = BTreeMap::new();
    for worker in workers {
        for stream in &worker.streams {
            if let Some(trust) = &stream.trust
                && let Some(seq) = trust.applied_seq
                && matches!(trust.state(), TrustState::Live | TrustState::Partial)
                && u128::from(trust.lag_ms) < MIN_WINDOW.as_millis()
            {
                let id = worker.worker_id.as_str();
                positions.insert((id, stream.dp_rank, trust.generation), seq);
            }
        }
    }
    positions
}

impl Pace {
    fn between(earlier: &[v1::Worker], later: &[v1::Worker], time: Duration) -> Self {
        let earlier = positions(earlier);
        let mut pace = Self::default();
        for (stream, seq) in positions(later) {
            let batches = earlier
                .get(&stream)
                .map_or(0, |from| seq.saturating_sub(*from));
            let per_second = batches as f64 / time.as_secs_f64();
            pace.streams += usize::from(batches > 0);
            pace.total += per_second;
            pace.fastest = pace.fastest.max(per_second);
        }
        pace
    }

    /// Returns the pace as a fact; `None` if the fleet was idle.
    pub(super) fn finding(self) -> Option<Finding> {
        let what = format!(
            "{:.0} batches a second from {}, up to {:.0} from one",
            self.total,
            counted(self.streams, "stream"),
            self.fastest
        );
        (self.streams > 0).then(|| Finding::ok(CHECK, what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a worker whose ranks have these generations, last batches and lags.
    fn worker(ranks: &[(u64, u64, u64)]) -> [v1::Worker; 1] {
        let stream = |(dp_rank, &(generation, seq, lag_ms))| v1::WorkerStream {
            dp_rank,
            trust: Some(v1::Trust {
                state: TrustState::Partial.into(),
                generation,
                applied_seq: Some(seq),
                lag_ms,
                ..v1::Trust::default()
            }),
            ..v1::WorkerStream::default()
        };
        [v1::Worker {
            streams: (0..).zip(ranks).map(stream).collect(),
            ..v1::Worker::default()
        }]
    }

    #[test]
    fn restarts_and_replays_do_not_count() {
        let earlier = worker(&[(0, 10, 0), (0, 5, 3), (0, 7, 0), (0, 9, 0), (0, 1, 900)]);
        let later = worker(&[(0, 110, 0), (0, 20, 0), (0, 7, 0), (1, 99, 0), (0, 999, 0)]);
        let finding = Pace::between(&earlier, &later, MIN_WINDOW).finding();
        let expected = "230 batches a second from 2 streams, up to 200 from one";
        assert!(format!("{finding:?}").contains(expected), "{finding:?}");
        let idle = Pace::between(&later, &later, MIN_WINDOW);
        assert!(idle.finding().is_none());
    }
}
