//! Formats shares and times for people.

/// Stands for a value that was not measured.
pub const NOT_MEASURED: &str = "-";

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

/// Formats a duration in its largest suitable unit.
#[must_use]
pub fn short_duration(duration: std::time::Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0 => format!("{} ms", duration.as_millis()),
        1..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_share_is_not_rounded_to_zero() {
        let texts = [0.0, 0.0001, 0.004, 0.824].map(|share| share_text(Some(share)));
        assert_eq!(texts, ["0 %", "<0.1 %", "0.4 %", "82 %"]);
    }
}
