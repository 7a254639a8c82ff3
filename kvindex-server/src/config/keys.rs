//! Defines the keys. A key is a field of a configuration struct, written once in [`section!`] with
//! its help text, name, default and accepted values. The file's syntax, flags, variables, `--help`,
//! the reference page, printed configurations and errors follow from that definition.
//!
//! `toml` reads the file and `clap` the flags, but neither defines a key once for all these uses,
//! or keeps the origin of each value.

use clap::{Arg, ArgMatches, Command};
use kvindex_engines::workers::RawWorker;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::LazyLock;

use super::forms::{LIST, ValueSyntax};
use super::load::Reader;
use super::{Config, ConfigError};

/// Sections of the file, in the order of the reference page.
const SECTIONS: [&str; 8] = [
    "server",
    "limits",
    "access",
    "tls",
    "cluster",
    "ingest",
    "compat",
    "discovery",
];

/// Sections whose names are omitted from the names of flags and environment variables.
const WITHOUT_PREFIX: [&str; 2] = ["server", "limits"];

/// Minimum similarity, from 0 to 1, at which a key is suggested for an unknown one.
const MIN_KEY_SIMILARITY: f64 = 0.45;

/// Minimum Jaro-Winkler similarity for two words to count as spellings of the same word.
const MIN_WORD_SIMILARITY: f64 = 0.85;

/// Values in effect by key, in TOML syntax.
pub(super) type Shown = BTreeMap<&'static str, String>;

/// A key of the configuration.
#[derive(Debug)]
pub struct Key {
    pub(super) name: &'static str,
    /// Help text of the key.
    pub help: &'static str,
    /// Whether the key is among those that a new operator needs first.
    pub is_essential: bool,
    /// Whether a running node applies a new value without a restart.
    pub is_live: bool,
    /// Whether the default depends on the machine, as the help text describes.
    pub is_derived: bool,
    /// JSON Schema of the key's values.
    pub schema: serde_json::Value,
    default: &'static str,
    placeholder: &'static str,
    flag: String,
    heading: String,
}

impl Key {
    pub(super) fn new<T, F: ValueSyntax<T>>(
        name: &'static str,
        default: &'static str,
        help: &'static str,
        form: &F,
        marks: &[&str],
    ) -> Self {
        let (section, key) = name.split_once('.').unwrap_or_default();
        let flag = if WITHOUT_PREFIX.contains(&section) {
            key.into()
        } else {
            format!("{section}-{key}")
        };
        let is_essential = marks.contains(&"essential");
        Self {
            name,
            help: help.trim().trim_end_matches('.'),
            is_essential,
            is_live: marks.contains(&"live"),
            schema: form.schema(),
            default,
            is_derived: marks.contains(&"derived"),
            placeholder: F::PLACEHOLDER,
            flag: flag.replace('_', "-"),
            heading: if is_essential {
                "Essential".into()
            } else {
                format!("Advanced: [{section}]")
            },
        }
    }

