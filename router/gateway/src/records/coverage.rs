//! How much of a request's prompt was looked up in the index, and why.
//! docs/router/reference/log.md lists the reasons.

pub(crate) use kvindex_engines::BlindReason;
use kvindex_engines::{PartialPrompt, SKIPS_CACHE, TOO_SHORT};

/// How much of a request's prompt was looked up in the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// The whole prompt was looked up.
    Matched,
    /// A part of the prompt was looked up.
    Partial(MatchedPart),
    /// The lookup was skipped, because tokenizing would take longer than a cache hit could save.
    TooShort,
    /// The lookup was skipped, because the engine reads no cache for this request.
    SkipsCache,
    /// No reliable lookup result is available.
    Blind(BlindReason),
    /// The request has no prompt that the gateway can find.
    NotUnderstood(OtherRequest),
}

/// The part of a prompt that was looked up in the index.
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
            Self::Partial(_) | Self::TooShort | Self::SkipsCache | Self::Blind(_) => "estimated",
            Self::NotUnderstood(_) => "not_understood",
        }
    }

    /// Returns the name of the reason.
    pub(crate) fn reason(self) -> Option<&'static str> {
        match self {
            Self::Matched => None,
            Self::Partial(part) => Some(part.into()),
            Self::TooShort => Some(TOO_SHORT),
            Self::SkipsCache => Some(SKIPS_CACHE),
            Self::Blind(reason) => Some(reason.into()),
            Self::NotUnderstood(request) => Some(request.into()),
        }
    }

    /// Returns the name of the reason if the request was routed without an index lookup that could
    /// have helped.
    pub(crate) fn unknown(self) -> Option<&'static str> {
        match self {
            Self::Matched | Self::Partial(_) | Self::TooShort | Self::SkipsCache => None,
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
