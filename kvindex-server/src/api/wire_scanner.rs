//! Checks gRPC messages against the limits of [`message_limits`](super::message_limits) while their
//! bytes arrive, before they are decoded. A message that would take too much memory is refused
//! while only its encoded bytes are in memory.
//!
//! The scanner wraps the body. A codec that scans before it decodes would be simpler, but tonic
//! creates codecs without settings, so the limits would have to be constants or global.

use axum::body::{Body, Bytes};
use axum::extract::Request;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tonic::Status;

use super::call::CallSpec;
use super::error::{ApiError, ApiErrorKind};
use super::message_limits::{LEAF, MessageLimits, MessageShape};
use super::table::named;
use crate::config::ApiLimits;
use kvindex_net::size_hint_with;

/// Size of the gRPC header before each message: a compression flag and the length.
const HEADER_BYTES: usize = 5;

/// Maximum nesting depth of checked messages. The four levels are a publish request, one of its
/// events, the keys of one block, and a single key.
const MAX_DEPTH: usize = 4;

/// Maximum number of checked fields in one message.
const MAX_FIELDS: usize = 3;

/// The part of the wire format that the scanner expects next.
#[derive(Debug, Clone, Copy)]
enum ScanState {
    /// A message header. Holds the number of its bytes received so far.
    Header(usize),
    Key,
    /// A varint value to skip.
    Varint,
    /// The length prefix of the field with this number.
    Length(u32),
    /// Bytes to skip. Holds the number remaining.
    Skip(usize),
    /// Packed numbers to count. Holds the number of bytes remaining.
    Packed(usize),
}

/// A top-level or nested message that is still being scanned.
#[derive(Debug)]
struct Level {
    shape: &'static MessageShape,
    /// Remaining bytes of this message, excluding those of the nested message being scanned.
    left: usize,
    counts: [usize; MAX_FIELDS],
}

impl Level {
    fn new(shape: &'static MessageShape, left: usize) -> Self {
        Self {
            shape,
            left,
            counts: [0; MAX_FIELDS],
        }
    }
}

/// Scans the messages of one request body.
#[derive(Debug)]
pub(super) struct WireScanner {
    bounds: MessageLimits,
    state: ScanState,
    head: [u8; HEADER_BYTES],
    levels: Vec<Level>,
    /// The varint being read, and how many of its bits have arrived.
    varint: u64,
    bits: u32,
    /// Decoded size of the message so far, in bytes.
    decoded_bytes: usize,
}

impl WireScanner {
    pub(super) fn new(bounds: MessageLimits) -> Self {
        Self {
            bounds,
            state: ScanState::Header(0),
            head: [0; HEADER_BYTES],
            levels: Vec::with_capacity(MAX_DEPTH),
            varint: 0,
            bits: 0,
            decoded_bytes: 0,
        }
    }

    /// Scans the next bytes.
    ///
    /// # Errors
    /// Returns an error if a message is malformed or exceeds a limit. Nothing more may be read
    /// after that.
    pub(super) fn read(&mut self, mut bytes: &[u8]) -> Result<(), ApiError> {
        while let Some((first, rest)) = bytes.split_first() {
            match self.state {
                ScanState::Skip(left) => {
                    let skipped = left.min(bytes.len());
                    bytes = bytes.get(skipped..).unwrap_or_default();
                    self.skip(left - skipped);
                }
                ScanState::Packed(left) => {
                    let (these, others) = bytes.split_at(left.min(bytes.len()));
                    self.bounds.add_packed(these, &mut self.decoded_bytes)?;
                    bytes = others;
                    self.scan_packed(left - these.len());
                }
                ScanState::Header(received) => {
                    bytes = rest;
                    self.read_header_byte(received, *first)?;
                }
                ScanState::Key | ScanState::Varint | ScanState::Length(_) => {
                    bytes = rest;
                    self.read_varint_byte(*first)?;
                }
            }
        }
        Ok(())
    }

    fn is_between_messages(&self) -> bool {
        matches!(self.state, ScanState::Header(0))
    }

    fn read_header_byte(&mut self, received: usize, byte: u8) -> Result<(), ApiError> {
        if let Some(slot) = self.head.get_mut(received) {
            *slot = byte;
        }
        if received + 1 < HEADER_BYTES {
            self.state = ScanState::Header(received + 1);
            return Ok(());
        }
        let [flag, length @ ..] = self.head;
        let length = u32::from_be_bytes(length) as usize;
        self.bounds.check_length(length)?;
        self.decoded_bytes = 0;
        if flag == 0 {
            self.levels.push(Level::new(self.bounds.shape, length));
            self.end_field();
        } else {
            // Skip a compressed message without checking it, because the gRPC service refuses it
            // anyway.
            self.skip(length);
        }
        Ok(())
    }

    /// Reads one byte of a varint, which contains seven bits of the number.
    fn read_varint_byte(&mut self, byte: u8) -> Result<(), ApiError> {
        let level = self.levels.last_mut().ok_or_else(malformed)?;
        level.left = level.left.checked_sub(1).ok_or_else(malformed)?;
        // The tenth byte may contain only one bit, because the first nine hold 63 of the 64.
        if self.bits == 63 && byte > 1 {
            return Err(malformed());
        }
        self.varint |= u64::from(byte & 0x7f) << self.bits;
        self.bits += 7;
        if byte & 0x80 != 0 {
            return Ok(());
        }
        let number = std::mem::take(&mut self.varint);
        self.bits = 0;
        match self.state {
            ScanState::Key => self.key(number),
            ScanState::Length(field) => self.field(field, number),
            ScanState::Varint
            | ScanState::Header(_)
            | ScanState::Skip(_)
            | ScanState::Packed(_) => {
                self.end_field();
                Ok(())
            }
        }
    }

