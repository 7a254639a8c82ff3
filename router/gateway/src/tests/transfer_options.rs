//! The keys of `kv_transfer_params` that reach an engine.

use kvindex_engines::{TRANSFER, TransferOptions};
use serde_json::json;

use super::rig::{Front, Rig, gateway_options, prompt};
use super::worker::Worker;
use crate::GatewayOptions;

#[tokio::test(flavor = "multi_thread")]
async fn known_and_listed_keys_arrive_unless_they_are_denied() {
    let options = GatewayOptions {
        transfer_options: TransferOptions::with_listed(vec!["ttl*".into()])
            .without(vec!["lmcache.tag.*".into(), "ttl_max".into()]),
        ..gateway_options()
    };
    let rig = Rig::start(Front::Router, options).await;
    let mut request = prompt("text");
    request[TRANSFER] = json!({"lmcache.skip_save": true, "ttl": 5, "remote_host": "a"});
    request[TRANSFER]["lmcache.tag.user"] = json!("other");
    request[TRANSFER]["ttl_max"] = json!(9);
    assert_eq!(rig.post("key", &request).await.status, 200);
    let prompts = rig.engines.iter().flat_map(Worker::prompts);
    let mut bodies = prompts.map(|prompt| prompt.json());
    let arrived = bodies.find(|body| body["prompt"] == "text").unwrap();
    assert_eq!(
        arrived[TRANSFER],
        json!({"lmcache.skip_save": true, "ttl": 5})
    );
}
