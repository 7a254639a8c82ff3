//! `kvindex hits`: explains the cache hit rate of each model.

use clap::Args;
use kvindex_client::v1;
use kvindex_traffic::whole_percent as percent;
use std::process::ExitCode;

use crate::connect::{ServerArgs, with_client};
use crate::output::Output;
use crate::paint::OutputStyle;
use crate::tables::{cell, lines, table};
use crate::wrap::wrapped;
use crate::{admission, losses, output, printable, units};

/// Width of a 100% bar, in columns.
const BAR_WIDTH: f64 = 24.0;

#[derive(Debug, Args)]
pub(crate) struct HitsArgs {
    /// Show only this model
    #[arg(long)]
    model: Option<String>,
    /// Show only models of this tenant
    #[arg(long)]
    tenant: Option<String>,
    /// How far to look back, in whole minutes up to 24h
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = units::duration::<60_000, 86_400_000>)]
    last: std::time::Duration,
    #[command(flatten)]
    server: ServerArgs,
}

pub(crate) fn run(args: HitsArgs, format: Output) -> anyhow::Result<ExitCode> {
    let HitsArgs {
        model,
        tenant,
        last,
        server,
    } = args;
    let is_selective = model.is_some() || tenant.is_some();
    let minutes = last.as_secs().div_ceil(60) as u32;
    let (response, schedules) = with_client(&server, async |client| {
        let failed = |error| crate::failure::from_call(server.address(), error);
        let selection = v1::ScheduleStatusRequest {
            model: model.clone(),
            tenant: tenant.clone(),
        };
        let request = v1::HitsRequest {
            model,
            tenant,
            minutes,
        };
        let hits = client.hits(request).await.map_err(failed)?;
        // Ignore errors: the hit rate is still useful while the request schedulers' status is
        // unavailable, for example during a leader election.
        let schedules = client.schedule_status(selection).await.unwrap_or_default();
        Ok((hits, schedules.models))
    })?;
    let is_empty = response.models.is_empty() && response.findings.is_empty();
    if is_empty && is_selective {
        anyhow::bail!(
            "no such model or tenant is registered; `kvindex workers` lists those that are"
        );
    }
    for node in &response.missing_nodes {
        eprintln!("warning: node {node} did not respond; its queries are missing");
    }
    match format {
        Output::Json => output::json_line(&response)?,
        Output::Table if is_empty => {
            output::line("no model found; `kvindex workers` lists the registered ones")?;
        }
        Output::Table => {
            let width = OutputStyle::for_stdout().width.min(100);
            let findings = response.findings.iter().map(|found| finding(found, width));
            let models = response
                .models
                .iter()
                .map(|hits| section(hits, &schedules, minutes, width));
            let sections: Vec<_> = findings.chain(models).collect();
            output::line(&sections.join("\n\n\n"))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn model_name(hits: &v1::ModelHits) -> String {
    model_label(&hits.tenant, &hits.model)
}

/// Returns `model M`, with the tenant unless that is the default.
pub(crate) fn model_label(tenant: &str, model: &str) -> String {
    let tenant_suffix = if tenant == kvindex_core::worker::DEFAULT_TENANT {
        String::new()
    } else {
        format!(" of tenant {tenant}")
    };
    printable::name(&format!("model {model}{tenant_suffix}")).into_owned()
}

/// Says why the self-check could not compare a model's queries.
pub(crate) fn not_checked(hits: &v1::ModelHits) -> String {
    format!(
        "Matches were not checked against the engines. {}",
        hits.not_checked
    )
}

fn finding(found: &v1::HitFinding, width: usize) -> String {
    let level = if found.alarm { "ALARM" } else { "cause" };
    let text = format!(
        "{level} {}: {} {}",
        found.cause, found.message, found.remedy
    );
    wrap(&text, width)
}

/// Returns a model's report: the hit rate, the causes of lost hits, and then the details.
fn section(
    hits: &v1::ModelHits,
    schedules: &[v1::ModelSchedule],
    minutes: u32,
    width: usize,
) -> String {
    let title = format!("{}, last {minutes} min, at all nodes", model_name(hits));
    let mut parts = vec![format!("{title}\n{}", wrap(&hits.summary, width))];
    if !hits.eviction_age.is_empty() {
        parts.push(wrap(&hits.eviction_age, width));
    }
    let is_of_model =
        |model: &&v1::ModelSchedule| model.tenant == hits.tenant && model.model == hits.model;
    if let Some(state) = schedules
        .iter()
        .find(is_of_model)
        .and_then(|model| model.admission)
    {
        parts.push(wrap(
            &format!("Admission {}.", admission::describe(&state)),
            width,
        ));
    }
    let (alarms, causes): (Vec<_>, Vec<_>) = hits.findings.iter().partition(|found| found.alarm);
    parts.extend(alarms.into_iter().map(|found| finding(found, width)));
    if !hits.not_checked.is_empty() {
        parts.push(wrap(&not_checked(hits), width));
    }
    if !hits.missing_prompts.is_empty() {
        parts.push(wrap(&hits.missing_prompts, width));
    }
    parts.extend(losses::section(hits, width));
    let others = causes.into_iter().filter(|found| !found.repeats_loss);
    parts.extend(others.map(|found| finding(found, width)));
    if hits.prompt_tokens > 0 {
        parts.push(wrap(&details_title(hits), width));
        let tables = [bins(hits), requests(hits), breaks(hits), curve(hits)];
        parts.extend(tables.iter().filter(|table| !table.is_empty()).map(lines));
    }
    parts.join("\n\n")
}

fn details_title(hits: &v1::ModelHits) -> String {
    let subject = if hits.disputed {
        "kvindex's own count, which the engines contradict"
    } else {
        "Details, estimated"
    };
    let queries = if hits.samples == 1 {
        "query"
    } else {
        "queries"
    };
    format!(
        "{subject}: {} prompt tokens, {} {queries} sampled",
        hits.prompt_tokens, hits.samples
    )
}

fn bins(hits: &v1::ModelHits) -> comfy_table::Table {
    let mut bins = table(&["prompt tokens", ">tokens", ">share", ""]);
    for bin in hits.bins.iter().filter(|bin| bin.tokens > 0) {
        let share = bin.tokens as f64 / hits.prompt_tokens as f64;
        let bar = "█".repeat((share.min(1.0) * BAR_WIDTH).round() as usize);
        bins.add_row([
            cell(&bin.description),
            cell(bin.tokens),
            cell(percent(share)),
            cell(bar),
        ]);
    }
    bins
}

fn breaks(hits: &v1::ModelHits) -> comfy_table::Table {
    let mut breaks = table(&["the match ends", ">prompts", ">followed by repeated text"]);
    for found in hits.breaks.iter().take(3) {
        breaks.add_row([
            format!("after {} tokens", found.token),
            percent(found.share),
            percent(found.repeated_share),
        ]);
    }
    breaks
}

/// Returns the estimated effect of other cache sizes, relative to the present one.
fn curve(hits: &v1::ModelHits) -> comfy_table::Table {
    let mut curve = table(&["cache size", ">estimated change of the hit rate"]);
    let is_present = |point: &&v1::CurvePoint| (point.cache_size - 1.0).abs() < f64::EPSILON;
    let Some(present) = hits.curve.iter().find(is_present) else {
        return curve;
    };
    for point in hits.curve.iter().filter(|point| !is_present(point)) {
        let change = (100.0 * (point.hit_rate - present.hit_rate)).round() as i64;
        let unit = if change.abs() == 1 { "point" } else { "points" };
        curve.add_row([
            format!("× {}", point.cache_size),
            format!("{change:+} {unit}"),
        ]);
    }
    curve
}

/// Returns a table that groups requests by how much of their prompt was looked up in the index. The
/// table is empty if all requests are of the kind `Matched`.
fn requests(hits: &v1::ModelHits) -> comfy_table::Table {
    let mut groups = table(&["requests", ">number", ">share", ">share of tokens"]);
    if hits
        .requests
        .iter()
        .all(|group| group.kind() == v1::RequestKind::Matched)
    {
        return groups;
    }
    let all: f64 = hits
        .requests
        .iter()
        .map(|group| group.requests as f64)
        .sum();
    for v1::RequestGroup {
        kind,
        reason,
        requests,
        tokens,
    } in &hits.requests
    {
        let kind = v1::RequestKind::word(*kind);
        let name = if reason.is_empty() {
            kind
        } else {
            format!("{kind}: {reason}")
        };
        let token_share = *tokens as f64 / hits.prompt_tokens.max(1) as f64;
        groups.add_row([
            cell(name),
            cell(requests),
            cell(percent(*requests as f64 / all)),
            cell(percent(token_share)),
        ]);
    }
    groups
}

fn wrap(text: &str, width: usize) -> String {
    wrapped(text, width).join("\n")
}
