//! Decides whether the differences between the node's answers and the engines' own are acceptable.
//! The engines' events leave some answers ambiguous. Each difference must be flagged as uncertain,
//! and the node must not have more differences than the *reference model*, a simple index that was
//! run on the same recordings.

use strum::VariantArray;

use kvindex_emulator::recording::{Baseline, BaselineCounts};

use super::ask::QueryMode;
use super::tally::{Count, Tally};

/// Result of the comparison.
#[derive(Debug, Default)]
pub struct Verdict {
    /// A summary line for each query mode.
    pub lines: Vec<String>,
    /// Answers compared.
    pub answers: u64,
    /// Answers that differ and are flagged as uncertain.
    pub undecidable: u64,
    /// Number of answers that differ from the engine's own, and carry no uncertainty flag (doubt)
    /// that explains the difference.
    pub wrong: u64,
    /// Number of differences in excess of the reference model's, flagged or not.
    pub excess: u64,
}

/// Returns the number of differences in the reference model, for one query mode.
fn allowed(mode: QueryMode, baseline: Option<Baseline>) -> Option<u64> {
    let line = |line: Option<BaselineCounts>| line.map(|line| line.mismatches);
    match mode {
        QueryMode::Tokens => line(baseline?.by_tokens),
        QueryMode::Hashes => line(baseline?.by_hash),
        // By default, a clear reaches the host.
        QueryMode::Host => baseline?.clearing_all.map(|line| line.host_mismatches),
    }
}

impl Verdict {
    /// Judges the counts. Without a baseline, only differences that are not flagged count as
    /// failures.
    pub fn from_tally(tally: &Tally, baseline: Option<Baseline>) -> Self {
        let mut verdict = Self::default();
        for &mode in QueryMode::VARIANTS {
            verdict.judge(mode, &tally.get(mode), allowed(mode, baseline));
        }
        verdict
    }

    fn judge(&mut self, mode: QueryMode, count: &Count, allowed: Option<u64>) {
        let name = mode.name();
        let answers = count.answers;
        let differ = count.mismatches();
        match (mode, answers) {
            (QueryMode::Host, 0) => return,
            (_, 0) => {
                return self.lines.push(format!(
                    "{name}: skipped, the recording has no such queries"
                ));
            }
            _ => {}
        }
        self.answers += answers;
        self.wrong += count.wrong;
        self.undecidable += differ - count.wrong;
        self.excess += allowed.map_or(0, |allowed| differ.saturating_sub(allowed));
        let Count {
            too_high,
            too_low,
            wrong,
            flagged,
            ..
        } = count;
        let flagged = match flagged {
            0 => String::new(),
            flagged => format!("; {flagged} answers are flagged as uncertain"),
        };
        if differ == 0 {
            return self.lines.push(format!(
                "{name}: all {answers} answers equal the engines' own{flagged}"
            ));
        }
        let reference = match allowed {
            Some(allowed) => format!("the reference model has {allowed}"),
            None => "the reference model has no such queries".into(),
        };
        let flag_note = match (*wrong, differ - wrong) {
            (0, _) => "all flagged as uncertain".to_owned(),
            (_, 0) => "none flagged as uncertain".to_owned(),
            (wrong, _) => format!("{wrong} of them not flagged"),
        };
        self.lines.push(format!(
            "{name}: {differ} of {answers} answers differ, {flag_note}: {too_high} too high, {too_low} too low; \
             {reference}{flagged}"
        ));
    }

    /// Returns true if all differences are flagged as uncertain, and there are not more than in the
    /// reference model.
    pub fn is_good(&self) -> bool {
        self.wrong == 0 && self.excess == 0
    }

    /// Returns the number of answers that equal the engine's own.
    pub fn equal(&self) -> u64 {
        self.answers - self.undecidable - self.wrong
    }

    /// Returns the last line of the output.
    pub fn summary(&self) -> String {
        let mut text = format!("{} of {} equal", self.equal(), self.answers);
        for (count, what) in [
            (self.wrong, "wrong"),
            (self.undecidable, "flagged as uncertain"),
            (self.excess, "more than in the reference model"),
        ] {
            if count > 0 {
                text.push_str(&format!(", {count} {what}"));
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::super::ask::NodeAnswer;
    use super::super::tally::Comparison;
    use super::*;
    use crate::check::ReportedDoubt;

    /// An unknown doubt, which explains a difference in either direction.
    const UNKNOWN_DOUBT: ReportedDoubt = ReportedDoubt(99);

    fn tally(mode: QueryMode, answers: &[(u64, u64, bool)]) -> Tally {
        let mut tally = Tally::default();
        for &(engine, tokens, flagged) in answers {
            let node = NodeAnswer {
                tokens,
                doubts: if flagged {
                    vec![UNKNOWN_DOUBT]
                } else {
                    Vec::new()
                },
            };
            let checkpoint = "0".into();
            let worker = "w".into();
            tally.count(Comparison {
                mode,
                checkpoint,
                query: 0,
                worker,
                engine,
                node,
            });
        }
        tally
    }

    fn bar(mismatches: u64, host_mismatches: u64) -> Option<Baseline> {
        let line = Some(BaselineCounts {
            answers: 3,
            mismatches,
            host_mismatches,
            ..BaselineCounts::default()
        });
        Some(Baseline {
            by_hash: line,
            by_tokens: line,
            clearing_all: line,
        })
    }

    #[test]
    fn equal_answers_pass_with_or_without_a_bar() {
        let tally = tally(QueryMode::Tokens, &[(16, 16, false), (0, 0, true)]);
        for baseline in [None, bar(0, 0), bar(2, 0)] {
            let verdict = Verdict::from_tally(&tally, baseline);
            assert!(verdict.is_good());
            assert_eq!(verdict.summary(), "2 of 2 equal");
            assert!(
                verdict.lines[0].ends_with("engines' own; 1 answers are flagged as uncertain"),
                "{verdict:?}"
            );
        }
    }

    #[test]
    fn flagged_differences_are_allowed_up_to_the_bar() {
        let tally = tally(
            QueryMode::Tokens,
            &[(16, 32, true), (32, 16, true), (0, 0, false)],
        );
        for baseline in [None, bar(2, 0)] {
            let within = Verdict::from_tally(&tally, baseline);
            assert!(within.is_good());
            assert_eq!(within.summary(), "1 of 3 equal, 2 flagged as uncertain");
            assert!(
                within.lines[0].contains("all flagged as uncertain: 1 too high, 1 too low"),
                "{within:?}"
            );
        }
        let beyond = Verdict::from_tally(&tally, bar(1, 9));
        assert!(!beyond.is_good());
        let summary = "1 of 3 equal, 2 flagged as uncertain, 1 more than in the reference model";
        assert_eq!(beyond.summary(), summary);
    }

    #[test]
    fn unflagged_difference_is_always_wrong() {
        let tally = tally(QueryMode::Hashes, &[(16, 32, true), (32, 16, false)]);
        let verdict = Verdict::from_tally(&tally, bar(2, 0));
        assert!(!verdict.is_good());
        assert_eq!(
            verdict.summary(),
            "0 of 2 equal, 1 wrong, 1 flagged as uncertain"
        );
        assert!(
            verdict.lines[1].contains("1 of them not flagged"),
            "{verdict:?}"
        );
    }

    #[test]
    fn host_tier_has_its_own_bar() {
        let tally = tally(QueryMode::Host, &[(16, 32, true)]);
        assert!(Verdict::from_tally(&tally, bar(0, 1)).is_good());
        assert!(!Verdict::from_tally(&tally, bar(1, 0)).is_good());
    }
}
