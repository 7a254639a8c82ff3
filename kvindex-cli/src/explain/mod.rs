//! `kvindex explain`: shows where each worker's match ends, and why.

mod bar;
mod summary;
mod tree;

use anyhow::Context;
use clap::Args;
use kvindex_client::{Client, v1};
use std::io::BufRead;
use std::process::ExitCode;

use crate::connect::{ServerArgs, with_client};
use crate::output::Output;
use crate::paint::OutputStyle;
use crate::prompt::{self, FilterArgs, PromptArgs, PromptInput, QueryPrompt, WithEstimate};
use crate::{failure, output, tables};
use summary::Summary;

/// Show where each worker's match ends, and why.
#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Print a table with a row for each worker and rank instead of the tree
    #[arg(long)]
    table: bool,
    #[command(flatten)]
    prompt: PromptArgs,
    /// File with one prompt per line, to print a summary of all
    ///
    /// Each line is JSON: an array of token IDs, a string, or a request as for --request. - for standard input.
    #[arg(long, value_name = "PATH", group = "by", conflicts_with = "table")]
    prompts: Option<String>,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    server: ServerArgs,
}

pub(crate) fn run(args: &ExplainArgs, format: Output) -> anyhow::Result<ExitCode> {
    if let Some(path) = &args.prompts {
        return with_client(&args.server, async |client| {
            summarize(args, path, &client, format).await
        });
    }
    let (response, estimate) = with_client(&args.server, async |client| {
        let QueryPrompt { prompt, estimate } = args.prompt.message(&client, &args.server).await?;
        Ok((explain(args, &client, prompt).await?, estimate))
    })?;
    match format {
        Output::Json => output::json_line(&WithEstimate {
            response: &response,
            estimate,
        })?,
        // The workers' reasons show whether another adapter has the prompt.
        Output::Table
            if response
                .no_match
                .as_ref()
                .is_some_and(|why| why.reason() != v1::NoMatchReason::UnknownAdapter) => {}
        Output::Table if args.table => output::line(&tables::explanations(&response))?,
        Output::Table => {
            output::coloured(&tree::draw(&response, &OutputStyle::of_stdout()))?;
        }
    }
    failure::check_no_match(response.no_match)
}

async fn summarize(
    args: &ExplainArgs,
    path: &str,
    client: &Client,
    format: Output,
) -> anyhow::Result<ExitCode> {
    let lines = prompt::open("--prompts", path)?.lines();
    let converter = args.prompt.converter(client, &args.server);
    let mut summary = Summary::default();
    let mut no_match = None;
    for (number, line) in (1u64..).zip(lines) {
        let place = || format!("--prompts: {path}, line {number}");
        let line = line.with_context(place)?;
        if !line.trim().is_empty() {
            let input = PromptInput::from_json(&line).with_context(place)?;
            let QueryPrompt { prompt, estimate } =
                converter.message(input).await.with_context(place)?;
            if let Some(reason) = estimate {
                eprintln!("warning: line {number} is an estimate: {reason}");
            }
            let response = explain(args, client, prompt.clone())
                .await
                .with_context(place)?;
            summary.add(number, &prompt.token_ids_le, &response);
            no_match = response.no_match;
        }
    }
    if summary.prompts == 0 {
        return Err(failure::usage(format!("--prompts: {path} is empty")));
    }
    let no_match = no_match.filter(|_| summary.no_match == summary.prompts);
    match format {
        Output::Json => output::json_line(&summary)?,
        Output::Table if no_match.is_some() => {}
        Output::Table => output::line(&summary.text())?,
    }
    failure::check_no_match(no_match)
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
        candidates: filter.candidates,
        role: filter.role,
        pd_group: filter.group,
        tier: filter.tier,
        top_k: filter.top,
        consistency: filter.consistency.unwrap_or_default().into(),
    };
    client
        .explain(request)
        .await
        .map_err(|error| failure::from_call(&args.server.server, error))
}
