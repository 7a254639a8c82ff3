//! A worker's definition changes while its engine, which has no replay socket, keeps publishing.

use kvindex_ingest::Warning;
use kvindex_proto::v1;
use kvindex_testkit::engine::{Event, EventSocket};
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::{prompt, tokens, worker};

/// Publishes a batch that extends the engine's one prompt by a block of 16 tokens.
fn store_next_block(engine: &EventSocket) {
    let stored = engine.last_seq().map_or(0, |last| last + 1);
    let all_tokens = tokens(16 * (stored as u32 + 1));
    let block = Event::stored(&[stored + 1], &all_tokens[all_tokens.len() - 16..]);
    engine.publish(&[if stored == 0 {
        block
    } else {
        block.after(stored)
    }]);
}

/// Waits until the last batch is applied, and returns the matched blocks with their trust.
async fn match_after_last_batch(server: &mut TestNode, engine: &EventSocket) -> (u64, v1::Trust) {
    let blocks = engine.last_seq().unwrap() + 1;
    wait::until("the last batch is applied", async || {
        let mut answer = server.find(prompt(tokens(16 * blocks as u32))).await;
        let row = answer.workers.remove(0);
        wait::satisfies((row.matched_blocks, row.trust.unwrap()), |(_, trust)| {
            trust.applied_seq == engine.last_seq() && trust.lag_ms == 0
        })
    })
    .await
}

fn labelled(definition: &v1::RegisterRequest, block_size: &str) -> v1::RegisterRequest {
    let label = ("kvindex.io/block-size".to_owned(), block_size.to_owned());
    v1::RegisterRequest {
        labels: [label].into(),
        ..definition.clone()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn version_and_labels_reach_the_running_stream_and_lose_no_batch() {
    let engine = EventSocket::start();
    let mut server = TestNode::start().await;
    let plain = v1::RegisterRequest {
        endpoint: engine.endpoint(),
        ..worker("a")
    };
    server.register_as(plain.clone()).await;
    engine.wait_for_subscriber().await;
    let with_version = v1::RegisterRequest {
        engine_version: Some("0.35.0".into()),
        replace: true,
        ..plain
    };
    // The stream warns of a wrong block size, which shows whether it has the latest definition.
    for (definition, warns) in [
        (with_version.clone(), false),
        (labelled(&with_version, "32"), true),
        (labelled(&with_version, "16"), false),
    ] {
        let traffic = async {
            loop {
                store_next_block(&engine);
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            biased;
            () = traffic => {}
            registered = server.ingest.register(definition) => drop(registered.unwrap()),
        }
        wait::until(format!("the warning is {warns}"), async || {
            store_next_block(&engine);
            let (blocks, trust) = match_after_last_batch(&mut server, &engine).await;
            assert_eq!((Some(blocks - 1), trust.generation), (engine.last_seq(), 0));
            let (_, status) = server.running.node().stream_statuses().all().remove(0);
            trust.state() == v1::TrustState::Live
                && status.warnings.has(Warning::BlockSize) == warns
        })
        .await;
    }
    server.stop().await;
}
