//! Log entries other than index commands: registered and removed workers, and event batches that
//! engines push. The outcome is decided when the entry is applied, from the state at that point, so
//! that all nodes decide alike.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use kvindex_core::command::StreamEvents;
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::internal::Version;
use kvindex_core::{BatchSeq, Command, StreamId, WorkerId};

use super::observer::{Event, Observer, report};
use super::registry::{Registered, RegisteredWorker, WorkerOrigin};
use super::store::State;
use super::writer::ObservedWriter;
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
}

/// The log entry that contains a change.
#[derive(Debug, Clone, Copy)]
pub struct AppliedEntry {
    /// Index of the entry in its shard's log.
    pub index: u64,
    /// The entry's cluster version, which selects the rules for applying it.
    pub version: Version,
}

impl AppliedEntry {
    /// Returns the entry at `index`, with the newest version.
    #[must_use]
    pub fn at(index: u64) -> Self {
        let version = Version::NEWEST;
        Self { index, version }
    }
}

impl State {
    /// Applies a change by the rules of its log entry's cluster version. Nodes with equal state
    /// return equal results.
    pub fn apply_change(
        &self,
        change: WorkerChange,
        at: AppliedEntry,
        observer: &mut dyn Observer,
    ) -> ChangeAnswer {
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
                self.apply_register(definition, origin, if_different, at, observer)
            }
            WorkerChange::Unregister { worker } => {
                ChangeAnswer::Unregistered(self.remove_worker(&worker, version, observer))
            }
            WorkerChange::Publish { events } => self.apply_published(*events, version, observer),
            WorkerChange::Clear { worker, at_ms } => {
                self.apply_clear(&worker, at_ms, version, observer)
            }
            WorkerChange::Update { before, after } => match self.origin_if_defined_as(&before) {
                Some(origin) => {
                    self.apply_register(*after, origin, IfDifferent::Replace, at, observer)
                }
                None => ChangeAnswer::OtherRegistration,
            },
            WorkerChange::Drain { worker, drained } => {
                // Test-only rule for the upgrade test: a drained worker loses its blocks.
                if drained && kvindex_core::internal::has_test_rules(version) {
                    self.apply_clear(&worker, 0, version, observer);
                }
                self.set_drained(&worker, drained)
            }
        }
    }

    fn set_drained(&self, worker: &WorkerId, drained: bool) -> ChangeAnswer {
        let known = self.registry().get(worker).cloned();
        let Some(known) = known else {
            return ChangeAnswer::UnknownWorker;
        };
        let has_changed = known.drained != drained;
        self.registry
            .write()
            .insert(RegisteredWorker { drained, ..known });
        ChangeAnswer::Drained(has_changed)
    }

    fn apply_clear(
        &self,
        worker: &WorkerId,
        at_ms: u64,
        version: Version,
        observer: &mut dyn Observer,
    ) -> ChangeAnswer {
        let known = self.index().worker_streams(worker);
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
        ChangeAnswer::Cleared(self.apply(&commands, version, observer).dropped)
    }

    fn apply_register(
        &self,
        mut definition: WorkerDefinition,
        origin: WorkerOrigin,
        if_different: IfDifferent,
        at: AppliedEntry,
        observer: &mut dyn Observer,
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
            if known.can_keep_streams(&definition, at.version) {
                since = known.since;
            } else if !known.definition.keeps_blocks_under(&definition, at.version) {
                self.apply(
                    &[Command::Unregister { worker: id.clone() }],
                    at.version,
                    observer,
                );
                report(observer, Event::StreamsEnded(&id));
            }
        }
        let registration = self.register_in_index(&definition, at, observer);
        let drained = known.as_ref().is_some_and(|known| known.drained);
        let worker = RegisteredWorker {
            definition,
            origin,
            since,
            registration,
            drained,
        };
        self.store_worker(worker, observer);
        ChangeAnswer::Registered(if known.is_some() {
            Registered::Replaced
        } else {
            Registered::Created
        })
    }

    /// Applies a pushed batch if it is the next one of its stream.
    fn apply_published(
        &self,
        events: StreamEvents,
        version: Version,
        observer: &mut dyn Observer,
    ) -> ChangeAnswer {
        let index = self.index();
        let mut writer = ObservedWriter::new(
            &index,
            index.internal().worker_shard(&events.stream.worker),
            observer,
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
                report(writer.observer, Event::PushRefused(&events.stream, &stamp));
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

    /// Removes all workers and their blocks.
    pub fn remove_all_workers(&self, observer: &mut dyn Observer) {
        let workers: Vec<_> = self.registry().all().cloned().collect();
        for worker in workers {
            self.remove_worker(&worker.definition.spec.id, Version::NEWEST, observer);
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
    fn register_in_index(
        &self,
        definition: &WorkerDefinition,
        at: AppliedEntry,
        observer: &mut dyn Observer,
    ) -> Registration {
        let number = Registration(at.index);
        let register = Command::Register(Box::new(definition.indexed_spec()), number);
        self.apply(&[register], at.version, observer);
        self.index()
            .internal()
            .registration(&definition.spec.id)
            .unwrap_or(number)
    }

    /// Removes a worker and its blocks. Returns false if it was not registered.
    pub(super) fn remove_worker(
        &self,
        worker: &WorkerId,
        version: Version,
        observer: &mut dyn Observer,
    ) -> bool {
        let unregister = Command::Unregister {
            worker: worker.clone(),
        };
        self.apply(&[unregister], version, observer);
        report(observer, Event::StreamsEnded(worker));
        let known = self.registry.write().remove(worker);
        report(observer, Event::RegistryChanged(known.as_ref()));
        known.is_some()
    }

    /// Inserts or replaces a worker in the registry.
    fn store_worker(&self, worker: RegisteredWorker, observer: &mut dyn Observer) {
        report(observer, Event::Registering(&worker));
        let before = self.registry.write().insert(worker);
        report(observer, Event::RegistryChanged(before.as_ref()));
    }
}
