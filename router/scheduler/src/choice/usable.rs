//! Partitions the engines that a request may use by their effective role.

use std::sync::Arc;

use crate::candidates::{Candidates, Offer};
use crate::engine_set::EngineSet;
use crate::error::NoEngine;
use crate::ledger::Ledger;
use crate::queue::Pending;

#[derive(Debug, Default)]
pub(crate) struct Usable {
    /// Engines that serve whole requests: aggregate ones, and decode engines without a prefill
    /// engine.
    pub(super) whole: EngineSet,
    /// The prefill and decode engines of the groups that contain both roles.
    pub(super) prefill: EngineSet,
    pub(super) decode: EngineSet,
}

impl Usable {
    /// Returns the usable engines for a request. If admission by cache capacity restricts the
    /// request to some engines and at least one of them is still usable, only those engines may
    /// compute the prompt.
    pub(crate) fn for_request(pending: &Pending, ledger: &Ledger) -> Result<Self, NoEngine> {
        let usable = Self::from_wanted(pending, ledger)?;
        let Some(admitted) = &pending.admitted_to else {
            return Ok(usable);
        };
        if !admitted.intersects(&usable.computing()) {
            return Ok(usable);
        }
        let prefill = usable.prefill.intersection(admitted);
        Ok(Self {
            whole: usable.whole.intersection(admitted),
            decode: with_partner(&pending.offer.candidates, &usable.decode, &prefill),
            prefill,
        })
    }

    /// Returns the usable engines, skipping those that are stalled or were marked as unwanted (for
    /// example, drained) while the request waited. Falls back to the skipped engines if no others
    /// remain.
    fn from_wanted(pending: &Pending, ledger: &Ledger) -> Result<Self, NoEngine> {
        let with =
            |engines: &EngineSet| Self::new(&pending.offer, engines, pending.request.always_split);
        let avoided = ledger.stalls.avoided();
        let among = |engines: &EngineSet| -> Result<Self, NoEngine> {
            let all = with(engines)?;
            if avoided.is_empty() {
                return Ok(all);
            }
            // Keep the stalled engines if avoiding them would leave no prefill engine, because
            // decode engines may be unable to compute a prompt.
            match with(&engines.difference(avoided)) {
                Ok(working) if working.prefill.is_empty() == all.prefill.is_empty() => Ok(working),
                _ => Ok(all),
            }
        };
        if Arc::ptr_eq(&pending.unwanted, ledger.unwanted()) {
            return among(ledger.available());
        }
        let withdrawn = ledger.unwanted().difference(&pending.unwanted);
        among(&ledger.available().difference(&withdrawn)).or_else(|_| among(ledger.available()))
    }

    /// Partitions the request's candidate engines (`offer`) that are `available`. With
    /// `always_split`, a decode engine without a prefill engine in its P/D group is used only if no
    /// other engine can decode.
    pub(crate) fn new(
        offer: &Offer,
        available: &EngineSet,
        always_split: bool,
    ) -> Result<Self, NoEngine> {
        let candidates = &*offer.candidates;
        let all = candidates
            .engines()
            .intersection(available)
            .difference(&offer.excluded);
        let prefill = all.intersection(&candidates.prefill);
        let decode = all.intersection(&candidates.decode);
        let paired_decode = with_partner(candidates, &decode, &prefill);
        let mut whole = all.difference(&prefill).difference(&paired_decode);
        if whole.is_empty() && paired_decode.is_empty() {
            return Err(NoEngine);
        }
        if always_split {
            let aggregate = whole.difference(&decode);
            if !aggregate.is_empty() || !paired_decode.is_empty() {
                whole = aggregate;
            }
        }
        Ok(Self {
            whole,
            prefill: with_partner(candidates, &prefill, &decode),
            decode: paired_decode,
        })
    }

    /// Returns the engines that compute long prompts.
    pub(crate) fn computing(&self) -> EngineSet {
        self.whole.union(&self.prefill)
    }

    /// Returns the engines that generate responses.
    pub(super) fn responding(&self) -> EngineSet {
        self.whole.union(&self.decode)
    }
}

/// Returns the `engines` whose group contains one of `partners`.
fn with_partner(candidates: &Candidates, engines: &EngineSet, partners: &EngineSet) -> EngineSet {
    if engines.is_empty() || partners.is_empty() {
        return EngineSet::default();
    }
    let mut has_partner = vec![false; candidates.groups.len()];
    for partner in partners.iter() {
        has_partner[candidates.group_number(partner)] = true;
    }
    engines
        .iter()
        .filter(|engine| has_partner[candidates.group_number(*engine)])
        .collect()
}
