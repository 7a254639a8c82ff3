//! Liveness probe on standby: requests the index's last batch from an engine that has not published on this connection.
//! Without the probe, an idle engine would stay unverified forever. The reply is only compared with the index; nothing
//! is applied.

use xxhash_rust::xxh3::xxh3_64;

use super::stream::{PollRound, Stream};
use crate::ingest::limits::MESSAGES_PER_ROUND;
use crate::ingest::replay::ReplayMessage;

impl Stream {
    /// Checks whether the log has verified the engine by now, and sends a probe if one is due.
    pub(super) fn probe_engine(&mut self, round: &mut PollRound<'_>) {
        if !self.follower.needs_probe() {
            return;
        }
        let stream = &self.source.stream;
        let (applied, fresh) = ((round.applied)(stream), (round.fresh)(stream));
        if let Some(from) = self.follower.next_probe(applied, fresh, round.now_ms)
            && !self.request_replay(from, round)
        {
            self.follower.probe_ended(false, round.now_ms);
        }
    }

    /// Reads the reply. Its first messages are sufficient: the end marker must directly follow the requested batch.
    pub(super) fn read_probe_reply(&mut self, round: &mut PollRound<'_>) {
        for _ in 0..MESSAGES_PER_ROUND {
            let Some(replay) = self.replay.as_mut() else { return };
            let complete = match replay.next(round.now_ms) {
                Ok(ReplayMessage::WouldBlock) => return,
                Ok(ReplayMessage::Batch { payload, .. }) if !self.is_followed(&payload, round) => continue,
                Ok(ReplayMessage::Batch { seq, payload }) => {
                    round.counters.replayed.add(1);
                    if self.follower.probe_reply(seq, xxh3_64(&payload)) {
                        continue;
                    }
                    false
                }
                Ok(ReplayMessage::End) => true,
                Ok(ReplayMessage::Cut { .. }) => return self.replay_failed("over the byte budget", round),
                Ok(ReplayMessage::Invalid) => return self.replay_failed("invalid replay message", round),
                Err(error) => {
                    self.socket_error("replay", error, round);
                    return self.replay_failed("the socket failed", round);
                }
            };
            self.replay = None;
            self.follower.probe_ended(complete, round.now_ms);
        }
    }
}
