//! The accuracy that an index must reach. For each recording (*case*), this is the number of
//! answers that the *reference model*, a simple index, gets wrong because the events do not contain
//! enough information.
//!
//! The numbers come from `verification.txt`, embedded in the crate.

const VERIFICATION: &str = include_str!("../../verification.txt");

/// Results of the reference model for one case, by kind of query. They come from the `mode=count`
/// lines of `verification.txt`, for which the reference model counts the copies of each block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Baseline {
    /// Queries by engine block hashes; `None` if the recorded answers contain no such hashes
    /// (SGLang).
    pub by_hash: Option<BaselineCounts>,
    /// Queries by tokens alone; `None` for hybrid models, where the reference model has no such
    /// lookup.
    pub by_tokens: Option<BaselineCounts>,
    /// Queries by engine block hashes, with `AllBlocksCleared` applied to all tiers instead of only
    /// the device. `None` for cases without a CPU tier.
    pub clearing_all: Option<BaselineCounts>,
}

/// Number of compared and of wrong answers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BaselineCounts {
    /// Answers compared.
    pub answers: u64,
    /// Number of the reference model's answers that differ from the engine's own.
    pub mismatches: u64,
    /// Number of answers that report more than the engine holds.
    pub too_high: u64,
    /// Number of answers that report less than the engine holds.
    pub too_low: u64,
    /// Answers whose blocks on the CPU tier differ, by
    /// [`Answer::present_cpu`](crate::recording::Answer::present_cpu).
    pub host_mismatches: u64,
}

impl Baseline {
    /// Returns the results for a case, or `None` if `verification.txt` does not contain it.
    pub fn for_case(case: &str) -> Option<Self> {
        let find = |by: &str, clear: Option<&str>| {
            let mut entries = VERIFICATION.lines().filter_map(parse);
            entries
                .find(|e| e.case == case && e.by == by && e.clear == clear)
                .map(|e| e.line)
        };
        let baseline = Self {
            by_hash: find("hash", None),
            by_tokens: find("tokens", None),
            clearing_all: find("hash", Some("all")),
        };
        (baseline.by_hash.is_some() || baseline.by_tokens.is_some()).then_some(baseline)
    }
}

/// A `mode=count` line.
struct Entry<'a> {
    case: &'a str,
    by: &'a str,
    clear: Option<&'a str>,
    line: BaselineCounts,
}

/// Parses a `mode=count` line; `None` for any other line.
fn parse(line: &str) -> Option<Entry<'_>> {
    let case = line.split_whitespace().next()?;
    let value = |key: &str| {
        line.split_whitespace()
            .find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
    };
    if case.starts_with('#') || value("mode") != Some("count") || value("not_checked").is_some() {
        return None;
    }
    // "(too high 2, too low 0)" is missing if there are no mismatches.
    let (too_high, too_low) = match line.split_once("(too high ") {
        None => (0, 0),
        Some((_, rest)) => {
            let (high, rest) = rest.split_once(", too low ")?;
            let (low, _) = rest.split_once(')')?;
            (high.parse().ok()?, low.parse().ok()?)
        }
    };
    // Parse the CPU tier's count from a text such as "presence_mismatch={'CPU': 14}". Other keys
    // are numbers of KV-cache groups, which are not needed here.
    let host = match line.split_once("'CPU': ") {
        None => 0,
        Some((_, rest)) => rest.split(['}', ',']).next()?.parse().ok()?,
    };
    let numbers = BaselineCounts {
        answers: value("answers")?.parse().ok()?,
        mismatches: value("hit_mismatch")?.parse().ok()?,
        too_high,
        too_low,
        host_mismatches: host,
    };
    Some(Entry {
        case,
        by: value("by")?,
        clear: value("clear"),
        line: numbers,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(answers: u64, too_high: u64, too_low: u64) -> Option<BaselineCounts> {
        Some(BaselineCounts {
            answers,
            mismatches: too_high + too_low,
            too_high,
            too_low,
            host_mismatches: 0,
        })
    }

    #[test]
    fn results_of_known_cases_are_found() {
        let baseline = |case| Baseline::for_case(case).map(|b| (b.by_hash, b.by_tokens));
        assert_eq!(
            baseline("basic"),
            Some((line(1940, 0, 0), line(1940, 2, 0)))
        );
        assert_eq!(
            baseline("basic-v0.11.0"),
            Some((line(1740, 0, 0), line(1740, 57, 37)))
        );
        assert_eq!(
            baseline("conv-a"),
            Some((line(15688, 0, 0), line(15688, 0, 0)))
        );
        assert_eq!(baseline("sglang-v0.5.14"), Some((None, line(2052, 65, 0))));
        assert_eq!(baseline("hybrid-report"), Some((line(344, 96, 0), None)));
        assert_eq!(
            baseline("full-report"),
            Some((line(290, 49, 0), line(290, 49, 0)))
        );
        assert_eq!(baseline("conv"), None);
    }

    #[test]
    fn cpu_tier_cases_have_results_for_both_clear_semantics() {
        for (case, device, all) in [
            ("offload-cpu", 14, 18),
            ("offload-cpu-chunk4", 24, 28),
            ("offload-cpu-legacy", 14, 18),
        ] {
            let baseline = Baseline::for_case(case);
            let host = |line: Option<BaselineCounts>| {
                line.map(|line| (line.answers, line.host_mismatches))
            };
            assert_eq!(
                baseline.and_then(|b| host(b.by_hash)),
                Some((156, device)),
                "{case}"
            );
            assert_eq!(
                baseline.and_then(|b| host(b.clearing_all)),
                Some((156, all)),
                "{case}"
            );
        }
        assert_eq!(
            Baseline::for_case("basic").and_then(|b| b.clearing_all),
            None
        );
    }

    #[test]
    fn every_count_line_is_parsed() {
        let counting = VERIFICATION
            .lines()
            .filter(|l| l.contains("mode=count") && !l.contains("not_checked="));
        let unread: Vec<&str> = counting.filter(|l| parse(l).is_none()).collect();
        assert_eq!(unread, Vec::<&str>::new());
    }
}
