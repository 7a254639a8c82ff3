//! Reads a request's scheduling inputs other than its prompt: number of sequences, output length,
//! priority, and how much of the prompt an engine may take from its cache.

use kvindex_core::EngineKind;
use kvindex_engines::json::{for_each_field, for_each_item, integer, item_at};
use kvindex_engines::{Api, RequestBody, SAMPLING, Truncation};

/// vLLM's header that overrides the `priority` field.
pub(crate) const VLLM_PRIORITY_HEADER: &str = "x-vllm-priority";
/// Cap on a request's sequence count. It equals the limit of the `Schedule` RPC, and vLLM's default
/// limit for `n`.
const MAX_SEQUENCES: u32 = 16_384;
/// Fields that set the number of completions per prompt.
const CHOICE_FIELDS: [&str; 2] = ["n", "best_of"];
/// Fields that may make vLLM fork a request into several, which `sequences` does not count.
const FORKING_FIELDS: [&str; 2] = ["use_beam_search", "prompt_embeds"];
/// Fields that limit the output length. If an API has two of them, engines use the one listed
/// first.
const LIMIT_FIELDS: [&str; 4] = [
    "max_completion_tokens",
    "max_output_tokens",
    "max_new_tokens",
    "max_tokens",
];

/// The work that a request demands of an engine. An invalid field counts as missing, because the
/// engine will reject the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Demand {
    /// The number of sequences that the engine runs: prompts × choices, from 1 to 16,384.
    pub(crate) sequences: u32,
    /// Whether the request is certain to be one sequence. False if its number of choices cannot be
    /// parsed.
    pub(crate) is_one_sequence: bool,
    /// Maximum output tokens per sequence, if the request sets a limit.
    pub(crate) max_output_tokens: Option<u32>,
    /// The number of prompts, at least 1.
    pub(crate) prompts: u32,
    /// For a list of prompts, the size of its JSON minus that of the longest prompt; 0 for a single
    /// prompt.
    pub(crate) shorter_prompts_bytes: usize,
    /// Whether the answer must have the log probabilities of the prompt's tokens. Only the engine
    /// that computes the prompt has them.
    pub(crate) scores_prompt: bool,
    /// Whether vLLM computes the whole prompt, whatever it has cached.
    skips_vllm_cache: bool,
    /// The token from which SGLang computes the prompt, whatever it has cached.
    sglang_cache_end: Option<usize>,
    /// The requested truncation. Only vLLM applies it.
    truncation: Truncation,
    /// The values of the `priority` field and of vLLM's priority header.
    body_priority: Option<i64>,
    header_priority: Option<i64>,
}

/// The number and size of the prompts in one field.
#[derive(Debug, Clone, Copy)]
struct PromptList {
    count: u32,
    shorter_bytes: usize,
}

impl Default for Demand {
    /// Returns the demand of one sequence without an output limit.
    fn default() -> Self {
        Self {
            sequences: 1,
            is_one_sequence: true,
            max_output_tokens: None,
            prompts: 1,
            shorter_prompts_bytes: 0,
            scores_prompt: false,
            skips_vllm_cache: false,
            sglang_cache_end: None,
            truncation: Truncation::Never,
            body_priority: None,
            header_priority: None,
        }
    }
}

