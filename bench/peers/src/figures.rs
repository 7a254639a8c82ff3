//! Figures of the report, and their comparison with the best peer.

use strum::VariantArray;

use crate::indexes::Implementation;
use crate::samples::{SampleSummary, Samples};

/// Which values of a figure are better.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Better {
    Lower,
    Higher,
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
    better: Better,
}

/// Result of a figure.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Outcome {
    pub(crate) ours: SampleSummary,
    pub(crate) best: Option<(Implementation, f64)>,
    /// kvindex's value divided by the best peer's; inverted if more is better. Below 1 means that kvindex is better.
    pub(crate) ratio: Option<f64>,
}

impl Figure {
    fn new(samples: impl Into<String>, unit: &'static str) -> Self {
        let samples = samples.into();
        Self {
            title: samples.clone(),
            samples,
            unit,
            ours: Implementation::Kvindex,
            better: Better::Lower,
        }
    }

    fn higher_is_better(self) -> Self {
        Self {
            better: Better::Higher,
            ..self
        }
    }

    /// Evaluates the samples. Returns `None` if kvindex was not measured.
    pub(crate) fn outcome(&self, samples: &Samples) -> Option<Outcome> {
        let ours = samples.kept(&self.samples, self.ours)?;
        let more_is_better = self.better == Better::Higher;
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
        Some(Outcome { ours, best, ratio })
    }
}

/// Name of the figure that counts wrong probe answers.
pub(crate) const PROBES: &str = "wrong answers to semantics probes";
/// Name of the figure that counts wrong answers on the loads.
pub(crate) const WRONG: &str = "wrong answers on the loads";

const LOADS: [&str; 5] = ["zipf", "full64", "full1000", "stagger64", "stagger1000"];

/// Returns all figures in the order of the report.
pub(crate) fn all() -> Vec<Figure> {
    let mut figures = Vec::new();
    for load in LOADS {
        figures.push(Figure::new(format!("{load} store"), "CPU ns/block"));
    }
    figures.extend([
        Figure::new("zipf remove, one hash per event", "CPU ns/block"),
        Figure::new("zipf remove, up to 32 hashes per event", "CPU ns/block"),
    ]);
    for load in LOADS {
        for len in crate::work::LENGTHS {
            for quantile in ["p50", "p99"] {
                figures.push(Figure::new(format!("{load} match {len} {quantile}"), "µs"));
            }
        }
    }
    figures.extend([
        Figure::new("zipf match 4096, throughput of 2 threads ÷ 1", "ratio").higher_is_better(),
        Figure::new("match 128 p99, during stores ÷ idle", "ratio"),
        Figure::new("match 128 p99 during stores", "µs"),
    ]);
    figures.extend(memory());
    figures.extend([
        Figure::new(
            "trace, per queried, stored or removed block",
            "CPU ns/block",
        ),
        Figure::new("trace match p50", "µs"),
        Figure::new("trace match p99", "µs"),
        Figure::new(PROBES, ""),
        Figure::new(WRONG, ""),
    ]);
    figures
}

/// Memory figures in bytes per entry. Peers have only one variant, so their values are the same in both rows.
fn memory() -> Vec<Figure> {
    let mut figures = Vec::new();
    for load in LOADS {
        for (ours, form) in [
            (Implementation::KvindexPrivate, "private hashes"),
            (Implementation::Kvindex, "shared hashes"),
        ] {
            let figure = Figure::new(format!("{load} live bytes per entry"), "bytes");
            figures.push(Figure {
                title: format!("{}, {form}", figure.samples),
                ours,
                ..figure
            });
        }
    }
    for load in ["zipf", "full64", "full1000"] {
        figures.push(Figure::new(
            format!("{load} resident bytes per entry"),
            "bytes",
        ));
    }
    figures.extend([
        Figure::new("zipf live bytes left after removing all blocks", "%"),
        Figure::new("zipf resident bytes left after removing all blocks", "%"),
    ]);
    figures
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
        let figure = Figure::new("zipf store", "");
        let outcome = figure
            .outcome(&samples("zipf store", 40.0, 100.0, 1.0))
            .unwrap();
        assert_eq!(outcome.ratio, Some(0.4));
        let outcome = figure
            .outcome(&samples("zipf store", 60.0, 100.0, 1.0))
            .unwrap();
        assert_eq!(outcome.ratio, Some(0.6));
    }

    #[test]
    fn ratio_is_inverted_if_higher_is_better() {
        let figure = Figure::new("threads", "").higher_is_better();
        let outcome = figure.outcome(&samples("threads", 2.0, 1.0, 9.0)).unwrap();
        assert_eq!(outcome.ratio, Some(0.5));
    }
}
