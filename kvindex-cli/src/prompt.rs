//! Flags of `match` and `explain` that define the prompt and select workers.

use anyhow::{Context, anyhow};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args};
use kvindex_client::v1::{self, PromptItem};
use kvindex_client::{CallError, Client, PromptHashes, PromptTokens};
use kvindex_core::limits::{MAX_BLOCK_SIZE, MAX_PROMPT_TOKENS};
use kvindex_core::worker::DEFAULT_TENANT;
use kvindex_engines::Api;
use kvindex_server::config::PoolConfig;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use strum::VariantArray;
use tokio::sync::OnceCell;
use tonic::Code;

use crate::connect::ServerArgs;
use crate::failure::{self, Failure};
use crate::{hashes, prefixes, printable};

/// Size limit of a file with token IDs: 12 bytes per token, enough for `4294967295,` and a space.
const MAX_FILE_BYTES: u64 = MAX_PROMPT_TOKENS as u64 * 12;

/// Defines the prompt.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("by").required(true).multiple(false)
    .args(["tokens", "tokens_file", "text", "text_file", "request", "prefix", "sequence_hashes", "engine_hashes"])))]
#[command(next_help_heading = "Prompt")]
pub(crate) struct PromptArgs {
    /// File with the JSON body of a request for an engine; - for standard input
    ///
    /// Accepts chat, completions, Responses, Messages and generate requests. An engine renders the
    /// prompt. Flags override the request's model, adapter, cache salt and images.
    #[arg(long, value_name = "PATH")]
    request: Option<String>,
    /// Prompt as token IDs, such as 1,2,3
    #[arg(long, value_name = "IDS")]
    tokens: Option<String>,
    /// File with token IDs; - for standard input
    ///
    /// A JSON array, or IDs separated by commas or white space.
    #[arg(long, value_name = "PATH")]
    tokens_file: Option<String>,
    /// Prompt of a completions request, as text; a chat needs --request, for its template
    #[arg(long)]
    text: Option<String>,
    /// File with the prompt as text; - for standard input
    #[arg(long, value_name = "PATH")]
    text_file: Option<String>,
    /// Request API; needed only for Messages requests without `system`, which look like chat
    #[arg(long, value_name = "NAME", value_parser = api_parser(),
        conflicts_with_all = ["tokens", "tokens_file", "text", "text_file", "prefix", "sequence_hashes", "engine_hashes"])]
    pub(crate) api: Option<Api>,
    /// A hot prefix, by the hash that `kvindex prefixes` prints
    #[arg(long, value_name = "HASH", value_parser = hashes::parse)]
    prefix: Option<u64>,
    /// Prompt as the sequence hashes of all its blocks, each 16 hexadecimal digits or decimal;
    /// requires --block-size
    #[arg(long, value_name = "HASHES", requires = "block_size")]
    sequence_hashes: Option<String>,
    /// Prompt as the engine's own block hashes, each 16 hexadecimal digits or decimal; requires
    /// --block-size
    #[arg(long, value_name = "HASHES", requires = "block_size")]
    engine_hashes: Option<String>,
    /// Model name; optional if the request has one, or the workers serve only one
    #[arg(long)]
    pub(crate) model: Option<String>,
    /// Tenant of the workers [default: default]
    #[arg(long)]
    tenant: Option<String>,
    /// LoRA adapter of the request
    #[arg(long, value_name = "NAME")]
    lora: Option<String>,
    /// Cache salt of the request
    #[arg(long, conflicts_with_all = ["prefix", "sequence_hashes", "engine_hashes"])]
    salt: Option<String>,
    /// Multimodal item: content hash, position of the first placeholder token, and number of
    /// placeholder tokens; repeatable
    #[arg(long = "item", value_name = "ID:OFFSET:LENGTH", value_parser = parse_item,
        conflicts_with_all = ["prefix", "sequence_hashes", "engine_hashes"])]
    items: Vec<PromptItem>,
    /// Tokens per block; if the prompt is given as tokens, show only workers with this block size
    #[arg(long, value_name = "TOKENS",
        value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_BLOCK_SIZE)))]
    block_size: Option<u32>,
}

