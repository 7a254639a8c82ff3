//! Table of the results.

use std::time::Duration;

use comfy_table::{Table, presets};

use crate::stage::Outcome;

const HEAD: [&str; 9] = [
    "fault",
    "queries",
    "failed",
    "longest outage of all nodes, ms",
    "longest outage of a running node, ms",
    "write gap, ms",
    "lost batches",
    "equal digests",
    "answers match engines",
];

/// Results so far.
#[derive(Debug, Default)]
pub(crate) struct Report {
    rows: Vec<Vec<String>>,
    notes: Vec<String>,
    bad: bool,
}

fn ms(time: Duration) -> String {
    time.as_millis().to_string()
}

impl Report {
    /// Adds a result. An error makes the report fail.
    pub(crate) fn add(&mut self, name: &str, outcome: &anyhow::Result<Outcome>) {
        let row = match outcome {
            Ok(outcome) => {
                self.bad |= !outcome.is_good();
                self.notes
                    .extend(outcome.notes.iter().map(|note| format!("{name}: {note}")));
                let gaps: Vec<String> = outcome.write_gaps.iter().copied().map(ms).collect();
                vec![
                    name.to_owned(),
                    outcome.seen.answered.to_string(),
                    outcome.seen.failed.to_string(),
                    ms(outcome.seen.any),
                    ms(outcome.seen.worst),
                    gaps.join(", "),
                    outcome.lost.to_string(),
                    if outcome.equal { "yes" } else { "NO" }.to_owned(),
                    if outcome.truth { "yes" } else { "NO" }.to_owned(),
                ]
            }
            Err(error) => {
                self.bad = true;
                self.notes.push(format!("{name}: {error:#}"));
                let mut row = vec![name.to_owned(), "FAILED".to_owned()];
                row.resize(HEAD.len(), "-".into());
                row
            }
        };
        self.rows.push(row);
    }

    /// Adds a row for a fault that this machine cannot run.
    pub(crate) fn skip(&mut self, name: &str) {
        self.notes.push(format!(
            "{name}: skipped; needs root and network namespaces (`ip netns`)"
        ));
        let mut row = vec![name.to_owned(), "skipped".to_owned()];
        row.resize(HEAD.len(), "-".into());
        self.rows.push(row);
    }

    /// Returns the last row, for progress output.
    pub(crate) fn last(&self) -> String {
        let row = self
            .rows
            .last()
            .map(|row| row.join(" | "))
            .unwrap_or_default();
        let notes = self
            .notes
            .last()
            .map(|note| format!("\n  {note}"))
            .unwrap_or_default();
        row + &notes
    }

    /// Returns the whole report as Markdown.
    pub(crate) fn text(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN).set_header(HEAD);
        table.add_rows(self.rows.clone());
        let notes: String = self
            .notes
            .iter()
            .map(|note| format!("\n- {note}"))
            .collect();
        format!("{table}\n{notes}")
    }

    /// Returns true if all faults passed.
    pub(crate) fn is_good(&self) -> bool {
        !self.bad && !self.rows.is_empty()
    }
}
