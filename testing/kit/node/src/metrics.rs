//! The metrics of a node.

use kvindex_net::metric_value;

/// One scrape of `/metrics`. A series is a name with all its labels, as written on the page.
#[derive(Debug, Clone)]
pub struct MetricsPage {
    /// The whole page.
    pub text: String,
}

impl MetricsPage {
    /// Returns the value of a series, or `None` if the page lacks it.
    pub fn get(&self, series: &str) -> Option<f64> {
        metric_value(&self.text, series)
    }

    /// Returns the value of a series as a whole number. Panics if the page lacks it.
    #[track_caller]
    pub fn count(&self, series: &str) -> u64 {
        match self.get(series) {
            Some(value) => value as u64,
            None => panic!("{series} is not in:\n{}", self.text),
        }
    }
}
