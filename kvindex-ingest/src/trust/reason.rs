//! The reasons why a stream has its trust state, and their texts.

use std::fmt;

/// Why a stream has its [`TrustState`](crate::TrustState). It is displayed as a human-readable
/// sentence.
///
/// The description of each reason begins with the state that it leads to. Some reasons occur only
/// on a *node*, which is a kvindex server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TrustReason {
    /// Pending: no connection to the engine exists. Check that the engine runs, and its address.
    NotConnected,
    /// Pending: the endpoint is one to bind, such as `tcp://*:5557`, and no engine has connected to
    /// it.
    EngineHasNotConnected,
    /// Pending: messages arrive, but they are not KV events. Check the port.
    NoReadableMessage,
    /// Pending: the engine's earlier batches are being fetched from its replay socket for the first
    /// time.
    FetchingFirstBatches,
    /// Pending: the engine is connected and has sent no batch. This is normal before its first
    /// request.
    NothingAnnounced,
    /// Pending: the engine has no event stream to follow. Only a node gives this reason.
    NoEventStream,
    /// Suspect: the stream's task has panicked, or its runtime is blocked or shut down.
    Halted,
    /// Suspect: the connection to the engine is lost. It is retried.
    Disconnected,
    /// Suspect: the engine is connected again, but no batch or replay has shown yet whether it kept
    /// its cache.
    MayHaveRestarted,
    /// Suspect: the match describes the engine's cache before its last restart.
    RestartedSinceMatch,
    /// Suspect: several engines publish into the stream, so its events describe several caches.
    SeveralPublishers,
    /// Suspect: batches are lost, and the stream's gap policy kept the earlier blocks.
    KeptAfterGap,
    /// Suspect: a batch that is known to exist has not been applied for more than 3 s.
    Delayed,
    /// Suspect or partial: some of the engine's messages could not be read. The stream is
    /// suspect if a block removal may have been skipped, and partial if the index dropped the
    /// stream's blocks instead.
    UnreadableMessages,
    /// Partial: batches are queued or being replayed. This ends by itself.
    Behind,
    /// Partial: batches are lost, or blocks were evicted to keep the memory cap.
    ///
    /// It lasts until the engine sends a [snapshot](crate::Engine::with_snapshots), restarts or clears
    /// its cache. After lost batches, only a clear of
    /// [all tiers](kvindex_core::engine::ClearPolicy) counts. The usual causes are:
    ///
    /// - The memory cap is too small. Raise
    ///   [`FleetConfig::max_bytes`](crate::FleetConfig::max_bytes).
    /// - The engine has no replay socket, so earlier and lost batches cannot be fetched. Start it
    ///   with a `replay_endpoint`, and pass that to
    ///   [`Engine::with_replay`](crate::Engine::with_replay).
    /// - The replay port is wrong. Compare it with the engine's `replay_endpoint`.
    /// - The engine no longer has its first batches. Follow it from its start.
    Incomplete,
    /// Partial: both [`Incomplete`](Self::Incomplete) and [`HashesDiffer`](Self::HashesDiffer)
    /// apply.
    IncompleteAndHashesDiffer,
    /// Partial: the index has refused blocks that exceed one of its [limits](kvindex_core::limits),
    /// such as that on the block size.
    RefusedBlocks,
    /// Partial: most blocks on the device have no known position in a prompt, although no event was
    /// missed. kvindex probably cannot follow the model's KV-cache layout. Queries by engine hashes
    /// still find these blocks.
    MostlyUnplaced,
    /// Live or partial: further data-parallel ranks publish on the stream's port, and are
    /// skipped.
    SeveralRanks,
    /// Live: the match is right for the rank that publishes on this port, but that is not the
    /// intended one.
    AnotherRank,
    /// Live: events of unknown types were skipped.
    UnknownEvents,
    /// Live: queries by tokens are right, but the configured hash profile is not the engine's.
    HashesDiffer,
    /// Suspect, only on a node: its copy of the index differs from that of other nodes.
    Diverged,
    /// Pending or suspect, only on a node: it has no file descriptors left for the stream.
    LacksDescriptors,
    /// Suspect, only on a node: the engine has reported a release that kvindex does not support.
    UnsupportedEngine,
    /// Suspect, only on a node: it does not receive the log that changes the index.
    CutOff,
    /// Suspect, only on a node: it refused a batch that was pushed through its API, because an
    /// earlier one is missing.
    PushedBatchMissing,
    /// Suspect, only on a node: entries of its log have not been applied for more than 3 s.
    DelayedInLog,
    /// Suspect, only on a node: other nodes receive batches that this one does not.
    ReceivedOnlyByOtherNodes,
    /// Suspect, only on a node: the engine's address no longer accepts connections, and no batch
    /// has come since.
    Vanished,
}