impl Demand {
    /// Reads a request. `api` is `None` for other routes, such as embeddings. O(bytes) for a list
    /// of prompts.
    pub(crate) fn read(api: Option<Api>, body: &RequestBody) -> Self {
        let option = |name: &str| {
            let value = integer(sampling_option(api, body, name)?)?;
            (value > 0).then(|| u32::try_from(value).unwrap_or(u32::MAX))
        };
        let choices = CHOICE_FIELDS.into_iter().filter_map(option).max();
        let prompt_fields: &[&str] = match api {
            Some(Api::Completions) => &["prompt"],
            Some(Api::SglangGenerate) => &["input_ids", "text"],
            Some(Api::Chat | Api::Messages | Api::Responses | Api::VllmGenerate) => &[],
            None => &["input", "documents"],
        };
        let prompts = prompt_fields.iter().find_map(|name| body.text(name));
        let list = measure_prompts(prompts.unwrap_or_default());
        let sequences = list.count.saturating_mul(choices.unwrap_or(1));
        let has_unreadable_choices = CHOICE_FIELDS
            .into_iter()
            .filter_map(|name| sampling_option(api, body, name))
            .any(|json| json != "null" && integer(json).is_none());
        let may_fork = FORKING_FIELDS
            .into_iter()
            .filter_map(|name| body.raw(name))
            .any(|json| json != "false");
        // An embedding or scoring request finishes with its prefill, so treat it as a request for
        // one output token.
        let is_pooling = api.is_none() && prompts.is_some();
        let limit = LIMIT_FIELDS.into_iter().find_map(option);
        Self {
            sequences: sequences.min(MAX_SEQUENCES),
            is_one_sequence: sequences == 1 && !has_unreadable_choices && !may_fork,
            max_output_tokens: limit.or(is_pooling.then_some(1)),
            prompts: list.count,
            shorter_prompts_bytes: list.shorter_bytes,
            scores_prompt: scores_prompt(api, body),
            skips_vllm_cache: skips_vllm_cache(api, body),
            sglang_cache_end: sglang_cache_end(api, body),
            truncation: Truncation::read(api, body),
            body_priority: body.text("priority").and_then(integer),
            header_priority: None,
        }
    }

    /// Returns how an engine of this kind truncates the request's prompts.
    pub(crate) fn truncation_at(&self, kind: EngineKind) -> Truncation {
        self.truncation.at(kind)
    }

    /// Returns how many tokens of the prompt an engine of this kind may take from its cache; `None`
    /// if the request sets no limit.
    pub(crate) fn reusable_tokens_at(&self, kind: EngineKind) -> Option<usize> {
        match kind {
            EngineKind::Vllm => self.skips_vllm_cache.then_some(0),
            EngineKind::Sglang => self.sglang_cache_end,
            _ => None,
        }
    }

    /// Adds the value of [`VLLM_PRIORITY_HEADER`].
    pub(crate) fn with_priority_header(self, value: Option<&str>) -> Self {
        Self {
            header_priority: value.and_then(|value| value.trim().parse().ok()),
            ..self
        }
    }

    /// Returns the request's priority at an engine, normalized so that higher values go first.
    /// Defaults to 0.
    ///
    /// vLLM serves lower values of `priority` first, and SGLang by default higher ones.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub(crate) fn priority_at(&self, kind: EngineKind) -> i64 {
        match kind {
            EngineKind::Vllm => {
                let priority = self.header_priority.or(self.body_priority);
                priority.unwrap_or(0).saturating_neg()
            }
            EngineKind::Sglang => self.body_priority.unwrap_or(0),
            // The priority order of other engines is unknown.
            EngineKind::Other => 0,
            _ => 0,
        }
    }
}

/// Returns true if the request asks for the prompt's log probabilities: vLLM's `prompt_logprobs`,
/// OpenAI's `echo` with `logprobs`, or SGLang's `return_logprob` starting within the prompt.
fn scores_prompt(api: Option<Api>, body: &RequestBody) -> bool {
    let is_set = |json: Option<&str>| json.is_some_and(|json| !["false", "null"].contains(&json));
    let has = |name| is_set(body.text(name));
    let starts_in_prompt = has("logprob_start_len") && body.text("logprob_start_len") != Some("-1");
    is_set(sampling_option(api, body, "prompt_logprobs"))
        || has("echo") && has("logprobs")
        || has("return_logprob") && starts_in_prompt
}

