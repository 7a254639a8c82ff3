//! The public methods that change an index. An entry is one block that a stream holds in one tier
//! and KV-cache group.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::batch_digest::batch_digest;
use super::{ApplyError, EvictError, KvIndex, RegisterError, ShardWriter};
use crate::command::{Batch, Command, StreamEvents};
use crate::event::{BlockStored, EventBatch, KvEvent, StreamHasher};
use crate::ids::{BatchSeq, Generation, StreamId, WorkerId};
use crate::index::outcome::{ChangeEvent, Outcome};
use crate::limits::MAX_DP_RANKS;
use crate::version::Version;
use crate::worker::WorkerSpec;

/// One divisor for each round of `evict_to`: the round targets `max_bytes - max_bytes / divisor`
/// bytes. The margin is needed because the memory freed per entry is only an estimate, so a round
/// may fall short. The last round targets 0 bytes, and evicts all blocks.
const MARGIN_DIVISORS: [usize; 10] = [128, 64, 32, 16, 8, 8, 4, 4, 2, 1];

impl KvIndex {
    /// Adds a worker, so that its batches can be applied and queries list it. Registering an equal
    /// description again has no effect.
    ///
    /// # Errors
    /// The index is unchanged after an error.
    /// - [`RegisterError::Invalid`] if a name is invalid or the engine is too old, see
    ///   [`WorkerSpec::validate`].
    /// - [`RegisterError::Conflict`] if the id is registered with another description. For another
    ///   engine under the same id, call [`unregister`](Self::unregister) first. To change an
    ///   engine's description and keep its blocks, [`apply`](Self::apply) the command
    ///   [`Command::register`].
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// let index = KvIndex::default();
    /// let worker = WorkerId::new("vllm-0")?;
    /// index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    ///
    /// let again = index.register(WorkerSpec::new(worker, "qwen"));
    /// assert!(matches!(again, Err(RegisterError::Conflict { .. })));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn register(&self, worker: WorkerSpec) -> Result<(), RegisterError> {
        let mut writer = self.shard(&worker.id).writer();
        if writer.needs_registration(&worker)? {
            apply_or_recover(&mut writer, &Command::register(worker), None);
        }
        Ok(())
    }

    /// Removes a worker with its streams and blocks. O(its entries).
    ///
    /// # Errors
    /// Returns [`ApplyError::UnknownWorker`] if the worker is not registered.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// index.unregister(&worker)?;
    /// assert_eq!(index.entry_count(), 0);
    /// assert!(index.unregister(&worker).is_err());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn unregister(&self, worker: &WorkerId) -> Result<(), ApplyError> {
        let mut writer = self.shard(worker).writer();
        let worker = worker.clone();
        if writer.worker(&worker).is_none() {
            return Err(ApplyError::UnknownWorker { worker });
        }
        apply_or_recover(&mut writer, &Command::Unregister { worker }, None);
        Ok(())
    }

    /// Hashes and applies a batch that a registered worker has published with the number `seq`.
    /// Returns the counts of what it changed. O(its tokens + blocks that it drops).
    ///
    /// Pass every batch in order, also empty ones, because the numbers show restarts and gaps:
    ///
    /// | `seq` | meaning | earlier blocks of the stream | [coverage](crate::Coverage) |
    /// |---|---|---|---|
    /// | the next number; 0 at first | | stay | unchanged |
    /// | the last number, with the same events and timestamp | a duplicate, which is ignored | stay | unchanged |
    /// | otherwise, not above the last number | the engine has restarted | are dropped | complete if `seq` is 0, else incomplete |
    /// | above the next number | batches are missing | are dropped | incomplete |
    ///
    /// So you can retry the last batch, but an older one looks like a restart. Set each batch's
    /// [timestamp](EventBatch::engine_time_ms), which distinguishes equal batches of two runs of an
    /// engine. A restart is missed if the first batch that you receive after it has exactly the
    /// next number. For replays, and to keep blocks after a gap, use [`apply`](Self::apply).
    ///
    /// # Errors
    /// After these errors the index is unchanged:
    /// - [`ApplyError::UnknownWorker`] if the worker is not registered.
    /// - [`ApplyError::RankTooHigh`] if the stream's rank is [`MAX_DP_RANKS`] or more.
    /// - [`ApplyError::OtherRank`] if the batch [states a rank](EventBatch::dp_rank) that differs
    ///   from the stream's. Use the rank that the engine states even if you register each
    ///   data-parallel rank as a separate worker.
    ///
    /// After these, the batch has been applied as far as possible. Report the error and continue
    /// with the next batch:
    /// - [`ApplyError::BlocksRefused`] if blocks exceed one of the [limits](crate::limits).
    /// - [`ApplyError::TokenCount`] if the tokens of an event do not fill its blocks.
    ///
    /// # Panics
    /// Panics only because of a bug. The index has then dropped the worker's blocks, and can be
    /// used again.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// let index = KvIndex::default();
    /// let worker = WorkerId::new("vllm-0")?;
    /// let stream = StreamId::new(worker.clone(), DpRank(0));
    /// let stored = BlockStored::new(vec![EngineBlockHash(11)], vec![1, 2, 3, 4], 4);
    /// let batch = EventBatch::new(vec![KvEvent::BlockStored(stored)]);
    ///
    /// let too_early = index.apply_batch(&stream, BatchSeq(0), &batch);
    /// assert!(matches!(too_early, Err(ApplyError::UnknownWorker { .. })));
    ///
    /// index.register(WorkerSpec::new(worker, "llama"))?;
    /// assert_eq!(index.apply_batch(&stream, BatchSeq(0), &batch)?.stored, 1);
    ///
    /// // Batch 1 is lost. It may have removed the block, so the index drops it.
    /// let outcome = index.apply_batch(&stream, BatchSeq(2), &EventBatch::default())?;
    /// assert_eq!((outcome.jumps, outcome.dropped), (1, 1));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn apply_batch(
        &self,
        stream: &StreamId,
        seq: BatchSeq,
        batch: &EventBatch,
    ) -> Result<Outcome, ApplyError> {
        let mut writer = self.shard(&stream.worker).writer();
        let events = writer.batch_events(stream, seq, batch)?;
        let outcome = apply_or_recover(&mut writer, &Command::Events(events), None);
        drop(writer);
        check_applied_batch(stream, batch, outcome)
    }

    /// Returns a hasher for a stream's next batch of `generation`, or `None` if its worker is not
    /// registered. The hasher knows the block sizes that the index has seen in that generation.
    /// [`apply`](Self::apply) has an example.
    #[must_use]
    pub fn stream_hasher(&self, stream: &StreamId, generation: Generation) -> Option<StreamHasher> {
        let index = self.shard(&stream.worker).read();
        index.workers.stream_hasher(stream, generation)
    }

    /// Applies a command, and returns the counts of what it changed. O(blocks that it lists, drops,
    /// or assigns a position in a prompt).
    ///
    /// Most programs need only [`register`](Self::register), [`apply_batch`](Self::apply_batch) and
    /// [`unregister`](Self::unregister). A command says more: it names the generation of its
    /// batches, so it can be repeated safely, and it can report a restart or a gap. Commands can
    /// also be serialized, and the same commands build the same index, so they serve for logs and
    /// replicas.
    ///
    /// A command cannot fail, because every replica must treat it alike. A command that cannot be
    /// applied to the index's current state is ignored and counted, so check
    /// [`Outcome::unknown_worker`], [`Outcome::stale`] and [`Outcome::refused`].
    ///
    /// # Panics
    /// Panics only because of a bug. The index has then dropped the worker's blocks, and can be
    /// used again.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// use kvindex_core::command::{Batch, StreamEvents};
    /// use kvindex_core::ids::Generation;
    ///
    /// // Raise the generation with each engine restart. Otherwise its new batches would count as duplicates.
    /// let generation = Generation(0);
    /// let removed = KvEvent::BlockRemoved(BlockRemoved::new(vec![EngineBlockHash(12)]));
    /// let mut hasher = index.stream_hasher(&stream, generation).ok_or("not registered")?;
    /// let changes = hasher.hash(&EventBatch::new(vec![removed]));
    /// let batch = Batch::new(BatchSeq(1), changes);
    /// let command = Command::Events(StreamEvents::new(stream, generation, [batch].into()));
    ///
    /// assert_eq!(index.apply(&command).removed, 1);
    /// // A replay delivers the batch again.
    /// assert_eq!(index.apply(&command).duplicates, 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use = "a command that does not fit the index is ignored, and only the outcome shows that"]
    pub fn apply(&self, command: &Command) -> Outcome {
        apply_or_recover(&mut self.shard(command.worker()).writer(), command, None)
    }

    /// Evicts blocks until the index takes at most `max_bytes`, as [`bytes`](Self::bytes) counts
    /// them. The number of evicted entries is in [`Outcome::evicted`].
    ///
    /// The largest tenants lose blocks first. Within a shard, the least recently stored blocks are
    /// evicted first. The engines still hold them, so the affected streams are
    /// [incomplete](crate::Coverage::Incomplete) from then on: their matches may be too short. The
    /// index reads no clock, so [`explain`](Self::explain) reports the time of the stream's last
    /// batch as the time of an eviction.
    ///
    /// If the index fits, this costs as much as `bytes`. Otherwise it takes up to ten rounds of
    /// O(entries), and usually ends somewhat below `max_bytes`. Queries continue meanwhile, but
    /// writes are blocked on one shard at a time. In an async program, call it on a thread that may
    /// block. For an index with replicas, use [`plan_eviction_to`](Self::plan_eviction_to).
    ///
    /// Each round that falls short is followed by one that aims as low or lower. The ninth aims at
    /// half of `max_bytes`, and the tenth evicts all blocks. So the index can end far below
    /// `max_bytes`, or empty, if much of its memory cannot be evicted, or if other threads store
    /// blocks as fast as they are evicted.
    ///
    /// # Errors
    /// Returns an [`EvictError`] if the index is still too large after all its blocks were evicted.
    /// Workers and the [journal of removals](crate::IndexLimits::journal_removals), by default up
    /// to 2 MiB, cannot be evicted. Blocks that other threads store during the last round count
    /// too.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// assert_eq!(index.evict_to(64 << 20)?.evicted, 0);
    ///
    /// // No index fits into 100 bytes.
    /// let error = index.evict_to(100).unwrap_err();
    /// assert_eq!(error.evicted, 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn evict_to(&self, max_bytes: usize) -> Result<Outcome, EvictError> {
        let mut outcome = Outcome::default();
        let mut bytes = self.bytes();
        for divisor in MARGIN_DIVISORS {
            if bytes <= max_bytes {
                break;
            }
            for command in self.plan_eviction_to(max_bytes - max_bytes / divisor) {
                outcome += self.apply(&command);
            }
            bytes = self.bytes();
        }
        if bytes > max_bytes {
            return Err(EvictError {
                bytes,
                max_bytes,
                evicted: outcome.evicted,
            });
        }
        Ok(outcome)
    }

    /// Returns the commands of one round of [`evict_to`](Self::evict_to), without applying them;
    /// none if the index fits.
    ///
    /// Replicas hold the same blocks in different amounts of memory, so they would diverge if each
    /// evicted by itself. Let one replica plan, and apply the commands to all. The plan is an
    /// estimate: check [`bytes`](Self::bytes) afterwards, and plan again with a lower size if
    /// necessary. O(entries); blocks writes to one shard at a time.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// let replica = KvIndex::restore(&index.snapshot(), IndexLimits::default())?;
    /// for command in index.plan_eviction_to(0) {
    ///     assert_eq!(index.apply(&command), replica.apply(&command));
    /// }
    /// assert_eq!(replica.entry_count(), 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn plan_eviction_to(&self, max_bytes: usize) -> Vec<Command> {
        let index = self.internal();
        let mut commands = Vec::new();
        for (shard, limit) in index.shard_limits(max_bytes) {
            commands.extend(index.plan_shard_eviction(shard, &limit, usize::MAX, 0));
        }
        for command in &mut commands {
            if let Command::Evict(blocks) = command {
                let stamp = self.stream(&blocks.stream).unwrap_or_default();
                blocks.at_ms = stamp.applied_at_ms;
            }
        }
        commands
    }
}

