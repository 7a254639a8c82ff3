//! Draws the screen, for a terminal and as text.

use kvindex_client::v1::{EngineSchedule, TrustState};
use ratatui::backend::TestBackend;
use ratatui::layout::{Alignment, Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Block, Borders, Cell, Clear, Paragraph, Row, Table};
use ratatui::{Frame, Terminal};

use super::board::{Dashboard, HotRow, NodeLine, QueueTotals, ScheduleRow, ShardRow, WorkerRow};
use super::format::{bytes, count, milliseconds, rate};
use super::keys;
use super::view::View;
use crate::printable;
use crate::tables::trust_name;

/// Minimum width at which the table of workers has a column for the reason.
const WIDE: u16 = 110;

/// Maximum number of shards, and of hot prefixes.
const SECTION_ROWS: usize = 16;

/// Minimum width of text output. In a narrower one, columns with text would be cut off.
const MIN_TEXT_WIDTH: u16 = 80;

const BOLD: Style = Style::new().add_modifier(Modifier::BOLD);
const DIM: Style = Style::new().add_modifier(Modifier::DIM);
const BAD: Style = Style::new().fg(Color::Red);

/// Draws the whole screen. `error` is the error to show while the node does not respond.
pub(super) fn screen(
    frame: &mut Frame<'_>,
    board: &Dashboard,
    view: &mut View,
    error: Option<&str>,
) {
    let error = error.or(board.warning.as_deref());
    let rows = view.rows(board).len();
    let notes = u16::try_from(board.notes.len() + usize::from(error.is_some())).unwrap_or(u16::MAX);
    let sections = if board.schedule.is_empty() { 3 } else { 5 };
    let most = (frame.area().height / sections).max(3);
    // Two more lines for the title and the headings.
    let height = |rows: usize| match rows {
        1.. => u16::try_from(rows.min(SECTION_ROWS) + 2).map_or(most, |rows| rows.min(most)),
        _ => 0,
    };
    let shards = if view.shows_shards {
        height(board.shards.len())
    } else {
        0
    };
    let hot = if view.shows_hot {
        height(board.hot.len())
    } else {
        0
    };
    let schedule = if view.shows_workers {
        height(board.schedule.len())
    } else {
        0
    };
    let parts = Layout::vertical([
        Constraint::Length(3),
        Constraint::Length(notes.min(4)),
        Constraint::Fill(1),
        Constraint::Length(schedule),
        Constraint::Length(shards),
        Constraint::Length(hot),
        Constraint::Length(1),
    ]);
    let [header, notes_area, middle, loads, below, bottom, footer] = parts.areas(frame.area());
    frame.render_widget(Paragraph::new(node_lines(&board.node)), header);
    frame.render_widget(Paragraph::new(note_lines(board, error)), notes_area);
    if view.shows_workers {
        let [table, details] =
            Layout::vertical([Constraint::Fill(1), Constraint::Length(1)]).areas(middle);
        workers(frame, table, board, view);
        let chosen = view
            .cursor
            .selected()
            .map(|at| at.min(rows.saturating_sub(1)));
        if let Some(row) = chosen.and_then(|at| view.rows(board).get(at).copied()) {
            frame.render_widget(Paragraph::new(Line::styled(details_of(row), DIM)), details);
        }
    }
    if schedule > 0 {
        schedule_table(frame, loads, board);
    }
    if shards > 0 {
        shard_table(frame, below, &board.shards);
    }
    if hot > 0 {
        hot_table(frame, bottom, &board.hot);
    }
    frame.render_widget(Paragraph::new(footer_line(view)), footer);
    if view.help {
        help(frame);
    }
}

/// Returns the screen as text, with as many lines as it needs.
pub(super) fn as_text(board: &Dashboard, view: &View, width: usize) -> anyhow::Result<String> {
    let mut view = view.clone();
    // Text output has no selected row.
    view.cursor.select(None);
    let lines = 3
        + board.notes.len()
        + view.rows(board).len()
        + 3
        + (board
            .shards
            .len()
            .max(board.hot.len())
            .max(board.schedule.len())
            + 4)
            * 5;
    let width = u16::try_from(width)?.max(MIN_TEXT_WIDTH);
    let height = u16::try_from(lines.min(20_000))?;
    let mut terminal = Terminal::new(TestBackend::new(width, height))?;
    terminal.draw(|frame| screen(frame, board, &mut view, None))?;
    let buffer = terminal.backend().buffer();
    let mut text = Vec::new();
    for row in 0..height.saturating_sub(1) {
        let cells = (0..width).filter_map(|column| buffer.cell((column, row)));
        let line: String = cells.map(|cell| cell.symbol()).collect();
        let line = line.trim_end().to_owned();
        // Keeps one empty line between sections.
        if !(line.is_empty() && text.last().is_some_and(String::is_empty)) {
            text.push(line);
        }
    }
    Ok(text.join("\n").trim_end().to_owned())
}

