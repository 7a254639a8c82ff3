//! The result of `explain --prompts`, as JSON and as text.

use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

use crate::connect::DEFAULT_SERVER;
use crate::explain::changes::FieldChange;
use crate::explain::{USUAL_BLOCK_SIZE, quote};
use crate::printable;
use crate::units::counted;
use crate::wrap::wrapped;

/// Share of the computed tokens from which rounding or unexplained repeats are large.
const LARGE_SHARE: f64 = 0.1;
/// Share of a log that may be missing from an analysis.
const MAX_MISSING_SHARE: f64 = 0.1;
const INDENT: &str = "   ";

#[derive(Debug, Serialize)]
pub(super) struct Report {
    /// What all figures count, also those that are named `tokens`.
    pub(super) unit: Unit,
    /// Whether the log shows that no change by a client costs much.
    pub(super) all_clear: bool,
    #[serde(flatten)]
    pub(super) account: TokenAccount,
    /// The block size of each model.
    pub(super) block_sizes: BTreeMap<String, BlockSize>,
    #[serde(flatten)]
    pub(super) coverage: Coverage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(super) enum Unit {
    Tokens,
    Words,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct BlockSize {
    pub(super) tokens: usize,
    /// Whether neither an engine nor a flag gave the size.
    pub(super) is_assumed: bool,
}

/// Where the tokens of a log go.
#[derive(Debug, Default, Serialize)]
pub(super) struct TokenAccount {
    pub(super) requests: usize,
    pub(super) tokens: usize,
    /// Tokens that one unlimited cache could reuse as the requests are.
    pub(super) reusable_tokens: usize,
    /// The other tokens. They are the sum of the next four fields.
    pub(super) computed_tokens: usize,
    /// Text that no earlier request had, and short repeats.
    pub(super) new_tokens: usize,
    /// The part of each known prefix that fills no whole block.
    pub(super) rounding_tokens: usize,
    /// The sum of the causes.
    pub(super) lost_tokens: usize,
    /// Repeats without a known cause.
    pub(super) unexplained_tokens: usize,
    /// The causes, largest first.
    pub(super) causes: Vec<RankedCause>,
    pub(super) largest_unexplained: Option<RepeatExample>,
}

#[derive(Debug, Serialize)]
pub(super) struct RankedCause {
    pub(super) title: &'static str,
    #[serde(flatten)]
    pub(super) change: ChangedField,
    /// Set if both the system prompt and the tools changed: the one that comes later in the prompt.
    pub(super) second_change: Option<ChangedField>,
    pub(super) requests: usize,
    pub(super) tokens: usize,
    /// The numbers of an example: the partner, and the request that has lost its text.
    pub(super) lines: [u64; 2],
    /// The positions of these two among the log's requests.
    #[serde(skip)]
    pub(super) example: [usize; 2],
    pub(super) remedy: &'static str,
    /// The difference between these two, for the largest cause.
    pub(super) excerpt: Option<FieldChange>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct ChangedField {
    /// A path without positions, such as `messages[].content`, or a range of tokens.
    pub(super) field: String,
    pub(super) edit: &'static str,
}

/// Two requests with common text after their common prefix.
#[derive(Debug, Serialize)]
pub(super) struct RepeatExample {
    pub(super) tokens: usize,
    pub(super) lines: [u64; 2],
    /// The path of the first field in which they differ.
    pub(super) first_difference: Option<String>,
}

/// How a report names the records of its log. Both numbers count from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(super) enum Numbering {
    /// By the line on which a record begins.
    Line,
    /// By a record's position, because several share a line.
    Record,
}

impl Numbering {
    pub(super) fn name(self, number: u64) -> String {
        format!("{self} {number}")
    }

    fn pair(self, [one, other]: [u64; 2]) -> String {
        format!("{self}s {one} and {other}")
    }
}

/// How much of a log was analysed, and how it was read.
#[derive(Debug, Serialize)]
pub(super) struct Coverage {
    pub(super) numbering: Numbering,
    /// Whether the log was read from its end.
    pub(super) is_newest_first: bool,
    /// Records that are invalid, or that were not tokenized.
    pub(super) skipped: RecordCount,
    /// Records of which only a part was tokenized.
    pub(super) estimated: RecordCount,
    /// Set if words were counted, which do not show whether a setting's change costs anything.
    pub(super) changed_setting: Option<ChangedSetting>,
    records: usize,
    #[serde(skip)]
    bytes: usize,
    #[serde(skip)]
    skipped_bytes: usize,
}

/// A setting such as `reasoning_effort` that differs between two turns.
#[derive(Debug, Serialize)]
pub(super) struct ChangedSetting {
    pub(super) field: &'static str,
    pub(super) lines: [u64; 2],
}

/// Counts the records with a problem, and keeps the first.
#[derive(Debug, Default, Serialize)]
pub(super) struct RecordCount {
    pub(super) lines: usize,
    first_line: Option<u64>,
    first_reason: Option<String>,
}

impl RecordCount {
    fn add(&mut self, number: u64, reason: String) {
        self.lines += 1;
        self.first_line.get_or_insert(number);
        self.first_reason.get_or_insert(reason);
    }

    fn first(&self, numbering: Numbering) -> Option<String> {
        let reason = printable::name(self.first_reason.as_ref()?);
        Some(format!("{}: {reason}", numbering.name(self.first_line?)))
    }
}

impl Coverage {
    pub(super) fn new(numbering: Numbering) -> Self {
        Self {
            numbering,
            is_newest_first: false,
            skipped: RecordCount::default(),
            estimated: RecordCount::default(),
            changed_setting: None,
            records: 0,
            bytes: 0,
            skipped_bytes: 0,
        }
    }

    pub(super) fn add_record(&mut self, bytes: usize) {
        self.records += 1;
        self.bytes += bytes;
    }

    pub(super) fn skip(&mut self, number: u64, bytes: usize, reason: String) {
        self.skipped.add(number, reason);
        self.skipped_bytes += bytes;
    }

    pub(super) fn add_estimate(&mut self, number: u64, reason: String) {
        self.estimated.add(number, reason);
    }

    /// Returns the first skipped record with its reason.
    pub(super) fn first_skipped(&self) -> Option<String> {
        self.skipped.first(self.numbering)
    }

    /// Returns true if nine tenths of the records and of their bytes were analysed. The bytes count
    /// because an engine refuses the longest requests first.
    pub(super) fn is_sufficient(&self) -> bool {
        ratio(self.skipped.lines, self.records) <= MAX_MISSING_SHARE
            && ratio(self.skipped_bytes, self.bytes) <= MAX_MISSING_SHARE
    }

    fn supports_all_clear(&self) -> bool {
        let missing = self.skipped.lines + self.estimated.lines;
        self.is_sufficient()
            && ratio(missing, self.records) <= MAX_MISSING_SHARE
            && self.changed_setting.is_none()
    }

    fn notes(&self) -> Vec<String> {
        let records = counted(self.records, &self.numbering.to_string());
        let mut notes = Vec::new();
        if let Some(first) = self.first_skipped() {
            let size = percent(self.skipped_bytes, self.bytes);
            notes.push(format!(
                "Skipped {} of {records}, with {size} of the bytes. The first is {first}",
                self.skipped.lines
            ));
        }
        if let Some(first) = self.estimated.first(self.numbering) {
            notes.push(format!(
                "Tokenized only a part of {} of {records}. The first is {first}",
                self.estimated.lines
            ));
        }
        if let Some(ChangedSetting { field, lines }) = &self.changed_setting {
            notes.push(format!(
                "`{field}` differs between {}. If the chat template prints it, that breaks the \
                 prefix, and words do not show the loss.",
                self.numbering.pair(*lines)
            ));
        }
        if self.is_newest_first {
            notes.push("The log has its newest request first, so it was read from its end.".into());
        }
        notes
    }
}

impl Report {
    pub(super) fn new(
        account: TokenAccount,
        unit: Unit,
        block_sizes: BTreeMap<String, BlockSize>,
        coverage: Coverage,
    ) -> Self {
        let all_clear = account.causes.is_empty()
            && !account.is_large(account.unexplained_tokens)
            && account.requests > 1
            && coverage.supports_all_clear();
        Self {
            unit,
            all_clear,
            account,
            block_sizes,
            coverage,
        }
    }

    pub(super) fn text(&self, width: usize) -> String {
        let paragraph = |text: &String| wrapped(text, width).join("\n");
        let mut paragraphs: Vec<_> = self.caveats().iter().map(paragraph).collect();
        paragraphs.push(self.summary(width));
        paragraphs.extend(self.findings().iter().map(paragraph));
        for (rank, cause) in (1..).zip(&self.account.causes) {
            paragraphs.push(self.cause_text(rank, cause, width));
        }
        paragraphs.join("\n\n")
    }

    /// Returns what the figures do not cover.
    fn caveats(&self) -> Vec<String> {
        let mut caveats = Vec::new();
        if self.unit == Unit::Words {
            caveats.push(format!(
                "Counting words in place of tokens, because no node answers at {DEFAULT_SERVER}. \
                 Only an engine shows what a chat template loses."
            ));
        }
        caveats.extend(self.coverage.notes());
        if self.account.requests == 1 {
            caveats.push("One request cannot show a change. Log whole conversations.".into());
        }
        caveats
    }

    /// Returns the reusable share, and a table of the computed tokens.
    fn summary(&self, width: usize) -> String {
        let account = &self.account;
        let lead = format!(
            "An unlimited cache could reuse {} of the {} {} in {}. It would still compute {}:",
            percent(account.reusable_tokens, account.tokens),
            account.tokens,
            self.unit,
            counted(account.requests, "request"),
            account.computed_tokens,
        );
        let rounding = format!("rounding to blocks of {}", self.block_sizes_text());
        let rows = [
            (account.new_tokens, "new text"),
            (account.rounding_tokens, rounding.as_str()),
            (account.lost_tokens, "lost to the causes below"),
            (account.unexplained_tokens, "repeats without a known cause"),
        ];
        let digits = account.computed_tokens.to_string().len();
        let mut lines = wrapped(&lead, width);
        for (row, (tokens, label)) in rows.into_iter().enumerate() {
            // The first two rows always appear, because the second names the block size.
            if row < 2 || tokens > 0 {
                let share = account.share(tokens);
                lines.push(format!("{INDENT}{tokens:>digits$}  {share:>5}  {label}"));
            }
        }
        lines.join("\n")
    }

    fn block_sizes_text(&self) -> String {
        let sizes = self.block_sizes.values();
        let sizes: BTreeSet<_> = sizes.map(|size| (size.tokens, size.is_assumed)).collect();
        let describe = |(tokens, is_assumed): (usize, bool)| {
            if is_assumed {
                format!("{tokens} (assumed; see --block-size)")
            } else {
                tokens.to_string()
            }
        };
        let sizes: Vec<_> = sizes.into_iter().map(describe).collect();
        sizes.join(" and ")
    }

    /// Returns the paragraphs about everything except the causes.
    fn findings(&self) -> Vec<String> {
        let account = &self.account;
        let mut findings = Vec::new();
        let has_large_blocks = self
            .block_sizes
            .values()
            .any(|size| size.tokens > USUAL_BLOCK_SIZE);
        if has_large_blocks && account.is_large(account.rounding_tokens) {
            findings.push(
                "Much of the shared text is shorter than a block, or is what remains after its \
                 last whole block. An engine reuses only whole blocks, so it would gain from \
                 smaller ones."
                    .into(),
            );
        }
        if account.is_large(account.unexplained_tokens)
            && let Some(example) = &account.largest_unexplained
        {
            findings.push(self.unexplained_text(example));
        }
        if self.all_clear {
            findings.push(
                "So no change by a client costs much. If the real hit rate is lower, \
                 `kvindex hits` shows evictions and routing."
                    .into(),
            );
        }
        findings
    }

    fn unexplained_text(&self, example: &RepeatExample) -> String {
        let difference = example.first_difference.as_ref();
        let difference = difference
            .map(|field| format!(", which first differ in {}", quote::path(field)))
            .unwrap_or_default();
        format!(
            "This report cannot tell why {} of the computed {unit} repeat earlier text at another \
             place. Overlapping documents are one explanation, and a client's edit is another. \
             The largest repeat has {} {unit}; compare {}{difference}.",
            self.account.share(self.account.unexplained_tokens),
            example.tokens,
            self.coverage.numbering.pair(example.lines),
            unit = self.unit,
        )
    }

    fn cause_text(&self, rank: usize, cause: &RankedCause, width: usize) -> String {
        let RankedCause { title, tokens, .. } = cause;
        let requests = counted(cause.requests, "request");
        let share = self.account.share(*tokens);
        let unit = self.unit;
        let changes = std::iter::once(&cause.change).chain(&cause.second_change);
        let changes: Vec<_> = changes
            .map(|change| format!("{}: {}", quote::path(&change.field), change.edit))
            .collect();
        let pair = self.coverage.numbering.pair(cause.lines);
        let mut lines = vec![
            format!("{rank}. {title} in {requests}: {tokens} {unit} ({share})"),
            format!("{}; compare {pair}", changes.join("; ")),
        ];
        lines.extend(wrapped(cause.remedy, width.saturating_sub(INDENT.len())));
        lines.extend(cause.excerpt.iter().flat_map(FieldChange::lines));
        lines.join(&format!("\n{INDENT}"))
    }
}

impl TokenAccount {
    fn is_large(&self, tokens: usize) -> bool {
        ratio(tokens, self.computed_tokens) >= LARGE_SHARE
    }

    /// Formats a share of the computed tokens.
    fn share(&self, tokens: usize) -> String {
        percent(tokens, self.computed_tokens)
    }
}

fn ratio(part: usize, whole: usize) -> f64 {
    part as f64 / whole.max(1) as f64
}

fn percent(part: usize, whole: usize) -> String {
    kvindex_traffic::whole_percent(ratio(part, whole))
}