    fn key(&mut self, key: u64) -> Result<(), ApiError> {
        let field = u32::try_from(key).map_err(|_| malformed())? >> 3;
        match key & 7 {
            _ if field == 0 => Err(malformed()),
            0 => {
                self.state = ScanState::Varint;
                Ok(())
            }
            1 => self.fixed(8),
            2 => {
                self.state = ScanState::Length(field);
                Ok(())
            }
            5 => self.fixed(4),
            // Groups do not exist in proto3.
            _ => Err(malformed()),
        }
    }

    fn fixed(&mut self, bytes: usize) -> Result<(), ApiError> {
        let level = self.levels.last_mut().ok_or_else(malformed)?;
        level.left = level.left.checked_sub(bytes).ok_or_else(malformed)?;
        self.skip(bytes);
        Ok(())
    }

    /// Starts a field of `length` bytes: a message, a string, or packed numbers.
    fn field(&mut self, number: u32, length: u64) -> Result<(), ApiError> {
        let length = usize::try_from(length).map_err(|_| malformed())?;
        let is_counted = self.levels.len() <= self.bounds.max_counted_depth;
        let level = self.levels.last_mut().ok_or_else(malformed)?;
        level.left = level.left.checked_sub(length).ok_or_else(malformed)?;
        let mut fields = level.shape.fields.iter().zip(&mut level.counts);
        let Some((field, count)) = fields.find(|(field, _)| field.number == number) else {
            self.skip(length);
            return Ok(());
        };
        if field.is_packed() {
            self.scan_packed(length);
            return Ok(());
        }
        *count += 1;
        if is_counted {
            self.bounds.check_count(field, *count)?;
        }
        self.bounds.add(field, &mut self.decoded_bytes)?;
        if std::ptr::eq(field.inner, &raw const LEAF) {
            self.skip(length);
        } else {
            self.levels.push(Level::new(field.inner, length));
            self.end_field();
        }
        Ok(())
    }

    fn skip(&mut self, bytes: usize) {
        if bytes == 0 {
            self.end_field();
        } else {
            self.state = ScanState::Skip(bytes);
        }
    }

    fn scan_packed(&mut self, bytes: usize) {
        if bytes == 0 {
            self.end_field();
        } else {
            self.state = ScanState::Packed(bytes);
        }
    }

    /// Ends a field, and every message that ends with it.
    fn end_field(&mut self) {
        while self.levels.last().is_some_and(|level| level.left == 0) {
            self.levels.pop();
        }
        self.state = if self.levels.is_empty() {
            ScanState::Header(0)
        } else {
            ScanState::Key
        };
    }
}

fn malformed() -> ApiError {
    ApiError::new(ApiErrorKind::Invalid, "malformed protobuf message")
}

/// Returns whether a message of the named call is within the limits.
pub(crate) fn walk(call: &str, message: &[u8], limits: &ApiLimits) -> bool {
    let mut scanner = WireScanner::new(MessageLimits::for_call(named(call).spec, limits));
    let length = u32::try_from(message.len())
        .unwrap_or(u32::MAX)
        .to_be_bytes();
    let head = scanner.read(&[0]).and_then(|()| scanner.read(&length));
    head.and_then(|()| scanner.read(message)).is_ok()
}

/// Wraps a request's body so that its messages are checked against the call's limits before they
/// are decoded.
pub(crate) fn with_message_limits(request: Request, call: CallSpec, limits: &ApiLimits) -> Request {
    request.map(|body| ScannedBody::wrap(body, MessageLimits::for_call(call, limits)))
}

/// A request body whose messages are scanned before the service receives them.
pub(super) struct ScannedBody {
    body: Body,
    scanner: WireScanner,
    /// The rest of a frame whose message header was forwarded separately.
    next: Option<Bytes>,
}

impl ScannedBody {
    pub(super) fn wrap(body: Body, bounds: MessageLimits) -> Body {
        Body::new(Self {
            body,
            scanner: WireScanner::new(bounds),
            next: None,
        })
    }
}

impl HttpBody for ScannedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        if let Some(next) = this.next.take() {
            return Poll::Ready(Some(Ok(Frame::data(next))));
        }
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        let Some(chunk) = frame
            .as_ref()
            .and_then(|frame| frame.as_ref().ok()?.data_ref())
        else {
            return Poll::Ready(frame);
        };
        let starts_message = this.scanner.is_between_messages();
        if let Err(refused) = this.scanner.read(chunk) {
            return Poll::Ready(Some(Err(axum::Error::new(Status::from(refused)))));
        }
        if starts_message && !this.scanner.is_between_messages() && chunk.len() > HEADER_BYTES {
            // Forward the header before the payload. tonic grows its buffer to fit the whole
            // message when it reads the header, and would have to copy any payload already in the
            // buffer.
            this.next = Some(chunk.slice(HEADER_BYTES..));
            return Poll::Ready(Some(Ok(Frame::data(chunk.slice(..HEADER_BYTES)))));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.next.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let held = self.next.as_ref().map_or(0, Bytes::len);
        size_hint_with(&self.body.size_hint(), held)
    }
}

#[cfg(test)]
#[path = "wire_scanner_test.rs"]
mod tests;