    /// Returns all keys that have a flag and a variable, by section.
    #[must_use]
    pub fn all() -> &'static [Self] {
        static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
            let mut keys = Vec::new();
            Config::keys(&mut keys);
            keys.sort_by_key(|key| {
                SECTIONS
                    .iter()
                    .position(|section| *section == key.section())
            });
            keys
        });
        &KEYS
    }

    /// Returns the key with this section and name, such as `limits.max_workers`.
    #[must_use]
    pub fn find(name: &str) -> Option<&'static Self> {
        Self::all().iter().find(|key| key.name == name)
    }

    /// Returns section and name, such as `limits.max_workers`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the section of the file.
    #[must_use]
    pub fn section(&self) -> &'static str {
        self.name.split('.').next().unwrap_or_default()
    }

    /// Returns the name within the section.
    #[must_use]
    pub fn key(&self) -> &'static str {
        self.name.split('.').next_back().unwrap_or_default()
    }

    /// Returns the flag, such as `--max-workers`.
    #[must_use]
    pub fn flag(&self) -> String {
        format!("--{}", self.flag)
    }

    /// Returns the environment variable, such as `KVINDEX_MAX_WORKERS`.
    #[must_use]
    pub fn variable(&self) -> String {
        format!(
            "KVINDEX_{}",
            self.flag.replace('-', "_").to_ascii_uppercase()
        )
    }

    /// Returns the key whose words are most similar to those of an unknown key, as a suggestion.
    pub(super) fn nearest(written: &str) -> Option<&'static Self> {
        let (section, name) = written
            .split_once('.')
            .filter(|(section, _)| SECTIONS.contains(section))
            .unwrap_or(("", written));
        let written: Vec<&str> = name.split(['.', '_']).collect();
        let best = |word: &str, words: &[&str]| {
            let similarity = words
                .iter()
                .map(|other| strsim::jaro_winkler(word, other))
                .fold(0.0, f64::max);
            if similarity < MIN_WORD_SIMILARITY {
                0.0
            } else {
                similarity
            }
        };
        let score = |key: &Self| {
            let all: Vec<&str> = key.name.split(['.', '_']).collect();
            let own: Vec<&str> = key.key().split('_').collect();
            let help = key.help.to_lowercase();
            // A match in the help text counts less than a match in the name.
            let hint = |word: &str| {
                if word.len() > 2 && help.contains(word) {
                    0.5
                } else {
                    0.0
                }
            };
            let found: f64 = written
                .iter()
                .map(|word| best(word, &all).max(hint(word)))
                .sum();
            let covered: f64 = own.iter().map(|word| best(word, &written)).sum();
            let same_section = if key.section() == section { 0.05 } else { 0.0 };
            (found / written.len() as f64 + covered / own.len() as f64) / 2.0 + same_section
        };
        // Iterate in reverse so that the first key wins ties: `max_by` returns the last maximum.
        let scores = Self::all().iter().rev().map(|key| (score(key), key));
        scores
            .max_by(|a, b| a.0.total_cmp(&b.0))
            .filter(|(score, _)| *score >= MIN_KEY_SIMILARITY)
            .map(|(_, key)| key)
    }

    /// Returns true if the file may give an array of strings instead of a comma-separated string.
    pub(super) fn is_list(&self) -> bool {
        self.placeholder == LIST
    }

    fn argument(&'static self) -> Arg {
        let default = if self.default.is_empty() || self.is_derived {
            String::new()
        } else {
            format!(" [default: {}]", self.default)
        };
        Arg::new(self.name)
            .long(self.flag.as_str())
            .value_name(self.placeholder)
            .help(format!("{}{default}", self.help))
            .help_heading(self.heading.as_str())
            .hide_short_help(!self.is_essential)
    }
}

/// A part of the configuration that defines keys.
pub trait Section: Sized {
    /// Reads and checks the values of the keys.
    ///
    /// # Errors
    /// Returns an error if a value is not accepted.
    fn read(from: &Reader) -> Result<Self, ConfigError>;

    /// Adds this section's effective values to `to`.
    fn show(&self, to: &mut Shown);

    /// Appends this section's key definitions to `to`.
    fn keys(to: &mut Vec<Key>);

    /// Returns the default values.
    ///
    /// # Panics
    /// Never: a test reads the defaults of all keys.
    #[must_use]
    fn defaults() -> Self {
        Self::read(&Reader::default())
            .unwrap_or_else(|error| unreachable!("defaults are valid: {error}"))
    }
}

/// A part of the configuration that is built from a separate struct of keys, for example because
/// some keys are valid only together with others.
pub(super) trait FromKeys: Sized {
    /// The section that defines the keys.
    type Keys: Section;

    /// Validates the combination of values, and builds the configuration from them.
    fn from_keys(keys: Self::Keys, from: &Reader) -> Result<Self, ConfigError>;

    /// Returns the values in effect.
    fn to_keys(&self) -> Self::Keys;
}

impl<C: FromKeys> Section for C {
    fn read(from: &Reader) -> Result<Self, ConfigError> {
        Self::from_keys(C::Keys::read(from)?, from)
    }

    fn show(&self, to: &mut Shown) {
        self.to_keys().show(to);
    }

    fn keys(to: &mut Vec<Key>) {
        C::Keys::keys(to);
    }
}

