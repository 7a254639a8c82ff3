//! Log entries other than index commands: registered and removed workers, and event batches that
//! engines push. The outcome is decided when the entry is applied, from the state at that point, so
//! that all nodes decide alike.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

use kvindex_core::command::{Batch, StreamEvents};
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::internal::Version;
use kvindex_core::{BatchSeq, Command, StreamId, WorkerId};

use super::Node;
use super::apply::NodeWriter;
use super::pieces::ImportedPiece;
use super::publish::{PublishError, Published};
use super::registry::{Registered, RegisteredWorker, WorkerOrigin};
use crate::node::pieces::ImportError;
use kvindex_engines::workers::{ReportedCache, WorkerDefinition};

/// A change of a worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum WorkerChange {
    /// Registers a worker or changes its definition.
    Register {
        /// Definition of the worker.
        definition: Box<WorkerDefinition>,
        /// Source of the registration.
        origin: WorkerOrigin,
        /// What to do if the worker is registered with another definition.
        #[serde(rename = "replace")]
        if_different: IfDifferent,
    },
    /// Removes a worker and all its blocks.
    Unregister {
        /// The worker.
        worker: WorkerId,
    },
    /// Applies a pushed batch if it is the next one of its stream.
    Publish {
        /// The batch.
        events: Box<StreamEvents>,
    },
    /// Removes all blocks of a worker, see [`Command::Clear`].
    Clear {
        /// The worker.
        worker: WorkerId,
        /// Milliseconds since the Unix epoch.
        at_ms: u64,
    },
    /// Replaces a definition by one with its engine's new settings, unless the worker was changed
    /// or removed meanwhile.
    Update {
        /// The registered definition.
        before: Box<WorkerDefinition>,
        /// The new definition, with the same id.
        after: Box<WorkerDefinition>,
    },
    /// Sets whether routers may send new requests to a worker.
    Drain {
        /// The worker.
        worker: WorkerId,
        /// True to stop new requests, false to allow them.
        drained: bool,
    },
}

/// How a registration treats a worker that is already registered with a different definition. The
/// log stores this as the boolean `replace`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "bool", into = "bool")]
pub enum IfDifferent {
    /// Keeps the registered definition, and returns the differences.
    Refuse,
    /// Replaces the registered definition.
    Replace,
}

impl From<bool> for IfDifferent {
    fn from(replace: bool) -> Self {
        if replace { Self::Replace } else { Self::Refuse }
    }
}

impl From<IfDifferent> for bool {
    fn from(if_different: IfDifferent) -> Self {
        if_different == IfDifferent::Replace
    }
}

/// Result of a [`WorkerChange`], returned to its caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeAnswer {
    /// Result of [`WorkerChange::Register`].
    Registered(Registered),
    /// The worker is registered with another definition. One sentence for each field that differs.
    Differs(Vec<String>),
    /// Result of [`WorkerChange::Unregister`]: whether the worker was registered.
    Unregistered(bool),
    /// Result of [`WorkerChange::Publish`].
    Published {
        /// Last applied batch of the stream.
        applied: BatchSeq,
        /// The batch had been applied before.
        duplicate: bool,
    },
    /// Batches are missing before the pushed one.
    PublishGap {
        /// Number of the next batch.
        expected: BatchSeq,
    },
    /// The batch is from before an engine restart: the stream is already in a later generation.
    OldGeneration {
        /// Generation of the stream.
        current: Generation,
    },
    /// The worker is not registered.
    UnknownWorker,
    /// The change refers to a registration of the worker other than the current one. For a pushed
    /// batch, the worker was registered again either after the push, or through another node just
    /// before the push.
    OtherRegistration,
    /// Result of [`WorkerChange::Clear`]: the number of removed blocks.
    Cleared(u64),
    /// Result of [`WorkerChange::Drain`]: whether the state has changed.
    Drained(bool),
}

