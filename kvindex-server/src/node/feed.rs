//! The change feed: sends index changes to watchers through bounded queues. A slow watcher loses
//! events and receives a count of them; it never delays ingest.

use std::collections::HashMap;
use std::sync::Arc;

use kvindex_core::ids::{Generation, Group};
use kvindex_core::internal::{ChangeEvent, ShardWriter};
use kvindex_core::{BatchSeq, Command, DpRank, SequenceHash, StreamId, Tier, WorkerId};
use parking_lot::RwLock;
use tokio::sync::broadcast;
use tokio_stream::wrappers::BroadcastStream;
use tokio_stream::wrappers::errors::BroadcastStreamRecvError;
use tokio_stream::{StreamExt, StreamMap};

use super::unix_ms;

/// Maximum number of blocks in one event. With `ApiLimits::watch_buffer`, it bounds the memory of a
/// queue.
const MAX_EVENT_BLOCKS: usize = 4096;

/// Kind of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FeedKind {
    /// Blocks were cached.
    Stored,
    /// Blocks were removed.
    Removed,
    /// All blocks of a tier, or of a whole engine rank, were removed.
    Cleared,
    /// Batches were lost.
    Gap,
    /// A new generation began: the engine started with an empty cache.
    Generation,
    /// A worker was registered or its definition replaced.
    Registered,
    /// A worker was removed.
    Unregistered,
}

/// A change.
#[derive(Debug, Clone, PartialEq)]
pub struct FeedEvent {
    /// The worker.
    pub worker: WorkerId,
    /// Tenant of the worker; `None` if it is not registered.
    pub tenant: Option<Arc<str>>,
    /// Model of the worker; `None` if it is not registered.
    pub model: Option<Arc<str>>,
    /// Data-parallel rank.
    pub dp_rank: DpRank,
    /// Generation of the engine's cache.
    pub generation: Generation,
    /// Batch that caused the change, if any.
    pub seq: Option<BatchSeq>,
    /// Time in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// Kind of the change.
    pub kind: FeedKind,
    /// Tier of the blocks, if the change concerns one tier.
    pub tier: Option<Tier>,
    /// KV-cache group of the blocks.
    pub group: Group,
    /// LoRA adapter of the blocks.
    pub lora: Option<Arc<str>>,
    /// Tokens per block; 0 if `blocks` is empty.
    pub block_size: u32,
    /// Sequence hashes of the blocks.
    pub blocks: Vec<SequenceHash>,
    /// Number of blocks that were stored, removed or cleared; for a gap, the number of lost
    /// batches.
    pub count: u64,
}

/// Receiver of changes.
#[derive(Debug)]
pub struct Watcher {
    /// One queue for each watched tenant, or the queue of all tenants.
    events: StreamMap<usize, BroadcastStream<Arc<FeedEvent>>>,
}

impl Watcher {
    /// Returns the next change, or the number of changes lost because this watcher was slow; `None`
    /// at the end.
    pub async fn next(&mut self) -> Option<Result<Arc<FeedEvent>, u64>> {
        let (_, event) = self.events.next().await?;
        Some(event.map_err(|BroadcastStreamRecvError::Lagged(lost)| lost))
    }
}

type FeedSender = broadcast::Sender<Arc<FeedEvent>>;

/// Broadcast queues of the change feed: one for watchers of all tenants, and one per watched
/// tenant. They are separate so that the number of events that a tenant's watcher loses does not
/// depend on other tenants.
#[derive(Debug)]
pub(super) struct Feed {
    all: FeedSender,
    tenants: RwLock<HashMap<Arc<str>, FeedSender>>,
    buffer: usize,
}

impl Feed {
    pub(super) fn new(buffer: usize) -> Self {
        Self {
            all: FeedSender::new(buffer),
            tenants: RwLock::default(),
            buffer,
        }
    }

    pub(super) fn is_watched(&self) -> bool {
        let watched = |queue: &FeedSender| queue.receiver_count() > 0;
        watched(&self.all) || self.tenants.read().values().any(watched)
    }

    pub(super) fn watch(&self) -> Watcher {
        Watcher {
            events: StreamMap::from_iter([(0, self.all.subscribe().into())]),
        }
    }

