//! Generates traffic for the status displays of `--stay`: simulated clients continuously chat with
//! simulated engines through a router.

use anyhow::Context;
use futures_util::future::join_all;
use kvindex_client::{Client, ClientConfig};
use kvindex_gateway::{Router, RouterOptions};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::engine::{Engine, EngineOptions};
use crate::testbed::{STEP_TIMEOUT, gateway_options, post, registration};

const ENGINES: [&str; 3] = ["simulated-0", "simulated-1", "simulated-2"];
/// Number of clients, each running one conversation at a time. Together they send about three
/// requests a second.
const CLIENTS: u32 = 7;
/// This client puts the time into its system prompt, as many agents do, and so breaks its cache.
const CARELESS_CLIENT: u32 = 0;
const CARELESS_HEADERS: [(&str, &str); 1] = [("user-agent", "careless-agent")];
/// A conversation has 4 to 8 turns, so that the clients do not begin new ones all at once.
const MIN_TURNS: u32 = 4;
const TURN_CHOICES: u32 = 5;
/// Tokens of a conversation's first message, and of each later one.
const DOCUMENT_TOKENS: usize = 3000;
const MESSAGE_TOKENS: usize = 150;
/// Output tokens per response. Generating them takes a second, so that an engine's metrics show
/// running requests.
const ANSWER_TOKENS: u32 = 40;
const TOKEN_TIME: Duration = Duration::from_millis(25);
/// Time between an answer and the next turn.
const THINKING_TIME: Duration = Duration::from_millis(1200);

/// Registers the engines with a node, and keeps them busy. Returns only after an error.
pub(super) async fn converse(node: SocketAddr) -> anyhow::Result<()> {
    let config = ClientConfig::new(format!("http://{node}")).with_admin_timeout(STEP_TIMEOUT);
    let client = Client::connect(config)?;
    let options = EngineOptions {
        slowness: 1.0,
        step: TOKEN_TIME,
        serves_metrics: true,
        ..EngineOptions::default()
    };
    let mut engines = Vec::new();
    for id in ENGINES {
        let engine = Engine::start(options.clone()).await?;
        let registered = client.register(registration(id, &options, &engine)).await;
        registered.with_context(|| format!("cannot register {id}"))?;
        engines.push(engine);
    }
    let router_options = RouterOptions {
        gateway: gateway_options(),
        ..RouterOptions::default()
    };
    let router = Router::new(client, router_options);
    router.fleet().refresh().await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/v1/chat/completions", listener.local_addr()?);
    let clients = (0..CLIENTS).map(|number| talk(&url, &options.model, number));
    tokio::select! {
        served = Arc::clone(&router).serve(listener, None, Box::pin(std::future::pending())) => Ok(served?),
        _ = join_all(clients) => Ok(()),
    }
}

/// Runs one client's conversations forever.
async fn talk(url: &str, model: &str, client: u32) {
    sleep(THINKING_TIME * client / CLIENTS).await;
    let mut conversation = client;
    loop {
        for turn in 0..MIN_TURNS + conversation % TURN_CHOICES {
            let mut messages: Vec<_> = (0..=2 * turn)
                .map(|position| message(conversation, position))
                .collect();
            let mut headers = &[][..];
            if client == CARELESS_CLIENT {
                let system = format!("You are a helpful assistant. The time is 10:0{turn}.");
                messages.insert(0, json!({"role": "system", "content": system}));
                headers = &CARELESS_HEADERS;
            }
            let chat = json!({
                "model": model,
                "messages": messages,
                "stream": true,
                "stream_options": {"include_usage": true},
                "max_tokens": ANSWER_TOKENS,
            });
            // Ignore errors, because the status displays show them.
            let _ = post(url, headers, &chat).await;
            sleep(THINKING_TIME).await;
        }
        conversation = conversation.wrapping_add(CLIENTS);
    }
}

/// Returns a message of a conversation. The first is a long document.
fn message(conversation: u32, position: u32) -> Value {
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
    let text: String = format!("{conversation}.{position} ")
        .chars()
        .cycle()
        .take(tokens)
        .collect();
    json!({"role": role, "content": text})
}
