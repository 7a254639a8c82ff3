//! Demos of routing: two requests with a common prefix, sent through the router to simulated engines.

use anyhow::{Context, ensure};
use std::fmt::Write as _;
use std::time::Duration;

use crate::engine::EngineOptions;
pub use crate::testbed::registration;
use crate::testbed::{EngineSpec, Testbed};

/// The common prefix.
const DOCUMENT: &str = "Once upon a time there was a cache that knew where it was. ";
const DOCUMENT_REPEATS: usize = 40;
const QUESTIONS: [&str; 2] = ["Summarize it.", "Who is the hero?"];

/// Prefill time per token: 10,000 tokens per second.
const PREFILL: Duration = Duration::from_micros(100);

/// Runs the demo with two engines and returns its output.
///
/// # Errors
/// If a component does not start, or a response is not as expected.
pub async fn aggregate() -> anyhow::Result<String> {
    run("two simulated engines", &[("engine-0", None, None), ("engine-1", None, None)]).await
}

/// Runs the demo with a prefill-decode group and returns its output.
///
/// # Errors
/// If a component does not start, or a response is not as expected.
pub async fn prefill_decode() -> anyhow::Result<String> {
    let member = |id, role| (id, Some(role), Some("group-0"));
    let group =
        [member("prefill-0", "prefill"), member("prefill-1", "prefill"), member("decode-0", "decode")];
    run("a simulated prefill-decode group", &group).await
}

async fn run(engines: &str, specs: &[EngineSpec]) -> anyhow::Result<String> {
    let options = EngineOptions { prefill: PREFILL, ..EngineOptions::default() };
    let block_size = options.block_size;
    let mut testbed = Testbed::start(specs, options).await?;
    let mut text = format!(
        "Two questions about one document, sent through the router to {engines}:\n\n \
         question          routed to  tokens  cached  first token\n"
    );
    let mut saved = 0;
    for question in QUESTIONS {
        let chat = testbed.chat(&(DOCUMENT.repeat(DOCUMENT_REPEATS) + question), true);
        let token_ids = testbed.tokens(&chat).await?;
        let reply = testbed.post("/v1/chat/completions", &chat).await?;
        ensure!(reply.status == 200, "status {}: {}", reply.status, reply.text());
        let (worker, tokens) = (reply.header("x-kvindex-worker"), token_ids.len());
        let cached: usize = reply.header("x-kvindex-matched-tokens").parse().context("no matched tokens")?;
        let first_ms = reply.chunks.first().map_or(0, |(at, _)| at.as_millis());
        writeln!(text, " {question:<16}  {worker:<9}  {tokens:>6}  {cached:>6}  {first_ms:>8} ms")?;
        saved = 100 * cached / tokens;
        // The engine sends its events after its response. The next request is to find them in the index.
        testbed.wait_cached(worker, &token_ids, (tokens / block_size * block_size) as u64).await?;
    }
    testbed.stop_index().await?;
    write!(text, "\nRouting by the index saved {saved} % of the second request's prefill.")?;
    Ok(text)
}
