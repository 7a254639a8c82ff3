//! `kvindex match`: shows how much of a prompt each worker has cached.

use clap::Args;
use kvindex_client::{Answer, v1};
use std::process::ExitCode;

use crate::connect::{ServerArgs, with_client};
use crate::output::Output;
use crate::prompt::{FilterArgs, PromptArgs, QueryPrompt, WithEstimate};
use crate::workers::names::candidates;
use crate::{failure, output, tables};

/// Show how much of a prompt each worker has cached.
#[derive(Debug, Args)]
pub(crate) struct MatchArgs {
    #[command(flatten)]
    prompt: PromptArgs,
    #[command(flatten)]
    filter: FilterArgs,
    /// Show only workers with at least this many matched blocks
    #[arg(long, value_name = "N", default_value_t = 0, help_heading = "Filter")]
    min_blocks: u32,
    /// Also show the best prefill and decode worker of each P/D group
    #[arg(long, help_heading = "Filter")]
    rollup: bool,
    #[command(flatten)]
    server: ServerArgs,
}

pub(crate) fn run(args: MatchArgs, format: Output) -> anyhow::Result<ExitCode> {
    let request = v1::MatchRequest {
        will_report: false,
        total_tokens: 0,
        skip_hits: true,
        prompt: None,
        labels: args.filter.labels(),
        candidates: Vec::new(),
        role: args.filter.role,
        pd_group: args.filter.group,
        tier: args.filter.tier,
        top_k: Some(args.filter.top.unwrap_or(0)),
        lengths: Some(false),
        min_matched_blocks: args.min_blocks,
        group_rollup: args.rollup,
        consistency: args.filter.consistency.unwrap_or_default().into(),
        report_applied: false,
        pool: true,
        with_prefix_hash: true,
    };
    let (response, estimate) = with_client(&args.server, async |client| {
        let QueryPrompt { prompt, estimate } = args.prompt.message(&client, &args.server).await?;
        let request = v1::MatchRequest {
            prompt: Some(prompt),
            candidates: candidates(&client, args.server.address(), &args.filter.candidates).await?,
            ..request
        };
        match client.match_prompt(request).await {
            Answer::Known(response) => Ok((response, estimate)),
            Answer::Unknown(reason) => Err(failure::from_call(args.server.address(), reason)),
        }
    })?;
    match format {
        Output::Json => output::json_line(&WithEstimate {
            response: &response,
            estimate,
        })?,
        Output::Table if response.no_match.is_some() => {}
        Output::Table => {
            output::line(&tables::matches(&response))?;
            args.prompt.note_missing_template(response.workers.first());
        }
    }
    failure::check_no_match(response.no_match)
}