fn node_lines(node: &NodeLine) -> Text<'static> {
    let version = node.version.as_deref().unwrap_or("-");
    let membership = match (&node.cluster_id, node.node_id) {
        (Some(cluster), Some(id)) => format!(
            "node {id} of cluster {}, {} nodes, leads {} shards",
            printable::name(cluster),
            node.nodes,
            node.leads
        ),
        _ => "no cluster".into(),
    };
    let size = match (node.bytes, node.max_bytes) {
        (Some(size), Some(cap)) => format!("{} of {}", bytes(size), bytes(cap)),
        (Some(size), None) => bytes(size),
        _ => "-".into(),
    };
    let cpu = node
        .cpu_percent
        .map_or_else(|| "-".into(), |percent| format!("{percent:.1} %"));
    Text::from(vec![
        Line::from(vec![
            Span::styled(format!("kvindex {}", printable::name(version)), BOLD),
            Span::raw(format!("  {}  {membership}", printable::name(&node.server))),
        ]),
        Line::from(format!(
            "{} workers, {} streams, {} live   {} blocks   index {size}   cpu {cpu}",
            node.workers,
            node.streams,
            node.live,
            count(node.blocks)
        )),
        Line::from(format!(
            "batches {}/s   queries {}/s   p50 {}   p99 {}",
            rate(node.batches_per_s),
            rate(node.queries_per_s),
            milliseconds(node.p50_ms),
            milliseconds(node.p99_ms)
        )),
    ])
}

fn note_lines(board: &Dashboard, error: Option<&str>) -> Text<'static> {
    let error = error.map(|why| {
        Line::styled(
            printable::name(why).into_owned(),
            BAD.add_modifier(Modifier::BOLD),
        )
    });
    let notes = board
        .notes
        .iter()
        .map(|note| Line::styled(printable::name(note).into_owned(), DIM));
    Text::from(error.into_iter().chain(notes).collect::<Vec<_>>())
}

fn right(text: impl Into<String>) -> Cell<'static> {
    Cell::from(Text::from(text.into()).alignment(Alignment::Right))
}

fn heading(names: &[&'static str], left: &[&str]) -> Row<'static> {
    let cell = |name: &&'static str| {
        if left.contains(name) {
            Cell::from(*name)
        } else {
            right(*name)
        }
    };
    Row::new(names.iter().map(cell).collect::<Vec<_>>()).style(BOLD)
}

fn section(title: String) -> Block<'static> {
    Block::new()
        .borders(Borders::TOP)
        .border_style(DIM)
        .title(Line::styled(title, BOLD))
}

fn workers(frame: &mut Frame<'_>, area: Rect, board: &Dashboard, view: &mut View) {
    let wide = area.width >= WIDE;
    let rows = view.rows(board);
    let mut names = vec![
        "worker",
        "rank",
        "model",
        "trust",
        "lag ms",
        "gen",
        "blocks",
        "batches/s",
    ];
    let mut widths = vec![
        Constraint::Fill(2),
        Constraint::Length(4),
        Constraint::Fill(1),
        Constraint::Length(10),
        Constraint::Length(8),
        Constraint::Length(5),
        Constraint::Length(9),
        Constraint::Length(9),
    ];
    if wide {
        names.push("why");
        widths.push(Constraint::Fill(2));
    }
    let order = if view.reversed { ", reversed" } else { "" };
    let mut title = format!(
        " workers: {} of {} streams, by {}{order} ",
        rows.len(),
        board.workers.len(),
        view.sort.name()
    );
    if !view.filter.is_empty() || view.typing {
        title += &format!(
            "filter /{}{} ",
            printable::name(&view.filter),
            if view.typing { "_" } else { "" }
        );
    }
    let columns = Layout::horizontal(&widths).spacing(1).split(area);
    let layout = WorkerColumns {
        id_width: usize::from(columns[0].width),
        model_width: usize::from(columns[2].width),
        has_reason: wide,
    };
    let cells = rows
        .iter()
        .map(|row| worker_row(row, &layout))
        .collect::<Vec<_>>();
    let table = Table::new(cells, widths)
        .header(heading(&names, &["worker", "model", "trust", "why"]))
        .block(section(title))
        .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED));
    frame.render_stateful_widget(table, area, &mut view.cursor);
}

/// A column of the scheduler's table that has a number.
struct ScheduleColumn {
    name: &'static str,
    /// Whether it is shown only on a wide terminal.
    is_detail: bool,
    text: fn(&EngineSchedule) -> String,
}

