//! ZeroMQ contexts for the streams' sockets.

use std::fs::File;
use std::io;
use std::sync::Arc;

use super::limits::MAX_STREAMS_PER_CONTEXT;
use super::watchdog::{MeteredContext, Watchdog};

/// ZeroMQ contexts, each with its number of streams. libzmq limits the sockets of a context, so the streams are spread
/// over several.
pub(super) struct ContextPool {
    all: Vec<(MeteredContext, usize)>,
    /// Contexts before this index accept no more streams.
    first_usable: usize,
    watchdog: Arc<Watchdog>,
}

/// File descriptors that libzmq needs for a context with one socket. With fewer, libzmq aborts the process.
const CONTEXT_DESCRIPTORS: usize = 16;

impl ContextPool {
    pub(super) fn new(watchdog: Arc<Watchdog>) -> Self {
        Self { all: Vec::new(), first_usable: 0, watchdog }
    }

    /// Reserves a place for one stream. Returns the index of the context (for [`ContextPool::release`]) and the
    /// context.
    ///
    /// # Errors
    /// If a new context is needed and the process or the machine has too few file descriptors left.
    pub(super) fn acquire(&mut self) -> io::Result<(usize, MeteredContext)> {
        let mut usable = self.all.iter_mut().enumerate().skip(self.first_usable);
        if let Some((number, (context, streams))) =
            usable.find(|(_, (_, streams))| *streams < MAX_STREAMS_PER_CONTEXT)
        {
            *streams += 1;
            return Ok((number, context.clone()));
        }
        check_descriptors()?;
        let context = self.watchdog.new_context()?;
        self.all.push((context.clone(), 1));
        Ok((self.all.len() - 1, context))
    }

    /// Assigns later streams to new contexts, because a hung thread may hold a lock of its streams' contexts.
    pub(super) fn retire(&mut self) {
        self.first_usable = self.all.len();
    }

    /// Releases a place reserved by [`ContextPool::acquire`].
    pub(super) fn release(&mut self, number: usize) {
        self.all.get_mut(number).into_iter().for_each(|(_, streams)| *streams = streams.saturating_sub(1));
    }
}

/// Returns an error if too few file descriptors are free for a new context.
pub(super) fn check_descriptors() -> io::Result<()> {
    (0..CONTEXT_DESCRIPTORS).map(|_| File::open("/dev/null")).collect::<io::Result<Vec<_>>>().map(drop)
}

#[cfg(test)]
mod tests {
    /// docs/security.md states that engine connections are not encrypted.
    #[test]
    fn bundled_libzmq_has_no_encryption() {
        assert_eq!(zmq::has("curve"), Some(false));
        assert_eq!(zmq::has("ipc"), Some(true), "`has` reports features that are built in");
    }
}
