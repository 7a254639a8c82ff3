//! The result of a choice.

use serde::{Deserialize, Serialize};

use crate::request::{Cached, EngineId};

/// The engines that are reserved for a request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Assignment {
    /// The engine that computes the prompt.
    pub prefill: Target,
    /// The engine that generates the response, if it is another one.
    pub decode: Option<Target>,
    /// The next best engines, which are not reserved. A pair has none.
    pub fallbacks: Vec<EngineId>,
    /// The longest match of any candidate, in tokens.
    pub best_match: u32,
    /// Why the prompt goes to its engine.
    pub reason: Reason,
    /// Seconds for which the request was held.
    pub held: f64,
}

/// A chosen engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The engine.
    pub engine: EngineId,
    /// Its match, with prompts in flight and estimates.
    pub cached: Cached,
    /// Prompt tokens that it had to compute before this request.
    pub backlog_tokens: u64,
}

/// Where a request is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The engine that computes the prompt.
    pub prefill: EngineId,
    /// The engine that generates the response, if it is another one.
    pub decode: Option<EngineId>,
    /// The match at `prefill`.
    pub cached: Cached,
}

impl Assignment {
    /// Returns where the request goes.
    #[must_use]
    pub fn placement(&self) -> Placement {
        let decode = self.decode.map(|decode| decode.engine);
        Placement {
            prefill: self.prefill.engine,
            decode,
            cached: self.prefill.cached,
        }
    }
}

/// Why a prompt goes to its engine.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum Reason {
    /// No engine has less to compute or load.
    BestMatch,
    /// The engine with the best match has too much work, or too many conversations.
    BestMatchBusy,
    /// The conversation's previous turn went there.
    SameConversation,
    /// See [`Hint::Agreed`](crate::Hint::Agreed).
    ConversationHash,
    /// No engine has a match.
    LeastLoaded,
    /// See [`Policy::Random`](crate::Policy::Random).
    Random,
    /// See [`Policy::LengthBuckets`](crate::Policy::LengthBuckets).
    LengthBucket,
}

impl Reason {
    /// Returns one word for answers, logs and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}
