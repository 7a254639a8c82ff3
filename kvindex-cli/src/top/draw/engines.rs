//! Draws the engine table of `kvindex top`: each engine's state, load, hit rate, TTFT, requests and
//! errors.

use kvindex_client::v1::{EngineStatus, EngineTraffic};
use kvindex_traffic::{NOT_MEASURED, share_text, time_text};
use ratatui::Frame;
use ratatui::layout::{Constraint, Rect};
use ratatui::style::{Color, Style};
use ratatui::text::Span;
use ratatui::widgets::{Cell, Row, Table};
use std::collections::BTreeSet;

use super::{BAD, DIM, WIDE, heading, right, section};
use crate::printable;
use crate::top::board::Dashboard;
use crate::top::format::count;
use crate::top::view::View;

/// An engine with its model.
#[derive(Debug, Clone, Copy)]
pub(super) struct EngineRow<'a> {
    model: &'a str,
    engine: &'a EngineTraffic,
    /// Whether a router reports the model's requests. Otherwise they are not measured.
    has_reports: bool,
}

/// A numeric column of the engine table.
struct EngineColumn {
    name: &'static str,
    /// Whether the column is shown only on a wide terminal.
    is_detail: bool,
    text: fn(&EngineRow<'_>) -> String,
}

const COLUMNS: [EngineColumn; 7] = [
    EngineColumn {
        name: "hit rate",
        is_detail: false,
        text: |row| share_text(row.engine.hit_rate),
    },
    EngineColumn {
        name: "mean TTFT",
        is_detail: false,
        text: |row| time_text(row.engine.ttft_mean_ms),
    },
    EngineColumn {
        name: "requests",
        is_detail: false,
        text: |row| count_if_measured(row.has_reports.then_some(row.engine.requests)),
    },
    EngineColumn {
        name: "errors",
        is_detail: true,
        text: |row| count_if_measured(row.has_reports.then_some(row.engine.errors)),
    },
    EngineColumn {
        name: "running",
        is_detail: false,
        text: |row| count_if_measured(row.engine.running),
    },
    EngineColumn {
        name: "waiting",
        is_detail: false,
        text: |row| count_if_measured(row.engine.waiting),
    },
    EngineColumn {
        name: "KV use",
        is_detail: false,
        text: |row| share_text(row.engine.cache_use),
    },
];

fn count_if_measured(number: Option<u64>) -> String {
    number.map_or_else(|| NOT_MEASURED.to_owned(), count)
}

/// Returns the engines that pass the view's filter. Unavailable engines come first, because the
/// screen may not fit all rows.
pub(super) fn rows<'a>(board: &'a Dashboard, view: &View) -> Vec<EngineRow<'a>> {
    let workers = view.rows(board);
    let shown: BTreeSet<_> = workers.iter().map(|row| row.worker_id.as_str()).collect();
    let mut rows = Vec::new();
    for model in board.traffic.iter().flat_map(|traffic| &traffic.models) {
        let has_reports = model.engines.iter().any(|engine| engine.requests > 0);
        for engine in &model.engines {
            if shown.contains(engine.worker_id.as_str()) {
                let model = model.model.as_str();
                rows.push(EngineRow {
                    model,
                    engine,
                    has_reports,
                });
            }
        }
    }
    rows.sort_by_key(|row| match row.engine.status() {
        EngineStatus::Unreachable | EngineStatus::Asleep | EngineStatus::Drained => 0,
        EngineStatus::Up => 1,
        EngineStatus::Unknown | EngineStatus::Unspecified => 2,
    });
    rows
}

pub(super) fn draw(frame: &mut Frame<'_>, area: Rect, rows: &[EngineRow<'_>]) {
    let is_wide = area.width >= WIDE;
    let mut columns: Vec<_> = COLUMNS.iter().collect();
    columns.retain(|column| is_wide || !column.is_detail);
    let state_width = widest("state", rows.iter().map(|row| row.engine.status().name()));
    let spacing = if is_wide { 2 } else { 1 };
    let numbers_width: usize = columns
        .iter()
        .map(|column| column.name.len() + spacing)
        .sum();
    let free = usize::from(area.width).saturating_sub(state_width + spacing + numbers_width);
    // On a wide terminal, reserve a third of the free width for the model column.
    let max_id_width = if is_wide { free * 2 / 3 } else { free };
    let ids = rows.iter().map(|row| row.engine.worker_id.as_str());
    let id_width = widest("engine", ids).min(max_id_width);

    let mut names = vec!["engine", "state"];
    names.extend(columns.iter().map(|column| column.name));
    let lengths = [id_width, state_width].into_iter();
    let lengths = lengths.chain(columns.iter().map(|column| column.name.len()));
    let mut widths: Vec<_> = lengths
        .map(|length| Constraint::Length(length as u16))
        .collect();
    if is_wide {
        names.push("model");
        widths.push(Constraint::Fill(1));
    }
    let cells = |row: &EngineRow<'_>| {
        let status = row.engine.status();
        let mut cells = vec![
            Cell::from(printable::shortened(&row.engine.worker_id, id_width)),
            Cell::from(Span::styled(status.name(), status_style(status))),
        ];
        cells.extend(columns.iter().map(|column| right((column.text)(row))));
        if is_wide {
            cells.push(Cell::from(printable::name(row.model).into_owned()));
        }
        Row::new(cells)
    };
    // Two lines are for the title and the headings.
    let shown = rows.len().min(usize::from(area.height).saturating_sub(2));
    let title = if shown < rows.len() {
        format!(" engines: {shown} of {}; / filters them ", rows.len())
    } else {
        " engines ".to_owned()
    };
    let table = Table::new(rows.iter().take(shown).map(cells), widths)
        .column_spacing(spacing as u16)
        .header(heading(&names, &["engine", "state", "model"]))
        .block(section(title));
    frame.render_widget(table, area);
}

/// Returns the width of a column with these texts.
fn widest<'a>(heading: &str, texts: impl Iterator<Item = &'a str>) -> usize {
    let widths = texts.map(|text| printable::name(text).chars().count());
    widths.fold(heading.len(), usize::max)
}

fn status_style(status: EngineStatus) -> Style {
    match status {
        EngineStatus::Up => Style::new().fg(Color::Green),
        EngineStatus::Asleep | EngineStatus::Drained => Style::new().fg(Color::Yellow),
        EngineStatus::Unreachable => BAD,
        EngineStatus::Unknown | EngineStatus::Unspecified => DIM,
    }
}
