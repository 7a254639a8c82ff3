//! `kvindex prefixes`: lists the hot (most queried) prefixes with the streams that cache them, and
//! shows what share of the cached tokens are duplicates.

use clap::Args;
use kvindex_client::{Answer, Client, v1};
use serde::Serialize;
use std::process::ExitCode;

use crate::connect::{ServerArgs, with_client};
use crate::output::{self, Output};
use crate::tables::{cell, lines, percentage, table};
use crate::{failure, hashes};

/// Maximum number of holders listed in the table. JSON output lists all of them.
const NAMED_HOLDERS: usize = 3;

/// Arguments of `kvindex prefixes`.
#[derive(Debug, Args)]
pub(crate) struct PrefixesArgs {
    /// Show only this model
    #[arg(long)]
    model: Option<String>,
    /// Show only this tenant
    #[arg(long)]
    tenant: Option<String>,
    /// Number of prefixes to show
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=256))]
    top: u32,
    #[command(flatten)]
    server: ServerArgs,
}

/// The command's result, which is also serialized as its JSON output.
#[derive(Debug, Serialize)]
struct PrefixListing {
    prefixes: Vec<PrefixRow>,
    duplication: v1::CacheDuplication,
}

#[derive(Debug, Serialize)]
struct PrefixRow {
    hash: String,
    tenant: String,
    model: String,
    lora_name: Option<String>,
    tokens: u64,
    /// Fraction of the tenant's queries, 0 to 1.
    share: f64,
    queries_per_s: f64,
    /// The streams that currently hold the prefix, or `None` if the node did not keep the prefix's
    /// block hashes.
    holders: Option<Vec<Holder>>,
}

#[derive(Debug, Serialize)]
struct Holder {
    worker_id: String,
    dp_rank: u32,
}

pub(crate) fn run(args: &PrefixesArgs, format: Output) -> anyhow::Result<ExitCode> {
    let listing = with_client(&args.server, async |client| list(args, &client).await)?;
    match format {
        Output::Json => output::json_line(&listing)?,
        Output::Table => output::line(&listing.text())?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns a hot prefix as a prompt; `None` if it lacks the hashes of its blocks.
pub(crate) fn into_prompt(prefix: v1::HotPrefix) -> Option<v1::Prompt> {
    if prefix.sequence_hashes.is_empty() {
        return None;
    }
    Some(v1::Prompt {
        model: prefix.model,
        tenant: prefix.tenant,
        lora_name: prefix.lora_name,
        block_size: prefix.block_size,
        sequence_hashes: prefix.sequence_hashes,
        ..v1::Prompt::default()
    })
}

async fn list(args: &PrefixesArgs, client: &Client) -> anyhow::Result<PrefixListing> {
    let server = args.server.address();
    let request = v1::HotPrefixesRequest {
        model: args.model.clone(),
        tenant: args.tenant.clone(),
        limit: Some(args.top),
        sequence_hash: None,
        with_duplication: true,
    };
    let listed = client.hot_prefixes(request).await;
    let listed = listed.map_err(|error| failure::from_call(server, error))?;
    let mut prefixes = Vec::new();
    for prefix in listed.prefixes {
        prefixes.push(PrefixRow {
            holders: holders(client, server, &prefix).await?,
            hash: hashes::format(prefix.sequence_hash),
            tenant: prefix.tenant,
            model: prefix.model,
            lora_name: prefix.lora_name,
            tokens: prefix.tokens,
            share: prefix.share,
            queries_per_s: prefix.per_s,
        });
    }
    Ok(PrefixListing {
        prefixes,
        duplication: listed.duplication.unwrap_or_default(),
    })
}

/// Returns the streams that hold a whole prefix; `None` if the node has not kept the prefix's block
/// hashes.
async fn holders(
    client: &Client,
    server: &str,
    prefix: &v1::HotPrefix,
) -> anyhow::Result<Option<Vec<Holder>>> {
    let request = v1::HotPrefixesRequest {
        model: Some(prefix.model.clone()),
        tenant: Some(prefix.tenant.clone()),
        sequence_hash: Some(prefix.sequence_hash),
        ..v1::HotPrefixesRequest::default()
    };
    let listed = client.hot_prefixes(request).await;
    let listed = listed.map_err(|error| failure::from_call(server, error))?;
    let mut candidates = listed.prefixes.into_iter();
    let with_blocks = candidates.find(|found| found.lora_name == prefix.lora_name);
    let Some(prompt) = with_blocks.and_then(into_prompt) else {
        return Ok(None);
    };
    let request = v1::MatchRequest {
        min_matched_blocks: u32::try_from(prefix.blocks)?,
        skip_hits: true,
        ..v1::MatchRequest::from(prompt).with_all_details()
    };
    let matches = match client.match_prompt(request).await {
        Answer::Known(response) => response.workers,
        Answer::Unknown(reason) => return Err(failure::from_call(server, reason)),
    };
    let holders = matches.into_iter().map(|matched| Holder {
        worker_id: matched.worker_id,
        dp_rank: matched.dp_rank,
    });
    Ok(Some(holders.collect()))
}

impl PrefixListing {
    fn text(&self) -> String {
        format!("{}\n{}", self.prefix_table(), self.duplication_text())
    }

    fn prefix_table(&self) -> String {
        if self.prefixes.is_empty() {
            return "no recent query to this node has matched a cached prefix; those of `kvindex match` are not counted"
                .into();
        }
        let mut rows = table(&[
            "prefix", ">tokens", ">queries", ">per s", "model", "held by",
        ]);
        for row in &self.prefixes {
            rows.add_row([
                cell(&row.hash),
                cell(row.tokens),
                cell(kvindex_traffic::share_text(Some(row.share))),
                cell(format!("{:.1}", row.queries_per_s)),
                cell(model_text(
                    &row.model,
                    row.lora_name.as_deref(),
                    &row.tenant,
                )),
                cell(row.holders_text()),
            ]);
        }
        format!(
            "queries to this node, in about the last minute\n{}",
            lines(&rows)
        )
    }

    fn duplication_text(&self) -> String {
        let cached = self.duplication.cached_tokens;
        if cached == 0 {
            return "the index has no blocks on the engines' devices".into();
        }
        let distinct = self.duplication.distinct_tokens;
        let share = percentage(cached.saturating_sub(distinct), cached);
        format!("device caches: {cached} tokens, {distinct} distinct; {share} are duplicates")
    }
}

/// Returns a model's name, with its adapter and its tenant unless they are the defaults.
pub(crate) fn model_text(model: &str, lora: Option<&str>, tenant: &str) -> String {
    let mut text = model.to_owned();
    if let Some(lora) = lora {
        text += &format!(" + {lora}");
    }
    if tenant != kvindex_core::worker::DEFAULT_TENANT {
        text += &format!(" (tenant {tenant})");
    }
    text
}

impl PrefixRow {
    fn holders_text(&self) -> String {
        let holders = match self.holders.as_deref() {
            None => return kvindex_traffic::NOT_MEASURED.into(),
            Some([]) => return "none any longer".into(),
            Some(holders) => holders,
        };
        let named = holders.iter().take(NAMED_HOLDERS);
        let names: Vec<String> = named.map(Holder::name).collect();
        match holders.len() - names.len() {
            0 => names.join(", "),
            more => format!("{} and {more} more", names.join(", ")),
        }
    }
}

impl Holder {
    fn name(&self) -> String {
        match self.dp_rank {
            0 => self.worker_id.clone(),
            rank => format!("{}/dp{rank}", self.worker_id),
        }
    }
}
