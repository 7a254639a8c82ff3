//! `kvindex explain`: shows where each worker's match (the prefix of the prompt that it has cached)
//! ends, and why.

mod bar;
mod changes;
mod excerpt;
mod json;
mod log;
mod marks;
mod previous;
mod quote;
mod tree;

use clap::Args;
use kvindex_client::{Client, v1};
use serde::Serialize;
use std::process::ExitCode;

use crate::connect::{ServerArgs, with_client};
use crate::output::Output;
use crate::paint::OutputStyle;
use crate::prompt::{
    self, FilterArgs, PromptArgs, PromptConverter, PromptInput, QueryPrompt, WithEstimate,
};
use crate::workers::names::candidates;
use crate::wrap::wrapped;
use crate::{failure, output, printable, tables};
use excerpt::Excerpt;

/// Maximum width of wrapped text. Longer lines are hard to read, even on a wide terminal.
const MAX_TEXT_WIDTH: usize = 100;
/// vLLM's default block size, in tokens. Rounding to such blocks is not worth a remark.
const USUAL_BLOCK_SIZE: usize = 16;

/// Show where each worker's match ends, and why.
#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Print a table with a row for each worker and rank instead of the tree
    #[arg(long)]
    table: bool,
    #[command(flatten)]
    prompt: PromptArgs,
    /// File with an earlier request to compare --request against
    ///
    /// Works offline. With a node and an engine, also shows the first differing token and how many
    /// tokens are lost. If none is, shows whether an engine had evicted the prefix.
    #[arg(long, value_name = "PATH", requires = "request", conflicts_with_all = ["table", "prompts"])]
    previous: Option<String>,
    /// Rank what breaks the cache in a log of requests; - for standard input
    ///
    /// The log has JSON values in any layout, also in an array or gzipped, or is vLLM's log of
    /// request bodies. Each value is a request as for --request, an object with one under `body` or
    /// `request`, a string, or an array of token IDs. Without a node, counts words in place of
    /// tokens. Several files are read as one log, in the given order.
    #[arg(long, value_name = "PATH", num_args = 1.., group = "by", conflicts_with = "table")]
    prompts: Vec<String>,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    server: ServerArgs,
}

/// The JSON output for one prompt.
#[derive(Serialize)]
struct Explanation<'a> {
    #[serde(flatten)]
    answer: WithEstimate<'a, v1::ExplainResponse>,
    /// The block at which the longest match ends. Only set if the prompt was given as a request.
    #[serde(skip_serializing_if = "Option::is_none")]
    missing_block: Option<&'a Excerpt>,
}

pub(crate) fn run(args: &ExplainArgs, format: Output) -> anyhow::Result<ExitCode> {
    if let Some(path) = &args.previous {
        return previous::run(args, path, format);
    }
    if !args.prompts.is_empty() {
        return log::run(args, format);
    }
    let input = args.prompt.input()?;
    let request = match &input {
        PromptInput::Request(json) => Some(json.clone()),
        _ => None,
    };
    let single_hash = match &input {
        PromptInput::SequenceHashes(hashes) if hashes.len() == 1 => Some(hashes[0]),
        _ => None,
    };
    let (response, estimate, block) = with_client(&args.server, async |client| {
        let converter = args.prompt.converter(&client, &args.server);
        let QueryPrompt { prompt, estimate } = converter.message_with_warning(input).await?;
        let response = explain(args, &client, prompt.clone()).await?;
        // If the user gave a single hash that names a frequently queried prefix, the converter has
        // expanded it to all of that prefix's blocks. If it was not expanded and no worker knows
        // its block, report the hash as unresolved.
        if let Some(hash) = single_hash
            && prompt.sequence_hashes == [hash]
            && is_first_block_unknown(&response)
        {
            return Err(prompt::unresolved_hash(hash));
        }
        let block = match &request {
            Some(request) => missing_block(&converter, request, &prompt, &response).await,
            None => None,
        };
        Ok((response, estimate, block))
    })?;
    match format {
        Output::Json => output::json_line(&Explanation {
            answer: WithEstimate {
                response: &response,
                estimate,
            },
            missing_block: block.as_ref(),
        })?,
        // Print nothing if the query cannot match, unless the cause is an unknown LoRA adapter. In
        // that case, the workers' reasons show whether the prompt is cached under another adapter.
        Output::Table
            if response
                .no_match
                .as_ref()
                .is_some_and(|why| why.reason() != v1::NoMatchReason::UnknownAdapter) => {}
        Output::Table if args.table => output::line(&tables::explanations(&response))?,
        Output::Table => {
            output::coloured(&tree::draw(&response, &OutputStyle::for_stdout()))?;
        }
    }
    if let (Output::Table, Some(block)) = (format, &block) {
        output::line(&format!("\n{}", missing_block_text(block, &response)))?;
    }
    if format == Output::Table
        && response.no_match.is_none()
        && let Some(best) = best_worker(&response)
    {
        print_history(&response)?;
        if best.reason() == v1::EndReason::Complete
            && let Some(request) = args.prompt.request_file()
        {
            output::line(&format!("\n{}", after_serving_note(request)))?;
        }
        if let Some(note) = short_prefix_note(best, response.prompt_tokens) {
            output::line(&format!("\n{}", wrapped(&note, text_width()).join("\n")))?;
        }
        args.prompt.note_missing_template(best.matched.as_ref());
    }
    failure::check_no_match(response.no_match)
}

