//! Liveness probe for a stream on standby, whose events this node only buffers. If the engine has
//! not published on this connection, the probe requests the index's last batch from it, to verify
//! that it has not restarted. Without the probe, an idle engine would stay unverified forever. The
//! reply is only compared with the index; nothing is applied.

use xxhash_rust::xxh3::xxh3_64;

use super::StreamTask;
use crate::limits::MESSAGES_PER_ROUND;
use crate::link::ReplayMessage;
use crate::sequencer::ReplayOutcome;
use crate::standby::Freshness;

impl StreamTask {
    /// Checks whether new entries in the replicated log have proved by now that the engine has not
    /// restarted. If not, sends a probe when one is due.
    pub(super) fn probe_engine(&mut self) {
        if !self.buffer.needs_probe() {
            return;
        }
        let stream = &self.source.stream;
        let position = self.sink.position(stream);
        let freshness = if self.sink.is_fresh(stream) {
            Freshness::Fresh
        } else {
            Freshness::Stale
        };
        if let Some(from) = self.buffer.next_probe(position, freshness, self.now_ms)
            && !self.request_replay(from)
        {
            self.buffer
                .probe_ended(ReplayOutcome::Incomplete, self.now_ms);
        }
    }

    /// Reads the reply to a probe. The first messages suffice, because the end marker must directly
    /// follow the requested batch.
    pub(super) fn read_probe_reply(&mut self) {
        for _ in 0..MESSAGES_PER_ROUND {
            let outcome = match self.next_replayed() {
                Some(ReplayMessage::Batch(seq, payload)) => {
                    let digest = self
                        .publisher(&payload)
                        .unwrap_or_else(|| xxh3_64(&payload));
                    if self.buffer.probe_reply(seq, digest) {
                        continue;
                    }
                    ReplayOutcome::Incomplete
                }
                Some(ReplayMessage::End) => ReplayOutcome::Complete,
                Some(_) => ReplayOutcome::Incomplete,
                None => return,
            };
            self.end_replay();
            return self.buffer.probe_ended(outcome, self.now_ms);
        }
    }
}
