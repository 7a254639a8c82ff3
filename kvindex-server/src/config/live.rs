//! Applies configuration changes to a running node, and reports those that need a restart.

use tokio::sync::watch;

use super::{Config, DiscoveryConfig, Key, Setting};
use kvindex_engines::workers::WorkerDefinition;

/// The configuration in effect on a running node. Subscribers are notified of every change.
#[derive(Debug, Clone)]
pub struct LiveConfig {
    current: watch::Sender<Config>,
}

/// Result of reloading the configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfigChanges {
    /// Keys that took effect, with their new values.
    pub applied: Vec<Setting>,
    /// Keys whose new values take effect at the next start.
    pub needs_restart: Vec<Setting>,
    /// Number of static workers that were added or changed.
    pub workers_changed: usize,
    /// Number of static workers that were removed.
    pub workers_removed: usize,
}

impl ConfigChanges {
    /// Returns whether nothing has changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl LiveConfig {
    /// Creates a live configuration with the values at startup.
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self {
            current: watch::Sender::new(config),
        }
    }

    /// Returns the current configuration.
    #[must_use]
    pub fn get(&self) -> Config {
        self.current.borrow().clone()
    }

    /// Subscribes to changes.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Config> {
        self.current.subscribe()
    }

    /// Applies the changes that need no restart, and returns all changes. `settings` must be those
    /// of `new`.
    pub fn apply(&self, new: &Config, settings: &[Setting]) -> ConfigChanges {
        let mut changes = ConfigChanges::default();
        self.current.send_if_modified(|current| {
            changes = current.compare(new, settings);
            current.apply_live_keys(new);
            !changes.is_empty()
        });
        changes
    }
}

impl Config {
    fn compare(&self, new: &Self, settings: &[Setting]) -> ConfigChanges {
        let before = self.settings();
        let differs = |setting: &&Setting| {
            before
                .iter()
                .any(|old| old.key == setting.key && old.value != setting.value)
        };
        let is_live = |setting: &Setting| Key::find(setting.key).is_some_and(|key| key.is_live);
        let (applied, mut needs_restart): (Vec<_>, _) =
            settings.iter().filter(differs).cloned().partition(is_live);
        if self.pools != new.pools {
            let value = format!(
                "{:?}",
                new.pools.iter().map(|pool| &pool.id).collect::<Vec<_>>()
            );
            needs_restart.push(Setting {
                key: "pools",
                value,
                origin: "file".into(),
            });
        }
        let is_changed = |worker: &&WorkerDefinition| !self.workers.contains(worker);
        let is_listed = |worker: &&WorkerDefinition| {
            new.workers
                .iter()
                .any(|other| other.spec.id == worker.spec.id)
        };
        ConfigChanges {
            applied,
            needs_restart,
            workers_changed: new.workers.iter().filter(is_changed).count(),
            workers_removed: self
                .workers
                .iter()
                .filter(|worker| !is_listed(worker))
                .count(),
        }
    }

    /// Copies the values of the keys that are marked `live` (changeable without a restart); a test
    /// checks that exactly those are copied. All other keys configure components that are created
    /// once, when the node starts. Discovery can have live keys because it is restarted when they
    /// change.
    fn apply_live_keys(&mut self, new: &Self) {
        self.log.filter.clone_from(&new.log.filter);
        self.drain = new.drain;
        self.workers.clone_from(&new.workers);
        let family = self.discovery.family; // also used by sockets, which are opened at the start
        self.discovery = DiscoveryConfig {
            family,
            ..new.discovery.clone()
        };
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::result_large_err)]

    use super::*;
    use crate::config::Flags;
    use figment::Jail;
    use std::path::Path;

    /// Loads a file with these lines.
    fn load(lines: &str) -> crate::config::LoadedConfig {
        let mut loaded = None;
        Jail::expect_with(|jail| {
            jail.create_file("kvindex.toml", lines)?;
            loaded =
                Some(Config::load(Some(Path::new("kvindex.toml")), &Flags::default()).unwrap());
            Ok(())
        });
        loaded.unwrap()
    }

    #[test]
    fn live_keys_apply_on_reload_and_others_need_a_restart() {
        let live = LiveConfig::new(load("").config);
        let new = load(
            "server.log_filter = \"debug\"\nserver.drain = \"3s\"\n\
             limits.max_workers = 9\n",
        );
        let changes = live.apply(&new.config, &new.settings);
        let keys = |settings: &[Setting]| settings.iter().map(|s| s.key).collect::<Vec<_>>();
        let marked = Key::all()
            .iter()
            .filter(|key| key.is_live && key.section() == "server");
        assert_eq!(keys(&changes.applied).len(), marked.count());
        assert_eq!(keys(&changes.needs_restart), ["limits.max_workers"]);
        for (old, new) in live.get().settings().iter().zip(new.config.settings()) {
            let is_new = *old == new;
            assert!(
                is_new || new.key == "limits.max_workers",
                "{} is marked as live but was not applied",
                new.key
            );
        }
        // Keys that need a restart are reported at every reload.
        assert_eq!(
            keys(&live.apply(&new.config, &new.settings).needs_restart),
            ["limits.max_workers"]
        );
    }

    #[test]
    fn discovery_keys_apply_on_reload() {
        let live = LiveConfig::new(load("").config);
        let new =
            load("[discovery]\nsource = \"kubernetes\"\npod_selector = \"a=b\"\nresync = \"5s\"\n");
        let changes = live.apply(&new.config, &new.settings);
        assert_eq!((changes.applied.len(), changes.needs_restart.len()), (3, 0));
        assert_eq!(live.get().discovery, new.config.discovery);
        let mut marked = Key::all().iter().filter(|key| key.section() == "discovery");
        assert!(marked.all(|key| key.is_live));
    }

    #[test]
    fn changed_static_workers_are_counted() {
        let worker = |id: &str, port: u16| {
            format!(
                "[[workers]]\nworker_id = \"{id}\"\nmodel = \"m\"\nendpoint = \"tcp://h:{port}\"\n"
            )
        };
        let live =
            LiveConfig::new(load(&(worker("a", 1) + &worker("b", 2) + &worker("c", 3))).config);
        let new = load(&(worker("a", 1) + &worker("b", 9) + &worker("d", 4)));
        let changes = live.apply(&new.config, &new.settings);
        assert_eq!((changes.workers_changed, changes.workers_removed), (2, 1));
        assert_eq!(live.get().workers.len(), 3);
        assert!(live.apply(&new.config, &new.settings).is_empty());
    }
}
