//! What the API of a node answers while it is behind or cut off. The clock is paused.

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::http::{self, Request, Response, StatusCode};
use futures_util::future::join_all;
use kvindex_core::replication::{NodeId, ShardId};
use kvindex_net::{ConnectionInfo, RequestHandler, ServerTrust, Tasks};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::Services;
use crate::cluster::Cluster;
use crate::cluster::rig_test::{Rig, SECOND, commit_entry, leads, node, register_worker};
use crate::config::Config;

const SHARDS: [ShardId; 3] = [ShardId(0), ShardId(1), ShardId(2)];
const ANSWERED: [StatusCode; 3] = [StatusCode::OK; 3];
const UNAVAILABLE: [StatusCode; 3] = [StatusCode::SERVICE_UNAVAILABLE; 3];

struct Api {
    handler: Arc<dyn RequestHandler>,
    _tasks: Tasks,
}

impl Api {
    fn new(cluster: &Arc<Cluster>) -> Self {
        let mut config = Config::defaults();
        config.dialects.served.dynamo = true;
        let mut tasks = Tasks::default();
        let trust = ServerTrust::AnyCertificate;
        let services = Services::new(&config, node(cluster), cluster, trust, &mut tasks).unwrap();
        Self {
            handler: services.request_handler(),
            _tasks: tasks,
        }
    }

    async fn call(&self, request: http::request::Builder, body: Body) -> Response<Body> {
        let connection = ConnectionInfo {
            client: Ipv4Addr::LOCALHOST.into(),
            is_loopback: true,
            sockets: None,
            is_tls: false,
            age: 30 * SECOND,
        };
        let request = request.header("host", "localhost").extension(connection);
        self.handler.handle(request.body(body).unwrap()).await
    }

    async fn post(&self, path: &str, body: Value) -> Response<Body> {
        self.call(Request::post(path), body.to_string().into())
            .await
    }

    /// Returns the status of each call that takes a consistency level.
    async fn read(&self, level: &str) -> Vec<StatusCode> {
        let batch = json!({"requests": [query("local"), query(level)]});
        let calls = [
            self.post("/v1/match", query(level)),
            self.post("/v1/explain", query(level)),
            self.post("/v1/match_batch", batch),
        ];
        join_all(calls).await.iter().map(Response::status).collect()
    }
}

fn query(level: &str) -> Value {
    json!({"prompt": {"model": "m", "token_ids": [1]}, "consistency": level})
}

async fn text(response: Response<Body>) -> String {
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    String::from_utf8(body.into()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn one_shard_that_is_behind_fails_strict_reads_and_sets_the_age() {
    let rig = Arc::<Rig>::default();
    let nodes = rig.start_three().await;
    let apis = nodes.each_ref().map(Api::new);
    for shard in SHARDS {
        let leader = nodes.iter().position(|node| leads(node, shard)).unwrap();
        let follower = (leader + 1) % 3;
        let api = &apis[follower];
        *rig.lagging.lock() = Some((nodes[follower].settings().address.peer.clone(), shard));
        commit_entry(&nodes[leader], shard).await;

        assert_eq!(api.read("local").await, ANSWERED, "{shard}");
        assert_eq!(api.read("lease").await, UNAVAILABLE, "{shard}");
        assert_eq!(api.read("linearizable").await, UNAVAILABLE, "{shard}");
        let answer = text(api.post("/v1/match", query("local")).await).await;
        let freshness = &answer.parse::<Value>().unwrap()["freshness"];
        assert!(
            freshness["age_ms"].as_u64() > Some(5000),
            "{shard}: {answer}"
        );

        *rig.lagging.lock() = None;
        sleep(2 * SECOND).await;
        assert_eq!(api.read("linearizable").await, ANSWERED, "{shard}");
    }
}

#[tokio::test(start_paused = true)]
async fn reads_that_wait_for_a_leader_do_not_hold_up_local_reads() {
    let rig = Arc::<Rig>::default();
    let [node, ..] = rig.start_three().await;
    let api = Api::new(&node);
    rig.nodes.lock().clear();
    sleep(10 * SECOND).await;

    let turns = 2 * Config::defaults().access.running_queries;
    let strict = join_all((0..turns).map(|_| api.read("linearizable")));
    let (strict, local) = tokio::join!(strict, async {
        sleep(SECOND / 10).await;
        api.read("local").await
    });
    assert_eq!(local, ANSWERED);
    assert_eq!(strict, vec![UNAVAILABLE; turns]);
}

#[tokio::test(start_paused = true)]
async fn node_that_is_cut_off_ends_strict_reads_then_watches_then_dialects() {
    let rig = Arc::<Rig>::default();
    let [leader, ..] = rig.start_three().await;
    register_worker(&leader).await;
    for shard in SHARDS {
        leader.transfer_leadership(shard, NodeId(1)).await.unwrap();
    }
    sleep(SECOND).await;
    let api = Api::new(&leader);
    let watch = || api.call(Request::get("/v1/watch"), Body::empty());
    let dialect_closes = async || {
        let query = json!({"model_name": "m", "token_ids": [1]});
        let response = api.post("/query", query).await;
        assert_eq!(response.status(), StatusCode::OK);
        response.headers().contains_key("connection")
    };
    let open_watch = watch().await;
    assert_eq!(open_watch.status(), StatusCode::OK);

    rig.nodes.lock().clear();
    let (lease, linearizable) = tokio::join!(api.read("lease"), api.read("linearizable"));
    assert_eq!(lease, ANSWERED, "the leases are still valid");
    assert_eq!(linearizable, UNAVAILABLE);
    assert_eq!(api.read("lease").await, UNAVAILABLE);

    let watched = timeout(2 * SECOND, text(open_watch)).await;
    assert!(watched.expect("the watch has ended").contains("cut off"));
    assert_eq!(watch().await.status(), StatusCode::SERVICE_UNAVAILABLE);

    assert!(!dialect_closes().await);
    sleep(25 * SECOND).await;
    assert!(dialect_closes().await);
    assert_eq!(api.read("local").await, ANSWERED);
}
