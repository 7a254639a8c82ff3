//! The fields of a request that reach its prompt, in any API.

/// Fields besides the text that select a cache or change the rendered prompt. A field that is missing here makes an
/// estimate worse, but no rendered prompt wrong.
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
/// The system prompts of Messages and of Responses.
pub(crate) const SYSTEM_PROMPTS: [&str; 2] = ["system", "instructions"];
/// The fields in which a message or a part has its text, or further parts.
pub(crate) const CONTENT_FIELDS: [&str; 3] = ["content", "output", "text"];
/// The fields of an answer, or of a part of one, that have the model's thoughts.
pub(crate) const THOUGHT_FIELDS: [&str; 3] = ["reasoning", "reasoning_content", "thinking"];
/// The fields in which the APIs have their messages, text or token ids.
pub(crate) const PROMPT_FIELDS: [&str; 6] = [
    "messages",
    "input",
    "prompt",
    "token_ids",
    "input_ids",
    "text",
];
/// Anthropic's marker, which clients move in each turn. It is no part of a prompt.
pub const CACHE_MARKER: &str = "cache_control";
/// Claude Code starts its system prompt with a line that changes in every request. vLLM removes it, and SGLang does not.
pub const BILLING_LINE: &str = "x-anthropic-billing-header";

/// Returns true if a field of a request has a system prompt, messages or a plain prompt.
#[must_use]
pub fn has_prompt(name: &str) -> bool {
    SYSTEM_PROMPTS.contains(&name) || PROMPT_FIELDS.contains(&name)
}

/// Returns true if a field of a message, or of a part of one, has its text or the model's thoughts.
#[must_use]
pub fn has_message_text(name: &str) -> bool {
    CONTENT_FIELDS.contains(&name) || THOUGHT_FIELDS.contains(&name)
}
