//! Credentials that a client reads from files each time it needs them.

use parking_lot::Mutex;
use std::fmt::{self, Display};
use std::sync::Arc;

use crate::log_throttle::LogThrottle;

/// A value from files that may be replaced while the program runs, such as a client certificate.
/// Clones share the value.
///
/// Nothing watches the files: [`current`](Self::current) reads them. So it suits rare events, such
/// as a new connection. A listener uses a [`FileWatcher`](crate::FileWatcher) instead.
#[derive(Clone)]
pub struct Renewable<T>(Arc<Shared<T>>);

type Load<T> = Box<dyn Fn() -> Result<T, String> + Send + Sync>;

struct Shared<T> {
    /// `None` for a value that never changes.
    load: Option<Load<T>>,
    last: Mutex<T>,
    failure_log: LogThrottle,
}

impl<T: Clone + Send + 'static> Renewable<T> {
    /// Calls `load` now, and again for each use. `load` may block.
    ///
    /// # Errors
    /// Returns the error of the first call.
    pub fn load<E: Display>(
        load: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        let first = load()?;
        let load = move || load().map_err(|error| error.to_string());
        Ok(Self::new(first, Some(Box::new(load))))
    }

    /// Creates a value that never changes.
    #[must_use]
    pub fn fixed(value: T) -> Self {
        Self::new(value, None)
    }

    fn new(value: T, load: Option<Load<T>>) -> Self {
        Self(Arc::new(Shared {
            load,
            last: Mutex::new(value),
            failure_log: LogThrottle::default(),
        }))
    }

    /// Reads the files again. Returns the last value if they are unusable, for example because only
    /// one of a certificate and its key has been replaced so far.
    pub async fn current(&self) -> T {
        if self.0.load.is_some() {
            let shared = Arc::clone(&self.0);
            // An error means that `load` panicked. The panic hook reports it.
            let _ = tokio::task::spawn_blocking(move || shared.reload()).await;
        }
        self.last()
    }

    /// Returns the last usable value, without reading the files.
    #[must_use]
    pub fn last(&self) -> T {
        self.0.last.lock().clone()
    }
}

impl<T> Shared<T> {
    fn reload(&self) {
        let Some(load) = &self.load else {
            return;
        };
        match load() {
            Ok(value) => *self.last.lock() = value,
            Err(error) => {
                if self.failure_log.is_due() {
                    tracing::warn!(%error, "file not reloaded; keeping its previous content");
                }
            }
        }
    }
}

/// Omits the value, which may be a secret.
impl<T> fmt::Debug for Renewable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Renewable").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unusable_files_keep_the_last_usable_value() {
        let file = Arc::new(Mutex::new("1"));
        let read = Arc::clone(&file);
        let value = Renewable::load(move || read.lock().parse::<u32>()).unwrap();
        for (content, expected) in [("2", 2), ("half written", 2), ("3", 3)] {
            *file.lock() = content;
            assert_eq!(value.current().await, expected);
        }
    }
}
