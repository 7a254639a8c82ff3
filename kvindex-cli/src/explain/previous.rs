//! `explain --previous`: shows what has changed between two requests, and how many cached tokens
//! that costs.

use kvindex_client::{Client, v1};
use kvindex_core::query::Tokens;
use kvindex_engines::HYBRID_LIMIT;
use serde::Serialize;
use std::process::ExitCode;

use super::changes::{self, ComparedRequest, FieldChange};
use super::excerpt::Excerpt;
use super::{ExplainArgs, engine_block_size, explain, text_width, tree};
use crate::connect::with_client;
use crate::output::Output;
use crate::paint::OutputStyle;
use crate::prompt::{self, PromptInput};
use crate::wrap::wrapped;
use crate::{failure, output, printable};

/// The result of the comparison.
#[derive(Debug, Serialize)]
struct Comparison {
    changes: Vec<FieldChange>,
    /// The token-level comparison, or `None` unless an engine rendered both requests.
    prompts: Option<PromptComparison>,
    /// Why `prompts` is missing.
    problem: Option<String>,
}

/// A token-level comparison of the two rendered prompts.
#[derive(Debug, Serialize)]
struct PromptComparison {
    previous_tokens: usize,
    tokens: usize,
    /// Length of the common prefix, which is also the position of the first difference. 0 if
    /// `has_other_cache` is set.
    common_tokens: usize,
    /// Number of tokens from the first difference to the end of the shorter prompt. An unchanged
    /// request would have found them cached.
    lost_tokens: usize,
    /// The engine's block size, in tokens; `None` if the node does not know it.
    block_size: Option<usize>,
    /// Whether the engine may reuse less than the common prefix; see [`HYBRID_LIMIT`].
    hybrid_model: bool,
    /// Whether the model, the LoRA adapter or the cache salt differs, so that the requests cannot
    /// share cached blocks.
    has_other_cache: bool,
    /// The first differing token of the current request.
    difference: Option<Excerpt>,
    /// Why the result is an estimate, if only part of a request was rendered.
    estimate: Option<String>,
    /// What the workers hold of the common prefix. Only set if no token is lost to a change,
    /// because the cause of a miss is then in the caches.
    caches: Option<v1::ExplainResponse>,
}

