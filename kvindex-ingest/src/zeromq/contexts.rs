//! ZeroMQ contexts for the streams' sockets.

use std::fs::File;
use std::io;
use std::sync::Arc;

use super::watchdog::{MeteredContext, Watchdog};
use crate::limits::MAX_STREAMS_PER_CONTEXT;

/// File descriptors that libzmq needs for a context with one socket. With fewer, libzmq aborts the
/// process.
const CONTEXT_DESCRIPTORS: usize = 16;

/// ZeroMQ contexts. libzmq limits the sockets of a context, so the streams are spread over several.
pub(super) struct ContextPool {
    /// The open contexts. Each stream holds one reference, so the reference count tracks the
    /// streams per context.
    all: Vec<Arc<MeteredContext>>,
    watchdog: Arc<Watchdog>,
}

impl ContextPool {
    pub(super) fn new(watchdog: Arc<Watchdog>) -> Self {
        Self {
            all: Vec::new(),
            watchdog,
        }
    }

    /// Returns the number of streams that have a context.
    pub(super) fn streams(&self) -> usize {
        let others = |context| Arc::strong_count(context) - 1;
        self.all.iter().map(others).sum()
    }

    /// Returns the context for one more stream.
    ///
    /// # Errors
    /// Returns an error if a new context is needed and the process or the machine has too few file
    /// descriptors left.
    pub(super) fn acquire(&mut self) -> io::Result<Arc<MeteredContext>> {
        if let Some(context) = self
            .all
            .iter()
            .find(|context| Arc::strong_count(context) <= MAX_STREAMS_PER_CONTEXT)
        {
            return Ok(Arc::clone(context));
        }
        check_descriptors()?;
        let context = Arc::new(self.watchdog.new_context()?);
        self.all.push(Arc::clone(&context));
        Ok(context)
    }
}

/// Returns an error if too few file descriptors are free for a new context.
fn check_descriptors() -> io::Result<()> {
    (0..CONTEXT_DESCRIPTORS)
        .map(|_| File::open("/dev/null"))
        .collect::<io::Result<Vec<_>>>()
        .map(drop)
}

#[cfg(test)]
mod tests {
    /// docs/operate/security.md states that engine connections are not encrypted.
    #[test]
    fn bundled_libzmq_has_no_encryption() {
        assert_eq!(zmq::has("curve"), Some(false));
        assert_eq!(
            zmq::has("ipc"),
            Some(true),
            "`has` reports features that are built in"
        );
    }
}
