//! Cache of the lists of candidate engines that callers refer to by id. If a list is evicted, its
//! caller only has to repeat one call with the full list.

use hashbrown::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

use super::candidates::{CandidateList, ListId, ResolvedSet};
use crate::access::Claimant;

/// Memory budget for a model's lists: this base, plus enough for about 50 lists of all its engines.
const BASE_BYTES: usize = 1 << 20;
const BYTES_PER_ENGINE: usize = 4 << 10;
/// Maximum number of lists, which keeps the eviction scan short. Each list is charged at least
/// `1 / MAX_LISTS` of the budget.
const MAX_LISTS: usize = 256;
/// Idle time after which a list is dropped. Its caller is probably gone, or uses another list.
const UNUSED_TIME: Duration = Duration::from_secs(300);

/// A candidate list, and its engines once they are resolved.
#[derive(Debug, Clone)]
pub(crate) struct KnownList {
    pub(crate) names: Arc<CandidateList>,
    pub(crate) resolved: Option<Arc<ResolvedSet>>,
}

#[derive(Debug, Default)]
pub(crate) struct KeptLists {
    by_id: HashMap<ListId, KeptList>,
}

#[derive(Debug)]
struct KeptList {
    list: KnownList,
    claimant: Claimant,
    bytes: usize,
    used_at: Instant,
}

impl KeptLists {
    pub(crate) fn get(&mut self, id: ListId) -> Option<KnownList> {
        let kept = self.by_id.get_mut(&id)?;
        kept.used_at = Instant::now();
        Some(kept.list.clone())
    }

    /// Adds or replaces a list. The budget grows with the model's number of `engines`. Returns
    /// false if the list does not fit.
    ///
    /// While over budget, evicts the least recently used list of the caller that uses the most
    /// memory.
    pub(crate) fn keep(
        &mut self,
        id: ListId,
        list: KnownList,
        claimant: &Claimant,
        engines: usize,
    ) -> bool {
        let budget = BASE_BYTES + BYTES_PER_ENGINE * engines;
        let resolved_bytes = list.resolved.as_ref().map_or(0, |set| set.heap_bytes());
        let bytes = (list.names.heap_bytes() + resolved_bytes).max(budget / MAX_LISTS);
        if bytes > budget {
            self.by_id.remove(&id);
            return false;
        }
        let kept = KeptList {
            list,
            claimant: claimant.clone(),
            bytes,
            used_at: Instant::now(),
        };
        self.by_id.insert(id, kept);
        while self.bytes() > budget
            && let Some(dropped) = self.next_to_drop(id)
        {
            self.by_id.remove(&dropped);
        }
        self.by_id.contains_key(&id)
    }

    fn bytes(&self) -> usize {
        self.by_id.values().map(|kept| kept.bytes).sum()
    }

    fn next_to_drop(&self, newest: ListId) -> Option<ListId> {
        let mut totals = HashMap::<&Claimant, usize>::new();
        for kept in self.by_id.values() {
            *totals.entry(&kept.claimant).or_default() += kept.bytes;
        }
        let most = totals.values().max()?;
        let largest_claimants_lists = self
            .by_id
            .iter()
            .filter(|(_, kept)| totals[&kept.claimant] == *most);
        let (id, _) =
            largest_claimants_lists.min_by_key(|(id, kept)| (**id == newest, kept.used_at))?;
        Some(*id)
    }

    /// Drops the resolved form of a caller's lists that refer to unregistered engines, so that
    /// those engine ids can be reused.
    pub(crate) fn release_others(&mut self, claimant: &Claimant) {
        for kept in self
            .by_id
            .values_mut()
            .filter(|kept| kept.claimant == *claimant)
        {
            kept.list.resolved.take_if(|set| !set.others.is_empty());
        }
    }

    pub(crate) fn forget_unused(&mut self) {
        self.by_id
            .retain(|_, kept| kept.used_at.elapsed() < UNUSED_TIME);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_proto::v1;

    /// Returns the id if the list is kept.
    fn keep(lists: &mut KeptLists, token: &str, names: Vec<String>) -> Option<ListId> {
        let names = CandidateList::new(&[v1::CandidateSet {
            names,
            ..v1::CandidateSet::default()
        }]);
        let id = names.id();
        let list = KnownList {
            names: Arc::new(names),
            resolved: None,
        };
        let claimant = Claimant {
            token: Some(token.into()),
            ..Claimant::default()
        };
        lists.keep(id, list, &claimant, 0).then_some(id)
    }

    #[test]
    fn flood_of_lists_of_any_size_stays_in_the_budget_and_drops_only_its_own() {
        for names in [1, 100, 4000, 16_000] {
            let mut lists = KeptLists::default();
            let gateway = keep(&mut lists, "gateway", vec!["engine".into()]);
            for round in 0..(2 * MAX_LISTS).min(100_000 / names) {
                let name = format!("{round:0100}");
                let is_kept = keep(&mut lists, "flood", vec![name; names]).is_some();
                assert_eq!(is_kept, names < 16_000);
                assert!(lists.bytes() <= BASE_BYTES && lists.by_id.len() <= MAX_LISTS);
            }
            assert!(
                gateway.and_then(|id| lists.get(id)).is_some(),
                "{names} names"
            );
        }
    }

    #[test]
    fn id_depends_on_name_boundaries() {
        let mut lists = KeptLists::default();
        let one = keep(&mut lists, "a", vec!["ab".into(), "c".into()]);
        let other = keep(&mut lists, "a", vec!["a".into(), "bc".into()]);
        assert_ne!(one, other);
        assert_eq!(one.and_then(|id| ListId::parse(&id.to_string())), one);
    }

    #[tokio::test(start_paused = true)]
    async fn only_unused_lists_expire() {
        let mut lists = KeptLists::default();
        let ids = ["used", "unused"].map(|name| keep(&mut lists, "a", vec![name.into()]));
        tokio::time::advance(UNUSED_TIME / 2).await;
        assert!(ids[0].and_then(|id| lists.get(id)).is_some());
        tokio::time::advance(UNUSED_TIME / 2).await;
        lists.forget_unused();
        assert_eq!(
            ids.map(|id| id.and_then(|id| lists.get(id)).is_some()),
            [true, false]
        );
    }
}
