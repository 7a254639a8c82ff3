//! After a cache was cleared, the index holds only blocks that were stored since.

use std::collections::BTreeSet;

use super::ledger::{ChangeKind, Effect};
use super::{Applied, CheckResult, Invariant, Ledger, held};

#[derive(Debug)]
pub(super) struct ClearedIsEmpty;

impl Invariant for ClearedIsEmpty {
    fn name(&self) -> &'static str {
        "empty after a clear"
    }

    fn applied(&mut self, applied: &Applied<'_>, ledger: &Ledger) -> CheckResult {
        let Some(entry) = ledger.entry(applied.replica.shard, applied.at.index) else {
            return Ok(());
        };
        for (at, effect) in entry.effects.iter().enumerate() {
            let Effect::Batch {
                stream,
                changes,
                seq,
                ..
            } = effect
            else {
                continue;
            };
            let Some(clear) = changes
                .iter()
                .rposition(|change| matches!(change, ChangeKind::Clears(_)))
            else {
                continue;
            };
            let later = entry.effects[at + 1..]
                .iter()
                .filter_map(|effect| match effect {
                    Effect::Batch {
                        stream: of,
                        changes,
                        ..
                    } if of == stream => Some(&changes[..]),
                    _ => None,
                });
            let since = [&changes[clear..]].into_iter().chain(later).flatten();
            let mut stored = BTreeSet::new();
            for change in since {
                if let ChangeKind::Stores(tier, names) = change {
                    stored.extend(names.iter().map(|name| (tier.clone(), *name)));
                }
            }
            let ChangeKind::Clears(cleared) = &changes[clear] else {
                continue;
            };
            let allowed = |tier: &_, name| {
                cleared.as_ref().is_some_and(|cleared| cleared != tier)
                    || stored.contains(&(tier.clone(), name))
            };
            if let Some(block) =
                held::unexpected(&held::stream_blocks(applied.replica.index, stream), allowed)
            {
                let node = applied.replica.node;
                return Err(format!(
                    "batch {seq} of {stream} clears {cleared:?}, but node {node} still has {block:?}"
                ));
            }
        }
        Ok(())
    }
}