/// Returns true if vLLM reads no cache for the request. Source: `skip_reading_prefix_cache` in its
/// `sampling_params.py`, and `to_sampling_params` of its chats and completions.
fn skips_vllm_cache(api: Option<Api>, body: &RequestBody) -> bool {
    let option = |name: &str| sampling_option(api, body, name).filter(|json| *json != "null");
    let has = |name: &str| option(name).is_some();
    let echoes = option("echo").is_some_and(is_true);
    match api {
        Some(Api::Completions) => has("prompt_logprobs") || echoes && has("logprobs"),
        // With `echo`, a chat's `top_logprobs` apply to its prompt, and their default of 0 counts.
        Some(Api::Chat) => has("prompt_logprobs") || echoes,
        Some(Api::VllmGenerate) => match option("skip_reading_prefix_cache") {
            Some(json) => is_true(json),
            None => has("prompt_logprobs") || has("prompt_logprob_token_ids"),
        },
        Some(Api::Messages | Api::Responses | Api::SglangGenerate) | None => false,
    }
}

/// Returns the token at which SGLang ends the cache hit of the request's first prompt, if there is
/// one. Source: `init_next_round_input` in its `schedule_batch.py`, and `serving_completions.py`.
fn sglang_cache_end(api: Option<Api>, body: &RequestBody) -> Option<usize> {
    // In a batch, a field may have one value for each prompt.
    let first = |name: &str| {
        let json = body.text(name)?;
        Some(item_at(json, 0).unwrap_or(json))
    };
    let is_on = |name: &str| first(name).is_some_and(is_true);
    match api? {
        Api::Completions if is_on("echo") && is_on("logprobs") => Some(0),
        Api::SglangGenerate if is_on("positional_embed_overrides") => Some(0),
        Api::SglangGenerate if is_on("return_logprob") => {
            usize::try_from(integer(first("logprob_start_len")?)?).ok()
        }
        _ => None,
    }
}

/// Returns true if an engine takes this JSON text for true.
fn is_true(json: &str) -> bool {
    let word = json.trim_matches('"');
    word != "null" && word != "0" && !word.eq_ignore_ascii_case("false")
}

/// Returns the JSON text of a sampling option. The generate APIs of vLLM and SGLang nest these
/// options in an object, or in one object per prompt.
fn sampling_option<'a>(api: Option<Api>, body: &'a RequestBody, name: &str) -> Option<&'a str> {
    if !matches!(api, Some(Api::VllmGenerate | Api::SglangGenerate)) {
        return body.text(name);
    }
    let options = body.text(SAMPLING)?;
    let first = item_at(options, 0).unwrap_or(options);
    let mut found = None;
    for_each_field(first, |field, value| {
        if field == name {
            found = Some(value);
        }
    });
    found
}

