//! The last turn (request) of each recent conversation. The tokens of these turns, decayed by age,
//! add up to each engine's *context*, which estimates how full its cache is.

use foldhash::HashMap;
use std::time::Duration;

use crate::engine_set::EngineId;
use crate::request::RequestId;

/// Time constant of the decay of a conversation's weight in its engine's context. Most users and
/// agents that return do so within a few minutes. Also the duration of a new engine's warm-up.
pub(super) const CONTEXT_DECAY_TIME: Duration = Duration::from_secs(180);
/// At least this many conversations are remembered, and at most twice as many. They take up to
/// 11 MiB.
const TABLE_ENTRIES: usize = 100_000;

/// Returns the share of a context that is left after `elapsed`.
pub(super) fn context_left(elapsed: Duration) -> f64 {
    (-elapsed.div_duration_f64(CONTEXT_DECAY_TIME)).exp()
}

/// One request of a conversation, and the engine that it was sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PlacedTurn {
    pub(super) request: RequestId,
    pub(crate) engine: EngineId,
    /// The engine's restart counter when the turn was sent. A restart invalidates the turn, because
    /// the cache is lost.
    pub(super) incarnation: u32,
    pub(crate) tokens: u32,
    /// Tokens that the turn added to its engine's context.
    pub(super) context_tokens: u32,
    pub(super) at: Duration,
}

impl PlacedTurn {
    /// Returns the turn's decayed contribution to its engine's context, in tokens.
    pub(super) fn context(self, now: Duration) -> f64 {
        f64::from(self.context_tokens) * context_left(now.saturating_sub(self.at))
    }
}

#[derive(Debug, Default)]
pub(super) struct LastTurns {
    recent: HashMap<u64, PlacedTurn>,
    older: HashMap<u64, PlacedTurn>,
}

impl LastTurns {
    pub(super) fn get(&self, key: u64) -> Option<PlacedTurn> {
        let turn = self.recent.get(&key).or_else(|| self.older.get(&key));
        turn.copied()
    }

    /// Sets or clears a conversation's last turn, and returns the previous one.
    pub(super) fn replace(&mut self, key: u64, turn: Option<PlacedTurn>) -> Option<PlacedTurn> {
        let before = self.recent.remove(&key).or_else(|| self.older.remove(&key));
        if self.recent.len() >= TABLE_ENTRIES {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.extend(turn.map(|turn| (key, turn)));
        before
    }
}
