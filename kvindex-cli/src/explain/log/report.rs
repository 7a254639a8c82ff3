//! The result of `explain --prompts`, as JSON and as text.

use kvindex_engines::HYBRID_LIMIT;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::coverage::{Coverage, PlacePair};
use super::doubts::LogDoubt;
use crate::connect::DEFAULT_SERVER;
use crate::explain::changes::FieldChange;
use crate::explain::{USUAL_BLOCK_SIZE, quote};
use crate::units::counted;
use crate::wrap::wrapped;

/// Share of the computed tokens from which rounding, unexplained repeats or an application's fixed
/// text are large.
pub(super) const LARGE_SHARE: f64 = 0.1;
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
    pub(super) block_sizes: BTreeMap<String, CacheLayout>,
    #[serde(flatten)]
    pub(super) coverage: Coverage,
    pub(super) doubts: Vec<LogDoubt>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(super) enum Unit {
    Tokens,
    Words,
}

/// How the engines of a model cache a prompt.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct CacheLayout {
    /// The block size.
    pub(super) tokens: usize,
    /// Whether neither an engine nor a flag gave the size.
    pub(super) is_assumed: bool,
    /// Whether an engine may reuse less than a known prefix; see [`HYBRID_LIMIT`].
    pub(super) is_hybrid: bool,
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
    /// Text that no earlier request had, short repeats, and those that a turn has only appended.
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
    /// For fixed text: the tokens, in whole blocks, that moving it to the front would save.
    pub(super) saving: Option<usize>,
    /// An example: the partner, and the request that has lost its text.
    #[serde(flatten)]
    pub(super) places: PlacePair,
    /// The positions of these two among the log's requests.
    #[serde(skip)]
    pub(super) example: [usize; 2],
    pub(super) remedy: &'static str,
    /// The difference between these two, for the largest causes.
    pub(super) excerpt: Option<FieldChange>,
    /// For the largest causes: the fixed text, or where the chat template's text differs.
    pub(super) quote: Option<PromptQuote>,
}

/// The beginning of a stretch of a prompt.
#[derive(Debug, Serialize)]
pub(super) struct PromptQuote {
    pub(super) kind: QuoteKind,
    /// The request's position in the log.
    #[serde(skip)]
    pub(super) request: usize,
    pub(super) tokens: Range<usize>,
    /// `None` for token ids without an engine that decodes them, and for a small repeat.
    pub(super) text: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(super) enum QuoteKind {
    /// Text that the request should have had before its changing text.
    Fixed,
    /// The first text that the previous turn's prompt did not have there.
    Differs,
    Repeat,
}

impl PromptQuote {
    fn line(&self) -> Option<String> {
        let text = quote::beginning(self.text.as_ref()?.trim_start(), quote::CONTEXT_CHARS);
        Some(quote::labelled(&format!("> {}", self.kind), &text))
    }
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
    #[serde(flatten)]
    pub(super) places: PlacePair,
    pub(super) quote: PromptQuote,
    /// The path of the first field in which they differ.
    pub(super) first_difference: Option<String>,
}

impl Report {
    pub(super) fn new(
        account: TokenAccount,
        unit: Unit,
        block_sizes: BTreeMap<String, CacheLayout>,
        coverage: Coverage,
        doubts: Vec<LogDoubt>,
    ) -> Self {
        let mut report = Self {
            unit,
            all_clear: false,
            account,
            block_sizes,
            coverage,
            doubts,
        };
        let account = &report.account;
        report.all_clear = account.causes.is_empty()
            && !account.is_large(account.unexplained_tokens)
            && account.requests > 1
            && report.coverage.supports_all_clear()
            && report.doubts.is_empty()
            && !report.has_hybrid_model();
        report
    }

    fn has_hybrid_model(&self) -> bool {
        self.block_sizes.values().any(|layout| layout.is_hybrid)
    }

