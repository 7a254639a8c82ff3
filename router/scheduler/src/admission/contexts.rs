//! Models the contexts in one engine's cache, as inferred from the requests that the scheduler sent
//! there. A *context* is the tokens of one conversation, and a *turn* is one of the conversation's
//! requests.
//!
//! The engine evicts its least recently used blocks first, and this list does the same with whole
//! contexts. The list needs no KV events. It also detects the eviction of a context's tail, which
//! an index lookup misses if it covers only the start of the prompt.

use kvindex_core::internal::least_match_of_prefix;
use std::cmp::Reverse;
use std::time::Duration;

use crate::prefix::Prefix;
use crate::request::{Request, RequestId};

/// Maximum number of contexts tracked per engine between turns. This bounds the cost of each
/// update.
const MAX_CONTEXTS: usize = 1024;
/// Maximum time by which a turn may arrive before the report that the previous turn ended.
const REPORT_DELAY: Duration = Duration::from_millis(250);

/// The prompt and the answer of a conversation's last turn.
#[derive(Debug, Clone)]
pub(super) struct Context {
    conversation: Option<u64>,
    prefix: Prefix,
    prompt_tokens: u32,
    output_tokens: u32,
    /// Number of leading tokens shared with a later context, such as a system prompt. They count
    /// only towards the later context.
    shared_tokens: u32,
    /// Tokens that the request adds to the cache once its engine accepts it. Until then, they
    /// reserve capacity but evict nothing.
    pub(super) unaccepted_tokens: u64,
    priority: i32,
    /// Arrival time of a possible next turn while this context's request was still open. If the
    /// open request does not end within [`REPORT_DELAY`], the two requests were not consecutive
    /// turns, but rollouts (parallel runs of one task). Until then, this context's tokens count
    /// only towards the later context.
    overtaken_at: Option<Duration>,
    pub(super) state: ContextState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ContextState {
    /// The context's request is open.
    Running(RequestId),
    /// The context's request ended at this time.
    Idle(Duration),
    /// The context's request ended at this time, and later contexts have since displaced it from
    /// the cache.
    Evicted(Duration),
}

impl Context {
    pub(super) fn running(id: RequestId, request: &Request) -> Self {
        Self {
            conversation: request.conversation,
            prefix: request.prefix.clone(),
            prompt_tokens: request.tokens,
            output_tokens: 0,
            shared_tokens: 0,
            unaccepted_tokens: 0,
            priority: request.precedence.priority,
            overtaken_at: None,
            state: ContextState::Running(id),
        }
    }

    /// Returns the token positions that this context does not share with a later one.
    pub(super) fn own_range(&self) -> std::ops::Range<u32> {
        self.shared_tokens..self.prompt_tokens.saturating_add(self.output_tokens)
    }

    /// Like [`Self::own_range`], without the answer, which the next turn may not repeat.
    pub(super) fn own_prompt_range(&self) -> std::ops::Range<u32> {
        self.shared_tokens..self.prompt_tokens
    }

    pub(super) fn tokens(&self) -> u64 {
        self.own_range().len() as u64
    }

    /// Returns the time since the context's request ended, or `None` if it is still open.
    pub(super) fn idle_time(&self, now: Duration) -> Option<Duration> {
        match self.state {
            ContextState::Running(_) => None,
            ContextState::Idle(since) | ContextState::Evicted(since) => {
                Some(now.saturating_sub(since))
            }
        }
    }

    pub(super) fn is_evicted(&self) -> bool {
        matches!(self.state, ContextState::Evicted(_))
    }

    fn common_tokens(&self, prefix: &Prefix) -> u32 {
        prefix.longest_common([&self.prefix].into_iter(), 0)
    }

