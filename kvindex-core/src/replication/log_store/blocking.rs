//! Runs blocking work outside the async runtime's worker threads.

use super::error::LogError;

/// Runs `work` on a thread that may block. Converts a panic of the storage engine to an error, so
/// that the node can shut down.
pub(super) async fn blocking<T: Send + 'static>(
    place: String,
    doing: &'static str,
    work: impl FnOnce() -> Result<T, LogError> + Send + 'static,
) -> Result<T, LogError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(panic) => Err(LogError::Engine {
            doing,
            place,
            why: panic.to_string(),
        }),
    }
}
