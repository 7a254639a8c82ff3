//! Reads model and ports from the command line of vLLM or SGLang, so that ordinary pods need no labels or named ports.
//!
//! The command may be a list of arguments or a shell script, with JSON in any quoting. It is only split into words;
//! a value that a script computes stays unknown.

use std::collections::BTreeMap;

/// Maximum bytes of a command line after its variables are replaced.
const MAX_BYTES: usize = 256 << 10;

/// Engine settings parsed from a container's command line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EngineFlags {
    pub(crate) is_sglang: bool,
    /// The name under which the model is served.
    pub(crate) model: Option<String>,
    pub(crate) http_port: Option<u16>,
    /// `None` if events are off, or if the engine connects to its subscriber.
    pub(crate) event_port: Option<u16>,
    pub(crate) replay_port: Option<u16>,
    /// Data-parallel ranks in this container.
    pub(crate) ranks: Option<u32>,
}

impl EngineFlags {
    /// Parses a container's command and arguments. Returns `None` if they have no `--kv-events-config`.
    pub(crate) fn parse(arguments: &[&str], env: &BTreeMap<&str, &str>) -> Option<Self> {
        let lines = arguments.iter().flat_map(|argument| argument.lines());
        let code: Vec<&str> = lines.filter(|line| !line.trim_start().starts_with('#')).collect();
        let text = expand(&code.join(" "), env);
        let words = text.split(|c: char| c.is_whitespace() || "\"'\\{},=;".contains(c));
        let words: Vec<&str> =
            words.map(|word| word.trim_start_matches(':')).filter(|word| !word.is_empty()).collect();
        let events = &words
            [words.iter().position(|word| word.replace('_', "-").starts_with("--kv-events-config"))?..];
        let event_setting = |key: &str| value_of(events, &[key, &format!("--kv-events-config.{key}")]);
        let flag = |names: &[&str]| value_of(&words, names);

        let is_sglang = flag(&["--model-path"]).is_some() || words.contains(&"sglang.launch_server");
        // The entry point of vLLM's image is `vllm serve`, so the model may be the first argument.
        let first = words.first().copied().filter(|word| word.contains('/') && !word.starts_with(['/', '.']));
        let model = flag(&["--served-model-name", "--model", "--model-path", "serve"]).or(first);
        let is_on = match event_setting("publisher") {
            publisher if is_sglang => publisher == Some("zmq"),
            publisher => publisher != Some("null") && event_setting("enable-kv-cache-events") == Some("true"),
        };
        // docs/engine-settings.md lists which endpoints an engine binds.
        let endpoint = event_setting("endpoint").unwrap_or("tcp://*:5557");
        let is_wildcard =
            endpoint.starts_with("tcp://*:") || is_sglang && endpoint.starts_with("tcp://0.0.0.0:");
        let binds = event_setting("bind").map_or(is_wildcard, |bind| bind == "true");
        Some(Self {
            is_sglang,
            model: model.filter(|name| !name.contains(['$', '`'])).map(str::to_owned),
            http_port: flag(&["--port"]).unwrap_or(if is_sglang { "30000" } else { "8000" }).parse().ok(),
            event_port: port_of(endpoint).filter(|_| is_on && binds),
            replay_port: event_setting("replay-endpoint").and_then(port_of),
            ranks: local_ranks(&words),
        })
    }
}

/// Returns the value of the first of `names` that has one. As in the engines, `_` equals `-`, and the last value counts.
fn value_of<'a>(words: &[&'a str], names: &[&str]) -> Option<&'a str> {
    names.iter().find_map(|name| {
        let is_named = |word: &str| word.len() == name.len() && word.replace('_', "-") == *name;
        Some(words.windows(2).rfind(|pair| is_named(pair[0]) && !pair[1].starts_with('-'))?[1])
    })
}

fn port_of(endpoint: &str) -> Option<u16> {
    endpoint.strip_prefix("tcp://")?.rsplit_once(':')?.1.parse().ok().filter(|port| *port > 0)
}

