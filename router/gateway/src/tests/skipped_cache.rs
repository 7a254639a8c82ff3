//! A request is matched only as far as its engine reads the cache.

use kvindex_client::v1;
use kvindex_testkit::wait;
use serde_json::json;

use super::rig::{ENGINE, FRONTS, Rig, gateway_options, prompt};
use super::worker::Worker;

const KEY: &str = "Bearer key";
const MATCHED: &str = "x-kvindex-matched-tokens";
const REASON: &str = "x-kvindex-outcome-reason";

#[tokio::test(flavor = "multi_thread")]
async fn request_that_skips_the_cache_follows_neither_its_match_nor_its_conversation() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        let cached = "c".repeat(4096);
        rig.announce(&rig.engines[0], 1, &cached).await;
        let mut request = prompt(&format!("{cached}?"));
        rig.post(KEY, &prompt("The front learns the key.")).await;
        let plain = rig.post(KEY, &request).await;
        assert_eq!(plain.header(MATCHED), "4096", "{front:?}");

        request["prompt_logprobs"] = 0.into();
        wait::until("the engine without the prompt gets it", async || {
            let reply = rig.post(KEY, &request).await;
            let explained = [MATCHED, REASON, "x-kvindex-unknown"].map(|name| reply.header(name));
            assert_eq!(explained, ["0", "skips_cache", ""], "{front:?}");
            reply.header(ENGINE) == rig.engines[1].address
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn match_at_sglang_ends_where_the_log_probabilities_begin() {
    for front in FRONTS {
        let rig = Rig::without_engines(front, gateway_options()).await;
        let engine = Worker::start();
        engine.engine.answer("/generate", "{}");
        let worker = v1::RegisterRequest {
            worker_id: engine.address.clone(),
            address: Some(engine.address.clone()),
            model: "m".into(),
            engine: v1::EngineKind::Sglang.into(),
            ..Default::default()
        };
        rig.client.register(worker).await.unwrap();
        rig.announce(&engine, 0, &"c".repeat(4096)).await;
        wait::until("the front has the engine", async || {
            rig.fleet.all().len() == 1
        })
        .await;
        let ids = vec![u32::from(b'c'); 4097];
        let matched = async |start: i32| {
            let request = json!({"model": "m", "input_ids": ids, "return_logprob": true, "logprob_start_len": start});
            let reply = rig.post_to("/generate", &[], &request).await;
            reply.header(MATCHED).to_owned()
        };
        wait::until("the prompt matches", async || matched(-1).await == "4096").await;
        assert_eq!(matched(1030).await, "1024", "{front:?}");
        assert_eq!(matched(0).await, "0", "{front:?}");
    }
}
