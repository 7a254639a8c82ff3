//! Formats responses as tables.

use comfy_table::{Cell, CellAlignment, Table, presets};
use kvindex_client::v1::{self, TrustState};
use std::fmt::Display;

use crate::units::counted;
use crate::{awaited, hashes, printable};

/// Maximum width of a worker's name in a table of matches.
const NAME_WIDTH: usize = 40;

/// Prefix of the headings of right-aligned columns.
const RIGHT: char = '>';

/// Creates a table. Columns whose heading starts with [`RIGHT`] are right-aligned.
pub(crate) fn table(headings: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(
        headings
            .iter()
            .map(|heading| heading.trim_start_matches(RIGHT)),
    );
    for (index, heading) in headings.iter().enumerate() {
        if let (true, Some(column)) = (heading.starts_with(RIGHT), table.column_mut(index)) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

/// Creates a cell. Control characters and newlines are escaped.
pub(crate) fn cell(content: impl Display) -> Cell {
    Cell::new(printable::name(&content.to_string()))
}

/// Formats the table without trailing spaces.
pub(crate) fn lines(table: &Table) -> String {
    table.trim_fmt()
}

/// Formats the response to `match`.
pub(crate) fn matches(response: &v1::MatchResponse) -> String {
    let summary = format!(
        "prompt of {}{}",
        counted(response.prompt_tokens, "token"),
        timing(response.timing.as_ref())
    ) + &pool_line(response.pool.as_ref());
    if response.workers.is_empty() {
        return format!("no worker has as many blocks as --min-blocks\n{summary}");
    }
    let mut rows = table(&[
        "worker",
        ">rank",
        "address",
        ">tokens",
        ">share",
        ">uncached",
        ">blocks",
        "tiers",
        "trust",
    ]);
    for worker in &response.workers {
        rows.add_row(vec![
            cell(format!(
                "{}{}",
                printable::shortened(&worker.worker_id, NAME_WIDTH),
                if worker.drained { DRAINED_NOTE } else { "" }
            )),
            cell(worker.dp_rank),
            cell(worker.address.as_deref().unwrap_or("-")),
            cell(worker.matched_tokens),
            cell(percentage(worker.matched_tokens, response.prompt_tokens)),
            cell(worker.uncached_tokens),
            cell(worker.matched_blocks),
            cell(tiers(worker) + &with_pool(worker)),
            cell(trust(worker.trust.as_ref(), &worker.doubt_names())),
        ]);
    }
    let mut text = lines(&rows);
    if let Some(hash) = response.prefix_hash {
        text += &format!("\nlongest match: prefix {}", hashes::format(hash));
    }
    text += &format!("\n{summary}");
    for group in &response.groups {
        text += &format!(
            "\ngroup {}: prefill on {}, decode on {}",
            group.pd_group,
            best(group.prefill.as_ref()),
            best(group.decode.as_ref())
        );
    }
    text
}

/// Returns an extra line describing the match in the model's pool (its shared KV store), or an
/// empty string if the model has no pool.
pub(crate) fn pool_line(pool: Option<&v1::PoolMatch>) -> String {
    let Some(v1::PoolMatch {
        pool_id,
        state,
        reason,
        matched_tokens,
        age_ms,
        ..
    }) = pool
    else {
        return String::new();
    };
    let text = match matched_tokens {
        Some(tokens) if reason.is_empty() => {
            format!("pool {pool_id} holds {tokens} tokens, as of {age_ms} ms ago")
        }
        _ => format!(
            "pool {pool_id} is {}: {reason}",
            v1::PoolState::word(*state)
        ),
    };
    format!("\n{}", printable::name(&text))
}

/// Returns a remark with the number of tokens that a worker can reuse when the pool is counted, or
/// an empty string if the pool makes no difference.
pub(crate) fn with_pool(worker: &v1::WorkerMatch) -> String {
    let changed = worker
        .with_pool_tokens
        .filter(|tokens| *tokens != worker.matched_tokens);
    changed.map_or_else(String::new, |tokens| {
        format!(" ({tokens} tokens with the pool)")
    })
}

/// Formats the response to `explain`.
pub(crate) fn explanations(response: &v1::ExplainResponse) -> String {
    let summary = format!(
        "prompt of {}{}",
        counted(response.prompt_tokens, "token"),
        timing(response.timing.as_ref())
    ) + &pool_line(response.pool.as_ref());
    let mut rows = table(&[
        "worker",
        ">rank",
        ">matched blocks",
        ">of",
        ">missing from token",
        ">cached after",
        "why",
        "trust",
    ]);
    for worker in &response.workers {
        let matched = worker.matched.clone().unwrap_or_default();
        rows.add_row(vec![
            cell(printable::shortened(&matched.worker_id, NAME_WIDTH)),
            cell(matched.dp_rank),
            cell(matched.matched_blocks),
            cell(worker.prompt_blocks),
            cell(
                worker
                    .broke_at
                    .map_or_else(|| "-".into(), |_| matched.matched_tokens.to_string()),
            ),
            cell(worker.held_beyond),
            cell(worker.detail.clone() + &with_pool(&matched)),
            cell(trust(matched.trust.as_ref(), &matched.doubt_names())),
        ]);
    }
    format!("{}\n{summary}", lines(&rows))
}

/// Formats the response to `workers`.
pub(crate) fn workers(response: &v1::ListWorkersResponse) -> String {
    let mut parts = awaited::lines(&response.awaited_workers);
    if !response.workers.is_empty() {
        parts.insert(0, registered_workers(response));
    }
    if parts.is_empty() {
        return "no workers; `kvindex register` adds one; with discovery, run `kvindex discover --explain`"
            .into();
    }
    parts.join("\n")
}

/// Formats the registered workers, with a row for each rank.
fn registered_workers(response: &v1::ListWorkersResponse) -> String {
    let mut rows = table(&[
        "worker",
        "model",
        "tenant",
        "engine",
        ">rank",
        "events from",
        ">lag ms",
        ">generation",
        ">batch",
        ">blocks",
        "evicts after",
        "hash check",
        // Keep this column last, because the trust reason can be a long sentence.
        "trust",
    ]);
    for worker in &response.workers {
        let row = |rank: Option<u32>| {
            let stream = worker
                .streams
                .iter()
                .find(|stream| Some(stream.dp_rank) == rank);
            let stamp = stream.and_then(|stream| stream.trust.clone());
            let failed = stream.filter(|stream| !stream.connection_failure.is_empty());
            let failure = failed.map(|stream| format!(": {}", stream.connection_failure));
            vec![
                cell(worker.worker_id.clone() + if worker.drained { DRAINED_NOTE } else { "" }),
                cell(model_names(worker)),
                cell(&worker.tenant),
                cell(worker.engine().name()),
                cell(rank.map_or_else(|| "-".into(), |rank| rank.to_string())),
                cell(
                    stream
                        .and_then(|s| s.endpoint.as_deref())
                        .unwrap_or(events_source(worker, stream)),
                ),
                cell(stamp.as_ref().map_or(0, |stamp| stamp.lag_ms)),
                cell(stamp.as_ref().map_or(0, |stamp| stamp.generation)),
                cell(
                    stamp
                        .as_ref()
                        .and_then(|stamp| stamp.applied_seq)
                        .map_or_else(|| "-".into(), |s| s.to_string()),
                ),
                cell(stream.map_or(0, |stream| stream.blocks)),
                cell(eviction_ages(stream.map_or(&[], |stream| &stream.caches))),
                cell(stream.map_or("-", |stream| stream.hash_check().name())),
                cell(trust(stamp.as_ref(), &[]) + &failure.unwrap_or_default()),
            ]
        };
        if worker.ranks.is_empty() {
            rows.add_row(row(None));
        }
        rows.add_rows(worker.ranks.iter().map(|rank| row(Some(rank.dp_rank))));
    }
    let problems = || response.workers.iter().flat_map(|worker| &worker.problems);
    let note = if problems().any(|problem| problem.alarm || problem.flag.is_empty()) {
        "\nsome engines have problems; `kvindex doctor` lists them"
    } else if problems().next().is_some() {
        "\nsome engines would gain from further flags; `kvindex doctor` lists them"
    } else {
        ""
    };
    lines(&rows) + note
}

/// Formats the age at eviction of each tier that has one, such as `4 min, host 50 min`.
fn eviction_ages(caches: &[v1::StreamCache]) -> String {
    let describe = |cache: &v1::StreamCache| {
        let age = kvindex_traffic::short_duration(std::time::Duration::from_millis(
            cache.eviction_age_ms?,
        ));
        Some(match cache.tier.as_str() {
            "device" => age,
            tier => format!("{tier} {age}"),
        })
    };
    let ages: Vec<_> = caches.iter().filter_map(describe).collect();
    if ages.is_empty() {
        "-".into()
    } else {
        ages.join(", ")
    }
}

/// Returns the "events from" text for a row without an endpoint.
fn events_source(worker: &v1::Worker, stream: Option<&v1::WorkerStream>) -> &'static str {
    if !worker.ranks.is_empty() && stream.is_none() {
        "no events"
    } else {
        "pushed"
    }
}

const DRAINED_NOTE: &str = " (drained)";

/// Returns a worker's model name, followed by the counts of its aliases and adapters.
fn model_names(worker: &v1::Worker) -> String {
    let Some(served) = &worker.served else {
        return worker.model.clone();
    };
    let other_names = served
        .names
        .iter()
        .filter(|name| **name != worker.model)
        .count();
    let more = |count: usize, what: &str| match count {
        0 => String::new(),
        1 => format!(" + 1 {what}"),
        _ => format!(" + {count} {what}s"),
    };
    format!(
        "{}{}{}",
        worker.model,
        more(other_names, "name"),
        more(served.adapters.len(), "adapter")
    )
}

/// Formats the time that the node took, to append to a summary.
pub(crate) fn timing(timing: Option<&v1::Timing>) -> String {
    timing.map_or_else(String::new, |t| {
        let us = t
            .decode_us
            .saturating_add(t.hash_us)
            .saturating_add(t.search_us);
        format!("; answered in {us} µs")
    })
}

/// Formats a fraction as a percentage.
pub(crate) fn percentage(part: u64, whole: u64) -> String {
    match part.saturating_mul(100).checked_div(whole) {
        Some(percent) => format!("{percent} %"),
        None => "-".into(),
    }
}

/// Formats the number of matched blocks on each cache tier. Appends `(prefix N)` if that number
/// differs from N, the length of the prefix that this tier and all faster tiers hold together.
pub(crate) fn tiers(worker: &v1::WorkerMatch) -> String {
    let tier = |tier: &v1::TierMatch| {
        if tier.blocks == tier.prefix_blocks {
            format!("{} {}", tier.tier, tier.blocks)
        } else {
            format!(
                "{} {} (prefix {})",
                tier.tier, tier.blocks, tier.prefix_blocks
            )
        }
    };
    let tiers: Vec<String> = worker.tiers.iter().map(tier).collect();
    if tiers.is_empty() {
        "-".into()
    } else {
        tiers.join(", ")
    }
}

/// Returns the name of a trust state, or a dash.
pub(crate) fn trust_name(state: TrustState) -> &'static str {
    match state {
        TrustState::Unspecified => "-",
        state => state.name(),
    }
}

fn trust(trust: Option<&v1::Trust>, doubts: &[String]) -> String {
    let state = trust.map_or(TrustState::Unspecified, v1::Trust::state);
    let mut text = trust_name(state).to_owned();
    if let Some(reason) = trust
        .map(|trust| trust.reason.as_str())
        .filter(|reason| !reason.is_empty())
    {
        text += &format!(": {reason}");
    }
    if !doubts.is_empty() {
        text += &format!(" (doubts: {})", doubts.join(", "));
    }
    text
}

fn best(worker: Option<&v1::WorkerMatch>) -> String {
    worker.map_or_else(
        || "-".into(),
        |w| format!("{} ({} tokens)", w.worker_id, w.matched_tokens),
    )
}
