//! Turns samples, answers and probes into tables.

use kvindex_bench_output::Results;
use strum::VariantArray;

use crate::answers::{Answers, LoadAnswers};
use crate::figures::Figure;
use crate::indexes::Implementation;
use crate::runs::probes::Probe;
use crate::samples::{SampleSummary, Samples};
use crate::work::Credit;

/// CPU share of other processes from which a figure is marked as disturbed. Multi-threaded figures suffer most.
const DISTURBED: f64 = 0.25;

/// Returns the name and the samples of each column. `sharded` and `described` are measured with shared hashes only.
fn columns(figure: &Figure, samples: &Samples) -> Vec<(&'static str, Option<SampleSummary>)> {
    let column = |which: Implementation| match which {
        Implementation::Kvindex => Some((which.name(), samples.kept(&figure.samples, figure.ours))),
        Implementation::KvindexPrivate => None,
        _ if which.is_ours() && figure.ours == Implementation::KvindexPrivate => {
            Some((which.name(), None))
        }
        _ => Some((which.name(), samples.kept(&figure.samples, which))),
    };
    Implementation::VARIANTS
        .iter()
        .copied()
        .filter_map(column)
        .collect()
}

/// Adds each implementation's median, and the comparison with the best peer.
pub(crate) fn medians(results: &mut Results, figures: &[Figure], samples: &Samples) {
    for figure in figures {
        let Some(outcome) = figure.outcome(samples) else {
            continue;
        };
        let row = results
            .row("figures")
            .set("figure", figure.title.as_str())
            .set("unit", figure.unit);
        for (name, kept) in columns(figure, samples) {
            row.set(name, kept.map(|kept| kept.median));
        }
        let best = outcome
            .best
            .and_then(|(which, _)| samples.kept(&figure.samples, which));
        let disturbed = best
            .map_or(0.0, |kept| kept.disturbed)
            .max(outcome.ours.disturbed);
        row.set(
            "best peer",
            outcome
                .ratio
                .and(outcome.best)
                .map(|(which, _)| which.name()),
        )
        .set("ratio", outcome.ratio)
        .set("disturbed", disturbed > DISTURBED);
    }
}

/// Adds the range of the samples, and the largest CPU share of other processes during one of them.
pub(crate) fn spreads(results: &mut Results, figures: &[Figure], samples: &Samples) {
    for figure in figures
        .iter()
        .filter(|figure| figure.outcome(samples).is_some())
    {
        let row = results.row("spread").set("figure", figure.title.as_str());
        let mut disturbed = 0.0;
        for (name, kept) in columns(figure, samples) {
            row.set(&format!("{name}, min"), kept.map(|kept| kept.least));
            row.set(&format!("{name}, max"), kept.map(|kept| kept.greatest));
            disturbed = kept.map_or(0.0, |kept| kept.disturbed).max(disturbed);
        }
        row.set("other processes, %", 100.0 * disturbed);
    }
}

pub(crate) fn answers(results: &mut Results, answers: &Answers) {
    for LoadAnswers {
        load,
        which,
        counts,
    } in answers.iter()
    {
        results
            .row("answers")
            .set("load", load)
            .set("index", which.name())
            .set("queries", counts.asked)
            .set("wrong", counts.wrong)
            .set("workers too high", counts.over)
            .set("workers too low", counts.under);
    }
}

pub(crate) fn probes(results: &mut Results, probes: &[Probe]) {
    let text = |credits: &[Credit]| {
        let words = Vec::from_iter(
            credits
                .iter()
                .map(|(worker, blocks)| format!("{worker}:{blocks}")),
        );
        if words.is_empty() {
            "none".into()
        } else {
            words.join(" ")
        }
    };
    for first in probes.iter().filter(|probe| probe.which == probes[0].which) {
        let row = results.row("probes");
        row.set("event sequence", first.story)
            .set("correct answer", text(&first.right));
        for probe in probes.iter().filter(|probe| probe.story == first.story) {
            row.set(
                probe.which.name(),
                if probe.is_right() {
                    "ok".into()
                } else {
                    text(&probe.got)
                },
            );
        }
    }
}
