//! Admission by memory: keeps conversations from evicting each other when their contexts exceed the
//! caches. A *context* is a conversation's tokens in an engine's cache, and a *turn* is one of the
//! conversation's requests.
//!
//! An engine evicts the context that has been idle for longest, which is often the one that is
//! needed next. So with a few conversations too many, nearly every turn computes its whole context
//! again. With admission, only as many conversations run as fit, and the others are *held* in the
//! queue:
//!
//! 1. A turn whose context is still cached is not held.
//! 2. A request that adds few tokens of its own is not held.
//! 3. Any other request needs an engine with enough *free capacity*: its context must fit alongside
//!    the *active* contexts, which are running or have been idle for less than the [hold
//!    time](hold_time).
//!
//! Contexts grow. When they exceed a cache, the one that has been idle for longest counts as
//! evicted (`contexts.rs`), so its next turn falls under the third rule. For example, four contexts
//! of 100,000 tokens are admitted to a cache of 500,000. When they have grown to 126,000 each, one
//! is held, and the other three keep all their hits.
//!
//! These rules apply only while the cache [pressure] is high and the learned hold time is above
//! zero, which means that holding gains more than it costs. `scheduler/admission.rs` applies these
//! rules to requests.
//!
//! The hold time is the pause *T* that maximises this sum over the last three minutes. If no *T*
//! makes it positive, no request is held.
//!
//! ```text
//! 2 × running tokens of an engine × prefill seconds of the turns that came within T
//!   − tokens × seconds of the contexts that were idle for less than T
//!   − 0.4 × tokens × seconds of all running requests
//! ```
//!
//! The last term stands for the free tenth of the cache, and for the choice of engines that a held
//! request loses. Without it, admission loses throughput if few requests have a next turn soon.
//! With a fixed hold time of a minute, agents that end after 20 s would leave the caches mostly
//! empty. Pressure is required because an engine near its capacity does more if it evicts a context
//! now and then than if it keeps capacity free.
//!
//! An engine's capacity is the larger of its KV cache and its host tier; in a P/D pair, the prefill
//! engine counts. Requests without admission are never held, but their contexts count too. A turn
//! takes one context of its conversation key, and leaves one, so rollouts that share a key count
//! separately. A match cannot be the sign of an admitted conversation, because an agent that grows
//! in small steps always has one. Nor can a session header, which most agents do not send.
//!
//! A held request is not sent at its deadline, because that would bring the evictions back. It
//! keeps waiting, or is refused if it has asked for that. It is also refused if the queue's memory
//! is full. Only a time slice admits it without free capacity. Admission is opt-in, because a new
//! conversation may wait for minutes.

mod contexts;
mod hold_time;
mod pressure;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use crate::engine_set::EngineId;
use crate::estimate::Speeds;
use crate::ledger::Ledger;
use crate::prefix::Prefix;
use crate::request::{Request, RequestId};
use crate::work::Work;
use contexts::{ComputedTokens, Context, ContextState, Contexts};
use hold_time::{HoldTime, MAX_HOLD_TIME};
use pressure::Pressure;

/// Share of a cache that active contexts may fill. The rest is reserved for their growth.
const ADMITTED_SHARE: f64 = 0.9;
/// How long contexts are tracked after the last request that asked for admission.
const IN_USE_TIME: Duration = Duration::from_secs(600);
/// An engine's counter of computed prompt tokens is ignored if its last scrape is older than this.
const COUNTER_LIFETIME: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct CacheAdmission {
    /// Tracked contexts, indexed by `EngineId`.
    engines: Vec<Contexts>,
    running: BTreeMap<RequestId, OpenTurn>,
    hold_time: HoldTime,
    pressure: Pressure,
    in_use_until: Duration,
}

/// The context that a request continues. Valid until the contexts change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PreviousContext {
    pub(crate) engine: EngineId,
    position: usize,
}

/// The context that a new request has taken over from its previous turn.
#[derive(Debug)]
pub(crate) struct ContinuedContext {
    engine: EngineId,
    context: Context,
    /// Whether the engine has evicted the context, by this module's estimate.
    is_lost: bool,
}

/// An open request that has a context.
#[derive(Debug)]
struct OpenTurn {
    engine: EngineId,
    /// State kept until the engine accepts the request, and `None` afterwards.
    unaccepted: Option<UnacceptedTurn>,
    /// The token positions of the previous turn that this request should find cached. A cache miss
    /// in this range indicates an eviction.
    previous_range: Range<u32>,
    /// Whether this module estimates that the tokens in `previous_range` were evicted.
    is_loss_suspected: bool,
    /// The response's `cached_tokens`.
    cached_tokens: Option<u32>,
}

