//! Tracks where this replica sent each conversation. The scheduling node tracks the same across all
//! replicas.
//!
//! | question | answered by |
//! |---|---|
//! | Which engine probably has the prefix of this request? | `affinity.rs`, by hashes of the request's leading parts |
//! | Which turn does it continue, and what has changed since? | `turns/` |
//! | Which engine has the stored response that it names? | `stored_responses.rs` |
//!
//! Nothing is remembered until an engine has accepted the request.

mod affinity;
mod session;
mod stored_responses;
mod turns;

use kvindex_engines::{PromptRequest, RequestPart};
use std::sync::Arc;

use super::caller::Caller;
use super::request::ClientRequest;
use crate::fleet::Fleet;
use affinity::LastRoutes;
pub(super) use affinity::{Affinity, CountedPart, Destination};
pub(crate) use session::SESSION_HEADERS;
pub(super) use session::SessionId;
use stored_responses::StoredResponses;
pub(super) use stored_responses::named_response;
use turns::Turns;
pub(super) use turns::{RankKnowledge, Turn, TurnAttempt, TurnSender};

#[derive(Debug, Default)]
pub(super) struct Conversations {
    last_routes: LastRoutes,
    turns: Turns,
    stored_responses: StoredResponses,
}

impl Conversations {
    /// Returns where a prompt of about `tokens` is probably cached.
    pub(super) fn affinity(
        &self,
        caller: Caller,
        session: Option<SessionId>,
        prompt: &PromptRequest,
        tokens: u64,
        counted: CountedPart,
    ) -> Affinity {
        self.last_routes
            .affinity(caller, session, prompt, tokens, counted)
    }

    /// Finds the previous turn of a request; returns `None` if the request has no messages.
    /// `can_serve` returns whether the engine at an address could serve the request. O(parts).
    pub(super) fn begin_turn(
        &self,
        sender: TurnSender,
        parts: &Arc<[RequestPart]>,
        can_serve: impl FnOnce(&str) -> bool,
    ) -> Option<Arc<Turn>> {
        self.turns.begin(sender, parts, can_serve)
    }

    /// Returns the engine that stores a response. Queries the engines if this replica has not seen
    /// the id.
    pub(super) async fn owner_of_response(
        &self,
        id: &str,
        request: &ClientRequest,
        fleet: &Fleet,
    ) -> Option<Destination> {
        self.stored_responses.find(id, request, fleet).await
    }

    /// Records that the engine at `destination` accepted a prompt.
    pub(super) fn record_prompt(
        &self,
        affinity: Option<&Affinity>,
        turn: Option<&mut TurnAttempt>,
        destination: Destination,
    ) {
        if let Some(affinity) = affinity {
            self.last_routes.record(affinity, &destination);
        }
        if let Some(turn) = turn {
            self.turns.accept(turn, destination);
        }
    }

    /// Records the engine that produced the response with this id, which later requests may refer
    /// to.
    pub(super) fn record_response(&self, id: &str, owner: Destination) {
        self.stored_responses.record(id, owner);
    }
}