const SCHEDULE_COLUMNS: [ScheduleColumn; 9] = [
    ScheduleColumn {
        name: "rank",
        is_detail: false,
        text: |engine| engine.dp_rank.to_string(),
    },
    ScheduleColumn {
        name: "in flight",
        is_detail: false,
        text: |engine| count(engine.requests),
    },
    ScheduleColumn {
        name: "places",
        is_detail: true,
        text: |engine| {
            let places = engine.places.map(u64::from);
            places.map_or_else(|| "-".into(), count)
        },
    },
    ScheduleColumn {
        name: "in use",
        is_detail: true,
        text: |engine| format!("{:.0}%", engine.occupancy * 100.0),
    },
    ScheduleColumn {
        name: "discounted",
        is_detail: true,
        text: |engine| count(engine.discounted_requests),
    },
    ScheduleColumn {
        name: "waiting",
        is_detail: false,
        text: |engine| count(engine.waiting_requests),
    },
    ScheduleColumn {
        name: "  backlog",
        is_detail: false,
        text: |engine| count(engine.backlog_tokens),
    },
    ScheduleColumn {
        name: "its time",
        is_detail: true,
        text: |engine| milliseconds(Some(engine.backlog_ms)),
    },
    ScheduleColumn {
        name: "first token",
        is_detail: false,
        text: |engine| milliseconds(engine.first_token_ms),
    },
];

fn schedule_table(frame: &mut Frame<'_>, area: Rect, board: &Dashboard) {
    let mut columns = Vec::from_iter(&SCHEDULE_COLUMNS);
    columns.retain(|column| !column.is_detail || area.width >= WIDE);
    let mut names = vec!["worker"];
    let mut widths = vec![Constraint::Fill(1)];
    for column in &columns {
        names.push(column.name);
        widths.push(Constraint::Length(column.name.len() as u16));
    }
    names.push("last request");
    widths.push(Constraint::Length(17));
    let row = |row: &ScheduleRow| {
        let worker = printable::name(&row.engine.worker_id).into_owned();
        let reason = printable::name(row.last_reason.as_deref().unwrap_or("-"));
        let mut cells = vec![Cell::from(worker)];
        for column in &columns {
            cells.push(right((column.text)(&row.engine)));
        }
        cells.push(Cell::from(reason.replace('_', " ")));
        Row::new(cells)
    };
    let table = Table::new(board.schedule.iter().take(SECTION_ROWS).map(row), widths)
        .header(heading(&names, &["worker", "last request"]))
        .block(section(schedule_title(board.queues)));
    frame.render_widget(table, area);
}

fn schedule_title(queues: QueueTotals) -> String {
    format!(
        " scheduler: backlogs in tokens; queue {}, {} overflows, {} shed ",
        bytes(queues.bytes),
        count(queues.overflows),
        count(queues.shed_requests)
    )
}

/// The columns of the workers' table that depend on the terminal's width.
struct WorkerColumns {
    id_width: usize,
    model_width: usize,
    has_reason: bool,
}

fn worker_row(row: &WorkerRow, layout: &WorkerColumns) -> Row<'static> {
    let style = match row.trust {
        TrustState::Live if row.reason.is_empty() => Style::new().fg(Color::Green),
        TrustState::Live | TrustState::Pending | TrustState::Rebuilding => {
            Style::new().fg(Color::Yellow)
        }
        TrustState::Suspect => BAD,
        TrustState::Unspecified => DIM,
    };
    let mut cells = vec![
        Cell::from(printable::shortened(&row.worker_id, layout.id_width)),
        right(
            row.dp_rank
                .map_or_else(|| "-".into(), |rank| rank.to_string()),
        ),
        Cell::from(printable::shortened(&row.model, layout.model_width)),
        Cell::from(Span::styled(trust_name(row.trust), style)),
        right(count(row.lag_ms)),
        right(row.generation.to_string()),
        right(count(row.blocks)),
        right(rate(row.batches_per_s)),
    ];
    if layout.has_reason {
        cells.push(Cell::from(printable::name(&row.reason).into_owned()));
    }
    Row::new(cells)
}

/// Returns the values of a row that have no column.
fn details_of(row: &WorkerRow) -> String {
    let batch = row
        .applied_seq
        .map_or_else(|| "none".into(), |seq| seq.to_string());
    let why = if row.reason.is_empty() {
        String::new()
    } else {
        format!("; {}", row.reason)
    };
    let text = format!(
        "{}: {}, tenant {}, events from {}, last batch {batch}{why}",
        row.worker_id, row.engine, row.tenant, row.events_from
    );
    printable::name(&text).into_owned()
}

