//! Extracts the values that the screen shows from a metrics scrape.

use kvindex_net::metric_samples;

/// The values from one metrics scrape.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct MetricsPage {
    pub(super) version: Option<String>,
    pub(super) bytes: Option<f64>,
    pub(super) max_bytes: Option<f64>,
    pub(super) cpu_seconds: Option<f64>,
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
                _ => {}
            }
        }
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_found_by_name_and_label() {
        let page = MetricsPage::parse(
            "# HELP kvindex_index_bytes x\nkvindex_index_bytes 1048576\nkvindex_index_max_bytes 0\n\
             kvindex_build_info{version=\"1.2.3\"} 1\n# EOF\n",
        );
        assert_eq!(
            (page.version.as_deref(), page.bytes, page.max_bytes),
            (Some("1.2.3"), Some(1_048_576.0), None)
        );
    }
}
