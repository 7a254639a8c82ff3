//! `explain --prompts`: ranks what breaks the cache in a log of requests.
//!
//! The log is replayed against an unlimited cache. A request has *lost* the text after its reusable
//! prefix that an earlier request also had. That request is its *partner*, and their first
//! difference is the cause.
//!
//! `lines.rs` reads the log, `history.rs` finds prefixes and repeated text among tokens,
//! `causes.rs` decides which repeats are due to an edit, and `report.rs` prints the result.

mod causes;
#[cfg(test)]
mod causes_test;
mod history;
mod lines;
mod report;

use futures_util::{StreamExt, TryStreamExt};
use kvindex_client::{Client, v1};
use std::collections::BTreeMap;
use std::pin::pin;
use std::process::ExitCode;

use super::changes::ComparedRequest;
use super::{ExplainArgs, best_worker, explain, text_width};
use crate::failure::{self, Failure};
use crate::output::{self, Output};
use crate::prompt::{PromptConverter, PromptInput, QueryPrompt};
use causes::Analysis;
use report::{LineCount, Report};

/// Concurrent `Tokenize` calls. The engines may be serving real traffic meanwhile.
const CALLS_IN_FLIGHT: usize = 4;
/// The run ends after this many consecutive lines for which no node responded.
const MAX_UNANSWERED: usize = 2 * CALLS_IN_FLIGHT;

pub(super) async fn run(
    args: &ExplainArgs,
    path: &str,
    client: &Client,
    format: Output,
) -> anyhow::Result<ExitCode> {
    let converter = &args.prompt.converter(client, &args.server);
    let calls = lines::read(path).map_ok(|line| async move {
        Ok((line.number, tokenize(args, converter, &line.bytes).await))
    });
    let mut results = pin!(calls.try_buffered(CALLS_IN_FLIGHT));

    let mut analysis = Analysis::default();
    let mut block_sizes = BTreeMap::new();
    let mut skipped = LineCount::default();
    let mut estimated = LineCount::default();
    let mut first_error = None;
    let mut unanswered = 0;
    while let Some(result) = results.next().await {
        match result? {
            (line, Ok((QueryPrompt { prompt, estimate }, request))) => {
                unanswered = 0;
                if let Some(reason) = estimate {
                    estimated.add(line, reason);
                }
                if !block_sizes.contains_key(&prompt.model) {
                    block_sizes.insert(
                        prompt.model.clone(),
                        block_size(args, client, &prompt).await,
                    );
                }
                analysis.add(line, &prompt, block_sizes[&prompt.model], request);
            }
            (line, Err(error)) => {
                if let Some(Failure::Unreachable { .. }) = error.downcast_ref() {
                    unanswered += 1;
                }
                if unanswered == MAX_UNANSWERED {
                    return Err(error);
                }
                skipped.add(line, failure::cause(&error));
                first_error.get_or_insert(error.context(format!("--prompts: {path}, line {line}")));
            }
        }
    }

    let report = Report {
        skipped,
        estimated,
        ..analysis.finish()
    };
    if report.requests == 0 {
        return Err(
            first_error.unwrap_or_else(|| failure::usage(format!("--prompts: {path} is empty")))
        );
    }
    match format {
        Output::Json => output::json_line(&report)?,
        Output::Table => output::line(&report.text(text_width()))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns a line's prompt, and its fields if it has any that can be compared.
async fn tokenize(
    args: &ExplainArgs,
    converter: &PromptConverter<'_>,
    line: &[u8],
) -> anyhow::Result<(QueryPrompt, Option<ComparedRequest>)> {
    let input = lines::parse(line)?;
    let request = match &input {
        PromptInput::Request(json) => ComparedRequest::read(json, args.prompt.api).ok(),
        PromptInput::Text(text) => {
            ComparedRequest::read(&serde_json::json!({"prompt": text}).to_string(), None).ok()
        }
        _ => None,
    };
    Ok((converter.message(input).await?, request))
}

/// Returns the block size of a prompt's model, in tokens; `None` if the index does not know it.
async fn block_size(args: &ExplainArgs, client: &Client, prompt: &v1::Prompt) -> Option<usize> {
    let mut size = prompt.block_size;
    if size == 0 {
        let response = explain(args, client, prompt.clone()).await.ok()?;
        size = best_worker(&response)?.matched.as_ref()?.block_size;
    }
    (size > 0).then_some(size as usize)
}