impl WorkerChange {
    /// Returns the worker that changes. The change belongs in the log of that worker's shard.
    #[must_use]
    pub fn worker(&self) -> &WorkerId {
        match self {
            Self::Register { definition, .. }
            | Self::Update {
                after: definition, ..
            } => &definition.spec.id,
            Self::Unregister { worker }
            | Self::Clear { worker, .. }
            | Self::Drain { worker, .. } => worker,
            Self::Publish { events } => &events.stream.worker,
        }
    }

    /// Returns the stream that changes; `None` for a change of a whole worker.
    pub(crate) fn stream(&self) -> Option<&StreamId> {
        match self {
            Self::Publish { events } => Some(&events.stream),
            Self::Register { .. }
            | Self::Update { .. }
            | Self::Unregister { .. }
            | Self::Clear { .. }
            | Self::Drain { .. } => None,
        }
    }

    /// Returns true if the change can add, replace or remove streams to subscribe to.
    pub(crate) fn affects_streams(&self) -> bool {
        matches!(
            self,
            Self::Register { .. } | Self::Update { .. } | Self::Unregister { .. }
        )
    }
}

impl ChangeAnswer {
    pub(crate) fn to_bytes(&self) -> Bytes {
        rmp_serde::to_vec(self).unwrap_or_default().into()
    }

    /// Converts the result of a pushed batch.
    pub(crate) fn published(self, events: &StreamEvents) -> Result<Published, PublishError> {
        let generation = events.generation;
        let seq = events.batches.last().map_or(BatchSeq(0), |b: &Batch| b.seq);
        match self {
            Self::Published { applied, duplicate } => Ok(Published { applied, duplicate }),
            Self::PublishGap { expected } => Err(PublishError::Gap {
                seq,
                expected,
                generation,
            }),
            Self::OldGeneration { current } => Err(PublishError::OldGeneration {
                generation,
                current,
            }),
            Self::OtherRegistration => Err(PublishError::OtherRegistration(
                events.stream.worker.clone(),
            )),
            _ => Err(PublishError::UnknownWorker(events.stream.worker.clone())),
        }
    }
}

/// The log entry that contains a change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AppliedEntry {
    /// Index of the entry in its shard's log.
    pub(crate) index: u64,
    /// The entry's cluster version, which selects the rules for applying it.
    pub(crate) version: Version,
}

#[cfg(test)]
impl AppliedEntry {
    /// Returns the entry at `index`, with the newest version.
    pub(crate) fn at(index: u64) -> Self {
        let version = Version::NEWEST;
        Self { index, version }
    }
}

impl Node {
    /// Applies a change by the rules of its log entry's cluster version. Nodes with equal state
    /// return equal results.
    pub(crate) fn apply_change(&self, change: WorkerChange, at: AppliedEntry) -> ChangeAnswer {
        let version = at.version;
        match change {
            WorkerChange::Register {
                definition,
                origin,
                if_different,
            } => {
                let mut definition = *definition;
                if let Some(known) = self.registry.read().get(&definition.spec.id) {
                    definition.keep_reported_settings(&known.definition);
                }
                self.apply_register(definition, origin, if_different, at)
            }
            WorkerChange::Unregister { worker } => {
                ChangeAnswer::Unregistered(self.remove_worker(&worker, version))
            }
            WorkerChange::Publish { events } => self.apply_published(*events, version),
            WorkerChange::Clear { worker, at_ms } => self.apply_clear(&worker, at_ms, version),
            WorkerChange::Update { before, after } => match self.origin_if_defined_as(&before) {
                Some(origin) => self.apply_register(*after, origin, IfDifferent::Replace, at),
                None => ChangeAnswer::OtherRegistration,
            },
            WorkerChange::Drain { worker, drained } => {
                // Test-only rule for the upgrade test: a drained worker loses its blocks.
                if drained && kvindex_core::internal::has_test_rules(version) {
                    self.apply_clear(&worker, 0, version);
                }
                self.set_drained(&worker, drained)
            }
        }
    }

