//! Draws the screen, on a terminal or as plain text. Client-facing metrics come first, then the
//! engines, then the index. If no router reports requests, the index comes before the engines.

mod engines;
mod figures;
mod heights;

use kvindex_client::v1::{EngineSchedule, TrafficSeries, TrustState};
use kvindex_traffic::has_only_queries;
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
use crate::units::counted;
use crate::wrap::wrapped;
use figures::TileGrid;

/// Minimum terminal width at which the workers table has a "why" column, which explains each row's
/// trust state.
const WIDE: u16 = 110;
const REASON_COLUMN: usize = 8;

/// Maximum number of rows in the scheduler, shard and hot prefix tables.
const SECTION_ROWS: usize = 16;

/// Minimum width of text output. Any narrower, and text columns would be cut off.
const MIN_TEXT_WIDTH: u16 = 80;

/// Maximum number of lines for the error and the notes below the title.
const NOTE_LINES: usize = 6;

/// Height of the index summary, including its title.
const INDEX_LINES: u16 = 3;

/// Maximum lines of a table in text output.
const MAX_TABLE_LINES: usize = 10_000;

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
    let grid = TileGrid::for_area(frame.area());
    let notes = note_lines(board, error, frame.area().width);
    sections(frame, grid, board, view, notes);
    if view.help {
        help(frame);
    }
}

fn sections(
    frame: &mut Frame<'_>,
    grid: TileGrid,
    board: &Dashboard,
    view: &mut View,
    notes: Text<'static>,
) {
    let free = frame
        .area()
        .height
        .saturating_sub(fixed_lines(grid, board, &notes));
    let [body, footer] =
        Layout::vertical([Constraint::Fill(1), Constraint::Length(1)]).areas(frame.area());
    let top_lines = [1, notes.height() as u16, grid.height()].map(Constraint::Length);
    let [title, notes_area, tiles, rest] =
        Layout::vertical(top_lines.into_iter().chain([Constraint::Fill(1)])).areas(body);
    let areas = TableAreas::new(rest, free, board, view);
    frame.render_widget(Paragraph::new(title_line(board, title.width)), title);
    frame.render_widget(Paragraph::new(notes), notes_area);
    if let Some(total) = total_series(board) {
        figures::draw(frame, tiles, grid, total, &board.node);
    }
    engines::draw(frame, areas.engines, &engines::rows(board, view));
    if let Some(totals) = &board.pulls {
        let lines = totals.lines().into_iter();
        let text: Text<'_> = lines
            .map(|line| whole_words(&line, areas.pulls.width))
            .collect();
        let title = " pulls since the scheduler's start ".to_owned();
        frame.render_widget(Paragraph::new(text).block(section(title)), areas.pulls);
    }
    frame.render_widget(index_summary(&board.node, frame.area().width), areas.index);
    if !areas.workers.is_empty() {
        workers_with_details(frame, areas.workers, board, view);
    }
    schedule_table(frame, areas.schedule, board);
    shard_table(frame, areas.shards, &board.shards);
    let hottest = board.hot.chunks(SECTION_ROWS).next().unwrap_or_default();
    hot_table(frame, areas.hot, hottest);
    frame.render_widget(Paragraph::new(footer_line(view)), footer);
}

fn total_series(board: &Dashboard) -> Option<&TrafficSeries> {
    board.traffic.as_ref()?.total.as_ref()
}

/// The areas of the sections below the tiles, which show the client-facing metrics.
struct TableAreas {
    engines: Rect,
    pulls: Rect,
    index: Rect,
    workers: Rect,
    schedule: Rect,
    shards: Rect,
    hot: Rect,
}

