//! The best workers of each prefill/decode (P/D) group, so that a router can select a prefill and a
//! decode worker with one call.

use kvindex_core::internal::EngineRole;
use std::collections::BTreeMap;

use super::TrustedMatch;

/// The best workers of one group.
#[derive(Debug, Clone, PartialEq)]
pub struct GroupBest {
    /// Name of the group.
    pub pd_group: String,
    /// Best worker for prefill.
    pub prefill: Option<TrustedMatch>,
    /// Best worker for decode.
    pub decode: Option<TrustedMatch>,
}

/// Returns the first worker of each role in each group; `workers` is sorted best first. A worker
/// without a role, or with the role `aggregate`, serves both. Drained workers and workers without a
/// group are ignored.
pub(super) fn best_of_groups(workers: &[TrustedMatch]) -> Vec<GroupBest> {
    let mut groups: BTreeMap<&str, GroupBest> = BTreeMap::new();
    for worker in workers.iter().filter(|worker| !worker.drained) {
        let spec = &worker.matched.worker;
        let Some(name) = spec.pd_group.as_deref() else {
            continue;
        };
        let empty = || GroupBest {
            pd_group: name.into(),
            prefill: None,
            decode: None,
        };
        let group = groups.entry(name).or_insert_with(empty);
        let Some(role) = EngineRole::parse(spec.role.as_deref()) else {
            continue;
        };
        if group.prefill.is_none() && role.computes_prompts() {
            group.prefill = Some(worker.clone());
        }
        if group.decode.is_none() && role.responds() {
            group.decode = Some(worker.clone());
        }
    }
    groups.into_values().collect()
}
