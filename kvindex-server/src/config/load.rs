//! Loads the configuration from file, environment and flags, and records the origin of every value.

use serde::Deserialize;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::path::Path;

use super::forms::ValueSyntax;
use super::keys::{Flags, Key, Section, Shown};
use super::limits::{INDEX_CAP, WORKER_LIMIT};
use super::memory::MemoryLimit;
use super::pools::RawPool;
use super::{Config, ConfigError, LoadedConfig, Setting, parse_toml};
use kvindex_engines::workers::RawWorker;

/// Prefix of kvindex's environment variables.
const PREFIX: &str = "KVINDEX_";

/// Names of the `KVINDEX_*` variables that the CLI uses, without the prefix.
const OTHER_VARIABLES: [&str; 10] = [
    "CONFIG",
    "SERVER",
    "OUTPUT",
    "TIMEOUT",
    "TOKEN",
    "TOKEN_FILE",
    "CA",
    "CLIENT_CERT",
    "CLIENT_KEY",
    "SERVER_NAME",
];

/// Names of the TOML arrays of tables. They can be set only in the file, not by flags or variables.
const LISTS: [&str; 2] = ["workers", "pools"];

/// Sections that users may expect but that do not exist, each with a hint where the settings
/// belong. Suggesting the most similar key would be misleading.
const MISPLACED: [(&[&str], &str); 2] = [
    (
        &["engines", "engine", "worker", "backends"],
        "list each engine under [[workers]]",
    ),
    (
        &["router", "picker"],
        "this file configures only the node; give the settings of a router or picker as flags, such as --listen",
    ),
];

/// An unparsed value and its origin.
#[derive(Debug)]
struct RawSetting {
    text: String,
    /// The file, variable or flag that set the value.
    origin: String,
}

/// The values as written in file, environment and flags. Keys without a value have their defaults.
#[derive(Debug, Default)]
pub struct Reader {
    written: BTreeMap<&'static str, RawSetting>,
    pub(super) workers: Vec<RawWorker>,
    pub(super) pools: Vec<RawPool>,
    file: String,
}

/// Returns the text of a configuration file.
///
/// # Errors
/// Returns an error if the file cannot be read, is no text, or exceeds 16 MiB, which hold over
/// 50,000 workers.
pub fn read_config_file(path: &Path) -> std::io::Result<String> {
    kvindex_net::read_text_file(path, 16 << 20)
}

impl Reader {
    /// Reads `file`, then `KVINDEX_*` variables, then `flags`; later ones win. Empty variables are
    /// ignored.
    fn gather<S>(file: Option<&Path>, flags: &Flags<S>) -> Result<Self, ConfigError> {
        let mut reader = Self::default();
        if let Some(path) = file {
            let text = read_config_file(path).map_err(|source| ConfigError::Unreadable {
                path: path.into(),
                source,
            })?;
            reader = Self::from_toml(&text, path.display().to_string())?;
        }
        for key in Key::all() {
            let variable = key.variable();
            let value = std::env::var(&variable)
                .ok()
                .filter(|text| flags.reads_environment && !text.is_empty());
            let value = value.map(|text| RawSetting {
                text,
                origin: variable,
            });
            let flag = flags.values.get(key.name);
            let flag = flag.map(|text| RawSetting {
                text: text.clone(),
                origin: key.flag(),
            });
            if let Some(written) = flag.or(value) {
                reader.written.insert(key.name, written);
            }
        }
        for worker in &flags.engines {
            reader.add_engine(worker);
        }
        Ok(reader)
    }

    /// Adds a worker from the command line. A definition for the same address in the file takes
    /// precedence, because it is more detailed.
    fn add_engine(&mut self, worker: &RawWorker) {
        let is_listed = |listed: &RawWorker| listed.address == worker.address;
        if !self.workers.iter().any(is_listed) {
            self.workers.push(worker.clone());
        }
    }

    fn from_toml(text: &str, file: String) -> Result<Self, ConfigError> {
        #[derive(Deserialize)]
        struct FileOnly {
            #[serde(default)]
            workers: Vec<RawWorker>,
            #[serde(default)]
            pools: Vec<RawPool>,
        }
        let malformed = |error| ConfigError::Malformed {
            file: file.clone(),
            error,
        };
        let FileOnly { workers, pools } = parse_toml(text).map_err(malformed)?;
        let sections: Map<String, Value> = parse_toml(text).map_err(malformed)?;
        let mut reader = Self {
            written: BTreeMap::new(),
            workers,
            pools,
            file,
        };
        for (section, value) in sections
            .into_iter()
            .filter(|(section, _)| !LISTS.contains(&section.as_str()))
        {
            let is_expected = |(names, _): &&(&[&str], &str)| names.contains(&section.as_str());
            if let Some((_, remedy)) = MISPLACED.iter().find(is_expected) {
                let origin = reader.file;
                return Err(ConfigError::Misplaced {
                    section,
                    origin,
                    remedy,
                });
            }
            match value {
                Value::Object(keys) => {
                    for (key, value) in keys {
                        reader.write(&format!("{section}.{key}"), value)?;
                    }
                }
                value => reader.write(&section, value)?,
            }
        }
        Ok(reader)
    }

    /// Records a value from the configuration file.
    fn write(&mut self, name: &str, value: Value) -> Result<(), ConfigError> {
        let origin = self.file.clone();
        let Some(key) = Key::find(name) else {
            return Err(ConfigError::Unknown {
                key: name.into(),
                origin,
                nearest: Key::nearest(name),
            });
        };
        let text = match value {
            Value::String(text) => text,
            Value::Number(_) | Value::Bool(_) => value.to_string(),
            Value::Array(items) if key.is_list() && items.iter().all(Value::is_string) => items
                .iter()
                .filter_map(Value::as_str)
                .collect::<Vec<_>>()
                .join(","),
            value => {
                let key = name.into();
                let value = value.to_string();
                let reason = "must be a single value".into();
                return Err(ConfigError::Invalid {
                    key,
                    value,
                    origin,
                    reason,
                });
            }
        };
        self.written.insert(key.name, RawSetting { text, origin });
        Ok(())
    }

