//! The state of the connection to an engine, as seen by the sequencer, which puts the engine's
//! event batches in order. A *live* batch is newly published, not resent in a replay. The
//! transitions are in the header of [`super`].

/// State of the connection, as inferred from the sequencer's inputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Connection {
    /// No connection event or live batch has arrived yet.
    Initial,
    /// A connection was reported, and no live batch has arrived since.
    New,
    /// Live batches arrive on the current connection.
    Receiving,
    /// The connection was lost.
    Lost,
    /// The connection was lost before its first batch was read. That batch may still come.
    LostWhileNew,
    /// Live batches are still arriving from a connection that was, or may have been, lost.
    Draining,
}

impl Connection {
    /// Returns the state after [`Input::Disconnected`](super::Input::Disconnected).
    pub(super) fn after_disconnect(self) -> Self {
        match self {
            Self::New | Self::LostWhileNew => Self::LostWhileNew,
            Self::Initial | Self::Receiving | Self::Lost | Self::Draining => Self::Lost,
        }
    }

    /// Returns the state after a live batch.
    pub(super) fn after_batch(self) -> Self {
        match self {
            Self::Initial | Self::New | Self::Receiving => Self::Receiving,
            Self::Lost | Self::LostWhileNew | Self::Draining => Self::Draining,
        }
    }

    /// Returns true if the last input suggests that the engine is reachable, so that it is worth
    /// asking for a replay.
    pub(super) fn is_up(self) -> bool {
        matches!(self, Self::New | Self::Receiving | Self::Draining)
    }

    /// Returns true if the next live batch is the first one on its connection.
    pub(super) fn awaits_first_batch(self) -> bool {
        matches!(self, Self::New | Self::LostWhileNew)
    }

    /// Returns true if the connection that delivered the batches so far may have ended, so the next
    /// reported one is a new connection.
    pub(super) fn may_have_ended(self) -> bool {
        matches!(self, Self::Lost | Self::LostWhileNew | Self::Draining)
    }
}

/// The connection on which live batches arrived. Only the caller knows it, because it reads the
/// socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchOrigin {
    /// The connection that was reported last.
    LastConnection,
    /// The last connection or an earlier one, so the batches may predate an engine restart.
    Unclear,
}
