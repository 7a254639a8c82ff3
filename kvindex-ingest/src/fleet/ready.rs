//! Determines whether a stream has fetched its earlier batches from the engine's replay socket, and
//! if not, why.

use std::fmt;
use std::time::Duration;

use kvindex_core::internal::SnapshotNeed;
use kvindex_core::{KvIndex, StreamId};

use crate::sequencer::SyncPhase;
use crate::status::StreamStatus;
use crate::subscription::Subscription;

/// Maximum number of streams listed in a [`NotReady`] message, so that it stays readable if a whole
/// fleet is down.
const MAX_NAMED_STREAMS: usize = 10;

/// The error of [`FleetIndex::wait_until_ready`](crate::FleetIndex::wait_until_ready): some engines
/// were not ready in time. Its text names the first ten, each with the cause.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NotReady {
    /// How long the call waited.
    pub timeout: Duration,
    /// The streams that are not ready, ordered by engine id and rank. Never empty.
    pub streams: Vec<UnreadyStream>,
}

/// One rank of an engine that is not ready.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnreadyStream {
    /// The engine's id and the rank.
    pub stream: StreamId,
    /// What the stream waits for.
    pub cause: UnreadyCause,
    /// The affected socket: that of replays or snapshots if the cause concerns one, otherwise the
    /// event socket.
    pub endpoint: String,
}

/// Why a stream is not ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum UnreadyCause {
    /// No publisher accepts connections at the endpoint. This is also the cause if the endpoint
    /// names the engine's replay port or HTTP port by mistake.
    NotConnected,
    /// The endpoint is one to bind, such as `tcp://*:5557`, and no engine has connected to it.
    EngineHasNotConnected,
    /// The engine is connected, but has neither answered the replay request nor published a batch.
    ReplayUnanswered,
    /// The replay is still running.
    Replaying,
    /// The stream's task has panicked, or its runtime is blocked or shut down.
    Halted,
    /// Earlier batches are missing, and the engine has not sent a snapshot yet.
    AwaitingSnapshot,
}

impl UnreadyStream {
    /// Returns why a stream is not ready; `None` if it is.
    pub(super) fn from_status(
        subscription: &Subscription,
        status: &StreamStatus,
        index: &KvIndex,
    ) -> Option<Self> {
        let mut endpoint = &subscription.endpoint;
        let cause = if status.halted {
            UnreadyCause::Halted
        } else if !status.connected && status.binds {
            UnreadyCause::EngineHasNotConnected
        } else if !status.connected {
            UnreadyCause::NotConnected
        } else if let Some(snapshots) = &subscription.snapshot_endpoint
            && awaits_snapshot(subscription, status, index)
        {
            endpoint = snapshots;
            UnreadyCause::AwaitingSnapshot
        } else {
            // Without a replay socket, there is nothing more to wait for.
            endpoint = subscription.replay_endpoint.as_ref()?;
            match status.phase {
                SyncPhase::Unverified => UnreadyCause::ReplayUnanswered,
                SyncPhase::CatchingUp => UnreadyCause::Replaying,
                // An empty replay also ends in `CaughtUp`, so an engine that has published nothing
                // is ready.
                SyncPhase::CaughtUp => return None,
            }
        };
        Some(Self {
            stream: subscription.stream.clone(),
            cause,
            endpoint: endpoint.clone(),
        })
    }
}

/// Returns true if a stream has missed events, or only its snapshot socket can tell whether it has.
fn awaits_snapshot(subscription: &Subscription, status: &StreamStatus, index: &KvIndex) -> bool {
    let need = index.internal().snapshot_need(&subscription.stream);
    need == Some(SnapshotNeed::MissedEvents)
        || subscription.replay_endpoint.is_none() && status.phase != SyncPhase::CaughtUp
}

impl fmt::Display for UnreadyCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotConnected => {
                "not connected: check that the engine runs and publishes KV events on this port, and that this is \
                 not its replay port or its HTTP port"
            }
            Self::EngineHasNotConnected => {
                "no engine has connected to this bound port: if the engine binds it too, give the engine's host"
            }
            Self::ReplayUnanswered => "the replay socket has not answered: check the engine's replay_endpoint",
            Self::Replaying => "the replay is still running: wait longer",
            Self::Halted => "the stream's task does not run: check that its tokio runtime is not blocked",
            Self::AwaitingSnapshot => "no snapshot has come: wait longer, or check the engine's snapshot_endpoint",
        })
    }
}

impl fmt::Display for UnreadyStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {} ({})", self.stream, self.endpoint, self.cause)
    }
}

impl fmt::Display for NotReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "not ready after {:?}", self.timeout)?;
        let mut separator = ":";
        for stream in self.streams.iter().take(MAX_NAMED_STREAMS) {
            write!(f, "{separator} {stream}")?;
            separator = ";";
        }
        match self.streams.len().saturating_sub(MAX_NAMED_STREAMS) {
            0 => Ok(()),
            more => write!(f, "; and {more} more"),
        }
    }
}

impl std::error::Error for NotReady {}
