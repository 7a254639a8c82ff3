//! Compares the index with the naive model.

use kvindex_core::{Doubt, EngineBlockHash, KvIndex, Matches, Prompt, Query, SequenceHash};

use super::answers::{Answer, Entry, Served, View};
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
    let mut entries: Vec<_> = held.iter().map(Entry::from_block).collect();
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
    let namespaces = index.internal().namespaces();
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
        asked: TenantModel<'_>,
        lora: Option<&str>,
        path: &[u8],
    ) -> Result<(), String> {
        let TenantModel { tenant, model } = asked;
        let mut before = None;
        let chained = path.iter().map(|unit| {
            before = Some(SequenceHash::chain(before, local(&[*unit])));
            before.unwrap()
        });
        let hashes: Vec<SequenceHash> = chained.collect();
        let expected = self.view.by_hashes(asked, lora, &hashes);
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

    fn by_names(&self, asked: TenantModel<'_>, names: &[EngineBlockHash]) -> Result<(), String> {
        let TenantModel { tenant, model } = asked;
        let query = Query::new(model, Prompt::EngineHashes(names))
            .with_tenant(tenant)
            .with_block_size(Some(BLOCK));
        let found = find_checked(self.index, &query);
        let expected = self.view.by_names(asked, names);
        agree(&found, &expected).map_err(|error| format!("{error} on {tenant}/{model}, {names:?}"))
    }
}

/// Checks that every stream serves what the model expects, tier by tier.
fn agree(found: &Matches, expected: &[Answer]) -> Result<(), String> {
    for ((worker, rank), served) in expected {
        let matched = found
            .workers
            .iter()
            .find(|found| found.worker.id == *worker && found.dp_rank == *rank);
        let Some(matched) = matched else {
            return Err(format!("{worker}/{rank} is not found"));
        };
        let answer = Served::from_match(matched);
        let nothing = served.is_empty() && answer.blocks == 0;
        hold(nothing || served.contains(&answer), || {
            format!("{worker}/{rank} serves {answer:?}, expected {served:?}")
        })?;
        hold(
            matched.matched_tokens == matched.matched_blocks * BLOCK as usize,
            || "tokens and blocks differ".into(),
        )?;
        let has_doubt = matched.doubts.contains(Doubt::ExternalStore);
        hold(has_doubt == answer.needs_external_tier(), || {
            format!(
                "{worker}/{rank} serves {answer:?} with the doubts {:?}",
                matched.doubts
            )
        })?;
        let reports = matched.doubts.contains(Doubt::RepeatedReports);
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
    let expected = expected.filter(|served| serving(served.blocks)).count();
    hold(found == expected, || {
        format!("{found} streams serve something, expected {expected}")
    })
}
