//! Finds the engines that can serve a request: they have its model, accept its length, and are
//! neither withdrawn (drained, or in a pod that is not ready), asleep nor failing.
//!
//! An engine with a small `max_model_len` refuses long prompts at once, so it would look idle and
//! get most of them. A length therefore narrows the candidates:
//!
//! - **A counted length excludes engines.** A small engine is certain to refuse, and its status 400
//!   would make the client give up. So the request gets 503 while the large engines are withdrawn.
//! - **An estimated length only prefers engines.** Without token ids, each byte counts as a token.
//!   That sends some short prompts to the large engines, which costs balance, whereas too low an
//!   estimate would cost the request.
//!
//! A retry at a larger engine after status 400 cannot replace these rules: a picker cannot retry,
//! and only the error's text shows its cause.
//!
//! vLLM's prefill engines are candidates only for a request with one sequence, because
//! `kv_transfer_params` describes one transfer. With `"prompt": ["a", "b"]`, the decode engine
//! would load the blocks of `a` for both prompts. Such a request goes to an engine that decodes,
//! also with `--always-split`, and delays the answers there. One request for each sequence would
//! make the router merge the responses of every API, which the picker cannot do at all. A group's
//! proxy still gets the request, because it owns the transfer. `request.rs` has the other requests
//! that skip the prefill engine.

use kvindex_client::EngineSelection;
use kvindex_core::EngineKind;
use kvindex_engines::MAX_MODEL_BYTES;
use kvindex_engines::workers::Connector;
use kvindex_resilience::{EngineKey, Failure, RetryTargets};
use kvindex_scheduler::{EngineId, EngineRole, EngineSet, Offer};
use std::sync::Arc;

use super::length::PromptLength;
use super::request::ClientRequest;
use crate::fleet::{
    Attempts, Condition, Engine, Fleet, FleetSnapshot, NumberedEngine, Rank, Selection, Supervisor,
};
use crate::refusal::{Refusal, RefusalReason};

/// The engines that can serve one request at one moment.
#[derive(Debug, Clone)]
pub(crate) struct EligibleEngines {
    pub(super) fleet: Arc<FleetSnapshot>,
    pub(super) selection: Arc<Selection>,
    /// The ranks of `selection` that are still eligible. Contains either all of an engine's ranks
    /// or none.
    pub(super) ranks: EngineSet,
    /// The ranks that suit the request's model, adapter and stored response, regardless of their
    /// health.
    suitable: EngineSet,
    supervisor: Arc<Supervisor>,
    /// The retry state. `None` for a request's first attempt.
    retry: Option<Retry>,
    /// The engines that the breakers allow for the retry.
    pub(super) retry_targets: Option<RetryTargets>,
}

/// The state needed to choose engines for a retry.
#[derive(Debug, Clone)]
pub(crate) struct Retry {
    pub(crate) attempts: Arc<Attempts>,
    /// The failure with which the latest attempt ended, or is about to end.
    pub(crate) after: Failure,
}

impl EligibleEngines {
    /// Returns the engines of `fleet` for an attempt at a request. Reads the condition of each
    /// engine of its model once.
    pub(crate) fn find(
        request: &ClientRequest,
        fleet: &Fleet,
        retry: Option<Retry>,
    ) -> Result<Self, Refusal> {
        let snapshot = fleet.snapshot();
        if snapshot.engines().next().is_none() {
            return Err(Refusal::no_endpoints("no engine is ready"));
        }
        let selection = snapshot
            .select(request.model.as_deref())
            .map_err(|unknown| fleet.refusal_while_loading().unwrap_or(unknown.into()))?;
        Self::from_selection(request, snapshot, &selection, fleet, retry)
    }

    /// Like [`find`](Self::find) for a first attempt, within the subset that a gateway allows.
    pub(crate) fn find_in_subset(
        request: &ClientRequest,
        fleet: &Fleet,
        is_allowed: impl Fn(&Engine) -> bool,
    ) -> Result<Self, Refusal> {
        let snapshot = fleet.snapshot();
        if snapshot.engines().next().is_none() {
            return Err(Refusal::no_endpoints("no engine is ready"));
        }
        if !snapshot.engines().any(|engine| is_allowed(engine)) {
            let message = "no engine of the gateway's subset is ready";
            return Err(Refusal::new(RefusalReason::EmptySubset, message));
        }
        let selection = snapshot
            .select_among(request.model.as_deref(), is_allowed)
            .map_err(|unknown| fleet.refusal_while_loading().unwrap_or(unknown.into()))?;
        Self::from_selection(request, snapshot, &selection, fleet, None)
    }

