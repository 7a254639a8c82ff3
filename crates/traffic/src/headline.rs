//! Formats request and query statistics for `kvindex top`.

use kvindex_proto::v1::{self, HitRateOrigin};

use crate::steps::STEP_MS;

/// Stands for a value that was not measured.
pub const NOT_MEASURED: &str = "-";

/// Minimum top of the error plot's scale, so that one error in thousands does not look like an
/// outage.
pub const MIN_ERROR_SCALE: f64 = 0.05;
/// Minimum top of the scale in the plot of waiting requests.
pub const MIN_WAITING_SCALE: f64 = 4.0;

/// One figure at the top of a screen.
#[derive(Debug, Clone, PartialEq)]
pub struct Headline {
    /// The figure's name, such as `hit rate`.
    pub name: &'static str,
    /// The formatted value, such as `82 %`.
    pub value: String,
    /// The basis of the value, or why there is none.
    pub note: String,
    /// The plot's height for each 10 s time step, from 0 to 1, oldest first; `None` where nothing
    /// was measured.
    pub plot: Vec<Option<f64>>,
    /// The value at the top of the plot, such as `100 %`; empty if the plot has no data.
    pub scale: String,
}

/// Returns hit rate, time to first token, errors and waiting requests.
#[must_use]
pub fn headlines(series: &v1::TrafficSeries) -> [Headline; 4] {
    let summary = series.summary.unwrap_or_default();
    [
        hit_rate(series, &summary),
        ttft(series, &summary),
        errors(series, &summary),
        waiting(series, &summary),
    ]
}

/// Returns true if a screen begins with [`query_headlines`]: the index answers queries, and no
/// router reports requests.
#[must_use]
pub fn has_only_queries(series: &v1::TrafficSeries) -> bool {
    let summary = series.summary.unwrap_or_default();
    summary.queries > 0 && summary.requests == 0
}

/// Returns the number of queries, their latency, and the share of their tokens that matched.
#[must_use]
pub fn query_headlines(series: &v1::TrafficSeries) -> [Headline; 3] {
    let summary = series.summary.unwrap_or_default();
    let step_seconds = STEP_MS as f64 / 1000.0;
    let rates = Curve::new(series, 1.0, |step| Some(step.queries as f64 / step_seconds));
    let times = Curve::new(series, f64::MIN_POSITIVE, |step| step.query_p50_ms);
    let shares = Curve::new(series, 1.0, |step| step.matched_share);
    [
        Headline {
            name: "queries",
            value: summary.queries.to_string(),
            note: "prefix matches, at all nodes".to_owned(),
            plot: rates.heights(),
            scale: format!("{:.0}/s", rates.top),
        },
        Headline {
            name: "query latency",
            value: time_text(summary.query_p50_ms),
            note: format!(
                "median in the node; p99 {}",
                time_text(summary.query_p99_ms)
            ),
            plot: times.heights(),
            scale: times.scale(time_text),
        },
        Headline {
            name: "matched share",
            value: share_text(summary.matched_share),
            note: "of the tokens, by the best match".to_owned(),
            plot: shares.heights(),
            scale: shares.scale(share_text),
        },
    ]
}

/// The values of one figure, step by step.
struct Curve {
    values: Vec<Option<f64>>,
    /// The value at the top of the plot.
    top: f64,
}

impl Curve {
    fn new(
        series: &v1::TrafficSeries,
        min_top: f64,
        value: impl Fn(&v1::TrafficFigures) -> Option<f64>,
    ) -> Self {
        let values: Vec<_> = series.steps.iter().map(value).collect();
        let top = values.iter().flatten().copied().fold(min_top, f64::max);
        Self { values, top }
    }

    fn heights(&self) -> Vec<Option<f64>> {
        let height = |value: &Option<f64>| value.map(|value| value / self.top);
        self.values.iter().map(height).collect()
    }

