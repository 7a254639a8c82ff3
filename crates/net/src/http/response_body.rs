//! Response bodies, and the detection of clients that do not read them. An HTTP/2 client can
//! acknowledge all bytes at the TCP level and still accept none, by keeping its flow-control window
//! closed. No TCP timeout detects this, and the response would wait forever.
//!
//! Therefore a body is passed to hyper in small pieces. hyper requests the next piece only while
//! the client's flow-control window is open. On HTTP/2 the last piece of a chunk is a single byte,
//! so that the body is not finished before the client has accepted the rest; only small chunks are
//! passed whole. A response is *waiting* until hyper requests its next piece. A connection is
//! closed if a response on it waits too long.

use axum::body::{Body, Bytes};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};

use super::activity::OpenCall;
use super::protocol_detection::HttpVersion;

/// Maximum size of a piece: the default frame size of HTTP/2.
const MAX_PIECE_BYTES: usize = 16 << 10;

/// Maximum size of a chunk's remainder that is passed to hyper without splitting off its last byte.
/// On HTTP/2 such a remainder may stall undetected behind a one-byte window, but the limit of
/// streams per connection bounds the memory that this holds. A lower value would not be better:
/// some clients close a connection with many small frames.
const MAX_UNSPLIT_BYTES: usize = 4 << 10;

/// Number of counters of waiting responses. Responses are counted by the round in which they began
/// to wait.
const ROUNDS: usize = 4;

/// Number of check intervals (rounds) per timeout. A stall is detected after 1 to 1.5 times the
/// timeout.
const ROUNDS_PER_TIMEOUT: u32 = 2;

/// Number of waiting responses of a connection, by the round in which they began to wait.
#[derive(Debug, Default)]
pub(super) struct StallDetector {
    round: AtomicUsize,
    since: [AtomicUsize; ROUNDS],
}

impl StallDetector {
    fn count(&self, round: usize) -> Option<&AtomicUsize> {
        self.since.get(round % ROUNDS)
    }

    fn begin(&self) -> usize {
        let round = self.round.load(Ordering::Relaxed);
        if let Some(count) = self.count(round) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        round
    }

    fn end(&self, round: usize) {
        if let Some(count) = self.count(round) {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Returns when a response has waited for longer than `timeout`.
    pub(super) async fn stalled(&self, timeout: Duration) {
        let mut rounds = interval(timeout / ROUNDS_PER_TIMEOUT);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The first tick is immediate.
        rounds.tick().await;
        loop {
            rounds.tick().await;
            let round = self.round.fetch_add(1, Ordering::Relaxed) + 1;
            // Check for responses that have waited through the last `ROUNDS_PER_TIMEOUT` whole
            // rounds. Their counter is reused in the next round.
            let old = round.wrapping_sub(ROUNDS_PER_TIMEOUT as usize + 1);
            if self
                .count(old)
                .is_some_and(|count| count.load(Ordering::Relaxed) > 0)
            {
                return;
            }
        }
    }
}

/// A response body that is passed to hyper in small pieces, so that stalls can be detected.
pub(super) struct ResponseBody {
    body: Body,
    /// Rest of the current chunk.
    rest: Bytes,
    /// Whether the current chunk is so large that its last piece must be copied to release the
    /// chunk's memory.
    large: bool,
    version: HttpVersion,
    stalls: Arc<StallDetector>,
    since: Option<usize>,
    _call: Arc<OpenCall>,
}

impl ResponseBody {
    pub(super) fn new(
        body: Body,
        version: HttpVersion,
        stalls: Arc<StallDetector>,
        call: Arc<OpenCall>,
    ) -> Self {
        Self {
            body,
            rest: Bytes::new(),
            large: false,
            version,
            stalls,
            since: None,
            _call: call,
        }
    }

    fn end_wait(&mut self) {
        if let Some(round) = self.since.take() {
            self.stalls.end(round);
        }
    }

    fn next_piece(&mut self) -> Bytes {
        let length = match self.rest.len() {
            more if more > MAX_PIECE_BYTES => MAX_PIECE_BYTES,
            some if self.version == HttpVersion::Http2 && some > MAX_UNSPLIT_BYTES => some - 1,
            all => all,
        };
        let piece = self.rest.split_to(length);
        self.since = Some(self.stalls.begin());
        // Copy the end of a large chunk, because a slice would keep the whole chunk in memory.
        if self.large && self.rest.len() <= 1 {
            Bytes::copy_from_slice(&piece)
        } else {
            piece
        }
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        this.end_wait();
        if this.rest.is_empty() {
            let frame = std::task::ready!(Pin::new(&mut this.body).poll_frame(cx));
            let Some(Ok(frame)) = frame else {
                return Poll::Ready(frame);
            };
            let chunk = match frame.into_data() {
                Ok(chunk) => chunk,
                Err(other) => return Poll::Ready(Some(Ok(other))),
            };
            this.large = chunk.len() > MAX_PIECE_BYTES;
            this.rest = chunk;
        }
        Poll::Ready(Some(Ok(Frame::data(this.next_piece()))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        size_hint_with(&self.body.size_hint(), self.rest.len())
    }
}

/// Returns the size hint `body` increased by `taken`, the bytes that were read from the body but
/// not yet passed on.
pub fn size_hint_with(body: &SizeHint, taken: usize) -> SizeHint {
    let mut hint = SizeHint::new();
    hint.set_lower(body.lower().saturating_add(taken as u64));
    if let Some(upper) = body.upper() {
        hint.set_upper(upper.saturating_add(taken as u64));
    }
    hint
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.end_wait();
    }
}
