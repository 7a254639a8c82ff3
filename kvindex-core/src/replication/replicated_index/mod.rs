//! A [`KvIndex`] whose changes go through the Raft log.
//!
//! A change takes three steps. The node waits until it has applied all acknowledged entries of the
//! worker's shard. It then builds the [`Command`] that a plain [`KvIndex`] would apply, and sends
//! it to the shard's leader, retrying until it is committed. The command carries the worker's
//! registration number, the generation and the batch number, so a retry cannot apply a batch twice.
//!
//! Start with [`ReplicatedIndex`], the entry point for embedders. The server has its own state
//! machine in place of [`index_machine`].

pub(super) mod index_machine;
pub(super) mod read_only;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::blocking::run_blocking;
use super::ids::{NodeAddress, NodeId, NodeIdentity, ShardId};
use super::protocol::envelope::{Envelope, ReceivedRequest, decode_response, encode_response};
use super::protocol::transport::Transport;
use super::replica::Replica;
use super::replica::deps::ReplicaDeps;
use super::settings::RaftSettings;
use super::shard::{ProposeError, RETRY_DELAY, ReadError, ReadLevel};
use super::start_error::StartError;
use crate::builders::builder_methods;
use crate::ids::Registration;
use crate::sharded::ShardWriter;
use crate::sharded::changes::check_applied_batch;
use crate::{
    ApplyError, BatchSeq, Command, EventBatch, IndexLimits, KvIndex, Outcome, RegisterError,
    StreamId, WorkerId, WorkerSpec,
};
use index_machine::{IndexMachine, MachineAnswer};
use read_only::ReadOnlyIndex;

/// Timeout of one commit attempt, as a multiple of the maximum election timeout. After that long,
/// another node may be the leader, so the attempt is repeated.
const ATTEMPT_ELECTIONS: u32 = 4;

/// Settings of one node of a [`ReplicatedIndex`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ReplicatedIndexConfig {
    /// The node's cluster and id, and the number of shards.
    pub identity: NodeIdentity,
    /// Directory of the log and the snapshots. Default: `None`, which keeps them in memory. The
    /// node then forgets its votes when it stops, so each start needs a new [`NodeId`].
    pub directory: Option<PathBuf>,
    /// Limits of the index. They must be the same on all nodes.
    pub limits: IndexLimits,
    /// Raft's timing. Default: [`RaftSettings::default`], with the node's id as the seed.
    pub raft: RaftSettings,
    /// Time for which a change or a barrier waits for a leader with a quorum. Default: 30 s.
    pub timeout: Duration,
}

impl ReplicatedIndexConfig {
    /// Creates the default settings of a node.
    #[must_use]
    pub fn new(identity: NodeIdentity) -> Self {
        Self {
            identity,
            directory: None,
            limits: IndexLimits::default(),
            raft: RaftSettings::default().with_seed(identity.node.0),
            timeout: Duration::from_secs(30),
        }
    }

    /// Keeps the log and the snapshots in `directory`, which is created if it is missing. An entry
    /// is flushed to the disk before the node acknowledges it.
    #[must_use]
    pub fn with_directory(mut self, directory: impl Into<PathBuf>) -> Self {
        self.directory = Some(directory.into());
        self
    }

    builder_methods! {
        with_limits(limits: IndexLimits),
        with_raft(raft: RaftSettings),
        with_timeout(timeout: Duration),
    }
}

/// Error of a change to a [`ReplicatedIndex`]. `E` is the error of the same method of [`KvIndex`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError<E = Infallible> {
    /// The index refused all or part of the change, as a [`KvIndex`] would.
    #[error(transparent)]
    Index(E),
    /// The shard had no leader with a quorum within the [timeout](ReplicatedIndexConfig::timeout).
    /// The change may have been applied, or may still be.
    #[error(transparent)]
    Unavailable(#[from] ReadError),
    /// The change cannot be replicated, and a retry would fail too. For example, it is too large
    /// for a log entry.
    #[error("{shard} has refused the change: {reason}")]
    Refused {
        /// The worker's shard.
        shard: ShardId,
        /// Why the change was refused.
        reason: String,
    },
}

/// Error of one attempt to commit a command. The leader also returns it for a forwarded command.
#[derive(Debug, Serialize, Deserialize)]
enum AttemptError {
    /// The next attempt may succeed, for example at another leader.
    Transient(String),
    Permanent(String),
}

