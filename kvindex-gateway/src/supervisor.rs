//! Background tasks that must run for as long as the process serves.

use anyhow::anyhow;
use kvindex_client::Client;
use std::collections::HashMap;
use tokio::task::{Id, JoinSet};

/// Named tasks, which are aborted when this value is dropped.
#[derive(Debug, Default)]
pub(crate) struct Supervisor {
    tasks: JoinSet<()>,
    names: HashMap<Id, &'static str>,
}

impl Supervisor {
    pub(crate) fn spawn(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.names.insert(self.tasks.spawn(task).id(), name);
    }

    /// Runs `serving` to its end.
    ///
    /// # Errors
    /// As soon as one of the tasks, or a task of `client`, ends or panics. The error names it, and is logged.
    pub(crate) async fn run(
        mut self,
        client: &Client,
        serving: impl Future<Output = ()>,
    ) -> anyhow::Result<()> {
        let (task, cause) = tokio::select! {
            () = serving => return Ok(()),
            task = client.failed_task() => (task, "it ended".to_owned()),
            Some(ended) = self.tasks.join_next_with_id() => match ended {
                Ok((id, ())) => (self.names[&id], "it ended".to_owned()),
                Err(error) => (self.names[&error.id()], error.to_string()),
            },
        };
        tracing::error!(task, cause, "background task failed; exiting");
        Err(anyhow!(
            "the background task {task:?} failed; this is a bug, please report it"
        ))
    }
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
            let mut supervisor = Supervisor::default();
            supervisor.spawn("runs", pending());
            supervisor.spawn("fails", async move { assert!(!panics) });
            let error = supervisor.run(&client, pending()).await.unwrap_err();
            assert!(
                error.to_string().contains(r#"task "fails" failed"#),
                "{error}"
            );
        }
    }
}
