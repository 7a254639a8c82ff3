//! One replay: requests an engine's buffered batches from its ROUTER socket, starting at a sequence
//! number. Each request uses a new DEALER socket, so that late replies to an earlier request cannot
//! be mistaken for its own. (REQ does not work: in libzmq it accepts a single reply.)

use std::io;
use std::sync::Arc;

use kvindex_core::{BatchSeq, StreamId};

use super::readiness::AsyncSocket;
use super::sequence_frame;
use super::watchdog::{MeteredContext, MeteredSocket};
use crate::limits::MAX_FRAME_BYTES;
use crate::link::ReplayMessage;

/// Sequence number of the end marker.
const END_SEQ: u64 = u64::MAX;

/// Requests all batches from `from` on. Returns the socket on which they arrive.
pub(super) fn request(
    context: &MeteredContext,
    stream: &StreamId,
    endpoint: &str,
    from: BatchSeq,
) -> io::Result<AsyncSocket> {
    let socket = open_dealer(context, stream, endpoint)?;
    socket
        .lock()
        .send_multipart([&b""[..], &from.0.to_be_bytes()], zmq::DONTWAIT)?;
    AsyncSocket::new(socket)
}

/// Returns the next message without blocking.
pub(super) fn next_message(socket: &MeteredSocket) -> zmq::Result<ReplayMessage> {
    let Some(frames) = socket.receive()?.filter(|_| !socket.has_discarded()) else {
        return Ok(if socket.was_cut() {
            ReplayMessage::Cut
        } else {
            ReplayMessage::WouldBlock
        });
    };
    // The empty delimiter is followed by 2 or 3 frames; the sequence number is always the last but
    // one.
    let ([delimiter, seq, payload] | [delimiter, _, seq, payload]) = &frames[..] else {
        return Ok(ReplayMessage::Invalid);
    };
    Ok(match sequence_frame::number(seq) {
        _ if !delimiter.is_empty() => ReplayMessage::Invalid,
        Some(END_SEQ) if payload.is_empty() => ReplayMessage::End,
        Some(END_SEQ) | None => ReplayMessage::Invalid,
        Some(seq) => ReplayMessage::Batch(seq, Arc::from(&**payload)),
    })
}

/// Capacity of a replay's receive queue in messages, the same as the engine's send queue. Batches
/// that the engine drops because both are full are requested again.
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
