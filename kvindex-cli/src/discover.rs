//! `kvindex discover`: shows which pods Kubernetes discovery accepts as engines, and why it rejects
//! others. It queries the API server directly and needs no node.

use anyhow::Context;
use clap::Args;
use kvindex_kubernetes::DiscoveryConfig;
use kvindex_kubernetes::{
    Condition, NO_ENGINES_NOTE, NearTerm, PodReport, Selection, Survey, SurveyError, survey,
};
use kvindex_server::config::Flags;
use std::fmt::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use crate::failure::{self, Failure};
use crate::output::Output;
use crate::{output, tables};

/// Show which pods Kubernetes discovery accepts as engines.
#[derive(Debug, Args)]
pub(crate) struct DiscoverArgs {
    /// Node configuration file to read the discovery section from; KVINDEX_DISCOVERY_* variables
    /// and flags override it
    #[arg(long, value_name = "PATH", env = "KVINDEX_CONFIG")]
    config: Option<PathBuf>,
    /// Show all pods, with the selector term or label that excludes each rejected one
    #[arg(long)]
    explain: bool,
    #[command(flatten)]
    settings: Flags<DiscoveryConfig>,
}

/// Returns exit code 0 if an engine was found, otherwise 1.
pub(crate) fn run(args: &DiscoverArgs, format: Output) -> anyhow::Result<ExitCode> {
    let config = args
        .settings
        .load_section(args.config.as_deref())
        .map_err(|error| failure::usage(format!("configuration: {error}")))?;
    if config.pod_selector.is_none() && config.service_selector.is_none() {
        let text = "no selector for engines: set --discovery-pod-selector, --discovery-service-selector, or both";
        return Err(failure::usage(text));
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let survey = runtime.block_on(survey(&config)).map_err(survey_error)?;
    match format {
        Output::Json => output::json_line(&survey)?,
        Output::Table if args.explain => output::line(&as_text(&survey, ShownPods::All))?,
        Output::Table => output::line(&as_text(&survey, ShownPods::Engines))?,
    }
    let found = survey.selection.engines > 0;
    Ok(if found {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn survey_error(error: SurveyError) -> anyhow::Error {
    match error.condition {
        Condition::NotConfigured => failure::usage(error.to_string()),
        Condition::Unreachable => Failure::NoApiServer(error.to_string()).into(),
        _ => error.into(),
    }
}

/// Which pods the table lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShownPods {
    Engines,
    All,
}

fn as_text(survey: &Survey, shown_pods: ShownPods) -> String {
    let Survey {
        server,
        namespace,
        selection,
        pods,
        ..
    } = survey;
    let mut text = format!("{server} namespace {namespace}\n");
    append_selectors(&mut text, selection);
    let shown: Vec<&PodReport> = pods
        .iter()
        .filter(|report| shown_pods == ShownPods::All || report.is_engine())
        .collect();
    if !shown.is_empty() {
        let _ = writeln!(text, "\n{}\n", rows(&shown));
    }
    let Selection {
        pods,
        selected,
        engines,
        starting,
        ..
    } = selection;
    let _ = write!(text, "{pods} pods, {selected} selected, {engines} engines");
    if *starting > 0 {
        let _ = write!(text, ", {starting} starting");
    }
    if let Some(why) = selection.no_engines_reason() {
        let _ = write!(text, "\n{why}\n{NO_ENGINES_NOTE}");
    }
    append_unmatched_terms(&mut text, "pod", &survey.pod_terms);
    append_unmatched_terms(&mut text, "Service", &survey.service_terms);
    if shown_pods == ShownPods::Engines && engines < selected {
        text.push_str("\n--explain shows what the other selected pods lack");
    }
    text
}

fn append_selectors(text: &mut String, selection: &Selection) {
    if let Some(selector) = &selection.pod_selector {
        let _ = writeln!(text, "pods that match {selector}");
    }
    if let Some(selector) = &selection.service_selector {
        let _ = writeln!(text, "pods behind Services that match {selector}");
    }
    for service in &selection.services {
        let _ = write!(
            text,
            "  {}: {} pods, {} engines",
            service.service, service.pods, service.engines
        );
        if service.others > 0 {
            let _ = write!(text, ", {} endpoints that are not pods", service.others);
        }
        text.push('\n');
    }
}

fn rows(reports: &[&PodReport]) -> String {
    let mut rows = tables::table(&["pod", "verdict", "role", "ready", "ranks", "streams", "why"]);
    for report in reports {
        let mut why = vec![report.verdict.reason()];
        why.extend(report.notes.iter().cloned());
        let streams = match report.streams.as_slice() {
            [] => "-".to_owned(),
            [only] => only.clone(),
            [first, .., last] => format!("{first} to {last}"),
        };
        let ranks = match report.ranks.len() {
            0 => "-".to_owned(),
            count => count.to_string(),
        };
        let role = if report.role.is_empty() {
            "-"
        } else {
            &report.role
        };
        let ready = if report.ready { "yes" } else { "no" };
        let why = why.join("; ");
        rows.add_row(
            [
                &report.pod,
                report.verdict.name(),
                role,
                ready,
                &ranks,
                &streams,
                &why,
            ]
            .map(tables::cell),
        );
    }
    tables::lines(&rows)
}

/// Appends the selector terms that match nothing, with similar labels that exist.
fn append_unmatched_terms(text: &mut String, kind: &str, terms: &[NearTerm]) {
    for term in terms.iter().filter(|term| term.matching == 0) {
        let _ = write!(text, "\n{} ({kind}): {}", term.term, term.hint);
    }
}