impl TableAreas {
    /// Splits `area` into sections, with `free` lines available for tables. Tables higher on the
    /// screen take priority.
    fn new(area: Rect, free: u16, board: &Dashboard, view: &View) -> Self {
        let split =
            |heights: [u16; 7]| Layout::vertical(heights.map(Constraint::Length)).areas(area);
        let [engines, workers, schedule, shards, hot] = table_lines(board, view);
        let pulls = pull_lines(board);
        if total_series(board).is_some_and(has_only_queries) {
            let [workers, hot, engines, schedule, shards] =
                heights::divide([workers, hot, engines, schedule, shards], free);
            let [index, workers, hot, engines, pulls, schedule, shards] =
                split([INDEX_LINES, workers, hot, engines, pulls, schedule, shards]);
            return Self {
                engines,
                pulls,
                index,
                workers,
                schedule,
                shards,
                hot,
            };
        }
        let [engines, workers, schedule, shards, hot] =
            heights::divide([engines, workers, schedule, shards, hot], free);
        let [engines, pulls, index, workers, schedule, shards, hot] =
            split([engines, pulls, INDEX_LINES, workers, schedule, shards, hot]);
        Self {
            engines,
            pulls,
            index,
            workers,
            schedule,
            shards,
            hot,
        }
    }
}

/// Returns the total height of everything except the tables.
fn fixed_lines(grid: TileGrid, board: &Dashboard, notes: &Text<'_>) -> u16 {
    // The title and the footer take one line each.
    2 + notes.height() as u16 + grid.height() + pull_lines(board) + INDEX_LINES
}

/// Returns the height of the section on pulls (KV transfers between engines), including its title
/// and a blank line, or 0 if no engine has the peer-to-peer tier that pulls need.
fn pull_lines(board: &Dashboard) -> u16 {
    let pulls = board.pulls.as_ref();
    pulls.map_or(0, |totals| totals.lines().len() as u16 + 2)
}

/// Returns the full heights of the engine, worker, scheduler, shard and hot prefix tables. A hidden
/// table has height 0.
fn table_lines(board: &Dashboard, view: &View) -> [u16; 5] {
    // Two more lines for the title and the headings.
    let lines = |rows: usize| match rows {
        0 => 0,
        _ => (rows + 2).min(MAX_TABLE_LINES) as u16,
    };
    let [mut workers, mut schedule, mut shards, mut hot] = [0; 4];
    if view.shows_workers {
        // One more line for the details of the selected row.
        workers = lines(view.rows(board).len() + 1);
        schedule = lines(board.schedule.len().min(SECTION_ROWS));
    }
    if view.shows_shards && are_shards_of_interest(board) {
        shards = lines(board.shards.len().min(SECTION_ROWS));
    }
    if view.shows_hot {
        hot = lines(board.hot.len().min(SECTION_ROWS));
    }
    let engines = lines(engines::rows(board, view).len());
    [engines, workers, schedule, shards, hot]
}

/// Returns whether to show the shard table. It is hidden for a single node that leads all its
/// shards, which is the normal state.
fn are_shards_of_interest(board: &Dashboard) -> bool {
    board.node.nodes > 1 || board.shards.iter().any(|shard| shard.role != "leader")
}

/// Returns the screen as text, with as many lines as it needs.
pub(super) fn as_text(board: &Dashboard, view: &View, width: usize) -> anyhow::Result<String> {
    let mut view = view.clone();
    // Text output has no selected row.
    view.cursor.select(None);
    let width = u16::try_from(width)?.max(MIN_TEXT_WIDTH);
    let grid = TileGrid::flat(width);
    let notes = note_lines(board, None, width);
    let tables_height: u16 = table_lines(board, &view)
        .iter()
        .map(|lines| lines + 1)
        .sum();
    let height = fixed_lines(grid, board, &notes) + tables_height;
    let mut terminal = Terminal::new(TestBackend::new(width, height))?;
    terminal.draw(|frame| sections(frame, grid, board, &mut view, notes))?;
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

fn title_line(board: &Dashboard, width: u16) -> Line<'static> {
    let node = &board.node;
    let version = node.version.as_deref().unwrap_or("-");
    let time = match board.traffic.as_ref().map(|traffic| traffic.minutes) {
        None => String::new(),
        Some(1) => "all nodes, the last minute".to_owned(),
        Some(minutes) => format!("all nodes, the last {minutes} minutes"),
    };
    let name = format!("kvindex {}", printable::name(version));
    let server_width = usize::from(width).saturating_sub(name.len() + time.len() + 4);
    let server = printable::shortened(&node.server, server_width);
    Line::from(vec![
        Span::styled(name, BOLD),
        Span::raw(format!("  {server}  {time}")),
    ])
}

