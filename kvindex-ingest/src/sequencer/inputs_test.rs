//! Batches and settings for the tests of the sequencer and of the stream's buffer.

use super::{Arrival, SequencerConfig};

/// The content of a batch in tests: the engine run that published it, and its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Content {
    pub(crate) run: u64,
    pub(crate) seq: u64,
}

pub(crate) fn batch(run: u64, seq: u64) -> Content {
    Content { run, seq }
}

pub(crate) fn arrival(content: Content) -> Arrival<Content> {
    Arrival {
        names_publisher: false,
        seq: content.seq,
        digest: content.run << 32 | content.seq,
        bytes: 1,
        batch: content,
    }
}

/// Whether the engine has a replay socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EngineSetup {
    WithReplay,
    WithoutReplay,
}

impl EngineSetup {
    pub(crate) fn config(self) -> SequencerConfig {
        SequencerConfig {
            has_replay: self == Self::WithReplay,
            ..SequencerConfig::default()
        }
    }
}
