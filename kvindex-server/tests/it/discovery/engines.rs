//! Discovery by what engines say and by their command lines: addresses and headers of ranks, roles,
//! HTTPS.

use std::collections::BTreeMap;

use kvindex_proto::v1;
use kvindex_testkit::engine::{Json, OTHER_PATHS, ScriptedEngine, StatusCode};
use kvindex_testkit::{ReservedPort, wait};
use kvindex_testkit_node::{TestNode, config};
use serde_json::{Value, json};

use crate::discovery::rig::{Kube, discovered, key};

/// Flags that enable events. The node connects to both ports, so they are not the engines' defaults.
const PORTS: &str = r#"--port 1 --kv-events-config '{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:300"}'"#;

/// Returns a pod at 127.0.1.`host` that runs a script. Nothing listens there.
fn pod(host: u8, script: &str) -> Value {
    json!({
        "metadata": {"labels": {"app": "vllm"}},
        "spec": {"containers": [{"name": "engine", "command": ["bash", "-c", script]}]},
        "status": {"podIP": format!("127.0.1.{host}"), "conditions": [{"type": "Ready", "status": "False"}]},
    })
}

/// Makes a pod a member of a LeaderWorkerSet's group.
fn in_group(mut pod: Value, group: u32, index: u32) -> Value {
    for (label, value) in [
        ("name", "m".into()),
        ("group-index", group.to_string()),
        ("worker-index", index.to_string()),
    ] {
        pod["metadata"]["labels"][format!("leaderworkerset.sigs.k8s.io/{label}")] = json!(value);
    }
    let field = "metadata.labels['leaderworkerset.sigs.k8s.io/worker-index']";
    pod["spec"]["containers"][0]["env"] =
        json!([{"name": "INDEX", "valueFrom": {"fieldRef": {"fieldPath": field}}}]);
    pod
}

async fn start(pods: &[(&str, Value)]) -> (Kube, TestNode) {
    let kube = Kube::start().await;
    for (name, pod) in pods {
        kube.fake.run(&key(name), pod);
    }
    let server = TestNode::with(config(|config| config.discovery = kube.settings())).await;
    (kube, server)
}

/// Returns the listed workers by pod, once there are `count`.
async fn workers(server: &mut TestNode, count: usize) -> BTreeMap<String, v1::Worker> {
    let listed = wait::until(format!("{count} workers are listed"), async || {
        let response = server
            .query
            .list_workers(v1::ListWorkersRequest::default())
            .await;
        wait::satisfies(response.unwrap().into_inner().workers, |workers| {
            workers.len() == count
        })
    })
    .await;
    listed
        .into_iter()
        .map(|worker| (worker.pod.clone().unwrap().name, worker))
        .collect()
}

