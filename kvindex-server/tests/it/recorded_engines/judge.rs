//! Requirements for a case: no wrong answers, no more differences than the reference model, and
//! exactly the pinned differences.

use kvindex_core::Doubt;
use kvindex_core::engine::ClearPolicy;
use kvindex_emulator::recording::{Baseline, BaselineCounts};

use super::ask::View;
use super::page::{self, Row};
use super::replay::Setting;
use super::run::replay;
use super::score::Score;

/// The numbers of answers that differ from the engine's own.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Differences {
    pub(super) high: usize,
    pub(super) low: usize,
}

/// The differences that a case must have on the device.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pinned {
    pub(super) by_tokens: Differences,
    pub(super) by_hashes: Differences,
}

/// Compares a case with the reference model, with its pinned differences, and with the
/// documentation page. Every answer that differs must be marked.
pub(super) fn check(case: &str, pinned: Pinned) {
    let bar = Baseline::for_case(case).unwrap();
    // The host is the only other tier in the recordings.
    for (cleared, host_line) in [
        (ClearPolicy::DeviceAndHost, bar.clearing_all),
        (ClearPolicy::Device, bar.by_hash),
    ] {
        let rows = replay(
            case,
            Setting {
                cleared,
                ..Setting::default()
            },
        );
        let has_host = rows.len() > 1;
        for (view, row) in rows {
            let name = row_name(case, view, cleared);
            println!("{name} by tokens: {}", row.tokens.text());
            println!(
                "{name} by hashes: {}",
                row.hashes.as_ref().map_or("-".into(), Score::text)
            );
            assert_eq!(row.wrong(), 0, "{name}: answers differ without a mark");
            match view {
                View::Device => check_device(&name, &row, pinned, bar.by_hash, bar.by_tokens),
                View::Host => check_host(&name, &row, host_line),
                View::Both => {}
            }
            // Clearing other tiers does not change the device's.
            if (view, cleared) != (View::Device, ClearPolicy::Device) {
                page::check_row(&name, &row);
            }
        }
        // For engines with one tier, both policies have the same result.
        if !has_host {
            break;
        }
    }
}

fn row_name(case: &str, view: View, cleared: ClearPolicy) -> String {
    let view = match view {
        View::Device => "",
        View::Host => ", host",
        View::Both => ", device and host",
    };
    let cleared = match cleared {
        ClearPolicy::Device => ", `cleared = \"device\"`",
        ClearPolicy::DeviceAndHost => "",
        _ => unreachable!("no case is replayed with {cleared:?}"),
    };
    format!("{case}{view}{cleared}")
}

fn check_device(
    name: &str,
    row: &Row,
    pinned: Pinned,
    by_hash: Option<BaselineCounts>,
    by_tokens: Option<BaselineCounts>,
) {
    for (way, score, pinned, line) in [
        ("tokens", Some(&row.tokens), pinned.by_tokens, by_tokens),
        ("hashes", row.hashes.as_ref(), pinned.by_hashes, by_hash),
    ] {
        if let (Some(score), Some(line)) = (score, line) {
            assert_eq!(score.answers as u64, line.answers, "{name} by {way}");
            assert!(
                score.differing() as u64 <= line.mismatches,
                "{name} by {way}: worse than {line:?}"
            );
        }
        // Differences that the events cannot resolve are pinned, so that a regression within the
        // reference model's limit is detected.
        let found = score.map_or(Differences::default(), |score| Differences {
            high: score.high,
            low: score.low,
        });
        assert_eq!(found, pinned, "{name} by {way}");
    }
}

/// On the host tier, only a clear without a tier may cause a difference.
fn check_host(name: &str, row: &Row, by_hash: Option<BaselineCounts>) {
    let score = row.hashes.as_ref().unwrap();
    if let Some(line) = by_hash {
        assert_eq!(score.answers as u64, line.answers, "{name}");
        assert!(
            score.differing() as u64 <= line.host_mismatches,
            "{name}: worse than {line:?}"
        );
    }
    let silent = score
        .doubts
        .get(Doubt::SilentClear.name())
        .copied()
        .unwrap_or(0);
    assert_eq!(silent, score.differing(), "{name}: {}", score.text());
}
