//! Prints the matches of a prompt: `cargo run -p kvindex-client --example quick_start --
//! 127.0.0.1:9590`

use kvindex_client::{Client, ClientConfig, PromptTokens};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), kvindex_client::ConnectError> {
    let address = std::env::args()
        .nth(1)
        .unwrap_or_else(|| "127.0.0.1".into());
    let token_ids: Vec<u32> = (1..=10).collect();

    let client = Client::connect(ClientConfig::new(address))?; // create one and clone it
    let prompt = PromptTokens::new("llama", &token_ids);
    let answer = client.match_tokens(&prompt).await; // at most 20 ms, never an error
    // The best 16 workers, best first; empty if the index does not answer.
    for worker in answer.workers() {
        println!(
            "{}: {} tokens cached, {}",
            worker.worker_id,
            worker.matched_tokens,
            worker.trust_state()
        );
    }
    Ok(())
}
