//! Routes one request: the index chooses the engine, by caches and by the load of all routers.
//!
//! `cargo run -p kvindex-client -F schedule --example route_request -- 127.0.0.1 llama 1,2,3,4`

use std::error::Error;

use kvindex_client::{Client, ClientConfig, PromptTokens, v1};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [server, model, tokens] = arguments.as_slice() else {
        return Err("usage: route_request SERVER MODEL TOKEN,TOKEN,…".into());
    };
    let tokens: Vec<u32> = tokens
        .split(',')
        .map(|id| id.trim().parse())
        .collect::<Result<_, _>>()?;
    let client = Client::connect(ClientConfig::new(server.as_str()))?;

    let request = v1::ScheduleRequest {
        accepts_pulls: true,
        ..(&PromptTokens::new(model.as_str(), &tokens)).into()
    };
    match client.schedule(request).await {
        Ok((choice, mut reservation)) => {
            let engine = choice.prompt_engine().cloned().unwrap_or_default();
            println!(
                "send to {} rank {} ({}): {} tokens cached",
                engine.worker_id,
                engine.dp_rank,
                choice.reason().name(),
                engine.cached_tokens
            );
            if let Some(params) = reservation.kv_transfer_params() {
                println!("with the field kv_transfer_params: {params}");
            }
            // A router sends the request here, and keeps the reservation until the response ends.
            reservation.first_token();
            drop(reservation);
            // Flush before exiting, or the request counts as load for three more seconds.
            if let Err(error) = client.flush().await {
                eprintln!("{error}");
            }
        }
        Err(error) => println!("send to the least loaded: {error}"),
    }
    Ok(())
}
