//! Statistics of the prompt prefixes that queries contain most often ("hot prefixes"), separate for each tenant: the
//! result of one tenant depends only on its own queries. Queries never wait here: if a lock is taken, the query is not
//! counted.

mod sketch;

use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvindex_core::Query;
use kvindex_core::query::HeldPrefix;

pub use sketch::HotPrefix;
use sketch::{SampledQuery, Sketch};

/// Maximum number of tenants; each needs up to about 300 KiB. A tenant is only added once a worker holds a prefix of
/// one of its prompts, so invented tenant names use no memory.
const MAX_TENANTS: usize = 1024;

/// Time without queries after which a tenant may be replaced by another one. Its counts have decayed to nothing by
/// then.
const TENANT_IDLE_TIMEOUT: Duration = Duration::from_secs(1800);

/// Interval between two attempts to find a free entry when all are in use.
const FULL_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Hot prefixes of all tenants.
#[derive(Debug)]
pub(super) struct HotPrefixTracker {
    started: Instant,
    tenants: RwLock<BTreeMap<String, Arc<TenantSketch>>>,
    /// No tenant is added before this time, in milliseconds since `started`.
    full_until_ms: AtomicU64,
}

#[derive(Debug)]
struct TenantSketch {
    /// Number of queries. One in `step` is sampled.
    queries: AtomicU64,
    step: AtomicU64,
    sketch: Mutex<Sketch>,
    /// Time of the last sampled query, in milliseconds since `started`.
    last_ms: AtomicU64,
}

/// A query that is sampled once it is answered.
#[derive(Debug)]
pub(super) struct Sample {
    tenant: Option<Arc<TenantSketch>>,
    /// Number of queries that the sample stands for.
    weight: u64,
}

/// Hot prefixes of a tenant.
#[derive(Debug, Clone, PartialEq)]
pub struct HotTenant {
    /// Name of the tenant.
    pub tenant: String,
    /// Queries per second, averaged over about the last minute.
    pub per_s: f64,
    /// Prefixes, most frequent first.
    pub prefixes: Vec<HotPrefix>,
}

impl Default for HotPrefixTracker {
    fn default() -> Self {
        Self { started: Instant::now(), tenants: RwLock::default(), full_until_ms: AtomicU64::new(0) }
    }
}

impl HotPrefixTracker {
    /// Counts a query of a tenant. Returns `Some` if it is to be sampled.
    pub(super) fn sample(&self, tenant: &str) -> Option<Sample> {
        let Some(known) = self.tenants.try_read()?.get(tenant).cloned() else {
            let full = self.full_until_ms.load(Ordering::Relaxed) > millis(self.started.elapsed());
            return (!full).then_some(Sample { tenant: None, weight: 1 });
        };
        let (count, step) =
            (known.queries.fetch_add(1, Ordering::Relaxed), known.step.load(Ordering::Relaxed).max(1));
        // Pseudo-random, so that a periodic sequence of queries does not always give the same sample.
        mix64(count).is_multiple_of(step).then_some(Sample { tenant: Some(known), weight: step })
    }

    /// Adds a sampled query to the statistics. `held` is the prefix of its prompt that a worker holds.
    pub(super) fn record(&self, sample: Sample, query: &Query<'_>, held: Option<HeldPrefix<'_>>) {
        let sampled = held.map(|held| SampledQuery { model: query.model, lora: query.lora, held });
        let now = self.started.elapsed();
        let tenant = match sample.tenant {
            Some(known) => known,
            None if sampled.is_none() => return,
            None => match self.get_or_insert(query.tenant, now) {
                Some(new) => new,
                None => return,
            },
        };
        if let Some(mut sketch) = tenant.sketch.try_lock() {
            sketch.record(now, sample.weight, sampled.as_ref());
            tenant.step.store(sketch.step(), Ordering::Relaxed);
            tenant.last_ms.store(millis(now), Ordering::Relaxed);
        }
    }

    /// Returns the hot prefixes of each tenant whose name `is_visible` accepts.
    pub(super) fn list(&self, is_visible: impl Fn(&str) -> bool) -> Vec<HotTenant> {
        let tenants: Vec<(String, Arc<TenantSketch>)> = {
            let tenants = self.tenants.read();
            let seen = tenants.iter().filter(|(name, _)| is_visible(name));
            seen.map(|(name, tenant)| (name.clone(), Arc::clone(tenant))).collect()
        };
        let listed = tenants.into_iter().map(|(name, tenant)| {
            let mut sketch = tenant.sketch.lock();
            let (prefixes, per_s) = sketch.list(self.started.elapsed());
            tenant.step.store(sketch.step(), Ordering::Relaxed);
            HotTenant { tenant: name, per_s, prefixes }
        });
        listed.collect()
    }

    /// Removes a tenant.
    pub(super) fn forget_tenant(&self, tenant: &str) {
        self.tenants.write().remove(tenant);
    }

    /// Removes the prefixes of one model of a tenant.
    pub(super) fn forget_model(&self, tenant: &str, model: &str) {
        let known = self.tenants.read().get(tenant).cloned();
        if let Some(known) = known {
            known.sketch.lock().forget_model(model);
        }
    }

    /// Returns the entry of a tenant, creating it if necessary; `None` if there are too many tenants.
    fn get_or_insert(&self, tenant: &str, now: Duration) -> Option<Arc<TenantSketch>> {
        let mut tenants = self.tenants.try_write()?;
        if tenants.len() >= MAX_TENANTS {
            let cutoff_ms = millis(now.saturating_sub(TENANT_IDLE_TIMEOUT));
            tenants.retain(|_, tenant| tenant.last_ms.load(Ordering::Relaxed) >= cutoff_ms);
        }
        let has_capacity = tenants.len() < MAX_TENANTS;
        let new = || TenantSketch {
            queries: AtomicU64::new(1),
            step: AtomicU64::new(1),
            sketch: Mutex::new(Sketch::new(now)),
            last_ms: AtomicU64::new(millis(now)),
        };
        match tenants.get(tenant) {
            // Added by a concurrent query.
            Some(known) => Some(Arc::clone(known)),
            None if !has_capacity => {
                self.full_until_ms.store(millis(now + FULL_RETRY_INTERVAL), Ordering::Relaxed);
                None
            }
            None => Some(Arc::clone(tenants.entry(tenant.to_owned()).or_insert_with(|| Arc::new(new())))),
        }
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns a well-distributed hash of `number`: the final mix of SplitMix64.
fn mix64(number: u64) -> u64 {
    let mixed = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_tenants_are_removed_at_the_tenant_limit() {
        let (hot, begin) = (HotPrefixTracker::default(), Duration::ZERO);
        for number in 0..MAX_TENANTS {
            assert!(hot.get_or_insert(&format!("tenant-{number}"), begin).is_some());
        }
        assert!(hot.get_or_insert("tenant-0", begin).is_some(), "existing tenant");
        assert!(hot.get_or_insert("another", begin).is_none());
        assert!(hot.sample("another").is_none(), "no immediate second attempt");
        assert!(hot.sample("tenant-0").is_some());
        // All tenants but one have sent no queries for a long time.
        let later = TENANT_IDLE_TIMEOUT + Duration::from_secs(1);
        let known = hot
            .get_or_insert("tenant-7", begin)
            .map(|tenant| tenant.last_ms.store(millis(later), Ordering::Relaxed));
        assert!(known.is_some() && hot.get_or_insert("another", later).is_some());
        let left: Vec<String> = hot.tenants.read().keys().cloned().collect();
        assert_eq!(left, ["another", "tenant-7"]);
    }
}
