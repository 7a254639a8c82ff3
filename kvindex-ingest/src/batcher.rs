//! Builds index commands from the actions of the sequencer, which puts the batches of a stream in
//! order. Consecutive batches of one stream share a command, because each command takes the index
//! lock once.

use std::ops::RangeInclusive;

use kvindex_core::command::{Batch, GapPolicy, SnapshotPart, StreamEvents};
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::{BatchSeq, Command, StreamId};

use super::limits::{MAX_BLOCKS_PER_COMMAND, MAX_BYTES_PER_COMMAND, MAX_PROPOSAL_BLOCKS};

/// Maximum time span of the batches in one command, because they all share the first batch's
/// timestamp.
const MAX_COMMAND_SPAN_MS: u64 = 1000;

/// A stream, and the worker registration for which it is followed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RegisteredStream<'a> {
    pub(crate) id: &'a StreamId,
    pub(crate) registration: Registration,
}

/// Collects, in order, the commands of one proposal: those that are submitted to the index
/// together.
#[derive(Debug, Default)]
pub(crate) struct Batcher {
    commands: Vec<Command>,
    /// Size of the last command; `None` if it takes no more batches.
    open: Option<CommandSize>,
    size: CommandSize,
}

/// Number of blocks, and size of the log entry in bytes.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct CommandSize {
    blocks: usize,
    bytes: usize,
}

impl CommandSize {
    fn plus(self, other: Self) -> Self {
        Self {
            blocks: self.blocks + other.blocks,
            bytes: self.bytes + other.bytes,
        }
    }
}

impl Batcher {
    /// Adds one hashed batch with the digest of its payload. A batch over the command limits gets a
    /// command of its own.
    pub(crate) fn batch(
        &mut self,
        stream: RegisteredStream<'_>,
        generation: Generation,
        batch: Batch,
        digest: u64,
        at_ms: u64,
    ) {
        let size = CommandSize {
            blocks: batch.blocks(),
            bytes: batch.entry_bytes(),
        };
        self.size = self.size.plus(size);
        if let Some(open) = self.open.map(|open| open.plus(size))
            && open.blocks <= MAX_BLOCKS_PER_COMMAND
            && open.bytes <= MAX_BYTES_PER_COMMAND
            && let Some(Command::Events(events)) = self.commands.last_mut()
            && events.stream == *stream.id
            && events.registration == stream.registration
            && events.generation == generation
            && events.at_ms.abs_diff(at_ms) < MAX_COMMAND_SPAN_MS
        {
            events.batches.push(batch);
            events.payload_digest = Some(digest);
            self.open = Some(open);
            return;
        }
        let events = StreamEvents::new(stream.id.clone(), generation, vec![batch].into())
            .with_at_ms(at_ms)
            .with_payload_digest(Some(digest))
            .with_registration(stream.registration);
        self.commands.push(Command::Events(events));
        self.open = Some(size);
    }

    /// Adds the start of a new generation, which marks an engine restart.
    pub(crate) fn new_generation(
        &mut self,
        stream: RegisteredStream<'_>,
        generation: Generation,
        at_ms: u64,
    ) {
        self.open = None;
        self.commands.push(Command::NewGeneration {
            stream: stream.id.clone(),
            generation,
            at_ms,
            registration: stream.registration,
        });
    }

    /// Adds a gap: a range of batches that were lost.
    pub(crate) fn gap(
        &mut self,
        stream: RegisteredStream<'_>,
        generation: Generation,
        lost: RangeInclusive<BatchSeq>,
        policy: GapPolicy,
        at_ms: u64,
    ) {
        self.open = None;
        self.commands.push(Command::Gap {
            stream: stream.id.clone(),
            generation,
            first: *lost.start(),
            last: *lost.end(),
            policy,
            at_ms,
            registration: stream.registration,
        });
    }

    /// Adds a part of a snapshot of the engine.
    pub(crate) fn snapshot_part(&mut self, part: SnapshotPart) {
        self.open = None;
        self.size = self.size.plus(CommandSize {
            blocks: part.batch.blocks(),
            bytes: part.entry_bytes(),
        });
        self.commands.push(Command::Snapshot(part));
    }

