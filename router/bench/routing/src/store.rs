//! Numbers that are kept in a file between runs of the benchmark.
//!
//! A line has a key, a tab, and numbers with spaces between them. The first line may be `# title`.

use std::collections::HashMap;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::{Mutex, MutexGuard};

use anyhow::Context;

use crate::figures::Figures;

/// Numbers by key. The default has no file.
#[derive(Debug, Default)]
pub struct Store {
    title: Option<String>,
    numbers: Mutex<HashMap<String, Vec<f64>>>,
    /// Gets each new line at once, so several processes may share it.
    file: Option<File>,
}

impl Store {
    /// Reads a file, and never changes it.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or has an invalid line.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        let mut store = Self::default();
        for (line, number) in text.lines().zip(1..) {
            if let Some(title) = line.strip_prefix("# ") {
                store.title = Some(title.to_owned());
                continue;
            }
            let invalid = || {
                format!(
                    "{}, line {number}: expected a key, a tab and numbers; delete the line",
                    path.display()
                )
            };
            let (key, numbers) = line.split_once('\t').with_context(invalid)?;
            let numbers = numbers.split(' ').map(str::parse).collect::<Result<_, _>>();
            store
                .numbers()
                .insert(key.to_owned(), numbers.with_context(invalid)?);
        }
        Ok(store)
    }

    /// Reads or creates a file, and appends new numbers to it.
    ///
    /// # Errors
    /// Returns an error if the file cannot be opened or has an invalid line.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let file = File::options().create(true).append(true).open(path);
        let file = file.with_context(|| format!("cannot open {}", path.display()))?;
        Ok(Self {
            file: Some(file),
            ..Self::read(path)?
        })
    }

    pub(crate) fn title(&self) -> Option<&str> {
        self.title.as_deref()
    }

    fn numbers(&self) -> MutexGuard<'_, HashMap<String, Vec<f64>>> {
        self.numbers.lock().expect("no run has panicked")
    }

    fn insert(&self, key: &str, numbers: Vec<f64>) {
        let texts: Vec<_> = numbers.iter().map(f64::to_string).collect();
        let line = format!("{key}\t{}\n", texts.join(" "));
        if let Some(mut file) = self.file.as_ref()
            && let Err(error) = file.write_all(line.as_bytes())
        {
            eprintln!("cannot save the figures of {key}: {error}");
        }
        self.numbers().insert(key.to_owned(), numbers);
    }

    pub(crate) fn figures(&self, key: &str) -> Option<Figures> {
        Figures::from_numbers(self.numbers().get(key)?)
    }

    /// Saves figures with four decimals.
    pub(crate) fn record(&self, key: &str, figures: Figures) {
        let numbers = figures.to_numbers().into_iter();
        self.insert(
            key,
            numbers.map(|number| (number * 1e4).round() / 1e4).collect(),
        );
    }

    pub(crate) fn figures_or_else(&self, key: &str, run: impl FnOnce() -> Figures) -> Figures {
        self.figures(key).unwrap_or_else(|| {
            let figures = run();
            self.insert(key, figures.to_numbers());
            figures
        })
    }

    pub(crate) fn number_or_else(&self, key: &str, find: impl FnOnce() -> f64) -> f64 {
        let known = self.numbers().get(key).map(|numbers| numbers[0]);
        known.unwrap_or_else(|| {
            let number = find();
            self.insert(key, vec![number]);
            number
        })
    }
}
