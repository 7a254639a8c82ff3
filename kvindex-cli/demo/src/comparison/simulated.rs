//! The comparison of `kvindex demo`.

use anyhow::Context;
use axum::http::HeaderMap;
use futures_util::future::BoxFuture;
use kvindex_engines::EngineAddress;
use std::time::Duration;

use super::{
    ChatClient, ComparedLoad, Contestant, ConversationKind, EngineSpeed, FleetSize,
    RoutingComparison,
};
use crate::engine::EngineOptions;
use crate::testbed::{EngineSpec, Testbed};

const ENGINES: [&str; 2] = ["engine-0", "engine-1"];
/// The run time of each of the two routing methods.
const TIME: Duration = Duration::from_secs(8);
/// The engines' speed, fixed instead of measured so that a busy machine runs the same load. The
/// engines count each byte as a token.
const SPEED: EngineSpeed = EngineSpeed {
    prefill_rate: 9_000.0,
    token_time: Duration::from_millis(1),
    tokens_per_word: 5.0,
};

/// Round robin and the router on two simulated engines.
#[derive(Debug)]
pub struct SimulatedComparison {
    options: EngineOptions,
    load: ComparedLoad,
}

impl SimulatedComparison {
    /// Plans the load, which is the same on every machine.
    ///
    /// # Errors
    /// Returns an error if the load does not fit the engines, which is a bug.
    pub fn new() -> anyhow::Result<Self> {
        let options = EngineOptions {
            slowness: 2.0,
            step: SPEED.token_time,
            ..EngineOptions::default()
        };
        let cache_tokens = options.blocks * options.block_size;
        let fleet = FleetSize {
            ranks: ENGINES.len() as u32,
            cache_tokens: Some(cache_tokens as u64),
            max_model_len: Some(cache_tokens as u32),
        };
        let load = ComparedLoad::from_conversations(ConversationKind::DEFAULT, TIME, fleet, SPEED)?;
        Ok(Self { options, load })
    }

    /// Returns a sentence about the engines and the load.
    #[must_use]
    pub fn description(&self) -> String {
        format!(
            "With each routing, two simulated engines serve\n{}.",
            self.load
        )
    }

    /// Sends the load, and returns a table of the token counts. Times are left out, because they
    /// would depend on the build and on the machine's other work. Takes about 15 seconds.
    ///
    /// # Errors
    /// Returns an error if a component does not start, or a request fails.
    pub fn run(self) -> BoxFuture<'static, anyhow::Result<String>> {
        Box::pin(async move {
            let client = ChatClient::new(self.options.model.clone(), HeaderMap::new());
            let mut testbed = Testbed::start(&ENGINES.map(EngineSpec::new), self.options).await?;

            let parse = |address: &str| EngineAddress::parse(address).map_err(anyhow::Error::new);
            let mut engines = Vec::new();
            for (_, engine) in &testbed.engines {
                engines.push(parse(&engine.address())?);
            }
            let contestants = vec![
                Contestant::round_robin(client.clone(), &engines),
                Contestant::kvindex(client.clone(), parse(&testbed.url)?),
            ];
            let mut comparison = RoutingComparison::new(client, engines, contestants, self.load);
            comparison.run().await?;
            testbed.stop_index().await?;
            let report = comparison.report().context("no round has finished")?;
            anyhow::ensure!(!report.has_failures(), "{report}");
            report
                .token_counts()
                .context("the engines have reported no cached tokens")
        })
    }
}
