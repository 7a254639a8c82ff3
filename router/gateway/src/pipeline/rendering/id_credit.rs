//! Pauses matching for a caller whose rendered ids are not the engines' prompts. The *ids* are a
//! prompt's token ids, and the hashes of its images.
//!
//! With wrong ids, a match ends early. The scheduler then treats each turn as evicted, and moves
//! conversations that would have stayed on their engines without any match. Token ids are wrong if
//! `/tokenize` ignores a field of the request, or a render service has another chat template. An
//! image's hash is wrong if the renderer has another model path or other processor flags.
//!
//! A request with wrong ids costs its caller four credits, and a later turn that matches earns one;
//! `id_check.rs` decides which is which. For example, a new caller has 16 credits. Its fourth
//! request with wrong ids uses the last of them, and for ten minutes its prompts are routed as if
//! the engines had no events.

use kvindex_engines::{Api, ClientName};
use kvindex_net::LogThrottle;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// Credits that a request with wrong ids costs. It may cost the prefill of a conversation, while a
/// match seldom saves one, so matching pauses once over a fifth of the checked requests are wrong.
const WRONG_COST: u32 = 4;
/// Initial and maximum credits of a caller.
const FIRST_CREDITS: u32 = 4 * WRONG_COST;
const MAX_CREDITS: u32 = 8 * WRONG_COST;
/// How long matching is paused. The caller's credits are then reset, because the engines may have
/// changed.
const PAUSE: Duration = Duration::from_secs(600);
/// Maximum number of tracked credits. An evicted one starts again with `FIRST_CREDITS`.
const REMEMBERED: usize = 16_384;

/// The requests that share a credit, and are paused together.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(in crate::pipeline) struct CreditKey {
    /// The caller's scope, which includes credential, model and adapter.
    pub(in crate::pipeline) scope: u64,
    /// Separates programs that share a credential, or have none.
    pub(in crate::pipeline) client: ClientName,
    pub(in crate::pipeline) api: Api,
    pub(in crate::pipeline) ids: IdKind,
}

/// The ids that a credit covers. While only `Media` is paused, the text before the first image is
/// still matched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::pipeline) enum IdKind {
    Text,
    Media,
}

/// The credits of all callers.
#[derive(Debug)]
pub(super) struct IdCredits {
    by_key: Cache<CreditKey, Arc<IdCredit>>,
    pauses: Arc<LogThrottle>,
}

/// Tracks whether the ids of one caller are those of the engines.
#[derive(Debug)]
pub(super) struct IdCredit {
    key: CreditKey,
    state: Mutex<CreditState>,
    /// The last difference from the engine's count of tokens with which the ids have matched.
    harmless_difference: AtomicU64,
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

impl Default for IdCredits {
    fn default() -> Self {
        Self {
            by_key: Cache::new(REMEMBERED),
            pauses: Arc::default(),
        }
    }
}

impl IdCredits {
    /// Returns a caller's credit; `None` while its matching is paused. A new caller, and one whose
    /// pause is over, gets a new credit.
    pub(super) fn unless_paused(&self, key: CreditKey) -> Option<Arc<IdCredit>> {
        if let Some(credit) = self.by_key.get(&key) {
            let state = *credit.state.lock();
            match state {
                CreditState::Matching { .. } => return Some(credit),
                CreditState::Paused { until } if Instant::now() < until => return None,
                CreditState::Paused { .. } => {}
            }
        }
        let credits = FIRST_CREDITS;
        let credit = Arc::new(IdCredit {
            key: key.clone(),
            state: Mutex::new(CreditState::Matching { credits }),
            harmless_difference: AtomicU64::new(0),
            pauses: Arc::clone(&self.pauses),
        });
        self.by_key.insert(key, Arc::clone(&credit));
        Some(credit)
    }
}

impl IdCredit {
    pub(super) fn harmless_difference(&self) -> u64 {
        self.harmless_difference.load(Relaxed)
    }

    /// Records a request whose ids matched, and the difference of their number from the engine's.
    pub(super) fn record_right(&self, difference: u64) {
        if difference > 0 {
            self.harmless_difference.store(difference, Relaxed);
        }
        if let CreditState::Matching { credits } = &mut *self.state.lock() {
            *credits = MAX_CREDITS.min(*credits + 1);
        }
    }

    /// Records a request whose engine had another prompt than its ids.
    pub(super) fn record_wrong(&self) {
        let mut state = self.state.lock();
        let CreditState::Matching { credits } = &mut *state else {
            return;
        };
        *credits = credits.saturating_sub(WRONG_COST);
        if *credits > 0 {
            return;
        }
        let until = Instant::now() + PAUSE;
        *state = CreditState::Paused { until };
        drop(state);
        if self.pauses.is_due() {
            self.log_pause();
        }
    }

    fn log_pause(&self) {
        let client = self.key.client.as_str();
        let path = self.key.api.path();
        let seconds = PAUSE.as_secs();
        match self.key.ids {
            IdKind::Text => tracing::warn!(
                client,
                path,
                seconds,
                "a client's token ids are not the engines' prompts; pausing its matches. Start vLLM with --enable-scale-out, and give all engines and the render service the same chat template and flags"
            ),
            IdKind::Media => tracing::warn!(
                client,
                path,
                seconds,
                "a client's image hashes are not the engines'; pausing these matches. Give all engines and the render service the same model path and --mm-* flags"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(scope: u64) -> CreditKey {
        CreditKey {
            scope,
            client: ClientName::default(),
            api: Api::Chat,
            ids: IdKind::Text,
        }
    }

    /// Returns the number of requests with wrong ids after which the caller is paused.
    fn wrong_until_pause(credits: &IdCredits, scope: u64) -> u32 {
        let mut requests = 0;
        while let Some(credit) = credits.unless_paused(key(scope)) {
            credit.record_wrong();
            requests += 1;
        }
        requests
    }

    #[tokio::test(start_paused = true)]
    async fn wrong_ids_pause_only_their_caller_and_only_for_a_while() {
        let credits = IdCredits::default();
        let in_flight = credits.unless_paused(key(1)).unwrap();
        assert_eq!(wrong_until_pause(&credits, 1), 4);
        in_flight.record_right(0);
        assert!(credits.unless_paused(key(1)).is_none());
        assert!(credits.unless_paused(key(2)).is_some());

        tokio::time::advance(PAUSE).await;
        for _ in 0..1000 {
            credits.unless_paused(key(1)).unwrap().record_right(0);
        }
        assert_eq!(wrong_until_pause(&credits, 1), 8);
    }

    #[test]
    fn frequent_wrong_ids_pause_and_rare_ones_do_not() {
        for (wrong_every, is_paused) in [(2, true), (4, true), (10, false)] {
            let credits = IdCredits::default();
            let credit = credits.unless_paused(key(1)).unwrap();
            for request in 0..1000 {
                if request % wrong_every == 0 {
                    credit.record_wrong();
                } else {
                    credit.record_right(0);
                }
            }
            let current = credits.unless_paused(key(1));
            assert_eq!(current.is_none(), is_paused, "{wrong_every}");
        }
    }
}