    fn from_selection(
        request: &ClientRequest,
        snapshot: Arc<FleetSnapshot>,
        selection: &Arc<Selection>,
        fleet: &Fleet,
        retry: Option<Retry>,
    ) -> Result<Self, Refusal> {
        if request.implies_model {
            fleet.check_only_model(selection)?;
        }
        let selection = match &selection.with_loaders {
            Some(with_loaders) if request.has_adapter_on_demand() => Arc::clone(with_loaders),
            _ => Arc::clone(selection),
        };
        let mut eligible = Self {
            ranks: selection.ranks.clone(),
            suitable: EngineSet::default(),
            supervisor: Arc::clone(&fleet.supervisor),
            retry,
            retry_targets: None,
            fleet: snapshot,
            selection,
        };
        if request.implies_model {
            // A pod that the index does not know yet may have another model.
            eligible.prefer(|engine| engine.model.indexed.is_some());
        }
        if let Some((address, _)) = &request.owner {
            eligible.prefer(|engine| engine.address.authority == *address);
        }
        if let Some(adapter) = lora_path(request) {
            eligible.prefer(|engine| {
                let served = engine.model.served.as_ref();
                served.is_some_and(|served| served.adapters.contains(&adapter))
            });
        }
        eligible.suitable = eligible.ranks.clone();
        eligible.without_unusable(request)
    }

    /// Leaves out the engines that are withdrawn, asleep or failing, or have no role in the
    /// request.
    fn without_unusable(mut self, request: &ClientRequest) -> Result<Self, Refusal> {
        let owner = request.owner.as_ref().map(|(address, _)| address);
        let mut left_out = Vec::new();
        let mut needing_prefill = Vec::new();
        let mut is_any_awake = false;
        for numbered in self.numbered() {
            let engine = &numbered.engine;
            let condition = engine.state.condition();
            // A stored response exists on only one engine, so that engine serves it even while
            // withdrawn.
            let is_owner = owner == Some(&engine.address.authority);
            // The breakers keep unreachable engines as a last resort, but one that is back may have
            // another model.
            let may_have_other_model =
                condition == Condition::Unreachable && !may_be_last_resort(engine, request);
            if condition == Condition::Asleep
                || may_have_other_model
                || engine.is_withdrawn() && !is_owner
            {
                left_out.push(numbered);
                continue;
            }
            is_any_awake = true;
            let has_role = match engine.role {
                EngineRole::Encode => false,
                EngineRole::Prefill => request.can_be_split(engine),
                EngineRole::Aggregate | EngineRole::Decode => true,
            };
            if !has_role {
                left_out.push(numbered);
            }
            if request.api.is_ok() && !is_owner && needs_prefill_engine(engine) {
                needing_prefill.push(numbered);
            }
        }
        if !is_any_awake {
            let message = "all engines for this request are drained or asleep, or their pods are not ready, \
                or they were unreachable and have not listed their model again";
            return Err(Refusal::no_endpoints(message));
        }
        let left_out = collect_ranks(left_out);
        let needing_prefill = collect_ranks(needing_prefill);
        self.ranks = self.ranks.difference(&left_out);
        self.apply_breakers();
        if self.ranks.is_empty() {
            return Err(Refusal::nothing_decodes());
        }
        if needing_prefill.is_empty() {
            return Ok(self);
        }
        self.without_lone_decoders(request, &needing_prefill)
    }

    /// Leaves out the decode engines that cannot compute a prompt, and have no prefill engine to
    /// pair with. They would respond with status 400, which clients never retry.
    fn without_lone_decoders(
        mut self,
        request: &ClientRequest,
        needing_prefill: &EngineSet,
    ) -> Result<Self, Refusal> {
        let candidates = &self.selection.model_engines.candidates;
        let prefills = self.ranks.intersection(candidates.prefill_engines());
        let paired = candidates.with_partner(needing_prefill, &prefills);
        let left = self.ranks.difference(&needing_prefill.difference(&paired));
        let has_lost_all_responders = left == prefills && left != self.ranks;
        if !has_lost_all_responders {
            self.ranks = left;
            return Ok(self);
        }
        if !prefills.is_empty() {
            let message = "the available prefill and decode engines may not form a pair, and SGLang's decode \
                engines cannot compute a prompt; if their weights are equal, give them the same label \
                kvindex.io/weights, or use `kvindex register --replace --weights`; `kvindex doctor` shows how they differ";
            return Err(Refusal::no_endpoints(message));
        }
        if self
            .engines()
            .all(|engine| request.loses_logprobs_in_pair(engine))
        {
            let message = "SGLang's prefill and decode engines cannot return the prompt's log probabilities for this \
                request; send it to /generate at a router, without streaming";
            return Err(Refusal::new(RefusalReason::InvalidBody, message));
        }
        let message =
            "no prefill engine is available, and SGLang's decode engines cannot compute a prompt";
        Err(Refusal::no_endpoints(message))
    }

