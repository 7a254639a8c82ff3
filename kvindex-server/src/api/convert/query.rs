//! Validated queries. They borrow from the protocol message, so that token ids are hashed without
//! copying.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvindex_core::limits::{MAX_BLOCK_SIZE, MAX_NAME_BYTES, MAX_SALT_BYTES};
use kvindex_core::query::{PromptItem, Tokens};
use kvindex_core::{EngineBlockHash, Filter, Prompt, Query, SequenceHash};
use kvindex_proto::v1;

use crate::access::{Caller, Right};
use crate::api::error::{ApiError, ApiErrorKind};
use crate::config::ApiLimits;
use crate::node::Node;

/// Maximum number of multimodal items in a prompt. Real prompts contain a few hundred images at
/// most.
pub(crate) const MAX_ITEMS: usize = 4096;

/// Maximum number of tokens that a prompt's multimodal items cover in total, as a multiple of the
/// prompt's length. Items do not normally overlap, so the ratio is usually at most 1.
const MAX_ITEM_COVERAGE: u64 = 4;

/// Number of detailed matches in the answer to a `Match` without `top_k`. Each costs several times
/// as much as its short form.
const DEFAULT_TOP_K: u32 = 16;

/// A validated query.
#[derive(Debug)]
pub(crate) struct ValidatedQuery<'a> {
    prompt: &'a v1::Prompt,
    /// Tenant whose workers are matched.
    pub(crate) tenant: &'a str,
    /// The resolved model name, if the prompt names an alias or an adapter.
    model_name: Option<Arc<str>>,
    /// The adapter that the prompt's `model` names.
    named_adapter: Option<Arc<str>>,
    /// The LoRA adapter: the prompt's `lora_name`, or its `model` if that names one.
    adapter: Option<&'a str>,
    form: PromptForm<'a>,
    items: Vec<PromptItem<'a>>,
    candidates: Vec<&'a str>,
    labels: Vec<(&'a str, &'a str)>,
    role: Option<&'a str>,
    pd_group: Option<&'a str>,
    tier: Option<&'a str>,
    /// Maximum number of workers to return.
    pub(crate) top_k: Option<usize>,
    /// Minimum number of matched blocks.
    pub(crate) min_blocks: usize,
    /// Whether to return the best workers of each P/D group.
    pub(crate) group_rollup: bool,
    /// Whether to return the match length of every worker, without the details of a full match.
    lengths: bool,
}