/// Selects workers.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Filter")]
pub(crate) struct FilterArgs {
    /// Show only this worker, by ID, address or pod; repeatable
    #[arg(long = "worker", value_name = "ID")]
    pub(crate) candidates: Vec<String>,
    /// Show only workers with this role: prefill, decode or aggregate
    #[arg(long)]
    pub(crate) role: Option<String>,
    /// Show only workers of this P/D group
    #[arg(long)]
    pub(crate) group: Option<String>,
    /// Show only workers with this label; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<(String, String)>,
    /// Count only blocks on this tier: device, host, disk or external
    #[arg(long)]
    pub(crate) tier: Option<String>,
    /// Show only the best N workers
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) top: Option<u32>,
    /// Read consistency: local for the state of the queried node; lease or linearizable to include
    /// all writes acknowledged before the query [default: local]
    #[arg(long, value_name = "LEVEL", help_heading = "Filter")]
    pub(crate) consistency: Option<v1::Consistency>,
}

impl FilterArgs {
    pub(crate) fn labels(&self) -> BTreeMap<String, String> {
        self.labels.iter().cloned().collect()
    }
}

/// A prompt as the user gave it.
pub(crate) enum PromptInput {
    Tokens(Vec<u32>),
    Text(String),
    /// The JSON body of a request for an engine.
    Request(String),
    /// Identifies a hot prefix (one of the node's most queried prefixes) by the sequence hash of
    /// its last block. A sequence hash covers a block and all blocks before it.
    HotPrefix(u64),
    SequenceHashes(Vec<u64>),
    EngineHashes(Vec<u64>),
}

impl PromptInput {
    /// Parses an array of token IDs, a string, or a request. A request is passed to the node
    /// unparsed.
    fn from_json(json: &str) -> anyhow::Result<Self> {
        let parsed = match json.trim_start().chars().next() {
            Some('{') => Ok(Self::Request(json.into())),
            Some('"') => serde_json::from_str(json).map(Self::Text),
            _ => serde_json::from_str(json).map(Self::Tokens),
        };
        parsed.map_err(|error| {
            failure::usage(format!(
                "must be a request, a string or an array of token IDs: {error}"
            ))
        })
    }
}

/// The prompt for a query.
pub(crate) struct QueryPrompt {
    pub(crate) prompt: v1::Prompt,
    /// Why the prompt is an estimate, if it covers only part of the request.
    pub(crate) estimate: Option<String>,
}

/// The JSON output for a [`QueryPrompt`].
#[derive(Serialize)]
pub(crate) struct WithEstimate<'a, T> {
    #[serde(flatten)]
    pub(crate) response: &'a T,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) estimate: Option<String>,
}

/// Converts the user's input to the `v1::Prompt` message of a query, calling the node to tokenize
/// text and requests.
pub(crate) struct PromptConverter<'a> {
    args: &'a PromptArgs,
    /// The tenant's only model, fetched on first use.
    only_model: OnceCell<String>,
    client: &'a Client,
    server: &'a str,
}

impl PromptArgs {
    fn tenant(&self) -> &str {
        self.tenant.as_deref().unwrap_or(DEFAULT_TENANT)
    }

    /// Returns the path of `--request`, unless that is standard input.
    pub(crate) fn request_file(&self) -> Option<&str> {
        self.request.as_deref().filter(|path| *path != "-")
    }

    /// Prints a note if the prompt was given as text, and its best match is empty.
    pub(crate) fn note_missing_template(&self, best: Option<&v1::WorkerMatch>) {
        let is_text = self.text.is_some() || self.text_file.is_some();
        if is_text && best.is_some_and(|best| best.matched_tokens == 0) {
            eprintln!(
                "note: text is tokenized without the model's chat template, so it does not match a cached chat; \
                 pass the whole request with --request"
            );
        }
    }

