//! Applies commands to the index, and passes their changes on to watchers and statistics.
//!
//! If a command panics, the panic is caught, and only the blocks of that command's worker are
//! dropped. An uncaught panic would crash every replica, and again on each replay of the log. See
//! decision 0033.

use std::sync::Arc;

use kvindex_core::internal::{ChangeEvent, Recovery, ShardWriter, Version};
use kvindex_core::state::WorkerStreams;
use kvindex_core::{Command, KvIndex, Outcome, StreamId};
use kvindex_net::catch_panic;

use super::feed::FeedCollector;
use super::{Node, in_place, unix_ms};
use crate::hits::{BlockChanges, ModelHits};

/// Maximum number of commands whose changes are buffered before delivery. Bounds the memory of
/// these changes.
const MAX_PENDING: usize = 256;

/// The writer of one shard. Call [`finish`](Self::finish) after the last command.
pub(super) struct NodeWriter<'a> {
    node: &'a Node,
    pub(super) shard: ShardWriter<'a>,
    /// Changes buffered until the shard is unlocked, because their receivers take locks of their
    /// own.
    watched: Vec<FeedCollector>,
    counted: Vec<(BlockChanges, Arc<ModelHits>)>,
}

impl<'a> NodeWriter<'a> {
    /// Acquires the shard's writer, blocking until any other writer finishes.
    pub(super) fn new(node: &'a Node, index: &'a KvIndex, shard: u16) -> Self {
        let shard = index
            .internal()
            .try_writer(shard)
            .unwrap_or_else(|| in_place(|| index.internal().writer(shard)));
        Self {
            node,
            shard,
            watched: Vec::new(),
            counted: Vec::new(),
        }
    }

    /// Applies a command for a worker of the shard. `version` is the cluster version, which selects
    /// the rules for applying a log entry.
    pub(super) fn apply(&mut self, command: &Command, version: Version) -> Outcome {
        if self.watched.len().max(self.counted.len()) >= MAX_PENDING {
            self.pass_on();
        }
        let Node {
            feed,
            hits,
            metrics,
            ..
        } = self.node;
        let worker = self.shard.worker(command.worker()).map(|(spec, _)| spec);
        let mut watched = feed
            .is_watched()
            .then(|| feed.collector(&self.shard, command));
        let mut counted = worker.clone().and_then(|worker| {
            let hits = hits.get(&worker.tenant, &worker.model)?;
            Some((hits.collector(worker), hits))
        });
        let mut on_change = |event: ChangeEvent<'_>| {
            watched.iter_mut().for_each(|changes| changes.record(event));
            counted
                .iter_mut()
                .for_each(|(changes, _)| changes.record(event));
        };
        let applied = catch_panic(|| self.shard.apply(command, version, Some(&mut on_change)));
        self.watched.extend(watched);
        let outcome = match applied {
            Ok(outcome) => outcome,
            Err(panic) => return in_place(|| self.recover(command, version, &panic.to_string())),
        };
        if let (Some((changes, _)), Command::Events(events)) = (&mut counted, command) {
            changes.read_events(events);
            changes.read_capacity(|| self.shard.stream_entry_count(&events.stream));
        }
        self.counted.extend(counted);
        if outcome.jumps > 0 {
            tracing::warn!(worker = %command.worker(), "batch numbers jumped without a gap; dropped the stream's blocks");
        }
        metrics.record_outcome(&outcome);
        if let Some(worker) = worker.filter(|_| outcome.evicted > 0) {
            metrics.record_eviction(&worker.tenant, outcome.evicted);
        }
        outcome
    }

    /// Delivers the remaining changes, and releases the shard to the next writer.
    pub(super) fn finish(mut self) {
        self.pass_on();
    }

    /// Unlocks the shard for readers, and delivers the buffered changes. Other writers still wait,
    /// so changes stay in order.
    fn pass_on(&mut self) {
        self.shard.unlock();
        self.watched
            .drain(..)
            .for_each(|changes| self.node.feed.send(changes));
        for (changes, hits) in self.counted.drain(..) {
            if let Err(panic) = catch_panic(|| hits.apply(&changes, self.node.unix_ms())) {
                self.node.metrics.record_panic();
                tracing::error!(
                    model = hits.model,
                    %panic,
                    "hit statistics panicked; they may be wrong"
                );
            }
        }
    }

    /// Rebuilds the shard after the command `failed` panicked. O(shard).
    fn recover(&mut self, failed: &Command, version: Version, panic: &str) -> Outcome {
        let worker = failed.worker();
        self.node.metrics.record_panic();
        tracing::error!(%worker, panic, "applying a command panicked; dropping the worker's blocks; report this bug");
        let recovered = catch_panic(|| self.shard.recover(failed, version));
        let Recovery { lost, error, .. } = recovered.unwrap_or_else(|panic| {
            // Abort: without the last applied batch of each event stream, this node could accept
            // different batches than its peers.
            tracing::error!(%worker, %panic, "recovery of workers and stream positions panicked; aborting the process");
            std::process::abort()
        });
        if let Some(error) = error {
            tracing::error!(
                error,
                "copying the other workers' blocks failed; dropping all blocks of the shard"
            );
        }
        self.pass_on();
        lost.iter().for_each(|lost| self.report_lost_blocks(lost));
        let dropped = lost.iter().map(WorkerStreams::entries).sum::<usize>() as u64;
        let mut outcome = Outcome::default();
        outcome.dropped = dropped;
        self.node.metrics.record_outcome(&outcome);
        outcome
    }

    /// Notifies watchers and the hit statistics that a worker's blocks were dropped.
    fn report_lost_blocks(&self, lost: &WorkerStreams) {
        let spec = &lost.worker;
        if let Some(hits) = self.node.hits.get(&spec.tenant, &spec.model) {
            hits.reset_worker(&spec.id);
        }
        for (dp_rank, _, blocks) in &lost.streams {
            let stream = StreamId {
                worker: spec.id.clone(),
                dp_rank: *dp_rank,
            };
            let clear = Command::Clear {
                stream: stream.clone(),
                at_ms: unix_ms(),
            };
            let mut changes = self.node.feed.collector(&self.shard, &clear);
            changes.record(ChangeEvent::Cleared {
                stream: &stream,
                tier: None,
                blocks: *blocks as u64,
            });
            self.node.feed.send(changes);
        }
    }
}