/// The logic of [`KvIndex::register`] and [`KvIndex::apply_batch`], shared with the replicated
/// index.
impl ShardWriter<'_> {
    /// Returns true if `worker` is not registered yet, and false if it is registered with an
    /// identical description.
    pub(crate) fn needs_registration(&self, worker: &WorkerSpec) -> Result<bool, RegisterError> {
        worker.validate()?;
        match self.worker(&worker.id) {
            None => Ok(true),
            Some((known, _)) if *known == *worker => Ok(false),
            Some(_) => Err(RegisterError::Conflict {
                worker: worker.id.clone(),
            }),
        }
    }

    /// Hashes the next batch of a stream. A batch number that is not above the last one starts a
    /// new generation, unless the batch repeats the last one.
    pub(crate) fn batch_events(
        &self,
        stream: &StreamId,
        seq: BatchSeq,
        batch: &EventBatch,
    ) -> Result<StreamEvents, ApplyError> {
        check_rank(stream, batch)?;
        let stamp = self.stream(stream).unwrap_or_default();
        if stamp.applied == Some(seq) {
            let events = self.hash_batch(stream, stamp.generation, seq, batch)?;
            if events.payload_digest == stamp.payload_digest {
                // Within the current generation, the index ignores the batch as a duplicate.
                return Ok(events);
            }
        }
        let has_restarted = stamp.applied.is_some_and(|applied| seq <= applied);
        let generation = Generation(stamp.generation.0.saturating_add(has_restarted.into()));
        self.hash_batch(stream, generation, seq, batch)
    }

    fn hash_batch(
        &self,
        stream: &StreamId,
        generation: Generation,
        seq: BatchSeq,
        batch: &EventBatch,
    ) -> Result<StreamEvents, ApplyError> {
        let Some(mut hasher) = self.stream_hasher(stream, generation) else {
            let worker = stream.worker.clone();
            return Err(ApplyError::UnknownWorker { worker });
        };
        let mut changes = hasher.learn_groups(batch);
        // These first changes stay out of the digest, because a retry no longer has them.
        let first_event = changes.len();
        hasher.hash_events(batch, &mut changes);
        let digest = batch_digest(batch.engine_time_ms, &changes[first_event..]);
        let events = StreamEvents::new(stream.clone(), generation, [Batch { seq, changes }].into());
        Ok(events
            .with_at_ms(batch.engine_time_ms)
            .with_payload_digest(Some(digest)))
    }
}