    /// Returns the prompt for a query. Prints a warning if it covers only part of the request.
    pub(crate) async fn message(
        &self,
        client: &Client,
        server: &ServerArgs,
    ) -> anyhow::Result<QueryPrompt> {
        let input = self.input()?;
        self.converter(client, server)
            .message_with_warning(input)
            .await
    }

    /// Returns the token IDs of the prompt, tokenized for the model of `pool` (a shared KV store).
    /// Used by `kvindex pool check`.
    pub(crate) async fn plain_tokens(
        self,
        pool: &PoolConfig,
        client: &Client,
        server: &ServerArgs,
    ) -> anyhow::Result<Vec<u32>> {
        let others = [&self.model, &self.tenant, &self.lora, &self.salt];
        if others.iter().any(|flag| flag.is_some())
            || self.block_size.is_some()
            || !self.items.is_empty()
        {
            return Err(failure::usage(
                "give the prompt only as token IDs, text or request; the other flags of a prompt do not apply",
            ));
        }
        let args = Self {
            model: Some(pool.model.clone()),
            tenant: Some(pool.tenant.clone()),
            ..self
        };
        let prompt = args.message(client, server).await?.prompt;
        if prompt.cache_salt.is_some() {
            return Err(failure::usage(
                "--request: the check does not support cache_salt; use a request without it",
            ));
        }
        if !prompt.items.is_empty() {
            return Err(failure::usage(
                "--request: the check does not support images; use a request without them",
            ));
        }
        Ok(kvindex_core::query::Tokens::LeBytes(&prompt.token_ids_le).to_vec())
    }

    /// Returns a prompt with the tenant, adapter, salt, images and block size of the flags.
    pub(crate) fn with_overrides(&self, prompt: v1::Prompt) -> v1::Prompt {
        let items = if self.items.is_empty() {
            prompt.items
        } else {
            self.items.clone()
        };
        v1::Prompt {
            tenant: self.tenant.clone().unwrap_or_default(),
            lora_name: self.lora.clone().or(prompt.lora_name),
            cache_salt: self.salt.clone().or(prompt.cache_salt),
            items,
            block_size: self.block_size.unwrap_or(0),
            ..prompt
        }
    }

    pub(crate) fn converter<'a>(
        &'a self,
        client: &'a Client,
        server: &'a ServerArgs,
    ) -> PromptConverter<'a> {
        PromptConverter {
            args: self,
            only_model: OnceCell::new(),
            client,
            server: server.address(),
        }
    }

    async fn models(&self, client: &Client, server: &str) -> anyhow::Result<BTreeSet<String>> {
        let request = v1::ListWorkersRequest {
            model: None,
            tenant: Some(self.tenant.clone().unwrap_or_default()),
            with_engine_states: false,
        };
        let listed = client
            .list_workers(request)
            .await
            .map_err(|error| failure::from_call(server, error))?;
        Ok(listed
            .workers
            .into_iter()
            .map(|worker| worker.model)
            .collect())
    }

    async fn only_model(&self, client: &Client, server: &str) -> anyhow::Result<String> {
        let models = self.models(client, server).await?;
        match models.into_iter().collect::<Vec<_>>().as_slice() {
            [] => Err(Failure::NoMatch("no workers are registered for this tenant".into()).into()),
            [only] => Ok(only.clone()),
            several => Err(failure::usage(format!(
                "--model is required; known models: {}",
                several.join(", ")
            ))),
        }
    }

    /// Reads the prompt specified by the flags.
    pub(crate) fn input(&self) -> anyhow::Result<PromptInput> {
        let text = |flag: &str, text: String| match text.as_str() {
            "" => Err(failure::usage(format!("{flag}: the text is empty"))),
            _ => Ok(PromptInput::Text(text)),
        };
        if let Some(hash) = self.prefix {
            Ok(PromptInput::HotPrefix(hash))
        } else if let Some(list) = &self.sequence_hashes {
            parse_hashes("--sequence-hashes", list).map(PromptInput::SequenceHashes)
        } else if let Some(list) = &self.engine_hashes {
            parse_hashes("--engine-hashes", list).map(PromptInput::EngineHashes)
        } else if let Some(given) = &self.text {
            text("--text", given.clone())
        } else if let Some(path) = &self.text_file {
            text("--text-file", read_text("--text-file", path)?)
        } else if let Some(path) = &self.request {
            PromptInput::from_json(&read_text("--request", path)?).context("--request")
        } else if let Some(path) = &self.tokens_file {
            parse_tokens("--tokens-file", &read_text("--tokens-file", path)?)
        } else {
            parse_tokens("--tokens", self.tokens.as_deref().unwrap_or_default())
        }
    }
}

