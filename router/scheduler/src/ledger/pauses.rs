//! Learns from the traffic how likely a conversation is to have another turn.
//!
//! For example, nine of ten turns are followed by another one, always within 4 s. A conversation
//! then has nine later turns on average. It returns with a chance of 0.9 just after a turn, and
//! hardly ever after 4 idle seconds.

use std::time::Duration;

/// A conversation that is idle for longer has ended.
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(600);
/// Number of buckets of the histogram: four for each doubling, from 50 ms up to `MAX_PAUSE`.
const BUCKETS: usize = 46;
/// All counts are halved when this many turns have been counted, so that old traffic fades.
const WINDOW_TURNS: f64 = 2000.0;

/// A histogram of the pauses between the turns of conversations.
#[derive(Debug)]
pub(super) struct Pauses {
    /// All counted turns. Each pause belongs to one that is not its conversation's first.
    turns: f64,
    /// The sum of `counts`.
    pauses: f64,
    counts: [f64; BUCKETS],
}

impl Default for Pauses {
    fn default() -> Self {
        Self {
            turns: 0.0,
            pauses: 0.0,
            counts: [0.0; BUCKETS],
        }
    }
}

/// The chance of another turn, for each bucket of idle times.
#[derive(Debug)]
pub(super) struct ReturnChances([f64; BUCKETS]);

impl ReturnChances {
    pub(super) fn after(&self, idle_time: Duration) -> f64 {
        self.0[bucket(idle_time)]
    }
}

fn bucket(pause: Duration) -> usize {
    let doublings = (1.0 + 4.0 * pause.as_secs_f64()).log2();
    ((4.0 * doublings) as usize).min(BUCKETS - 1)
}

impl Pauses {
    /// Counts a turn. A conversation's first turn has no pause.
    pub(super) fn add_turn(&mut self, pause: Option<Duration>) {
        self.turns += 1.0;
        if let Some(pause) = pause {
            self.pauses += 1.0;
            self.counts[bucket(pause)] += 1.0;
        }
        if self.turns > WINDOW_TURNS {
            self.turns /= 2.0;
            self.pauses /= 2.0;
            self.counts = self.counts.map(|count| count / 2.0);
        }
    }

    /// Returns the number of turns that no other has followed, and at least 1.
    fn last_turns(&self) -> f64 {
        (self.turns - self.pauses).max(1.0)
    }

    /// Returns the mean number of turns that follow a conversation's first one.
    pub(super) fn later_turns(&self) -> f64 {
        self.pauses / self.last_turns()
    }

    /// Returns the chance that a turn in flight is followed by another one.
    pub(super) fn chance_while_running(&self) -> f64 {
        self.pauses / (self.pauses + self.last_turns())
    }

    pub(super) fn return_chances(&self) -> ReturnChances {
        let mut longer = self.pauses;
        ReturnChances(self.counts.map(|count| {
            let returning = (longer - count / 2.0).max(0.0);
            longer -= count;
            returning / (returning + self.last_turns())
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conversations(count: usize, turns: usize, pause_seconds: u64) -> Pauses {
        let mut pauses = Pauses::default();
        for turn in 0..count * turns {
            pauses.add_turn((turn % turns > 0).then(|| Duration::from_secs(pause_seconds)));
        }
        pauses
    }

    #[test]
    fn conversation_is_expected_back_only_within_the_usual_pause() {
        let pauses = conversations(100, 10, 3);
        assert_eq!(pauses.later_turns(), 9.0);
        let chances = pauses.return_chances();
        assert_eq!(chances.after(Duration::from_secs(1)), 0.9);
        assert_eq!(chances.after(Duration::from_secs(5)), 0.0);
    }

    #[test]
    fn old_traffic_fades() {
        let mut pauses = conversations(1000, 10, 3);
        for _ in 0..10_000 {
            pauses.add_turn(None);
        }
        assert!(pauses.later_turns() < 0.01, "{pauses:?}");
    }
}
