//! Finds prefixes that are shared by enough conversations to be worth caching on more engines.
//!
//! Recomputing such a prefix is a one-time cost, and lets an engine take its share of all later
//! requests. The cost model therefore treats it as cached everywhere until enough engines hold it.
//!
//! For example, 10 % of the conversations of a fleet of 20 engines begin with one system prompt. It
//! deserves 3 × 0.1 × 20 = 6 copies. Only the first turn of a conversation counts, because one
//! agent's many turns would otherwise make its own history look popular.

use foldhash::HashMap;
use kvindex_core::internal::TEMPLATE_BLOCKS;
use std::collections::VecDeque;
use std::collections::hash_map::Entry;

use crate::prefix::{Anchor, Prefix};

/// A prefix's target number of copies, as a multiple of its proportional share of the engines. The
/// surplus gives each request a choice of engines.
const COPIES: f64 = 3.0;
/// Maximum number of remembered first turns, per engine and in total. Each takes up to 5 KiB.
const TURNS_PER_ENGINE: usize = 32;
const MAX_TURNS: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Popularity {
    /// The first turns of recent conversations, oldest first.
    turns: VecDeque<Prefix>,
    /// Serial number of the oldest entry in `turns`.
    first_serial: u64,
    /// Usage of each anchor in `turns`, keyed by anchor hash. An *anchor* is a prompt's prefix at
    /// one of a few fixed lengths.
    uses: HashMap<u64, AnchorUse>,
}

#[derive(Debug, Clone, Copy)]
struct AnchorUse {
    turns: u32,
    /// The serial number of the last turn with this anchor.
    last: u64,
}

impl Popularity {
    /// Returns the length of the prefix that deserves one more copy; 0 if there is none.
    ///
    /// `holders(n)` returns how many of the `engines` hold at least `n` tokens of the prompt.
    pub(crate) fn tokens_to_copy(
        &self,
        prefix: &Prefix,
        engines: usize,
        holders: impl Fn(u32) -> usize,
    ) -> u32 {
        let mut popular = None;
        let mut limit = u32::MAX;
        for anchor in prefix.anchors() {
            let holders = holders(anchor.tokens);
            match self.uses.get(&anchor.hash) {
                Some(used)
                    if holders >= engines
                        || self.deserved_copies(used, engines) > holders.max(1) as f64 =>
                {
                    popular = Some((anchor, used.last));
                }
                _ => {
                    limit = anchor.tokens;
                    break;
                }
            }
        }
        popular.map_or(0, |(anchor, last)| {
            self.end_after(prefix, anchor, last, limit)
        })
    }

    /// Returns the length of the prefix that at least two recent conversations began with.
    pub(crate) fn shared_tokens(&self, prefix: &Prefix) -> u32 {
        let mut shared = None;
        let mut limit = u32::MAX;
        for anchor in prefix.anchors() {
            let Some(used) = self.uses.get(&anchor.hash).filter(|used| used.turns > 1) else {
                limit = anchor.tokens;
                break;
            };
            shared = Some((anchor, used.last));
        }
        shared.map_or(0, |(anchor, last)| {
            self.end_after(prefix, anchor, last, limit)
        })
    }

    /// Returns where a shared prefix ends between `anchor` and the next anchor at `limit`. `last`
    /// is the serial number of a turn that contains `anchor`.
    fn end_after(&self, prefix: &Prefix, anchor: Anchor, last: u64, limit: u32) -> u32 {
        let common = prefix.longest_common(self.turn(last).into_iter(), anchor.tokens);
        if common < limit {
            common
        } else {
            anchor.tokens
        }
    }

    fn deserved_copies(&self, used: &AnchorUse, engines: usize) -> f64 {
        // One turn is no evidence of sharing.
        let share = f64::from(used.turns - 1) / (self.turns.len() + 1) as f64;
        COPIES * share * engines as f64
    }

    pub(super) fn add_first_turn(&mut self, prefix: &Prefix, engines: usize) {
        if prefix.is_empty() {
            return;
        }
        self.count(prefix, self.first_serial + self.turns.len() as u64);
        self.turns.push_back(prefix.clone());
        while self.turns.len() > MAX_TURNS.min(TURNS_PER_ENGINE * engines)
            && let Some(oldest) = self.turns.pop_front()
        {
            self.first_serial += 1;
            self.uncount(&oldest);
        }
    }

    /// Replaces the remembered turn that `prefix` continues, and returns whether there was one.
    /// Used for requests without a conversation key.
    pub(super) fn replace_continued(&mut self, prefix: &Prefix) -> bool {
        let known = prefix
            .anchors()
            .map_while(|anchor| self.uses.get(&anchor.hash));
        let Some(serial) = known.last().map(|used| used.last) else {
            return false;
        };
        let Some(earlier) = self.turn(serial).cloned() else {
            return false;
        };
        let tolerance = TEMPLATE_BLOCKS.saturating_mul(prefix.block_size);
        let common = prefix.longest_common([&earlier].into_iter(), 0);
        let has_all_of_it = common.saturating_add(tolerance) >= earlier.tokens();
        let has_grown = prefix.tokens() > earlier.tokens().saturating_add(tolerance);
        if !has_all_of_it || !has_grown {
            return false;
        }
        self.uncount(&earlier);
        self.count(prefix, serial);
        self.turns[(serial - self.first_serial) as usize] = prefix.clone();
        true
    }

    fn turn(&self, serial: u64) -> Option<&Prefix> {
        self.turns
            .get(serial.checked_sub(self.first_serial)? as usize)
    }

    fn count(&mut self, prefix: &Prefix, serial: u64) {
        for anchor in prefix.anchors() {
            let before = self.uses.get(&anchor.hash).map_or(0, |used| used.turns);
            let used = AnchorUse {
                turns: before + 1,
                last: serial,
            };
            self.uses.insert(anchor.hash, used);
        }
    }

    fn uncount(&mut self, prefix: &Prefix) {
        for anchor in prefix.anchors() {
            if let Entry::Occupied(mut used) = self.uses.entry(anchor.hash) {
                used.get_mut().turns -= 1;
                if used.get().turns == 0 {
                    used.remove();
                }
            }
        }
    }
}
