//! A ZeroMQ context that copies received frames. By default, a frame of 100 bytes keeps libzmq's
//! whole receive buffer of 18 KiB alive, so a burst of small event batches would exceed the
//! ingest's memory budget.
#![allow(unsafe_code)] // `zmq::Context` has no setter for this option, and does not expose its pointer.

use std::ffi::{c_int, c_void};
use std::ptr::NonNull;

/// `ZMQ_ZERO_COPY_RECV` of `zmq_ctx_set`.
const ZERO_COPY_RECV: c_int = 10;

/// A ZeroMQ context with zero-copy receive disabled. Dropping it blocks until its sockets are
/// closed.
pub(super) struct CopyingContext(NonNull<c_void>);

// SAFETY: a ZeroMQ context is thread-safe.
unsafe impl Send for CopyingContext {}
// SAFETY: as above.
unsafe impl Sync for CopyingContext {}

impl CopyingContext {
    pub(super) fn new() -> zmq::Result<Self> {
        // SAFETY: the call has no preconditions.
        let context = Self(NonNull::new(unsafe { zmq_sys::zmq_ctx_new() }).ok_or_else(last_error)?);
        // SAFETY: the context is valid until it is dropped.
        match unsafe { zmq_sys::zmq_ctx_set(context.0.as_ptr(), ZERO_COPY_RECV, 0) } {
            0 => Ok(context),
            _ => Err(last_error()),
        }
    }

    /// Creates a SUB, DEALER or PAIR socket.
    pub(super) fn socket(&self, kind: zmq::SocketType) -> zmq::Result<zmq::Socket> {
        let kind = match kind {
            zmq::SUB => zmq_sys::ZMQ_SUB,
            zmq::DEALER => zmq_sys::ZMQ_DEALER,
            zmq::PAIR => zmq_sys::ZMQ_PAIR,
            _ => return Err(zmq::Error::EINVAL),
        };
        // SAFETY: the context is valid until it is dropped.
        let socket = unsafe { zmq_sys::zmq_socket(self.0.as_ptr(), kind.cast_signed()) };
        let socket = NonNull::new(socket).ok_or_else(last_error)?;
        // SAFETY: the socket is new and has no other owner. libzmq keeps the context until the
        // socket is closed.
        Ok(unsafe { zmq::Socket::from_raw(socket.as_ptr()) })
    }
}

impl Drop for CopyingContext {
    fn drop(&mut self) {
        // SAFETY: the context stays valid until this call succeeds, and is not used afterwards.
        while unsafe { zmq_sys::zmq_ctx_term(self.0.as_ptr()) } != 0
            && last_error() == zmq::Error::EINTR
        {}
    }
}

/// Returns `errno` as a ZeroMQ error. Like every call of the `zmq` crate, panics on an error number
/// that the crate does not know.
fn last_error() -> zmq::Error {
    zmq::Error::from_raw(
        std::io::Error::last_os_error()
            .raw_os_error()
            .unwrap_or_default(),
    )
}