    fn set_drained(&self, worker: &WorkerId, drained: bool) -> ChangeAnswer {
        let Some(known) = self.registered_worker(worker) else {
            return ChangeAnswer::UnknownWorker;
        };
        let has_changed = known.drained != drained;
        self.registry
            .write()
            .insert(RegisteredWorker { drained, ..known });
        ChangeAnswer::Drained(has_changed)
    }

    fn apply_clear(&self, worker: &WorkerId, at_ms: u64, version: Version) -> ChangeAnswer {
        let known = self.index.load().worker_streams(worker);
        let Some(known) = known else {
            return ChangeAnswer::UnknownWorker;
        };
        let streams = known.streams.iter().map(|(dp_rank, ..)| StreamId {
            worker: worker.clone(),
            dp_rank: *dp_rank,
        });
        let commands: Vec<Command> = streams
            .map(|stream| Command::Clear { stream, at_ms })
            .collect();
        ChangeAnswer::Cleared(self.apply(&commands, version).dropped)
    }

    fn apply_register(
        &self,
        mut definition: WorkerDefinition,
        origin: WorkerOrigin,
        if_different: IfDifferent,
        at: AppliedEntry,
    ) -> ChangeAnswer {
        if at.version < Version::TWO {
            // Programs of version 1 skip this field. The poller proposes it again.
            definition.reported_cache = ReportedCache::default();
        }
        let id = definition.spec.id.clone();
        let known = self.registry.read().get(&id).cloned();
        let mut since = at.index;
        if let Some(known) = &known {
            if known.definition == definition {
                return ChangeAnswer::Registered(Registered::Unchanged);
            }
            if if_different == IfDifferent::Refuse {
                return ChangeAnswer::Differs(known.definition.differences(&definition));
            }
            if known.can_keep_streams(&definition) {
                since = known.since;
            } else if !known.definition.keeps_blocks_under(&definition) {
                self.apply(&[Command::Unregister { worker: id.clone() }], at.version);
                self.delays.forget_push_gaps(&id);
            }
        }
        let registration = self.register_in_index(&definition, at);
        let drained = known.as_ref().is_some_and(|known| known.drained);
        self.store_worker(RegisteredWorker {
            definition,
            origin,
            since,
            registration,
            drained,
        });
        ChangeAnswer::Registered(if known.is_some() {
            Registered::Replaced
        } else {
            Registered::Created
        })
    }

    /// Applies a pushed batch if it is the next one of its stream.
    fn apply_published(&self, events: StreamEvents, version: Version) -> ChangeAnswer {
        let index = self.index.load();
        let mut writer = NodeWriter::new(
            self,
            &index,
            index.internal().worker_shard(&events.stream.worker),
        );
        let registration = writer
            .shard
            .worker(&events.stream.worker)
            .map(|(_, registration)| registration);
        let stamp = writer.shard.stream(&events.stream).unwrap_or_default();
        match registration {
            None => return ChangeAnswer::UnknownWorker,
            Some(present) if ![present, Registration(0)].contains(&events.registration) => {
                return ChangeAnswer::OtherRegistration;
            }
            Some(_) => {}
        }
        if events.generation < stamp.generation {
            return ChangeAnswer::OldGeneration {
                current: stamp.generation,
            };
        }
        let applied = stamp
            .applied
            .filter(|_| events.generation == stamp.generation);
        let expected = applied.map_or(BatchSeq(0), |last| BatchSeq(last.0.saturating_add(1)));
        let Some(seq) = events.batches.first().map(|batch| batch.seq) else {
            return ChangeAnswer::Published {
                applied: applied.unwrap_or_default(),
                duplicate: true,
            };
        };
        match applied {
            Some(applied) if seq <= applied => {
                return ChangeAnswer::Published {
                    applied,
                    duplicate: true,
                };
            }
            // The first batch of a generation may have any number, but later ones must be
            // consecutive. A sender that attaches to a running engine starts above 0, which the
            // index records as a gap.
            Some(_) if seq != expected => {
                self.delays.record_push_gap(events.stream, &stamp);
                return ChangeAnswer::PublishGap { expected };
            }
            _ => {}
        }
        writer.apply(&Command::Events(events), version);
        writer.finish();
        ChangeAnswer::Published {
            applied: seq,
            duplicate: false,
        }
    }

