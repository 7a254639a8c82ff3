//! Compares each turn of a conversation with the previous one, to find the cause when the previous
//! prompt is not reused from the cache.
//!
//! | when | function | file |
//! | --- | --- | --- |
//! | the request arrives | [`Turns::begin`] finds the previous turn | `keys.rs` |
//! | an engine accepts it | [`Turns::accept`] remembers it | `memory.rs` |
//! | its response ends | [`TurnAttempt::end`] returns the loss | `cause.rs` |
//!
//! Only hashes, lengths and paths are kept. A replica knows only the turns that it has sent itself.
//!
//! The gateway finds the cause because only it sees the request's JSON. Comparing token ids would
//! not do: most turns are not rendered, and an engine does not say at which token a field begins.
//!
//! - **No text of a client is kept or shown**, except the product name of `User-Agent`. A path such
//!   as `tools[6]` consists of a fixed word and a number. It does not lead into a tool, because the
//!   words there are the client's.
//! - **A turn is recognised by the messages that it repeats.** Its session id only narrows the
//!   search, because some clients send none, and others give one id to a task and its sub-tasks.
//! - **The engine's counts give the loss, and hashes only select its cause.** A change that costs
//!   nothing is never reported, so the gateway need not know which fields a template prints.
//! - **A doubtful cause is not named**, because a false one would send an operator to change a
//!   client or to buy memory for nothing. If the previous turn is uncertain, nothing is counted. If
//!   only the cause is, the loss is `unexplained`.
//!
//! With *n* replicas and random balancing, about one in *n* losses is seen. The scheduling node
//! could see all, but each `Schedule` call would grow by kilobytes of hashes for a statistic. The
//! loss travels in the report about the whole request, so that a retried request counts once.

mod cause;
mod keys;
mod memory;
#[cfg(test)]
mod turns_test;

use kvindex_client::v1;
use kvindex_engines::{ClientName, RequestPart, changes};
use kvindex_scheduler::FlowId;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use super::affinity::Destination;
use super::session::SessionId;
use crate::pipeline::caller::Caller;
use crate::pipeline::prompt::PreparedPrompt;
use crate::pipeline::route::Route;
use crate::records::TokenUsage;
use crate::records::{Coverage, MatchedPart};
use cause::{IndexAnswer, TurnLocation, TurnPair};
use keys::{KeyParts, TurnScope, dialogue, last_answer, sum_bytes};
use memory::{SentTurn, TurnMemory};

/// A number of tokens, and how reliable it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TokenCount {
    /// An exact count by an engine.
    Counted(u64),
    Estimated(u64),
}

/// The turns that this replica has sent.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    memory: TurnMemory,
    next_number: AtomicU64,
}

/// The sender of a request.
#[derive(Debug, Clone)]
pub(crate) struct TurnSender {
    pub(crate) caller: Caller,
    pub(crate) session: Option<SessionId>,
    pub(crate) client: ClientName,
}

/// A request with messages. All its attempts share this value.
#[derive(Debug)]
pub(crate) struct Turn {
    credential: FlowId,
    scope: TurnScope,
    client: ClientName,
    parts: Arc<[RequestPart]>,
    previous: Option<EarlierTurn>,
    /// Where the first attempt went.
    first_choice: OnceLock<Destination>,
}

/// The turn that a request continues.
#[derive(Debug)]
struct EarlierTurn {
    sent: Arc<SentTurn>,
    /// Whether the earlier turn and the new request are certainly one conversation, rather than
    /// separate questions after the same few-shot examples. Always true if the earlier turn itself
    /// continued another turn.
    is_certain: bool,
    /// Whether the earlier turn's engine could serve the new request.
    is_eligible: bool,
}

/// One attempt to send a [`Turn`].
#[derive(Debug)]
pub(crate) struct TurnAttempt {
    turn: Arc<Turn>,
    chosen: Destination,
    expected_length: TokenCount,
    index: Option<IndexAnswer>,
    block_tokens: Option<u64>,
    /// The remembered turn, once an engine accepts the request.
    sent: Option<Arc<SentTurn>>,
}

