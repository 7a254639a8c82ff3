//! Chooses an engine by prefix match and load. The guide "Route by prefix match" explains each rule.
//!
//! `cargo run -p kvindex-client --example choose_engine -- NODE REQUEST_BODY HOST:PORT...`

use kvindex_client::v1::TrustState;
use kvindex_client::{Answer, Client, ClientConfig};
use std::time::{Duration, Instant};

/// The cost of a request whose prompt is fully cached, in tokens.
const BASE_TOKENS: u64 = 100;

/// What the router itself knows about an engine.
#[derive(Default)]
struct Engine {
    address: String,
    /// Requests that were sent to the engine and have not ended.
    in_flight: u64,
    /// Requests that went to other engines since its last one.
    passed_over: u64,
    /// As of the last answer that listed the engine.
    drained: bool,
    /// Set for a few seconds after a failure.
    is_failing: bool,
}

/// The previous request of a conversation.
struct Turn {
    address: String,
    tokens: u64,
    ended: Instant,
}

/// Returns the engine for a prompt of `tokens` tokens; `None` only if there are no engines.
fn choose<'a>(
    engines: &'a mut [Engine],
    answer: &Answer,
    tokens: u64,
    last_turn: Option<&Turn>,
) -> Option<&'a mut Engine> {
    let round = engines.len() as u64;
    let ranked = engines.iter_mut().map(|engine| {
        let mut cached = 0;
        let mut shows_evictions = false;
        if let Some(worker) = answer.worker(&engine.address) {
            engine.drained = worker.drained;
            cached = worker.matched_tokens;
            shows_evictions = worker.shows_evictions;
            if worker.trust_state() == TrustState::Suspect {
                cached /= 2;
            }
        }
        // The index may have missed the last turn, or may not show it yet.
        if let Some(turn) = last_turn
            && turn.address == engine.address
            && (!shows_evictions || turn.ended.elapsed() < Duration::from_secs(1))
        {
            cached = cached.max(turn.tokens);
        }
        let cost = (tokens.saturating_sub(cached) + BASE_TOKENS) * (engine.in_flight + 1);
        // Jitter spreads requests over engines whose costs are nearly equal.
        let cost = cost * fastrand::u64(100..=125);
        // An engine that gets no requests becomes cheaper, so that a new one is warmed.
        let cost = cost * round / (engine.passed_over.max(2 * round) - round);
        engine.passed_over += 1;
        (cost, engine)
    });
    let (_, chosen) =
        ranked.min_by_key(|(cost, engine)| (engine.drained, engine.is_failing, *cost))?;
    chosen.passed_over = 0;
    Some(chosen)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    const USAGE: &str = "usage: choose_engine NODE REQUEST_BODY HOST:PORT...";
    let mut arguments = std::env::args().skip(1);
    let node = arguments.next().ok_or(USAGE)?;
    let body = arguments.next().ok_or(USAGE)?;
    let engine = |address| Engine {
        address,
        ..Engine::default()
    };
    let mut engines: Vec<_> = arguments.map(engine).collect();
    let client = Client::connect(ClientConfig::new(node))?;

    let answer = match client.tokenize(body.as_str()).await {
        Ok(prompt) => client.match_prompt(prompt).await,
        Err(error) => Answer::Unknown(error),
    };
    let tokens = match &answer {
        Answer::Known(response) => response.prompt_tokens,
        Answer::Unknown(_) => body.len() as u64 / 4, // an estimate
    };
    // A router passes the conversation's last turn, and counts the request in `in_flight`.
    let chosen = choose(&mut engines, &answer, tokens, None).ok_or(USAGE)?;
    println!("{}", chosen.address);
    Ok(())
}