    /// Applies a pushed batch as its log entry would.
    #[cfg(test)]
    pub(crate) fn publish(&self, batch: super::PushedBatch) -> Result<Published, PublishError> {
        let events = batch.hash(self)?;
        self.apply_published(events.clone(), Version::NEWEST)
            .published(&events)
    }

    /// Imports a snapshot piece, which covers a range of streams: replaces the workers in `before`
    /// with the piece's workers, and the streams in that range with the piece's streams.
    pub(crate) fn import(
        &self,
        before: &[WorkerId],
        piece: ImportedPiece<'_>,
    ) -> Result<(), ImportError> {
        let kept: BTreeSet<&WorkerId> = piece
            .workers
            .iter()
            .map(|known| &known.definition.spec.id)
            .collect();
        for worker in before.iter().filter(|id| !kept.contains(id)) {
            self.remove_worker(worker, Version::NEWEST);
        }
        piece.import_streams(self)?;
        let workers = piece.workers;
        for worker in &workers {
            self.hits().add_worker(worker);
            let spec = &worker.definition.spec;
            if let Some(hits) = self.hits.get(&spec.tenant, &spec.model) {
                hits.reset_worker(&spec.id);
            }
        }
        let replaced: Vec<RegisteredWorker> = {
            let mut registry = self.registry.write();
            workers
                .into_iter()
                .filter_map(|worker| registry.insert(worker))
                .collect()
        };
        self.registry_changed.notify_one();
        replaced
            .iter()
            .for_each(|known| self.drop_unused_stats(known));
        Ok(())
    }

    /// Removes all workers and their blocks.
    pub(crate) fn remove_all_workers(&self) {
        for worker in self.registered_workers() {
            self.remove_worker(&worker.definition.spec.id, Version::NEWEST);
        }
    }

    /// Returns the source of a worker's registration if the worker is registered with exactly this
    /// definition.
    fn origin_if_defined_as(&self, definition: &WorkerDefinition) -> Option<WorkerOrigin> {
        let registry = self.registry.read();
        registry
            .get(&definition.spec.id)
            .filter(|known| known.definition == *definition)
            .map(|known| known.origin)
    }

    /// Registers a worker in the index, with the log entry's position as its registration number,
    /// or updates its definition if it is already registered. Returns its registration number.
    fn register_in_index(&self, definition: &WorkerDefinition, at: AppliedEntry) -> Registration {
        let number = Registration(at.index);
        let register = Command::Register(Box::new(definition.indexed_spec()), number);
        self.apply(&[register], at.version);
        self.index
            .load()
            .internal()
            .registration(&definition.spec.id)
            .unwrap_or(number)
    }

    /// Removes a worker and its blocks. Returns false if it was not registered.
    fn remove_worker(&self, worker: &WorkerId, version: Version) -> bool {
        let unregister = Command::Unregister {
            worker: worker.clone(),
        };
        self.apply(&[unregister], version);
        self.delays.forget_push_gaps(worker);
        let known = self.registry.write().remove(worker);
        self.registry_changed.notify_one();
        known.iter().for_each(|known| self.drop_unused_stats(known));
        known.is_some()
    }

    /// Inserts or replaces a worker in the registry.
    fn store_worker(&self, worker: RegisteredWorker) {
        self.hits().add_worker(&worker);
        let before = self.registry.write().insert(worker);
        self.registry_changed.notify_one();
        before
            .iter()
            .for_each(|before| self.drop_unused_stats(before));
    }