impl PromptConverter<'_> {
    /// Like [`Self::message`], but prints a warning if the prompt covers only part of the request.
    pub(crate) async fn message_with_warning(
        &self,
        input: PromptInput,
    ) -> anyhow::Result<QueryPrompt> {
        let converted = self.message(input).await?;
        if let Some(reason) = &converted.estimate {
            eprintln!("warning: this is an estimate: {reason}");
        }
        Ok(converted)
    }

    pub(crate) async fn message(&self, input: PromptInput) -> anyhow::Result<QueryPrompt> {
        let block_size = self.args.block_size.unwrap_or(0);
        let exact = |prompt: &v1::Prompt| QueryPrompt {
            prompt: prompt.clone(),
            estimate: None,
        };
        let QueryPrompt { prompt, estimate } = match input {
            PromptInput::Tokens(ids) => {
                exact(PromptTokens::new(self.model().await?, &ids).message())
            }
            PromptInput::Text(text) => self.tokenize(text, String::new()).await?,
            PromptInput::Request(request) => self.tokenize(String::new(), request).await?,
            PromptInput::HotPrefix(hash) => {
                let found = self.hot_prefix(hash).await?;
                return found.ok_or_else(|| unresolved_hash(hash));
            }
            PromptInput::SequenceHashes(hashes) => {
                // A single hash is usually pasted from a list of hot prefixes, and then stands for
                // the whole prefix.
                if let [hash] = hashes[..]
                    && let Some(prefix) = self.hot_prefix(hash).await?
                {
                    return Ok(prefix);
                }
                exact(PromptHashes::sequence(self.model().await?, block_size, hashes).message())
            }
            PromptInput::EngineHashes(hashes) => {
                exact(PromptHashes::engine(self.model().await?, block_size, hashes).message())
            }
        };
        Ok(QueryPrompt {
            prompt: self.args.with_overrides(prompt),
            estimate,
        })
    }

    /// Returns the hot prefix whose last block has this hash, or `None` if the node does not know
    /// the prefix's blocks.
    async fn hot_prefix(&self, hash: u64) -> anyhow::Result<Option<QueryPrompt>> {
        let request = v1::HotPrefixesRequest {
            model: self.args.model.clone(),
            tenant: self.args.tenant.clone(),
            sequence_hash: Some(hash),
            ..v1::HotPrefixesRequest::default()
        };
        let listed = self.client.hot_prefixes(request).await;
        let listed = listed.map_err(|error| failure::from_call(self.server, error))?;
        // The same hash can occur under several adapters and tenants. Unless flags select one,
        // prefer the default tenant and the base model.
        let lora = &self.args.lora;
        let candidates = listed.prefixes.into_iter();
        let prefix = candidates
            .filter(|prefix| lora.is_none() || *lora == prefix.lora_name)
            .min_by_key(|prefix| (prefix.tenant != DEFAULT_TENANT, prefix.lora_name.is_some()));
        if let Some(prefix) = &prefix
            && (prefix.lora_name != *lora || prefix.tenant != self.args.tenant())
        {
            let model =
                prefixes::model_text(&prefix.model, prefix.lora_name.as_deref(), &prefix.tenant);
            eprintln!("note: this is the prefix of {}", printable::name(&model));
        }
        let prompt = prefix.and_then(prefixes::into_prompt);
        Ok(prompt.map(|prompt| QueryPrompt {
            prompt,
            estimate: None,
        }))
    }

    /// Returns `--model`, or else the tenant's only model. Used for prompts given as token IDs or
    /// hashes; for text and requests, the node determines the model.
    async fn model(&self) -> anyhow::Result<&str> {
        if let Some(model) = &self.args.model {
            return Ok(model);
        }
        Ok(self
            .only_model
            .get_or_try_init(|| self.args.only_model(self.client, self.server))
            .await?)
    }

    /// Returns the rendered prompt of a request, as text.
    pub(crate) async fn text_of_request(&self, request: String) -> anyhow::Result<String> {
        self.text(v1::TokenizeRequest {
            request,
            ..self.request_from_flags()
        })
        .await
    }

    /// Decodes a model's token IDs into text.
    pub(crate) async fn text_of_tokens(&self, model: &str, ids: &[u32]) -> anyhow::Result<String> {
        if ids.is_empty() {
            return Ok(String::new());
        }
        self.text(v1::TokenizeRequest {
            model: model.to_owned(),
            request: serde_json::json!({"prompt": ids}).to_string(),
            api: v1::RequestApi::Completions.into(),
            ..self.request_from_flags()
        })
        .await
    }

    async fn text(&self, mut request: v1::TokenizeRequest) -> anyhow::Result<String> {
        request.with_text = true;
        let response = self.call(request).await?;
        response.text.context("the node has returned no text")
    }

    /// Returns a `TokenizeRequest` with the model, tenant and API from the flags.
    fn request_from_flags(&self) -> v1::TokenizeRequest {
        let api = self
            .args
            .api
            .map_or(v1::RequestApi::Unspecified, request_api);
        v1::TokenizeRequest {
            model: self.args.model.clone().unwrap_or_default(),
            tenant: self.args.tenant.clone().unwrap_or_default(),
            api: api.into(),
            ..v1::TokenizeRequest::default()
        }
    }

    async fn call(&self, request: v1::TokenizeRequest) -> anyhow::Result<v1::TokenizeResponse> {
        let mut response = self.client.tokenize(request).await;
        // The API promises that a message begins with its field.
        if let Err(CallError::Refused { message, .. }) = &mut response
            && message.starts_with("model: ")
            && self
                .args
                .models(self.client, self.server)
                .await
                .is_ok_and(|known| !known.is_empty())
        {
            message.push_str("; choose one with --model");
        }
        response.map_err(|error| match error {
            CallError::Refused {
                code: Code::NotFound,
                message,
                ..
            } => Failure::NoMatch(message).into(),
            CallError::Refused {
                code: Code::InvalidArgument,
                message,
                ..
            } => failure::usage(message),
            CallError::Refused {
                code: Code::FailedPrecondition,
                message,
                retry_after,
            } => Failure::NotTokenized {
                message,
                retry_after,
            }
            .into(),
            error => failure::from_call(self.server, error),
        })
    }

    async fn tokenize(&self, text: String, request: String) -> anyhow::Result<QueryPrompt> {
        let request = v1::TokenizeRequest {
            text,
            request,
            ..self.request_from_flags()
        };
        let response = self.call(request).await?;
        let rendered = response.prompt.context("the node has returned no prompt")?;
        let packed = PromptTokens::new(&rendered.model, &rendered.token_ids)
            .message()
            .token_ids_le
            .clone();
        Ok(QueryPrompt {
            prompt: v1::Prompt {
                token_ids: Vec::new(),
                token_ids_le: packed,
                ..rendered
            },
            estimate: Some(response.estimate).filter(|reason| !reason.is_empty()),
        })
    }
}

