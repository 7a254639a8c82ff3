//! The request fields that affect the prompt, across all APIs.

/// Fields besides the text that select a cache or change the prompt's tokens. If a field is missing
/// from this list, prefixes estimated without a tokenizer are less accurate, but the token ids that
/// an engine renders are still correct.
pub(crate) const SETTINGS: [&str; 20] = [
    "model",
    "cache_salt",
    "extra_key",
    "lora_path",
    "chat_template",
    "chat_template_kwargs",
    "add_special_tokens",
    "truncate_prompt_tokens",
    "truncation_side",
    "reasoning",
    "reasoning_effort",
    "thinking",
    "output_config",
    "response_format",
    "tool_choice",
    "tools",
    "documents",
    "mm_processor_kwargs",
    "media_io_kwargs",
    "previous_response_id",
];
/// The system prompt fields of the Messages and Responses APIs.
pub(crate) const SYSTEM_PROMPTS: [&str; 2] = ["system", "instructions"];
/// The fields of a message or content part that contain text or nested parts.
pub(crate) const CONTENT_FIELDS: [&str; 3] = ["content", "output", "text"];
/// The fields of an assistant message or content part that contain the model's reasoning.
pub(crate) const THOUGHT_FIELDS: [&str; 3] = ["reasoning", "reasoning_content", "thinking"];
/// The request fields that contain messages, text or token ids.
pub(crate) const PROMPT_FIELDS: [&str; 6] = [
    "messages",
    "input",
    "prompt",
    "token_ids",
    "input_ids",
    "text",
];
/// Words that mark a content part as media when they occur in its type or in a field name. An
/// engine may download such a part.
const MEDIA_WORDS: [&str; 6] = ["image", "audio", "video", "file", "document", "embeds"];
/// Anthropic's cache marker, which clients move in each turn. It is not part of the prompt.
pub const CACHE_MARKER: &str = "cache_control";
/// Claude Code starts its system prompt with a line that changes in every request. vLLM removes it,
/// and SGLang does not.
pub const BILLING_LINE: &str = "x-anthropic-billing-header";

/// Returns true if a request field contains a system prompt, messages or a plain prompt.
#[must_use]
pub fn has_prompt(name: &str) -> bool {
    SYSTEM_PROMPTS.contains(&name) || PROMPT_FIELDS.contains(&name)
}

/// Returns true if a request field selects a cache or changes the prompt, but contains no messages.
#[must_use]
pub fn is_setting(name: &str) -> bool {
    SETTINGS.contains(&name)
}

/// Returns true if the type of a content part, or the name of one of its fields, marks it as media.
#[must_use]
pub fn names_media(text: &str) -> bool {
    MEDIA_WORDS.iter().any(|word| text.contains(word))
}

/// Returns true if a field of a message or content part contains text or the model's reasoning.
#[must_use]
pub fn has_message_text(name: &str) -> bool {
    CONTENT_FIELDS.contains(&name) || THOUGHT_FIELDS.contains(&name)
}
