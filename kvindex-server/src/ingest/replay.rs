//! One replay: requests an engine's buffered batches from its ROUTER socket, starting at a sequence number. Each
//! request uses a new DEALER socket, so that late replies to an earlier request cannot be mistaken for its own. (REQ
//! does not work: in libzmq it accepts a single reply.)

use std::sync::Arc;
use std::time::Duration;

use kvindex_core::{BatchSeq, StreamId};

use super::limits::MAX_FRAME_BYTES;
use super::watchdog::{MeteredContext, MeteredSocket};

/// A message of a replay.
pub(super) enum ReplayMessage {
    /// A batch.
    Batch {
        /// Sequence number.
        seq: u64,
        /// Encoded event batch.
        payload: zmq::Message,
    },
    /// The end marker.
    End,
    /// Any other message: the socket uses a different protocol.
    Invalid,
    /// The replay was closed because of the byte budget. No more batches follow.
    Cut {
        /// First requested number, if no batch was received, so that the same request can be sent again.
        retry_from: Option<BatchSeq>,
    },
    /// No message is available.
    WouldBlock,
}

/// A running replay.
pub(super) struct ReplayRequest {
    socket: Arc<MeteredSocket>,
    from: BatchSeq,
    deadline_ms: u64,
    timeout_ms: u64,
    /// Highest sequence number received.
    newest: Option<u64>,
}

/// Sequence number of the end marker.
const END_SEQ: u64 = u64::MAX;

impl ReplayRequest {
    /// Requests all batches from `from` on. `timeout` limits the wait for the first batch and between batches.
    ///
    /// # Errors
    /// If the socket cannot be created or the endpoint is invalid.
    pub(super) fn send(
        context: &MeteredContext,
        stream: &StreamId,
        endpoint: &str,
        from: BatchSeq,
        timeout: Duration,
        now_ms: u64,
    ) -> zmq::Result<Self> {
        let socket = open_dealer(context, stream, endpoint)?;
        socket.lock().send_multipart([&b""[..], &from.0.to_be_bytes()], zmq::DONTWAIT)?;
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        Ok(Self { socket, from, deadline_ms: now_ms.saturating_add(timeout_ms), timeout_ms, newest: None })
    }

    pub(super) fn socket(&self) -> &MeteredSocket {
        &self.socket
    }

    pub(super) fn deadline_ms(&self) -> u64 {
        self.deadline_ms
    }

    /// Returns the next message without blocking. A batch that was not received before extends the deadline.
    pub(super) fn next(&mut self, now_ms: u64) -> zmq::Result<ReplayMessage> {
        let Some(mut frames) = self.socket.receive()?.filter(|_| !self.socket.has_discarded()) else {
            return Ok(match self.socket.was_cut() {
                true => ReplayMessage::Cut { retry_from: self.newest.is_none().then_some(self.from) },
                false => ReplayMessage::WouldBlock,
            });
        };
        // The empty delimiter is followed by 2 or 3 frames; the sequence number is always the last but one.
        let delimited = frames.first().is_some_and(|frame| frame.is_empty());
        if !delimited || !(3..=4).contains(&frames.len()) {
            return Ok(ReplayMessage::Invalid);
        }
        let (Some(payload), Some(seq)) = (frames.pop(), frames.pop()) else {
            return Ok(ReplayMessage::Invalid);
        };
        Ok(match (<[u8; 8]>::try_from(&*seq).map(u64::from_be_bytes), payload.is_empty()) {
            (Ok(END_SEQ), true) => ReplayMessage::End,
            (Ok(END_SEQ), false) | (Err(_), _) => ReplayMessage::Invalid,
            (Ok(seq), _) => {
                if self.newest.is_none_or(|newest| seq > newest) {
                    self.newest = Some(seq);
                    self.deadline_ms = now_ms.saturating_add(self.timeout_ms);
                }
                ReplayMessage::Batch { seq, payload }
            }
        })
    }
}

/// Capacity of a replay's receive queue in messages, the same as the engine's send queue. Batches that the engine drops
/// because both are full are requested again.
const RECEIVE_HIGH_WATER_MARK: i32 = 1000;

/// Opens a DEALER socket connected to `endpoint`.
pub(super) fn open_dealer(
    context: &MeteredContext,
    stream: &StreamId,
    endpoint: &str,
) -> zmq::Result<Arc<MeteredSocket>> {
    let dealer = context.socket(zmq::DEALER, format!("replay of {stream}"), &[])?;
    let socket = dealer.lock();
    socket.set_ipv6(true)?;
    socket.set_rcvhwm(RECEIVE_HIGH_WATER_MARK)?;
    socket.set_maxmsgsize(MAX_FRAME_BYTES)?;
    socket.connect(endpoint)?;
    drop(socket);
    Ok(dealer)
}