/// Returns the outcome of an applied batch, or an error if the index ignored part of the batch.
pub(crate) fn check_applied_batch(
    stream: &StreamId,
    batch: &EventBatch,
    outcome: Outcome,
) -> Result<Outcome, ApplyError> {
    if outcome.refused > 0 {
        return Err(ApplyError::BlocksRefused {
            stream: stream.clone(),
            blocks: outcome.refused,
        });
    }
    check_token_counts(stream, batch)?;
    Ok(outcome)
}

/// Applies a command with the semantics of the newest cluster version. On a panic, repairs the
/// shard and resumes unwinding.
pub(super) fn apply_or_recover(
    writer: &mut ShardWriter<'_>,
    command: &Command,
    on_change: Option<&mut dyn FnMut(ChangeEvent<'_>)>,
) -> Outcome {
    let apply = AssertUnwindSafe(|| writer.apply(command, Version::NEWEST, on_change));
    catch_unwind(apply).unwrap_or_else(|panic| {
        writer.recover(command, Version::NEWEST);
        resume_unwind(panic)
    })
}

fn check_rank(stream: &StreamId, batch: &EventBatch) -> Result<(), ApplyError> {
    if stream.dp_rank.0 >= MAX_DP_RANKS {
        let stream = stream.clone();
        return Err(ApplyError::RankTooHigh { stream });
    }
    match batch.dp_rank {
        Some(stated) if stated != stream.dp_rank => Err(ApplyError::OtherRank {
            stream: stream.clone(),
            stated,
        }),
        _ => Ok(()),
    }
}

/// Returns an error for the first event whose tokens do not fill its blocks.
fn check_token_counts(stream: &StreamId, batch: &EventBatch) -> Result<(), ApplyError> {
    for event in &batch.events {
        if let KvEvent::BlockStored(stored) = event
            && !has_valid_token_count(stored)
        {
            return Err(ApplyError::TokenCount {
                stream: stream.clone(),
                tokens: stored.token_ids.len(),
                blocks: stored.block_hashes.len(),
                block_size: stored.block_size,
            });
        }
    }
    Ok(())
}

/// Returns true if an event's token count is consistent with its blocks. Two mismatches are valid:
/// offload tiers announce blocks without tokens, and KV-cache groups of hybrid models announce more
/// tokens than their blocks hold.
fn has_valid_token_count(stored: &BlockStored) -> bool {
    let has_both = !stored.token_ids.is_empty() && !stored.block_hashes.is_empty();
    !has_both || stored.tokens_fill_blocks()
}