impl TrustReason {
    /// Returns the reason as a human-readable sentence. The wording may change between releases.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NotConnected => "not connected to the engine yet",
            Self::EngineHasNotConnected => {
                "the engine has not connected to the endpoint that kvindex binds for it"
            }
            Self::NoReadableMessage => "connected, but the engine's messages cannot be read",
            Self::FetchingFirstBatches => "the engine's first batches are being fetched",
            Self::NothingAnnounced => "connected, but the engine has announced nothing yet",
            Self::NoEventStream => "the engine publishes no KV events, and none were pushed",
            Self::Halted => {
                "the engine's events are not being applied: its task has failed, or has not run for 3 s"
            }
            Self::Disconnected => "the engine is disconnected",
            Self::MayHaveRestarted => {
                "the engine has sent nothing since it was connected: it may have restarted"
            }
            Self::RestartedSinceMatch => {
                "the engine has restarted since this match was computed: query again"
            }
            Self::SeveralPublishers => "several engines connect to this stream's endpoint",
            Self::KeptAfterGap => "events are missing and older blocks were kept",
            Self::Delayed => {
                "batches have waited for more than 3 s: a replay is running, the node lacks CPU time, or in a cluster \
                 the shard's leader is slow or does not receive them"
            }
            Self::UnreadableMessages => "some of the engine's messages could not be read",
            Self::Behind => "some batches are not applied yet",
            Self::Incomplete => {
                "earlier batches are unknown, or blocks were evicted or cleared, so blocks may be missing until the \
                 engine restarts or sends a snapshot"
            }
            Self::IncompleteAndHashesDiffer => {
                "earlier batches are unknown, or blocks were evicted or cleared, so blocks may be missing until the \
                 engine restarts or sends a snapshot; and the engine's hashes do not match its hash_profile: queries \
                 by hashes computed with it find nothing"
            }
            Self::RefusedBlocks => {
                "blocks exceed a limit of the index, such as that on their size, so they match nothing"
            }
            Self::MostlyUnplaced => {
                "most blocks have no known position in a prompt, so they match nothing; the model's KV-cache layout \
                 may be unsupported"
            }
            Self::SeveralRanks => {
                "several data-parallel ranks publish on this port, and this stream follows one of them: add a stream \
                 for each of the others"
            }
            Self::AnotherRank => {
                "the engine's batches name another data-parallel rank: check the port"
            }
            Self::UnknownEvents => {
                "the engine sends events of an unknown type, or not about KV blocks: check the port"
            }
            Self::HashesDiffer => {
                "the engine's hashes do not match its hash_profile: queries by hashes computed with it find nothing"
            }
            Self::Diverged => {
                "this node's digest of the shard differs from other nodes; the nodes repair this by copying the shard"
            }
            Self::LacksDescriptors => "this node has too few file descriptors to follow the stream",
            Self::UnsupportedEngine => {
                "the engine is too old; `kvindex doctor` names the oldest supported version"
            }
            Self::CutOff => {
                "this node is cut off from its cluster or was just frozen, or its shard has no leader"
            }
            Self::PushedBatchMissing => {
                "a pushed batch is missing: send it again, or begin a new generation"
            }
            Self::Vanished => {
                "the engine's address no longer accepts connections, and no batch has come since"
            }
            Self::DelayedInLog => {
                "the shard's log entries have waited for more than 3 s: a disk is slow, or this node is overloaded"
            }
            Self::ReceivedOnlyByOtherNodes => {
                "other nodes have received batches that did not reach this node: check its network path to the engine"
            }
        }
    }
}

impl fmt::Display for TrustReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