/// Returns the error for a sequence hash that identifies neither a hot prefix nor the first block
/// of a prompt.
pub(crate) fn unresolved_hash(hash: u64) -> anyhow::Error {
    let hash = hashes::format(hash);
    Failure::NoMatch(format!(
        "cannot resolve the hash {hash}: a node finds a prefix by its last hash only while it is among the most queried \
         there (`kvindex prefixes`); give the prompt itself, or --sequence-hashes with all its blocks"
    ))
    .into()
}

fn parse_tokens(flag: &str, text: &str) -> anyhow::Result<PromptInput> {
    let number = |word: &str| {
        word.parse().map_err(|_| {
            failure::usage(format!(
                "{flag}: {word:?} is not a token ID (0 to {})",
                u32::MAX
            ))
        })
    };
    let ids = words(text)
        .map(number)
        .collect::<anyhow::Result<Vec<u32>>>()?;
    match ids.len() {
        0 => Err(failure::usage(format!(
            "{flag}: no token IDs; example: 1,2,3"
        ))),
        found if found > MAX_PROMPT_TOKENS => Err(failure::usage(format!(
            "{flag}: {found} token IDs, the limit is {MAX_PROMPT_TOKENS}"
        ))),
        _ => Ok(PromptInput::Tokens(ids)),
    }
}

