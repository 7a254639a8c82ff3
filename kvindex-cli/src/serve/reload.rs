//! Reloads the configuration file on SIGHUP and when its content changes. If the file is invalid,
//! the error is logged and the node keeps its configuration.

use kvindex_net::FileWatcher;
use kvindex_server::RunningApp;
use kvindex_server::config::read_config_file;
use kvindex_server::config::{ConfigChanges, LiveConfig};
use kvindex_server::node::Metrics;
use tokio::signal::unix::Signal;

use super::ConfigSource;
use crate::logs::{self, Logs};

/// Sources of the configuration, and the components that use it.
pub(crate) struct Reload<'a> {
    source: &'a ConfigSource,
    live: LiveConfig,
    logs: &'a Logs,
    metrics: Metrics,
}

impl<'a> Reload<'a> {
    pub(crate) fn new(source: &'a ConfigSource, running: &RunningApp, logs: &'a Logs) -> Self {
        Self {
            source,
            live: running.live_config().clone(),
            logs,
            metrics: running.node().metrics().clone(),
        }
    }

    /// Watches the file. Never returns.
    pub(crate) async fn run(self, mut hang_up: Signal) {
        let file = self.source.file.clone();
        let read = move || read_config_file(file.as_deref()?).ok();
        let mut seen = read();
        let mut watcher = FileWatcher::new(seen.clone(), read.clone());
        loop {
            tokio::select! {
                Some(()) = hang_up.recv() => seen = read().or(seen),
                // Wait until the file stops changing. A partly written file may be valid, and
                // loading it would unregister the workers that are not written yet.
                now = watcher.changed_and_stable() => {
                    // Skip the reload if the file is missing because it is being replaced, or if
                    // this content was already loaded on SIGHUP.
                    if now.is_none() || now == seen {
                        continue;
                    }
                    seen = now;
                }
            }
            self.reload();
        }
    }

    fn reload(&self) {
        let loaded = self.source.load().map_err(anyhow::Error::new);
        let result = loaded.and_then(|loaded| {
            // Validate the log filter first, so that no later step can fail.
            logs::parse(&loaded.config.log.filter)?;
            let changes = self.live.apply(&loaded.config, &loaded.settings);
            self.logs.set_filter(&loaded.config.log.filter)?;
            Ok(changes)
        });
        match result {
            Ok(changes) => {
                self.metrics.config_accepted();
                self.metrics.config_waiting(changes.needs_restart.len());
                log_changes(&changes);
            }
            Err(error) => {
                self.metrics.config_refused();
                tracing::error!(
                    error = format!("{error:#}"),
                    "configuration not reloaded; keeping the current one"
                );
            }
        }
    }
}

fn log_changes(changes: &ConfigChanges) {
    if changes.is_empty() {
        tracing::info!("configuration reloaded; nothing changed");
    }
    for setting in &changes.applied {
        tracing::info!(key = setting.key, value = setting.value, "setting changed");
    }
    for setting in &changes.needs_restart {
        tracing::warn!(
            key = setting.key,
            value = setting.value,
            "setting changed; restart the node to apply it"
        );
    }
    if changes.workers_changed + changes.workers_removed > 0 {
        tracing::info!(
            new = changes.workers_changed,
            gone = changes.workers_removed,
            "static workers changed"
        );
    }
}
