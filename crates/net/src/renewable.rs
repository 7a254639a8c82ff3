//! Credentials from files that may be replaced while the program runs: certificates, tokens,
//! keys and the access file.
//!
//! If the new files are unusable, the previous value stays.
//!
//! The files are polled, for the reasons in `file_watcher.rs`.

use parking_lot::Mutex;
use std::fmt::{self, Display};
use std::sync::Arc;

use crate::file_watcher::READ_INTERVAL;
use crate::log_throttle::LogThrottle;

/// A credential from files. Clones share the value.
///
/// A rare user, such as a new outgoing connection, calls [`current`](Self::current), which reads the
/// files. A frequent one calls [`last`](Self::last), and runs [`watch`](Self::watch) in a task.
#[derive(Clone)]
pub struct Renewable<T>(Arc<Shared<T>>);

/// Takes the value in use, and returns its successor if the files have changed.
type Update<T> = Box<dyn Fn(&T) -> Result<Option<T>, String> + Send + Sync>;

struct Shared<T> {
    /// `None` for a value that never changes.
    update: Option<Update<T>>,
    last: Mutex<T>,
    last_error: Mutex<Option<String>>,
    failure_log: LogThrottle,
}

/// The result of reading the files again.
#[derive(Debug)]
pub enum Renewal {
    /// The files have the contents of the value in use.
    Unchanged,
    /// They have those contents again, after a refusal.
    Restored,
    /// A new value is in use.
    Replaced,
    /// The files are unusable for a new reason. For example, only one of a certificate and its key
    /// has been replaced so far.
    Refused(String),
    /// The files are unusable for the same reason as before.
    StillRefused,
}

impl<T: Clone + Send + 'static> Renewable<T> {
    /// Calls `load` now, and again for each renewal. `load` may block.
    ///
    /// # Errors
    /// Returns the error of the first call.
    pub fn load<E: Display>(
        load: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        Ok(Self::with_updates(load()?, move |_| load().map(Some)))
    }

    /// Creates a value whose renewal calls `update`, which returns `None` to keep the value.
    pub fn with_updates<E: Display>(
        first: T,
        update: impl Fn(&T) -> Result<Option<T>, E> + Send + Sync + 'static,
    ) -> Self {
        let update = move |last: &T| update(last).map_err(|error| error.to_string());
        Self::new(first, Some(Box::new(update)))
    }

    /// Creates a value that never changes.
    #[must_use]
    pub fn fixed(value: T) -> Self {
        Self::new(value, None)
    }

    fn new(value: T, update: Option<Update<T>>) -> Self {
        Self(Arc::new(Shared {
            update,
            last: Mutex::new(value),
            last_error: Mutex::default(),
            failure_log: LogThrottle::default(),
        }))
    }

    /// Reads the files again, and returns the last usable value.
    pub async fn current(&self) -> T {
        self.renew().await;
        self.0.log_failure();
        self.last()
    }

    /// Returns the last usable value, without reading the files.
    #[must_use]
    pub fn last(&self) -> T {
        self.0.last.lock().clone()
    }

    /// Reads the files every two seconds. Never returns.
    pub async fn watch(self) {
        let shared = Arc::clone(&self.0);
        self.watch_with(|_| shared.log_failure()).await;
    }

    /// Like [`Self::watch`], but passes each result to `report` and logs nothing.
    pub async fn watch_with(self, mut report: impl FnMut(Renewal)) {
        loop {
            tokio::time::sleep(READ_INTERVAL).await;
            report(self.renew().await);
        }
    }

    async fn renew(&self) -> Renewal {
        if self.0.update.is_none() {
            return Renewal::Unchanged;
        }
        let shared = Arc::clone(&self.0);
        let renewed = tokio::task::spawn_blocking(move || shared.renew()).await;
        // An error means that the update panicked. The panic hook reports it.
        renewed.unwrap_or(Renewal::StillRefused)
    }
}

impl<T: Clone> Shared<T> {
    fn renew(&self) -> Renewal {
        let Some(update) = &self.update else {
            return Renewal::Unchanged;
        };
        let last = self.last.lock().clone();
        let updated = update(&last);
        let error = updated.as_ref().err().cloned();
        let previous_error = std::mem::replace(&mut *self.last_error.lock(), error);
        match updated {
            Ok(None) if previous_error.is_some() => Renewal::Restored,
            Ok(None) => Renewal::Unchanged,
            Ok(Some(value)) => {
                *self.last.lock() = value;
                Renewal::Replaced
            }
            Err(error) if previous_error.as_ref() == Some(&error) => Renewal::StillRefused,
            Err(error) => Renewal::Refused(error),
        }
    }

    fn log_failure(&self) {
        if let Some(error) = &*self.last_error.lock()
            && self.failure_log.is_due()
        {
            tracing::warn!(%error, "file not reloaded; keeping its previous content");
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
