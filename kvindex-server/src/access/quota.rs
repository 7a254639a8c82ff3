//! Rate limits for queries, each with a sustained rate and a burst size.
//!
//! Each node counts by itself, because a shared count would add a round trip before each query.

use governor::DefaultDirectRateLimiter;
use governor::clock::{Clock, DefaultClock};
use parking_lot::Mutex;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

/// A rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Rate {
    pub(super) per_second: NonZeroU32,
    /// Maximum number of queries allowed at once after an idle period.
    pub(super) burst: NonZeroU32,
}

/// A token bucket that enforces a rate.
#[derive(Debug)]
pub(super) struct Bucket {
    pub(super) rate: Rate,
    limiter: DefaultDirectRateLimiter,
    /// When a query will be allowed again, as of the last refusal. `governor` cannot be asked
    /// without taking one.
    empty_until: Mutex<Instant>,
}

/// Queries were refused because they exceed a rate limit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{whose} is limited to {} queries per second and {} at once (queries_per_s, burst){}", .rate.per_second, .rate.burst, hint(.retry_after.as_ref(), *.asked))]
pub(crate) struct RateLimited {
    /// Owner of the limit: `token "x"` or `tenant "y"`.
    pub(super) whose: String,
    pub(super) is_tenant: bool,
    pub(super) rate: Rate,
    pub(super) asked: u32,
    /// Time until the requested queries would be allowed; `None` if they exceed `burst` and never
    /// will be.
    pub(crate) retry_after: Option<Duration>,
}

impl RateLimited {
    /// Extends `retry_after` by the refill time of one query. Used when a call was charged for one
    /// query and then refused for its extra cost: a retry must pay for that first query again.
    pub(super) fn with_one_more(self) -> Self {
        let interval = Duration::from_secs(1) / self.rate.per_second.get();
        Self {
            retry_after: self.retry_after.map(|after| after + interval),
            ..self
        }
    }

    /// Returns the metrics label for this refusal, which says whether the tenant's or the token's
    /// limit was exceeded.
    pub(crate) fn metric_label(&self) -> &'static str {
        if self.is_tenant {
            "rate_tenant"
        } else {
            "rate_token"
        }
    }
}

fn hint(retry_after: Option<&Duration>, asked: u32) -> String {
    match retry_after {
        Some(after) => format!("; retry after {} ms", after.as_millis().max(1)),
        None => format!("; {asked} in one call exceed the burst, send fewer"),
    }
}

impl Bucket {
    pub(super) fn new(rate: Rate) -> Self {
        let quota = governor::Quota::per_second(rate.per_second).allow_burst(rate.burst);
        Self {
            rate,
            limiter: DefaultDirectRateLimiter::direct(quota),
            empty_until: Mutex::new(Instant::now()),
        }
    }

    /// Takes queries from the bucket.
    ///
    /// # Errors
    /// Returns how long to wait until the queries are allowed, or `None` if they exceed `burst`.
    /// The bucket is unchanged in both cases.
    pub(super) fn take(&self, queries: u32) -> Result<(), Option<Duration>> {
        let Some(queries) = NonZeroU32::new(queries) else {
            return Ok(());
        };
        match self.limiter.check_n(queries) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(early)) => {
                let wait = early.wait_time_from(DefaultClock::default().now());
                let for_others = early.quota().replenish_interval() * (queries.get() - 1);
                *self.empty_until.lock() = Instant::now() + wait.saturating_sub(for_others);
                Err(Some(wait))
            }
            Err(_never) => Err(None),
        }
    }

    /// Returns for how long the bucket is known to stay empty.
    pub(super) fn empty_for(&self) -> Option<Duration> {
        let empty_until = *self.empty_until.lock();
        empty_until.checked_duration_since(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_is_allowed_then_the_rate_is_limited() {
        // Use large numbers, so that refills during a stall of the test cannot change the outcome.
        let rate = Rate {
            per_second: 10.try_into().unwrap(),
            burst: 30_000.try_into().unwrap(),
        };
        let bucket = Bucket::new(rate);
        assert_eq!(
            bucket.take(30_001),
            Err(None),
            "more than the burst is never allowed"
        );
        assert_eq!(bucket.take(30_000), Ok(()));
        let retry_after_s = |queries| bucket.take(queries).unwrap_err().unwrap().as_secs();
        assert!((900..=1000).contains(&retry_after_s(10_000)));
        assert!(bucket.empty_for() <= Some(Duration::from_millis(100)));
        assert_eq!(bucket.take(0), Ok(()));
        assert!((2900..=3000).contains(&retry_after_s(30_000)));
    }
}