#[derive(Debug)]
enum PromptForm<'a> {
    Ids(&'a [u32]),
    LeBytes(&'a [u8]),
    Sequence(Vec<SequenceHash>),
    Engine(Vec<EngineBlockHash>),
}

impl<'a> ValidatedQuery<'a> {
    pub(crate) fn from_match(
        request: &'a v1::MatchRequest,
        limits: &ApiLimits,
        caller: &'a Caller,
    ) -> Result<Self, ApiError> {
        let prompt = request.prompt.as_ref();
        let mut validated = Self::new(
            prompt,
            &request.candidates,
            &request.labels,
            limits,
            caller,
            Right::Read,
        )?;
        validated.role = checked_name("role", request.role.as_deref())?;
        validated.pd_group = checked_name("pd_group", request.pd_group.as_deref())?;
        validated.tier = checked_name("tier", request.tier.as_deref())?;
        validated.top_k = count(request.top_k.or(Some(DEFAULT_TOP_K)));
        validated.min_blocks = request.min_matched_blocks as usize;
        validated.group_rollup = request.group_rollup;
        validated.lengths = request.lengths.unwrap_or(true);
        Ok(validated)
    }

    pub(crate) fn from_explain(
        request: &'a v1::ExplainRequest,
        limits: &ApiLimits,
        caller: &'a Caller,
    ) -> Result<Self, ApiError> {
        let prompt = request.prompt.as_ref();
        let mut validated = Self::new(
            prompt,
            &request.candidates,
            &request.labels,
            limits,
            caller,
            Right::Read,
        )?;
        validated.role = checked_name("role", request.role.as_deref())?;
        validated.pd_group = checked_name("pd_group", request.pd_group.as_deref())?;
        validated.tier = checked_name("tier", request.tier.as_deref())?;
        validated.top_k = count(request.top_k);
        Ok(validated)
    }

    /// Validates the prompt of a `Schedule` call, and returns a query without worker filters.
    pub(crate) fn from_prompt(
        prompt: &'a v1::Prompt,
        limits: &ApiLimits,
        caller: &'a Caller,
    ) -> Result<Self, ApiError> {
        Self::new(
            Some(prompt),
            &[],
            const { &BTreeMap::new() },
            limits,
            caller,
            Right::Schedule,
        )
    }

    fn new(
        prompt: Option<&'a v1::Prompt>,
        candidates: &'a [String],
        labels: &'a BTreeMap<String, String>,
        limits: &ApiLimits,
        caller: &'a Caller,
        right: Right,
    ) -> Result<Self, ApiError> {
        let prompt = prompt.ok_or_else(|| ApiError::invalid("prompt", "is required"))?;
        let tenant = caller.tenant(right, &prompt.tenant)?;
        if candidates.len() > limits.candidates {
            let found = candidates.len();
            let limit = limits.candidates;
            return Err(ApiError::over_limit(
                "candidates",
                "candidates",
                found,
                limit,
            ));
        }
        if labels.len() > limits.candidates {
            return Err(ApiError::over_limit(
                "labels",
                "labels",
                labels.len(),
                limits.candidates,
            ));
        }
        let form = parse_prompt_form(prompt, limits).map_err(|error| error.within("prompt"))?;
        let items = parse_items(prompt, &form).map_err(|error| error.within("prompt"))?;
        Ok(Self {
            prompt,
            tenant,
            model_name: None,
            named_adapter: None,
            adapter: not_empty(prompt.lora_name.as_deref()),
            form,
            items,
            candidates: candidates.iter().map(String::as_str).collect(),
            labels: labels
                .iter()
                .map(|(key, value)| (key.as_str(), value.as_str()))
                .collect(),
            role: None,
            pd_group: None,
            tier: None,
            top_k: None,
            min_blocks: 0,
            group_rollup: false,
            lengths: false,
        })
    }

    /// Resolves a model alias, so that the query matches that model's workers.
    pub(crate) fn resolve_alias(self, node: &Node) -> Self {
        Self {
            model_name: node.model_of_alias(self.tenant, &self.prompt.model),
            ..self
        }
    }

    /// Resolves the prompt's model as an engine does: it may be an alias, or an adapter. Beside a
    /// `lora_name`, it is never an adapter.
    pub(crate) fn resolve_model(self, node: &Node) -> Self {
        if self.adapter.is_some() {
            return self.resolve_alias(node);
        }
        match node.resolve_name(self.tenant, &self.prompt.model) {
            Some(named) => Self {
                model_name: Some(named.model),
                named_adapter: named.adapter,
                ..self
            },
            None => self,
        }
    }

    /// Returns the query for the index.
    pub(crate) fn query(&self) -> Query<'_> {
        let prompt = match &self.form {
            PromptForm::Ids(ids) => self.tokens(Tokens::Ids(ids)),
            PromptForm::LeBytes(bytes) => self.tokens(Tokens::LeBytes(bytes)),
            PromptForm::Sequence(hashes) => Prompt::SequenceHashes(hashes),
            PromptForm::Engine(hashes) => Prompt::EngineHashes(hashes),
        };
        let mut query = Query::new(
            self.model_name.as_deref().unwrap_or(&self.prompt.model),
            prompt,
        )
        .with_tenant(self.tenant)
        .with_lora(self.adapter.or(self.named_adapter.as_deref()))
        .with_block_size((self.prompt.block_size > 0).then_some(self.prompt.block_size))
        .with_filter(
            Filter::default()
                .with_candidates(&self.candidates)
                .with_role(self.role)
                .with_pd_group(self.pd_group)
                .with_labels(&self.labels)
                .with_tier(self.tier),
        )
        .with_min_blocks(self.min_blocks)
        .with_stamp_lengths(self.lengths);
        query.top_k = self.top_k;
        query
    }

    fn tokens<'b>(&'b self, tokens: Tokens<'b>) -> Prompt<'b> {
        Prompt::tokens(
            tokens,
            not_empty(self.prompt.cache_salt.as_deref()),
            &self.items,
        )
    }
}

/// Returns the prompt in the form in which it was sent.
///
/// # Errors
/// Returns an error unless exactly one form is given, within its limits.
fn parse_prompt_form<'a>(
    prompt: &'a v1::Prompt,
    limits: &ApiLimits,
) -> Result<PromptForm<'a>, ApiError> {
    if prompt.model.is_empty() {
        return Err(ApiError::invalid("model", "is required"));
    }
    if prompt.block_size > MAX_BLOCK_SIZE {
        let message = format!("is {}, the limit is {MAX_BLOCK_SIZE}", prompt.block_size);
        return Err(ApiError::invalid("block_size", message));
    }
    checked_name("lora_name", prompt.lora_name.as_deref())?;
    checked_text("cache_salt", prompt.cache_salt.as_deref(), MAX_SALT_BYTES)?;
    let forms = [
        ("token_ids", prompt.token_ids.len()),
        ("token_ids_le", prompt.token_ids_le.len()),
        ("sequence_hashes", prompt.sequence_hashes.len()),
        ("engine_block_hashes", prompt.engine_block_hashes.len()),
    ];
    let mut given = forms.iter().filter(|(_, len)| *len > 0);
    let (field, len) = match (given.next(), given.next()) {
        (Some(form), None) => *form,
        (None, _) => {
            let message =
                "give one of token_ids, token_ids_le, sequence_hashes, engine_block_hashes";
            return Err(ApiError::new(ApiErrorKind::Invalid, message));
        }
        (Some((first, _)), Some((second, _))) => {
            let message = format!("give one form of the prompt, not both {first} and {second}");
            return Err(ApiError::invalid(*second, message));
        }
    };
    let form = match field {
        "token_ids" => PromptForm::Ids(&prompt.token_ids),
        "token_ids_le" => PromptForm::LeBytes(&prompt.token_ids_le),
        "sequence_hashes" => PromptForm::Sequence(
            prompt
                .sequence_hashes
                .iter()
                .map(|h| SequenceHash(*h))
                .collect(),
        ),
        _ => PromptForm::Engine(
            prompt
                .engine_block_hashes
                .iter()
                .map(|h| EngineBlockHash(*h))
                .collect(),
        ),
    };
    let tokens = match &form {
        PromptForm::Ids(_) => len,
        PromptForm::LeBytes(_) if len % 4 != 0 => {
            let message =
                format!("{len} bytes is not a multiple of 4; each token is a little-endian u32");
            return Err(ApiError::invalid(field, message));
        }
        PromptForm::LeBytes(_) => len / 4,
        PromptForm::Sequence(_) | PromptForm::Engine(_) if prompt.block_size == 0 => {
            return Err(ApiError::invalid(
                "block_size",
                format!("is required with {field}"),
            ));
        }
        PromptForm::Sequence(_) | PromptForm::Engine(_) => {
            len.saturating_mul(prompt.block_size as usize)
        }
    };
    if tokens > limits.prompt_tokens {
        return Err(ApiError::over_limit(
            field,
            "tokens",
            tokens,
            limits.prompt_tokens,
        ));
    }
    Ok(form)
}

