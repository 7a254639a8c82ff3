//! `explain --prompts`: sums up, over many prompts, how much the worker with the longest cached
//! prefix holds of each, and why the rest is missing.

use kvindex_client::v1;
use kvindex_core::hash::{HashScheme, ItemForm};
use kvindex_core::query::{PromptItem, Tokens};
use kvindex_core::{Prompt, Query, SequenceHash};
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use crate::tables::{cell, lines, percentage, table};

/// Token totals over many prompts. Each token is counted once, as cached or as missing.
#[derive(Debug, Default, Serialize)]
pub(super) struct Summary {
    pub(super) prompts: u64,
    /// Number of prompts that cannot match any worker, for example because they are shorter than
    /// one block.
    pub(super) no_match: u64,
    tokens: u64,
    cached_tokens: u64,
    /// Missing tokens, grouped by the reason for each prompt's first missing block. All later
    /// blocks are attributed to the same reason.
    missing_tokens: BTreeMap<MissingReason, u64>,
    /// Tokens in prefix blocks shared with an earlier prompt in the file. `cached_tokens` cannot
    /// show this reuse between prompts, because a prompt that was already sent to an engine matches
    /// its own cached blocks.
    repeated_tokens: u64,
    #[serde(skip)]
    seen_blocks: HashSet<SequenceHash>,
    /// Groups prompts by the token position at which they diverge from all earlier prompts. Each
    /// value is (total tokens after that position, line numbers of the prompts).
    #[serde(skip)]
    new_from: BTreeMap<u64, (u64, Vec<u64>)>,
}

/// Returns a prompt's block hashes. They include multimodal items, because different images use the
/// same placeholder tokens.
fn block_hashes(prompt: &v1::Prompt, block_size: u32) -> Vec<SequenceHash> {
    let mut items = Vec::new();
    for item in &prompt.items {
        items.push(PromptItem::new(&item.identifier, item.offset, item.length));
    }
    let tokens = Tokens::LeBytes(&prompt.token_ids_le);
    let scheme = HashScheme::default().with_items(ItemForm::WithOffset);
    Query::new("", Prompt::tokens(tokens, None, &items))
        .block_hashes(block_size, scheme)
        .into_owned()
}

impl Summary {
    /// Adds the prompt from line number `line`. Its token IDs must be packed in `token_ids_le`.
    pub(super) fn add(&mut self, line: u64, prompt: &v1::Prompt, response: &v1::ExplainResponse) {
        self.prompts += 1;
        self.tokens += response.prompt_tokens;
        if let Some(no_match) = &response.no_match {
            self.no_match += 1;
            return self.add_missing(no_match.reason().into(), response.prompt_tokens);
        }
        let Some(worker) = super::best_worker(response) else {
            return;
        };
        let Some(matched) = &worker.matched else {
            return;
        };
        self.compare_with_earlier(line, prompt, matched.block_size.max(1));
        self.cached_tokens += matched.matched_tokens;
        let in_blocks = match matched.block_size {
            0 => response.prompt_tokens,
            size => worker.prompt_blocks * u64::from(size),
        };
        self.add_missing(
            worker.reason().into(),
            in_blocks.saturating_sub(matched.matched_tokens),
        );
        self.add_missing(
            MissingReason::PARTIAL_BLOCK,
            response.prompt_tokens.saturating_sub(in_blocks),
        );
    }

    fn compare_with_earlier(&mut self, line: u64, prompt: &v1::Prompt, block_size: u32) {
        let mut repeated = 0;
        let mut new = 0;
        for hash in block_hashes(prompt, block_size) {
            let count = if self.seen_blocks.insert(hash) {
                &mut new
            } else {
                &mut repeated
            };
            *count += u64::from(block_size);
        }
        self.repeated_tokens += repeated;
        if new > 0 && self.prompts > 1 {
            let (tokens, lines) = self.new_from.entry(repeated).or_default();
            *tokens += new;
            lines.push(line);
        }
    }

    fn repetition_text(&self) -> String {
        let share = percentage(self.repeated_tokens, self.tokens);
        let mut text =
            format!("{share} of the tokens repeat the start of an earlier prompt in the file.");
        let frequent = self
            .new_from
            .iter()
            .filter(|(_, (_, lines))| lines.len() > 1);
        if let Some((position, (_, lines))) = frequent.max_by_key(|(_, (tokens, _))| tokens) {
            let count = lines.len();
            let examples = &lines[lines.len() - 2..];
            text += &format!(
                "\n{count} prompts differ from all earlier ones in the block at token {position}; compare lines {} and {}.",
                examples[0], examples[1]
            );
        }
        text
    }

    fn add_missing(&mut self, reason: MissingReason, tokens: u64) {
        if tokens > 0 {
            *self.missing_tokens.entry(reason).or_default() += tokens;
        }
    }

    pub(super) fn text(&self) -> String {
        let Self {
            prompts,
            tokens,
            cached_tokens,
            ..
        } = *self;
        let share = percentage(cached_tokens, tokens);
        let head = format!(
            "{prompts} prompts, {tokens} tokens; the best worker of each now holds {cached_tokens} ({share})"
        );
        let mut missing: Vec<_> = self.missing_tokens.iter().collect();
        if missing.is_empty() {
            return format!("{head}\n{}", self.repetition_text());
        }
        missing.sort_by_key(|(_, count)| Reverse(**count));
        let mut rows = table(&[">missing tokens", ">share", "why the match ends"]);
        for (reason, count) in missing {
            rows.add_row([
                cell(count),
                cell(percentage(*count, tokens)),
                cell(reason.description),
            ]);
        }
        format!("{head}\n\n{}\n\n{}", lines(&rows), self.repetition_text())
    }
}

/// Why tokens are not cached. JSON output uses `name`, and the table uses `description`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(transparent)]
struct MissingReason {
    name: &'static str,
    #[serde(skip)]
    description: &'static str,
}

impl MissingReason {
    const PARTIAL_BLOCK: Self = Self {
        name: "partial_block",
        description: "last block not full",
    };
}

impl From<v1::EndReason> for MissingReason {
    fn from(reason: v1::EndReason) -> Self {
        let name = reason.name();
        let description = match reason {
            v1::EndReason::NeverStored => "never stored",
            v1::EndReason::BeforeJournal => "unknown: new, or removed or evicted long ago",
            v1::EndReason::Removed => "removed by the engine (cache full)",
            v1::EndReason::Evicted => "evicted from the index (limits.max_index)",
            v1::EndReason::Cleared => "cache cleared",
            v1::EndReason::GenerationChanged => "engine restarted",
            v1::EndReason::LostInGap => "events lost",
            v1::EndReason::NoEvents => "no events from the engine yet",
            v1::EndReason::OtherNamespace => "cached with another adapter, salt or image",
            v1::EndReason::GroupLacks => "a KV-cache group of the hybrid model lacks its data",
            v1::EndReason::Complete | v1::EndReason::Unspecified => name,
        };
        Self { name, description }
    }
}

impl From<v1::NoMatchReason> for MissingReason {
    fn from(reason: v1::NoMatchReason) -> Self {
        let name = reason.name();
        let description = match reason {
            v1::NoMatchReason::ShortPrompt => "prompt shorter than one block",
            v1::NoMatchReason::UnknownModel
            | v1::NoMatchReason::FilteredOut
            | v1::NoMatchReason::UnknownAdapter
            | v1::NoMatchReason::OtherBlockSize
            | v1::NoMatchReason::Unspecified => name,
        };
        Self { name, description }
    }
}
