//! Partitions the engines that a request may use by their effective role.

use std::sync::Arc;

use crate::candidates::Offer;
use crate::engine_set::EngineSet;
use crate::error::NoEngine;
use crate::ledger::Ledger;
use crate::queue::Pending;

#[derive(Debug, Default)]
pub(crate) struct Usable {
    /// Engines that serve whole requests: aggregate ones, and decode engines without a prefill
    /// engine.
    pub(super) whole: EngineSet,
    /// The prefill and decode engines that have a usable partner.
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
            decode: pending
                .offer
                .candidates
                .with_partner(&usable.decode, &prefill),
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
    /// `always_split`, a decode engine without a prefill engine to pair with is used only if no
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
        let paired_decode = candidates.with_partner(&decode, &prefill);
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
            prefill: candidates.with_partner(&prefill, &decode),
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
