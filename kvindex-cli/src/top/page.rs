//! Extracts the values that the screen shows from a metrics scrape.

use kvindex_net::metric_samples;
use std::collections::BTreeMap;

/// API methods that answer queries. Queries sent over a streaming RPC are not counted as calls.
const METHODS: [&str; 3] = ["match", "match_batch", "schedule"];

/// The values from one metrics scrape.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct MetricsPage {
    pub(super) version: Option<String>,
    pub(super) bytes: Option<f64>,
    pub(super) max_bytes: Option<f64>,
    pub(super) cpu_seconds: Option<f64>,
    /// Calls since the node started, by histogram bucket. The key is the bucket's `le` label: its
    /// upper bound in seconds.
    pub(super) call_buckets: BTreeMap<String, f64>,
}

impl MetricsPage {
    pub(super) fn parse(text: &str) -> Self {
        let mut page = Self::default();
        for sample in metric_samples(text) {
            match sample.name {
                "kvindex_build_info" | "kvindex_build" => {
                    page.version = sample.label("version").map(str::to_owned);
                }
                "kvindex_index_bytes" => page.bytes = sample.value(),
                "kvindex_index_max_bytes" => {
                    page.max_bytes = sample.value().filter(|bytes| *bytes > 0.0);
                }
                "process_cpu_seconds_total" | "kvindex_process_cpu_seconds_total" => {
                    page.cpu_seconds = sample.value();
                }
                "kvindex_api_call_seconds_bucket"
                    if sample
                        .label("method")
                        .is_some_and(|method| METHODS.contains(&method)) =>
                {
                    if let (Some(bound), Some(calls)) = (sample.label("le"), sample.value()) {
                        *page.call_buckets.entry(bound.to_owned()).or_default() += calls;
                    }
                }
                _ => {}
            }
        }
        page
    }

    /// Returns the count and latency of the queries between two scrapes, or `None` if the node
    /// restarted in between.
    pub(super) fn since(&self, before: &Self) -> Option<QueryStats> {
        let mut buckets = Vec::new();
        for (bound, calls) in &self.call_buckets {
            let bound = if bound == "+Inf" {
                f64::INFINITY
            } else {
                bound.parse().ok()?
            };
            let earlier = before
                .call_buckets
                .get(&self.find_bucket_key(bound)?)
                .copied()
                .unwrap_or(0.0);
            // A lower count means that the node restarted.
            buckets.push((bound, (*calls >= earlier).then_some(calls - earlier)?));
        }
        buckets.sort_by(|one, other| one.0.total_cmp(&other.0));
        let calls = buckets.last().map_or(0.0, |(_, calls)| *calls);
        Some(QueryStats {
            calls,
            p50: quantile(&buckets, 0.5),
            p99: quantile(&buckets, 0.99),
        })
    }

    fn find_bucket_key(&self, bound: f64) -> Option<String> {
        let is = |key: &&String| {
            if bound.is_infinite() {
                key.as_str() == "+Inf"
            } else {
                key.parse() == Ok(bound)
            }
        };
        self.call_buckets.keys().find(is).cloned()
    }
}

/// Queries between two samples. Quantiles are in seconds; `None` without queries, or above the last
/// bucket's bound.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct QueryStats {
    pub(super) calls: f64,
    pub(super) p50: Option<f64>,
    pub(super) p99: Option<f64>,
}

/// Estimates a quantile as Prometheus does: values are evenly distributed within a bucket.
fn quantile(buckets: &[(f64, f64)], share: f64) -> Option<f64> {
    let rank = buckets
        .last()
        .map(|(_, calls)| *calls)
        .filter(|calls| *calls > 0.0)?
        * share;
    let mut below = 0.0;
    let mut counted = 0.0;
    for (bound, calls) in buckets {
        if *calls >= rank {
            let part = if *calls > counted {
                (rank - counted) / (calls - counted)
            } else {
                1.0
            };
            return bound.is_finite().then_some(below + (bound - below) * part);
        }
        below = *bound;
        counted = *calls;
    }
    None
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn page(within_1_ms: u32, within_10_ms: u32, all: u32) -> MetricsPage {
        let series = |bound: &str, calls: u32| {
            format!(
                "kvindex_api_call_seconds_bucket{{le=\"{bound}\",method=\"match\",transport=\"grpc\"}} {calls}\n\
                 kvindex_api_call_seconds_bucket{{le=\"{bound}\",method=\"explain\",transport=\"grpc\"}} 1000\n"
            )
        };
        let buckets = [
            series("0.001", within_1_ms),
            series("0.01", within_10_ms),
            series("+Inf", all),
        ];
        MetricsPage::parse(&format!(
            "# HELP kvindex_index_bytes x\nkvindex_index_bytes 1048576\nkvindex_index_max_bytes 0\n\
             kvindex_build_info{{version=\"1.2.3\"}} 1\n{}# EOF\n",
            buckets.concat()
        ))
    }

    #[test]
    fn metrics_are_found_by_name_and_label() {
        let page = page(1, 2, 3);
        assert_eq!(
            (page.version.as_deref(), page.bytes, page.max_bytes),
            (Some("1.2.3"), Some(1_048_576.0), None)
        );
        assert_eq!(
            page.call_buckets.values().copied().collect::<Vec<_>>(),
            [3.0, 1.0, 2.0]
        );
    }

    #[test]
    fn quantiles_cover_the_calls_between_two_pages() {
        let answered = page(150, 200, 200).since(&page(50, 50, 50)).unwrap();
        assert_eq!(answered.calls, 150.0);
        // 100 of 150 within 1 ms, 50 more within 10 ms.
        assert!(
            (answered.p50.unwrap() - 0.00075).abs() < 1e-9,
            "{answered:?}"
        );
        assert!(
            (answered.p99.unwrap() - (0.001 + 0.009 * 48.5 / 50.0)).abs() < 1e-9,
            "{answered:?}"
        );
        let slow = page(0, 0, 10).since(&page(0, 0, 0)).unwrap();
        assert_eq!((slow.p50, slow.p99), (None, None));
        assert_eq!(page(5, 5, 5).since(&page(5, 5, 5)).unwrap().p50, None);
        assert_eq!(page(1, 1, 1).since(&page(5, 5, 5)), None);
    }
}