fn index_summary(node: &NodeLine, width: u16) -> Paragraph<'static> {
    let title = match node.node_id {
        Some(id) if node.nodes > 1 => format!(
            " index at node {id}: {} nodes, this one leads {} ",
            node.nodes,
            counted(node.leads, "shard")
        ),
        _ => " index ".to_owned(),
    };
    let size = match (node.bytes, node.max_bytes) {
        (Some(size), Some(cap)) => format!("{} of {}", bytes(size), bytes(cap)),
        (Some(size), None) => bytes(size),
        _ => "-".into(),
    };
    let cpu = node
        .cpu_percent
        .map_or_else(|| "-".into(), |percent| format!("{percent:.1} %"));
    let lines = [
        format!(
            "{}, {} of {} live   {}",
            counted(node.workers, "engine"),
            node.live,
            counted(node.streams, "event stream"),
            counted(count(node.blocks), "block")
        ),
        format!(
            "this node: {size}   cpu {cpu}   batches {}/s   queries {}/s",
            rate(node.batches_per_s),
            rate(node.queries_per_s)
        ),
    ];
    let lines = lines.map(|line| Line::from(whole_words(&line, width)));
    Paragraph::new(Vec::from(lines)).block(section(title))
}

fn note_lines(board: &Dashboard, error: Option<&str>, width: u16) -> Text<'static> {
    let error = error.or(board.warning.as_deref());
    let error = error.map(|why| (why, BAD.add_modifier(Modifier::BOLD)));
    let notes = board.notes.iter().map(|note| (note.as_str(), DIM));
    let lines = error.into_iter().chain(notes).flat_map(|(text, style)| {
        let lines = wrapped(&printable::name(text), width.into());
        lines.into_iter().map(move |line| Line::styled(line, style))
    });
    lines.take(NOTE_LINES).collect()
}

/// Returns as many whole words of a text as fit into `width`, and an ellipsis for the others.
fn whole_words(text: &str, width: u16) -> String {
    let text = printable::name(text);
    let width = usize::from(width);
    if text.chars().count() <= width {
        return text.into_owned();
    }
    let first_line = wrapped(&text, width.saturating_sub(2).max(1))
        .into_iter()
        .next();
    format!("{} …", first_line.unwrap_or_default())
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
        .title(Line::styled(title, BOLD.remove_modifier(Modifier::DIM)))
}

fn workers_with_details(frame: &mut Frame<'_>, area: Rect, board: &Dashboard, view: &mut View) {
    let rows = view.rows(board);
    // Two more lines for the title and the headings.
    let table_lines = (rows.len() + 2).min(usize::from(area.height).saturating_sub(1));
    let lines = [
        Constraint::Length(table_lines as u16),
        Constraint::Length(1),
    ];
    let [table, details] = Layout::vertical(lines).areas(area);
    workers(frame, table, board, view);
    let last = rows.len().saturating_sub(1);
    if let Some(row) = view.cursor.selected().and_then(|at| rows.get(at.min(last))) {
        frame.render_widget(
            Paragraph::new(Line::styled(
                whole_words(&details_line(row), details.width),
                DIM,
            )),
            details,
        );
    }
}

fn workers(frame: &mut Frame<'_>, area: Rect, board: &Dashboard, view: &mut View) {
    let wide = area.width >= WIDE;
    let rows = view.rows(board);
    let mut names = vec![
        "engine",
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
        " event streams: {} of {}, by {}{order} ",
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
        reason_width: columns.get(REASON_COLUMN).map(|column| column.width),
    };
    let cells = rows
        .iter()
        .map(|row| worker_row(row, &layout))
        .collect::<Vec<_>>();
    let table = Table::new(cells, widths)
        .header(heading(&names, &["engine", "model", "trust", "why"]))
        .block(section(title))
        .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED));
    frame.render_stateful_widget(table, area, &mut view.cursor);
}

