//! Compares routing methods by sending the same load through each to the same engines, for
//! `kvindex bench` and `kvindex demo`.
//!
//! The engines may have other clients, so caches are never reset. Instead, each routing method, or
//! *contestant*, uses its own texts with the same lengths and pauses. The contestants take turns
//! over [`ROUNDS`] rounds, so that drift in engine performance favours none, and the variation
//! between rounds measures the noise.

mod chat;
mod load;
mod report;
mod simulated;
mod sizing;
mod text;
mod trace;

use futures_util::future::{BoxFuture, try_join_all};
use indicatif::ProgressBar;
use kvindex_engines::EngineAddress;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep};

use crate::progress::progress_bar;
pub use chat::ChatClient;
use chat::TimedAnswer;
use load::Script;
pub use load::{ComparedLoad, ConversationKind};
pub use report::ComparisonReport;
use report::RoundResult;
pub use simulated::SimulatedComparison;
pub use sizing::{EngineSpeed, FleetSize};
use text::TextWriter;
pub use text::fresh_text;
pub use trace::RequestTrace;

/// Number of rounds. It is even, so that each of two contestants goes first equally often.
pub const ROUNDS: usize = 4;

/// The name of the contestant with which all others are compared.
const KVINDEX: &str = "kvindex";

/// A way to route requests.
#[derive(Debug)]
pub struct Contestant {
    name: String,
    client: ChatClient,
    /// Requests go to these addresses in turn.
    addresses: Vec<EngineAddress>,
    sent: AtomicUsize,
    /// Random seed that makes this contestant's texts differ from all earlier ones.
    salt: u64,
    rounds: Vec<RoundResult>,
}

impl Contestant {
    /// Sends requests directly to the engines, in turn. `engines` must not be empty.
    #[must_use]
    pub fn round_robin(client: ChatClient, engines: &[EngineAddress]) -> Self {
        Self::new("round robin".into(), client, engines.to_vec())
    }

    /// Sends requests to kvindex's router.
    #[must_use]
    pub fn kvindex(client: ChatClient, router: EngineAddress) -> Self {
        Self::new(KVINDEX.into(), client, vec![router])
    }

    /// Sends requests to another router, which is named by its address.
    #[must_use]
    pub fn other(client: ChatClient, router: EngineAddress) -> Self {
        Self::new(router.authority.clone(), client, vec![router])
    }

    /// Returns the contestant's name in the report.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Sends a short warm-up request to each of the contestant's addresses.
    ///
    /// # Errors
    /// Returns an error with the address if a request fails.
    pub async fn warm_up(&self) -> anyhow::Result<()> {
        self.client.warm_up(&self.addresses).await
    }

    fn new(name: String, client: ChatClient, addresses: Vec<EngineAddress>) -> Self {
        Self {
            name,
            client,
            addresses,
            sent: AtomicUsize::new(0),
            salt: fastrand::u64(..),
            rounds: Vec::new(),
        }
    }

    fn next_address(&self) -> &EngineAddress {
        &self.addresses[self.sent.fetch_add(1, Ordering::Relaxed) % self.addresses.len()]
    }
}

/// A comparison, with the results of its finished rounds.
#[derive(Debug)]
pub struct RoutingComparison {
    client: ChatClient,
    engines: Vec<EngineAddress>,
    contestants: Vec<Contestant>,
    load: ComparedLoad,
}

impl RoutingComparison {
    /// Creates a comparison. All contestants must route to `engines`, whose counters `client`
    /// reads.
    #[must_use]
    pub fn new(
        client: ChatClient,
        engines: Vec<EngineAddress>,
        contestants: Vec<Contestant>,
        load: ComparedLoad,
    ) -> Self {
        Self {
            client,
            engines,
            contestants,
            load,
        }
    }

