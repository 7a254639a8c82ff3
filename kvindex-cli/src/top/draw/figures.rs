//! Draws the tiles at the top of the screen: hit rate, TTFT, errors and waiting requests, each with
//! a plot. If no router reports requests, the tiles show queries, query latency, matched share and
//! event streams instead.

use kvindex_client::v1;
use kvindex_traffic::{Headline, has_only_queries, headlines, query_headlines};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::Paragraph;

use super::{BOLD, DIM, whole_words};
use crate::top::board::NodeLine;

/// Minimum tile width. It fits a ten-minute plot at two time steps per character.
const MIN_TILE_WIDTH: u16 = 39;
/// Width of a plot's scale, with the spaces around it.
const SCALE_WIDTH: usize = 9;
/// Minimum terminal height for multi-line plots.
const TALL: u16 = 36;
/// Bar characters, indexed by the number of filled eighths.
const BARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// Placeholder for a time step without a measurement.
const GAP: char = '·';
/// Plot colours, in tile order.
const COLORS: [Color; 4] = [Color::Green, Color::Cyan, Color::Red, Color::Yellow];
const QUERY_COLORS: [Color; 4] = [Color::Yellow, Color::Cyan, Color::Green, Color::Green];

/// How the four tiles are arranged.
#[derive(Debug, Clone, Copy)]
pub(super) struct TileGrid {
    columns: u16,
    plot_lines: u16,
}

impl TileGrid {
    /// Returns a grid with single-line plots.
    pub(super) fn flat(width: u16) -> Self {
        Self {
            columns: if width >= 4 * MIN_TILE_WIDTH { 4 } else { 2 },
            plot_lines: 1,
        }
    }

    /// Returns the grid for a terminal.
    pub(super) fn for_area(area: Rect) -> Self {
        let flat = Self::flat(area.width);
        if area.height < TALL {
            return flat;
        }
        // The plots take four lines in total, whether the tiles form one row or two.
        Self {
            plot_lines: flat.columns,
            ..flat
        }
    }

    pub(super) fn height(self) -> u16 {
        4 / self.columns * self.tile_height()
    }

    /// Returns a tile's height: the plot, plus the value above it and the note below it.
    fn tile_height(self) -> u16 {
        self.plot_lines + 2
    }
}

pub(super) fn draw(
    frame: &mut Frame<'_>,
    area: Rect,
    grid: TileGrid,
    series: &v1::TrafficSeries,
    node: &NodeLine,
) {
    let (headlines, colors) = if has_only_queries(series) {
        let [queries, latency, matched] = query_headlines(series);
        (
            [queries, latency, matched, live_streams(node)],
            QUERY_COLORS,
        )
    } else {
        (headlines(series), COLORS)
    };
    let rows = Layout::vertical([Constraint::Length(grid.tile_height()); 2]);
    let rows = if grid.columns == 4 {
        vec![area]
    } else {
        rows.split(area).to_vec()
    };
    let columns = Layout::horizontal(vec![Constraint::Fill(1); grid.columns.into()]);
    let areas = rows.into_iter().flat_map(|row| columns.split(row).to_vec());
    for ((headline, color), area) in headlines.iter().zip(colors).zip(areas) {
        let lines = tile(headline, color, area.width, grid.plot_lines);
        frame.render_widget(Paragraph::new(lines), area);
    }
}

/// Returns the tile for live event streams. It has no history, and therefore no plot.
fn live_streams(node: &NodeLine) -> Headline {
    let note = if node.streams == 0 {
        "no engine has KV events"
    } else if node.live == node.streams {
        "all matches are up to date"
    } else {
        "`kvindex workers` has the reasons"
    };
    Headline {
        name: "live event streams",
        value: format!("{} of {}", node.live, node.streams),
        note: note.to_owned(),
        plot: Vec::new(),
        scale: String::new(),
    }
}

fn tile(headline: &Headline, color: Color, width: u16, plot_lines: u16) -> Vec<Line<'static>> {
    let mut lines = vec![Line::from(vec![
        Span::raw(format!("{}  ", headline.name)),
        Span::styled(headline.value.clone(), BOLD),
    ])];
    let plot_width = usize::from(width).saturating_sub(SCALE_WIDTH);
    let heights = fitted(&headline.plot, plot_width);
    for line in (0..plot_lines).rev() {
        let cell = |height: &Option<f64>| match height {
            Some(height) => {
                let bar = bar(*height, line, plot_lines);
                Span::styled(bar.to_string(), Style::new().fg(color))
            }
            None if line == 0 => Span::styled(GAP.to_string(), DIM),
            None => Span::raw(" "),
        };
        let mut spans: Vec<_> = heights.iter().map(cell).collect();
        if line + 1 == plot_lines {
            spans.push(Span::styled(format!(" {}", headline.scale), DIM));
        }
        lines.push(Line::from(spans));
    }
    lines.push(Line::styled(
        whole_words(&headline.note, width.saturating_sub(1)),
        DIM,
    ));
    lines
}

/// Resamples `heights` to at most `width` cells. A cell that covers several steps shows their
/// maximum, so that no peak is lost.
fn fitted(heights: &[Option<f64>], width: usize) -> Vec<Option<f64>> {
    let steps_per_cell = heights.len().div_ceil(width.max(1)).max(1);
    let cells_per_step = (width / heights.len().max(1)).max(1);
    let highest = |steps: &[Option<f64>]| steps.iter().flatten().copied().reduce(f64::max);
    let cells = heights.chunks(steps_per_cell).map(highest);
    cells
        .flat_map(|height| std::iter::repeat_n(height, cells_per_step))
        .collect()
}

/// Returns the character for row `line` of a bar in a plot of `lines` rows, counting from the
/// bottom. A measured 0 is drawn as the lowest bar.
fn bar(height: f64, line: u16, lines: u16) -> char {
    let eighths = (height * f64::from(8 * lines)).round().max(1.0) as usize;
    BARS[eighths.saturating_sub(usize::from(8 * line)).min(8)]
}