    /// Returns true if the commands must be taken before more are added.
    pub(crate) fn is_full(&self, max_bytes: usize) -> bool {
        self.size.blocks >= MAX_PROPOSAL_BLOCKS || self.size.bytes >= max_bytes
    }

    /// Returns the size of the commands in a log entry, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.size.bytes
    }

    /// Removes and returns all commands.
    pub(crate) fn take(&mut self) -> Vec<Command> {
        self.open = None;
        self.size = CommandSize::default();
        std::mem::take(&mut self.commands)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_core::command::Change;
    use kvindex_core::ids::Group;
    use kvindex_core::{DpRank, EngineBlockHash, Tier, WorkerId};

    fn stream(name: &str) -> StreamId {
        StreamId {
            worker: WorkerId::new(name).unwrap(),
            dp_rank: DpRank(0),
        }
    }

    fn registered(id: &StreamId, registration: u64) -> RegisteredStream<'_> {
        RegisteredStream {
            id,
            registration: Registration(registration),
        }
    }

    fn add(batcher: &mut Batcher, name: &str, generation: u64, seq: u64, blocks: usize) {
        let hashes = (0..blocks as u64).map(EngineBlockHash).collect();
        let changes = vec![Change::removed(Tier::Device, Group(0), hashes)].into();
        let batch = Batch::new(BatchSeq(seq), changes);
        batcher.batch(
            registered(&stream(name), 1),
            Generation(generation),
            batch,
            100 + seq,
            1,
        );
    }

    fn shape(commands: &[Command]) -> Vec<String> {
        let show = |command: &Command| match command {
            Command::Events(events) => {
                let seqs: Vec<_> = events
                    .batches
                    .iter()
                    .map(|batch| batch.seq.to_string())
                    .collect();
                let last = events.batches.last().map(|batch| 100 + batch.seq.0);
                assert_eq!(
                    events.payload_digest, last,
                    "the digest is the last batch's"
                );
                format!(
                    "{} {} {}",
                    events.stream.worker,
                    events.generation,
                    seqs.join(",")
                )
            }
            Command::Gap { first, last, .. } => format!("gap {first}-{last}"),
            other => format!("{other:?}"),
        };
        commands.iter().map(show).collect()
    }

    #[test]
    fn consecutive_batches_of_one_stream_and_generation_share_a_command() {
        let mut batcher = Batcher::default();
        add(&mut batcher, "a", 0, 0, 1);
        add(&mut batcher, "a", 0, 1, 1);
        add(&mut batcher, "b", 0, 5, 1);
        add(&mut batcher, "a", 0, 2, 1);
        add(&mut batcher, "a", 1, 0, 1);
        batcher.gap(
            registered(&stream("a"), 1),
            Generation(1),
            BatchSeq(1)..=BatchSeq(3),
            GapPolicy::Purge,
            1,
        );
        add(&mut batcher, "a", 1, 4, 1);
        let expected = ["a 0 0,1", "b 0 5", "a 0 2", "a 1 0", "gap 1-3", "a 1 4"];
        assert_eq!(shape(&batcher.take()), expected);
        assert!(batcher.take().is_empty());
    }

    #[test]
    fn batches_for_another_registration_do_not_share_a_command() {
        let mut batcher = Batcher::default();
        let stream = stream("a");
        let generation = Generation(0);
        for (seq, registration) in [(0, 4), (0, 9), (1, 9)] {
            let batch = Batch::new(BatchSeq(seq), Vec::new().into());
            batcher.batch(
                registered(&stream, registration),
                generation,
                batch,
                100 + seq,
                1,
            );
        }
        assert_eq!(shape(&batcher.take()), ["a 0 0", "a 0 0,1"]);
    }

    #[test]
    fn a_full_command_is_closed() {
        let mut batcher = Batcher::default();
        add(&mut batcher, "a", 0, 0, MAX_BLOCKS_PER_COMMAND);
        add(&mut batcher, "a", 0, 1, 1);
        assert_eq!(shape(&batcher.take()), ["a 0 0", "a 0 1"]);

        let mut seq = 0;
        while batcher.bytes() <= MAX_BYTES_PER_COMMAND {
            add(&mut batcher, "a", 0, seq, 0);
            seq += 1;
        }
        assert_eq!(
            batcher.take().len(),
            2,
            "batches without blocks count by their bytes"
        );
    }
}