/// Prints how far back the node remembers removals. A node of the first release does not say it.
fn print_history(response: &v1::ExplainResponse) -> anyhow::Result<()> {
    if !response.history.is_empty() {
        output::line(&format!(
            "\n{}",
            wrapped(&response.history, text_width()).join("\n")
        ))?;
    }
    Ok(())
}

/// Returns a note if the block size may be the reason why the best worker has nothing of a prompt.
fn short_prefix_note(best: &v1::WorkerExplanation, prompt_tokens: u64) -> Option<String> {
    let matched = best.matched.as_ref()?;
    let size = matched.block_size;
    if prompt_tokens < u64::from(size) {
        return Some(format!(
            "The prompt is shorter than a block of {size} tokens, so an engine caches none of it."
        ));
    }
    let has_large_blocks = size as usize > USUAL_BLOCK_SIZE;
    (has_large_blocks && matched.matched_tokens == 0 && may_be_new(best)).then(|| {
        format!(
            "An engine reuses only whole blocks, here of {size} tokens. If the text that this prompt \
             shares with earlier ones is shorter than a block, none of it is reused."
        )
    })
}

/// Returns true unless the node knows that the worker had its first missing block.
fn may_be_new(worker: &v1::WorkerExplanation) -> bool {
    use v1::EndReason::{BeforeJournal, NeverStored, NoEvents};
    matches!(worker.reason(), NeverStored | BeforeJournal | NoEvents)
}

/// Returns the note for a completely cached request. People debug a miss after it happened,
/// and by then the request has stored its own blocks.
fn after_serving_note(request: &str) -> String {
    let note = "This is the cache as it is now. If the request has already been served, it may have missed, \
                and stored these blocks itself. If `why` names a removal since the client's previous \
                request, that may be the cause. To see whether the client changed the prompt, \
                run this with the same connection flags:";
    let mut lines = wrapped(note, text_width());
    lines.push(format!(
        "  kvindex explain --request {} --previous EARLIER.json",
        printable::name(request)
    ));
    lines.join("\n")
}

/// Returns true if no worker holds the prompt's first block and none is known to have lost it. This
/// also happens if the user queries only the hash of a block from the middle of a cached prompt, so
/// reporting "never stored" could be wrong.
fn is_first_block_unknown(response: &v1::ExplainResponse) -> bool {
    use v1::EndReason::{BeforeJournal, LostInGap, NeverStored, NoEvents};
    let is_unknown = |worker: &v1::WorkerExplanation| {
        worker.broke_at == Some(0)
            && matches!(
                worker.reason(),
                NeverStored | BeforeJournal | LostInGap | NoEvents
            )
    };
    let can_match = response.no_match.is_none() && !response.workers.is_empty();
    can_match && response.workers.iter().all(is_unknown)
}

/// Returns the worker with the longest match. A tie goes to the worker whose missing block was
/// removed most recently, because its explanation is the most informative.
fn best_worker(response: &v1::ExplainResponse) -> Option<&v1::WorkerExplanation> {
    response.workers.iter().max_by_key(|worker| {
        let matched = worker.matched.as_ref();
        matched.map(|matched| (matched.matched_tokens, worker.at_ms, matched.block_size))
    })
}

/// Returns the block size of the worker with the longest match; `None` if the node knows none.
fn engine_block_size(response: &v1::ExplainResponse) -> Option<usize> {
    let size = best_worker(response)?.matched.as_ref()?.block_size;
    (size > 0).then_some(size as usize)
}

/// Returns the block at which the longest match ends; `None` if no block is missing, or its size is
/// not known.
async fn missing_block(
    converter: &PromptConverter<'_>,
    request: &str,
    prompt: &v1::Prompt,
    response: &v1::ExplainResponse,
) -> Option<Excerpt> {
    let best = best_worker(response)?;
    let matched = best.matched.as_ref()?;
    if response.no_match.is_some() || best.broke_at.is_none() || best.prompt_blocks == 0 {
        return None;
    }
    let start = usize::try_from(matched.matched_tokens).ok()?;
    let tokens = start..start.checked_add(matched.block_size as usize)?;
    Some(Excerpt::fetch(converter, request, prompt, tokens).await)
}

fn missing_block_text(block: &Excerpt, response: &v1::ExplainResponse) -> String {
    let width = text_width();
    let lead = format!(
        "The longest match ends at the block of {}",
        block.positions()
    );
    let mut lines = block.lines(&lead, "missing", width);
    if best_worker(response).is_some_and(may_be_new) {
        let note = "The index knows only whole blocks, so the new or changed text may begin anywhere in this one. \
                    For the exact place, add --previous FILE with the earlier request.";
        lines.extend(wrapped(note, width));
    }
    lines.join("\n")
}

fn text_width() -> usize {
    OutputStyle::for_stdout().width.min(MAX_TEXT_WIDTH)
}

async fn explain(
    args: &ExplainArgs,
    client: &Client,
    prompt: v1::Prompt,
) -> anyhow::Result<v1::ExplainResponse> {
    let filter = args.filter.clone();
    let request = v1::ExplainRequest {
        prompt: Some(prompt),
        labels: filter.labels(),
        candidates: candidates(client, args.server.address(), &filter.candidates).await?,
        role: filter.role,
        pd_group: filter.group,
        tier: filter.tier,
        top_k: filter.top,
        consistency: filter.consistency.unwrap_or_default().into(),
    };
    client
        .explain(request)
        .await
        .map_err(|error| failure::from_call(args.server.address(), error))
}
