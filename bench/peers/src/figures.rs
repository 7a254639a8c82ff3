//! Figures of the report, with their targets, which were set before measuring.

use strum::VariantArray;

use crate::indexes::Implementation;
use crate::samples::{SampleSummary, Samples};

/// Target of a figure.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Bar {
    /// At most this multiple of the best peer's value.
    Ratio(f64),
    /// At most this value, independent of the peers.
    AtMost(f64),
    /// At least this value.
    AtLeast(f64),
    /// No target.
    Open,
}

/// A row of the report.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Figure {
    /// Name of the samples.
    pub(crate) samples: String,
    /// Title in the report.
    pub(crate) title: String,
    pub(crate) unit: &'static str,
    /// Variant of kvindex that the figure refers to.
    pub(crate) ours: Implementation,
    pub(crate) bar: Bar,
}

/// Result of a figure.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Outcome {
    pub(crate) ours: SampleSummary,
    pub(crate) best: Option<(Implementation, f64)>,
    /// kvindex's value divided by the best peer's; inverted if more is better. Below 1 means that kvindex is better.
    pub(crate) ratio: Option<f64>,
    pub(crate) reached: Option<bool>,
}

impl Figure {
    fn new(samples: impl Into<String>, unit: &'static str, bar: Bar) -> Self {
        let samples = samples.into();
        Self {
            title: samples.clone(),
            samples,
            unit,
            ours: Implementation::Kvindex,
            bar,
        }
    }

    /// Evaluates the samples. Returns `None` if kvindex was not measured.
    pub(crate) fn outcome(&self, samples: &Samples) -> Option<Outcome> {
        let ours = samples.kept(&self.samples, self.ours)?;
        let more_is_better = matches!(self.bar, Bar::AtLeast(_));
        let peers = Implementation::VARIANTS
            .iter()
            .copied()
            .filter(|which| which.is_peer());
        let medians =
            peers.filter_map(|which| Some((which, samples.kept(&self.samples, which)?.median)));
        let best = medians.min_by(|a, b| {
            if more_is_better {
                b.1.total_cmp(&a.1)
            } else {
                a.1.total_cmp(&b.1)
            }
        });
        let ratio = best
            .filter(|(_, peer)| *peer > 0.0 && ours.median > 0.0)
            .map(|(_, peer)| {
                if more_is_better {
                    peer / ours.median
                } else {
                    ours.median / peer
                }
            });
        let reached = match self.bar {
            Bar::Ratio(most) => ratio.map(|ratio| ratio <= most),
            Bar::AtMost(most) => Some(ours.median <= most),
            Bar::AtLeast(least) => Some(ours.median >= least),
            Bar::Open => None,
        };
        Some(Outcome {
            ours,
            best,
            ratio,
            reached,
        })
    }
}

/// Name of the figure that counts wrong probe answers.
pub(crate) const PROBES: &str = "wrong answers to semantics probes";
/// Name of the figure that counts wrong answers on the loads.
pub(crate) const WRONG: &str = "wrong answers on the loads";

/// Returns all figures in the order of the report.
pub(crate) fn all() -> Vec<Figure> {
    let mut figures: Vec<Figure> = ["zipf", "full64", "full1000", "stagger64", "stagger1000"]
        .map(|load| {
            let bar = if load.starts_with("stagger") {
                Bar::Open
            } else {
                Bar::Ratio(0.5)
            };
            Figure::new(format!("{load} store"), "CPU ns/block", bar)
        })
        .into();
    figures.push(Figure::new(
        "zipf remove, one hash per event",
        "CPU ns/block",
        Bar::Ratio(0.3),
    ));
    figures.push(Figure::new(
        "zipf remove, up to 32 hashes per event",
        "CPU ns/block",
        Bar::Ratio(0.5),
    ));
    for load in ["zipf", "full64", "full1000", "stagger64", "stagger1000"] {
        for len in crate::work::LENGTHS {
            for quantile in ["p50", "p99"] {
                figures.push(Figure::new(
                    format!("{load} match {len} {quantile}"),
                    "µs",
                    Bar::Ratio(0.7),
                ));
            }
        }
    }
    figures.push(Figure::new(
        "zipf match 4096, throughput of 2 threads ÷ 1",
        "ratio",
        Bar::AtLeast(1.8),
    ));
    figures.push(Figure::new(
        "match 128 p99, during stores ÷ idle",
        "ratio",
        Bar::AtMost(2.0),
    ));
    figures.push(Figure::new("match 128 p99 during stores", "µs", Bar::Open));
    figures.extend(memory());
    figures.push(Figure::new(
        "trace, per queried, stored or removed block",
        "CPU ns/block",
        Bar::Open,
    ));
    figures.push(Figure::new("trace match p50", "µs", Bar::Open));
    figures.push(Figure::new("trace match p99", "µs", Bar::Open));
    figures.push(Figure::new(PROBES, "", Bar::AtMost(0.0)));
    figures.push(Figure::new(WRONG, "", Bar::AtMost(0.0)));
    figures
}