#[derive(Debug)]
struct UnacceptedTurn {
    /// The tokens that the engine must compute even if it has evicted nothing.
    new_tokens: u32,
    /// The previous turn's context, which is restored if the request is rejected.
    continued: Option<ContinuedContext>,
}

impl ContinuedContext {
    /// Returns the engine that still caches the context.
    pub(crate) fn home(&self) -> Option<EngineId> {
        (!self.is_lost).then_some(self.engine)
    }
}

impl CacheAdmission {
    pub(crate) fn is_in_use(&self, now: Duration) -> bool {
        now < self.in_use_until
    }

    /// Finds the context that a request continues among `engines`. Ties go to the engine listed
    /// first.
    pub(crate) fn find_previous(
        &self,
        ledger: &Ledger,
        request: &Request,
        engines: impl DoubleEndedIterator<Item = EngineId>,
    ) -> Option<PreviousContext> {
        // A turn can arrive before the previous turn's end is reported, but not before that turn's
        // first token.
        let is_answered = |context: &Context| match context.state {
            ContextState::Running(id) => ledger.is_answered(id),
            ContextState::Idle(_) | ContextState::Evicted(_) => true,
        };
        let mut best = None;
        for engine in engines.rev() {
            for (position, context) in self.engine_contexts(engine).enumerate() {
                let Some(likeness) = context.likeness(request) else {
                    continue;
                };
                if is_answered(context) && best.is_none_or(|(highest, _)| likeness >= highest) {
                    best = Some((likeness, PreviousContext { engine, position }));
                }
            }
        }
        best.map(|(_, previous)| previous)
    }

    /// Returns the length of the prefix that a prompt shares with other conversations' contexts on
    /// `engine`.
    pub(crate) fn shared_tokens(
        &self,
        engine: EngineId,
        prefix: &Prefix,
        previous: Option<PreviousContext>,
    ) -> u32 {
        let own = previous.filter(|previous| previous.engine == engine);
        let contexts = self.engines.get(engine.index());
        contexts.map_or(0, |contexts| {
            contexts.shared_tokens(prefix, own.map(|own| own.position))
        })
    }

    /// Returns an engine's free capacity in tokens, after subtracting its active contexts of at
    /// least `priority`. The capacity is unlimited while holding brings no gain. O(contexts of the
    /// engine).
    pub(crate) fn free_capacity(
        &self,
        now: Duration,
        ledger: &Ledger,
        engine: EngineId,
        priority: i32,
    ) -> u64 {
        let hold_time = self.hold_time();
        let capacity = ledger.engine(engine).capacity();
        let (Some(contexts), Some(capacity)) = (self.engines.get(engine.index()), capacity) else {
            return u64::MAX;
        };
        let active = contexts.active_tokens(now, hold_time, priority);
        // An engine without active contexts admits a context of any size. Otherwise a context
        // larger than the admitted share would wait forever.
        if active == 0 || hold_time.is_zero() {
            return u64::MAX;
        }
        ((ADMITTED_SHARE * capacity as f64) as u64).saturating_sub(active)
    }

    /// Returns when a held request was last admitted to an engine.
    pub(crate) fn admitted_at(&self, engine: EngineId) -> Duration {
        let contexts = self.engines.get(engine.index());
        contexts.map_or(Duration::ZERO, |contexts| contexts.admitted_at)
    }

    /// Returns the number of active contexts. O(contexts).
    pub(crate) fn admitted(&self, now: Duration) -> usize {
        let active = |contexts: &Contexts| contexts.active(now, self.hold_time.get()).count();
        self.engines.iter().map(active).sum()
    }

    /// Returns the effective hold time. It is zero unless the pressure is high, and no request is
    /// held while it is zero.
    pub(crate) fn hold_time(&self) -> Duration {
        if !self.pressure.is_high() {
            return Duration::ZERO;
        }
        self.hold_time.get()
    }

    fn engine_contexts(&self, engine: EngineId) -> impl Iterator<Item = &Context> {
        let contexts = self.engines.get(engine.index());
        contexts.into_iter().flat_map(Contexts::iter)
    }
}

impl CacheAdmission {
    pub(crate) fn record_use(&mut self, now: Duration) {
        self.in_use_until = now + IN_USE_TIME;
    }

    /// Takes over a context for its next turn, and records that turn in the hold time estimate.
    pub(crate) fn take_previous(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        speeds: &Speeds,
        previous: PreviousContext,
    ) -> ContinuedContext {
        let capacity = ledger.engine(previous.engine).capacity();
        let contexts = self.contexts_mut(previous.engine);
        let is_overfull = capacity.is_some_and(|capacity| contexts.cached_tokens() > capacity);
        let context = contexts.continue_at(now, previous.position);
        let idle_time = context.idle_time(now).unwrap_or_default();
        let prefill_seconds = speeds.usual_seconds(Work::for_range(context.own_range()));
        self.hold_time.record_turn(idle_time, prefill_seconds);
        ContinuedContext {
            engine: previous.engine,
            is_lost: context.is_evicted() || is_overfull,
            context,
        }
    }

