//! Draws the response to `explain` as a tree. The trunk is the prompt, from its start at the bottom
//! to its end at the top. Each worker branches off where its match ends, with the reason.

use kvindex_client::v1::{self, TrustState};
use unicode_width::UnicodeWidthStr;

use super::bar;
use crate::paint::{Colour, OutputStyle};
use crate::printable;
use crate::tables;
use crate::units::counted;
use crate::wrap::wrapped;

/// Maximum lines with worker names per branch. Further workers are only counted.
const NAME_LINES: usize = 4;

pub(super) fn draw(response: &v1::ExplainResponse, paint: &OutputStyle) -> String {
    let summary = format!(
        "prompt of {}{}",
        counted(response.prompt_tokens, "token"),
        tables::timing(response.timing.as_ref())
    );
    let tree = Tree {
        prompt: response.prompt_tokens,
        paint,
    };
    let mut lines = vec![
        paint.coloured(Colour::Bold, &summary) + &tables::pool_line(response.pool.as_ref()),
        tree.legend(response),
        String::new(),
    ];
    lines.push(tree.marker_line(tree.prompt, '┬', "end of the prompt"));
    for branch in branches(&response.workers) {
        lines.push(tree.trunk_line(""));
        tree.branch(&branch, &mut lines);
    }
    lines.push(tree.trunk_line(""));
    lines.push(tree.marker_line(0, '┴', "start of the prompt"));
    lines
        .iter()
        .map(|line| line.trim_end())
        .collect::<Vec<_>>()
        .join("\n")
}

/// Workers whose match ends at the same token for the same reason.
type Branch<'a> = Vec<&'a v1::WorkerExplanation>;

/// Groups workers that differ only in name and address. The longest match comes first.
fn branches(workers: &[v1::WorkerExplanation]) -> Vec<Branch<'_>> {
    let mut sorted: Vec<&v1::WorkerExplanation> = workers.iter().collect();
    sorted.sort_by_key(|worker| std::cmp::Reverse(match_length(worker)));
    let mut branches: Vec<Branch<'_>> = Vec::new();
    for worker in sorted {
        let depth = match_length(worker);
        // Workers are sorted by match length (`depth`), so only the last branches can have the same
        // length as this worker.
        let same = branches
            .iter_mut()
            .rev()
            .take_while(|branch| {
                branch
                    .first()
                    .is_some_and(|first| match_length(first) == depth)
            })
            .find(|branch| {
                branch
                    .first()
                    .is_some_and(|first| same_branch(first, worker))
            });
        match same {
            Some(branch) => branch.push(worker),
            None => branches.push(vec![worker]),
        }
    }
    branches
}

fn same_branch(one: &v1::WorkerExplanation, other: &v1::WorkerExplanation) -> bool {
    let (Some(mine), Some(theirs)) = (&one.matched, &other.matched) else {
        return false;
    };
    fn trust_key(matched: &v1::WorkerMatch) -> Option<(TrustState, &str)> {
        matched
            .trust
            .as_ref()
            .map(|trust| (trust.state(), trust.reason.as_str()))
    }
    (
        one.prompt_blocks,
        one.broke_at,
        one.held_beyond,
        &one.detail,
        one.at_ms,
    ) == (
        other.prompt_blocks,
        other.broke_at,
        other.held_beyond,
        &other.detail,
        other.at_ms,
    ) && (
        mine.matched_blocks,
        mine.block_size,
        &mine.tiers,
        &mine.doubts,
    ) == (
        theirs.matched_blocks,
        theirs.block_size,
        &theirs.tiers,
        &theirs.doubts,
    ) && mine.with_pool_tokens == theirs.with_pool_tokens
        && trust_key(mine) == trust_key(theirs)
}

fn match_length(worker: &v1::WorkerExplanation) -> u64 {
    worker
        .matched
        .as_ref()
        .map_or(0, |matched| matched.matched_tokens)
}

/// Drawing parameters shared by all branches.
struct Tree<'a> {
    prompt: u64,
    paint: &'a OutputStyle,
}