    /// Keeps the engines that the breakers allow. For a retry, that may be none.
    fn apply_breakers(&mut self) {
        if let Some(retry) = &self.retry {
            let targets = retry.attempts.retry_targets(retry.after, self.engines());
            let allowed = targets.as_ref().map_or(&[][..], |targets| &targets.engines);
            self.ranks = self.ranks_with_keys(allowed);
            self.retry_targets = targets;
            return;
        }
        let mut excluded = self.supervisor.excluded(self.engines());
        if !excluded.is_empty() {
            excluded.sort_unstable();
            self.ranks = self.ranks.difference(&self.ranks_with_keys(&excluded));
        }
    }

    fn ranks_with_keys(&self, sorted_keys: &[EngineKey]) -> EngineSet {
        collect_ranks(self.numbered().filter(|numbered| {
            let key = numbered.engine.state.key();
            key.is_some_and(|key| sorted_keys.binary_search(&key).is_ok())
        }))
    }

    /// Keeps the engines whose `max_model_len` fits the prompt and its answer. If none does, keeps
    /// those with the largest limit, which then accept or reject the request themselves. O(1) if
    /// all fit.
    ///
    /// # Errors
    /// Fails if the prompt's tokens were counted, and all engines that accept that many are
    /// unusable now. A smaller engine would respond with status 400, which clients never retry.
    pub(super) fn for_length(
        mut self,
        request: &ClientRequest,
        length: PromptLength,
    ) -> Result<Self, Refusal> {
        let answer = answer_tokens(request);
        if self.all_accept(length.most + answer) {
            return Ok(self);
        }
        if let Some(prompt) = length.counted {
            let may_accept = |engine: &Engine| {
                // A prefill engine is asked for one token.
                let tokens = prompt + if engine.role.responds() { answer } else { 1 };
                let limit = engine.model.longest_sequence();
                limit.is_none_or(|limit| tokens <= u64::from(limit))
            };
            let mut accepting: Vec<_> = self.selection.engines.iter().map(Arc::as_ref).collect();
            accepting.retain(|numbered| {
                self.suitable.contains(numbered.ids[0]) && may_accept(&numbered.engine)
            });
            if accepting
                .iter()
                .any(|numbered| numbered.engine.role.responds())
            {
                // Apply the breakers again to the engines that accept this length, so that
                // ejections cannot exclude all of them.
                self.ranks = collect_ranks(accepting);
                self = self.without_unusable(request)?;
            }
        }
        let responding = self.fitting(length.most + answer, EngineRole::responds);
        let prefilling = self.fitting(length.most + 1, |role| !role.responds());
        self.ranks = responding.union(&prefilling);
        Ok(self)
    }

    /// Returns the engines that should render (tokenize) a prompt. Avoids engines of another model,
    /// which may use another tokenizer; those without the request's adapter, which would load it;
    /// and those whose context is too short, which would refuse.
    pub(super) fn for_rendering(&self, request: &ClientRequest, length: PromptLength) -> Self {
        let mut renderers = self.clone();
        renderers.prefer(|engine| engine.model.kind != EngineKind::Other);
        renderers.prefer(|engine| {
            let indexed = &engine.model.indexed;
            indexed.is_none() || *indexed == self.selection.model
        });
        if let Some(name) = &request.model
            && request.has_adapter_on_demand()
        {
            renderers.prefer(|engine| engine.model.has_adapter(name));
        }
        let tokens = length.at_engines(request, self).most + answer_tokens(request);
        if !self.all_accept(tokens) {
            renderers.ranks = renderers.fitting(tokens, |_| true);
        }
        renderers
    }

    /// Returns the prompt lengths, in tokens, above which only larger engines accept the request.
    /// Omits limits that a prompt of `length` cannot exceed.
    pub(super) fn length_limits(&self, request: &ClientRequest, length: PromptLength) -> Vec<u64> {
        let answer = answer_tokens(request);
        let most = length.at_engines(request, self).most + answer;
        let largest = self.selection.largest_limit;
        if self.selection.smallest_limit == largest || self.all_accept(most) {
            return Vec::new();
        }
        let limits = self
            .engines()
            .filter_map(|engine| engine.model.longest_sequence());
        limits
            .filter(|limit| Some(*limit) != largest && u64::from(*limit) < most)
            .map(|limit| u64::from(limit).saturating_sub(answer))
            .collect()
    }

    fn all_accept(&self, tokens: u64) -> bool {
        let smallest = self.selection.smallest_limit;
        smallest.is_none_or(|limit| tokens <= u64::from(limit))
    }

