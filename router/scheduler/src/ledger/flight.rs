//! A request in flight, as recorded in the ledger (the scheduler's record of each engine's load).

use std::time::Duration;

use super::conversations::PlacedTurn;
use crate::assignment::Placement;
use crate::engine_set::EngineId;
use crate::request::Request;

/// How a request entered the ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// This scheduler placed the request.
    Scheduled {
        arrived: Duration,
        /// The tokens that were charged to the request's flow (its fair-share group).
        charge: u64,
    },
    /// A caller reported placing the request. It counts as load, but the estimator does not learn
    /// from it.
    Announced,
}

#[derive(Debug)]
pub(crate) struct Flight {
    pub(crate) request: Request,
    pub(crate) placement: Placement,
    pub(crate) origin: Origin,
    /// Whether the caller announced the request, or moved it away from the engines that this
    /// scheduler chose.
    pub(super) is_placed_by_caller: bool,
    /// Whether the caller has confirmed the engines that this scheduler chose.
    pub(super) is_reported_sent: bool,
    pub(crate) reserved_at: Duration,
    /// When the end of the prefill was observed.
    pub(crate) prefilled_at: Option<Duration>,
    /// When the index last showed more of the prompt, which proves that the engine received the
    /// request.
    pub(super) confirmed_at: Option<Duration>,
    /// The latest report of generated tokens.
    pub(crate) output: Option<Output>,
    /// Set if the request is missing from the metrics of an engine that it was placed on, and names
    /// that engine. The request is then *discounted*: it is presumed not to be running, and counts
    /// as load on no engine.
    pub(crate) discounted_by: Option<EngineId>,
    /// `turn` records this request as the latest turn of its conversation, with the tokens that it
    /// adds to its engine's cache. `previous_turn` is the record that `turn` replaced.
    pub(super) turn: PlacedTurn,
    pub(super) previous_turn: Option<PlacedTurn>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    pub(crate) tokens: u32,
    pub(crate) at: Duration,
}

impl Flight {
    /// Returns the arrival time if the estimator may learn from the request: this scheduler placed
    /// it, and it is not discounted.
    pub(crate) fn arrival(&self) -> Option<Duration> {
        match (self.origin, self.discounted_by) {
            (Origin::Scheduled { arrived, .. }, None) => Some(arrived),
            _ => None,
        }
    }

    /// Returns true if the caller confirmed sending the request to the engines that this scheduler
    /// chose, but no prefill progress has been observed. Returns false for a non-streamed request
    /// on a prefill/decode pair, because its prefill may end unobserved.
    pub(super) fn awaits_first_step(&self) -> bool {
        let has_begun = self.prefilled_at.is_some() || self.confirmed_at.is_some();
        let may_end_unseen = self.placement.plan.is_pair() && !self.request.is_streamed;
        self.is_reported_sent && !has_begun && !may_end_unseen
    }

    /// Returns the time from which `engine` should have the request. A pair's decode engine
    /// receives it after the prefill.
    pub(super) fn expected_since(&self, engine: EngineId) -> Option<Duration> {
        if engine == self.placement.first() {
            Some(self.reserved_at)
        } else {
            self.prefilled_at
        }
    }
}
