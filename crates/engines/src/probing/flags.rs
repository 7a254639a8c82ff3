//! The engine flags that kvindex recommends, each with its spelling, its benefit, and the symptom
//! if it is missing. The router's startup output, `kvindex doctor` and the engine command in the
//! documentation all derive from this table.
//!
//! vLLM does not report `--enable-prompt-tokens-details`, so only responses show its absence. A
//! small completion would detect it, but would use the engine's GPU and change its counters.

use kvindex_core::EngineKind;

use crate::probing::describe::EngineDescription;
use crate::probing::event_advice::EventAdvice;

/// SGLang's default `--page-size`, in tokens.
const DEFAULT_PAGE_SIZE: u32 = 1;

/// An engine setting that kvindex recommends. vLLM and SGLang spell most of them differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EngineFlag {
    /// The engine keeps prefixes in its cache.
    PrefixCaching,
    /// A page (SGLang's term for a KV block) has more than one token.
    PageSize,
    /// `/metrics` reports the engine's load.
    Load,
    /// Responses contain `cached_tokens`.
    CachedTokens,
    /// The engine can render chats, Messages and Responses requests, that is, return their prompts'
    /// exact token ids.
    Rendering,
    /// The engine publishes KV events.
    KvEvents,
}

/// How to enable a setting on an engine's command line. The strings are shell arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Spelling {
    /// The setting is off without these arguments.
    Add(&'static str),
    /// The setting is on by default for most models. Other models either need this argument, or
    /// fail if it is given.
    AddForSomeModels(&'static str),
    /// The setting is on by default, and this argument disables it.
    Remove(&'static str),
}

/// Whether an engine has a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlagState {
    /// The engine has the flag, or does not need it.
    Present,
    /// The engine lacks the flag.
    Missing,
    /// The engine does not report the setting.
    Unknown,
}

impl EngineFlag {
    /// All flags, in the order of the engine command.
    pub const ALL: [Self; 6] = [
        Self::PrefixCaching,
        Self::PageSize,
        Self::Load,
        Self::CachedTokens,
        Self::Rendering,
        Self::KvEvents,
    ];

    /// Returns how to enable the setting; `None` if this kind of engine has no such flag.
    fn spelling(self, kind: EngineKind) -> Option<Spelling> {
        use Spelling::{Add, AddForSomeModels, Remove};
        let (vllm, sglang) = match self {
            Self::PrefixCaching => (
                Some(AddForSomeModels("--enable-prefix-caching")),
                Some(Remove("--disable-radix-cache")),
            ),
            Self::PageSize => (None, Some(Add("--page-size 16"))),
            Self::Load => (
                Some(Remove("--disable-log-stats")),
                Some(Add("--enable-metrics")),
            ),
            Self::CachedTokens => (
                Some(Add("--enable-prompt-tokens-details")),
                Some(Add("--enable-cache-report")),
            ),
            Self::Rendering => (Some(Add("--enable-scale-out")), None),
            Self::KvEvents => (
                Some(Add("--kv-events-config")),
                Some(Add("--kv-events-config")),
            ),
        };
        match kind {
            EngineKind::Vllm => vllm,
            EngineKind::Sglang => sglang,
            _ => None,
        }
    }

    /// Returns what is wrong with an engine that lacks the flag, as a clause.
    #[must_use]
    pub fn symptom(self) -> &'static str {
        match self {
            Self::PrefixCaching => "prefix caching is off",
            Self::PageSize => "a page of the engine's cache has only one token",
            Self::Load => "the engine reports no load",
            Self::CachedTokens => "responses have no cached_tokens",
            Self::Rendering => "the engine does not render chats, Messages and Responses requests",
            Self::KvEvents => "the engine publishes no KV events",
        }
    }

    /// Returns the flag's benefit, as a sentence.
    #[must_use]
    pub fn gain(self) -> &'static str {
        match self {
            Self::PrefixCaching => {
                "The engine then reuses the prefixes that it has computed, which routing relies on."
            }
            Self::PageSize => "The index then needs a sixteenth of the memory for this engine.",
            Self::Load => {
                "kvindex then sees the requests of other clients, and notices an engine that hangs."
            }
            Self::CachedTokens => {
                "Responses then report their cached tokens, so kvindex measures each request's hit rate."
            }
            Self::Rendering => {
                "kvindex then gets the exact token ids of chats, and also finds cached prefixes for the Messages and Responses APIs."
            }
            Self::KvEvents => {
                "kvindex then knows what each engine has cached and evicted, instead of assuming it."
            }
        }
    }

    /// Returns the flag's state according to an engine's description.
    #[must_use]
    pub fn state(self, description: &EngineDescription) -> FlagState {
        if self
            .spelling(description.kind.unwrap_or(EngineKind::Other))
            .is_none()
        {
            return FlagState::Present;
        }
        let is_on = match self {
            Self::PrefixCaching => description.caches_prefixes,
            Self::PageSize => description.block_size.map(|size| size > DEFAULT_PAGE_SIZE),
            Self::Load => description.has_metrics,
            Self::CachedTokens => description.reports_cached_tokens,
            Self::Rendering => description.renders_messages,
            Self::KvEvents => description
                .events
                .as_ref()
                .map(|sources| !sources.is_empty()),
        };
        match is_on {
            Some(true) => FlagState::Present,
            Some(false) => FlagState::Missing,
            None => FlagState::Unknown,
        }
    }

    /// Returns true if engines of this kind never report the flag, so that only inference responses
    /// reveal it.
    #[must_use]
    pub fn is_never_reported(self, kind: EngineKind) -> bool {
        self == Self::CachedTokens && kind == EngineKind::Vllm
    }

    /// Returns the flag without its value, such as `--page-size`; empty if this kind of engine has
    /// no such flag.
    #[must_use]
    pub fn name(self, kind: EngineKind) -> &'static str {
        let Some(Spelling::Add(text) | Spelling::AddForSomeModels(text) | Spelling::Remove(text)) =
            self.spelling(kind)
        else {
            return "";
        };
        text.split(' ').next().unwrap_or_default()
    }

    /// Returns true if the engine must be started without [`Self::name`].
    #[must_use]
    pub fn is_removal(self, kind: EngineKind) -> bool {
        matches!(self.spelling(kind), Some(Spelling::Remove(_)))
    }

    /// Returns the flag that has this [name](Self::name) for this kind of engine.
    #[must_use]
    pub fn named(name: &str, kind: EngineKind) -> Option<Self> {
        if name.is_empty() {
            return None;
        }
        Self::ALL.into_iter().find(|flag| flag.name(kind) == name)
    }

    /// Returns the flag with its value, as shell arguments.
    fn arguments(self, kind: EngineKind, events: EventAdvice) -> Option<String> {
        let (Spelling::Add(text) | Spelling::AddForSomeModels(text) | Spelling::Remove(text)) =
            self.spelling(kind)?;
        if self == Self::KvEvents {
            return Some(format!("{text} '{}'", events.config(kind)));
        }
        Some(text.to_owned())
    }

    /// Returns how to start the engine, such as `with --page-size 16` or
    /// `without --disable-log-stats`; empty if this kind of engine has no such flag. `events`
    /// applies only to [`Self::KvEvents`].
    #[must_use]
    pub fn advice(self, kind: EngineKind, events: EventAdvice) -> String {
        let Some(arguments) = self.arguments(kind, events) else {
            return String::new();
        };
        if self.is_removal(kind) {
            return format!("without {arguments}");
        }
        let mut advice = format!("with {arguments}");
        if self == Self::KvEvents {
            if let Some(variable) = events.variable(kind) {
                advice += &format!(" and the environment variable {variable}");
            }
            if let Some(command) = events.registration() {
                advice += &format!(", and run `{command}`");
            }
        }
        advice
    }
}

/// Returns the shell command that starts an engine with all recommended flags, one per line.
/// `model` is not quoted.
#[must_use]
pub fn engine_command(kind: EngineKind, model: &str, events: EventAdvice) -> String {
    let program = if kind == EngineKind::Sglang {
        format!("python -m sglang.launch_server --model-path {model}")
    } else {
        format!("vllm serve {model}")
    };
    let mut lines = vec![match events.variable(kind) {
        Some(variable) => format!("{variable} {program}"),
        None => program,
    }];
    for flag in EngineFlag::ALL {
        if matches!(flag.spelling(kind), Some(Spelling::Add(_))) {
            lines.extend(flag.arguments(kind, events));
        }
    }
    lines.join(" \\\n  ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PromptError;

    #[test]
    fn errors_spell_the_flag_as_the_engine_command_does() {
        let advice = EngineFlag::Rendering.advice(EngineKind::Vllm, EventAdvice::BindAll);
        for error in [PromptError::NoRenderRoute, PromptError::Truncated] {
            assert!(error.to_string().ends_with(&advice), "{error}");
        }
    }
}