    fn scale(&self, text: impl Fn(Option<f64>) -> String) -> String {
        if self.values.iter().all(Option::is_none) {
            return String::new();
        }
        text(Some(self.top))
    }
}

fn hit_rate(series: &v1::TrafficSeries, summary: &v1::TrafficFigures) -> Headline {
    let responses_note = format!(
        "by {} of {} responses",
        summary.usage_requests, summary.requests
    );
    let note = match series.hit_rate_origin() {
        HitRateOrigin::Engines => "by the engines' counters",
        HitRateOrigin::Responses => responses_note.as_str(),
        HitRateOrigin::Mixed => "by counters and responses",
        HitRateOrigin::Unspecified if summary.requests == 0 => "no requests",
        HitRateOrigin::Unspecified => "no cached tokens reported",
    };
    let curve = Curve::new(series, 1.0, |step| step.hit_rate);
    Headline {
        name: "hit rate",
        value: share_text(summary.hit_rate),
        note: note.to_owned(),
        plot: curve.heights(),
        scale: curve.scale(share_text),
    }
}

fn ttft(series: &v1::TrafficSeries, summary: &v1::TrafficFigures) -> Headline {
    let note = if summary.ttft_requests > 0 {
        let p95 = time_text(summary.ttft_p95_ms);
        format!("median; p95 {p95}; {} streams", summary.ttft_requests)
    } else if summary.requests > 0 {
        "measured only in streams".to_owned()
    } else {
        "no requests".to_owned()
    };
    let curve = Curve::new(series, f64::MIN_POSITIVE, |step| step.ttft_p50_ms);
    Headline {
        name: "time to first token",
        value: time_text(summary.ttft_p50_ms),
        note,
        plot: curve.heights(),
        scale: curve.scale(time_text),
    }
}

fn errors(series: &v1::TrafficSeries, summary: &v1::TrafficFigures) -> Headline {
    let note = if summary.requests == 0 {
        "no requests".to_owned()
    } else if summary.error_rate.is_none() {
        "the gateway hides responses".to_owned()
    } else {
        error_counts(summary)
    };
    let curve = Curve::new(series, MIN_ERROR_SCALE, |step| step.error_rate);
    Headline {
        name: "errors",
        value: share_text(summary.error_rate),
        note,
        plot: curve.heights(),
        scale: curve.scale(share_text),
    }
}

/// Formats the error counts. Also lists cancelled requests, although they are not errors: if all
/// engines hang, clients give up and nothing else fails.
fn error_counts(summary: &v1::TrafficFigures) -> String {
    let mut parts = vec![format!("{} of {}", summary.errors, summary.requests)];
    if summary.invalid_requests > 0 {
        parts.push(format!("{} invalid", summary.invalid_requests));
    }
    if summary.cancelled_requests > 0 {
        parts.push(format!("{} cancelled", summary.cancelled_requests));
    }
    match parts.as_slice() {
        [counts] => format!("{counts} requests"),
        _ => parts.join("; "),
    }
}

fn waiting(series: &v1::TrafficSeries, summary: &v1::TrafficFigures) -> Headline {
    let count_text = |count: Option<f64>| {
        count.map_or_else(|| NOT_MEASURED.to_owned(), |count| format!("{count:.0}"))
    };
    let note = match summary.waiting {
        Some(peak) => format!("now; the peak was {peak}"),
        None => "no queue is known".to_owned(),
    };
    let curve = Curve::new(series, MIN_WAITING_SCALE, |step| {
        step.waiting.map(|count| count as f64)
    });
    Headline {
        name: "waiting requests",
        value: count_text(series.waiting_now.map(|count| count as f64)),
        note,
        plot: curve.heights(),
        scale: curve.scale(count_text),
    }
}

