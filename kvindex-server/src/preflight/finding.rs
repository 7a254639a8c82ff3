//! Results of the checks.

use serde::Serialize;

/// Result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckStatus {
    /// The node would not start, or not work correctly.
    Failed,
    /// May be intended, or may cause problems later.
    Warning,
    /// Not checked.
    Skipped,
    /// No problem found.
    Ok,
}

/// Result of a check, with details.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Whether the check passed.
    pub verdict: CheckStatus,
    /// Name of the check.
    pub check: &'static str,
    /// What the check found.
    pub what: String,
    /// What to do about it; empty if there is nothing to do.
    pub next: String,
}

impl Finding {
    /// Creates the result of a failed check.
    pub fn failed(check: &'static str, what: impl Into<String>, next: impl Into<String>) -> Self {
        Self {
            verdict: CheckStatus::Failed,
            check,
            what: what.into(),
            next: next.into(),
        }
    }

    /// Creates the result of a check that passed with a warning.
    pub fn warning(check: &'static str, what: impl Into<String>, next: impl Into<String>) -> Self {
        Self {
            verdict: CheckStatus::Warning,
            check,
            what: what.into(),
            next: next.into(),
        }
    }

    /// Creates the result of a check that did not run.
    pub fn skipped(check: &'static str, what: impl Into<String>) -> Self {
        Self {
            verdict: CheckStatus::Skipped,
            check,
            what: what.into(),
            next: String::new(),
        }
    }

    /// Creates the result of a passed check.
    pub fn ok(check: &'static str, what: impl Into<String>) -> Self {
        Self {
            verdict: CheckStatus::Ok,
            check,
            what: what.into(),
            next: String::new(),
        }
    }
}
