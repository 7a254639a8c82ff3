//! The trust state as an enum. On the wire it is a word, so that clients in all languages print it as one.

use std::fmt;

use crate::v1::{Trust, WorkerMatch};

/// State of an event stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TrustState {
    /// Not set, or unknown to this version.
    #[default]
    Unspecified,
    /// Every batch of this generation is applied and the engine is connected.
    Live,
    /// Matches may be too long or too short.
    Suspect,
    /// Matches may be too short, never too long.
    Rebuilding,
    /// No event has been received from the engine yet.
    Pending,
}

impl TrustState {
    pub(crate) fn from_name(name: &str) -> Self {
        let known = [Self::Live, Self::Suspect, Self::Rebuilding, Self::Pending];
        known.into_iter().find(|state| state.name() == name).unwrap_or_default()
    }

    /// Returns the name of the state, as in messages and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Live => "live",
            Self::Suspect => "suspect",
            Self::Rebuilding => "rebuilding",
            Self::Pending => "pending",
            Self::Unspecified => "unspecified",
        }
    }
}

impl fmt::Display for TrustState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl From<TrustState> for String {
    fn from(state: TrustState) -> Self {
        state.name().into()
    }
}

impl Trust {
    /// Returns the state as an enum.
    #[must_use]
    pub fn state(&self) -> TrustState {
        TrustState::from_name(&self.state)
    }
}

impl WorkerMatch {
    /// Returns how reliable the match is.
    #[must_use]
    pub fn trust_state(&self) -> TrustState {
        self.trust.as_ref().map(Trust::state).unwrap_or_default()
    }
}
