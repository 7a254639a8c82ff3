//! Samples of the figures, reduced to the median and spread of the least disturbed ones.

use std::collections::BTreeMap;

use crate::indexes::Implementation;

/// Number of samples kept per figure.
const KEEP: usize = 5;

/// Value of a figure, and the CPU share of other processes meanwhile.
type Sample = (f64, f64);

/// Summary of a figure's samples.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct SampleSummary {
    pub(crate) median: f64,
    pub(crate) least: f64,
    pub(crate) greatest: f64,
    /// Largest CPU share of other processes during a kept sample.
    pub(crate) disturbed: f64,
}

/// All samples of a run by figure and implementation.
#[derive(Default)]
pub(crate) struct Samples {
    taken: BTreeMap<(String, Implementation), Vec<Sample>>,
}

impl Samples {
    pub(crate) fn add(&mut self, figure: &str, which: Implementation, value: f64, others: f64) {
        self.taken
            .entry((figure.to_owned(), which))
            .or_default()
            .push((value, others));
    }

    pub(crate) fn kept(&self, figure: &str, which: Implementation) -> Option<SampleSummary> {
        let mut samples = self.taken.get(&(figure.to_owned(), which))?.clone();
        samples.sort_by(|a, b| a.1.total_cmp(&b.1));
        samples.truncate(KEEP);
        let disturbed = samples.last()?.1;
        let mut values: Vec<f64> = samples.iter().map(|sample| sample.0).collect();
        values.sort_by(f64::total_cmp);
        let least = *values.first()?;
        let greatest = *values.last()?;
        let median = values[(values.len() - 1) / 2].midpoint(values[values.len() / 2]);
        Some(SampleSummary {
            median,
            least,
            greatest,
            disturbed,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_two_samples_lies_between_them() {
        let mut samples = Samples::default();
        for value in [1.0, 3.0] {
            samples.add("figure", Implementation::Kvindex, value, 0.0);
        }
        assert_eq!(
            samples
                .kept("figure", Implementation::Kvindex)
                .map(|kept| kept.median),
            Some(2.0)
        );
    }

    #[test]
    fn disturbed_samples_are_excluded_from_the_median() {
        let mut samples = Samples::default();
        for (value, others) in [
            (900.0, 0.9),
            (1.0, 0.0),
            (2.0, 0.1),
            (3.0, 0.0),
            (4.0, 0.0),
            (5.0, 0.2),
        ] {
            samples.add("figure", Implementation::Kvindex, value, others);
        }
        let kept = samples.kept("figure", Implementation::Kvindex);
        assert_eq!(
            kept,
            Some(SampleSummary {
                median: 3.0,
                least: 1.0,
                greatest: 5.0,
                disturbed: 0.2
            })
        );
        assert_eq!(samples.kept("figure", Implementation::Crtc), None);
    }
}
