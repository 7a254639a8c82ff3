//! Pauses media matching for a caller whose rendered image hashes differ from those in the engines'
//! events.
//!
//! vLLM's image hash covers the model's path, the processor's flags and, with
//! `--enable-tower-connector-lora`, the adapter. So the server that renders an image may compute a
//! different hash than the engine that caches it. The scheduler then treats each turn as evicted,
//! and moves conversations that would have stayed on their engines without matching.
//!
//! Each turn after a conversation's first earns the caller a credit if its prefix matches, and
//! costs one otherwise. For example, a new caller has four credits. After 100 matching turns it has
//! the maximum of 64, and draining an engine with 20 of its conversations leaves 44. With wrong
//! hashes, the fourth such turn uses the last credit, and for ten minutes the caller's prompts are
//! matched only up to their first image.

use kvindex_net::LogThrottle;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Initial credits of a caller. Each miss costs the prefill of a conversation.
const FIRST_CREDITS: u32 = 4;
/// Maximum credits of a caller: about the number of conversations that miss when an engine leaves.
const MAX_CREDITS: u32 = 64;
/// How long media matching is paused. The caller's credits are then reset, because the engines may
/// have changed.
const PAUSE: Duration = Duration::from_secs(600);
/// Maximum number of tracked callers. An evicted caller starts again with `FIRST_CREDITS`.
const REMEMBERED: usize = 16_384;

/// The credits of all callers, by their scope. A scope includes model and adapter.
#[derive(Debug)]
pub(super) struct MediaCredits {
    by_scope: Cache<u64, Arc<MediaCredit>>,
    pauses: Arc<LogThrottle>,
}

/// Tracks whether one caller's media hashes match those of the engines.
#[derive(Debug)]
pub(in crate::pipeline) struct MediaCredit {
    state: Mutex<CreditState>,
    /// Throttles the warning about pauses, across all callers.
    pauses: Arc<LogThrottle>,
}

#[derive(Debug, Clone, Copy)]
enum CreditState {
    /// At least one credit is left.
    Matching {
        credits: u32,
    },
    Paused {
        until: Instant,
    },
}

impl Default for MediaCredits {
    fn default() -> Self {
        Self {
            by_scope: Cache::new(REMEMBERED),
            pauses: Arc::default(),
        }
    }
}

impl MediaCredits {
    /// Returns a caller's credit, and creates it for a new caller.
    pub(super) fn get_or_create(&self, scope: u64) -> Arc<MediaCredit> {
        if let Some(credit) = self.by_scope.get(&scope) {
            return credit;
        }
        let credits = FIRST_CREDITS;
        let credit = Arc::new(MediaCredit {
            state: Mutex::new(CreditState::Matching { credits }),
            pauses: Arc::clone(&self.pauses),
        });
        self.by_scope.insert(scope, Arc::clone(&credit));
        credit
    }

    /// Returns true if a caller's media are neither rendered nor matched. Forgets a caller whose
    /// pause is over.
    pub(super) fn is_paused(&self, scope: u64) -> bool {
        let state = self.by_scope.get(&scope).map(|credit| *credit.state.lock());
        let Some(CreditState::Paused { until }) = state else {
            return false;
        };
        if Instant::now() < until {
            return true;
        }
        self.by_scope.remove(&scope);
        false
    }
}

impl MediaCredit {
    /// Records that the index matched a later turn's prefix at the chosen engine.
    pub(in crate::pipeline) fn record_hit(&self) {
        if let CreditState::Matching { credits } = &mut *self.state.lock() {
            *credits = MAX_CREDITS.min(*credits + 1);
        }
    }

    /// Records that the chosen engine lacks a later turn's prefix.
    pub(in crate::pipeline) fn record_miss(&self) {
        let mut state = self.state.lock();
        let CreditState::Matching { credits } = &mut *state else {
            return;
        };
        *credits -= 1;
        if *credits > 0 {
            return;
        }
        let until = Instant::now() + PAUSE;
        *state = CreditState::Paused { until };
        if self.pauses.is_due() {
            tracing::warn!(
                seconds = PAUSE.as_secs(),
                "a client's conversations do not find their images; pausing these matches. Unless the images were evicted, give all engines and the render service the same model path and --mm-* flags"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn misses_until_pause(credits: &MediaCredits, scope: u64) -> u32 {
        let mut misses = 0;
        while !credits.is_paused(scope) {
            credits.get_or_create(scope).record_miss();
            misses += 1;
        }
        misses
    }

    #[tokio::test(start_paused = true)]
    async fn misses_pause_only_their_caller_and_only_for_a_while() {
        let credits = MediaCredits::default();
        assert_eq!(misses_until_pause(&credits, 1), FIRST_CREDITS);
        credits.get_or_create(1).record_hit();
        assert!(credits.is_paused(1) && !credits.is_paused(2));

        tokio::time::advance(PAUSE).await;
        assert!(!credits.is_paused(1));
        for _ in 0..1000 {
            credits.get_or_create(1).record_hit();
        }
        assert_eq!(misses_until_pause(&credits, 1), MAX_CREDITS);
    }
}
