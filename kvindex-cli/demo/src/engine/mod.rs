//! A simulated engine without a model: OpenAI's API, a block cache of limited size, and KV events
//! over ZeroMQ in vLLM's format. Compute time and output are simulated; the cache, its events and
//! the reported cached tokens are real.

mod answer;
mod events;
mod http;
mod metrics;
mod rank;

use anyhow::Context;
use futures_util::future::BoxFuture;
use kvindex_client::v1;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

pub use events::EventEndpoints;
use events::Events;

/// Options of a simulated engine.
#[derive(Debug, Clone)]
pub struct EngineOptions {
    /// Address of the HTTP API.
    pub listen: SocketAddr,
    /// The model name that the engine reports.
    pub model: String,
    /// Tokens per block.
    pub block_size: usize,
    /// Capacity of the cache in blocks.
    pub blocks: usize,
    /// Multiplies the times of [`kvindex_emulator::model`]. At 1, a prompt's token takes 55 µs.
    pub slowness: f64,
    /// Time to generate one output token.
    pub step: Duration,
    /// Number of data-parallel ranks, at least one. Each has its own cache and event thread.
    pub ranks: u32,
    /// Endpoints that each rank binds. With more than one rank, the port must be `*`.
    pub events: EventEndpoints,
    /// Whether the engine serves `/metrics`. If not, a scheduler learns its load only from the
    /// routers.
    pub serves_metrics: bool,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            listen: ([127, 0, 0, 1], 0).into(),
            model: "simulated".into(),
            block_size: 16,
            blocks: 4096,
            slowness: 0.4,
            step: Duration::from_millis(5),
            ranks: 1,
            events: EventEndpoints::default(),
            serves_metrics: false,
        }
    }
}

/// A running simulated engine. Stops when dropped.
#[derive(Debug)]
pub struct Engine {
    address: SocketAddr,
    /// The event sockets, by data-parallel rank.
    events: Vec<Arc<Events>>,
    serving: JoinHandle<()>,
}

impl Engine {
    /// Starts an engine.
    ///
    /// # Errors
    /// If no port can be bound.
    pub fn start(options: EngineOptions) -> BoxFuture<'static, anyhow::Result<Self>> {
        Box::pin(async move {
            let listener = TcpListener::bind(options.listen)
                .await
                .context("cannot bind the engine's port")?;
            let address = listener.local_addr()?;
            let start = |rank| {
                Events::start(rank, &options.events)
                    .map(Arc::new)
                    .context("cannot open the event sockets")
            };
            let events = (0..options.ranks.max(1))
                .map(start)
                .collect::<anyhow::Result<Vec<_>>>()?;
            let routes = http::routes(options, &events, address);
            let serving = tokio::spawn(async move {
                // Runs until the task is aborted.
                let _ = axum::serve(listener, routes).await;
            });
            Ok(Self {
                address,
                events,
                serving,
            })
        })
    }

    /// Returns the engine's HTTP address, `host:port`.
    #[must_use]
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Returns the event and replay endpoints of each data-parallel rank.
    #[must_use]
    pub fn streams(&self) -> Vec<v1::StreamSource> {
        let source = |(rank, events): (u32, &Arc<Events>)| v1::StreamSource {
            dp_rank: rank,
            endpoint: events.endpoint().to_owned(),
            replay_endpoint: events.replay_endpoint().to_owned(),
            ..v1::StreamSource::default()
        };
        (0..).zip(&self.events).map(source).collect()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.serving.abort();
    }
}
