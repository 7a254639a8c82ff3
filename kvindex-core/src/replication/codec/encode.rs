//! Encodes commands as a log entry.

use bytes::Bytes;
use hashbrown::HashMap;

use super::dictionary::{ChainShape, DictionaryStream, TierGroup, check_tier_name, put_tier};
use super::head::{put_bytes, put_delta, put_number};
use super::words::{WordWriter, put_column};
use super::{CodecError, VERSION};
use crate::command::{Batch, Change, Command, GapPolicy, StoredChain, StreamEvents};
use crate::hash::EngineBlockHash;
use crate::ids::{Registration, StreamId, Tier};
use crate::replication::ShardCommand;

/// Number of latest places or shapes that are searched for a match: more than a model has groups on all its tiers.
const SEARCH_WINDOW: usize = 256;

/// Encodes commands as one log entry.
///
/// # Errors
/// Returns an error if a worker's description cannot be encoded, or if a tier's name is too long.
pub fn encode(commands: &[ShardCommand]) -> Result<Bytes, CodecError> {
    let mut encoder = EntryEncoder::new();
    for command in commands {
        encoder.push(command)?;
    }
    Ok(encoder.finish())
}

/// Encodes commands one by one, so that the caller can limit the size of the entry.
#[derive(Debug)]
pub struct EntryEncoder {
    head: Vec<u8>,
    words: WordWriter,
    streams: Vec<DictionaryStream>,
    /// Number of each stream in this entry, for its latest registration.
    stream_numbers: HashMap<StreamId, usize>,
    places: Vec<TierGroup>,
    shapes: Vec<ChainShape>,
    at_ms: u64,
}

impl Default for EntryEncoder {
    fn default() -> Self {
        Self::new()
    }
}

impl EntryEncoder {
    /// Creates an encoder without commands.
    #[must_use]
    pub fn new() -> Self {
        Self {
            head: Vec::new(),
            words: WordWriter::new(),
            streams: Vec::new(),
            stream_numbers: HashMap::new(),
            places: Vec::new(),
            shapes: Vec::new(),
            at_ms: 0,
        }
    }

    /// Returns the current size in bytes. The finished entry has up to 11 more.
    #[must_use]
    pub fn size(&self) -> usize {
        self.head.len() + 8 * self.words.written().len()
    }

