//! Keeps each engine's *live tokens*: those of its conversations, each weighted by the
//! [chance](super::pauses) that the conversation has another turn.
//!
//! For example, a conversation of 10,000 tokens returns with a chance of 0.9. It counts as 9,000
//! tokens while it runs, and as nothing once it is idle for longer than conversations usually pause.

use foldhash::HashMap;
use std::time::Duration;

use super::EngineAccount;
use super::conversations::PlacedTurn;
use super::pauses::{MAX_PAUSE, Pauses};
use crate::engine_set::EngineId;
use crate::request::RequestId;

/// Further conversations do not count. Bounds the memory, and the time of [`LiveTokens::age`].
const MAX_CONVERSATIONS: usize = 50_000;

/// The conversations that may return. Their sums are in [`EngineAccount::live_tokens`].
#[derive(Debug, Default)]
pub(crate) struct LiveTokens {
    /// The last turn of each conversation, by its key.
    turns: HashMap<u64, LiveTurn>,
    pauses: Pauses,
}

#[derive(Debug, Clone, Copy)]
struct LiveTurn {
    placed: PlacedTurn,
    /// The turn's part of its engine's sum.
    live_tokens: u32,
    ended_at: Option<Duration>,
    /// Whether the request failed or was cancelled, so that the next one only repeats this turn.
    is_void: bool,
}

impl LiveTurn {
    fn idle_time(&self, now: Duration) -> Duration {
        now.saturating_sub(self.ended_at.unwrap_or(now))
    }

    /// Returns the turn's engine, unless that has lost its cache since.
    fn holder<'a>(&self, engines: &'a mut [EngineAccount]) -> Option<&'a mut EngineAccount> {
        let engine = &mut engines[self.placed.engine.index()];
        (engine.incarnation == self.placed.incarnation).then_some(engine)
    }
}

impl LiveTokens {
    /// Returns the mean number of turns that follow a conversation's first one.
    pub(crate) fn later_turns(&self) -> f64 {
        self.pauses.later_turns()
    }

    /// Returns the live tokens of a turn in flight.
    pub(crate) fn running_tokens(&self, tokens: u32) -> f64 {
        f64::from(tokens) * self.pauses.chance_while_running()
    }

    /// Returns the engine whose live tokens include a conversation, and the conversation's part.
    pub(crate) fn holder_and_tokens(
        &self,
        key: u64,
        engines: &[EngineAccount],
    ) -> Option<(EngineId, f64)> {
        let turn = self.turns.get(&key)?;
        let engine = turn.placed.engine;
        let is_held = engines[engine.index()].incarnation == turn.placed.incarnation;
        is_held.then_some((engine, turn.live_tokens.into()))
    }

    pub(super) fn begin_turn(
        &mut self,
        now: Duration,
        key: u64,
        placed: PlacedTurn,
        engines: &mut [EngineAccount],
    ) {
        let before = self.turns.remove(&key);
        if let Some(before) = before
            && let Some(engine) = before.holder(engines)
        {
            engine.live_tokens -= u64::from(before.live_tokens);
        }
        if before.is_none_or(|turn| !turn.is_void) {
            self.pauses.add_turn(before.map(|turn| turn.idle_time(now)));
        }
        if self.turns.len() >= MAX_CONVERSATIONS {
            return;
        }
        let turn = LiveTurn {
            placed,
            live_tokens: self.running_tokens(placed.context_tokens) as u32,
            ended_at: None,
            is_void: false,
        };
        engines[placed.engine.index()].live_tokens += u64::from(turn.live_tokens);
        self.turns.insert(key, turn);
    }

    /// Records the end of a turn. One that is void has left nothing in its engine's cache.
    pub(super) fn end_turn(
        &mut self,
        now: Duration,
        key: u64,
        request: RequestId,
        is_void: bool,
        engines: &mut [EngineAccount],
    ) {
        let turn = self.turns.get_mut(&key);
        let Some(turn) = turn.filter(|turn| turn.placed.request == request) else {
            return;
        };
        turn.ended_at = Some(now);
        turn.is_void = is_void;
        if is_void {
            if let Some(engine) = turn.holder(engines) {
                engine.live_tokens -= u64::from(turn.live_tokens);
            }
            turn.live_tokens = 0;
            turn.placed.context_tokens = 0;
        }
    }

    /// Weights each conversation by its idle time, and forgets those that have ended. O(engines +
    /// conversations).
    pub(super) fn age(&mut self, now: Duration, engines: &mut [EngineAccount]) {
        for engine in &mut *engines {
            engine.live_tokens = 0;
        }
        let chances = self.pauses.return_chances();
        self.turns.retain(|_, turn| {
            let idle_time = turn.idle_time(now);
            if idle_time > MAX_PAUSE {
                return false;
            }
            let tokens = f64::from(turn.placed.context_tokens);
            turn.live_tokens = (tokens * chances.after(idle_time)) as u32;
            if let Some(engine) = turn.holder(engines) {
                engine.live_tokens += u64::from(turn.live_tokens);
            }
            true
        });
    }
}
