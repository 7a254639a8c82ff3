//! Turns the actions of the sequencer, which orders one engine rank's event batches, into commands
//! for the index: decodes, checks and hashes the batches.

use std::ops::RangeInclusive;

use kvindex_core::command::{Batch, Changes, GapPolicy};
use kvindex_core::engine::GroupKind;
use kvindex_core::ids::Generation;
use kvindex_core::limits::MAX_BATCH_BYTES;
use kvindex_core::{BatchSeq, EventBatch, KvEvent, StreamHasher, Tier};

use super::StreamTask;
use crate::decode::{DecodeError, DecodedBatch, decode};
use crate::error::catch_panic;
use crate::profile_check::HashCheck;
use crate::warnings::Warning;

impl StreamTask {
    /// Decodes and hashes a batch, and adds it to the commands that are submitted to the index
    /// next.
    pub(super) fn add_batch(
        &mut self,
        generation: Generation,
        seq: BatchSeq,
        digest: u64,
        payload: &[u8],
    ) {
        let error = match catch_panic(|| self.decode_changes(payload)) {
            Ok(Ok((changes, engine_ms))) => {
                let batch = Batch::new(seq, changes);
                let bytes = batch.entry_bytes();
                if bytes <= MAX_BATCH_BYTES {
                    self.shared.counters.applied.add(1);
                    let unix_ms = self.shared.environment.unix_ms();
                    // Use the engine's timestamp for a replayed batch, which may be hours old.
                    let is_old =
                        self.replayed_seq.take() == Some(seq) && (1..unix_ms).contains(&engine_ms);
                    let at_ms = if is_old { engine_ms } else { unix_ms };
                    return self.batcher.batch(
                        self.source.registered_stream(),
                        generation,
                        batch,
                        digest,
                        at_ms,
                    );
                }
                self.shared.counters.too_large.add(1);
                format!("{bytes} bytes exceed the limit of {MAX_BATCH_BYTES} for one batch")
            }
            Ok(Err(error)) => error.to_string(),
            Err(panic) => format!("the decoder panicked: {panic}"),
        };
        if self.status.warnings.add(Warning::Unreadable) {
            tracing::warn!(stream = %self.source.stream, %seq, error, "event batch skipped; its events are lost");
        }
        // The skipped batch still consumes its sequence number, so record it as a gap.
        self.record_gap(generation, seq..=seq);
    }

    /// Decodes a payload, and returns its index changes and the engine's timestamp.
    fn decode_changes(&mut self, payload: &[u8]) -> Result<(Changes, u64), DecodeError> {
        let decoded =
            decode(payload).inspect_err(|error| self.shared.counters.count_decode_error(error))?;
        self.shared.counters.count_decoded(&decoded);
        self.check_events(&decoded);
        self.check_block_size(&decoded.batch);
        self.check_hashes(&decoded.batch);
        let mut changes = self.hasher.hash(&decoded.batch);
        if let Some(index) = self.sink.index() {
            let recovery = &self.shared.recovery;
            let inserted =
                recovery.insert_prefixes(index, &self.source.stream, &self.hasher, &mut changes);
            self.shared.counters.count_recovered(inserted);
        }
        Ok((changes, decoded.batch.engine_time_ms))
    }

    /// Logs a warning if events were skipped.
    fn check_events(&self, decoded: &DecodedBatch) {
        let stream = &self.source.stream;
        let endpoint = &self.source.endpoint;
        if let Some(error) = &decoded.skip_error
            && self.status.warnings.add(Warning::Unreadable)
        {
            tracing::warn!(%stream, endpoint, %error, "cannot decode event; skipped");
        }
        if let Some(name) = &decoded.unknown_type
            && self.status.warnings.add(Warning::UnknownEvents)
        {
            tracing::warn!(%stream, endpoint, event = name, "event type is unknown or not about KV blocks; skipped");
        }
    }

    /// Logs a warning if a block size differs from the registered one. For a model with several
    /// KV-cache groups, the registered size is that of full attention.
    fn check_block_size(&self, batch: &EventBatch) {
        let Some(registered) = self.source.block_size else {
            return;
        };
        let mut sizes = batch.events.iter().filter_map(|event| match event {
            KvEvent::BlockStored(stored)
                if stored.tier == Tier::Device && stored.block_size > 0 =>
            {
                matches!(stored.kind, None | Some(GroupKind::Full)).then_some(stored.block_size)
            }
            _ => None,
        });
        if let Some(announced) = sizes.find(|size| *size != registered)
            && self.status.warnings.add(Warning::BlockSize)
        {
            let stream = &self.source.stream;
            tracing::warn!(%stream, announced, registered, "the engine's block size differs from the registered one");
        }
    }

    /// Checks the engine's block hashes against its configured hash profile (algorithm and seed).
    /// This needs the tokens, so it runs before they are replaced by the index's hashes.
    fn check_hashes(&mut self, batch: &EventBatch) {
        if let Some(update) = self
            .check
            .as_mut()
            .and_then(|check| check.check_batch(batch))
        {
            self.status.set_hash_check(update.state);
            update.log(&self.source.stream);
        }
    }

    pub(super) fn new_generation(&mut self, generation: Generation) {
        if let Some(check) = &mut self.check {
            check.restart();
            self.status.set_hash_check(HashCheck::Unchecked);
        }
        self.hasher = StreamHasher::new(self.source.profile);
        self.shared.counters.new_generations.add(1);
        tracing::info!(stream = %self.source.stream, %generation, "new generation; earlier blocks removed");
        self.batcher.new_generation(
            self.source.registered_stream(),
            generation,
            self.shared.environment.unix_ms(),
        );
    }

    pub(super) fn gap(&mut self, generation: Generation, lost: RangeInclusive<BatchSeq>) {
        let first = *lost.start();
        let last = *lost.end();
        tracing::warn!(stream = %self.source.stream, %generation, %first, %last, "event batches are lost");
        self.record_gap(generation, lost);
    }

    fn record_gap(&mut self, generation: Generation, lost: RangeInclusive<BatchSeq>) {
        let first = *lost.start();
        let last = *lost.end();
        self.shared.counters.gaps.add(1);
        self.shared
            .counters
            .gap_batches
            .add((last.0 - first.0).saturating_add(1));
        self.status.count_gap();
        self.snapshots.check_soon();
        // If batch 0 is lost, ignore the configured gap policy: no blocks were stored since the
        // engine's start, so there are none to keep.
        let policy = if first == BatchSeq(0) {
            GapPolicy::Purge
        } else {
            self.source.gap_policy
        };
        self.batcher.gap(
            self.source.registered_stream(),
            generation,
            lost,
            policy,
            self.shared.environment.unix_ms(),
        );
    }
}
