//! Tracks whether the batches of the last connection belong to the followed generation, that is, to
//! the same run of the engine as the batches before. See [`super`] for the state transitions.

/// State of the proof that the engine has not restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verification {
    /// No verification is pending.
    Verified,
    /// The stream reconnected after receiving batches. A replay (the engine resends its recent
    /// batches), or else the next batch's sequence number, shows whether the engine restarted.
    Reconnected,
    /// The replay after a reconnect failed. The next batch triggers another replay. If that fails
    /// too, verification falls back to sequence numbers, as without a replay socket.
    ReplayFailed,
    /// The replay after a reconnect failed, and the stream reconnected again with no batch applied
    /// or held back. There is nothing to compare the new connection with, but the next batch still
    /// triggers a replay.
    ReplayFailedEarlier,
    /// The index held blocks of the stream before this sequencer started. No batch is applied until
    /// the generation is verified; see `resume`.
    Resumed(UnverifiedResume),
}

/// State of a resumed stream whose generation is not verified yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct UnverifiedResume {
    /// Whether a sequence number below the last applied one was received. Either this connection
    /// lags behind the index, or the engine has restarted and is counting up again, so later
    /// receiving the next expected number proves nothing.
    pub(super) saw_lower_seq: bool,
    pub(super) attempt: ResumeAttempt,
    /// When the last applied batch was received, by the sequencer's clock; `None` if unknown.
    pub(super) alive_ms: Option<i64>,
}

/// How a resumed stream with a replay socket tries to verify its generation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ResumeAttempt {
    /// Verify with a replay. No replay has failed yet.
    #[default]
    FirstReplay,
    /// Retry the replay after a failure.
    AnotherReplay,
    /// Verify by sequence numbers, as without a replay socket, because the retried replay also
    /// failed.
    Numbers,
}

impl Verification {
    /// Returns the state after a new connection that follows applied or held-back batches.
    pub(super) fn after_reconnect(self) -> Self {
        match self {
            Self::Verified | Self::Reconnected => Self::Reconnected,
            Self::ReplayFailed | Self::ReplayFailedEarlier => Self::ReplayFailed,
            Self::Resumed(resume) => Self::Resumed(match resume.attempt {
                ResumeAttempt::FirstReplay | ResumeAttempt::AnotherReplay => resume,
                // The replay socket may work again.
                ResumeAttempt::Numbers => UnverifiedResume {
                    attempt: ResumeAttempt::AnotherReplay,
                    ..resume
                },
            }),
        }
    }

    /// Returns the state for a connection that is not verified by a replay, because there are no
    /// earlier batches to compare or there is no replay socket.
    pub(super) fn without_comparison(self) -> Self {
        match self {
            Self::Verified | Self::Reconnected => Self::Verified,
            Self::ReplayFailed | Self::ReplayFailedEarlier => Self::ReplayFailedEarlier,
            Self::Resumed(_) => self,
        }
    }

    /// Returns true if the last connection must still be compared with batches from before it.
    pub(super) fn awaits_comparison(self) -> bool {
        matches!(
            self,
            Self::Reconnected | Self::ReplayFailed | Self::Resumed(_)
        )
    }

    /// Returns true if the replay after a reconnect failed, and the next batch must request another
    /// one.
    pub(super) fn must_repeat_replay(self) -> bool {
        matches!(self, Self::ReplayFailed | Self::ReplayFailedEarlier)
    }

    /// Returns the state of a resumed stream that is not verified yet.
    pub(super) fn unverified_resume(self) -> Option<UnverifiedResume> {
        match self {
            Self::Resumed(resume) => Some(resume),
            _ => None,
        }
    }
}
