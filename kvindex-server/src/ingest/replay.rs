//! One replay: requests an engine's buffered batches from its ROUTER socket, starting at a sequence number. Each
//! request uses a new DEALER socket, so that late replies to an earlier request cannot be mistaken for its own. (REQ
//! does not work: in libzmq it accepts a single reply.)

use std::time::Duration;

use kvindex_core::BatchSeq;

use super::limits::MAX_FRAME_BYTES;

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
    /// No message is available.
    WouldBlock,
}

/// A running replay.
pub(super) struct ReplayRequest {
    socket: zmq::Socket,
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
        context: &zmq::Context,
        endpoint: &str,
        from: BatchSeq,
        timeout: Duration,
        now_ms: u64,
    ) -> zmq::Result<Self> {
        let socket = open_dealer(context, endpoint)?;
        socket.send_multipart([&b""[..], &from.0.to_be_bytes()], zmq::DONTWAIT)?;
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        Ok(Self { socket, deadline_ms: now_ms.saturating_add(timeout_ms), timeout_ms, newest: None })
    }

    pub(super) fn socket(&self) -> &zmq::Socket {
        &self.socket
    }

    pub(super) fn deadline_ms(&self) -> u64 {
        self.deadline_ms
    }

    /// Returns the next message without blocking. A batch that was not received before extends the deadline.
    pub(super) fn next(&mut self, now_ms: u64) -> zmq::Result<ReplayMessage> {
        let Some(mut frames) = receive(&self.socket)? else {
            return Ok(ReplayMessage::WouldBlock);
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
pub(super) fn open_dealer(context: &zmq::Context, endpoint: &str) -> zmq::Result<zmq::Socket> {
    let socket = context.socket(zmq::DEALER)?;
    socket.set_linger(0)?;
    socket.set_ipv6(true)?;
    socket.set_rcvhwm(RECEIVE_HIGH_WATER_MARK)?;
    socket.set_maxmsgsize(MAX_FRAME_BYTES)?;
    socket.connect(endpoint)?;
    Ok(socket)
}

/// Returns the next complete message without blocking. Frames after the fifth are dropped, because no protocol here has
/// that many.
pub(super) fn receive(socket: &zmq::Socket) -> zmq::Result<Option<Vec<zmq::Message>>> {
    const KEPT_FRAMES: usize = 5;
    let mut frames = Vec::with_capacity(KEPT_FRAMES);
    loop {
        // ZeroMQ delivers messages as a whole, so the later frames are already available.
        let frame = match socket.recv_msg(zmq::DONTWAIT) {
            Ok(frame) => frame,
            Err(zmq::Error::EAGAIN | zmq::Error::EINTR) => return Ok(None),
            Err(error) => return Err(error),
        };
        let more = frame.get_more();
        if frames.len() < KEPT_FRAMES {
            frames.push(frame);
        }
        if !more {
            return Ok(Some(frames));
        }
    }
}