    /// Reads the value of a key.
    pub(super) fn read<T, F: ValueSyntax<T>>(
        &self,
        key: &'static str,
        default: &str,
        form: &F,
    ) -> Result<T, ConfigError> {
        let written = self.written.get(key).map(|written| written.text.trim());
        let text = written
            .filter(|text| F::ALLOWS_EMPTY || !text.is_empty())
            .unwrap_or(default);
        form.parse(text)
            .map_err(|error| self.invalid(key, text, &error.0))
    }

    /// Returns true if the key was explicitly set to a non-empty value.
    pub(super) fn is_set(&self, key: &str) -> bool {
        self.written
            .get(key)
            .is_some_and(|written| !written.text.trim().is_empty())
    }

    pub(super) fn invalid(&self, key: &str, value: &str, reason: &str) -> ConfigError {
        let origin = if LISTS.iter().any(|list| key.starts_with(list)) {
            self.file.clone()
        } else {
            self.origin(key)
        };
        ConfigError::Invalid {
            key: key.into(),
            value: value.into(),
            origin,
            reason: reason.into(),
        }
    }

    fn origin(&self, key: &str) -> String {
        self.written.get(key).map_or_else(
            || Setting::DEFAULT_ORIGIN.into(),
            |written| written.origin.clone(),
        )
    }
}

impl Config {
    /// Reads `file`, then `KVINDEX_*` variables, then `flags`; later ones win. Empty variables are
    /// ignored. The memory for event batches that wait to be applied, and the index's default
    /// memory cap, follow from the [`MemoryLimit`].
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, a key is unknown, or a value is not accepted.
    pub fn load(file: Option<&Path>, flags: &Flags) -> Result<LoadedConfig, ConfigError> {
        Self::load_with_memory_limit(file, flags, &MemoryLimit::for_current_process())
    }

    /// Like [`Config::load`], with the given memory limit.
    ///
    /// # Errors
    /// Returns an error in the same cases as [`Config::load`].
    pub fn load_with_memory_limit(
        file: Option<&Path>,
        flags: &Flags,
        memory: &MemoryLimit,
    ) -> Result<LoadedConfig, ConfigError> {
        let reader = Reader::gather(file, flags)?;
        let mut config = Self::checked(&reader)?;
        let derives_index = !reader.is_set(INDEX_CAP);
        if derives_index {
            let index_bytes = memory.index_bytes(&config.cluster);
            config.limits.cap_index(index_bytes);
        }
        let derives_workers = config.limits.derive_workers(&reader);
        if memory.file.is_some() {
            config.ingest.limit_backlog(memory.backlog_bytes());
        }
        let settings = config.settings_from(|key| match key {
            INDEX_CAP if derives_index => memory.index_origin(&config.cluster),
            WORKER_LIMIT if derives_workers => format!("follows from {INDEX_CAP}"),
            _ => reader.origin(key),
        });
        Ok(LoadedConfig {
            config,
            unknown_variables: unknown_variables(),
            settings,
        })
    }

    /// Returns every value in effect, with `default` as the origin.
    #[must_use]
    pub fn settings(&self) -> Vec<Setting> {
        self.settings_from(|_| Setting::DEFAULT_ORIGIN.into())
    }

    fn settings_from(&self, origin: impl Fn(&str) -> String) -> Vec<Setting> {
        let mut shown = Shown::new();
        self.show(&mut shown);
        let setting = |key: &Key| {
            let value = shown.get(key.name)?.clone();
            Some(Setting {
                key: key.name,
                value,
                origin: origin(key.name),
            })
        };
        Key::all().iter().filter_map(setting).collect()
    }

    /// Parses the text of a configuration file, ignoring environment and flags.
    ///
    /// # Errors
    /// Returns an error if a key is unknown, or a value is not accepted.
    pub fn from_toml(text: &str) -> Result<Self, ConfigError> {
        Self::checked(&Reader::from_toml(text, "text".into())?)
    }
}

impl<S: Section> Flags<S> {
    /// Reads the keys of `S` as [`Config::load`] does. The values of other keys are not checked.
    ///
    /// # Errors
    /// Returns an error in the same cases as [`Config::load`], for these keys.
    pub fn load_section(&self, file: Option<&Path>) -> Result<S, ConfigError> {
        S::read(&Reader::gather(file, self)?)
    }
}

/// Returns the variables with kvindex's prefix that set no key.
fn unknown_variables() -> Vec<String> {
    let known = |name: &str| {
        name.strip_prefix(PREFIX)
            .is_none_or(|rest| OTHER_VARIABLES.contains(&rest))
            || Key::all().iter().any(|key| key.variable() == name)
    };
    std::env::vars_os()
        .filter_map(|(name, _)| name.into_string().ok())
        .filter(|name| !known(name) && !is_service_variable(name))
        .collect()
}

/// Returns true for a variable that Kubernetes sets for each Service, such as `KVINDEX_PORT`,
/// `KVINDEX_PORT_9590_TCP` or `KVINDEX_ROUTER_SERVICE_HOST`.
fn is_service_variable(name: &str) -> bool {
    let has_port_number = name
        .split("_PORT_")
        .skip(1)
        .any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    let has_url = std::env::var(name).is_ok_and(|value| value.contains("://"));
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || has_port_number
        || (name.ends_with("_PORT") && has_url)
}
