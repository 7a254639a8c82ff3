//! Detects a frozen metrics endpoint, for example one behind a caching proxy.
//!
//! A frozen endpoint may report zero requests forever. The scheduler stops counting requests that
//! an engine's metrics do not show, so the engine would look idle and attract all other requests.
//! An engine that publishes events is computing, so its endpoint is frozen if events arrive while
//! the counters stay the same.

/// Number of *contradictions* (scrapes with new events but unchanged counters) after which an
/// endpoint counts as frozen. A single one may only mean that the events lagged behind the scrape.
const CONTRADICTIONS: u32 = 2;
/// Number of scrapes without new events after which the contradiction count resets. The earlier
/// events may have been a replay from an idle engine, whose counters rightly stay the same.
const QUIET_SCRAPES: u32 = 10;

/// Two values that change while an engine is processing requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SignsOfWork {
    /// Progress value derived from the scraped counters; `None` if the scrape has no counters.
    pub(super) progress: Option<u64>,
    /// Progress of the engine's event streams, according to the index.
    pub(super) events: u64,
}

#[derive(Debug, Default)]
pub(super) struct FreezeWatch {
    last: SignsOfWork,
    contradictions: u32,
    quiet_scrapes: u32,
}

impl FreezeWatch {
    pub(super) fn record(&mut self, signs: SignsOfWork) {
        let last = std::mem::replace(&mut self.last, signs);
        if signs.events == last.events {
            self.quiet_scrapes = self.quiet_scrapes.saturating_add(1);
        } else {
            self.quiet_scrapes = 0;
            self.contradictions = self.contradictions.saturating_add(1);
        }
        let stands_still = signs.progress.is_some() && signs.progress == last.progress;
        if !stands_still || self.quiet_scrapes >= QUIET_SCRAPES {
            self.contradictions = 0;
        }
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.contradictions >= CONTRADICTIONS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frozen_scrapes(signs: impl Fn(u64) -> SignsOfWork) -> Vec<u64> {
        let mut watch = FreezeWatch::default();
        (0..30)
            .filter(|second| {
                watch.record(signs(*second));
                watch.is_frozen()
            })
            .collect::<Vec<_>>()
    }

    #[test]
    fn page_is_frozen_only_while_events_contradict_its_counters() {
        let thaws = |second: u64| SignsOfWork {
            progress: Some(second.max(5)),
            events: second,
        };
        assert_eq!(frozen_scrapes(thaws), [2, 3, 4, 5]);
        let replays = |second: u64| SignsOfWork {
            progress: Some(0),
            events: second.min(2),
        };
        assert_eq!(frozen_scrapes(replays), (2..12).collect::<Vec<_>>());
        let has_late_events = |second: u64| SignsOfWork {
            progress: Some(second / 5),
            events: second.saturating_sub(1) / 5,
        };
        assert!(frozen_scrapes(has_late_events).is_empty());
        let has_no_counters = |second: u64| SignsOfWork {
            progress: None,
            events: second,
        };
        assert!(frozen_scrapes(has_no_counters).is_empty());
    }
}