/// Defines a struct and its keys. A field is written in one of three ways.
/// `pub field: Type = "section.key", "default", form;` defines a key: `form` is its `ValueSyntax`,
/// and may be followed by the marks `essential`, `live` and `derived`.
/// `pub field: Type;` nests a struct with
/// further keys. `pub field: Type => value;` has no key: only programs that embed a node, such as
/// tests, change it.
macro_rules! section {
    (@read $from:ident, $type:ty => $fixed:expr) => { $fixed };
    (@show $to:ident, $value:expr, $type:ty => $fixed:expr) => {};
    (@key $to:ident, $type:ty, $help:expr => $fixed:expr) => {};
    (@read $from:ident, $type:ty) => { <$type as Section>::read($from)? };
    (@read $from:ident, $type:ty, $key:literal, $default:literal, $form:expr) => {
        $from.read::<$type, _>($key, $default, &$form)?
    };
    (@show $to:ident, $value:expr, $type:ty) => { <$type as Section>::show($value, $to) };
    (@show $to:ident, $value:expr, $type:ty, $key:literal, $form:expr) => {
        $to.insert($key, $crate::config::forms::toml::<$type, _>(&$form, $value));
    };
    (@key $to:ident, $type:ty, $help:expr) => { <$type as Section>::keys($to) };
    (@key $to:ident, $type:ty, $help:expr, $key:literal, $default:literal, $form:expr $(, $mark:ident)*) => {
        $to.push(Key::new::<$type, _>($key, $default, $help, &$form, &[$(stringify!($mark)),*]))
    };
    (
        $(#[$attribute:meta])*
        $visible:vis struct $name:ident {
            $(
                $(#[doc = $doc:literal])+
                $access:vis $field:ident: $type:ty $(= $key:literal, $default:literal, $form:expr $(, $mark:ident)*)?
                    $(=> $fixed:expr)?;
            )+
        }
    ) => {
        $(#[$attribute])*
        $visible struct $name {
            $($(#[doc = $doc])+ $access $field: $type,)+
        }

        impl Section for $name {
            fn read(from: &Reader) -> Result<Self, ConfigError> {
                Ok(Self { $($field: section!(@read from, $type $(, $key, $default, $form)? $(=> $fixed)?),)+ })
            }

            fn show(&self, to: &mut Shown) {
                $(section!(@show to, &self.$field, $type $(, $key, $form)? $(=> $fixed)?);)+
            }

            fn keys(to: &mut Vec<Key>) {
                $(section!(@key to, $type, concat!($($doc),+) $(, $key, $default, $form $(, $mark)*)? $(=> $fixed)?);)+
            }
        }

        impl Default for $name {
            fn default() -> Self {
                <Self as Section>::defaults()
            }
        }
    };
}
pub(super) use section;

/// Values given on the command line for the keys of `S`.
#[derive(Debug, Clone)]
pub struct Flags<S = Config> {
    pub(super) values: BTreeMap<&'static str, String>,
    /// Engines given on the command line. They become static workers, like those listed in the
    /// file.
    pub(super) engines: Vec<RawWorker>,
    pub(super) reads_environment: bool,
    section: PhantomData<S>,
}

impl Flags {
    /// Sets a key, such as `server.listen`, as if its flag had been given.
    pub fn set(&mut self, key: &'static str, value: impl Into<String>) {
        debug_assert!(Key::find(key).is_some(), "{key} is no key");
        self.values.insert(key, value.into());
    }

    /// Ignores the `KVINDEX_*` environment variables.
    pub fn ignore_environment(&mut self) {
        self.reads_environment = false;
    }

    /// Adds a static worker with an address, unless the file defines a worker with the same
    /// address.
    pub fn add_engine(&mut self, worker: RawWorker) {
        self.engines.push(worker);
    }
}

impl<S> Default for Flags<S> {
    fn default() -> Self {
        Self {
            values: BTreeMap::new(),
            engines: Vec::new(),
            reads_environment: true,
            section: PhantomData,
        }
    }
}

impl<S: Section> clap::Args for Flags<S> {
    fn augment_args(command: Command) -> Command {
        let mut own = Vec::new();
        S::keys(&mut own);
        let (essential, advanced): (Vec<&Key>, Vec<&Key>) = Key::all()
            .iter()
            .filter(|key| own.iter().any(|k| k.name == key.name))
            .partition(|key| key.is_essential);
        command.args(essential.into_iter().chain(advanced).map(Key::argument))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<S: Section> clap::FromArgMatches for Flags<S> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for key in Key::all() {
            // Ignore the lookup error for a key of another section, which this command does not
            // define.
            if let Ok(Some(text)) = matches.try_get_one::<String>(key.name) {
                self.values.insert(key.name, text.clone());
            }
        }
        Ok(())
    }
}