/// One node of an index that is replicated with Raft. The [module's page](super) has an example.
///
/// Any node accepts changes, and forwards them to the leader of the worker's shard. When a change
/// returns `Ok`, a majority of the nodes has it, and queries on this node see it. Other nodes see
/// it a moment later, or after a [`barrier`](Self::barrier).
///
/// All methods take `&self`, so tasks can share a node in an [`Arc`]. Call
/// [`shutdown`](Self::shutdown) before dropping it.
#[derive(Debug)]
pub struct ReplicatedIndex {
    index: Arc<KvIndex>,
    replica: Arc<Replica>,
    transport: Arc<dyn Transport>,
    timeout: Duration,
    attempt_timeout: Duration,
    /// Task that compacts the logs until the node is dropped.
    _compaction: JoinSet<()>,
}

impl ReplicatedIndex {
    /// Starts a node, and restores its index from its directory. O(stored data); reading the log
    /// blocks the thread.
    ///
    /// A node without stored data belongs to no cluster until one node calls
    /// [`initialize`](Self::initialize), or a leader [adds](Replica::add) it.
    ///
    /// # Errors
    /// Returns an error if the stored data cannot be read, if the directory is in use or belongs to
    /// another identity, or if the settings are invalid.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn start(
        config: ReplicatedIndexConfig,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, StartError> {
        let index = Arc::new(KvIndex::with_shards(config.identity.shards, config.limits));
        let machine = Arc::new(IndexMachine::new(Arc::clone(&index)));
        let deps = match &config.directory {
            Some(directory) => ReplicaDeps::on_disk(directory, machine, Arc::clone(&transport))?,
            None => ReplicaDeps::in_memory(machine, Arc::clone(&transport)),
        };
        let raft = config.raft;
        let replica = Arc::new(Replica::start(config.identity, raft, deps).await?);
        let mut compaction = JoinSet::new();
        let compacted = Arc::clone(&replica);
        compaction.spawn(async move { compacted.internal().compact_logs(raft).await });
        Ok(Self {
            index,
            replica,
            transport,
            timeout: config.timeout,
            attempt_timeout: raft.max_election_timeout * ATTEMPT_ELECTIONS,
            _compaction: compaction,
        })
    }

    /// Founds the cluster with these voters, which must include this node. Each has the address at
    /// which the [`Transport`] reaches it. Call it on one node; it has no effect if the cluster
    /// exists.
    ///
    /// # Errors
    /// Returns an error if the first log entries cannot be written.
    pub async fn initialize(
        &self,
        voters: impl IntoIterator<Item = (NodeId, String)>,
    ) -> Result<(), StartError> {
        let mut addresses = BTreeMap::new();
        for (node, peer) in voters {
            let public = String::new();
            addresses.insert(node, NodeAddress { peer, public });
        }
        self.replica.internal().initialize(&addresses).await
    }