    /// Scores `request` as the next turn of this context; higher is better. Returns `None` if it
    /// cannot be the next turn.
    ///
    /// Rollouts of one task share a conversation key, and only their common prefix may be known. A
    /// turn may then take over another rollout's context. The number of contexts stays correct,
    /// because each turn consumes one and leaves one.
    pub(super) fn likeness(&self, request: &Request) -> Option<Likeness> {
        if self.conversation != request.conversation || self.overtaken_at.is_some() {
            return None;
        }
        let is_running = matches!(self.state, ContextState::Running(_));
        if is_running && request.tokens <= self.prompt_tokens {
            return None;
        }
        // With a conversation key, the prompts must agree as far as both are known. Without one,
        // the request must repeat the whole previous prompt.
        let compared_tokens = match request.conversation {
            Some(_) => self.prefix.tokens().min(request.prefix.tokens()),
            None => self.prompt_tokens,
        };
        let common_tokens = self.common_tokens(&request.prefix);
        if common_tokens < least_match_of_prefix(compared_tokens, self.prefix.block_size) {
            return None;
        }
        Some(Likeness {
            has_ended: !is_running,
            common_tokens,
            distance: Reverse(request.tokens.abs_diff(self.prompt_tokens)),
        })
    }
}

/// The score returned by [`Context::likeness`]. Fields are compared in order, most significant
/// first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Likeness {
    has_ended: bool,
    common_tokens: u32,
    distance: Reverse<u32>,
}

/// The contexts of one engine. Each method is O(contexts).
#[derive(Debug, Default)]
pub(super) struct Contexts {
    /// All tracked contexts. Those whose request has ended are ordered by end time.
    all: Vec<Context>,
    /// When a request that had waited for free cache capacity was last admitted to this engine.
    pub(super) admitted_at: Duration,
    /// The engine's counter of computed prompt tokens at its last scrape.
    pub(super) counter: Option<ComputedTokens>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ComputedTokens {
    pub(super) total: u64,
    pub(super) scraped_at: Duration,
}

impl Contexts {
    pub(super) fn iter(&self) -> impl Iterator<Item = &Context> {
        self.all.iter()
    }

    /// Returns the contexts that are running, or have been idle for less than `hold_time`.
    pub(super) fn active(
        &self,
        now: Duration,
        hold_time: Duration,
    ) -> impl Iterator<Item = &Context> {
        self.cached()
            .filter(move |context| context.idle_time(now).is_none_or(|idle| idle < hold_time))
    }

    /// Returns the tokens of the active contexts that have at least this priority.
    pub(super) fn active_tokens(&self, now: Duration, hold_time: Duration, priority: i32) -> u64 {
        let active = self.active(now, hold_time);
        let counted = active.filter(|context| context.priority >= priority);
        counted.map(Context::tokens).sum()
    }

    fn cached(&self) -> impl Iterator<Item = &Context> {
        let counts = |context: &&Context| !context.is_evicted() && context.overtaken_at.is_none();
        self.all.iter().filter(counts)
    }

    pub(super) fn cached_tokens(&self) -> u64 {
        let accepted =
            |context: &Context| context.tokens().saturating_sub(context.unaccepted_tokens);
        self.cached().map(accepted).sum()
    }

    /// Returns the length of the longest prefix that a prompt shares with a cached context,
    /// skipping the context at index `ignored`.
    pub(super) fn shared_tokens(&self, prefix: &Prefix, ignored: Option<usize>) -> u32 {
        let others = self.all.iter().enumerate();
        let others =
            others.filter(|(position, other)| Some(*position) != ignored && !other.is_evicted());
        prefix.longest_common(others.map(|(_, context)| &context.prefix), 0)
    }

    /// Attributes to `context` the prefixes that it shares with other cached contexts, so that
    /// those tokens are counted only once. `context` must not be in the list.
    fn take_over_shared_tokens(&mut self, context: &mut Context) {
        context.shared_tokens = 0;
        for other in self.all.iter_mut().filter(|other| !other.is_evicted()) {
            let common = other.common_tokens(&context.prefix);
            other.shared_tokens = other.shared_tokens.max(common);
        }
    }

