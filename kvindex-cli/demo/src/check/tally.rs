//! Counts the answers that equal the engines' own, those that differ, and those that the node flags
//! as uncertain. Such a flag, called a *doubt*, names a reason why the answer may be wrong.

use std::collections::BTreeMap;

use super::ask::{NodeAnswer, QueryMode};
use super::doubts::ReportedDoubt;

/// Number of unexplained differences to show.
const MAX_SHOWN: usize = 10;
/// Number of differences to show for each doubt.
const MAX_SHOWN_PER_DOUBT: usize = 3;

/// Answer counts for one query mode.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Count {
    /// Answers compared.
    pub answers: u64,
    /// Answers with more tokens than the engine has cached.
    pub too_high: u64,
    /// Answers with fewer tokens than the engine has cached.
    pub too_low: u64,
    /// Answers with a doubt, whether they differ or not.
    pub flagged: u64,
    /// Answers that differ without a doubt that explains it.
    pub wrong: u64,
}

impl Count {
    /// Returns the number of answers that differ.
    pub fn mismatches(&self) -> u64 {
        self.too_high + self.too_low
    }
}

/// The node's answer and the engine's own, for one query.
#[derive(Debug, Clone)]
pub struct Comparison {
    /// How the prompt was identified.
    pub mode: QueryMode,
    /// Number and label of the checkpoint: the position in the recording at which the query was
    /// asked.
    pub checkpoint: String,
    /// Index of the query in the checkpoint.
    pub query: usize,
    /// The worker's ID.
    pub worker: String,
    /// Cached tokens according to the engine.
    pub engine: u64,
    /// Answer of the node.
    pub node: NodeAnswer,
}

/// Differences that the same doubt explains.
#[derive(Debug, Clone, Default)]
pub struct DoubtMismatches {
    /// Why answers with this doubt may differ; empty if the doubt is unknown.
    pub description: &'static str,
    /// Number of answers.
    pub answers: u64,
    /// The first few answers.
    pub first: Vec<Comparison>,
}

/// Counts of all answers so far.
#[derive(Debug, Default)]
pub struct Tally {
    counts: BTreeMap<QueryMode, Count>,
    /// The first differences that no doubt explains.
    pub wrong: Vec<Comparison>,
    /// Differences by the name of each doubt that explains them.
    pub by_doubt: BTreeMap<String, DoubtMismatches>,
}

impl Tally {
    /// Counts an answer.
    pub fn count(&mut self, compared: Comparison) {
        let count = self.counts.entry(compared.mode).or_default();
        let node = compared.node.tokens;
        let engine = compared.engine;
        count.answers += 1;
        count.flagged += u64::from(!compared.node.doubts.is_empty());
        count.too_high += u64::from(node > engine);
        count.too_low += u64::from(node < engine);
        if node == engine {
            return;
        }
        let explains = if node > engine {
            ReportedDoubt::explains_too_high
        } else {
            ReportedDoubt::explains_too_low
        };
        let mut explained = false;
        for &doubt in compared
            .node
            .doubts
            .iter()
            .filter(|doubt| explains(**doubt))
        {
            explained = true;
            let mismatches = self.by_doubt.entry(doubt.name()).or_default();
            mismatches.description = doubt.description();
            mismatches.answers += 1;
            if mismatches.first.len() < MAX_SHOWN_PER_DOUBT {
                mismatches.first.push(compared.clone());
            }
        }
        if !explained {
            count.wrong += 1;
            if self.wrong.len() < MAX_SHOWN {
                self.wrong.push(compared);
            }
        }
    }

    /// Returns the counts for one query mode.
    pub fn get(&self, mode: QueryMode) -> Count {
        self.counts.get(&mode).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_client::v1;

    #[test]
    fn differences_are_wrong_unless_a_doubt_explains_them() {
        let mut tally = Tally::default();
        let high = Some(ReportedDoubt(v1::Doubt::HiddenIdentity.into()));
        let low = Some(ReportedDoubt(v1::Doubt::UnplacedBlocks.into()));
        for (engine, tokens, doubt) in [
            (16, 16, None),
            (16, 16, high),
            (16, 32, high),
            (32, 16, None),
            (32, 0, low),
            (48, 64, low),
            (32, 0, low),
        ] {
            let node = NodeAnswer {
                tokens,
                doubts: doubt.into_iter().collect(),
            };
            let checkpoint = "0".into();
            let worker = "w".into();
            tally.count(Comparison {
                mode: QueryMode::Hashes,
                checkpoint,
                query: 0,
                worker,
                engine,
                node,
            });
        }
        let count = Count {
            answers: 7,
            too_high: 2,
            too_low: 3,
            flagged: 5,
            wrong: 2,
        };
        assert_eq!(
            (tally.get(QueryMode::Hashes), tally.get(QueryMode::Tokens)),
            (count, Count::default())
        );
        let wrong: Vec<_> = tally
            .wrong
            .iter()
            .map(|c| (c.engine, c.node.tokens))
            .collect();
        assert_eq!(wrong, [(32, 16), (48, 64)]);
        let of = |name: &str| {
            (
                tally.by_doubt[name].answers,
                tally.by_doubt[name].first[0].node.tokens,
            )
        };
        assert_eq!(
            (of("hidden_identity"), of("unplaced_blocks")),
            ((1, 32), (2, 0))
        );
    }
}