    /// Drops the statistics of a removed worker's tenant and model if it was their last worker.
    /// Call it after the worker's blocks are removed from the index.
    fn drop_unused_stats(&self, former: &RegisteredWorker) {
        self.hits().remove_worker(&former.definition.spec);
        let tenant = &former.definition.spec.tenant;
        let model = &former.definition.spec.model;
        let (has_tenant, has_model) = {
            let sizes = &self.registry.read().block_sizes;
            (
                sizes.has_tenant(tenant),
                !sizes.get(tenant, model).is_empty(),
            )
        };
        if !has_model {
            self.hits.mark_unused(tenant, model, self.unix_ms());
        }
        if !has_tenant {
            self.metrics.forget_tenant(tenant);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::node::Metrics;
    use crate::node::{FindOptions, PushedBatch, PushedContent};
    use kvindex_core::command::GapPolicy;
    use kvindex_core::{
        BlockStored, DpRank, EngineBlockHash, EventBatch, KvEvent, Query, StreamId,
    };
    use kvindex_engines::workers::RawWorker;

    fn worker() -> WorkerId {
        WorkerId::new("a").unwrap()
    }

    fn definition(model: &str, role: &str) -> WorkerDefinition {
        let raw = RawWorker {
            worker_id: "a".into(),
            model: model.into(),
            role: Some(role.into()),
            ..RawWorker::default()
        };
        raw.check(GapPolicy::Purge).unwrap()
    }

    fn register(node: &Node, definition: WorkerDefinition, at: u64) -> Registration {
        let definition = Box::new(definition);
        let change = WorkerChange::Register {
            definition,
            origin: WorkerOrigin::Registered,
            if_different: IfDifferent::Replace,
        };
        assert!(matches!(
            node.apply_change(change, AppliedEntry::at(at)),
            ChangeAnswer::Registered(_)
        ));
        let known = node.registered_worker(&worker()).unwrap().registration;
        assert_eq!(node.index().internal().registration(&worker()), Some(known));
        known
    }

    fn pushed(node: &Node, seq: u64) -> WorkerChange {
        let worker = worker();
        let dp_rank = DpRank(0);
        let generation = Generation(0);
        let stream = StreamId { worker, dp_rank };
        let content = PushedContent::Events(EventBatch::new(Vec::new()));
        let events = PushedBatch {
            stream,
            generation,
            seq: BatchSeq(seq),
            content,
        }
        .hash(node)
        .unwrap();
        WorkerChange::Publish {
            events: Box::new(events),
        }
    }

    #[test]
    fn registration_number_survives_compatible_updates() {
        let node = Node::new(&Config::defaults(), Metrics::new());
        assert_eq!(
            register(&node, definition("m", "prefill"), 10),
            Registration(10)
        );
        assert_eq!(
            register(&node, definition("m", "prefill"), 11),
            Registration(10),
            "nothing changed"
        );
        assert_eq!(
            register(&node, definition("m", "decode"), 12),
            Registration(10),
            "it keeps its blocks"
        );
        assert_eq!(
            register(&node, definition("n", "decode"), 13),
            Registration(13)
        );
        node.apply_change(
            WorkerChange::Unregister { worker: worker() },
            AppliedEntry::at(14),
        );
        assert_eq!(
            register(&node, definition("n", "decode"), 15),
            Registration(15)
        );
    }

    #[test]
    fn update_neither_restores_a_removed_worker_nor_overwrites_a_newer_definition() {
        let node = Node::new(&Config::defaults(), Metrics::new());
        let model_after_update = |at| {
            let before = Box::new(definition("m", "prefill"));
            let after = Box::new(definition("n", "prefill"));
            node.apply_change(WorkerChange::Update { before, after }, AppliedEntry::at(at));
            node.registered_worker(&worker())
                .map(|known| known.definition.spec.model)
        };
        assert_eq!(model_after_update(1), None);
        register(&node, definition("m", "decode"), 2);
        assert_eq!(model_after_update(3).as_deref(), Some("m"));
        register(&node, definition("m", "prefill"), 4);
        assert_eq!(model_after_update(5).as_deref(), Some("n"));
    }

    #[test]
    fn reported_cache_is_stored_only_from_version_2_on() {
        let node = Node::new(&Config::defaults(), Metrics::new());
        let before = Box::new(definition("m", "prefill"));
        register(&node, (*before).clone(), 1);
        let digest = node.digest();
        let mut after = before.clone();
        after.reported_cache.offload_chunk = Some(4);
        let change = WorkerChange::Update { before, after };
        for (index, version, chunk) in [(2, Version(1), None), (3, Version::TWO, Some(4))] {
            node.apply_change(change.clone(), AppliedEntry { index, version });
            assert_eq!(node.index().worker(&worker()).unwrap().offload_chunk, chunk);
            assert_eq!(node.digest() == digest, chunk.is_none());
        }
    }

    #[test]
    fn a_batch_pushed_for_an_earlier_registration_is_refused() {
        let node = Node::new(&Config::defaults(), Metrics::new());
        register(&node, definition("m", "prefill"), 10);
        let late = pushed(&node, 0);
        let again = pushed(&node, 0);
        let first = ChangeAnswer::Published {
            applied: BatchSeq(0),
            duplicate: false,
        };
        assert_eq!(node.apply_change(late.clone(), AppliedEntry::at(11)), first);
        node.apply_change(
            WorkerChange::Unregister { worker: worker() },
            AppliedEntry::at(12),
        );
        assert_eq!(
            node.apply_change(again.clone(), AppliedEntry::at(13)),
            ChangeAnswer::UnknownWorker
        );
        register(&node, definition("m", "prefill"), 14);
        let refused = node.apply_change(again, AppliedEntry::at(15));
        assert_eq!(refused, ChangeAnswer::OtherRegistration);
        let WorkerChange::Publish { events } = late else {
            unreachable!()
        };
        let error = refused.published(&events).unwrap_err().to_string();
        assert!(
            error.starts_with("worker a was registered again after"),
            "{error}"
        );
        assert_eq!(
            node.apply_change(pushed(&node, 0), AppliedEntry::at(16)),
            first
        );
    }

    #[test]
    fn tenant_metrics_are_removed_with_the_last_worker() {
        let node = Node::new(&Config::defaults(), Metrics::new());
        let hot_models = |model: &str, at: u64| {
            register(&node, definition(model, "prefill"), at);
            let stored = BlockStored::new(vec![EngineBlockHash(1)], vec![1], 1);
            let content =
                PushedContent::Events(EventBatch::new(vec![KvEvent::BlockStored(stored)]));
            let stream = StreamId {
                worker: worker(),
                dp_rank: DpRank(0),
            };
            node.publish(PushedBatch {
                stream,
                generation: Generation(0),
                seq: BatchSeq(0),
                content,
            })
            .unwrap();
            node.find(
                &Query::tokens(model, &[1]),
                FindOptions {
                    counted: Some(Default::default()),
                    ..FindOptions::default()
                },
            )
            .unwrap();
            node.metrics.record_eviction("default", 1);
            let tenants = node.hits().hot_prefixes(|_| true);
            tenants
                .iter()
                .flat_map(|tenant| &tenant.prefixes)
                .map(|prefix| prefix.model.to_string())
                .collect()
        };
        let has_series = || {
            node.metrics
                .render(&node.stats(), &[], &[], None, &[])
                .contains("evicted_total{tenant=\"default\"}")
        };
        let models: [Vec<String>; 2] = [hot_models("m", 1), hot_models("n", 2)];
        assert_eq!(
            models,
            [["m"], ["n"]],
            "the worker has left the first model"
        );
        assert!(has_series());
        node.apply_change(
            WorkerChange::Unregister { worker: worker() },
            AppliedEntry::at(3),
        );
        assert!(node.hits().hot_prefixes(|_| true).is_empty() && !has_series());
        assert_eq!(hot_models("m", 4), ["m"]);
    }
}
