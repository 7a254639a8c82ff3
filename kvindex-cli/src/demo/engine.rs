//! `kvindex demo engine`: runs a simulated engine.

use anyhow::Context;
use clap::Args;
use kvindex_client::{Client, v1};
use kvindex_demo::engine::{Engine, EngineOptions, EventEndpoints};
use kvindex_demo::testbed;
use std::time::Duration;

use crate::router::ShutdownSignals;
use crate::{connect, failure};

#[derive(Debug, Args)]
pub(super) struct SimulatedEngineArgs {
    /// Node to register at
    #[arg(
        long,
        env = "KVINDEX_SERVER",
        value_name = "ADDR",
        default_value = "http://127.0.0.1:9590"
    )]
    server: String,
    /// Worker ID; omit it to skip registration, for example in a pod found by discovery
    #[arg(long)]
    id: Option<String>,
    /// Publish at the `endpoint` and `replay_endpoint` of this JSON object, like vLLM; for an
    /// engine without --id
    #[arg(long, value_name = "JSON", value_parser = parse_event_endpoints,
        conflicts_with_all = ["id", "role", "group", "ranks"])]
    kv_events_config: Option<EventEndpoints>,
    /// Address of the engine's HTTP API
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:0", value_parser = crate::units::listen_address)]
    listen: std::net::SocketAddr,
    /// Model name to report
    #[arg(long, default_value = "simulated")]
    model: String,
    /// Role: prefill, decode or aggregate
    #[arg(long)]
    role: Option<String>,
    /// P/D group
    #[arg(long)]
    group: Option<String>,
    /// Cache capacity in blocks of 16 tokens
    #[arg(long, default_value_t = 4096)]
    blocks: usize,
    /// Number of data-parallel ranks
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    ranks: u32,
}

fn parse_event_endpoints(text: &str) -> Result<EventEndpoints, serde_json::Error> {
    serde_json::from_str(text)
}

pub(super) async fn run(args: SimulatedEngineArgs) -> anyhow::Result<()> {
    let mut signals = ShutdownSignals::listen()?;
    let client = connect::nodes(&args.server).with_admin_timeout(Duration::from_secs(5));
    let client = Client::connect(client).context("--server")?;
    let model = args.model;
    let blocks = args.blocks;
    let ranks = args.ranks;
    let events = args.kv_events_config.unwrap_or_default();
    let options = EngineOptions {
        listen: args.listen,
        model,
        blocks,
        ranks,
        events,
        ..EngineOptions::default()
    };
    let engine = Engine::start(options.clone()).await?;
    let Some(id) = args.id else {
        println!("engine on http://{}; Ctrl-C to stop", engine.address());
        signals.next().await;
        return Ok(());
    };
    let worker = v1::RegisterRequest {
        role: args.role,
        pd_group: args.group,
        replace: true,
        ..testbed::registration(&id, &options, &engine)
    };
    client
        .register(worker)
        .await
        .map_err(|error| failure::from_call(&args.server, error))?;
    let events: Vec<String> = engine
        .streams()
        .into_iter()
        .map(|stream| stream.endpoint)
        .collect();
    println!(
        "{id} on http://{}, events at {}; Ctrl-C to stop",
        engine.address(),
        events.join(", ")
    );
    signals.next().await;
    client
        .unregister(id)
        .await
        .context("cannot unregister the engine from the index")?;
    Ok(())
}
