//! Finds the engines that can serve a request: they have its model, and are neither drained, asleep nor failing.

use kvindex_client::EngineSelection;
use kvindex_core::EngineKind;
use kvindex_engines::{EngineAddress, MAX_MODEL_BYTES};
use kvindex_scheduler::{EngineId, EngineSet, Matches, Offer, Role};
use std::sync::Arc;
use std::time::Instant;

use super::request::ClientRequest;
use crate::fleet::{Condition, Engine, FleetSnapshot, NumberedEngine, Rank, Selection};
use crate::refusal::{Refusal, RefusalReason};

/// The engines that can serve one request at one moment.
#[derive(Debug)]
pub(crate) struct EligibleEngines {
    pub(super) fleet: Arc<FleetSnapshot>,
    pub(super) selection: Arc<Selection>,
    /// The ranks of `selection` that are left. An engine has all its ranks here, or none.
    pub(super) ranks: EngineSet,
}

/// The engines of one role, by what the breaker knows about them.
#[derive(Default)]
struct RoleHealth<'a> {
    count: usize,
    unreachable: Vec<&'a NumberedEngine>,
    /// Each with the time since which it fails. An engine with an open trial counts as failing since now.
    failing: Vec<(Instant, &'a NumberedEngine)>,
}

impl EligibleEngines {
    /// Returns the engines of `fleet` for a request. Reads the condition of each engine of its model once.
    pub(crate) fn find(
        request: &ClientRequest,
        fleet: Arc<FleetSnapshot>,
    ) -> Result<Self, Refusal> {
        if fleet.engines().next().is_none() {
            return Err(Refusal::no_endpoints("no engine is ready"));
        }
        let selection = fleet.select(request.model.as_deref())?;
        Self::of_selection(request, fleet, selection)
    }

    /// Like [`find`](Self::find), within the subset that a gateway allows.
    pub(crate) fn find_in_subset(
        request: &ClientRequest,
        fleet: Arc<FleetSnapshot>,
        is_allowed: impl Fn(&Engine) -> bool,
    ) -> Result<Self, Refusal> {
        if fleet.engines().next().is_none() {
            return Self::find(request, fleet);
        }
        if !fleet.engines().any(|engine| is_allowed(engine)) {
            let message = "no engine of the gateway's subset is ready";
            return Err(Refusal::new(RefusalReason::EmptySubset, message));
        }
        let selection = fleet.select_among(request.model.as_deref(), is_allowed)?;
        Self::of_selection(request, fleet, selection)
    }

    fn of_selection(
        request: &ClientRequest,
        fleet: Arc<FleetSnapshot>,
        selection: Arc<Selection>,
    ) -> Result<Self, Refusal> {
        let mut eligible = Self {
            ranks: selection.ranks.clone(),
            fleet,
            selection,
        };
        let has_owner = request.owner.as_ref().is_some_and(|(address, _)| {
            eligible.prefer(|engine| engine.address.authority == *address)
        });
        if let Some(adapter) = lora_path(request) {
            eligible.prefer(|engine| {
                let served = engine.model.served.as_ref();
                served.is_some_and(|served| served.adapters.contains(&adapter))
            });
        }
        let mut decoding = RoleHealth::default();
        let mut prefill = RoleHealth::default();
        let mut left_out = Vec::new();
        let mut is_any_awake = false;
        for numbered in eligible.numbered() {
            let engine = &numbered.engine;
            let condition = engine.state.condition();
            // A stored response is nowhere else, so its engine serves it also while it is drained.
            if condition == Condition::Asleep || engine.is_drained && !has_owner {
                left_out.push(numbered);
                continue;
            }
            is_any_awake = true;
            match engine.role {
                Role::Encode => left_out.push(numbered),
                Role::Prefill if !request.can_be_split(engine.model.kind) => {
                    left_out.push(numbered);
                }
                Role::Prefill => prefill.add(numbered, condition),
                Role::Aggregate | Role::Decode => decoding.add(numbered, condition),
            }
        }
        if !is_any_awake {
            let message = "all engines for this request are drained or asleep";
            return Err(Refusal::no_endpoints(message));
        }
        if decoding.unreachable.len() == decoding.count {
            decoding.unreachable.clear();
        }
        // All prefill engines may go, because a decode engine can compute the prompt.
        let max_prefill = usize::midpoint(decoding.reachable(), prefill.reachable());
        let max_decoding = decoding.reachable() / 2;
        left_out.extend(prefill.ejected(max_prefill));
        left_out.extend(decoding.ejected(max_decoding));
        let left_out = ranks_of(left_out);
        eligible.ranks = eligible.ranks.difference(&left_out);
        if eligible.ranks.is_empty() {
            return Err(Refusal::nothing_decodes());
        }
        Ok(eligible)
    }