/// Whether the gateway knows which data-parallel rank has computed a prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RankKnowledge {
    Known,
    ChosenByEngine,
}

impl TokenCount {
    fn tokens(self) -> u64 {
        match self {
            Self::Counted(tokens) | Self::Estimated(tokens) => tokens,
        }
    }
}

impl Turns {
    /// Finds the previous turn of a request; returns `None` if the request has no messages.
    /// `can_serve` returns whether the engine at an address could serve the request. O(parts).
    pub(crate) fn begin(
        &self,
        sender: TurnSender,
        parts: &Arc<[RequestPart]>,
        can_serve: impl FnOnce(&str) -> bool,
    ) -> Option<Arc<Turn>> {
        if dialogue(parts).is_empty() {
            return None;
        }
        let TurnSender {
            caller,
            session,
            client,
        } = sender;
        let scope = TurnScope {
            seed: session.map_or(caller.scope, |session| session.key(caller, 0)),
            has_session: session.is_some(),
        };
        let previous = self
            .find(caller.key, scope, parts)
            .map(|(sent, anchor)| EarlierTurn {
                is_certain: anchor != KeyParts::LastAnswer
                    || scope.has_session
                    || sent.continues.is_some(),
                is_eligible: can_serve(&sent.destination.0),
                sent,
            });
        Some(Arc::new(Turn {
            credential: caller.key,
            scope,
            client,
            parts: Arc::clone(parts),
            previous,
            first_choice: OnceLock::new(),
        }))
    }

    fn find(
        &self,
        credential: FlowId,
        scope: TurnScope,
        parts: &[RequestPart],
    ) -> Option<(Arc<SentTurn>, KeyParts)> {
        let repeated = &parts[..last_answer(parts)?.start];
        scope.keys(repeated).into_iter().find_map(|key| {
            let sent = self.memory.find(credential, key)?;
            let is_same = scope.is_same_conversation(key.anchor, &sent.parts, repeated);
            is_same.then_some((sent, key.anchor))
        })
    }

    /// Remembers a turn that the engine at `destination` has accepted. O(parts).
    pub(crate) fn accept(&self, attempt: &mut TurnAttempt, destination: Destination) {
        let turn = &attempt.turn;
        let has_events = attempt.index.is_some_and(|index| index.chosen.is_some());
        let sent = Arc::new(SentTurn {
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
            continues: turn.previous.as_ref().map(|previous| previous.sent.number),
            parts: Arc::clone(&turn.parts),
            keys: turn.scope.keys(&turn.parts),
            is_indexed: has_events && destination == attempt.chosen,
            destination,
            expected_length: attempt.expected_length,
            counted_tokens: OnceLock::new(),
        });
        self.memory.insert(turn.credential, Arc::clone(&sent));
        attempt.sent = Some(sent);
    }
}

impl Turn {
    fn certain_previous(&self) -> Option<&EarlierTurn> {
        self.previous
            .as_ref()
            .filter(|previous| previous.is_certain)
    }

    /// Returns the engine of the previous turn, and an estimate of the tokens before the first
    /// change. O(parts).
    pub(crate) fn unchanged_prefix(&self) -> Option<(Destination, u64)> {
        let sent = &self.certain_previous()?.sent;
        let bytes = changes(&sent.parts, &self.parts).first()?.bytes_before;
        let tokens =
            sent.length().tokens().saturating_mul(bytes) / sum_bytes(sent.parts.iter()).max(1);
        (tokens > 0).then(|| (sent.destination.clone(), tokens))
    }
}

