//! Runs a picker or router until it shuts down, or one of its background tasks fails.

use kvindex_client::Client;
use kvindex_net::{Tasks, TlsError};
use std::error::Error;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for flushing reports at shutdown. A healthy node takes milliseconds, and a hung one must
/// not delay the exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a picker or router failed to start, or stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The certificate or its key cannot be used.
    #[error(transparent)]
    Certificate(#[from] TlsError),
    /// The certificate of [`ServingTls::SelfSigned`](crate::ServingTls::SelfSigned) cannot be
    /// created.
    #[error("cannot create a self-signed certificate; give one in files")]
    SelfSigned(#[source] Box<dyn Error + Send + Sync>),
    /// The picker has a pool, and cannot find the API server.
    #[error("no Kubernetes API server is configured; set KUBECONFIG")]
    NoKubernetes(#[source] Box<dyn Error + Send + Sync>),
    /// A background task has ended or panicked.
    #[error("the background task {task:?} failed; this is a bug, please report it")]
    Task {
        /// The task's name.
        task: &'static str,
    },
}

/// Runs `serving` to its end, waits briefly for the last reports of `client`, and then aborts
/// `tasks`.
///
/// # Errors
/// As soon as one of `tasks`, or a task of `client`, ends or panics. The error names it, and is
/// logged.
pub(crate) async fn serve_until_failure(
    tasks: Tasks,
    client: &Client,
    serving: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let (task, cause) = tokio::select! {
        () = serving => {
            flush_reports(client).await;
            return Ok(());
        }
        task = kvindex_client::internal::failed_task(client) => (task, "ended unexpectedly".to_owned()),
        failure = tasks.failed() => (failure.task, failure.cause),
    };
    tracing::error!(task, cause, "background task failed; exiting");
    Err(ServeError::Task { task })
}

/// Flushes the pending reports. Without them, a node counts finished requests as load until their
/// reservations expire.
async fn flush_reports(client: &Client) {
    match timeout(FLUSH_TIMEOUT, client.flush()).await {
        Ok(Ok(())) => {}
        // Do not warn: the error covers all reports since startup, so the loss may have happened
        // days ago.
        Ok(Err(error)) => {
            tracing::info!(%error, "some reports since the start have reached no node");
        }
        Err(_) => {
            tracing::warn!("no node has taken the last reports in time; exiting without them");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_client::{ClientConfig, v1};
    use std::future::pending;

    #[tokio::test(start_paused = true)]
    async fn shutdown_waits_for_the_last_reports_but_not_for_a_silent_node() {
        let silent_node = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let config = ClientConfig::new(silent_node.local_addr().unwrap().to_string());
        let client = Client::connect(config.with_progress_timeout(60 * FLUSH_TIMEOUT)).unwrap();
        let start = tokio::time::Instant::now();
        let serving = async {
            client.report(v1::RequestReport::default());
        };
        serve_until_failure(Tasks::default(), &client, serving)
            .await
            .unwrap();
        let waited = start.elapsed();
        assert!(
            !waited.is_zero() && waited < 2 * FLUSH_TIMEOUT,
            "{waited:?}"
        );
    }

    #[tokio::test]
    async fn exit_or_panic_of_a_task_ends_serving_with_its_name() {
        let client = Client::connect(ClientConfig::new("127.0.0.1:1")).unwrap();
        for panics in [false, true] {
            let mut tasks = Tasks::default();
            tasks.spawn("runs", pending());
            tasks.spawn("fails", async move { assert!(!panics) });
            let error = serve_until_failure(tasks, &client, pending())
                .await
                .unwrap_err();
            assert!(
                error.to_string().contains(r#"task "fails" failed"#),
                "{error}"
            );
        }
    }
}
