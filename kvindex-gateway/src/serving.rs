//! Ends picker and router when one of their background tasks fails.

use anyhow::anyhow;
use kvindex_client::Client;
use kvindex_net::Tasks;

/// Runs `serving` to its end, and then aborts `tasks`.
///
/// # Errors
/// As soon as one of `tasks`, or a task of `client`, ends or panics. The error names it, and is logged.
pub(crate) async fn serve_until_failure(
    tasks: Tasks,
    client: &Client,
    serving: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let (task, cause) = tokio::select! {
        () = serving => return Ok(()),
        task = client.failed_task() => (task, "ended unexpectedly".to_owned()),
        failure = tasks.failed() => (failure.task, failure.cause),
    };
    tracing::error!(task, cause, "background task failed; exiting");
    Err(anyhow!(
        "the background task {task:?} failed; this is a bug, please report it"
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use kvindex_client::ClientConfig;
    use std::future::pending;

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
