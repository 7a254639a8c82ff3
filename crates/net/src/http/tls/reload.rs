//! Reloads certificates while the node runs. New connections use a valid new certificate; an
//! invalid one is rejected and the old one kept.

use futures_util::future::BoxFuture;
use std::ops::Range;
use std::sync::Arc;

use super::files::{PemContents, TlsError, TlsFiles};
use crate::http::metrics::NetMetrics;
use crate::renewable::{Renewable, Renewal};

/// Reloads certificates when their files change. The caller must run it. It never returns; drop it
/// to stop.
pub type CertificateReload = BoxFuture<'static, ()>;

/// TLS settings that follow their files.
pub(super) type Reloadable<T> = Renewable<Arc<Loaded<T>>>;

/// TLS settings, and the contents of the files from which they were built.
pub(super) struct Loaded<T> {
    pub(super) settings: T,
    contents: PemContents,
}

/// Loads the files. `build` creates the TLS settings, and returns them with the certificate's
/// validity period.
pub(super) fn load<T: Send + Sync + 'static>(
    listener: &'static str,
    files: &TlsFiles,
    metrics: &NetMetrics,
    build: impl Fn(&PemContents) -> Result<(T, Range<i64>), TlsError> + Send + Sync + 'static,
) -> Result<(Reloadable<T>, CertificateReload), TlsError> {
    let validity_metrics = metrics.clone();
    let build = move |contents: PemContents| {
        let (settings, validity) = build(&contents)?;
        validity_metrics.set_certificate_validity(listener, validity);
        Ok::<_, TlsError>(Arc::new(Loaded { settings, contents }))
    };
    let files = files.clone();
    // Rejected files are built again at each read, because a certificate's validity may begin later.
    let certificate = Renewable::with_updates(build(files.read()?)?, move |in_use| {
        let contents = files.read()?;
        (contents != in_use.contents)
            .then(|| build(contents))
            .transpose()
    });
    let metrics = metrics.clone();
    let file = format!("{listener}_certificate");
    let reload = certificate
        .clone()
        .watch_with(move |renewal| match renewal {
            Renewal::Unchanged | Renewal::Restored => metrics.refused_files().remove(&file),
            Renewal::Replaced => {
                metrics.refused_files().remove(&file);
                metrics.reload_taken(listener);
                tracing::info!(listener, "new certificate loaded");
            }
            Renewal::Refused(error) => {
                metrics.refused_files().insert(&file);
                metrics.reload_refused(listener);
                tracing::error!(listener, %error, "new certificate rejected; keeping the old one");
            }
            Renewal::StillRefused => {}
        });
    Ok((certificate, Box::pin(reload)))
}
