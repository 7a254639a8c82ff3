//! A new generation starts without the blocks of earlier ones, and each generation matches a single
//! run of the engine.

use std::collections::BTreeSet;

use super::ledger::{ChangeKind, Effect};
use super::{Applied, CheckResult, Invariant, Ledger, held};

#[derive(Debug)]
pub(super) struct GenerationFence;

impl Invariant for GenerationFence {
    fn name(&self) -> &'static str {
        "generation fences"
    }

    fn applied(&mut self, applied: &Applied<'_>, ledger: &Ledger) -> CheckResult {
        let Some(entry) = ledger.entry(applied.replica.shard, applied.at.index) else {
            return Ok(());
        };
        for (at, effect) in entry.effects.iter().enumerate() {
            match effect {
                Effect::Batch {
                    stream,
                    generation,
                    seq,
                    runs,
                    ..
                } if runs.is_empty() => {
                    return Err(format!(
                        "{stream} generation {generation}, batch {seq}: no single run of the engine sent this batch \
                         and the previous ones"
                    ));
                }
                Effect::Generation { stream, generation } => {
                    let mut stored = BTreeSet::new();
                    for effect in &entry.effects[at..] {
                        if let Effect::Batch {
                            stream: of,
                            changes,
                            ..
                        } = effect
                            && of == stream
                        {
                            for change in changes.iter() {
                                if let ChangeKind::Stores(tier, names) = change {
                                    stored.extend(names.iter().map(|name| (tier.clone(), *name)));
                                }
                            }
                        }
                    }
                    let held = held::stream_blocks(applied.replica.index, stream);
                    if let Some(block) =
                        held::unexpected(&held, |tier, name| stored.contains(&(tier.clone(), name)))
                    {
                        let node = applied.replica.node;
                        return Err(format!(
                            "generation {generation} of {stream} began, but node {node} still has {block:?}"
                        ));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
