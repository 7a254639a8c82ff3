//! Remembers the last two turns of each conversation, in a fixed amount of memory.

use kvindex_engines::RequestPart;
use kvindex_scheduler::FlowId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use super::TokenCount;
use super::keys::TurnKey;
use crate::pipeline::conversations::affinity::Destination;

/// Memory limit for all turns: about 7,000 conversations whose requests have 50 parts (such as
/// messages and tools).
const MAX_BYTES: usize = 32 << 20;
/// Memory of a turn besides its parts: its fields, its engine's address, and its entries in the
/// tables.
const TURN_OVERHEAD_BYTES: usize = 768;
/// Memory of the empty tables of one credential.
const OWNER_OVERHEAD_BYTES: usize = 512;

/// A request that an engine has accepted.
#[derive(Debug)]
pub(super) struct SentTurn {
    /// Serial number of the turn within this process. Lower is older.
    pub(super) number: u64,
    /// The number of the turn that this one continues.
    pub(super) continues: Option<u64>,
    pub(super) parts: Arc<[RequestPart]>,
    /// The turn's lookup keys. The first covers the whole request.
    pub(super) keys: Vec<TurnKey>,
    pub(super) destination: Destination,
    /// Whether the index is known to receive the KV events of `destination`.
    pub(super) is_indexed: bool,
    /// The prompt's length, as it was known before the response.
    pub(super) expected_length: TokenCount,
    /// The prompt's tokens by the engine's count, once the response has ended.
    pub(super) counted_tokens: OnceLock<u64>,
}

/// The turns of all callers. At the memory limit, the oldest turn of the credential that uses the
/// most memory is evicted, so that one caller cannot displace the others' turns.
#[derive(Debug)]
pub(super) struct TurnMemory(Mutex<Owners>);

#[derive(Debug, Default)]
struct Owners {
    by_credential: HashMap<u64, OwnTurns>,
    /// The entries of `by_credential` as (bytes, credential), sorted by size.
    by_size: BTreeSet<(usize, u64)>,
    bytes: usize,
    max_bytes: usize,
}

/// The turns of one credential. Uses `BTreeMap`, which frees memory as it shrinks.
#[derive(Debug, Default)]
struct OwnTurns {
    by_number: BTreeMap<u64, Arc<SentTurn>>,
    by_key: BTreeMap<u64, KeyHolder>,
    turn_bytes: usize,
}

/// The newest turn with a given key.
#[derive(Debug, Clone, Copy)]
struct KeyHolder {
    number: u64,
    /// Whether different requests produced this key, such as those with the same few-shot examples.
    /// A shared key identifies no turn.
    is_shared: bool,
}

impl SentTurn {
    pub(super) fn length(&self) -> TokenCount {
        let counted = self.counted_tokens.get().copied();
        counted.map_or(self.expected_length, TokenCount::Counted)
    }

    fn memory_bytes(&self) -> usize {
        TURN_OVERHEAD_BYTES + size_of_val(&*self.parts)
    }

    fn whole_hash(&self) -> Option<u64> {
        self.keys.first().map(|key| key.hash)
    }
}

impl Default for TurnMemory {
    fn default() -> Self {
        Self::new(MAX_BYTES)
    }
}

impl TurnMemory {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self(Mutex::new(Owners {
            max_bytes,
            ..Owners::default()
        }))
    }

    /// Returns the credential's turn with this key, unless the key is ambiguous.
    pub(super) fn find(&self, credential: FlowId, key: TurnKey) -> Option<Arc<SentTurn>> {
        let owners = self.0.lock();
        let own = owners.by_credential.get(&credential.0)?;
        let holder = own.by_key.get(&key.hash)?;
        if holder.is_shared {
            return None;
        }
        own.by_number.get(&holder.number).cloned()
    }

    /// Adds a turn, and removes the conversation's turn from two turns earlier. The previous turn
    /// is kept, because a retry or a branch may continue it again.
    pub(super) fn insert(&self, credential: FlowId, turn: Arc<SentTurn>) {
        let mut owners = self.0.lock();
        owners.change(credential.0, |own| own.insert(turn));
        while owners.bytes > owners.max_bytes
            && let Some(&(_, largest)) = owners.by_size.last()
        {
            owners.change(largest, OwnTurns::remove_oldest);
        }
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.0.lock().bytes
    }
}

impl Owners {
    /// Changes the turns of a credential, and keeps the sizes current.
    fn change(&mut self, credential: u64, change: impl FnOnce(&mut OwnTurns)) {
        let own = self.by_credential.entry(credential).or_default();
        let before = own.memory_bytes();
        change(own);
        let after = own.memory_bytes();
        self.bytes = self.bytes + after - before;
        self.by_size.remove(&(before, credential));
        if after == 0 {
            self.by_credential.remove(&credential);
        } else {
            self.by_size.insert((after, credential));
        }
    }
}

impl OwnTurns {
    fn memory_bytes(&self) -> usize {
        if self.by_number.is_empty() {
            return 0;
        }
        OWNER_OVERHEAD_BYTES + self.turn_bytes
    }

    fn insert(&mut self, turn: Arc<SentTurn>) {
        for key in &turn.keys {
            let is_shared = self.by_key.get(&key.hash).is_some_and(|holder| {
                let other = self.by_number.get(&holder.number);
                holder.is_shared
                    || other.is_some_and(|other| other.whole_hash() != turn.whole_hash())
            });
            let number = turn.number;
            self.by_key
                .insert(key.hash, KeyHolder { number, is_shared });
        }
        let previous = turn
            .continues
            .and_then(|number| self.by_number.get(&number));
        if let Some(outdated) = previous.and_then(|previous| previous.continues) {
            self.remove(outdated);
        }
        self.turn_bytes += turn.memory_bytes();
        self.by_number.insert(turn.number, turn);
    }

    fn remove_oldest(&mut self) {
        if let Some(oldest) = self.by_number.keys().next().copied() {
            self.remove(oldest);
        }
    }

    fn remove(&mut self, number: u64) {
        let Some(turn) = self.by_number.remove(&number) else {
            return;
        };
        self.turn_bytes -= turn.memory_bytes();
        for key in &turn.keys {
            if self
                .by_key
                .get(&key.hash)
                .is_some_and(|holder| holder.number == number)
            {
                self.by_key.remove(&key.hash);
            }
        }
    }
}
