//! Client statistics. A plain value, so that it can be exported to any metrics library.

use std::net::SocketAddr;
use std::time::Duration;

/// Upper bounds of the buckets in [`EndpointStats::buckets`]. The last bucket is unbounded.
pub const LATENCY_BOUNDS: [Duration; 10] = [
    Duration::from_micros(250),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_millis(2),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(20),
    Duration::from_millis(50),
    Duration::from_millis(200),
    Duration::from_secs(1),
];

/// Statistics of a client since its creation.
///
/// ```no_run
/// # fn export(client: &kvindex_client::Client) {
/// let stats = client.stats();
/// for endpoint in &stats.endpoints {
///     println!("kvindex_client_calls{{server={:?},outcome=\"answered\"}} {}", endpoint.server, endpoint.answered);
///     println!("kvindex_client_calls{{server={:?},outcome=\"timed_out\"}} {}", endpoint.server, endpoint.timed_out);
/// }
/// println!("kvindex_client_hedges {}", stats.hedges);
/// # }
/// ```
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct ClientStats {
    /// The endpoints, in the order of the configuration.
    pub endpoints: Vec<EndpointStats>,
    /// Routing calls. A batch counts as one call.
    pub routing_calls: u64,
    /// Routing calls that returned [`Answer::Unknown`](crate::Answer::Unknown).
    pub unknown: u64,
    /// Calls retried at another endpoint because the first one failed or was behind.
    pub retries: u64,
    /// Retries that were suppressed by the retry budget.
    pub retries_refused: u64,
    /// Hedged calls: sent to a second endpoint because the first one was slow.
    pub hedges: u64,
    /// Hedged calls that were answered first.
    pub hedges_won: u64,
    /// Hedged calls that were suppressed by their budget.
    pub hedges_refused: u64,
    /// Requests in flight; see `Reservation`.
    pub open_reservations: usize,
    /// Requests that the nodes' statistics may lack, because no node has confirmed their reports.
    pub lost_reports: u64,
}

/// Statistics of one endpoint.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct EndpointStats {
    /// The address as configured.
    pub server: String,
    /// The resolved address, with
    /// [`ClientConfig::with_every_address`](crate::ClientConfig::with_every_address).
    pub address: Option<SocketAddr>,
    /// Whether calls are sent to the endpoint.
    pub state: EndpointState,
    /// Why the endpoint is excluded; `None` if it is in use.
    pub exclusion_reason: Option<String>,
    /// Calls in flight.
    pub outstanding: u32,
    /// Moving mean of the response time of routing calls. Rises immediately and falls slowly.
    pub latency: Option<Duration>,
    /// Calls answered.
    pub answered: u64,
    /// Calls whose answer was older than [`ClientConfig::with_max_age`](crate::ClientConfig::with_max_age).
    pub stale: u64,
    /// Calls that timed out.
    pub timed_out: u64,
    /// Calls that failed because there was no connection, it was lost, or the node was unavailable.
    pub unavailable: u64,
    /// Calls refused because the node is overloaded or the token's rate limit is exceeded.
    pub overloaded: u64,
    /// Calls rejected as invalid or not permitted.
    pub refused: u64,
    /// Calls cancelled because another endpoint answered first or the caller stopped waiting.
    pub cancelled: u64,
    /// Total response time of the calls in `buckets`.
    pub latency_sum: Duration,
    /// Answered calls by response time: one bucket for each of [`LATENCY_BOUNDS`] and one above.
    pub buckets: [u64; LATENCY_BOUNDS.len() + 1],
}

/// Whether calls are sent to an endpoint. An excluded endpoint is still used if there is no other,
/// but a `Broken` one only for admin calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum EndpointState {
    /// In use.
    #[default]
    Active,
    /// Excluded: its answers were older than
    /// [`ClientConfig::with_max_age`](crate::ClientConfig::with_max_age).
    Behind,
    /// Excluded: it reports that it is not ready, or does not answer probes.
    NotReady,
    /// Excluded: calls to it failed, and its circuit breaker is open.
    Broken,
}

/// The outcome of a call to one endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallOutcome {
    Answered,
    Stale,
    TimedOut,
    Unavailable,
    Overloaded,
    Refused,
    Cancelled,
}

impl EndpointStats {
    pub(crate) fn count(&mut self, outcome: CallOutcome, took: Duration) {
        match outcome {
            CallOutcome::Answered => {
                self.answered += 1;
                self.latency_sum += took;
                let bucket = LATENCY_BOUNDS
                    .iter()
                    .take_while(|bound| took > **bound)
                    .count();
                if let Some(count) = self.buckets.get_mut(bucket) {
                    *count += 1;
                }
            }
            CallOutcome::Stale => self.stale += 1,
            CallOutcome::TimedOut => self.timed_out += 1,
            CallOutcome::Unavailable => self.unavailable += 1,
            CallOutcome::Overloaded => self.overloaded += 1,
            CallOutcome::Refused => self.refused += 1,
            CallOutcome::Cancelled => self.cancelled += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_counted_by_latency() {
        let mut stats = EndpointStats::default();
        stats.count(CallOutcome::Answered, Duration::from_micros(250));
        stats.count(CallOutcome::Answered, Duration::from_micros(251));
        stats.count(CallOutcome::Answered, Duration::from_secs(60));
        stats.count(CallOutcome::TimedOut, Duration::from_secs(60));
        assert_eq!(stats.buckets, [1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!((stats.answered, stats.timed_out), (3, 1));
        assert_eq!(
            stats.latency_sum,
            Duration::from_secs(60) + Duration::from_micros(501)
        );
    }
}
