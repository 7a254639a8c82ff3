//! The receiver of a stream's commands: an index, or a replicated log in front of one.

use futures_util::future::BoxFuture;
use kvindex_core::ids::Generation;
use kvindex_core::state::StreamStamp;
use kvindex_core::{Command, KvIndex, StreamId};

use crate::sequencer::Resume;

/// Commands were not applied. Some of them may still be. Proposing them again is safe, because each batch is applied
/// once per generation and number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rejected;

/// Applies the commands of streams. [`KvIndex`] implements it, and so does the server's `cluster/proposer.rs`.
pub trait CommandSink: Send + Sync + 'static {
    /// Applies commands of one stream, in order. Resolves once they and all earlier ones are applied, also if there are
    /// none. A stream has one call at a time.
    ///
    /// # Errors
    /// After an error, the stream only buffers its events until [`Ingest::lead`](crate::Ingest::lead) is called.
    fn propose<'a>(
        &'a self,
        stream: &'a StreamId,
        commands: Vec<Command>,
    ) -> BoxFuture<'a, Result<(), Rejected>>;

    /// Returns the index's position in a stream; `None` if it holds nothing of it.
    fn position(&self, stream: &StreamId) -> Option<Resume>;

    /// Returns true if the index has applied all committed commands of the stream, whichever node proposed them.
    fn is_fresh(&self, _stream: &StreamId) -> bool {
        true
    }
}

impl CommandSink for KvIndex {
    fn propose<'a>(
        &'a self,
        _: &'a StreamId,
        commands: Vec<Command>,
    ) -> BoxFuture<'a, Result<(), Rejected>> {
        Box::pin(async move {
            for command in &commands {
                self.apply(command);
            }
            Ok(())
        })
    }

    fn position(&self, stream: &StreamId) -> Option<Resume> {
        let StreamStamp {
            generation,
            applied,
            payload_digest,
            ..
        } = self.stream(stream)?;
        // A generation without batches counts too: events of an older generation would be stale.
        let has_position = applied.is_some() || generation > Generation(0);
        has_position.then_some(Resume {
            generation,
            applied,
            payload_digest,
        })
    }
}