/// Returns each rank as `RANK EVENTS ADDRESS HEADER`, with hosts by their last number.
fn routes(worker: &v1::Worker) -> Vec<String> {
    let route = |rank: &v1::WorkerRank| {
        let address = rank.address.as_deref().or(worker.address.as_deref());
        let header = rank.rank_header.unwrap_or(rank.dp_rank);
        let mut streams = worker.streams.iter();
        let stream = streams.find(|stream| stream.dp_rank == rank.dp_rank);
        let events = stream.map_or("-", v1::WorkerStream::endpoint);
        let text = format!(
            "{} {events} {} {header}",
            rank.dp_rank,
            address.unwrap_or("-")
        );
        text.replace("tcp://", "").replace("127.0.1.", "")
    };
    worker.ranks.iter().map(route).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rank_has_the_address_and_the_header_that_reach_it() {
    let second = |host, flags| {
        pod(
            host,
            &format!("vllm serve m -dp 4 -dpl 2 -dpr 2 {flags} {PORTS}"),
        )
    };
    let mut rust = second(4, "-dph");
    rust["spec"]["containers"][0]["env"] =
        json!([{"name": "VLLM_USE_RUST_FRONTEND", "value": "1"}]);
    let shifted = r#"FIRST=$((INDEX * 2)); vllm serve m -dp 4 -dpl 2 -dpr $FIRST --port 1 \
        --kv-events-config "{\"enable_kv_cache_events\":true,\"endpoint\":\"tcp://*:$((300 - FIRST))\"}""#;
    let mut shifted = in_group(pod(5, shifted), 0, 1);
    shifted["spec"]["containers"][0]["ports"] = json!([{"name": "zmq-pub", "containerPort": 300}]);
    let pods = [
        ("hybrid", second(1, "-dph")),
        ("ports", second(2, "-dpm")),
        (
            "external",
            pod(3, &format!("vllm serve m -dp 4 -dpn 3 {PORTS}")),
        ),
        ("rust", rust),
        ("shifted", shifted),
        (
            "no-events",
            pod(6, "vllm serve m -dp 4 -dpl 2 -dpr 2 -dph --port 1"),
        ),
    ];
    let (_kube, mut server) = start(&pods).await;
    let workers = workers(&mut server, pods.len()).await;
    assert_eq!(
        routes(&workers["hybrid"]),
        ["2 1:302 1:1 0", "3 1:303 1:1 1"]
    );
    assert_eq!(
        routes(&workers["ports"]),
        ["2 2:302 2:1 0", "3 2:303 2:2 0"]
    );
    assert_eq!(routes(&workers["external"]), ["3 3:303 3:1 0"]);
    assert_eq!(routes(&workers["rust"]), ["2 4:302 4:1 2", "3 4:303 4:1 3"]);
    assert_eq!(
        routes(&workers["shifted"]),
        ["2 5:300 5:1 0", "3 5:301 5:1 1"]
    );
    assert_eq!(routes(&workers["no-events"]), ["2 - 6:1 0", "3 - 6:1 1"]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_are_reached_through_their_own_leaders() {
    let template = format!(
        "if [ $INDEX -eq 0 ]; then MORE='--served-model-name m'; else MORE=\"--headless -dpr $INDEX\"; fi
         vllm serve /weights -dp 2 -dpl 1 $MORE {PORTS}"
    );
    let sglang = |host, set: &str| {
        let nodes =
            format!("--nnodes 2 --node-rank ${{HOSTNAME##*-}} --dist-init-addr {set}-0.llm:20000");
        pod(
            host,
            &format!("sglang serve s --attn-dp-size 2 {nodes} {PORTS}"),
        )
    };
    let sharded = format!("vllm serve t -tp 16 --nnodes 2 --node-rank $INDEX {PORTS} --headless");
    let pods = [
        ("a", in_group(pod(1, &template), 0, 0)),
        ("a-1", in_group(pod(2, &template), 0, 1)),
        ("b", in_group(pod(3, &template), 1, 0)),
        ("b-1", in_group(pod(4, &template), 1, 1)),
        ("s-0", sglang(5, "s")),
        ("s-1", sglang(6, "s")),
        ("orphan-1", sglang(7, "orphan")),
        ("server", pod(8, "vllm serve v -dp 1 -dpl 0 --port 4")),
        (
            "by-ip",
            pod(
                9,
                &format!("vllm serve v -dp 1 -dpl 1 --headless -dpa 127.0.1.8 {PORTS}"),
            ),
        ),
        ("shard", in_group(pod(10, &sharded), 2, 1)),
        ("ray", in_group(pod(11, "ray start --block"), 3, 1)),
    ];
    let (kube, mut server) = start(&pods).await;
    let found = workers(&mut server, 8).await;
    assert_eq!(routes(&found["a"]), ["0 1:300 1:1 0"]);
    assert_eq!(routes(&found["a-1"]), ["1 2:301 1:1 1"]);
    assert_eq!(routes(&found["b-1"]), ["1 4:301 3:1 1"]);
    assert_eq!(
        found["b-1"].model, "m",
        "only the leader has the served name"
    );
    assert_eq!(routes(&found["s-1"]), ["1 6:301 5:1 1"]);
    assert_eq!(routes(&found["orphan-1"]), ["1 7:301 - 1"]);
    assert_eq!(routes(&found["by-ip"]), ["0 9:300 8:4 0"]);
    let survey = kvindex_kubernetes::survey(&kube.settings()).await.unwrap();
    let report = |pod: &str| {
        survey
            .pods
            .iter()
            .find(|report| report.pod.ends_with(pod))
            .unwrap()
    };
    assert_eq!(
        ["server", "shard", "ray"].map(|pod| report(pod).verdict.name()),
        ["part"; 3]
    );
    assert!(
        report("orphan-1")
            .notes
            .iter()
            .any(|note| note.contains("leader was not found"))
    );
    // Another group's leader must not take the place of one that has ended.
    kube.delete("b", 0);
    wait::until("b-1 has no address", async || {
        let known = discovered(&server.running);
        known
            .iter()
            .filter(|worker| worker.definition.spec.address.is_none())
            .count()
            == 2
    })
    .await;
    assert_eq!(workers(&mut server, 7).await["b-1"].address, None);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_of_platforms_and_https_are_recognized() {
    let labelled = |host, label: &str, value: &str| {
        let mut pod = pod(host, &format!("vllm serve m {PORTS}"));
        pod["metadata"]["labels"][label] = json!(value);
        pod
    };
    let mut alone = pod(6, &format!("vllm serve other {PORTS}"));
    alone["metadata"]["labels"]["llm-d.ai/role"] = json!("decode");
    let pods = [
        ("a", labelled(1, "llm-d.ai/role", "decode")),
        ("b", labelled(2, "llm-d.ai/role", "encode-prefill")),
        ("c", labelled(3, "role-name", "prefill")),
        ("d", labelled(4, "role-name", "leader")),
        ("alone", alone),
        (
            "tls",
            pod(
                5,
                &format!("vllm serve m --ssl-certfile /c --ssl-keyfile /k {PORTS}"),
            ),
        ),
    ];
    let (_kube, mut server) = start(&pods).await;
    let workers = workers(&mut server, pods.len()).await;
    assert_eq!(
        ["a", "b", "c", "d"].map(|pod| workers[pod].role()),
        ["decode", "prefill", "prefill", "aggregate"]
    );
    assert_eq!(
        workers["alone"].role(),
        "aggregate",
        "its model has no prefill pod"
    );
    assert_eq!((workers["a"].https, workers["tls"].https), (false, true));
    assert_eq!(workers["tls"].address(), "127.0.1.5:1");
    server.stop().await;
}

/// Starts a vLLM that names ranks 2 and 3, with their events on `events` and the next port, and a
/// rank on another host.
fn described_engine(events: u16) -> ScriptedEngine {
    let source = |host: &str, port: u16| json!({"publisher": "zmq", "endpoint": format!("tcp://{host}:{port}")});
    let sources = json!({"2": source("*", events), "3": source("127.0.0.1", events + 1), "4": source("elsewhere.invalid", 1)});
    let models = json!({"data": [{"id": "told", "owned_by": "vllm", "parent": null}]});
    let engine = ScriptedEngine::without_routes();
    engine.answer("/v1/models", Json(models));
    engine.answer("/version", Json(json!({"version": "0.35.0"})));
    engine.answer("/kv_event_sources", Json(sources));
    engine
}

pub(crate) fn ready_pod(script: &str, engine: &ScriptedEngine) -> Value {
    let http_port = engine.address().port();
    let mut pod = pod(1, script);
    pod["status"] =
        json!({"podIP": "127.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]});
    pod["spec"]["containers"][0]["ports"] = json!([{"name": "http", "containerPort": http_port}]);
    pod
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_tells_what_its_command_line_hides_and_failed_calls_change_nothing() {
    let event_ports = ReservedPort::consecutive(2).unwrap();
    let events = event_ports.port();
    let engine = described_engine(events);
    let other = ScriptedEngine::start();
    let hanging = ScriptedEngine::without_routes();
    hanging.hang(OTHER_PATHS);
    let pods = [
        ("application", ready_pod("nginx", &other)),
        (
            "hanging",
            ready_pod("vllm serve --config /a.yaml", &hanging),
        ),
        ("hidden", ready_pod("vllm serve --config /b.yaml", &engine)),
    ];
    let (kube, mut server) = start(&pods).await;
    let worker = workers(&mut server, 1).await.remove("hidden").unwrap();
    assert_eq!(
        (worker.model.as_str(), worker.engine_version()),
        ("told", "0.35.0")
    );
    let route = |rank: u16| {
        format!(
            "{} 127.0.0.1:{} {} {rank}",
            rank + 2,
            events + rank,
            worker.address()
        )
    };
    let elsewhere = format!("4 - {} 2", worker.address());
    assert_eq!(routes(&worker), [route(0), route(1), elsewhere]);

    let registered = discovered(&server.running);
    for path in ["/v1/models", "/version", "/kv_event_sources", OTHER_PATHS] {
        engine.answer(path, StatusCode::BAD_GATEWAY);
    }
    let inquiries = || engine.requests_to("/v1/models").len();
    let before = inquiries();
    wait::until("the engine is asked twice more", async || {
        inquiries() >= before + 2
    })
    .await;
    kube.wait_for_comparisons(&server.running).await;
    assert_eq!(discovered(&server.running), registered);
    assert_eq!(
        other.requests().len(),
        0,
        "nothing shows an engine in this pod"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_in_a_pod_cannot_raise_its_ranks_above_64() {
    let engine = ScriptedEngine::start();
    let pods = [("hidden", ready_pod("vllm serve --config /b.yaml", &engine))];
    let (_kube, mut server) = start(&pods).await;
    workers(&mut server, 1).await;

    let source = |rank: u32| {
        (
            rank.to_string(),
            json!({"endpoint": format!("tcp://*:{}", 200 + rank)}),
        )
    };
    let sources = Value::Object((0..65).map(source).collect());
    engine.answer("/kv_event_sources", Json(sources));
    // A new name makes the node ask for the ranks.
    let names = json!({"data": [{"id": "llama", "owned_by": "vllm"}, {"id": "latest"}]});
    engine.answer("/v1/models", Json(names));
    let worker = wait::until("the worker has the problem", async || {
        let worker = workers(&mut server, 1).await.remove("hidden").unwrap();
        wait::satisfies(worker, |worker| {
            format!("{:?}", worker.problems).contains("reports 65 ranks")
        })
    })
    .await;
    assert_eq!(worker.streams.len(), 1);
    server.stop().await;
}
