//! The last turn of each recent conversation.

use foldhash::HashMap;

use crate::request::EngineId;

/// Seconds in which a conversation loses two thirds of its weight in its engine's context.
const CONTEXT_MEMORY: f64 = 180.0;
/// At least this many conversations are remembered, and at most twice as many. They take up to 9 MiB.
const GENERATION: usize = 100_000;

/// Returns the share of a context that is left after `elapsed` seconds.
pub(crate) fn context_left(elapsed: f64) -> f64 {
    (-elapsed / CONTEXT_MEMORY).exp()
}

/// A request of a conversation.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Turn {
    pub(crate) engine: EngineId,
    pub(crate) tokens: u32,
    pub(crate) at: f64,
}

impl Turn {
    /// Returns its part of its engine's context.
    pub(crate) fn context(self, now: f64) -> f64 {
        f64::from(self.tokens) * context_left(now - self.at)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Conversations {
    recent: HashMap<u64, Turn>,
    older: HashMap<u64, Turn>,
}

impl Conversations {
    pub(crate) fn get(&self, key: u64) -> Option<Turn> {
        self.recent
            .get(&key)
            .or_else(|| self.older.get(&key))
            .copied()
    }

    /// Sets the last turn, and returns the one before.
    pub(crate) fn replace(&mut self, key: u64, turn: Option<Turn>) -> Option<Turn> {
        let before = self.recent.remove(&key).or_else(|| self.older.remove(&key));
        if self.recent.len() >= GENERATION {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.extend(turn.map(|turn| (key, turn)));
        before
    }
}