    /// Returns the engines with a matching role whose reported limit is at least `tokens`. If there
    /// are none, returns the largest ones and those that reported no limit.
    fn fitting(&self, tokens: u64, has_role: impl Fn(EngineRole) -> bool) -> EngineSet {
        let role_engines = || {
            self.numbered()
                .filter(|numbered| has_role(numbered.engine.role))
        };
        let limit_of = |numbered: &NumberedEngine| numbered.engine.model.longest_sequence();
        let fitting =
            collect_ranks(role_engines().filter(|numbered| {
                limit_of(numbered).is_some_and(|limit| tokens <= u64::from(limit))
            }));
        if !fitting.is_empty() {
            return fitting;
        }
        let largest = role_engines().filter_map(limit_of).max();
        collect_ranks(
            role_engines().filter(|numbered| [None, largest].contains(&limit_of(numbered))),
        )
    }

    /// Keeps the preferred engines, or all if there is none.
    fn prefer(&mut self, is_preferred: impl Fn(&Engine) -> bool) {
        let preferred = collect_ranks(
            self.numbered()
                .filter(|numbered| is_preferred(&numbered.engine)),
        );
        if !preferred.is_empty() {
            self.ranks = preferred;
        }
    }

    fn numbered(&self) -> impl DoubleEndedIterator<Item = &NumberedEngine> {
        let all = self.selection.engines.iter().map(Arc::as_ref);
        all.filter(|numbered| self.ranks.contains(numbered.ids[0]))
    }

    /// Returns the engines, in the order of the fleet.
    pub(super) fn engines(&self) -> impl DoubleEndedIterator<Item = &Arc<Engine>> {
        self.numbered().map(|numbered| &numbered.engine)
    }

    pub(super) fn has_prefill_engine(&self) -> bool {
        self.engines()
            .any(|engine| engine.role == EngineRole::Prefill)
    }

    /// Returns the kind of the first engine that runs vLLM or SGLang. One model rarely uses both.
    pub(super) fn kind(&self) -> EngineKind {
        let mut kinds = self.engines().map(|engine| engine.model.kind);
        kinds
            .find(|kind| *kind != EngineKind::Other)
            .unwrap_or(EngineKind::Other)
    }

    /// Returns the engines' ranks.
    pub(super) fn all_ranks(&self) -> impl Iterator<Item = &Rank> {
        self.ranks.iter().filter_map(|id| self.fleet.rank(id))
    }

    /// Returns a rank if it is eligible.
    pub(super) fn rank(&self, id: EngineId) -> Option<&Rank> {
        self.fleet
            .rank(id)
            .filter(|rank| self.ranks.contains(rank.id))
    }

    /// Returns the eligible ranks at `host:port`.
    pub(super) fn ranks_at(&self, address: &str) -> impl Iterator<Item = &Rank> + use<'_> {
        let ranks = self.fleet.ranks_at(address);
        ranks.filter(|rank| self.ranks.contains(rank.id))
    }

    /// Returns the ranks of the model that this request must not use.
    fn excluded(&self) -> EngineSet {
        let model_engines = self.selection.model_engines.candidates.engines();
        model_engines.difference(&self.ranks)
    }

    /// Returns the eligible engines in the form that a node's scheduler expects.
    pub(super) fn for_node(&self) -> Option<EngineSelection> {
        self.selection.model_engines.for_node(&self.excluded())
    }

    /// Returns the eligible engines as the set that the local scheduler may choose from, without
    /// cache matches.
    pub(super) fn offer(&self) -> Offer {
        Offer {
            excluded: self.excluded(),
            ..Offer::new(Arc::clone(&self.selection.model_engines.candidates))
        }
    }
}

fn collect_ranks<'a>(engines: impl IntoIterator<Item = &'a NumberedEngine>) -> EngineSet {
    let ids = engines.into_iter().flat_map(|numbered| &numbered.ids);
    ids.copied().collect()
}

/// Returns true if an unreachable engine may get the request before its list is read again.
fn may_be_last_resort(engine: &Engine, request: &ClientRequest) -> bool {
    // Nothing can confirm the model of an engine without a list.
    let has_no_list = engine.model.served.is_none();
    let checks_name = engine.model.checks_names() && !request.implies_model;
    has_no_list || checks_name && !engine.state.has_other_model()
}

fn needs_prefill_engine(engine: &Engine) -> bool {
    engine.role == EngineRole::Decode && engine.transfer.connectors.contains(&Connector::Sglang)
}

/// Returns the context length needed beyond the prompt. An engine refuses a request whose output
/// limit does not fit.
fn answer_tokens(request: &ClientRequest) -> u64 {
    request.demand.max_output_tokens.unwrap_or(1).into()
}

/// Returns the LoRA adapter that a request to SGLang's `/generate` names in `lora_path`.
fn lora_path(request: &ClientRequest) -> Option<String> {
    let json = request.body.as_ref()?.raw("lora_path")?;
    if json.len() > MAX_MODEL_BYTES {
        return None;
    }
    serde_json::from_slice(json).ok()
}