/// Opens a file, or standard input for `-`.
pub(crate) fn open(flag: &str, path: &str) -> anyhow::Result<Box<dyn BufRead>> {
    if path == "-" {
        return Ok(Box::new(std::io::stdin().lock()));
    }
    let file = std::fs::File::open(path).with_context(|| format!("{flag}: cannot read {path}"))?;
    Ok(Box::new(BufReader::new(file)))
}

/// Reads a file with a prompt, or standard input for `-`.
pub(crate) fn read_text(flag: &str, path: &str) -> anyhow::Result<String> {
    kvindex_net::read_text(open(flag, path)?, MAX_FILE_BYTES)
        .map_err(|error| failure::usage(format!("{flag}: cannot read {path}: {error}")))
}

/// Returns the items of a list, which may be a JSON array.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let text = text.trim();
    let list = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(text);
    list.split(|c: char| c == ',' || c.is_whitespace())
        .filter(|word| !word.is_empty())
}

fn parse_hashes(flag: &str, text: &str) -> anyhow::Result<Vec<u64>> {
    let words: Vec<&str> = words(text).collect();
    if words.is_empty() {
        return Err(failure::usage(format!(
            "{flag}: no hashes; example: 2d7d9303707b5a37,91c4e07a5b3f2d68"
        )));
    }
    hashes::parse_list(&words).map_err(|reason| failure::usage(format!("{flag}: {reason}")))
}

/// Parses `ID:OFFSET:LENGTH`. Splits from the end, because the ID may contain colons.
fn parse_item(text: &str) -> anyhow::Result<PromptItem> {
    let mut parts = text.rsplitn(3, ':');
    let length = parts.next();
    let offset = parts.next();
    let identifier = parts.next();
    let number = |name: &str, text: Option<&str>| {
        text.unwrap_or_default()
            .parse()
            .map_err(|_| anyhow!("{name} must be a number of tokens, 0 or more"))
    };
    match identifier {
        None | Some("") => Err(anyhow!("must be ID:OFFSET:LENGTH, such as 4f1c:12:576")),
        Some(identifier) => Ok(PromptItem {
            identifier: identifier.into(),
            offset: number("OFFSET", offset)?,
            length: number("LENGTH", length)?,
        }),
    }
}

/// Parses `KEY=VALUE`.
pub(crate) fn parse_label(text: &str) -> anyhow::Result<(String, String)> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.into(), value.into())),
        _ => Err(anyhow!("must be KEY=VALUE")),
    }
}

fn api_parser() -> impl TypedValueParser<Value = Api> {
    let names = Api::VARIANTS.iter().map(|api| api.name());
    PossibleValuesParser::new(names).try_map(|name| name.parse::<Api>())
}

fn request_api(api: Api) -> v1::RequestApi {
    match api {
        Api::Chat => v1::RequestApi::Chat,
        Api::Completions => v1::RequestApi::Completions,
        Api::Responses => v1::RequestApi::Responses,
        Api::Messages => v1::RequestApi::Messages,
        Api::VllmGenerate => v1::RequestApi::VllmGenerate,
        Api::SglangGenerate => v1::RequestApi::SglangGenerate,
    }
}
