//! Tracks the files that a running process has refused to reload.

use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The files whose content on disk is refused, by kind. Clones share the set.
#[derive(Debug, Clone, Default)]
pub struct RefusedFiles {
    names: Arc<Mutex<BTreeSet<String>>>,
    gauges: Family<[(&'static str, String); 1], Gauge>,
}

impl RefusedFiles {
    /// Records that a file cannot be loaded.
    pub fn insert(&self, file: &str) {
        self.names.lock().insert(file.to_owned());
        self.gauges.get_or_create(&[("file", file.into())]).set(1);
    }

    /// Records that a file is valid.
    pub fn remove(&self, file: &str) {
        self.names.lock().remove(file);
        self.gauges.get_or_create(&[("file", file.into())]).set(0);
    }

    /// Returns the refused files, in order.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.names.lock().iter().cloned().collect()
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "file_refused",
            "1 while a changed file on disk is refused: configuration, access_file, or a listener's certificate",
            self.gauges.clone(),
        );
    }
}