    /// Keeps the preferred engines, or all if there is none. Returns true if there is one.
    fn prefer(&mut self, is_preferred: impl Fn(&Engine) -> bool) -> bool {
        let preferred = ranks_of(
            self.numbered()
                .filter(|numbered| is_preferred(&numbered.engine)),
        );
        let has_any = !preferred.is_empty();
        if has_any {
            self.ranks = preferred;
        }
        has_any
    }

    /// Removes the engine at an address.
    pub(crate) fn remove(&mut self, address: &EngineAddress) {
        for rank in self.fleet.ranks_at(&address.authority) {
            self.ranks.remove(rank.id);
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

    /// Returns the software of the first engine. One model rarely has engines of both kinds.
    pub(super) fn kind(&self) -> EngineKind {
        let first = self.engines().next();
        first.map_or_else(EngineKind::default, |engine| engine.model.kind)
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

    pub(super) fn contains(&self, engine: &Engine) -> bool {
        self.ranks_at(&engine.address.authority).next().is_some()
    }

    /// Returns the ranks of the model that this request must not use.
    fn excluded(&self) -> EngineSet {
        let of_model = self.selection.of_model.candidates.engines();
        of_model.difference(&self.ranks)
    }

    /// Returns the engines for a node.
    pub(super) fn for_node(&self) -> Option<EngineSelection> {
        self.selection.of_model.for_node(&self.excluded())
    }

    /// Returns the engines for the local scheduler, which has no matches.
    pub(super) fn offer(&self) -> Offer {
        Offer {
            candidates: Arc::clone(&self.selection.of_model.candidates),
            excluded: self.excluded(),
            matches: Matches::default(),
        }
    }
}

impl<'a> RoleHealth<'a> {
    fn add(&mut self, numbered: &'a NumberedEngine, condition: Condition) {
        self.count += 1;
        match condition {
            Condition::Unreachable => self.unreachable.push(numbered),
            Condition::Failing { since, .. } => self.failing.push((since, numbered)),
            Condition::OnTrial if numbered.engine.state.has_open_trial() => {
                self.failing.push((Instant::now(), numbered));
            }
            _ => {}
        }
    }

    fn reachable(&self) -> usize {
        self.count - self.unreachable.len()
    }

    /// Returns the unreachable engines, and at most `limit` of the failing ones: those that have failed longest.
    fn ejected(mut self, limit: usize) -> impl Iterator<Item = &'a NumberedEngine> {
        self.failing.sort_by_key(|(since, _)| *since);
        let failing = self.failing.into_iter().take(limit);
        failing
            .map(|(_, numbered)| numbered)
            .chain(self.unreachable)
    }
}

fn ranks_of<'a>(engines: impl IntoIterator<Item = &'a NumberedEngine>) -> EngineSet {
    let ids = engines.into_iter().flat_map(|numbered| &numbered.ids);
    ids.copied().collect()
}

/// Returns the adapter of SGLang's generate call.
fn lora_path(request: &ClientRequest) -> Option<String> {
    let json = request.body.as_ref()?.raw("lora_path")?;
    if json.len() > MAX_MODEL_BYTES {
        return None;
    }
    serde_json::from_slice(json).ok()
}