    /// Runs all rounds, with a progress bar on a terminal. A round with a failed request is the
    /// last. Dropping the future closes the open requests, and keeps the finished rounds.
    ///
    /// # Errors
    /// Returns an error as soon as a request times out, because each further request at a frozen
    /// engine would take as long. The finished rounds are kept.
    pub fn run(&mut self) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let count = self.contestants.len();
            let bar = progress_bar((count * self.load.requests()) as u64, "requests");
            bar.enable_steady_tick(Duration::from_secs(1));
            for round in 0..ROUNDS {
                // Rotate the contestants' order, unless rounds reuse earlier prompts. In that case
                // keep it fixed, so that all contestants have equally long gaps between their
                // turns.
                let first = if self.load.reuses_rounds { 0 } else { round };
                for position in (0..count).map(|turn| (first + turn) % count) {
                    let contestant = &self.contestants[position];
                    let name = &contestant.name;
                    bar.set_message(format!("round {} of {ROUNDS}: {name}", round + 1));
                    let result = self.play(contestant, round, &bar).await;
                    let result = result.inspect_err(|_| bar.finish_and_clear())?;
                    self.contestants[position].rounds.push(result);
                }
                if self.report().is_some_and(|report| report.has_failures()) {
                    break;
                }
            }
            bar.finish_and_clear();
            Ok(())
        })
    }

    /// Returns the results of the rounds that all contestants have finished; `None` if there are
    /// none.
    #[must_use]
    pub fn report(&self) -> Option<ComparisonReport> {
        let finished = self.contestants.iter().map(|one| one.rounds.len()).min()?;
        let results = self.contestants.iter();
        let results = results.map(|one| (one.name.as_str(), &one.rounds[..finished]));
        (finished > 0).then(|| ComparisonReport::new(&results.into_iter().collect::<Vec<_>>()))
    }

    async fn play(
        &self,
        contestant: &Contestant,
        round: usize,
        bar: &ProgressBar,
    ) -> anyhow::Result<RoundResult> {
        let counted_before = self.client.counted_tokens(&self.engines).await;
        let began = Instant::now();
        let scripts = self.load.rounds[round].iter();
        let answers =
            try_join_all(scripts.map(|script| self.follow(contestant, script, bar))).await?;
        let duration = began.elapsed();
        let counted_after = self.client.counted_tokens(&self.engines).await;
        let counted = counted_after.zip(counted_before);
        Ok(RoundResult {
            answers: answers.into_iter().flatten().collect(),
            duration,
            counted: counted.and_then(|(after, before)| after.since(before)),
        })
    }

    async fn follow(
        &self,
        contestant: &Contestant,
        script: &Script,
        bar: &ProgressBar,
    ) -> anyhow::Result<Vec<anyhow::Result<TimedAnswer>>> {
        let writer = TextWriter {
            salt: contestant.salt,
            tokens_per_word: self.load.tokens_per_word,
        };
        let mut answers = Vec::new();
        for chat in script {
            sleep(chat.pause).await;
            let messages = writer.messages(&chat.messages);
            let address = contestant.next_address();
            let client = &contestant.client;
            match client.ask(address, messages, chat.answer_tokens).await {
                Err(error) if error.is::<Elapsed>() => return Err(error),
                answer => answers.push(answer),
            }
            bar.inc(1);
        }
        Ok(answers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderMap;
    use kvindex_testkit::engine::ScriptedEngine;

    #[tokio::test(flavor = "multi_thread")]
    async fn first_timeout_ends_the_comparison() {
        let engine = ScriptedEngine::start();
        engine.hang("/v1/chat/completions");
        let engines = vec![EngineAddress::parse(&engine.address().to_string()).unwrap()];
        let mut client = ChatClient::new("m".into(), HeaderMap::new());
        client.answer_timeout = Duration::from_millis(10);
        let size = FleetSize {
            ranks: 2,
            cache_tokens: None,
            max_model_len: None,
        };
        let speed = EngineSpeed {
            prefill_rate: 100_000.0,
            token_time: Duration::from_millis(1),
            tokens_per_word: 1.0,
        };
        let time = Duration::from_secs(2);
        let load = ComparedLoad::from_conversations(ConversationKind::DEFAULT, time, size, speed);
        let contestants = vec![Contestant::round_robin(client.clone(), &engines)];
        let mut comparison = RoutingComparison::new(client, engines, contestants, load.unwrap());
        let error = comparison.run().await.unwrap_err();
        assert!(
            format!("{error:#}").contains("no complete answer"),
            "{error:#}"
        );
        assert!(comparison.report().is_none());
    }
}
