//! Formats the findings of `kvindex doctor`: first whether requests can be served, then the
//! problems by severity.

use kvindex_server::preflight::{CheckStatus, Finding};
use std::collections::HashMap;

use super::snapshots::SNAPSHOTS_CHECK;
use super::{ADMISSION_CHECK, NODE_CHECK, PULLS_CHECK, SELF_CHECK, SERVING_CHECK};
use crate::printable;
use crate::wrap::wrapped;

/// Maximum line width. Longer lines are hard to read, even on a wide terminal.
const MAX_WIDTH: usize = 100;
/// Width of the label column: the longest label plus two spaces.
const MARGIN: usize = 9;
/// Maximum number of findings shown per check and remedy. A fleet may produce the same finding for
/// every engine rank.
const MAX_ALIKE: usize = 3;

/// Which findings are shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    /// Show failures, warnings and whether engines can serve. Also show the state of prefix pulls
    /// between engines and of admission control, if these are enabled, and a skipped self-check.
    Problems,
    All,
}

/// Formats the report, wrapped to `width` columns. Only shell commands may exceed that width.
pub(super) fn text(findings: &[Finding], detail: Detail, width: usize) -> String {
    let width = width.min(MAX_WIDTH);
    let mut shown: Vec<&Finding> = findings
        .iter()
        .filter(|finding| detail == Detail::All || is_always_shown(finding))
        .collect();
    shown.sort_by_key(|finding| (!is_headline(finding), finding.verdict));
    let mut paragraphs = Vec::new();
    let mut alike = HashMap::new();
    let mut left_out = 0;
    for finding in shown {
        let count = alike.entry((finding.check, &finding.next)).or_insert(0);
        *count += 1;
        if detail == Detail::Problems && is_problem(finding) && *count > MAX_ALIKE {
            left_out += 1;
        } else {
            paragraphs.push(paragraph(finding, width));
        }
    }
    let mut summary = counts(findings);
    if left_out > 0 {
        summary += &format!("; {left_out} similar problems are not shown");
    }
    if detail == Detail::Problems {
        summary += "; --all lists every check";
    }
    paragraphs.push(wrapped(&summary, width).join("\n"));
    paragraphs.join("\n\n")
}

fn is_always_shown(finding: &Finding) -> bool {
    let is_about_option = [PULLS_CHECK, ADMISSION_CHECK, SNAPSHOTS_CHECK].contains(&finding.check);
    let is_option_on = is_about_option && finding.verdict == CheckStatus::Ok;
    let is_unchecked = finding.check == SELF_CHECK && finding.verdict == CheckStatus::Skipped;
    is_headline(finding) || is_problem(finding) || is_option_on || is_unchecked
}

/// Returns true if the finding reports whether requests can be served.
fn is_headline(finding: &Finding) -> bool {
    finding.check == SERVING_CHECK || finding.check == NODE_CHECK && is_problem(finding)
}

fn is_problem(finding: &Finding) -> bool {
    matches!(finding.verdict, CheckStatus::Failed | CheckStatus::Warning)
}

fn paragraph(finding: &Finding, width: usize) -> String {
    let mut text = format!("{}: {}", finding.check, finding.what);
    if !finding.next.is_empty() {
        text += &format!("\nnext: {}", finding.next);
    }
    let mut lines = Vec::new();
    for line in text.lines() {
        let line = printable::name(line);
        // An indented line is part of a command, which the user copies.
        if line.starts_with("  ") {
            lines.extend(command_lines(&line, width.saturating_sub(MARGIN)));
        } else {
            lines.extend(wrapped(&line, width.saturating_sub(MARGIN)));
        }
    }
    let line_break = format!("\n{:MARGIN$}", "");
    format!(
        "{:MARGIN$}{}",
        label(finding.verdict),
        lines.join(&line_break)
    )
}

/// Wraps one line of a shell command. An overlong JSON argument is split into one field per line,
/// which is still valid shell syntax.
fn command_lines(line: &str, width: usize) -> Vec<String> {
    if line.len() <= width || !line.contains("'{") {
        return vec![line.to_owned()];
    }
    let broken = line.replace(", \"", ",\n      \"");
    broken.lines().map(str::to_owned).collect()
}

fn counts(findings: &[Finding]) -> String {
    let count = |verdict| {
        findings
            .iter()
            .filter(|finding| finding.verdict == verdict)
            .count()
    };
    let failed = count(CheckStatus::Failed);
    let warnings = count(CheckStatus::Warning);
    let skipped = count(CheckStatus::Skipped);
    let ok = count(CheckStatus::Ok);
    format!("{failed} failed, {warnings} with warnings, {skipped} skipped, {ok} ok")
}

fn label(status: CheckStatus) -> &'static str {
    match status {
        CheckStatus::Failed => "FAILED",
        CheckStatus::Warning => "warning",
        CheckStatus::Skipped => "skipped",
        CheckStatus::Ok => "ok",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serving_comes_first_and_then_the_failures() {
        let findings = [
            Finding::warning("memory", "little", "run:\n  a   b"),
            Finding::skipped("kubernetes", "discovery is off"),
            Finding::failed("disk", "full\u{1b}", "free it"),
            Finding::ok(SERVING_CHECK, "2 of 2 engines can serve"),
        ];
        let expected = "\
ok       serving: 2 of 2 engines can serve

FAILED   disk: full\\u{1b}
         next: free it

warning  memory: little
         next: run:
           a   b

1 failed, 1 with warnings, 1 skipped, 1 ok; --all lists every check";
        assert_eq!(text(&findings, Detail::Problems, 80), expected);
    }

    #[test]
    fn long_json_argument_is_broken_between_its_fields() {
        let lines = command_lines(r#"  --flag '{"a": 1, "b": 2}'"#, 20);
        assert_eq!(lines, [r#"  --flag '{"a": 1,"#, r#"      "b": 2}'"#]);
    }

    #[test]
    fn report_of_a_large_fleet_is_short_and_narrow() {
        let finding = Finding::warning("streams", "w".repeat(300), "word ".repeat(60));
        let findings = vec![finding; 1000];
        for (width, limit) in [(40, 40), (160, MAX_WIDTH)] {
            let report = text(&findings, Detail::Problems, width);
            assert!(report.lines().all(|line| line.len() <= limit), "{report}");
            assert_eq!(report.matches("streams:").count(), MAX_ALIKE);
            assert!(report.contains("997"), "{report}");
        }
        let all = text(&findings, Detail::All, 80);
        assert_eq!(all.matches("streams:").count(), 1000);
    }
}