    /// Adds the context of a request assigned to `engine`. `own_tokens` counts the tokens that it
    /// shares with no other conversation.
    pub(crate) fn begin(
        &mut self,
        id: RequestId,
        request: &Request,
        engine: EngineId,
        own_tokens: u32,
        continued: Option<ContinuedContext>,
    ) {
        let mut context = Context::running(id, request);
        context.unaccepted_tokens = own_tokens.into();
        let mut new_tokens = own_tokens;
        let mut previous_range = 0..0;
        if let Some(continued) = &continued {
            let previous = continued.context.own_prompt_range();
            new_tokens = own_tokens.min(request.tokens.saturating_sub(previous.end));
            if continued.home() == Some(engine) {
                context.unaccepted_tokens = new_tokens.into();
            }
            if continued.is_lost || continued.engine == engine {
                previous_range = previous.start..previous.end.min(request.tokens);
            }
        }
        self.contexts_mut(engine).add(context);
        let turn = OpenTurn {
            is_loss_suspected: continued
                .as_ref()
                .is_some_and(|continued| continued.is_lost),
            engine,
            unaccepted: Some(UnacceptedTurn {
                new_tokens,
                continued,
            }),
            previous_range,
            cached_tokens: None,
        };
        self.running.insert(id, turn);
    }

    /// Records that the engine accepted a request. From now on, the request's context can evict
    /// others.
    pub(crate) fn accept(&mut self, ledger: &Ledger, id: RequestId) {
        let Some(turn) = self.running.get_mut(&id) else {
            return;
        };
        let Some(unaccepted) = turn.unaccepted.take() else {
            return;
        };
        let engine = turn.engine;
        let contexts = self.contexts_mut(engine);
        contexts.accept(id);
        if contexts.counter.is_some() {
            self.pressure.record_new_tokens(unaccepted.new_tokens);
        }
        self.evict(ledger, engine);
    }

    /// Records that the next turn of an ongoing conversation is held. Its context is evicted while
    /// it waits, so the loss is added to the pressure without confirmation from the engine.
    pub(crate) fn record_held(&mut self, speeds: &Speeds, continued: &ContinuedContext) {
        let work = Work::for_range(continued.context.own_range());
        self.pressure.record_loss(speeds.usual_seconds(work));
    }

    pub(crate) fn record_admission(&mut self, now: Duration, engine: EngineId) {
        self.contexts_mut(engine).admitted_at = now;
    }

    /// Moves a request's context to `engine`, if it is tracked on a different engine.
    pub(crate) fn move_to(&mut self, id: RequestId, engine: EngineId) {
        let Some(turn) = self
            .running
            .get_mut(&id)
            .filter(|turn| turn.engine != engine)
        else {
            return;
        };
        let from = std::mem::replace(&mut turn.engine, engine);
        let contexts = self.contexts_mut(from);
        if let Some(position) = contexts.position(id) {
            let context = contexts.remove(position);
            self.contexts_mut(engine).add(context);
        }
    }

    pub(crate) fn has_context(&self, id: RequestId) -> bool {
        self.running.contains_key(&id)
    }

    pub(crate) fn record_output(&mut self, id: RequestId, tokens: u32) {
        if let Some(turn) = self.running.get(&id) {
            self.contexts_mut(turn.engine).set_output(id, tokens);
        }
    }

    pub(crate) fn record_cached_tokens(&mut self, id: RequestId, tokens: u32) {
        if let Some(turn) = self.running.get_mut(&id) {
            turn.cached_tokens = Some(tokens);
        }
    }

    /// Records a scrape of an engine's counter of computed prompt tokens. `ranks` are the
    /// data-parallel ranks that share this counter.
    pub(crate) fn record_computed_tokens(&mut self, now: Duration, ranks: &[EngineId], total: u64) {
        let counter = ComputedTokens {
            total,
            scraped_at: now,
        };
        let mut before = None;
        for rank in ranks {
            before = self.contexts_mut(*rank).counter.replace(counter);
        }
        if let Some(before) = before {
            self.pressure
                .record_computed_tokens(total.saturating_sub(before.total));
        }
    }

