//! Checks the answers during the timed run.

use std::collections::BTreeMap;

use crate::indexes::{Implementation, KvIndex};
use crate::work::{Credit, Question};

/// Number of wrong answers of one implementation on one load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Wrong {
    pub(crate) asked: u64,
    pub(crate) wrong: u64,
    /// Workers that were credited with too many blocks.
    pub(crate) over: u64,
    /// Workers that were credited with too few blocks.
    pub(crate) under: u64,
}

impl Wrong {
    /// Compares an answer with the expected one.
    pub(crate) fn check(&mut self, got: &[Credit], right: &[Credit]) {
        self.asked += 1;
        if got == right {
            return;
        }
        self.wrong += 1;
        let got: BTreeMap<u32, u32> = got.iter().copied().collect();
        let right: BTreeMap<u32, u32> = right.iter().copied().collect();
        let more = |a: &BTreeMap<u32, u32>, b: &BTreeMap<u32, u32>| {
            a.iter()
                .filter(|(worker, depth)| b.get(worker).copied().unwrap_or(0) < **depth)
                .count() as u64
        };
        self.over += more(&got, &right);
        self.under += more(&right, &got);
    }

    /// Asks all queries and compares the answers.
    pub(crate) fn check_all<I: KvIndex>(
        &mut self,
        index: &I,
        questions: &[Question],
        queries: &[I::Query],
    ) {
        for (question, query) in questions.iter().zip(queries) {
            self.check(&I::credits(&index.find(query)), &question.right);
        }
    }

    fn add(&mut self, other: Wrong) {
        self.asked += other.asked;
        self.wrong += other.wrong;
        self.over += other.over;
        self.under += other.under;
    }
}

/// Wrong answers by load and implementation.
#[derive(Default)]
pub(crate) struct Answers(BTreeMap<(String, Implementation), Wrong>);

/// The answers of one implementation on one load.
pub(crate) struct LoadAnswers<'a> {
    pub(crate) load: &'a str,
    pub(crate) which: Implementation,
    pub(crate) counts: &'a Wrong,
}

impl Answers {
    pub(crate) fn add(&mut self, load: &str, which: Implementation, wrong: Wrong) {
        self.0
            .entry((load.to_owned(), which))
            .or_default()
            .add(wrong);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = LoadAnswers<'_>> {
        self.0.iter().map(|((load, which), counts)| LoadAnswers {
            load,
            which: *which,
            counts,
        })
    }

    /// Returns the number of wrong answers of one implementation on all loads.
    pub(crate) fn wrong(&self, which: Implementation) -> u64 {
        self.iter()
            .filter(|answers| answers.which == which)
            .map(|answers| answers.counts.wrong)
            .sum()
    }

    /// Returns one line per load on which kvindex gave wrong answers.
    pub(crate) fn ours(&self) -> Vec<String> {
        let bad = self
            .iter()
            .filter(|answers| answers.which.is_ours() && answers.counts.wrong > 0);
        bad.map(
            |LoadAnswers {
                 load,
                 which,
                 counts: wrong,
             }| {
                format!(
                    "{}: {} of {} answers wrong on {load}",
                    which.name(),
                    wrong.wrong,
                    wrong.asked
                )
            },
        )
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_high_and_too_low_answers_are_counted_separately() {
        let mut wrong = Wrong::default();
        wrong.check(&[(0, 5), (1, 3)], &[(0, 5), (1, 3)]);
        wrong.check(&[(0, 6), (1, 3)], &[(0, 5), (1, 4), (2, 1)]);
        assert_eq!(
            wrong,
            Wrong {
                asked: 2,
                wrong: 1,
                over: 1,
                under: 2
            }
        );
    }
}
