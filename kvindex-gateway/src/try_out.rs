//! `kvindex router try`: a demo with two engines and with a prefill-decode group.

use anyhow::{Context, ensure};
use serde_json::Value;
use std::fmt::Write as _;

use crate::engine::EngineOptions;
pub use crate::testbed::registration;
use crate::testbed::{EngineSpec, Reply, Testbed};

/// A prompt that is long enough for a visible compute time.
const PROMPT: &str = "Once upon a time there was a cache that knew where it was. ";
const PROMPT_REPEATS: usize = 40;

const AGGREGATE: [EngineSpec; 2] = [("one", None, None), ("two", None, None)];

const GROUP: [EngineSpec; 3] = [
    ("prefill-0", Some("prefill"), Some("group-0")),
    ("prefill-1", Some("prefill"), Some("group-0")),
    ("decode-0", Some("decode"), Some("group-0")),
];

/// Runs the demo and returns its output.
///
/// # Errors
/// If a component does not start, or a response is not as expected.
pub async fn run() -> anyhow::Result<String> {
    let mut text = String::new();
    for (title, specs) in [("Two aggregate engines", &AGGREGATE[..]), ("A prefill-decode group", &GROUP[..])]
    {
        writeln!(text, "{}{title}", if text.is_empty() { "" } else { "\n" })?;
        let testbed = Testbed::start(specs, EngineOptions::default()).await?;
        let chat = testbed.chat(&PROMPT.repeat(PROMPT_REPEATS), true);
        let tokens = testbed.tokens(&chat).await?;
        for label in ["first", "again"] {
            let reply = testbed.post("/v1/chat/completions", &chat).await?;
            describe(&mut text, label, &reply)?;
            let worker = reply.header("x-kvindex-worker").to_owned();
            // The engine sends its events after its response. Wait for them, so that the second request finds the
            // prefix.
            testbed.wait_cached(&worker, &tokens, tokens.len() as u64 / 16 * 16).await?;
        }
    }
    Ok(text)
}

fn describe(text: &mut String, label: &str, reply: &Reply) -> anyhow::Result<()> {
    ensure!(reply.status == 200, "status {}: {}", reply.status, reply.text());
    let events = reply.events()?;
    let usage = events.last().and_then(|event| event.get("usage")).context("no usage in the stream")?;
    let number = |path: &str| usage.pointer(path).and_then(Value::as_u64).unwrap_or(0);
    let first = reply.chunks.first().map_or(0, |(at, _)| at.as_millis());
    let pair = match reply.header("x-openfuyao-decode-pod-address-port") {
        "" => String::new(),
        decode => format!(
            ", prefill at {}, decode at {decode}",
            reply.header("x-openfuyao-prefill-pod-address-port")
        ),
    };
    writeln!(
        text,
        "  {label}: {} of {} prompt tokens cached at {}{pair}; first token after {first} ms, {} chunks",
        reply.header("x-kvindex-matched-tokens"),
        number("/prompt_tokens"),
        reply.header("x-kvindex-worker"),
        reply.chunks.len(),
    )?;
    Ok(())
}
