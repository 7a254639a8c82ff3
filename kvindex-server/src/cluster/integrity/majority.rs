//! Decides whether a node's replica of a shard is correct, by comparing the digests (hashes of the
//! shard) that the voters recorded at the same log entry, a *checkpoint*.
//!
//! For example, these are the verdicts for node 1 while node 3 leads. Letters are digests, and `-`
//! is a voter that did not answer:
//!
//! | voters 1, 2, 3 | verdict |
//! |---|---|
//! | `a a b`, `a a -` | `Agrees` |
//! | `a b b` | `Copy` from 2 or 3, the majority |
//! | `a b c` | `Copy` from 3: there is no majority, so all nodes take the leader's state |
//! | `a - b` | `Undecided`: voter 2 can still decide who is right |
//! | `a - -` | `Unknown` |

use std::collections::BTreeMap;

use kvindex_core::replication::NodeId;

/// The digests of a shard at one checkpoint.
#[derive(Debug, Clone)]
pub(super) struct Digests {
    /// Digest of this node. It counts for a majority only if the node is also in `voters`.
    pub(super) own: u64,
    /// Digest of each voter; `None` if the voter did not answer or has not recorded it.
    pub(super) voters: BTreeMap<NodeId, Option<u64>>,
    pub(super) leader: Option<NodeId>,
}

/// Result of a comparison for one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// A majority of the voters has this node's digest.
    Agrees,
    /// This node must copy the shard from one of these voters.
    Copy(Vec<NodeId>),
    /// No majority exists, and this node's digest matches the leader's, whose state the others will
    /// copy.
    Reference,
    /// A voter's digest differs from this node's, and too few voters answered to decide which is
    /// correct.
    Undecided,
    /// No voter is known to differ, but too few have answered.
    Unknown,
}

impl Digests {
    pub(super) fn verdict(&self) -> Verdict {
        let majority = self.voters.len() / 2 + 1;
        let mut holders = BTreeMap::<u64, Vec<NodeId>>::new();
        let mut silent = 0;
        for (node, digest) in &self.voters {
            match digest {
                Some(digest) => holders.entry(*digest).or_default().push(*node),
                None => silent += 1,
            }
        }
        let largest = holders.iter().max_by_key(|(_, nodes)| nodes.len());
        let Some((most_common, nodes)) = largest else {
            return Verdict::Unknown;
        };
        if nodes.len() >= majority {
            if *most_common == self.own {
                return Verdict::Agrees;
            }
            return Verdict::Copy(nodes.clone());
        }
        if holders.keys().all(|digest| *digest == self.own) {
            return Verdict::Unknown;
        }
        if nodes.len() + silent >= majority {
            return Verdict::Undecided;
        }
        match self.leader_digest() {
            None => Verdict::Undecided,
            Some(digest) if digest == self.own => Verdict::Reference,
            Some(digest) => Verdict::Copy(holders.remove(&digest).unwrap_or_default()),
        }
    }

    fn leader_digest(&self) -> Option<u64> {
        *self.voters.get(&self.leader?)?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict for the digest `own`. `voters` has one letter per voter, starting with
    /// node 1. The last voter leads.
    fn verdict(own: char, voters: &str) -> Verdict {
        let digest = |letter: char| (letter != '-').then(|| u64::from(letter));
        let digests = Digests {
            own: own.into(),
            voters: (1..).map(NodeId).zip(voters.chars().map(digest)).collect(),
            leader: Some(NodeId(voters.len() as u64)),
        };
        digests.verdict()
    }

    fn copy(nodes: &[u64]) -> Verdict {
        Verdict::Copy(nodes.iter().copied().map(NodeId).collect())
    }

    #[test]
    fn majority_decides_and_the_leader_only_without_one() {
        for (own, voters, expected) in [
            ('a', "a", Verdict::Agrees),
            ('a', "aab", Verdict::Agrees),
            ('a', "aa-", Verdict::Agrees),
            ('a', "abb", copy(&[2, 3])),
            ('b', "aab", copy(&[1, 2])),
            ('a', "ab", copy(&[2])),
            ('b', "ab", Verdict::Reference),
            ('a', "abc", copy(&[3])),
            ('a', "aabb", copy(&[3, 4])),
            ('a', "ab-cd", copy(&[5])),
            ('a', "abcd-", Verdict::Undecided),
            ('a', "a-b", Verdict::Undecided),
            ('b', "a-b", Verdict::Undecided),
            ('a', "aab--", Verdict::Undecided),
            ('a', "a--", Verdict::Unknown),
            ('a', "a-", Verdict::Unknown),
            // This node is a learner, so its digest is not among the voters'.
            ('x', "a", copy(&[1])),
            ('x', "aa-", copy(&[1, 2])),
            ('x', "a--", Verdict::Undecided),
            ('x', "---", Verdict::Unknown),
        ] {
            assert_eq!(verdict(own, voters), expected, "{own} with {voters}");
        }
    }

    /// Returns all texts of `length` letters from `abc-`.
    fn all_answers(length: usize) -> Vec<String> {
        let extend = |texts: Vec<String>, _| {
            let longer = |text: &String| ['a', 'b', 'c', '-'].map(|last| format!("{text}{last}"));
            texts.iter().flat_map(longer).collect()
        };
        (0..length).fold(vec![String::new()], extend)
    }

    #[test]
    fn late_answer_never_reverses_a_decision() {
        for voters in (1..=5).flat_map(all_answers) {
            let before = verdict('a', &voters);
            let differs = voters.contains(['b', 'c']);
            assert!(before != Verdict::Unknown || !differs, "{voters}");
            for late in ["a", "b", "c"] {
                let after = verdict('a', &voters.replacen('-', late, 1));
                let is_kept = match &before {
                    Verdict::Agrees | Verdict::Reference => after == before,
                    Verdict::Copy(_) => matches!(after, Verdict::Copy(_)),
                    Verdict::Undecided | Verdict::Unknown => true,
                };
                assert!(is_kept, "{voters} and {late}: {before:?}, then {after:?}");
            }
        }
    }
}