    pub(super) fn text(&self, width: usize) -> String {
        let paragraph = |text: &String| wrapped(text, width).join("\n");
        let mut paragraphs: Vec<_> = self.caveats().iter().map(paragraph).collect();
        paragraphs.push(self.summary(width));
        paragraphs.extend(self.findings().iter().map(paragraph));
        paragraphs.extend(self.unexplained_text(width));
        for (rank, cause) in (1..).zip(&self.account.causes) {
            paragraphs.push(self.cause_text(rank, cause, width));
        }
        if !self.account.causes.is_empty() {
            paragraphs
                .push("One change can hide another, so run this again after a repair.".into());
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
            caveats.push(
                "One request cannot show a change. Log every request of a conversation.".into(),
            );
        } else {
            caveats.extend(self.doubts.iter().map(|doubt| doubt.message.clone()));
        }
        caveats
    }

    /// Returns the reusable share, and a table of the computed tokens.
    fn summary(&self, width: usize) -> String {
        let account = &self.account;
        let (at_most, at_least) = if self.has_hybrid_model() {
            ("at most ", "at least ")
        } else {
            ("", "")
        };
        let lead = format!(
            "An unlimited cache could reuse {at_most}{} of the {} {} in {}. It would still compute {at_least}{}:",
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

    /// Returns the paragraphs about everything except the repeats.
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
        if self.has_hybrid_model() {
            findings.push(format!(
                "{HYBRID_LIMIT} `kvindex hits` shows what the engines do reuse."
            ));
        }
        if self.all_clear {
            findings.push(
                "So no change by a client costs much. If the real hit rate is lower, the cause is \
                 eviction or routing, which `kvindex hits` shows, or the engine itself."
                    .into(),
            );
        }
        findings
    }

    /// Returns a paragraph about the unexplained repeats, if they are large.
    fn unexplained_text(&self, width: usize) -> Option<String> {
        if !self.account.is_large(self.account.unexplained_tokens) {
            return None;
        }
        let example = self.account.largest_unexplained.as_ref()?;
        let difference = example.first_difference.as_ref();
        let difference = difference
            .map(|field| format!(", which first differ in {}", quote::path(field)))
            .unwrap_or_default();
        let text = format!(
            "This report cannot tell why {} of the computed {unit} repeat earlier text at another \
             place. Overlapping documents are one explanation, and a client's edit is another. \
             If the log mixes several agents, run the report for each. The largest repeat has {} {unit}; compare {}{difference}.",
            self.account.share(self.account.unexplained_tokens),
            example.tokens,
            example.places,
            unit = self.unit,
        );
        let mut lines = wrapped(&text, width);
        lines.extend(example.quote.line());
        Some(lines.join("\n"))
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
        let mut lines = vec![
            format!("{rank}. {title} in {requests}: {tokens} {unit} ({share})"),
            format!("{}; compare {}", changes.join("; "), cause.places),
        ];
        let width = width.saturating_sub(INDENT.len());
        lines.extend(wrapped(cause.remedy, width));
        lines.extend(cause.excerpt.iter().flat_map(FieldChange::lines));
        lines.extend(cause.quote.as_ref().and_then(PromptQuote::line));
        if let Some(saving) = cause.saving {
            let text = format!(
                "Moving the fixed text before the changing one would save about {saving} {unit}."
            );
            lines.extend(wrapped(&text, width));
        }
        lines.join(&format!("\n{INDENT}"))
    }
}

impl TokenAccount {
    /// Returns the quotes that the report shows. The caller fills in their texts.
    pub(super) fn quotes(&mut self) -> Vec<&mut PromptQuote> {
        let is_shown = self.is_large(self.unexplained_tokens);
        let mut quotes = Vec::new();
        quotes.extend(
            self.causes
                .iter_mut()
                .filter_map(|cause| cause.quote.as_mut()),
        );
        if is_shown && let Some(example) = &mut self.largest_unexplained {
            quotes.push(&mut example.quote);
        }
        quotes
    }

    fn is_large(&self, tokens: usize) -> bool {
        ratio(tokens, self.computed_tokens) >= LARGE_SHARE
    }

    /// Formats a share of the computed tokens.
    fn share(&self, tokens: usize) -> String {
        percent(tokens, self.computed_tokens)
    }
}

pub(super) fn ratio(part: usize, whole: usize) -> f64 {
    part as f64 / whole.max(1) as f64
}

pub(super) fn percent(part: usize, whole: usize) -> String {
    kvindex_traffic::whole_percent(ratio(part, whole))
}