/// Memory figures in bytes per entry. Peers have only one variant, so their values are the same in both rows.
fn memory() -> Vec<Figure> {
    use Implementation::{Kvindex, KvindexPrivate};
    let live = |load: &str, ours: Implementation, bar: Bar| {
        let form = if ours == Kvindex {
            "shared hashes"
        } else {
            "private hashes"
        };
        let figure = Figure::new(format!("{load} live bytes per entry"), "bytes", bar);
        Figure {
            title: format!("{}, {form}", figure.samples),
            ours,
            ..figure
        }
    };
    let mut figures = Vec::new();
    for (load, alike) in [("zipf", 12.0), ("full64", 3.0), ("full1000", 3.0)] {
        figures.push(live(load, KvindexPrivate, Bar::AtMost(20.0)));
        figures.push(live(load, Kvindex, Bar::AtMost(alike)));
    }
    for load in ["stagger64", "stagger1000"] {
        figures.push(live(load, KvindexPrivate, Bar::Open));
        figures.push(live(load, Kvindex, Bar::Open));
    }
    for load in ["zipf", "full64", "full1000"] {
        figures.push(Figure::new(
            format!("{load} resident bytes per entry"),
            "bytes",
            Bar::Open,
        ));
    }
    figures.push(Figure::new(
        "zipf live bytes left after removing all blocks",
        "%",
        Bar::AtMost(5.0),
    ));
    figures.push(Figure::new(
        "zipf resident bytes left after removing all blocks",
        "%",
        Bar::AtMost(5.0),
    ));
    figures
}

/// Instruction counts. Only stores have targets; the targets for queries and removals refer to time.
pub(crate) fn instructions(samples: &Samples) -> Vec<Figure> {
    let order = |name: &str| {
        let loads = ["zipf", "full64", "full1000", "stagger64", "stagger1000"];
        let phases = ["store", "remove", "match"];
        let words: Vec<&str> = name.split([' ', ',']).collect();
        let find =
            |list: &[&str], at: usize| list.iter().position(|word| words.get(at) == Some(word));
        let len = words.get(2).and_then(|word| word.parse::<usize>().ok());
        (find(&loads, 0), find(&phases, 1), len, name.to_owned())
    };
    let mut names = samples.figures();
    names.sort_by_key(|name| order(name));
    let figure = |name: &str| {
        let store = name.ends_with("store");
        let bar = if store && !name.starts_with("stagger") {
            Bar::Ratio(0.5)
        } else {
            Bar::Open
        };
        let unit = if name.contains("match") {
            "instructions/query"
        } else {
            "instructions/block"
        };
        Figure::new(name, unit, bar)
    };
    names.into_iter().map(figure).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn samples(figure: &str, ours: f64, crtc: f64, trie: f64) -> Samples {
        let mut samples = Samples::default();
        samples.add(figure, Implementation::Kvindex, ours, 0.0);
        samples.add(figure, Implementation::Crtc, crtc, 0.0);
        samples.add(figure, Implementation::Trie, trie, 0.0);
        samples
    }

    #[test]
    fn ratio_is_relative_to_the_best_peer_without_baselines() {
        let figure = Figure::new("zipf store", "", Bar::Ratio(0.5));
        let outcome = figure
            .outcome(&samples("zipf store", 40.0, 100.0, 1.0))
            .unwrap();
        assert_eq!((outcome.ratio, outcome.reached), (Some(0.4), Some(true)));
        let outcome = figure
            .outcome(&samples("zipf store", 60.0, 100.0, 1.0))
            .unwrap();
        assert_eq!(outcome.reached, Some(false));
    }

    #[test]
    fn ratio_is_inverted_if_higher_is_better() {
        let figure = Figure::new("threads", "", Bar::AtLeast(1.8));
        let outcome = figure.outcome(&samples("threads", 2.0, 1.0, 9.0)).unwrap();
        assert_eq!((outcome.ratio, outcome.reached), (Some(0.5), Some(true)));
        assert_eq!(
            figure
                .outcome(&samples("threads", 1.7, 1.0, 9.0))
                .unwrap()
                .reached,
            Some(false)
        );
    }
}
