//! The status page of one picker or router replica: its engines and its recent routing decisions
//! (picks). It needs neither a node nor JavaScript, and reloads itself.
//!
//! The page shows no hit rate or other totals. A replica sees only some of the requests, so its
//! totals would contradict the nodes' status page.

use axum::extract::State;
use axum::response::Html;
use kvindex_traffic::{NOT_MEASURED, time_text};
use std::sync::Arc;
use std::time::Duration;

use crate::fleet::Engine;
use crate::pipeline::Pipeline;
use crate::records::PickRecord;

/// CSS added to the stylesheet of a node's status page.
const STYLE: &str = ".panel{overflow-x:auto}td{white-space:nowrap}";

pub(super) async fn page(State(pipeline): State<Arc<Pipeline>>) -> Html<String> {
    let front = pipeline.status.front;
    let style = kvindex_net::PAGE_STYLE;
    let sections = [notices(&pipeline), engines(&pipeline), picks(&pipeline)].concat();
    Html(format!(
        "<!doctype html><html lang=en data-theme=auto><meta charset=utf-8><meta http-equiv=refresh content=3>\
         <meta name=viewport content=\"width=device-width,initial-scale=1\">\
         <title>kvindex {front}</title><style>{style}{STYLE}</style><header class=top><h1>kvindex {front}</h1>\
         <span class=muted>what this replica sees</span></header><main>{sections}</main>"
    ))
}

fn notices(pipeline: &Pipeline) -> String {
    let mut html = "<p class=notice>Hit rate, time to first token and errors are on the status page, which each node serves \
        at its own address (port 9590 by default).</p>"
        .to_owned();
    let lost = pipeline.status.ended.reports.lost_reports();
    if lost > 0 {
        html += &format!(
            "<p class=\"notice warn\">Requests since the start that were reported to no node: {lost}. The status page \
             lacks them.</p>"
        );
    }
    html
}

fn engines(pipeline: &Pipeline) -> String {
    let mut engines = pipeline.fleet.all();
    engines.sort_by(|one, other| one.address.authority.cmp(&other.address.authority));
    let row = |engine: &Arc<Engine>| {
        let waiting = engine.state.measured_waiting_requests();
        let worker = match engine.worker.as_str() {
            "" => "not in the index",
            worker => worker,
        };
        [
            engine.address.authority.clone(),
            worker.to_owned(),
            engine.role.name().to_owned(),
            engine.condition_name().replace('_', " "),
            engine.state.own_requests().to_string(),
            waiting.map_or_else(|| NOT_MEASURED.to_owned(), |count| count.to_string()),
        ]
    };
    let headings = [
        "engine",
        "worker",
        "role",
        "condition",
        "requests of this replica",
        "waiting at the engine",
    ];
    panel("Engines", headings, engines.iter().map(row))
}

fn picks(pipeline: &Pipeline) -> String {
    let headings = [
        "when",
        "engine",
        "why",
        "outcome",
        "prompt tokens",
        "matched",
        "best match",
        "queued tokens",
        "took",
        "waited",
    ];
    let last_picks = pipeline.status.last_picks.lock();
    panel("Last picks", headings, last_picks.iter().map(pick_row))
}

fn pick_row(pick: &PickRecord) -> [String; 10] {
    let outcome = match pick.outcome.reason() {
        Some(reason) => format!("{} ({reason})", pick.outcome.name()),
        None => pick.outcome.name().to_owned(),
    };
    [
        format!("{} s ago", pick.at.elapsed().as_secs()),
        pick.steps().unwrap_or_else(|| pick.plan.first().clone()),
        pick.reason.replace('_', " "),
        outcome.replace('_', " "),
        pick.tokens.to_string(),
        pick.matched.to_string(),
        pick.best_match.to_string(),
        pick.queued.to_string(),
        duration_text(pick.took),
        duration_text(pick.waited),
    ]
}

fn duration_text(duration: Duration) -> String {
    if duration.is_zero() {
        return NOT_MEASURED.to_owned();
    }
    time_text(Some(duration.as_secs_f64() * 1e3))
}

fn panel<const N: usize>(
    title: &str,
    headings: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let cell = |text: String| format!("<td>{}", escaped(&text));
    let rows: Vec<String> = rows.map(|row| row.map(cell).concat()).collect();
    let head = format!("<div class=panel-head><h2>{title}</h2></div>");
    if rows.is_empty() {
        return format!("<section class=panel>{head}<p class=muted>None.</p></section>");
    }
    let headings = headings.join("<th>");
    let rows = rows.join("<tr>");
    format!(
        "<section class=panel>{head}<table><thead><tr><th>{headings}<tbody><tr>{rows}</table></section>"
    )
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