/// Measures the prompts in a field. A list of numbers is one prompt.
fn measure_prompts(json: &str) -> PromptList {
    let items = json.strip_prefix('[').unwrap_or_default();
    if !items.trim_start().starts_with(['"', '[', '{']) {
        return PromptList {
            count: 1,
            shorter_bytes: 0,
        };
    }
    let mut count = 0_u32;
    let mut longest = 0_usize;
    for_each_item(json, |item| {
        count = count.saturating_add(1);
        longest = longest.max(item.len());
    });
    PromptList {
        count: count.max(1),
        shorter_bytes: if count > 1 { json.len() - longest } else { 0 },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(api: Option<Api>, text: &'static str) -> Demand {
        Demand::read(api, &RequestBody::parse(&text.into()).unwrap())
    }

    #[test]
    fn batch_with_choices_is_read() {
        let request = r#"{"prompt": ["a", "b"], "n": 3, "max_tokens": 50}"#;
        let demand = read(Some(Api::Completions), request);
        assert_eq!((demand.sequences, demand.max_output_tokens), (6, Some(50)));
    }

    #[test]
    fn sequences_are_prompts_times_choices_in_every_api() {
        let chat = Some(Api::Chat);
        let completions = Some(Api::Completions);
        let sglang = Some(Api::SglangGenerate);
        let vllm = Some(Api::VllmGenerate);
        for (api, text, expected) in [
            (chat, r#"{"messages": [{}, {}]}"#, 1),
            (chat, r#"{"messages": [{}, {}], "n": 4}"#, 4),
            (chat, r#"{"n": "4"}"#, 4),
            (chat, r#"{"n": 4.0}"#, 4),
            (chat, r#"{"n": 0}"#, 1),
            (chat, r#"{"n": -3}"#, 1),
            (chat, r#"{"n": [4]}"#, 1),
            (chat, r#"{"n": 1e30}"#, MAX_SEQUENCES),
            (Some(Api::Responses), r#"{"input": [{}, {}]}"#, 1),
            (completions, r#"{"prompt": [1, 2, 3]}"#, 1),
            (completions, r#"{"prompt": []}"#, 1),
            (completions, r#"{"prompt": [ [1], [2] ], "n": 3}"#, 6),
            (completions, r#"{"prompt": "a", "n": 2, "best_of": 5}"#, 5),
            (
                sglang,
                r#"{"text": ["a", "b"], "sampling_params": {"n": 2}}"#,
                4,
            ),
            (
                sglang,
                r#"{"input_ids": [[1], [2]], "sampling_params": [{"n": 3}, {"n": 3}]}"#,
                6,
            ),
            (
                vllm,
                r#"{"token_ids": [1, 2], "sampling_params": {"n": 2}}"#,
                2,
            ),
            (None, r#"{"input": ["a", "b", "c"]}"#, 3),
            (None, r#"{"input": [1, 2, 3]}"#, 1),
            (None, r#"{"query": "a", "documents": ["b", "c"]}"#, 2),
        ] {
            assert_eq!(read(api, text).sequences, expected, "{text}");
        }
    }

    #[test]
    fn request_that_may_fork_is_not_one_sequence() {
        for (text, expected) in [
            (r#"{"prompt": ["a"], "n": 1, "best_of": null}"#, true),
            (r#"{"prompt": [1, 2], "use_beam_search": false}"#, true),
            (r#"{"prompt": ["a", "b"]}"#, false),
            (r#"{"n": 2}"#, false),
            (r#"{"n": "\u0032"}"#, false),
            (r#"{"n": 2.000000000000000000000000000000000000}"#, false),
            (r#"{"use_beam_search": true}"#, false),
            (r#"{"prompt_embeds": ["a", "b"]}"#, false),
        ] {
            let demand = read(Some(Api::Completions), text);
            assert_eq!(demand.is_one_sequence, expected, "{text}");
        }
    }

    #[test]
    fn limit_of_an_answer_is_found_in_every_api() {
        for (api, text, expected) in [
            (Some(Api::Chat), r#"{"max_tokens": null}"#, None),
            (
                Some(Api::Chat),
                r#"{"max_tokens": 9, "max_completion_tokens": 20}"#,
                Some(20),
            ),
            (Some(Api::Messages), r#"{"max_tokens": 9}"#, Some(9)),
            (Some(Api::Responses), r#"{"max_output_tokens": 9}"#, Some(9)),
            (
                Some(Api::VllmGenerate),
                r#"{"sampling_params": {"max_tokens": 9}}"#,
                Some(9),
            ),
            (
                Some(Api::SglangGenerate),
                r#"{"sampling_params": {"max_new_tokens": 9}}"#,
                Some(9),
            ),
            (None, r#"{"input": "a"}"#, Some(1)),
            (None, "{}", None),
        ] {
            assert_eq!(read(api, text).max_output_tokens, expected, "{text}");
        }
    }

    #[test]
    fn truncation_counts_only_where_an_engine_follows_it() {
        let sixteen = r#"{"truncate_prompt_tokens": 16}"#;
        let chat = Some(Api::Chat);
        for (api, text, expected) in [
            (chat, sixteen, Truncation::To(16)),
            (None, sixteen, Truncation::To(16)),
            (Some(Api::Messages), sixteen, Truncation::Never),
            (
                chat,
                r#"{"truncate_prompt_tokens": "16"}"#,
                Truncation::To(16),
            ),
            (chat, r#"{"truncate_prompt_tokens": -1}"#, Truncation::ToFit),
            (chat, r#"{"truncate_prompt_tokens": -2}"#, Truncation::Never),
            (chat, r#"{"truncation": "auto"}"#, Truncation::Never),
            (
                Some(Api::Responses),
                r#"{"truncation": "auto"}"#,
                Truncation::ToFit,
            ),
        ] {
            let demand = read(api, text);
            assert_eq!(demand.truncation_at(EngineKind::Vllm), expected, "{text}");
            assert_eq!(demand.truncation_at(EngineKind::Sglang), Truncation::Never);
        }
    }

    #[test]
    fn cache_is_skipped_only_where_the_engine_skips_it() {
        let [completions, chat, messages] = [Api::Completions, Api::Chat, Api::Messages];
        let [vllm, sglang] = [Api::VllmGenerate, Api::SglangGenerate];
        let [all, none] = [None, Some(0)];
        #[rustfmt::skip]
        let cases = [
            (completions, "{}", [all, all]),
            (completions, r#"{"prompt_logprobs": 0}"#, [none, all]),
            (completions, r#"{"prompt_logprobs": null, "logprobs": 5}"#, [all, all]),
            (completions, r#"{"echo": true}"#, [all, all]),
            (completions, r#"{"echo": true, "logprobs": 0}"#, [none, all]),
            (completions, r#"{"echo": 1, "logprobs": 1}"#, [none, none]),
            (completions, r#"{"echo": false, "logprobs": 1}"#, [all, all]),
            (chat, r#"{"prompt_logprobs": 1}"#, [none, all]),
            (chat, r#"{"echo": true}"#, [none, all]),
            (chat, r#"{"logprobs": true, "top_logprobs": 5}"#, [all, all]),
            (messages, r#"{"prompt_logprobs": 1}"#, [all, all]),
            (vllm, r#"{"sampling_params": {"prompt_logprobs": 0}}"#, [none, all]),
            (vllm, r#"{"sampling_params": {"prompt_logprobs": null}}"#, [all, all]),
            (vllm, r#"{"sampling_params": {"prompt_logprob_token_ids": [1]}}"#, [none, all]),
            (vllm, r#"{"sampling_params": {"skip_reading_prefix_cache": true}}"#, [none, all]),
            (vllm, r#"{"sampling_params": {"prompt_logprobs": 1, "skip_reading_prefix_cache": false}}"#, [all, all]),
            (sglang, r#"{"return_logprob": true}"#, [all, all]),
            (sglang, r#"{"logprob_start_len": 0}"#, [all, all]),
            (sglang, r#"{"return_logprob": true, "logprob_start_len": -1}"#, [all, all]),
            (sglang, r#"{"return_logprob": true, "logprob_start_len": 0}"#, [all, none]),
            (sglang, r#"{"return_logprob": [true], "logprob_start_len": [40]}"#, [all, Some(40)]),
            (sglang, r#"{"positional_embed_overrides": {"positions": [1]}}"#, [all, none]),
        ];
        for (api, text, expected) in cases {
            let demand = read(Some(api), text);
            let kinds = [EngineKind::Vllm, EngineKind::Sglang];
            let reusable = kinds.map(|kind| demand.reusable_tokens_at(kind));
            assert_eq!(reusable, expected, "{text}");
        }
    }

    #[test]
    fn priority_follows_the_convention_of_the_engine() {
        let demand = read(Some(Api::Chat), r#"{"priority": 10}"#);
        assert_eq!(demand.priority_at(EngineKind::Vllm), -10);
        assert_eq!(demand.priority_at(EngineKind::Sglang), 10);
        let with_header = demand.with_priority_header(Some("-2"));
        assert_eq!(with_header.priority_at(EngineKind::Vllm), 2);
        assert_eq!(with_header.priority_at(EngineKind::Sglang), 10);
        let lowest = read(Some(Api::Chat), r#"{"priority": -9223372036854775808}"#);
        assert_eq!(lowest.priority_at(EngineKind::Vllm), i64::MAX);
    }
}