    /// Returns whether no command has been added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.head.is_empty()
    }

    /// Adds a command.
    ///
    /// # Errors
    /// See [`encode`]. The entry is unchanged after an error.
    pub fn push(&mut self, command: &ShardCommand) -> Result<(), CodecError> {
        match command {
            ShardCommand::Index(command) => self.index(command),
            ShardCommand::Host(bytes) => {
                put_number(&mut self.head, 9);
                put_bytes(&mut self.head, bytes);
                Ok(())
            }
        }
    }

    /// Returns the finished entry.
    #[must_use]
    pub fn finish(self) -> Bytes {
        let mut entry = Vec::with_capacity(self.size() + 11);
        entry.push(VERSION);
        put_bytes(&mut entry, &self.head);
        self.words.append_to(&mut entry);
        entry.into()
    }

    fn index(&mut self, command: &Command) -> Result<(), CodecError> {
        match command {
            Command::Events(events) => {
                check(events)?;
                self.events(events);
            }
            Command::Register(spec, registration) => {
                self.put_msgpack(1, spec)?;
                put_number(&mut self.head, registration.0);
            }
            Command::Clear { stream, at_ms } => self.put_msgpack(13, &(stream, at_ms))?,
            Command::Unregister { worker } => {
                put_number(&mut self.head, 3);
                put_bytes(&mut self.head, worker.as_str().as_bytes());
            }
            Command::NewGeneration { stream, generation, at_ms, registration } => {
                put_number(&mut self.head, 5);
                let stream = self.stream((stream, *registration), |number| number);
                self.generation(stream, generation.0);
                self.time(*at_ms);
            }
            Command::Gap { stream, generation, first, last, policy, at_ms, registration } => {
                put_number(&mut self.head, 7);
                let stream = self.stream((stream, *registration), |number| number);
                self.generation(stream, generation.0);
                let next = std::mem::replace(&mut self.streams[stream].next_seq, last.0.wrapping_add(1));
                put_delta(&mut self.head, first.0, next);
                put_delta(&mut self.head, last.0, first.0);
                self.head.push(match policy {
                    GapPolicy::Purge => 0,
                    GapPolicy::KeepAsSuspect => 1,
                });
                self.time(*at_ms);
            }
            Command::Evict(blocks) => self.put_msgpack(11, blocks)?,
        }
        Ok(())
    }

    fn put_msgpack(&mut self, tag: u64, what: &impl serde::Serialize) -> Result<(), CodecError> {
        let bytes =
            rmp_serde::to_vec(what).map_err(|error| CodecError::InvalidDescription(error.to_string()))?;
        put_number(&mut self.head, tag);
        put_bytes(&mut self.head, &bytes);
        Ok(())
    }

    /// Returns the number of a stream, if this entry describes it with this registration.
    fn number_of(&self, id: &StreamId, registration: Registration) -> Option<usize> {
        let number = *self.stream_numbers.get(id)?;
        (self.streams[number].registration == registration).then_some(number)
    }

    /// Writes a stream's number, which `tag` combines with other bits, and the description if the stream is new.
    /// Returns the stream's number.
    fn stream(&mut self, (id, registration): (&StreamId, Registration), tag: impl Fn(u64) -> u64) -> usize {
        if let Some(number) = self.number_of(id, registration) {
            put_number(&mut self.head, tag(number as u64));
            return number;
        }
        let number = self.streams.len();
        let last = self.streams.last().map_or(0, |stream| stream.registration.0);
        self.streams.push(DictionaryStream::new(id.clone(), registration));
        self.stream_numbers.insert(id.clone(), number);
        put_number(&mut self.head, tag(number as u64));
        let name = id.worker.as_str().as_bytes();
        let mut suffix = name;
        if let Some(before) = number.checked_sub(1).map(|before| self.streams[before].name()) {
            let shared = name.iter().zip(before).take_while(|(ours, theirs)| ours == theirs).count();
            put_number(&mut self.head, shared as u64);
            suffix = &name[shared..];
        }
        put_bytes(&mut self.head, suffix);
        put_number(&mut self.head, id.dp_rank.0.into());
        put_delta(&mut self.head, registration.0, last);
        number
    }

    fn generation(&mut self, stream: usize, generation: u64) {
        let last = std::mem::replace(&mut self.streams[stream].generation, generation);
        put_delta(&mut self.head, generation, last);
    }

    fn time(&mut self, at_ms: u64) {
        put_delta(&mut self.head, at_ms, self.at_ms);
        self.at_ms = at_ms;
    }

    fn events(&mut self, events: &StreamEvents) {
        let number = self.number_of(&events.stream, events.registration);
        let known = number.map_or(0, |number| self.streams[number].generation);
        let new_generation = events.generation.0 != known;
        let (digest, many) = (events.payload_digest.is_some(), events.batches.len() != 1);
        let flags = u64::from(digest) << 1 | u64::from(new_generation) << 2 | u64::from(many) << 3;
        let stream = self.stream((&events.stream, events.registration), |number| number << 4 | flags);
        if new_generation {
            self.generation(stream, events.generation.0);
        }
        self.time(events.at_ms);
        if many {
            put_number(&mut self.head, events.batches.len() as u64);
        }
        if let Some(digest) = events.payload_digest {
            self.words.put(digest);
        }
        for batch in &events.batches {
            self.batch(stream, batch);
        }
    }

    fn batch(&mut self, stream: usize, batch: &Batch) {
        let next = std::mem::replace(&mut self.streams[stream].next_seq, batch.seq.0.wrapping_add(1));
        let jump = batch.seq.0 != next;
        put_number(&mut self.head, (batch.changes.len() as u64) << 1 | u64::from(jump));
        if jump {
            put_delta(&mut self.head, batch.seq.0, next);
        }
        let mut rest = batch.changes.as_slice();
        while let [change, later @ ..] = rest {
            rest = later;
            match change {
                Change::Stored(stored) => self.stored(stream, stored),
                Change::Removed { tier, group, hashes } => {
                    let merged =
                        later.iter().take_while(|next| self.can_merge_removals(change, next)).count();
                    let (merged, after) = later.split_at(merged);
                    rest = after;
                    self.removed(&TierGroup { tier: tier.clone(), group: *group }, hashes, merged);
                }
                Change::Cleared { tier: None } => put_number(&mut self.head, 1 | 1 << 1),
                Change::Cleared { tier: Some(tier) } => {
                    put_number(&mut self.head, 1 | 1 << 1 | 1 << 3);
                    put_tier(&mut self.head, tier, 0);
                }
                Change::Unreadable => put_number(&mut self.head, 1 | 2 << 1),
            }
        }
    }

    fn stored(&mut self, stream: usize, stored: &StoredChain) {
        let known = latest(&self.shapes, |shape| shape.matches(stored));
        let number = known.unwrap_or_else(|| {
            self.shapes.push(ChainShape::of(stored));
            self.shapes.len() - 1
        });
        let shape = &self.shapes[number];
        let parent = stored.parent.map(|parent| [parent]);
        let back = parent.as_ref().and_then(|parent| self.words.find(parent));
        let parent_form = match stored.parent {
            None => 0,
            Some(_) if stored.parent == self.streams[stream].last_stored => 1,
            Some(_) if back.is_none() => 2,
            Some(_) => 3,
        };
        let literal = shape.local_hash_count(stored.engine_hashes.len()) == Some(stored.local_hashes.len())
            && self.words.find(&stored.engine_hashes).is_none()
            && self.words.find(&stored.local_hashes).is_none();
        let columns = if !literal { 2 } else { u64::from(stored.engine_hashes.len() != 1) };
        put_number(&mut self.head, parent_form << 1 | columns << 3 | (number as u64) << 5);
        if known.is_none() {
            shape.put(&mut self.head);
        }
        match (parent_form, &parent, back) {
            (2, Some(parent), _) => self.words.put_literal(parent),
            (3, Some(_), Some(back)) => {
                put_number(&mut self.head, back as u64);
                self.words.repeat(1);
            }
            _ => {}
        }
        self.columns(columns, stored);
        self.streams[stream].last_stored =
            stored.engine_hashes.last().copied().or(self.streams[stream].last_stored);
    }

    fn columns(&mut self, form: u64, stored: &StoredChain) {
        if form == 2 {
            put_column(&mut self.head, &mut self.words, &stored.engine_hashes);
            put_column(&mut self.head, &mut self.words, &stored.local_hashes);
            return;
        }
        if form == 1 {
            put_number(&mut self.head, stored.engine_hashes.len() as u64);
        }
        self.words.put_literal(&stored.engine_hashes);
        self.words.put_literal(&stored.local_hashes);
    }

    /// Returns whether both changes remove a single block from the same place. Such removals are encoded together.
    fn can_merge_removals(&self, first: &Change, next: &Change) -> bool {
        let single = |hashes: &[EngineBlockHash]| hashes.len() == 1 && self.words.find(hashes).is_none();
        match (first, next) {
            (
                Change::Removed { tier, group, hashes },
                Change::Removed { tier: next_tier, group: next_group, hashes: next_hashes },
            ) => (tier, group) == (next_tier, next_group) && single(hashes) && single(next_hashes),
            _ => false,
        }
    }

    /// Writes a removal and, in `merged`, the removals of one block each that follow it.
    fn removed(&mut self, place: &TierGroup, hashes: &[EngineBlockHash], merged: &[Change]) {
        let known = latest(&self.places, |known| known == place);
        let number = known.unwrap_or(self.places.len());
        let form = match (merged, hashes) {
            (_, hashes) if self.words.find(hashes).is_some() => 2,
            ([], [_]) => 0,
            ([], _) => 1,
            _ => 3,
        };
        put_number(&mut self.head, 1 | form << 3 | (number as u64) << 5);
        if known.is_none() {
            place.put(&mut self.head);
            self.places.push(place.clone());
        }
        match form {
            1 => put_number(&mut self.head, hashes.len() as u64),
            2 => return put_column(&mut self.head, &mut self.words, hashes),
            3 => put_number(&mut self.head, merged.len() as u64 + 1),
            _ => {}
        }
        self.words.put_literal(hashes);
        for change in merged {
            if let Change::Removed { hashes, .. } = change {
                self.words.put_literal(hashes);
            }
        }
    }
}

/// Returns the index of a matching description among the latest ones. An older one is written again: events may each
/// name another adapter, and searching all descriptions would take quadratic time.
fn latest<T>(described: &[T], matches: impl Fn(&T) -> bool) -> Option<usize> {
    let first = described.len().saturating_sub(SEARCH_WINDOW);
    described[first..].iter().rposition(matches).map(|at| first + at)
}

/// Returns an error if events cannot be encoded. Runs before anything is written, so that the entry stays unchanged.
fn check(events: &StreamEvents) -> Result<(), CodecError> {
    for change in events.batches.iter().flat_map(|batch| &batch.changes) {
        let tier = match change {
            Change::Stored(stored) => Some(&stored.tier),
            Change::Removed { tier, .. } => Some(tier),
            Change::Cleared { tier } => tier.as_ref(),
            Change::Unreadable => None,
        };
        if let Some(Tier::Other(name)) = tier {
            check_tier_name(name)?;
        }
    }
    Ok(())
}
