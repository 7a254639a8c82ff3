//! The status page of one replica: its last minutes, its engines, and its last picks. It needs no node and no script,
//! and reloads itself.

use axum::extract::State;
use axum::response::Html;
use kvindex_traffic::{Headline, MAX_MINUTES, NOT_MEASURED, headlines, time_text};
use std::sync::Arc;
use std::time::Duration;

use crate::fleet::Engine;
use crate::pipeline::Pipeline;
use crate::records::PickRecord;

/// What this page adds to the style of a node's page.
const STYLE: &str = ".figures{display:grid;grid-template-columns:repeat(auto-fit,minmax(165px,1fr));gap:.75rem}\
    .figures .panel{display:flex;flex-direction:column;padding:.7rem .9rem}\
    .figures b{font-size:1.55rem;line-height:1.25}\
    .figures svg{width:100%;height:2.4rem;margin-top:auto;fill:var(--accent);border-bottom:1px solid var(--line)}\
    .figures small{color:var(--muted);display:flex;justify-content:space-between;font-size:.75rem}\
    .panel{overflow-x:auto}td{white-space:nowrap}";

/// A plot's height in its own units. A step is one unit wide.
const PLOT_HEIGHT: f64 = 40.0;
/// The height of a measured 0, which tells it from a step without a measurement.
const MIN_BAR_HEIGHT: f64 = 1.0;

pub(super) async fn page(State(pipeline): State<Arc<Pipeline>>) -> Html<String> {
    let front = pipeline.status.front;
    let style = kvindex_net::PAGE_STYLE;
    let sections = [figures(&pipeline), engines(&pipeline), picks(&pipeline)].concat();
    Html(format!(
        "<!doctype html><html lang=en data-theme=auto><meta charset=utf-8><meta http-equiv=refresh content=3>\
         <meta name=viewport content=\"width=device-width,initial-scale=1\">\
         <title>kvindex {front}</title><style>{style}{STYLE}</style><header class=top><h1>kvindex {front}</h1>\
         <span class=muted>this replica, in the last {MAX_MINUTES} minutes</span></header><main>{sections}</main>"
    ))
}

fn figures(pipeline: &Pipeline) -> String {
    let traffic = &pipeline.status.ended.traffic;
    let series = traffic.series();
    let tiles = headlines(&series).each_ref().map(tile).concat();
    let mut html = format!("<section class=figures>{tiles}</section>");
    let summary = series.summary.unwrap_or_default();
    if summary.requests > summary.errors && summary.hit_rate.is_none() {
        html += "<p class=notice>This page takes the hit rate from responses, and none had <code>cached_tokens</code>. \
                 <code>kvindex doctor</code> names the engines' flag for that. <code>kvindex top</code> shows the hit \
                 rate by the engines' own counters.</p>";
    }
    let lost = traffic.lost_reports();
    if lost > 0 {
        html += &format!(
            "<p class=notice>Requests since the start that no node was told about: {lost}. They count here, but not \
             on the nodes' screens.</p>"
        );
    }
    html
}

fn tile(headline: &Headline) -> String {
    let mut bars = String::new();
    for (position, height) in headline.plot.iter().enumerate() {
        if let Some(height) = height {
            let height = (height * PLOT_HEIGHT).max(MIN_BAR_HEIGHT);
            bars += &format!("M{position} {PLOT_HEIGHT}v-{height:.1}h.85v{height:.1}z");
        }
    }
    let name = headline.name;
    let value = escaped(&headline.value);
    let note = escaped(&headline.note);
    let scale = match headline.scale.as_str() {
        "" => String::new(),
        top => format!("0 to {}", escaped(top)),
    };
    let steps = headline.plot.len();
    format!(
        "<div class=panel><span class=muted>{name}</span><b>{value}</b><span class=muted>{note}</span>\
         <svg viewBox=\"0 0 {steps} {PLOT_HEIGHT}\" preserveAspectRatio=none aria-hidden=true><path d=\"{bars}\"/></svg>\
         <small><span>{MAX_MINUTES} min</span><span>{scale}</span></small></div>"
    )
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
    if rows.is_empty() {
        return format!("<section class=panel><h2>{title}</h2><p class=muted>None.</p></section>");
    }
    let headings = headings.join("<th>");
    let rows = rows.join("<tr>");
    format!(
        "<section class=panel><h2>{title}</h2><table><thead><tr><th>{headings}<tbody><tr>{rows}</table></section>"
    )
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
