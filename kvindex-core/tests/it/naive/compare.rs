//! Compares the index with the naive model.

use kvindex_core::{Doubt, EngineBlockHash, KvIndex, Matches, Prompt, Query, SequenceHash};

use super::answers::{Answer, View};
use super::fleet::{ADAPTER, TenantModel};
use super::history::History;
use crate::history::local;
use crate::rig::{BLOCK, find_checked, placed};

/// Returns an error with the message of `otherwise` if `rule` is false.
pub(crate) fn hold(rule: bool, otherwise: impl FnOnce() -> String) -> Result<(), String> {
    if rule { Ok(()) } else { Err(otherwise()) }
}

/// Compares all held blocks, and the matches of all queries of a history.
pub(crate) fn compare(index: &KvIndex, view: &View<'_>, history: &History) -> Result<(), String> {
    compare_entries(index, view)?;
    compare_namespaces(index, view)?;
    let asking = Asking { index, view };
    for model in history.fleet.models.iter().copied() {
        for path in &history.paths {
            let adapter = history.fleet.adapters.then_some(Some(ADAPTER));
            for lora in [None].into_iter().chain(adapter) {
                asking.by_hashes(model, lora, path)?;
            }
        }
        history
            .names
            .iter()
            .try_for_each(|names| asking.by_names(model, names))?;
    }
    Ok(())
}

fn compare_entries(index: &KvIndex, view: &View<'_>) -> Result<(), String> {
    let held: Vec<_> = placed(index).collect();
    let entries = held
        .iter()
        .map(|(stream, tier, _, namespace, hash, copies)| {
            (
                &stream.worker,
                stream.dp_rank,
                tier,
                namespace,
                *hash,
                *copies,
            )
        });
    let mut entries: Vec<_> = entries.collect();
    entries.sort_unstable();
    let expected = view.placed();
    let differ = || {
        let more = entries.iter().find(|entry| !expected.contains(entry));
        let fewer = expected.iter().find(|entry| !entries.contains(entry));
        format!(
            "held but not expected: {more:?}; expected but not held: {fewer:?}; or their number differs"
        )
    };
    hold(entries == expected, differ)
}

/// Checks that the index has exactly the namespaces with held blocks or orphans.
fn compare_namespaces(index: &KvIndex, view: &View<'_>) -> Result<(), String> {
    let namespaces = index.namespaces();
    let expected = view.namespaces();
    hold(namespaces.iter().eq(expected.iter().copied()), || {
        format!("namespaces are {namespaces:?}, expected {expected:?}")
    })
}

/// Sends the same queries to the index and the model.
struct Asking<'a> {
    index: &'a KvIndex,
    view: &'a View<'a>,
}

impl Asking<'_> {
    fn by_hashes(
        &self,
        (tenant, model): TenantModel,
        lora: Option<&str>,
        path: &[u8],
    ) -> Result<(), String> {
        let mut before = None;
        let chained = path.iter().map(|unit| {
            before = Some(SequenceHash::chain(before, local(&[*unit])));
            before.unwrap()
        });
        let hashes: Vec<SequenceHash> = chained.collect();
        let expected = self.view.by_hashes((tenant, model), lora, &hashes);
        let at = || {
            format!(
                "{tenant}/{model}, {lora:?}, {}",
                String::from_utf8_lossy(path)
            )
        };
        let query = Query::new(model, Prompt::SequenceHashes(&hashes))
            .with_tenant(tenant)
            .with_lora(lora)
            .with_block_size(Some(BLOCK));
        let found = find_checked(self.index, &query);
        agree(&found, &expected).map_err(|error| format!("{error} on {}", at()))
    }

    fn by_names(
        &self,
        (tenant, model): TenantModel,
        names: &[EngineBlockHash],
    ) -> Result<(), String> {
        let query = Query::new(model, Prompt::EngineHashes(names))
            .with_tenant(tenant)
            .with_block_size(Some(BLOCK));
        let found = find_checked(self.index, &query);
        let expected = self.view.by_names((tenant, model), names);
        agree(&found, &expected).map_err(|error| format!("{error} on {tenant}/{model}, {names:?}"))
    }
}

/// Checks that every stream serves what the model expects, tier by tier.
fn agree(found: &Matches, expected: &[Answer]) -> Result<(), String> {
    for ((worker, rank), served) in expected {
        let it = found
            .workers
            .iter()
            .find(|found| found.worker.id == *worker && found.dp_rank == *rank);
        let Some(it) = it else {
            return Err(format!("{worker}/{rank} is not found"));
        };
        let tiers = it
            .tiers
            .iter()
            .map(|tier| (tier.tier.clone(), tier.blocks, tier.prefix_blocks));
        let tiers = if it.matched_blocks == 0 {
            Vec::new()
        } else {
            tiers.collect()
        };
        let answer = (it.matched_blocks, tiers);
        let nothing = served.is_empty() && answer.0 == 0;
        hold(nothing || served.contains(&answer), || {
            format!("{worker}/{rank} serves {answer:?}, expected {served:?}")
        })?;
        hold(
            it.matched_tokens == it.matched_blocks * BLOCK as usize,
            || "tokens and blocks differ".into(),
        )?;
        let reports = it.doubts.contains(Doubt::RepeatedReports);
        hold(!reports, || {
            format!("{worker}/{rank} is in report mode, which the model does not support")
        })?;
    }
    let serving = |blocks: usize| blocks > 0;
    let found = found
        .workers
        .iter()
        .filter(|found| serving(found.matched_blocks))
        .count();
    let expected = expected.iter().filter_map(|(_, served)| served.first());
    let expected = expected.filter(|served| serving(served.0)).count();
    hold(found == expected, || {
        format!("{found} streams serve something, expected {expected}")
    })
}
