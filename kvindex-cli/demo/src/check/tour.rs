//! The short output of `kvindex demo`, for a first-time user.

use kvindex_client::v1;

use super::play::{CheckResults, SampleQuery};
use super::setup::{ClusterVerdict, DemoSetup};
use super::show::{engine_answer, state};
use super::source::Case;
use super::verdict::Verdict;

/// Number of workers whose match is shown.
const SHOWN_WORKERS: usize = 3;

/// Returns the introduction, which describes the nodes and the recording.
pub(super) fn intro(case: &Case, nodes: usize) -> String {
    let header = case.header();
    let followers = match nodes {
        1 => "One node follows".to_owned(),
        _ => format!("A cluster of {nodes} nodes follows"),
    };
    format!(
        "1. The index. {followers} {} engines over ZeroMQ. Their\n{} event batches were recorded from real {} {} servers.",
        header.engines.len(),
        case.recording.records.len(),
        header.engine,
        header.version
    )
}

/// Returns one prompt's matches, one explained miss, and the number of answers that equal the
/// engines' own.
pub(super) fn text(
    case: &Case,
    setup: &mut DemoSetup,
    checked: &CheckResults,
    verdict: &Verdict,
    cluster: Option<&ClusterVerdict>,
) -> anyhow::Result<String> {
    let mut paragraphs = Vec::new();
    // The sentence about the killed node directly follows the introduction.
    paragraphs.push(cluster.map_or_else(String::new, |cluster| cluster.killed.clone()));
    paragraphs.extend(checked.samples.first().map(|sample| matches(case, sample)));
    paragraphs.extend(explained_miss(setup, &checked.samples)?);
    let mut result = format!(
        "{} of {} answers equal the engines' own",
        verdict.equal(),
        verdict.answers
    );
    if cluster.is_some() {
        result += ", and all nodes have the same index";
    }
    paragraphs.push(result + ".");
    Ok(paragraphs.join("\n\n"))
}

fn matches(case: &Case, sample: &SampleQuery) -> String {
    let mut lines = vec![
        format!(
            "Which engines have cached a prompt of {} tokens? The best {SHOWN_WORKERS}:\n",
            sample.answer.prompt_tokens
        ),
        " worker  matched tokens  engine's own answer  trust".to_owned(),
    ];
    for worker in sample.answer.workers.iter().take(SHOWN_WORKERS) {
        lines.push(format!(
            " {:<6}  {:>14}  {:>19}  {}",
            worker.worker_id,
            worker.matched_tokens,
            engine_answer(case, sample, worker).unwrap_or(0),
            worker.trust.as_ref().map_or("-", state)
        ));
    }
    lines.join("\n")
}

/// Explains the first miss for which the engine has evicted the blocks, or else the first miss of
/// any kind.
fn explained_miss(
    setup: &mut DemoSetup,
    samples: &[SampleQuery],
) -> anyhow::Result<Option<String>> {
    let mut misses = Vec::new();
    for sample in samples {
        let explanation = setup.explain(&sample.request)?;
        let incomplete = explanation.workers.into_iter();
        let incomplete = incomplete.filter(|worker| worker.broke_at.is_some());
        misses.extend(incomplete.map(|worker| (explanation.prompt_tokens, worker)));
    }
    let mut evicted = misses.iter();
    let evicted = evicted.find(|(_, worker)| worker.reason() == v1::EndReason::Removed);
    Ok(evicted.or(misses.first()).and_then(|(prompt_tokens, worker)| {
        let matched = worker.matched.as_ref()?;
        Some(format!(
            "Why does {} have only {} tokens of a prompt of {prompt_tokens}?\nThe next block: {}.",
            matched.worker_id, matched.matched_tokens, worker.detail
        ))
    }))
}
