//! Formats the demo's output: an introduction, then a table of answers and the verdict, or JSON.

use comfy_table::{CellAlignment, Table, presets};
use kvindex_client::v1;
use serde_json::{Value, json};

use super::ask::QueryMode;
use super::play::{CheckResults, SampleQuery};
use super::setup::DemoSetup;
use super::source::Case;
use super::stay::SampleCommands;
use super::tally::{Comparison, Count, DoubtMismatches};
use super::verdict::Verdict;

/// Returns a sentence that describes the recording and the nodes.
pub(super) fn intro(case: &Case, setup: &DemoSetup) -> String {
    let header = case.header();
    format!(
        "Playing {}: {} event batches of {} {} {} engines, over ZeroMQ to {} on {}.",
        header.case,
        case.recording.records.len(),
        header.engines.len(),
        header.engine,
        header.version,
        setup.description(),
        setup.address()
    )
}

pub(super) fn as_text(
    case: &Case,
    checked: &CheckResults,
    verdict: &Verdict,
    stay: Option<&SampleCommands>,
) -> String {
    let mut lines = Vec::new();
    if !checked.samples.is_empty() {
        lines.push(
            "\nSome prompts of the last checkpoint, and how much of them each worker has cached:\n"
                .to_owned(),
        );
        lines.push(table(case, &checked.samples).to_string());
    }
    lines.extend(checked.tally.wrong.iter().map(mismatch_text));
    lines.extend(stay.map(|stay| format!("\n{}", stay.text())));
    lines.push(format!(
        "\n{} checkpoints; at each, all queries were compared with all engines.",
        checked.checkpoints
    ));
    lines.extend(verdict.lines.iter().cloned());
    if !checked.tally.by_doubt.is_empty() {
        lines.push(
            "Answers that differ because the engines' events are ambiguous, by doubt:".to_owned(),
        );
        lines.extend(
            checked
                .tally
                .by_doubt
                .iter()
                .map(|(name, mismatches)| doubt_text(name, mismatches)),
        );
    }
    lines.push(verdict.summary());
    lines.join("\n")
}

fn doubt_text(name: &str, mismatches: &DoubtMismatches) -> String {
    let DoubtMismatches {
        description,
        answers,
        first,
    } = mismatches;
    let mut text = format!("  {name}, {answers} answers: {description}");
    for compared in first {
        text.push_str(&format!("\n    {}", mismatch_text(compared)));
    }
    let more = answers - first.len() as u64;
    if more > 0 {
        text.push_str(&format!("\n    and {more} more"));
    }
    text
}

fn mismatch_text(compared: &Comparison) -> String {
    let Comparison {
        mode,
        checkpoint,
        query,
        worker,
        engine,
        node,
    } = compared;
    format!(
        "checkpoint {checkpoint}, query {query}, {worker}: the engine has {engine} tokens cached, the node reports {} \
         ({})",
        node.tokens,
        mode.name()
    )
}

fn table(case: &Case, samples: &[SampleQuery]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header([
        "prompt tokens",
        "worker",
        "matched blocks",
        "matched tokens",
        "engine's own answer",
        "trust",
        "doubts",
    ]);
    for sample in samples {
        for worker in &sample.answer.workers {
            table.add_row([
                sample.answer.prompt_tokens.to_string(),
                worker.worker_id.clone(),
                worker.matched_blocks.to_string(),
                worker.matched_tokens.to_string(),
                engine_answer(case, sample, worker)
                    .map_or_else(|| "-".into(), |tokens| tokens.to_string()),
                worker.trust.as_ref().map_or("-", state).to_owned(),
                if worker.doubts.is_empty() {
                    "-".into()
                } else {
                    worker.doubt_names().join(", ")
                },
            ]);
        }
    }
    for number in [0, 2, 3, 4] {
        if let Some(column) = table.column_mut(number) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

pub(super) fn engine_answer(
    case: &Case,
    sample: &SampleQuery,
    worker: &v1::WorkerMatch,
) -> Option<u64> {
    let index = case
        .header()
        .engines
        .iter()
        .position(|engine| engine.name == worker.worker_id)?;
    Some(sample.query.engines.get(index)?.expected_tokens())
}

/// Returns the name of a trust state.
pub(super) fn state(trust: &v1::Trust) -> &'static str {
    trust.state().name()
}

fn count(count: &Count) -> Value {
    let Count {
        answers,
        too_high,
        too_low,
        flagged,
        wrong,
    } = count;
    json!({"answers": answers, "too_high": too_high, "too_low": too_low, "marked": flagged, "wrong": wrong})
}

pub(super) fn as_json(
    case: &Case,
    checked: &CheckResults,
    verdict: &Verdict,
    stay: Option<&SampleCommands>,
) -> Value {
    let header = case.header();
    let compared = |c: &Comparison| {
        let doubts: Vec<_> = c.node.doubts.iter().map(|doubt| doubt.name()).collect();
        json!({"asked_by": c.mode.key(), "checkpoint": c.checkpoint, "query": c.query, "worker": c.worker,
               "engine_tokens": c.engine, "node_tokens": c.node.tokens, "doubts": doubts})
    };
    let mismatches = |(name, mismatches): (&String, &DoubtMismatches)| {
        json!({"doubt": name, "meaning": mismatches.description, "answers": mismatches.answers,
               "first": mismatches.first.iter().map(compared).collect::<Vec<_>>()})
    };
    let sample = |sample: &SampleQuery| {
        let worker = |w: &v1::WorkerMatch| {
            json!({"worker_id": w.worker_id, "matched_blocks": w.matched_blocks, "matched_tokens": w.matched_tokens,
                   "engine_tokens": engine_answer(case, sample, w), "trust": w.trust.as_ref().map(state),
                   "doubts": w.doubt_names()})
        };
        json!({"prompt_tokens": sample.answer.prompt_tokens,
               "workers": sample.answer.workers.iter().map(worker).collect::<Vec<_>>()})
    };
    json!({
        "recording": header.case,
        "engine": header.engine.to_string(),
        "version": header.version.to_string(),
        "engines": header.engines.len(),
        "checkpoints": checked.checkpoints,
        QueryMode::Tokens.key(): count(&checked.tally.get(QueryMode::Tokens)),
        QueryMode::Hashes.key(): count(&checked.tally.get(QueryMode::Hashes)),
        QueryMode::Host.key(): count(&checked.tally.get(QueryMode::Host)),
        "answers": verdict.answers,
        "equal": verdict.equal(),
        "undecidable": verdict.undecidable,
        "wrong": verdict.wrong,
        "beyond_reference": verdict.excess,
        "doubted": checked.tally.by_doubt.iter().map(mismatches).collect::<Vec<_>>(),
        "differences": checked.tally.wrong.iter().map(compared).collect::<Vec<_>>(),
        "samples": checked.samples.iter().map(sample).collect::<Vec<_>>(),
        "stay": stay.map(SampleCommands::json),
        "summary": verdict.summary(),
    })
}