pub(super) fn run(args: &ExplainArgs, path: &str, format: Output) -> anyhow::Result<ExitCode> {
    let PromptInput::Request(request) = args.prompt.input()? else {
        return Err(failure::usage(
            "--request: must be a JSON object to be compared with --previous",
        ));
    };
    let previous = prompt::read_text("--previous", path)?;
    let read = |flag: &str, json: &str| {
        ComparedRequest::read(json, args.prompt.api)
            .map_err(|error| failure::usage(format!("{flag}: {error}")))
    };
    let changes = changes::between(
        &read("--previous", &previous)?,
        &read("--request", &request)?,
    );
    let prompts = with_client(&args.server, async |client| {
        compare_prompts(args, &client, &previous, &request).await
    });
    let comparison = Comparison {
        changes,
        problem: prompts.as_ref().err().map(failure::cause),
        prompts: prompts.ok(),
    };
    match format {
        Output::Json => output::json_line(&comparison)?,
        Output::Table => {
            output::line(&comparison.text(text_width()))?;
            if let Some(caches) = comparison.prompts.and_then(|prompts| prompts.caches) {
                let lead = "These are the caches now, which the request itself may have filled. \
                            A removal between the two requests explains the miss, if that engine \
                            served the request and had the block on no other tier.";
                output::line(&format!("\n{}\n", wrapped(lead, text_width()).join("\n")))?;
                output::coloured(&tree::draw(&caches, &OutputStyle::for_stdout()))?;
                super::print_history(&caches)?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn compare_prompts(
    args: &ExplainArgs,
    client: &Client,
    previous: &str,
    request: &str,
) -> anyhow::Result<PromptComparison> {
    let converter = args.prompt.converter(client, &args.server);
    let old = converter
        .message(PromptInput::Request(previous.into()))
        .await?;
    let new = converter
        .message(PromptInput::Request(request.into()))
        .await?;
    let old_ids = Tokens::LeBytes(&old.prompt.token_ids_le).to_vec();
    let new_ids = Tokens::LeBytes(&new.prompt.token_ids_le).to_vec();
    let has_other_cache = old.prompt.model != new.prompt.model
        || old.prompt.lora_name != new.prompt.lora_name
        || old.prompt.cache_salt != new.prompt.cache_salt;
    let mut common_tokens = 0;
    if !has_other_cache {
        let pairs = old_ids.iter().zip(&new_ids);
        common_tokens = pairs.take_while(|(old, new)| old == new).count();
        if let Some(offset) = first_other_item(&old.prompt.items, &new.prompt.items) {
            common_tokens = common_tokens.min(offset);
        }
    }
    let lost_tokens = old_ids.len().min(new_ids.len()) - common_tokens;
    let mut difference = None;
    if lost_tokens > 0 && !has_other_cache {
        let token = common_tokens..common_tokens + 1;
        difference = Some(Excerpt::fetch(&converter, request, &new.prompt, token).await);
    }
    let shorter = if old_ids.len() < new_ids.len() {
        old.prompt
    } else {
        new.prompt
    };
    let explained = explain(args, client, shorter).await;
    let block_size = explained.as_ref().ok().and_then(engine_block_size);
    let hybrid_model = explained
        .as_ref()
        .is_ok_and(|response| response.hybrid_model);
    let mut caches = None;
    if lost_tokens == 0 {
        match explained.and_then(unless_no_match) {
            Ok(response) => caches = Some(response),
            Err(error) => eprintln!(
                "warning: cannot show the caches: {}",
                printable::name(&failure::cause(&error))
            ),
        }
    }
    Ok(PromptComparison {
        previous_tokens: old_ids.len(),
        tokens: new_ids.len(),
        common_tokens,
        lost_tokens,
        block_size,
        hybrid_model,
        has_other_cache,
        difference,
        estimate: new.estimate.or(old.estimate),
        caches,
    })
}

/// Fails if no worker can match the explained prompt.
fn unless_no_match(response: v1::ExplainResponse) -> anyhow::Result<v1::ExplainResponse> {
    failure::check_no_match(response.no_match.clone())?;
    Ok(response)
}

/// Returns the token offset of the first multimodal item that differs between the prompts. Token
/// IDs cannot show this, because different images use the same placeholder tokens.
fn first_other_item(old: &[v1::PromptItem], new: &[v1::PromptItem]) -> Option<usize> {
    let common = old
        .iter()
        .zip(new)
        .take_while(|(old, new)| old == new)
        .count();
    let others = old.get(common).into_iter().chain(new.get(common));
    others.map(|item| item.offset as usize).min()
}

impl Comparison {
    fn text(&self, width: usize) -> String {
        let mut paragraphs: Vec<_> = self.changes.iter().map(FieldChange::lines).collect();
        if paragraphs.is_empty() {
            let text =
                "No field has changed: the request repeats the previous one, or appends messages.";
            paragraphs.push(wrapped(text, width));
        }
        if let Some(prompts) = &self.prompts {
            paragraphs.push(prompts.lines(width));
        }
        if let Some(problem) = &self.problem {
            let text = format!("Counting the lost tokens needs a node and an engine: {problem}.");
            paragraphs.push(wrapped(&printable::name(&text), width));
        }
        paragraphs
            .iter()
            .map(|lines| lines.join("\n"))
            .collect::<Vec<_>>()
            .join("\n\n")
    }
}

impl PromptComparison {
    /// Returns what an engine reuses of the common prefix.
    fn rounding_text(&self) -> String {
        match self.block_size {
            None => "The engine's block size is not known. It reuses only whole blocks.".into(),
            Some(size) if self.common_tokens < size => format!(
                "The shared text is shorter than a block of {size} tokens, so an engine reuses none of it."
            ),
            Some(size) => format!(
                "In whole blocks of {size} tokens, an engine reuses {}{}.",
                if self.hybrid_model { "at most " } else { "" },
                self.common_tokens / size * size
            ),
        }
    }

    fn lines(&self, width: usize) -> Vec<String> {
        let Self {
            previous_tokens,
            tokens,
            common_tokens,
            lost_tokens,
            ..
        } = self;
        let mut lines = Vec::new();
        if let Some(difference) = &self.difference {
            let lead = format!("The prompts differ from token {common_tokens} on");
            lines = difference.lines(&lead, "differs", width);
        }
        let shorter = common_tokens + lost_tokens;
        let fills_no_block = self.block_size.is_some_and(|size| *common_tokens < size);
        let result = if self.has_other_cache {
            format!(
                "Another model, adapter or cache salt has its own cache, so all {shorter} are lost."
            )
        } else if *lost_tokens > 0 {
            format!(
                "Only the first {common_tokens} are the same, so {lost_tokens} of the {shorter} are lost. {}",
                self.rounding_text()
            )
        } else if fills_no_block || self.hybrid_model {
            format!(
                "The first {shorter} are the same, so none is lost to a change. {}",
                self.rounding_text()
            )
        } else {
            format!(
                "The first {shorter} are the same, so none is lost to a change. If the request missed anyway, its \
                 engine had evicted the prefix, or never had it."
            )
        };
        let mut text = format!(
            "The previous prompt has {previous_tokens} tokens, and this one {tokens}. {result}"
        );
        if self.hybrid_model && !self.has_other_cache && !fills_no_block {
            text += &format!(" {HYBRID_LIMIT}");
        }
        if let Some(reason) = &self.estimate {
            text += &format!(" This is an estimate: {reason}.");
        }
        lines.extend(wrapped(&printable::name(&text), width));
        lines
    }
}