    /// Ends a request that was served. Its context stays for the next turn.
    pub(crate) fn end(&mut self, now: Duration, ledger: &Ledger, speeds: &Speeds, id: RequestId) {
        self.accept(ledger, id);
        let Some(turn) = self.running.remove(&id) else {
            return;
        };
        self.contexts_mut(turn.engine).end(now, id);
        self.evict(ledger, turn.engine);
        self.verify_loss(speeds, turn);
    }

    /// Ends a request that was not served. Unless its engine had accepted it, the contexts return
    /// to their state before the request.
    pub(crate) fn cancel(&mut self, now: Duration, ledger: &Ledger, id: RequestId) {
        let Some(turn) = self.running.remove(&id) else {
            return;
        };
        let contexts = self.contexts_mut(turn.engine);
        let Some(unaccepted) = turn.unaccepted else {
            contexts.end(now, id);
            self.evict(ledger, turn.engine);
            return;
        };
        contexts.discard(id);
        if let Some(continued) = unaccepted.continued {
            self.contexts_mut(continued.engine)
                .restore(now, continued.context);
        }
    }

    /// Adds a turn's suspected cache loss to the pressure, to the extent that its engine confirms
    /// the loss.
    fn verify_loss(&mut self, speeds: &Speeds, turn: OpenTurn) {
        let loss = turn.previous_range;
        let is_lost = match turn.cached_tokens {
            // Count the context as evicted only if at least half of the range missed the cache. Its
            // length may be an estimate, so a missing tail does not prove an eviction.
            Some(cached_tokens) => cached_tokens <= loss.start.midpoint(loss.end),
            None => turn.is_loss_suspected,
        };
        if !is_lost || loss.is_empty() {
            return;
        }
        let tokens = loss.end - loss.start;
        let prefill_seconds = speeds.usual_seconds(Work::for_range(loss));
        if turn.cached_tokens.is_none() && self.contexts_mut(turn.engine).counter.is_some() {
            self.pressure.record_suspected_loss(tokens, prefill_seconds);
        } else {
            self.pressure.record_loss(prefill_seconds);
        }
    }

    /// Forgets the contexts of an engine that has restarted or left.
    pub(crate) fn clear_engine(&mut self, engine: EngineId) {
        if let Some(contexts) = self.engines.get_mut(engine.index()) {
            *contexts = Contexts::default();
        }
    }

    /// Advances time by `elapsed`, and updates the hold time and the pressure. `held_tokens` is the
    /// capacity that the held requests need. O(contexts).
    pub(crate) fn age(
        &mut self,
        now: Duration,
        elapsed: Duration,
        ledger: &Ledger,
        held_tokens: u64,
    ) {
        // Treat a request as accepted by its engine once the ledger (the record of requests in
        // flight) considers its prefill finished. For a non-streaming request, the ledger's
        // estimate may be the only sign of acceptance.
        let unaccepted = self
            .running
            .iter()
            .filter(|(_, turn)| turn.unaccepted.is_some());
        let ids = unaccepted.map(|(id, _)| *id);
        let answered: Vec<_> = ids.filter(|id| ledger.is_answered(*id)).collect();
        for id in answered {
            self.accept(ledger, id);
        }
        let mut engines = 0;
        let mut capacities = 0.0;
        let mut running_tokens = 0;
        for (contexts, engine) in self.engines.iter_mut().zip((0..).map(EngineId)) {
            contexts.age(now, MAX_HOLD_TIME);
            contexts
                .counter
                .take_if(|counter| now > counter.scraped_at + COUNTER_LIFETIME);
            let capacity = ledger.engine(engine).capacity();
            let Some(capacity) = capacity.filter(|_| contexts.iter().next().is_some()) else {
                continue;
            };
            let mut running_here = 0;
            for context in contexts.iter() {
                match context.idle_time(now) {
                    Some(idle) => self.hold_time.record_idle(idle, context.tokens(), elapsed),
                    None => running_here += context.tokens(),
                }
            }
            engines += 1;
            capacities += capacity as f64;
            running_tokens += running_here.min(capacity);
        }
        if engines > 0 {
            self.hold_time.update(elapsed, engines, running_tokens);
            let held_caches = held_tokens as f64 / (capacities / f64::from(engines));
            self.pressure.update(elapsed, engines, held_caches);
        } else {
            self.pressure.forget_computed_tokens();
        }
    }

    fn evict(&mut self, ledger: &Ledger, engine: EngineId) {
        if let Some(capacity) = ledger.engine(engine).capacity() {
            self.contexts_mut(engine).evict(capacity);
        }
    }

    fn contexts_mut(&mut self, engine: EngineId) -> &mut Contexts {
        let count = self.engines.len().max(engine.index() + 1);
        self.engines.resize_with(count, Contexts::default);
        &mut self.engines[engine.index()]
    }
}
