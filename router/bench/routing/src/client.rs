//! How a request is sent.

/// How a request is sent. The default is one streamed answer, through the router, with a match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Client {
    pub(crate) path: Path,
    pub(crate) delivery: Delivery,
    pub(crate) lookup: Lookup,
    /// The number of answers, `n` in the API. They have equal lengths.
    pub(crate) choices: u32,
    /// The unit of fairness.
    pub(crate) flow: u64,
    /// Higher numbers go first.
    pub(crate) priority: i32,
}

impl Default for Client {
    fn default() -> Self {
        Self {
            path: Path::Router,
            delivery: Delivery::Streamed,
            lookup: Lookup::Answered,
            choices: 1,
            flow: 0,
            priority: 0,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Path {
    Router,
    /// To this engine. The router sees the request only in the engine's metrics, and no figure
    /// counts it.
    Direct(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    Streamed,
    /// The answer arrives in one piece, at its end.
    Whole,
}

/// Whether the index has answered for the prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lookup {
    Answered,
    /// The router has no tokens, for example. It knows the prompt's length and its conversation.
    Missing,
}
