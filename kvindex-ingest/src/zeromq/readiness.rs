//! Lets a tokio task wait for a ZeroMQ socket. Its descriptor signals only a *change*, and any call
//! on the socket may consume the signal. So the socket's state is checked before each wait.
#![allow(unsafe_code)] // libzmq owns the descriptors.

use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::watchdog::MeteredSocket;

/// A socket that is registered with the current runtime.
pub(super) struct AsyncSocket {
    // Declared first, so that the descriptors are deregistered before libzmq closes them.
    signal: AsyncFd<RawFd>,
    monitor_signal: AsyncFd<RawFd>,
    socket: Arc<MeteredSocket>,
}

impl AsyncSocket {
    pub(super) fn new(socket: Arc<MeteredSocket>) -> io::Result<Self> {
        let descriptor = socket.lock().get_fd()?;
        // SAFETY: libzmq keeps both descriptors open until `socket` is dropped, which happens after
        // they are deregistered.
        let register =
            |descriptor| unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE) };
        Ok(Self {
            signal: register(descriptor)?,
            monitor_signal: register(socket.monitor_signal())?,
            socket,
        })
    }

    pub(super) fn get(&self) -> &MeteredSocket {
        &self.socket
    }

    /// Returns true if a message can be received. Otherwise the task is woken when one arrives, or
    /// when the memory watchdog's thread has used the socket and may have consumed its signal.
    pub(super) fn has_message(&self, context: &mut Context<'_>) -> bool {
        self.socket.reader.register(context.waker());
        // Clear the signal first, so that any change after the check signals again.
        let mut has_signalled = false;
        while take_signal(&self.signal, context) {
            has_signalled = true;
        }
        self.socket.has_message(has_signalled)
    }

    /// Returns true if the monitor may have events, which the caller must then take. Otherwise the
    /// task is woken when an event arrives.
    pub(super) fn has_events(&self, context: &mut Context<'_>) -> bool {
        self.socket.has_events() || take_signal(&self.monitor_signal, context)
    }
}

fn take_signal(signal: &AsyncFd<RawFd>, context: &mut Context<'_>) -> bool {
    // An error means that the runtime is shutting down.
    let Poll::Ready(Ok(mut ready)) = signal.poll_read_ready(context) else {
        return false;
    };
    ready.clear_ready();
    true
}
