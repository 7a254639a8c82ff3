//! Reloads certificates while the node runs. New connections use a valid new certificate; an
//! invalid one is rejected and the old one kept.

use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use std::ops::Range;
use std::sync::Arc;

use super::files::{PemContents, TlsError, TlsFiles};
use crate::file_watcher::FileWatcher;
use crate::http::metrics::NetMetrics;

/// Reloads certificates when their files change. The caller must run it. It never returns; drop it
/// to stop.
pub type CertificateReload = BoxFuture<'static, ()>;

/// TLS settings built from certificate files, which are reloaded.
#[derive(Debug)]
pub(super) struct Reloadable<T>(ArcSwap<T>);

impl<T: Send + Sync + 'static> Reloadable<T> {
    /// Loads the files. `build` creates the TLS settings, and returns them with the certificate's
    /// validity period.
    pub(super) fn load(
        listener: &'static str,
        files: &TlsFiles,
        metrics: &NetMetrics,
        build: impl Fn(&PemContents) -> Result<(T, Range<i64>), TlsError> + Send + Sync + 'static,
    ) -> Result<(Arc<Self>, CertificateReload), TlsError> {
        let mut in_use = files.read()?;
        let (configs, validity) = build(&in_use)?;
        metrics.set_certificate_validity(listener, validity);
        let current = Arc::new(Self(ArcSwap::from_pointee(configs)));
        let shared = Arc::clone(&current);
        let files = files.clone();
        let metrics = metrics.clone();
        let reload = Box::pin(async move {
            let mut watcher = FileWatcher::new(Ok(in_use.clone()), move || files.read());
            // Last error that was logged, so that it is not logged again at each read of the files,
            // every two seconds.
            let mut last_error = None;
            let file = format!("{listener}_certificate");
            loop {
                let found = watcher.changed().await;
                if found.as_ref() == Ok(&in_use) {
                    metrics.refused_files().remove(&file);
                    last_error = None;
                    continue;
                }
                match found.and_then(|contents| Ok((build(&contents)?, contents))) {
                    Ok(((configs, validity), contents)) => {
                        shared.0.store(Arc::new(configs));
                        metrics.set_certificate_validity(listener, validity);
                        metrics.refused_files().remove(&file);
                        metrics.reload_taken(listener);
                        tracing::info!(listener, "new certificate loaded");
                        in_use = contents;
                        last_error = None;
                    }
                    Err(error) => {
                        // Retry even if the files do not change, because the certificate's validity
                        // may begin later.
                        watcher.invalidate();
                        if last_error.as_ref() != Some(&error) {
                            metrics.refused_files().insert(&file);
                            metrics.reload_refused(listener);
                            tracing::error!(listener, %error, "new certificate rejected; keeping the old one");
                            last_error = Some(error);
                        }
                    }
                }
            }
        });
        Ok((current, reload))
    }

    /// Returns the current settings.
    pub(super) fn current(&self) -> Arc<T> {
        self.0.load_full()
    }
}