impl Tree<'_> {
    /// Returns the width of the numbers left of the trunk.
    fn margin(&self) -> usize {
        self.prompt.to_string().len() + 1
    }

    /// Returns the width right of the trunk.
    fn text_width(&self) -> usize {
        self.paint.width.saturating_sub(self.margin() + 4).max(20)
    }

    /// Returns a line with a number left of the trunk and a text right of it.
    fn marker_line(&self, tokens: u64, marker: char, text: &str) -> String {
        format!("{tokens:>width$} {marker} {text}", width = self.margin())
    }

    /// Returns a line with a text right of the trunk.
    fn trunk_line(&self, text: &str) -> String {
        format!("{:width$} │  {text}", "", width = self.margin())
    }

    /// Returns the legend for the tiers that appear in the response.
    fn legend(&self, response: &v1::ExplainResponse) -> String {
        let mut tiers: Vec<&str> = Vec::new();
        for tier in response
            .workers
            .iter()
            .filter_map(|w| w.matched.as_ref())
            .flat_map(|m| &m.tiers)
        {
            if !tiers.contains(&tier.tier.as_str()) {
                tiers.push(&tier.tier);
            }
        }
        let mut legend = String::from("in the bars: ");
        for tier in tiers {
            let (letter, colour) = bar::letter(tier);
            let letter = self.paint.coloured(colour, &letter.to_string());
            legend += &format!("{letter} {}, ", printable::name(tier));
        }
        legend + ". not cached"
    }

    fn branch(&self, branch: &Branch<'_>, lines: &mut Vec<String>) {
        let Some(first) = branch.first() else { return };
        let matched = first.matched.clone().unwrap_or_default();
        self.names(branch, &matched, lines);
        let cells = self.text_width().saturating_sub(8);
        let drawn = bar::bar(&matched, self.prompt, cells, self.paint);
        let share = tables::percentage(matched.matched_tokens, self.prompt);
        lines.push(self.trunk_line(&format!("[{drawn}] {share:>5}")));
        self.text(
            None,
            &(match_summary(first, &matched) + &tables::with_pool(&matched)),
            lines,
        );
        self.text(Some(Colour::Bold), &format!("why: {}", first.detail), lines);
        if let Some(trust) = matched
            .trust
            .as_ref()
            .filter(|trust| !trust.reason.is_empty())
        {
            self.text(
                Some(Colour::Yellow),
                &format!("trust: {}", trust.reason),
                lines,
            );
        }
        if !matched.doubts.is_empty() {
            self.text(
                Some(Colour::Yellow),
                &format!("doubts: {}", matched.doubt_names().join(", ")),
                lines,
            );
        }
    }

    /// Adds the line at which a branch leaves the trunk, with the names of its workers and their
    /// trust state. A long list of names wraps onto further lines.
    fn names(&self, branch: &Branch<'_>, matched: &v1::WorkerMatch, lines: &mut Vec<String>) {
        let named = branch
            .iter()
            .filter_map(|worker| worker.matched.as_ref())
            .map(|one| {
                let id = printable::name(&one.worker_id);
                match one.address.as_deref() {
                    Some(address) if branch.len() == 1 && address != one.worker_id => {
                        format!("{id} rank {}, {}", one.dp_rank, printable::name(address))
                    }
                    _ => format!("{id} rank {}", one.dp_rank),
                }
            });
        let named: Vec<String> = named.collect();
        let state = matched
            .trust
            .as_ref()
            .map_or(TrustState::Unspecified, v1::Trust::state);
        let word = tables::trust_name(matched.trust_state());
        let colour = match state {
            TrustState::Live => Colour::Green,
            TrustState::Suspect => Colour::Red,
            TrustState::Partial | TrustState::Pending => Colour::Yellow,
            TrustState::Unspecified => Colour::Dim,
        };
        let trusted = self.paint.coloured(colour, word);
        let depth = matched.matched_tokens;
        let margin = self.margin();
        let heads = wrapped(
            &named.join("; "),
            self.text_width().saturating_sub(word.width() + 2),
        );
        let last = heads.len().min(NAME_LINES).saturating_sub(1);
        for (index, head) in heads.iter().take(NAME_LINES).enumerate() {
            let mut head = self.paint.coloured(Colour::Bold, head);
            if index == last {
                head += &format!(", {trusted}");
            }
            lines.push(match index {
                0 => format!("{depth:>margin$} ├─ {head}"),
                _ => self.trunk_line(&head),
            });
        }
        if heads.len() > NAME_LINES {
            let all = branch.len();
            self.text(
                None,
                &format!("… {all} workers and ranks in all; --table lists each"),
                lines,
            );
        }
    }

    fn text(&self, colour: Option<Colour>, text: &str, lines: &mut Vec<String>) {
        for line in wrapped(&printable::name(text), self.text_width()) {
            lines.push(self.trunk_line(&match colour {
                Some(colour) => self.paint.coloured(colour, &line),
                None => line,
            }));
        }
    }
}

fn match_summary(worker: &v1::WorkerExplanation, matched: &v1::WorkerMatch) -> String {
    if matched.block_size == 0 {
        return "block size not known yet".into();
    }
    let mut text = format!(
        "{}, {} of {} of {}; {}",
        counted(matched.matched_tokens, "token"),
        matched.matched_blocks,
        counted(worker.prompt_blocks, "block"),
        counted(matched.block_size, "token"),
        tables::tiers(matched)
    );
    if worker.broke_at.is_some() && worker.held_beyond > 0 {
        let more = worker.held_beyond;
        let missing = matched.matched_tokens;
        text += &format!("; {more} more cached, but the block at token {missing} is missing");
    }
    text
}

#[cfg(test)]
mod tests;
