//! The best workers of each prefill/decode (P/D) group, so that a router can select a prefill and a
//! decode worker with one call.

use kvindex_core::internal::EngineRole;
use kvindex_engines::workers::AllowedPairs;
use std::collections::BTreeMap;

use super::{Node, TrustedMatch};

/// The best workers of one group.
#[derive(Debug, Clone, PartialEq)]
pub struct GroupBest {
    /// Name of the group.
    pub pd_group: String,
    /// Best worker for prefill that may pair with `decode`.
    pub prefill: Option<TrustedMatch>,
    /// Best worker for decode.
    pub decode: Option<TrustedMatch>,
}

/// The workers of one group, best first.
#[derive(Default)]
struct GroupWorkers<'a> {
    prefills: Vec<&'a TrustedMatch>,
    decodes: Vec<&'a TrustedMatch>,
}

impl GroupWorkers<'_> {
    /// Returns the best prefill worker that has a partner, and its best partner. If no two workers
    /// may pair, returns only a decode worker, which then serves alone.
    fn best(&self, name: &str, pairs: &AllowedPairs) -> GroupBest {
        let pair = self.prefills.iter().find_map(|prefill| {
            let id = &prefill.matched.worker.id;
            let mut decodes = self.decodes.iter();
            let decode = decodes.find(|decode| pairs.contains(id, &decode.matched.worker.id))?;
            Some((prefill, decode))
        });
        let (prefill, decode) = match pair {
            Some((prefill, decode)) => (Some(prefill), Some(decode)),
            None if self.decodes.is_empty() => (self.prefills.first(), None),
            None => (None, self.decodes.first()),
        };
        GroupBest {
            pd_group: name.into(),
            prefill: prefill.copied().cloned(),
            decode: decode.copied().cloned(),
        }
    }
}

impl Node {
    /// Returns the best pair of each group; `workers` are of one model, and sorted best first. A
    /// worker without a role, or with the role `aggregate`, serves both. Drained workers and workers
    /// without a group are ignored.
    pub(super) fn best_of_groups(&self, workers: &[TrustedMatch]) -> Vec<GroupBest> {
        let mut groups: BTreeMap<&str, GroupWorkers<'_>> = BTreeMap::new();
        for worker in workers.iter().filter(|worker| !worker.drained) {
            let spec = &worker.matched.worker;
            let Some(name) = spec.pd_group.as_deref() else {
                continue;
            };
            let group = groups.entry(name).or_default();
            let Some(role) = EngineRole::parse(spec.role.as_deref()) else {
                continue;
            };
            if role.computes_prompts() {
                group.prefills.push(worker);
            }
            if role.responds() {
                group.decodes.push(worker);
            }
        }
        if groups.is_empty() {
            return Vec::new();
        }
        let pairs = self.allowed_pairs();
        let named = groups.into_iter();
        named
            .map(|(name, group)| group.best(name, &pairs))
            .collect()
    }
}
