//! The result of `explain --prompts`, as JSON and as text.

use serde::Serialize;

use crate::explain::changes::FieldChange;
use crate::explain::quote;
use crate::printable;
use crate::wrap::wrapped;

/// Minimum share of all tokens from which the text mentions overlap.
const MIN_OVERLAP_SHARE: f64 = 0.05;
const INDENT: &str = "   ";

#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    pub(super) requests: usize,
    pub(super) tokens: usize,
    /// Tokens that one unlimited cache could reuse as the requests are.
    pub(super) reusable_tokens: usize,
    /// Estimate of the further tokens that it could reuse without the clients' changes.
    pub(super) lost_tokens: usize,
    /// Tokens that repeat at another place without an edit, such as retrieved documents.
    pub(super) overlap_tokens: usize,
    /// The causes, largest first.
    pub(super) causes: Vec<RankedCause>,
    /// Lines that are invalid, or that the node or the engine has refused.
    pub(super) skipped: LineCount,
    /// Lines of which only a part could be tokenized.
    pub(super) estimated: LineCount,
}

#[derive(Debug, Serialize)]
pub(super) struct RankedCause {
    pub(super) title: &'static str,
    /// A path without positions, such as `messages[].content`, or a range of tokens.
    pub(super) field: String,
    pub(super) edit: &'static str,
    pub(super) requests: usize,
    pub(super) tokens: usize,
    /// The line numbers of an example: the partner, and the request that has lost its text.
    pub(super) lines: [u64; 2],
    pub(super) remedy: &'static str,
    /// The difference between these lines, for the largest cause.
    pub(super) excerpt: Option<FieldChange>,
}

/// Counts the lines with a problem, and keeps the first.
#[derive(Debug, Default, Serialize)]
pub(super) struct LineCount {
    lines: usize,
    first_line: Option<u64>,
    first_reason: Option<String>,
}

impl LineCount {
    pub(super) fn add(&mut self, line: u64, reason: String) {
        self.lines += 1;
        self.first_line.get_or_insert(line);
        self.first_reason.get_or_insert(reason);
    }

    fn text(&self, action: &str) -> Option<String> {
        let line = self.first_line?;
        let reason = printable::name(self.first_reason.as_ref()?);
        Some(format!(
            "{action} {}. The first is line {line}: {reason}",
            counted(self.lines, "line")
        ))
    }
}

impl Report {
    pub(super) fn text(&self, width: usize) -> String {
        let paragraph = |text: String| wrapped(&text, width).join("\n");
        let reusable = format!(
            "An unlimited cache could reuse {} of the {} tokens in {}",
            self.share(self.reusable_tokens),
            self.tokens,
            counted(self.requests, "request"),
        );
        let mut paragraphs = vec![paragraph(if self.causes.is_empty() {
            format!(
                "{reusable}, and no change by a client costs much. If the real hit rate is lower, `kvindex hits` \
                 shows evictions and routing."
            )
        } else {
            format!(
                "{reusable}. Their changes cost about {} more.",
                self.share(self.lost_tokens)
            )
        })];
        for (rank, cause) in (1..).zip(&self.causes) {
            paragraphs.push(self.cause_text(rank, cause, width));
        }
        if self.overlap_tokens as f64 > MIN_OVERLAP_SHARE * self.tokens as f64 {
            paragraphs.push(paragraph(format!(
                "Another {} repeat earlier text at a different place, as overlapping sets of retrieved documents \
                 do. That is no edit. A prefix cache can reuse such text only if it comes first.",
                self.share(self.overlap_tokens)
            )));
        }
        paragraphs.extend(self.skipped.text("Skipped").map(paragraph));
        paragraphs.extend(
            self.estimated
                .text("Tokenized only a part of")
                .map(paragraph),
        );
        paragraphs.join("\n\n")
    }

    fn cause_text(&self, rank: usize, cause: &RankedCause, width: usize) -> String {
        let RankedCause {
            title,
            edit,
            tokens,
            lines: [partner, line],
            ..
        } = cause;
        let requests = counted(cause.requests, "request");
        let share = self.share(*tokens);
        let field = quote::path(&cause.field);
        let mut lines = vec![
            format!("{rank}. {title} in {requests}: {tokens} tokens ({share})"),
            format!("{field}: {edit}; compare lines {partner} and {line}"),
        ];
        lines.extend(wrapped(cause.remedy, width.saturating_sub(INDENT.len())));
        lines.extend(cause.excerpt.iter().flat_map(FieldChange::lines));
        lines.join(&format!("\n{INDENT}"))
    }

    fn share(&self, tokens: usize) -> String {
        kvindex_traffic::whole_percent(tokens as f64 / self.tokens.max(1) as f64)
    }
}

fn counted(count: usize, noun: &str) -> String {
    let ending = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{ending}")
}