    /// Removes the context of a rejected request, and attributes its shared prefix to the cached
    /// context with the longest common prefix.
    pub(super) fn discard(&mut self, id: RequestId) {
        let Some(position) = self.position(id) else {
            return;
        };
        let discarded = self.all.remove(position);
        let cached = (0..self.all.len()).filter(|position| !self.all[*position].is_evicted());
        let closest =
            cached.max_by_key(|position| self.all[*position].common_tokens(&discarded.prefix));
        if let Some(position) = closest {
            let mut heir = self.all.remove(position);
            self.take_over_shared_tokens(&mut heir);
            self.all.insert(position, heir);
        }
    }

    pub(super) fn add(&mut self, mut context: Context) {
        self.take_over_shared_tokens(&mut context);
        self.all.push(context);
        if self.all.len() > MAX_CONTEXTS {
            let has_ended = |context: &Context| !matches!(context.state, ContextState::Running(_));
            if let Some(oldest) = self.all.iter().position(has_ended) {
                self.all.remove(oldest);
            }
        }
    }

    pub(super) fn remove(&mut self, position: usize) -> Context {
        self.all.remove(position)
    }

    /// Takes the context at `position` for its next turn. If its request is still open, the context
    /// is marked as overtaken instead of being removed.
    pub(super) fn continue_at(&mut self, now: Duration, position: usize) -> Context {
        let context = &mut self.all[position];
        if !matches!(context.state, ContextState::Running(_)) {
            return self.all.remove(position);
        }
        context.overtaken_at = Some(now);
        context.clone()
    }

    /// Undoes [`Self::continue_at`] when no engine accepted the next turn.
    pub(super) fn restore(&mut self, now: Duration, mut context: Context) {
        if let ContextState::Running(id) = context.state
            && let Some(position) = self.position(id)
        {
            self.all[position].overtaken_at = None;
            return;
        }
        context.overtaken_at = None;
        context.unaccepted_tokens = 0;
        if !context.is_evicted() {
            context.state = ContextState::Idle(now);
        }
        self.add(context);
    }

    pub(super) fn accept(&mut self, id: RequestId) {
        if let Some(position) = self.position(id) {
            self.all[position].unaccepted_tokens = 0;
        }
    }

    pub(super) fn position(&self, id: RequestId) -> Option<usize> {
        let running = ContextState::Running(id);
        self.all.iter().position(|context| context.state == running)
    }

    pub(super) fn set_output(&mut self, id: RequestId, tokens: u32) {
        if let Some(position) = self.position(id) {
            self.all[position].output_tokens = tokens;
        }
    }

    /// Records the end of a request.
    pub(super) fn end(&mut self, now: Duration, id: RequestId) {
        let Some(position) = self.position(id) else {
            return;
        };
        let mut context = self.all.remove(position);
        let overtaken_at = context.overtaken_at.take();
        if overtaken_at.is_none_or(|at| now > at + REPORT_DELAY) {
            context.state = ContextState::Idle(now);
            self.all.push(context);
        }
    }

    /// Marks idle contexts as evicted, oldest first, until the others fit into `capacity` tokens.
    pub(super) fn evict(&mut self, capacity: u64) {
        let mut tokens = self.cached_tokens();
        for context in &mut self.all {
            if tokens <= capacity {
                return;
            }
            if let ContextState::Idle(since) = context.state {
                tokens -= context.tokens();
                context.state = ContextState::Evicted(since);
                // Drop the prefix, because the conversation key is enough to recognise the next
                // turn.
                if context.conversation.is_some() {
                    context.prefix = Prefix::default();
                }
            }
        }
    }

    /// Drops contexts that have been idle for longer than `limit`. Also clears expired
    /// `overtaken_at` marks, so that those contexts count again.
    pub(super) fn age(&mut self, now: Duration, limit: Duration) {
        for context in &mut self.all {
            context.overtaken_at.take_if(|at| now > *at + REPORT_DELAY);
        }
        self.all
            .retain(|context| context.idle_time(now).is_none_or(|idle| idle <= limit));
    }
}