fn parse_items<'a>(
    prompt: &'a v1::Prompt,
    form: &PromptForm<'_>,
) -> Result<Vec<PromptItem<'a>>, ApiError> {
    if matches!(form, PromptForm::Sequence(_) | PromptForm::Engine(_)) {
        if !prompt.items.is_empty() {
            return Err(ApiError::invalid(
                "items",
                "are only allowed with tokens; hashes already include them",
            ));
        }
        if not_empty(prompt.cache_salt.as_deref()).is_some() {
            return Err(ApiError::invalid(
                "cache_salt",
                "is only allowed with tokens; hashes already include it",
            ));
        }
    }
    if prompt.items.len() > MAX_ITEMS {
        return Err(ApiError::over_limit(
            "items",
            "items",
            prompt.items.len(),
            MAX_ITEMS,
        ));
    }
    for (i, item) in prompt.items.iter().enumerate() {
        if item.identifier.is_empty() {
            return Err(ApiError::invalid(
                format!("items[{i}].identifier"),
                "is required",
            ));
        }
        if item.identifier.len() > MAX_NAME_BYTES {
            let field = format!("items[{i}].identifier");
            let found = item.identifier.len();
            return Err(ApiError::over_limit(field, "bytes", found, MAX_NAME_BYTES));
        }
        if item.length == 0 || item.offset.checked_add(item.length).is_none() {
            let message = format!(
                "offset {} and length {} are not a valid range",
                item.offset, item.length
            );
            return Err(ApiError::invalid(format!("items[{i}].length"), message));
        }
    }
    check_item_coverage(prompt, form)?;
    let item =
        |item: &'a v1::PromptItem| PromptItem::new(&item.identifier, item.offset, item.length);
    Ok(prompt.items.iter().map(item).collect())
}

/// Limits the total length of the items, because each block is hashed with every item that overlaps
/// it.
fn check_item_coverage(prompt: &v1::Prompt, form: &PromptForm<'_>) -> Result<(), ApiError> {
    let tokens = match form {
        PromptForm::Ids(ids) => ids.len() as u64,
        PromptForm::LeBytes(bytes) => bytes.len() as u64 / 4,
        PromptForm::Sequence(_) | PromptForm::Engine(_) => return Ok(()),
    };
    let within = |item: &v1::PromptItem| {
        let end = item.offset.saturating_add(item.length).min(tokens);
        end.saturating_sub(item.offset)
    };
    let covered = prompt.items.iter().map(within).fold(0, u64::saturating_add);
    let limit = tokens.saturating_mul(MAX_ITEM_COVERAGE);
    if covered > limit {
        let to_usize = |value: u64| usize::try_from(value).unwrap_or(usize::MAX);
        return Err(ApiError::over_limit(
            "items",
            "tokens covered",
            to_usize(covered),
            to_usize(limit),
        ));
    }
    Ok(())
}

fn checked_name<'a>(field: &str, name: Option<&'a str>) -> Result<Option<&'a str>, ApiError> {
    checked_text(field, name, MAX_NAME_BYTES)
}

fn checked_text<'a>(
    field: &str,
    text: Option<&'a str>,
    limit: usize,
) -> Result<Option<&'a str>, ApiError> {
    match not_empty(text) {
        Some(text) if text.len() > limit => {
            Err(ApiError::over_limit(field, "bytes", text.len(), limit))
        }
        text => Ok(text),
    }
}

fn not_empty(text: Option<&str>) -> Option<&str> {
    text.filter(|text| !text.is_empty())
}

fn count(number: Option<u32>) -> Option<usize> {
    number.filter(|k| *k > 0).map(|k| k as usize)
}
