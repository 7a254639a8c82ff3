//! Formats the reason why a match ends. Converts the index's Unix timestamps to ages, which are
//! easier to read.

use kvindex_core::query::Reason;
use std::time::Duration;

/// Returns the reason as a sentence. `now_ms` is the time in milliseconds since the Unix epoch.
pub(super) fn reason_text(reason: &Reason, now_ms: u64) -> String {
    // Saturate, because another node's clock may be ahead.
    let age = |at_ms: &u64| short_duration(Duration::from_millis(now_ms.saturating_sub(*at_ms)));
    match reason {
        Reason::Removed { tier, at_ms, batch } => {
            format!("removed from {tier} by batch {batch}, {} ago", age(at_ms))
        }
        Reason::Evicted { at_ms } => format!(
            "evicted from the index (limits.max_index) {} ago; the engine may still have the block",
            age(at_ms)
        ),
        Reason::Cleared { at_ms, batch } => format!(
            "removed when the cache was cleared at batch {batch}, {} ago",
            age(at_ms)
        ),
        Reason::LostInGap { at_ms, first, last } => format!(
            "batches {first} to {last} were lost {} ago; the block's state is unknown",
            age(at_ms)
        ),
        Reason::GenerationChanged { at_ms } => {
            format!("removed when the engine restarted, {} ago", age(at_ms))
        }
        Reason::BeforeJournal { since_ms } => format!(
            "unknown, because the node remembers only the removals of the last {}: the block is new, or the engine \
             removed it earlier, or the index evicted it earlier (limits.max_index)",
            age(since_ms)
        ),
        _ => reason.to_string(),
    }
}

/// Formats a duration in its largest suitable unit.
fn short_duration(duration: Duration) -> String {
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
    use kvindex_core::{BatchSeq, Tier};

    use super::*;

    const AT_MS: u64 = 1_798_605_000_000;

    #[test]
    fn every_time_is_an_age() {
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
    fn forgotten_removal_may_be_an_eviction() {
        let text = reason_text(&Reason::BeforeJournal { since_ms: AT_MS }, AT_MS);
        assert!(
            text.starts_with("unknown") && text.contains("limits.max_index"),
            "{text}"
        );
    }
}
