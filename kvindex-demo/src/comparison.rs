//! Shows the gain: the same conversations go to simulated engines in turn, and then through the router.

use anyhow::{Context, ensure};
use futures_util::future::BoxFuture;
use futures_util::future::try_join_all;
use indicatif::ProgressBar;
use serde_json::{Value, json};
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

use crate::engine::EngineOptions;
use crate::progress::progress_bar;
use crate::testbed::{EngineSpec, Reply, Testbed, post};

const ENGINES: [&str; 4] = ["engine-0", "engine-1", "engine-2", "engine-3"];
/// With a multiple of the number of engines, round robin would keep each conversation on its engine by accident.
const CONVERSATIONS: u32 = 7;
const TURNS: u32 = 6;
/// Tokens of a conversation's first message, and of each later one.
const DOCUMENT_TOKENS: usize = 3000;
const MESSAGE_TOKENS: usize = 150;
/// Time between two requests. It does not overload the engines, even without any hit.
const INTERVAL: Duration = Duration::from_millis(60);

/// Results of both routings. Its text form is a table.
#[derive(Debug)]
pub struct RoutingComparison {
    round_robin: Totals,
    scheduler: Totals,
}

#[derive(Debug, Default)]
struct Totals {
    ttft: Duration,
    prompt_tokens: u64,
    cached_tokens: u64,
}

impl RoutingComparison {
    /// Runs both routings, each on new engines. Takes about six seconds, with a progress bar on a terminal.
    ///
    /// # Errors
    /// Returns an error if a component does not start, or a request fails.
    pub fn run() -> BoxFuture<'static, anyhow::Result<Self>> {
        Box::pin(async move {
            let bar = progress_bar((2 * CONVERSATIONS * TURNS).into(), "requests");
            let sent = AtomicUsize::new(0);
            let next_engine = |testbed: &Testbed| {
                let (_, engine) =
                    &testbed.engines[sent.fetch_add(1, Ordering::Relaxed) % ENGINES.len()];
                format!("http://{}", engine.address())
            };
            bar.set_message("round robin");
            let round_robin = measure(&next_engine, &bar).await?;
            bar.set_message("kvindex");
            let scheduler = measure(&|testbed| testbed.url.clone(), &bar).await?;
            bar.finish_and_clear();
            Ok(Self {
                round_robin,
                scheduler,
            })
        })
    }
}

/// Holds all conversations. `destination` returns the URL for the next request.
async fn measure(
    destination: &(dyn Fn(&Testbed) -> String + Sync),
    bar: &ProgressBar,
) -> anyhow::Result<Totals> {
    let options = EngineOptions {
        slowness: 1.0,
        ..EngineOptions::default()
    };
    let mut testbed = Testbed::start(&ENGINES.map(EngineSpec::new), options).await?;
    let began = Instant::now();
    let converse = async |conversation| {
        let mut chat = testbed.streamed_chat("");
        let mut replies = Vec::new();
        for turn in 0..TURNS {
            sleep_until(began + INTERVAL * (turn * CONVERSATIONS + conversation)).await;
            chat["messages"] = (0..=2 * turn)
                .map(|position| message(conversation, position))
                .collect();
            replies.push(
                post(
                    &(destination(&testbed) + "/v1/chat/completions"),
                    &[],
                    &chat,
                )
                .await?,
            );
            bar.inc(1);
        }
        anyhow::Ok(replies)
    };
    let mut totals = Totals::default();
    for reply in try_join_all((0..CONVERSATIONS).map(|conversation| converse(conversation)))
        .await?
        .iter()
        .flatten()
    {
        totals.add(reply)?;
    }
    testbed.stop_index().await?;
    Ok(totals)
}

/// Returns a message of a conversation. The first is a long document.
pub(crate) fn message(conversation: u32, position: u32) -> Value {
    let role = if position.is_multiple_of(2) {
        "user"
    } else {
        "assistant"
    };
    let tokens = if position == 0 {
        DOCUMENT_TOKENS
    } else {
        MESSAGE_TOKENS
    };
    let text = String::from_iter(
        format!("{conversation}.{position} ")
            .chars()
            .cycle()
            .take(tokens),
    );
    json!({"role": role, "content": text})
}

impl Totals {
    fn add(&mut self, reply: &Reply) -> anyhow::Result<()> {
        ensure!(
            reply.status == 200,
            "status {}: {}",
            reply.status,
            reply.text()
        );
        let last = reply.events()?.pop().unwrap_or_default();
        let count = |path| {
            last.pointer(path)
                .and_then(Value::as_u64)
                .context("the response has no usage")
        };
        self.prompt_tokens += count("/usage/prompt_tokens")?;
        self.cached_tokens += count("/usage/prompt_tokens_details/cached_tokens")?;
        self.ttft += reply.chunks[0].0;
        Ok(())
    }
}

impl fmt::Display for RoutingComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{CONVERSATIONS} conversations of {TURNS} turns, on {} simulated engines:\n",
            ENGINES.len()
        )?;
        writeln!(f, " routing      cache hits  mean time to first token")?;
        for (name, totals) in [
            ("round robin", &self.round_robin),
            ("kvindex", &self.scheduler),
        ] {
            let hits = 100 * totals.cached_tokens / totals.prompt_tokens.max(1);
            let mean_ms = (totals.ttft / (CONVERSATIONS * TURNS)).as_millis();
            writeln!(f, " {name:<11}  {hits:>8} %  {mean_ms:>21} ms")?;
        }
        Ok(())
    }
}
