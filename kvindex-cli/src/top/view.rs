//! State of the view: sort order, filter, visible sections, pause and selected row.

use clap::ValueEnum;
use kvindex_client::v1::TrustState;
use ratatui::widgets::TableState;
use std::cmp::Ordering;

use super::board::{Dashboard, WorkerRow};

/// Column to sort the workers by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Column {
    /// By ID
    Engine,
    /// By model, then ID
    Model,
    /// Least trusted first
    Trust,
    /// Highest lag first
    Lag,
    /// Most blocks first
    Blocks,
    /// Most event batches per second first
    Batches,
}

impl Column {
    /// Returns the next column, wrapping around after the last.
    pub(super) fn next(self) -> Self {
        let all = Self::value_variants();
        let at = all.iter().position(|column| *column == self).unwrap_or(0);
        all.get(at + 1).or(all.first()).copied().unwrap_or(self)
    }

    pub(super) fn name(self) -> &'static str {
        self.into()
    }

    fn order(self, one: &WorkerRow, other: &WorkerRow) -> Ordering {
        let rate = |row: &WorkerRow| row.batches_per_s.unwrap_or(-1.0);
        match self {
            Self::Engine => Ordering::Equal,
            Self::Model => one.model.cmp(&other.model),
            Self::Trust => trust_rank(other).cmp(&trust_rank(one)),
            Self::Lag => other.lag_ms.cmp(&one.lag_ms),
            Self::Blocks => other.blocks.cmp(&one.blocks),
            Self::Batches => rate(other).total_cmp(&rate(one)),
        }
        .then_with(|| (&one.worker_id, one.dp_rank).cmp(&(&other.worker_id, other.dp_rank)))
    }
}

/// Returns a sort key for the row's trust state: how reliable the index's view of that cache is. 0
/// is fully trusted.
fn trust_rank(row: &WorkerRow) -> u8 {
    match row.trust {
        TrustState::Live if row.reason.is_empty() => 0,
        TrustState::Live => 1,
        TrustState::Pending => 2,
        TrustState::Partial => 3,
        TrustState::Suspect | TrustState::Unspecified => 4,
    }
}

/// State of the view.
#[derive(Debug, Clone)]
pub(super) struct View {
    pub(super) sort: Column,
    pub(super) reversed: bool,
    pub(super) filter: String,
    /// Whether the filter is being entered.
    pub(super) typing: bool,
    pub(super) paused: bool,
    pub(super) help: bool,
    pub(super) shows_workers: bool,
    pub(super) shows_shards: bool,
    pub(super) shows_hot: bool,
    /// Selected row and scroll position.
    pub(super) cursor: TableState,
}

impl View {
    pub(super) fn new(sort: Column, filter: String) -> Self {
        Self {
            sort,
            reversed: false,
            filter,
            typing: false,
            paused: false,
            help: false,
            shows_workers: true,
            shows_shards: true,
            shows_hot: true,
            cursor: TableState::new().with_selected(0),
        }
    }

    /// Returns the rows to show, in order.
    pub(super) fn rows<'a>(&self, board: &'a Dashboard) -> Vec<&'a WorkerRow> {
        let filter = self.filter.to_lowercase();
        let has = |text: &str| text.to_lowercase().contains(&filter);
        let wanted = |row: &&WorkerRow| {
            has(&row.worker_id) || has(&row.model) || has(&row.tenant) || has(row.trust_text())
        };
        let mut rows: Vec<&WorkerRow> = board.workers.iter().filter(wanted).collect();
        rows.sort_by(|one, other| self.sort.order(one, other));
        if self.reversed {
            rows.reverse();
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(id: &str, trust: TrustState, lag_ms: u64, blocks: u64) -> WorkerRow {
        WorkerRow {
            worker_id: id.into(),
            model: "Llama".into(),
            trust,
            lag_ms,
            blocks,
            ..WorkerRow::default()
        }
    }

    #[test]
    fn rows_are_sorted_by_column_then_by_name() {
        let workers = vec![
            row("c", TrustState::Live, 5, 9),
            row("a", TrustState::Live, 0, 7),
            row("b", TrustState::Suspect, 0, 9),
        ];
        let board = Dashboard {
            workers,
            ..Dashboard::default()
        };
        let mut view = View::new(Column::Engine, String::new());
        let mut names = |sort, reversed, filter: &str| {
            view.sort = sort;
            view.reversed = reversed;
            view.filter = filter.into();
            view.rows(&board)
                .iter()
                .map(|row| row.worker_id.as_str())
                .collect::<String>()
        };
        assert_eq!(names(Column::Engine, false, ""), "abc");
        assert_eq!(names(Column::Engine, true, ""), "cba");
        assert_eq!(names(Column::Lag, false, ""), "cab");
        assert_eq!(names(Column::Blocks, false, ""), "bca");
        assert_eq!(names(Column::Trust, false, ""), "bac");
        assert_eq!(names(Column::Engine, false, "SUSP"), "b");
        assert_eq!(names(Column::Engine, false, "llama"), "abc");
        assert_eq!(names(Column::Engine, false, "none"), "");
    }

    #[test]
    fn next_cycles_through_all_columns() {
        let mut seen = vec![Column::Engine];
        while seen.last().map(|last| last.next()) != Some(Column::Engine) {
            seen.extend(seen.last().map(|last| last.next()));
            assert!(seen.len() <= Column::value_variants().len());
        }
        assert_eq!(seen, Column::value_variants());
    }
}
