//! Formats the reason why a match ends. A loss has its age, and its time of day for comparison with
//! a request log.

use jiff::Timestamp;
use kvindex_core::query::Reason;
use kvindex_traffic::short_duration;
use std::time::Duration;

/// Returns the reason as a sentence. `now_ms` is the time in milliseconds since the Unix epoch.
pub(super) fn reason_text(reason: &Reason, now_ms: u64) -> String {
    // Saturate, because another node's clock may be ahead.
    let age = |at_ms: &u64| short_duration(Duration::from_millis(now_ms.saturating_sub(*at_ms)));
    let when = |at_ms: &u64| format!("at {}, {} ago", time_of_day(*at_ms), age(at_ms));
    match reason {
        Reason::Removed { tier, at_ms, .. } => {
            format!("removed from {tier} by the engine {}", when(at_ms))
        }
        Reason::Evicted { at_ms } => format!(
            "evicted from the index (limits.max_index) {}; the engine may still have the block",
            when(at_ms)
        ),
        Reason::Cleared { at_ms, .. } => {
            format!("removed when the cache was cleared {}", when(at_ms))
        }
        Reason::LostInGap { at_ms, first, last } => format!(
            "event batches {first} to {last} were lost {}; the block's state is unknown",
            when(at_ms)
        ),
        Reason::GenerationChanged { at_ms } => {
            format!("removed when the engine restarted {}", when(at_ms))
        }
        Reason::BeforeJournal { since_ms } => format!(
            "unknown, because the node remembers only the removals of the last {}: the block is new, or the engine \
             removed it earlier, or the index evicted it earlier (limits.max_index)",
            age(since_ms)
        ),
        _ => reason.to_string(),
    }
}

/// Says how far back the node knows removals.
pub(super) fn history_text(since_ms: Option<u64>, now_ms: u64) -> String {
    let Some(since_ms) = since_ms else {
        return "The node remembers all removals since these engines were registered.".into();
    };
    let age = short_duration(Duration::from_millis(now_ms.saturating_sub(since_ms)));
    format!(
        "The node remembers the removals of the last {age}, since {}.",
        time_of_day(since_ms)
    )
}

fn time_of_day(unix_ms: u64) -> String {
    let time = Timestamp::from_millisecond(unix_ms as i64).unwrap_or_default();
    time.strftime("%T UTC").to_string()
}

#[cfg(test)]
mod tests {
    use kvindex_core::{BatchSeq, Tier};

    use super::*;

    const AT_MS: u64 = 1_798_605_000_000;

    #[test]
    fn every_time_has_an_age() {
        let batch = BatchSeq(9);
        let reasons = [
            Reason::Removed {
                tier: Tier::Device,
                at_ms: AT_MS,
                batch,
            },
            Reason::Evicted { at_ms: AT_MS },
            Reason::Cleared {
                at_ms: AT_MS,
                batch,
            },
            Reason::LostInGap {
                at_ms: AT_MS,
                first: batch,
                last: batch,
            },
            Reason::GenerationChanged { at_ms: AT_MS },
            Reason::BeforeJournal { since_ms: AT_MS },
        ];
        for reason in reasons {
            for (now_ms, age) in [(AT_MS + 90_000, " 90 s"), (AT_MS - 1, " 0 ms")] {
                let text = reason_text(&reason, now_ms);
                assert!(text.contains(age) && !text.contains("1798"), "{text}");
            }
        }
    }

    #[test]
    fn removal_has_its_time_of_day() {
        let removal = Reason::Removed {
            tier: Tier::Device,
            at_ms: AT_MS + 7_900,
            batch: BatchSeq(9),
        };
        assert_eq!(
            reason_text(&removal, AT_MS + 400_000),
            "removed from device by the engine at 04:30:07 UTC, 6 min ago"
        );
    }

    #[test]
    fn forgotten_removal_may_be_an_eviction() {
        let text = reason_text(&Reason::BeforeJournal { since_ms: AT_MS }, AT_MS);
        assert!(
            text.starts_with("unknown") && text.contains("limits.max_index"),
            "{text}"
        );
    }
}
