//! Prints the matches of a request:
//! `cargo run -p kvindex-client --example quick_start -- [NODE [REQUEST_BODY]]`

use kvindex_client::{Client, ClientConfig};

/// A prompt of token ids needs no engine. A chat works in the same way.
const EXAMPLE_BODY: &str = r#"{"model": "llama", "prompt": [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]}"#;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let node = arguments.next().unwrap_or_else(|| "127.0.0.1".into());
    let body = arguments.next().unwrap_or_else(|| EXAMPLE_BODY.into());

    let client = Client::connect(ClientConfig::new(node))?; // create one and clone it
    let prompt = client.tokenize(body).await?;
    let answer = client.match_prompt(prompt).await; // never an error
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