/// Returns the number of data-parallel ranks in this container.
fn local_ranks(words: &[&str]) -> Option<u32> {
    if let Some(local) = value_of(words, &["--data-parallel-size-local", "-dpl"]) {
        return local.parse().ok();
    }
    if value_of(words, &["--data-parallel-rank", "-dpn"]).is_some() {
        return Some(1);
    }
    let all: u32 = value_of(words, &["--data-parallel-size", "-dp", "--dp-size", "--dp"])?.parse().ok()?;
    Some(all.checked_div(value_of(words, &["--nnodes"]).unwrap_or("1").parse().ok()?)?.max(1))
}

/// Replaces `$(NAME)`, `${NAME}` and `$NAME` by the values in `env`. Other variables stay.
fn expand(text: &str, env: &BTreeMap<&str, &str>) -> String {
    let mut parts = text.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = match part.strip_prefix(['(', '{']) {
            Some(inner) => inner.split_once([')', '}']).unwrap_or_default(),
            None => part
                .split_at(part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(part.len())),
        };
        match env.get(name).filter(|value| expanded.len() + value.len() <= MAX_BYTES) {
            Some(value) => expanded.extend([value, rest]),
            None => expanded.extend(["$", part]),
        }
    }
    expanded
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const EVENTS: &str =
        r#"{"enable_kv_cache_events":true, "endpoint": "tcp://*:6000","replay_endpoint":"tcp://*:6100"}"#;

    fn parse(arguments: &[&str]) -> Option<EngineFlags> {
        EngineFlags::parse(arguments, &[("MODEL", "org/m"), ("EVENTS", EVENTS)].into())
    }

    #[test]
    fn every_way_to_write_a_command_gives_the_same_engine() {
        let escaped = format!(
            "vllm serve org/m \\\n --kv-events-config \"{}\"\n # --port 1",
            EVENTS.replace('"', "\\\"")
        );
        let dotted = "--kv-events-config.enable_kv_cache_events true \
                      --kv-events-config.endpoint=tcp://*:6000 --kv-events-config.replay_endpoint tcp://*:6100";
        let expected = EngineFlags {
            model: Some("org/m".into()),
            http_port: Some(8000),
            event_port: Some(6000),
            replay_port: Some(6100),
            ..EngineFlags::default()
        };
        for arguments in [
            &["vllm", "serve", "org/m", "--kv-events-config", EVENTS][..],
            &["org/m", "--port=1", "--port=8000", "--kv-events-config", EVENTS],
            &[
                "--model",
                "/mnt/x",
                "--served_model_name",
                "$(MODEL)",
                "alias",
                "--kv_events_config=$(EVENTS)",
            ],
            &["/bin/sh", "-c", "exec vllm serve \"${MODEL}\" --kv-events-config '$EVENTS'"],
            &["/bin/sh", "-c", &escaped],
            &["vllm", "serve", "--model=org/m", dotted],
        ] {
            assert_eq!(parse(arguments).as_ref(), Some(&expected), "{arguments:?}");
        }
    }

    #[test]
    fn unknown_values_are_not_guessed() {
        assert_eq!(parse(&["vllm", "serve", "org/m"]), None);
        let computed =
            "vllm serve org/m --served-model-name a-${N} --port $P -dp $((2*N)) --kv-events-config";
        for events in [
            &EVENTS.replace('*', "picker").replace("replay", "x"),
            "$UNKNOWN",
            r#"{"enable_kv_cache_events":false}"#,
        ] {
            assert_eq!(parse(&[computed, events]), Some(EngineFlags::default()), "{events}");
        }
    }

    #[test]
    fn sglang_and_data_parallel_ranks_are_recognized() {
        let sglang = parse(&[
            "-m sglang.launch_server --model-path m --dp-size 4 --nnodes 2 --kv-events-config",
            r#"{"publisher":"zmq"}"#,
        ])
        .unwrap();
        assert_eq!(
            (sglang.is_sglang, sglang.http_port, sglang.event_port, sglang.ranks),
            (true, Some(30000), Some(5557), Some(2))
        );
        let ranks = |flags| parse(&["--kv-events-config {} --data-parallel-size 8", flags]).unwrap().ranks;
        assert_eq!(
            ["", "--data-parallel-size-local 4", "--data-parallel-rank 3"].map(ranks),
            [Some(8), Some(4), Some(1)]
        );
    }
}