/// A numeric column of the scheduler table.
struct ScheduleColumn {
    name: &'static str,
    /// Whether the column is shown only on a wide terminal.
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
        name: "slots",
        is_detail: true,
        text: |engine| {
            let batch_slots = engine.batch_slots.map(u64::from);
            batch_slots.map_or_else(|| "-".into(), count)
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
        name: "recent TTFT",
        is_detail: false,
        text: |engine| milliseconds(engine.ttft_ms),
    },
];

fn schedule_table(frame: &mut Frame<'_>, area: Rect, board: &Dashboard) {
    let mut columns: Vec<_> = SCHEDULE_COLUMNS.iter().collect();
    columns.retain(|column| !column.is_detail || area.width >= WIDE);
    let mut names = vec!["engine"];
    let mut widths = vec![Constraint::Fill(1)];
    for column in &columns {
        names.push(column.name);
        widths.push(Constraint::Length(column.name.len() as u16));
    }
    names.push("last request");
    widths.push(Constraint::Length(17));
    let id_width = Layout::horizontal(&widths).spacing(1).split(area)[0].width;
    let row = |row: &ScheduleRow| {
        let worker = printable::shortened(&row.engine.worker_id, id_width.into());
        let reason = printable::name(row.last_reason.as_deref().unwrap_or("-"));
        let mut cells = vec![Cell::from(worker)];
        for column in &columns {
            cells.push(right((column.text)(&row.engine)));
        }
        cells.push(Cell::from(reason.replace('_', " ")));
        Row::new(cells)
    };
    let table = Table::new(board.schedule.iter().take(SECTION_ROWS).map(row), widths)
        .header(heading(&names, &["engine", "last request"]))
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
    reason_width: Option<u16>,
}

fn worker_row(row: &WorkerRow, layout: &WorkerColumns) -> Row<'static> {
    let style = match row.trust {
        TrustState::Live if row.reason.is_empty() => Style::new().fg(Color::Green),
        TrustState::Live | TrustState::Pending | TrustState::Partial => {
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
        Cell::from(Span::styled(row.trust_text(), style)),
        right(count(row.lag_ms)),
        right(row.generation.to_string()),
        right(count(row.blocks)),
        right(rate(row.batches_per_s)),
    ];
    if let Some(width) = layout.reason_width {
        cells.push(Cell::from(whole_words(&row.reason, width)));
    }
    Row::new(cells)
}

/// Formats the details line for a row: the values that have no column of their own.
fn details_line(row: &WorkerRow) -> String {
    if row.without_events {
        let worker = printable::name(&row.worker_id);
        return format!("{worker}: no KV events; `kvindex doctor` names the flag");
    }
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
    let role_width = Layout::horizontal(widths).spacing(1).split(area)[1].width;
    let rows = shards
        .iter()
        .map(|shard| shard_row(shard, role_width))
        .collect::<Vec<_>>();
    let led = shards.iter().filter(|shard| shard.leader != 0).count();
    let title = format!(" shards: {}, {led} with a leader ", shards.len());
    let table = Table::new(rows, widths)
        .header(heading(&names, &["role here"]))
        .block(section(title));
    frame.render_widget(table, area);
}

fn shard_row(shard: &ShardRow, role_width: u16) -> Row<'static> {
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
        Cell::from(Span::styled(whole_words(&role, role_width), style)),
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
        "per s", "share", "tokens", "blocks", "held by", "model", "tenant", "prefix",
    ];
    let widths = [
        Constraint::Length(8),
        Constraint::Length(6),
        Constraint::Length(9),
        Constraint::Length(9),
        Constraint::Length(7),
        Constraint::Fill(3),
        Constraint::Fill(2),
        Constraint::Length(16),
    ];
    let columns = Layout::horizontal(widths).spacing(1).split(area);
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
            right(prefix.held_by.map_or_else(|| "-".into(), count)),
            Cell::from(printable::shortened(&model, columns[5].width.into())),
            Cell::from(printable::shortened(
                &prefix.tenant,
                columns[6].width.into(),
            )),
            Cell::from(prefix.sequence_hash.clone()),
        ])
    };
    let title = format!(" hot prefixes: top {} by queries to this node ", hot.len());
    let left = ["model", "tenant", "prefix"];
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