    /// Returns this node's copy of the index, for queries.
    #[must_use]
    pub fn local(&self) -> ReadOnlyIndex<'_> {
        self.index.as_ref().into()
    }

    /// Returns the node's Raft groups, to read their status and to change their members.
    #[must_use]
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Waits until [`local`](Self::local) has every change that any node had acknowledged before
    /// this call. Takes a round trip to each shard's leader, and one from there to a majority.
    ///
    /// # Errors
    /// Returns an error if a shard has no leader with a quorum within the
    /// [timeout](ReplicatedIndexConfig::timeout).
    pub async fn barrier(&self) -> Result<(), ReadError> {
        let shards = (0..self.index.shard_count()).map(ShardId);
        let level = ReadLevel::Linearizable;
        self.replica
            .internal()
            .barrier(shards, level, self.timeout)
            .await
    }

    /// Adds a worker on all nodes, like [`KvIndex::register`].
    ///
    /// If two calls register different descriptions under one id at the same time, both may
    /// succeed. The later one then replaces the earlier.
    ///
    /// # Errors
    /// See [`WriteError`] and [`KvIndex::register`]. The call can be repeated.
    pub async fn register(&self, worker: WorkerSpec) -> Result<(), WriteError<RegisterError>> {
        let deadline = Instant::now() + self.timeout;
        let shard = self.replica.worker_shard(&worker.id);
        self.catch_up(shard, deadline).await?;
        let is_new = self.with_shard(shard, |state| state.needs_registration(&worker));
        if is_new.map_err(WriteError::Index)? {
            // Derive the registration number from the index of the last applied log entry, so that
            // each registration of a worker has a higher number. A late retry of a batch from an
            // earlier registration is then ignored.
            let status = self.replica.shard_status(shard);
            let applied = status.and_then(|status| status.lag.applied);
            let registration = Registration(applied.unwrap_or(0) + 1);
            let command = Command::Register(Box::new(worker), registration);
            self.commit(&command, deadline).await?;
        }
        Ok(())
    }

    /// Removes a worker with its streams and blocks on all nodes, like [`KvIndex::unregister`].
    ///
    /// # Errors
    /// See [`WriteError`] and [`KvIndex::unregister`].
    pub async fn unregister(&self, worker: &WorkerId) -> Result<(), WriteError<ApplyError>> {
        let deadline = Instant::now() + self.timeout;
        self.catch_up(self.replica.worker_shard(worker), deadline)
            .await?;
        let worker = worker.clone();
        if self.index.worker(&worker).is_none() {
            return Err(WriteError::Index(ApplyError::UnknownWorker { worker }));
        }
        self.commit(&Command::Unregister { worker }, deadline)
            .await?;
        Ok(())
    }

    /// Applies a batch on all nodes, with the rules of [`KvIndex::apply_batch`] for restarts and
    /// gaps.
    ///
    /// Pass the batches of a stream in order, and await each call before the next. Any node can
    /// take the next batch, and different streams can be fed concurrently. Do not feed one stream
    /// from two processes, because the slower one's batches would look like an engine restart.
    ///
    /// A call takes a few round trips and one flush of the log. During a failover, it waits for the
    /// new leader. If it has to retry then, the [`Outcome`] may count the batch as a duplicate,
    /// although it was applied once.
    ///
    /// # Errors
    /// See [`WriteError`] and [`KvIndex::apply_batch`]. After [`WriteError::Unavailable`], repeat
    /// the call, at any node: if the batch was applied after all, it counts as a duplicate. After
    /// other errors, continue with the next batch.
    pub async fn apply_batch(
        &self,
        stream: &StreamId,
        seq: BatchSeq,
        batch: &EventBatch,
    ) -> Result<Outcome, WriteError<ApplyError>> {
        let deadline = Instant::now() + self.timeout;
        let shard = self.replica.worker_shard(&stream.worker);
        self.catch_up(shard, deadline).await?;
        let command = self.batch_command(shard, stream, seq, batch);
        let command = command.map_err(WriteError::Index)?;
        let outcome = self.commit(&command, deadline).await?;
        if outcome.unknown_worker + outcome.other_registration > 0 {
            let worker = stream.worker.clone();
            return Err(WriteError::Index(ApplyError::UnknownWorker { worker }));
        }
        check_applied_batch(stream, batch, outcome).map_err(WriteError::Index)
    }

    /// Applies a command on all nodes, like [`KvIndex::apply`]. To limit the index's memory, call
    /// [`ReadOnlyIndex::plan_eviction_to`] on one node, and pass its commands to this method.
    ///
    /// # Errors
    /// See [`WriteError`]. If the index ignores the command, for example because its worker is
    /// unknown, the call still succeeds; only the [`Outcome`] shows that.
    pub async fn apply(&self, command: &Command) -> Result<Outcome, WriteError> {
        self.commit(command, Instant::now() + self.timeout).await
    }

    /// Handles the bytes that another node has passed to its [`Transport`], and returns the
    /// response.
    ///
    /// Handle requests concurrently: a change that another node has forwarded is answered only once
    /// it is committed, and must not block Raft's own requests meanwhile.
    pub async fn handle(&self, request: &[u8]) -> Bytes {
        let forwarded = match ReceivedRequest::parse(request) {
            Ok(parsed) if matches!(parsed.envelope(), Envelope::Member(_)) => parsed,
            _ => return self.replica.internal().handle(request).await,
        };
        match forwarded.body_for(Some(self.replica.identity())) {
            Ok(command) => encode_response(&self.propose(&command, self.attempt_timeout).await),
            Err(refusal) => {
                self.replica.log_refusal(&refusal);
                refusal.to_response()
            }
        }
    }

    /// Stops the node, and waits for the writes to its log that have begun.
    pub async fn shutdown(&self) {
        self.replica.internal().shutdown().await;
    }

    /// Calls `read` with a shard's writer locked, so that no command is applied meanwhile. Blocks
    /// while the shard is being exported for a snapshot.
    fn with_shard<T>(&self, shard: ShardId, read: impl FnOnce(&ShardWriter<'_>) -> T) -> T {
        run_blocking(|| read(&self.index.internal().writer(shard.0)))
    }

    fn batch_command(
        &self,
        shard: ShardId,
        stream: &StreamId,
        seq: BatchSeq,
        batch: &EventBatch,
    ) -> Result<Command, ApplyError> {
        self.with_shard(shard, |state| {
            let events = state.batch_events(stream, seq, batch)?;
            let registration = state.worker(&stream.worker).map(|(_, number)| number);
            let events = events.with_registration(registration.unwrap_or_default());
            Ok(Command::Events(events))
        })
    }

    /// Waits until this node has applied all acknowledged entries of a shard.
    async fn catch_up(&self, shard: ShardId, deadline: Instant) -> Result<(), ReadError> {
        let time_left = deadline.saturating_duration_since(Instant::now());
        let level = ReadLevel::Linearizable;
        self.replica
            .internal()
            .barrier([shard], level, time_left)
            .await
    }

    /// Sends a command to its shard's leader, retrying until it is committed, and waits until this
    /// node has applied it.
    async fn commit<E>(
        &self,
        command: &Command,
        deadline: Instant,
    ) -> Result<Outcome, WriteError<E>> {
        let shard = self.replica.worker_shard(command.worker());
        loop {
            let time_left = deadline.saturating_duration_since(Instant::now());
            let timeout = self.attempt_timeout.min(time_left);
            let attempt = match self.remote_leader(shard) {
                None => self.propose(command, timeout).await,
                Some(address) => {
                    let forwarded = self.forward(&address, command, timeout).await;
                    if forwarded.is_ok() {
                        self.catch_up(shard, deadline).await?;
                    }
                    forwarded
                }
            };
            match attempt {
                Ok(outcome) => return Ok(outcome),
                Err(AttemptError::Permanent(reason)) => {
                    return Err(WriteError::Refused { shard, reason });
                }
                Err(AttemptError::Transient(reason))
                    if Instant::now() + RETRY_DELAY >= deadline =>
                {
                    return Err(ReadError { shard, reason }.into());
                }
                Err(AttemptError::Transient(_)) => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Returns the address of a shard's leader, if another node is known to lead it.
    fn remote_leader(&self, shard: ShardId) -> Option<String> {
        let mut status = self.replica.shard_status(shard)?;
        let leader = status.leader?;
        if leader == self.replica.identity().node {
            return None;
        }
        Some(status.members.remove(&leader)?.address.peer)
    }

    /// Appends a command to the log, if this node leads its shard.
    async fn propose(&self, command: &Command, timeout: Duration) -> Result<Outcome, AttemptError> {
        let shard = self.replica.worker_shard(command.worker());
        let entry = self.replica.internal().encode(&[command.clone().into()]);
        let entry = entry.map_err(|error| AttemptError::Permanent(error.to_string()))?;
        let answer = match self
            .replica
            .internal()
            .propose_as_leader(shard, entry, timeout)
            .await
        {
            Ok((_, answer)) => answer,
            Err(ProposeError::Refused { reason, .. }) => {
                return Err(AttemptError::Permanent(reason));
            }
            Err(error) => return Err(AttemptError::Transient(error.to_string())),
        };
        let answer: MachineAnswer =
            rmp_serde::from_slice(&answer).unwrap_or_else(|error| Err(error.to_string()));
        answer.map_err(AttemptError::Permanent)
    }

    /// Asks the node at `address` to [propose](Self::propose) a command.
    async fn forward(
        &self,
        address: &str,
        command: &Command,
        timeout: Duration,
    ) -> Result<Outcome, AttemptError> {
        let request = Envelope::Member(self.replica.identity().cluster).encode_request(command);
        let response = self.transport.call(address, request, timeout).await;
        let response = response.map_err(|error| AttemptError::Transient(error.to_string()))?;
        decode_response(&response).map_err(|error| AttemptError::Transient(error.to_string()))?
    }
}
