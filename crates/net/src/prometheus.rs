//! Parses scrapes in Prometheus' text format from engines, the master servers of Mooncake pools,
//! and kvindex itself.

/// One line of a scrape, such as `requests_total{method="get"} 3`. Labels and value are parsed on
/// demand, because most lines are not needed.
#[derive(Debug, Clone, Copy)]
pub struct MetricSample<'a> {
    /// The metric's name, without labels.
    pub name: &'a str,
    rest: &'a str,
}

impl<'a> MetricSample<'a> {
    #[inline]
    fn parse(line: &'a str) -> Option<Self> {
        let (name, rest) = line.split_at(line.find(['{', ' '])?);
        (name != "#").then_some(Self { name, rest })
    }

    /// Returns the value, or `None` if it is not a finite number.
    #[must_use]
    pub fn value(&self) -> Option<f64> {
        let after_labels = self.rest.rsplit('}').next()?;
        let value: f64 = after_labels.split_whitespace().next()?.parse().ok()?;
        value.is_finite().then_some(value)
    }

    /// Returns the value of a label, up to its first quote.
    #[must_use]
    pub fn label(&self, name: &str) -> Option<&'a str> {
        let mut values = self
            .rest
            .split(['{', ','])
            .filter_map(|pair| pair.trim_start().strip_prefix(name));
        values
            .find_map(|rest| rest.strip_prefix("=\""))?
            .split('"')
            .next()
    }

    /// Returns true if the line consists of `series` and a value.
    fn is_of_series(&self, series: &str) -> bool {
        series
            .strip_prefix(self.name)
            .and_then(|labels| self.rest.strip_prefix(labels))
            .is_some_and(|value| value.starts_with(' '))
    }
}

/// Returns the samples of a scrape in order, and skips comments. O(bytes).
pub fn metric_samples(page: &str) -> impl Iterator<Item = MetricSample<'_>> {
    page.lines().filter_map(MetricSample::parse)
}

/// Returns the value of one series, or `None` if the scrape lacks it. `series` is the name with all
/// its labels, exactly as written in the scrape.
///
/// ```
/// let page = "requests_total{method=\"get\"} 3\n";
/// assert_eq!(kvindex_net::metric_value(page, r#"requests_total{method="get"}"#), Some(3.0));
/// assert_eq!(kvindex_net::metric_value(page, "requests_total"), None);
/// ```
#[must_use]
pub fn metric_value(page: &str, series: &str) -> Option<f64> {
    metric_samples(page)
        .find(|sample| sample.is_of_series(series))?
        .value()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "# TYPE calls gauge\n\
                        calls_failed 9\n\
                        calls{peer=\"a} 7\",peer_zone=\"b\"} 2.5 1700000000\n\
                        calls 4e1\n\
                        ratio NaN\n\
                        # EOF\n";

    #[test]
    fn samples_have_a_name_labels_and_a_value() {
        let read: Vec<_> = metric_samples(PAGE)
            .map(|sample| (sample.name, sample.label("peer"), sample.value()))
            .collect();
        let expected = [
            ("calls_failed", None, Some(9.0)),
            ("calls", Some("a} 7"), Some(2.5)),
            ("calls", None, Some(40.0)),
            ("ratio", None, None),
        ];
        assert_eq!(read, expected);
    }

    #[test]
    fn series_is_found_only_by_its_whole_name_and_labels() {
        for (series, expected) in [
            ("calls", Some(40.0)),
            (r#"calls{peer="a} 7",peer_zone="b"}"#, Some(2.5)),
            (r#"calls{peer="a} 7"}"#, None),
            ("call", None),
            ("calls_", None),
        ] {
            assert_eq!(metric_value(PAGE, series), expected, "{series}");
        }
    }
}
