//! Finds the prefixes that so many conversations share that further engines should cache them.
//!
//! Computing such a prefix again costs once, and lets an engine take its share of all later requests. So the cost treats
//! it as cached everywhere, until enough engines have it.
//!
//! For example, 10 % of the conversations of a fleet of 20 engines begin with one system prompt. It deserves
//! 3 × 0.1 × 20 = 6 copies. Only the first turn of a conversation counts, or one agent would copy its own history.

use foldhash::HashMap;
use std::collections::VecDeque;
use std::collections::hash_map::Entry;

use crate::prefix::{Anchor, Prefix, TEMPLATE_BLOCKS};

/// A prefix deserves this many times its share of the engines, so that each of its requests has a choice.
const COPIES: f64 = 3.0;
/// Number of remembered first turns for each engine, and in all. They take up to 5 KiB each.
const TURNS_PER_ENGINE: usize = 32;
const MAX_TURNS: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Popularity {
    /// The last first turns, oldest first.
    turns: VecDeque<Prefix>,
    /// The serial number of the oldest.
    first_serial: u64,
    /// By the hash of an anchor.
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
    /// `holders` counts those of the `engines` that have at least that many tokens of the prompt.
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

    /// Returns the length of the prefix that at least two recent conversations have begun with.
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

    /// Returns where a shared prefix ends between `anchor` and the next one at `limit`. The turn `last` has the anchor.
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

    /// For a request without a conversation's key. If its prompt continues a remembered one, it takes the place of that
    /// one, and the result is true.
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