/// Formats a share of 0 to 1 as a percentage. A nonzero share is never rounded to `0 %`.
#[must_use]
pub fn share_text(share: Option<f64>) -> String {
    let Some(percent) = share.map(|share| share * 100.0) else {
        return NOT_MEASURED.to_owned();
    };
    if percent == 0.0 || percent >= 9.95 {
        format!("{percent:.0} %")
    } else if percent < 0.1 {
        "<0.1 %".to_owned()
    } else {
        format!("{percent:.1} %")
    }
}

/// Returns a share of 0 to 1 as a percentage without decimals, for a number that rests on samples.
#[must_use]
pub fn whole_percent(share: f64) -> String {
    format!("{:.0} %", 100.0 * share)
}

/// Returns a time in milliseconds as text, with a unit that suits it.
#[must_use]
pub fn time_text(time_ms: Option<f64>) -> String {
    match time_ms {
        None => NOT_MEASURED.to_owned(),
        Some(time_ms) if time_ms > 0.0 && time_ms < 0.9995 => format!("{:.0} µs", time_ms * 1e3),
        Some(time_ms) if time_ms < 9.95 => format!("{time_ms:.1} ms"),
        Some(time_ms) if time_ms < 999.5 => format!("{time_ms:.0} ms"),
        Some(time_ms) => format!("{:.1} s", time_ms / 1000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(summary: v1::TrafficFigures) -> [String; 4] {
        let series = v1::TrafficSeries {
            summary: Some(summary),
            ..v1::TrafficSeries::default()
        };
        headlines(&series).map(|headline| format!("{} {}", headline.value, headline.note))
    }

    #[test]
    fn missing_figure_is_a_dash_with_its_reason() {
        assert_eq!(
            texts(v1::TrafficFigures::default()),
            [
                "- no requests",
                "- no requests",
                "- no requests",
                "- no queue is known"
            ]
        );
        let hidden = v1::TrafficFigures {
            requests: 3,
            ..v1::TrafficFigures::default()
        };
        assert_eq!(
            texts(hidden)[..3],
            [
                "- no cached tokens reported",
                "- measured only in streams",
                "- the gateway hides responses"
            ]
        );
    }

    #[test]
    fn hit_rate_from_responses_says_how_many_it_covers() {
        let series = v1::TrafficSeries {
            summary: Some(v1::TrafficFigures {
                requests: 80,
                usage_requests: 1,
                ..v1::TrafficFigures::default()
            }),
            hit_rate_origin: HitRateOrigin::Responses.into(),
            ..v1::TrafficSeries::default()
        };
        assert_eq!(headlines(&series)[0].note, "by 1 of 80 responses");
    }

    #[test]
    fn clients_that_give_up_are_named_beside_the_errors() {
        let all_engines_hang = v1::TrafficFigures {
            requests: 9,
            cancelled_requests: 9,
            error_rate: Some(0.0),
            ..v1::TrafficFigures::default()
        };
        assert_eq!(texts(all_engines_hang)[2], "0 % 0 of 9; 9 cancelled");
    }

    #[test]
    fn plot_has_gaps_and_names_its_scale() {
        let step = |ttft_p50_ms| v1::TrafficFigures {
            ttft_p50_ms,
            ..v1::TrafficFigures::default()
        };
        let series = v1::TrafficSeries {
            steps: [Some(500.0), None, Some(2000.0)].map(step).to_vec(),
            ..v1::TrafficSeries::default()
        };
        let [hit_rate, ttft, ..] = headlines(&series);
        assert_eq!(ttft.plot, [Some(0.25), None, Some(1.0)]);
        assert_eq!(
            (ttft.scale.as_str(), hit_rate.scale.as_str()),
            ("2.0 s", "")
        );
    }

    #[test]
    fn small_share_is_not_rounded_to_zero() {
        let texts = [0.0, 0.0001, 0.004, 0.824].map(|share| share_text(Some(share)));
        assert_eq!(texts, ["0 %", "<0.1 %", "0.4 %", "82 %"]);
    }
}