impl TurnAttempt {
    /// Creates the attempt for `route`. Returns `None` if the request is not a conversation turn.
    pub(crate) fn along(route: &Route, prompt: &PreparedPrompt) -> Option<Self> {
        let first = route.plan.first();
        let chosen = (first.address().to_owned(), first.rank);
        let mut attempt = Self::new(prompt.turn.clone()?, chosen, prompt.tokens);
        if prompt.outcome == Coverage::Matched {
            attempt.expected_length = TokenCount::Counted(prompt.tokens);
        }
        if matches!(
            prompt.outcome,
            Coverage::Matched | Coverage::Partial(MatchedPart::KnownPrefix)
        ) {
            // Without KV events, the block size is only a default.
            attempt.block_tokens = prompt.hashing.map(|hashing| hashing.block_size.into());
            if let Some(queried) = prompt.length.counted {
                attempt.record_answer(queried, route.best_match, &first.scheduled);
                attempt.add_pulled(route.plan.pulled_tokens().into());
            }
        }
        Some(attempt)
    }

    /// Records the parts of the index's answer that are based on KV events. An engine without
    /// events matches nothing, whatever its cache holds.
    fn record_answer(&mut self, queried: u64, best_match: u64, chosen: &v1::ScheduledEngine) {
        let has_events = matches!(
            chosen.state(),
            v1::TrustState::Live | v1::TrustState::Partial
        );
        let previous = self.turn.previous.as_ref();
        let was_indexed = previous.is_some_and(|previous| previous.sent.is_indexed);
        self.index = Some(IndexAnswer {
            queried,
            best: was_indexed.then_some(best_match),
            chosen: has_events.then_some(chosen.cached_tokens),
            pulled: 0,
        });
    }

    /// Adds the tokens that the chosen engine is to pull from another engine's cache to its match,
    /// so that they do not count as lost.
    fn add_pulled(&mut self, tokens: u64) {
        if let Some(index) = &mut self.index
            && let Some(chosen) = &mut index.chosen
        {
            *chosen += tokens;
            index.pulled = tokens;
        }
    }

    fn new(turn: Arc<Turn>, chosen: Destination, estimated_tokens: u64) -> Self {
        turn.first_choice.get_or_init(|| chosen.clone());
        Self {
            turn,
            chosen,
            expected_length: TokenCount::Estimated(estimated_tokens),
            index: None,
            block_tokens: None,
            sent: None,
        }
    }

    /// Records that an engine computed the prompt. Returns the part of the previous turn's prompt
    /// that was not reused.
    pub(crate) fn end(self, usage: TokenUsage, rank: RankKnowledge) -> Option<v1::LostPrefix> {
        let sent = self.sent.as_ref()?;
        if let Some(tokens) = usage.prompt {
            sent.counted_tokens.get_or_init(|| tokens);
        }
        let previous = self.turn.certain_previous()?;
        // The match applies only to the chosen engine and rank.
        let is_at_chosen = sent.destination == self.chosen && rank == RankKnowledge::Known;
        let index = if is_at_chosen { self.index } else { None };
        let reused = match usage.cached {
            Some(tokens) => TokenCount::Counted(tokens),
            None => TokenCount::Estimated(index?.chosen?),
        };
        let pair = TurnPair {
            previous: &previous.sent.parts,
            previous_length: previous.sent.length(),
            next: &sent.parts,
            next_length: sent.length(),
            reused,
            location: self.location(previous, &sent.destination, rank),
            index,
            block_tokens: self.block_tokens,
        };
        let mut loss = pair.loss()?;
        self.turn.client.as_str().clone_into(&mut loss.client);
        Some(loss)
    }

    fn location(
        &self,
        previous: &EarlierTurn,
        destination: &Destination,
        rank: RankKnowledge,
    ) -> TurnLocation {
        let before = &previous.sent.destination;
        if before.0 == destination.0 && rank == RankKnowledge::ChosenByEngine {
            return TurnLocation::UnknownRank;
        }
        if before == destination {
            return TurnLocation::SameCache;
        }
        let has_failed = self.turn.first_choice.get() == Some(before);
        if previous.is_eligible && !has_failed {
            TurnLocation::Detour
        } else {
            TurnLocation::Displaced
        }
    }
}