fn shard_table(frame: &mut Frame<'_>, area: Rect, shards: &[ShardRow]) {
    let names = [
        "shard",
        "role here",
        "leader",
        "term",
        "applied",
        "behind",
        "age ms",
        "voters",
        "entries/s",
    ];
    let widths = [
        Constraint::Length(5),
        Constraint::Fill(1),
        Constraint::Length(6),
        Constraint::Length(6),
        Constraint::Length(9),
        Constraint::Length(8),
        Constraint::Length(8),
        Constraint::Length(6),
        Constraint::Length(9),
    ];
    let rows = shards.iter().map(shard_row).collect::<Vec<_>>();
    let led = shards.iter().filter(|shard| shard.leader != 0).count();
    let title = format!(" shards: {}, {led} with a leader ", shards.len());
    let table = Table::new(rows, widths)
        .header(heading(&names, &["role here"]))
        .block(section(title));
    frame.render_widget(table, area);
}

fn shard_row(shard: &ShardRow) -> Row<'static> {
    let or_dash = |number: Option<u64>| number.map_or_else(|| "-".into(), count);
    let role = match shard.stopped.as_str() {
        "" => shard.role.clone(),
        why => format!("{}: {why}", shard.role),
    };
    let style = match (shard.role.as_str(), shard.leader) {
        ("stopped", _) | (_, 0) => BAD,
        ("leader", _) => BOLD,
        _ => Style::new(),
    };
    let learners = shard.members.saturating_sub(shard.voters);
    let voters = if learners == 0 {
        shard.voters.to_string()
    } else {
        format!("{}+{learners}", shard.voters)
    };
    Row::new(vec![
        right(shard.shard.to_string()),
        Cell::from(Span::styled(printable::name(&role).into_owned(), style)),
        right(if shard.leader == 0 {
            "-".into()
        } else {
            shard.leader.to_string()
        }),
        right(count(shard.term)),
        right(or_dash(shard.applied)),
        right(count(shard.entries_behind)),
        right(or_dash(shard.age_ms)),
        right(voters),
        right(rate(shard.entries_per_s)),
    ])
}

fn hot_table(frame: &mut Frame<'_>, area: Rect, hot: &[HotRow]) {
    let names = [
        "per s",
        "share",
        "tokens",
        "blocks",
        "held by",
        "model",
        "tenant",
        "ends with",
    ];
    let widths = [
        Constraint::Length(8),
        Constraint::Length(6),
        Constraint::Length(9),
        Constraint::Length(9),
        Constraint::Length(7),
        Constraint::Fill(2),
        Constraint::Fill(1),
        Constraint::Length(16),
    ];
    let row = |prefix: &HotRow| {
        let model = match &prefix.lora_name {
            Some(lora) => format!("{} + {lora}", prefix.model),
            None => prefix.model.clone(),
        };
        Row::new(vec![
            right(rate(Some(prefix.queries_per_s))),
            right(format!("{:.0} %", prefix.share * 100.0)),
            right(count(prefix.tokens)),
            right(count(prefix.blocks)),
            right(count(prefix.held_by)),
            Cell::from(printable::name(&model).into_owned()),
            Cell::from(printable::name(&prefix.tenant).into_owned()),
            Cell::from(prefix.sequence_hash.clone()),
        ])
    };
    let title = format!(" hot prefixes: top {} by queries ", hot.len());
    let left = ["model", "tenant", "ends with"];
    let table = Table::new(hot.iter().map(row).collect::<Vec<_>>(), widths)
        .header(heading(&names, &left))
        .block(section(title));
    frame.render_widget(table, area);
}

fn footer_line(view: &View) -> Line<'static> {
    if view.typing {
        return Line::from("type a filter; Enter keeps it, Esc clears it");
    }
    let keys = Span::styled(
        "q quit  s sort  / filter  p pause  1 2 3 sections  ? help",
        DIM,
    );
    if view.paused {
        return Line::from(vec![Span::styled("PAUSED  ", BOLD.fg(Color::Yellow)), keys]);
    }
    Line::from(keys)
}

fn help(frame: &mut Frame<'_>) {
    let lines = keys::HELP
        .iter()
        .map(|(key, does)| Line::from(format!(" {key:<15} {does}")));
    let height = u16::try_from(keys::HELP.len() + 2).unwrap_or(u16::MAX);
    let area = frame.area();
    let width = area.width.min(78);
    let height = area.height.min(height);
    let popup = Rect::new(
        (area.width - width) / 2,
        (area.height - height) / 2,
        width,
        height,
    );
    frame.render_widget(Clear, popup);
    let text = Paragraph::new(lines.collect::<Vec<_>>()).block(Block::bordered().title(" keys "));
    frame.render_widget(text, popup);
}

#[cfg(test)]
mod tests;
