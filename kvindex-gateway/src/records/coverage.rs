//! How well the gateway knows where a request's prompt is cached, and why. docs/reference/routing.md has each reason.

pub(crate) use kvindex_engines::BlindReason;
use kvindex_engines::{PartialPrompt, TOO_SHORT};

/// How well the gateway knows where a request's prompt is cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// The index has answered for the whole prompt.
    Matched,
    /// The index has answered for a part of the prompt.
    Partial(MatchedPart),
    /// The index was not asked, because a match would save less time than the token ids take.
    TooShort,
    /// The index has no reliable answer.
    Blind(BlindReason),
    /// The request has no prompt that the gateway can find.
    NotUnderstood(OtherRequest),
}

/// The part of a prompt that the index has answered for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum MatchedPart {
    KnownPrefix,
    BeforeMedia,
    FirstOfBatch,
    FirstTokens,
}

/// A request in which the gateway finds no prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum OtherRequest {
    NoPrompt,
    OtherRoute,
    Upgrade,
}

impl Coverage {
    /// Returns one word for logs, headers and metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Matched => "matched",
            Self::Partial(_) | Self::TooShort | Self::Blind(_) => "estimated",
            Self::NotUnderstood(_) => "not_understood",
        }
    }

    /// Returns the name of the reason.
    pub(crate) fn reason(self) -> Option<&'static str> {
        match self {
            Self::Matched => None,
            Self::Partial(part) => Some(part.into()),
            Self::TooShort => Some(TOO_SHORT),
            Self::Blind(reason) => Some(reason.into()),
            Self::NotUnderstood(request) => Some(request.into()),
        }
    }

    /// Returns the name of the reason if the choice lacks an answer of the index that could have improved it.
    pub(crate) fn unknown(self) -> Option<&'static str> {
        match self {
            Self::Matched | Self::Partial(_) | Self::TooShort => None,
            Self::Blind(_) | Self::NotUnderstood(_) => self.reason(),
        }
    }
}

impl From<PartialPrompt> for MatchedPart {
    fn from(part: PartialPrompt) -> Self {
        match part {
            PartialPrompt::BeforeMedia => Self::BeforeMedia,
            PartialPrompt::FirstOfBatch => Self::FirstOfBatch,
        }
    }
}
