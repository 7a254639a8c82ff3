//! Whether the batches of the last connection belong to the followed generation. The transitions are in the header of
//! [`super`].

/// State of the proof that the engine has not restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verification {
    /// No proof is outstanding.
    Verified,
    /// A new connection follows earlier batches. A replay decides, or else the number of the next batch.
    Reconnected,
    /// That replay failed. The next batch requests another one; if it fails too, sequence numbers decide, as without a
    /// replay socket.
    ReplayFailed,
    /// That replay failed, and another connection began while no batch was applied or held back. There is nothing to
    /// compare the new connection with, but the next batch still requests a replay.
    ReplayFailedEarlier,
    /// The index had blocks of the stream before this sequencer began. Nothing is applied; see `resume`.
    Resumed(UnverifiedResume),
}

/// What a resumed stream has seen while its generation is not verified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct UnverifiedResume {
    /// A number below the last applied one was received. The connection is either older than that batch or of another
    /// generation, so receiving the next number proves nothing.
    pub(super) saw_lower_seq: bool,
    pub(super) attempt: ResumeAttempt,
    /// When the last applied batch was received, by the sequencer's clock; `None` if unknown.
    pub(super) alive_ms: Option<i64>,
}

/// How a resumed stream with a replay socket tries to verify its generation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ResumeAttempt {
    /// By a replay; none has failed.
    #[default]
    FirstReplay,
    /// By a replay, after one has failed.
    AnotherReplay,
    /// By sequence numbers, as without a replay socket, because that replay failed too.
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

    /// Returns the state when the connection needs no comparison with earlier batches by a replay: there are no such
    /// batches, or there is no replay socket.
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

    /// Returns true if the replay after a reconnect failed, and the next batch must request another one.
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