    /// Subscribes to the changes of some tenants.
    pub(super) fn watch_tenants<'a>(&self, tenants: impl Iterator<Item = &'a str>) -> Watcher {
        let mut queues = self.tenants.write();
        // Drop the queues without watchers.
        queues.retain(|_, queue| queue.receiver_count() > 0);
        let subscribe = |tenant: &str| {
            let queue = queues
                .entry(tenant.into())
                .or_insert_with(|| FeedSender::new(self.buffer));
            queue.subscribe().into()
        };
        Watcher {
            events: tenants.map(subscribe).enumerate().collect(),
        }
    }

    /// Creates a collector for the events of `command`. Call it before the command is applied.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub(super) fn collector(&self, shard: &ShardWriter<'_>, command: &Command) -> FeedCollector {
        let (worker, generation, at_ms) = match command {
            Command::Register(spec, _) => (&spec.id, Generation::default(), unix_ms()),
            Command::Unregister { worker } => (worker, Generation::default(), unix_ms()),
            Command::Clear { stream, at_ms } => (
                &stream.worker,
                shard.stream(stream).unwrap_or_default().generation,
                *at_ms,
            ),
            Command::Evict(blocks) => (&blocks.stream.worker, blocks.generation, blocks.at_ms),
            Command::Events(events) => (&events.stream.worker, events.generation, events.at_ms),
            Command::Snapshot(part) => (&part.stream.worker, part.generation, part.at_ms),
            Command::NewGeneration {
                stream,
                generation,
                at_ms,
                ..
            }
            | Command::Gap {
                stream,
                generation,
                at_ms,
                ..
            } => (&stream.worker, *generation, *at_ms),
            _ => (command.worker(), Generation::default(), unix_ms()),
        };
        let known = shard.worker(worker).map(|(spec, _)| spec);
        let spec = if let Command::Register(spec, _) = command {
            Some(&**spec)
        } else {
            known.as_deref()
        };
        let (model, tenant) = spec
            .map(|spec| (spec.model.as_str().into(), spec.tenant.as_str().into()))
            .unzip();
        FeedCollector {
            model,
            tenant,
            generation,
            at_ms,
            events: Vec::new(),
        }
    }

    pub(super) fn send(&self, collected: FeedCollector) {
        let tenants = self.tenants.read();
        for event in collected.events {
            let event = Arc::new(event);
            // Sending fails only if the last watcher has just left.
            if let Some(queue) = event.tenant.as_ref().and_then(|tenant| tenants.get(tenant)) {
                let _ = queue.send(Arc::clone(&event));
            }
            let _ = self.all.send(event);
        }
    }
}

pub(super) struct FeedCollector {
    tenant: Option<Arc<str>>,
    model: Option<Arc<str>>,
    generation: Generation,
    at_ms: u64,
    events: Vec<FeedEvent>,
}

impl FeedCollector {
    pub(super) fn record(&mut self, change: ChangeEvent<'_>) {
        let event = match change {
            ChangeEvent::Stored {
                stream,
                batch,
                tier,
                group,
                namespace,
                blocks,
                ..
            } => {
                for blocks in blocks.chunks(MAX_EVENT_BLOCKS) {
                    self.events.push(FeedEvent {
                        seq: Some(batch),
                        tier: Some(tier.clone()),
                        group,
                        lora: namespace.lora.clone(),
                        block_size: namespace.block_size,
                        blocks: blocks.to_vec(),
                        count: blocks.len() as u64,
                        ..self.stream_event(stream, FeedKind::Stored)
                    });
                }
                return;
            }
            ChangeEvent::Removed {
                stream,
                batch,
                tier,
                group,
                namespace,
                block,
            } => {
                let event = FeedEvent {
                    tenant: self
                        .tenant
                        .clone()
                        .or_else(|| Some(Arc::clone(&namespace.tenant))),
                    model: self
                        .model
                        .clone()
                        .or_else(|| Some(Arc::clone(&namespace.model))),
                    seq: Some(batch),
                    tier: Some(tier.clone()),
                    group,
                    lora: namespace.lora.clone(),
                    block_size: namespace.block_size,
                    blocks: vec![block],
                    count: 1,
                    ..self.stream_event(stream, FeedKind::Removed)
                };
                return self.record_removal(event);
            }
            ChangeEvent::Cleared {
                stream,
                tier,
                blocks,
            } => FeedEvent {
                tier: tier.cloned(),
                count: blocks,
                ..self.stream_event(stream, FeedKind::Cleared)
            },
            ChangeEvent::Gap {
                stream,
                first,
                last,
            } => FeedEvent {
                seq: Some(last),
                count: (last.0 - first.0).saturating_add(1),
                ..self.stream_event(stream, FeedKind::Gap)
            },
            ChangeEvent::Generation { stream, .. } => {
                self.stream_event(stream, FeedKind::Generation)
            }
            ChangeEvent::Registered { worker } => self.worker_event(worker, FeedKind::Registered),
            ChangeEvent::Unregistered { worker } => {
                self.worker_event(worker, FeedKind::Unregistered)
            }
        };
        self.events.push(event);
    }

    /// Adds a removal. Removals arrive one block at a time; consecutive ones of a batch are merged
    /// into one event.
    fn record_removal(&mut self, event: FeedEvent) {
        match self.events.last_mut() {
            Some(last)
                if last.kind == FeedKind::Removed
                    && last.blocks.len() < MAX_EVENT_BLOCKS
                    && (&last.worker, last.dp_rank, last.seq)
                        == (&event.worker, event.dp_rank, event.seq)
                    && (&last.tier, last.group, &last.lora, last.block_size)
                        == (&event.tier, event.group, &event.lora, event.block_size) =>
            {
                last.blocks.extend(event.blocks);
                last.count += 1;
            }
            _ => self.events.push(event),
        }
    }

    fn stream_event(&self, stream: &StreamId, kind: FeedKind) -> FeedEvent {
        FeedEvent {
            dp_rank: stream.dp_rank,
            ..self.worker_event(&stream.worker, kind)
        }
    }

    fn worker_event(&self, worker: &WorkerId, kind: FeedKind) -> FeedEvent {
        FeedEvent {
            worker: worker.clone(),
            tenant: self.tenant.clone(),
            model: self.model.clone(),
            dp_rank: DpRank::default(),
            generation: self.generation,
            seq: None,
            at_ms: self.at_ms,
            kind,
            tier: None,
            group: Group(0),
            lora: None,
            block_size: 0,
            blocks: Vec::new(),
            count: 0,
        }
    }
}
