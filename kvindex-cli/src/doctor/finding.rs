//! Results of the checks, and their output as a table.

use serde::Serialize;

use crate::tables;

/// Result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CheckStatus {
    /// The node would not start, or not work correctly.
    Failed,
    /// May be intended, or may cause problems later.
    Warning,
    /// Not checked.
    Skipped,
    /// No problem found.
    Ok,
}

impl CheckStatus {
    fn label(self) -> &'static str {
        match self {
            Self::Failed => "FAILED",
            Self::Warning => "warning",
            Self::Skipped => "skipped",
            Self::Ok => "ok",
        }
    }
}

/// Result of a check, with details.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    verdict: CheckStatus,
    /// Name of the check.
    check: &'static str,
    /// What the check found.
    what: String,
    /// What to do about it; empty if there is nothing to do.
    next: String,
}

impl Finding {
    pub(crate) fn failed(check: &'static str, what: impl Into<String>, next: impl Into<String>) -> Self {
        Self { verdict: CheckStatus::Failed, check, what: what.into(), next: next.into() }
    }

    pub(crate) fn warning(check: &'static str, what: impl Into<String>, next: impl Into<String>) -> Self {
        Self { verdict: CheckStatus::Warning, check, what: what.into(), next: next.into() }
    }

    pub(crate) fn skipped(check: &'static str, what: impl Into<String>) -> Self {
        Self { verdict: CheckStatus::Skipped, check, what: what.into(), next: String::new() }
    }

    pub(crate) fn ok(check: &'static str, what: impl Into<String>) -> Self {
        Self { verdict: CheckStatus::Ok, check, what: what.into(), next: String::new() }
    }
}

/// All results, in the order of the checks.
#[derive(Debug, Default)]
pub(crate) struct Findings(Vec<Finding>);

impl Findings {
    pub(crate) fn push(&mut self, finding: Finding) {
        self.0.push(finding);
    }

    pub(crate) fn all(&self) -> &[Finding] {
        &self.0
    }

    /// Returns true if any check failed.
    pub(crate) fn failed(&self) -> bool {
        self.0.iter().any(|finding| finding.verdict == CheckStatus::Failed)
    }

    /// Formats the results, failures first. Passed checks are included only with `all`.
    pub(crate) fn table(&self, all: bool) -> String {
        let mut shown: Vec<&Finding> =
            self.0.iter().filter(|finding| all || finding.verdict != CheckStatus::Ok).collect();
        shown.sort_by_key(|finding| finding.verdict);
        let mut rows = tables::table(&["", "check", "found", "next step"]);
        for finding in &shown {
            rows.add_row(
                [finding.verdict.label(), finding.check, &finding.what, &finding.next].map(tables::cell),
            );
        }
        let count = |verdict| self.0.iter().filter(|finding| finding.verdict == verdict).count();
        let (failed, warnings) = (count(CheckStatus::Failed), count(CheckStatus::Warning));
        let (skipped, ok) = (count(CheckStatus::Skipped), count(CheckStatus::Ok));
        let summary = format!("{failed} failed, {warnings} with warnings, {skipped} skipped, {ok} ok");
        if shown.is_empty() { summary } else { format!("{}\n{summary}", tables::lines(&rows)) }
    }
}
