//! Engines that publish over ZeroMQ, a server with other indexers' APIs enabled, and helpers for their responses.

use kvindex_server::config::{Config, MooncakeJson};
use kvindex_testkit_node::{TestNode, config};
use serde_json::Value;
use std::time::{Duration, Instant};

use crate::ingest_node::free_ports;
use crate::patience::PATIENCE;

/// Publisher of an engine's rank.
pub(crate) struct Engine {
    socket: zmq::Socket,
    pub(crate) endpoint: String,
    rank: u32,
    /// Number of the next batch.
    pub(crate) next: u64,
}

/// Blocks that an engine stores: medium, parent block and tokens.
pub(crate) struct Stored<'a> {
    pub(crate) medium: &'a str,
    pub(crate) hashes: &'a [u64],
    pub(crate) parent: Option<u64>,
    pub(crate) tokens: &'a [u32],
    pub(crate) block_size: u32,
    pub(crate) lora: Option<&'a str>,
}

impl Engine {
    pub(crate) fn start(rank: u32) -> Self {
        // No other test can take this port while the engine restarts.
        Self::start_at(&format!("tcp://127.0.0.1:{}", free_ports(1)), rank)
    }

    pub(crate) fn start_at(endpoint: &str, rank: u32) -> Self {
        // XPUB reports subscriptions, so that nothing is published before there is a subscriber.
        let socket = zmq::Context::new().socket(zmq::XPUB).unwrap();
        socket
            .set_rcvtimeo(PATIENCE.as_millis().try_into().unwrap())
            .unwrap();
        socket.set_xpub_verbose(true).unwrap();
        socket.set_linger(0).unwrap();
        // No high-water mark, so that nothing is dropped.
        socket.set_sndhwm(0).unwrap();
        socket.bind(endpoint).unwrap();
        let endpoint = socket.get_last_endpoint().unwrap().unwrap();
        Self {
            socket,
            endpoint,
            rank,
            next: 0,
        }
    }

    /// Waits until the node has subscribed, or subscribed again.
    pub(crate) fn wait_for_listener(&self) {
        // 1 is a subscription, 0 its end.
        while self.socket.recv_bytes(0).unwrap() != [1] {}
    }

    /// Publishes one batch in vLLM's format.
    pub(crate) fn publish(&mut self, stored: &[Stored<'_>]) {
        self.publish_of(self.rank, self.next, stored);
        self.next += 1;
    }

    /// Publishes a batch of a rank with any number.
    pub(crate) fn publish_of(&self, rank: u32, number: u64, stored: &[Stored<'_>]) {
        // Includes empty extra keys. If an engine's events lack the field, they might hide a salt.
        let event = |s: &Stored<'_>| {
            let no_id = None::<u32>;
            let no_keys = None::<Vec<u32>>;
            let medium = s.medium.to_owned();
            let lora = s.lora.map(str::to_owned);
            let hashes = s.hashes.to_vec();
            let tokens = s.tokens.to_vec();
            (
                "BlockStored",
                hashes,
                s.parent,
                tokens,
                s.block_size,
                no_id,
                medium,
                lora,
                no_keys,
            )
        };
        let events: Vec<_> = stored.iter().map(event).collect();
        let payload = rmp_serde::to_vec(&(1.0, events, rank)).unwrap();
        let frames = [Vec::new(), number.to_be_bytes().to_vec(), payload];
        self.socket.send_multipart(frames, 0).unwrap();
    }
}

/// Starts a server with Mooncake's API in this format, Dynamo's API, or both.
pub(crate) async fn server(mooncake: Option<MooncakeJson>, dynamo: bool) -> TestNode {
    server_with(mooncake, dynamo, |_| {}).await
}

pub(crate) async fn server_with(
    mooncake: Option<MooncakeJson>,
    dynamo: bool,
    change: impl FnOnce(&mut Config),
) -> TestNode {
    let config = config(|config| {
        config.dialects.served.mooncake = mooncake;
        config.dialects.served.dynamo = dynamo;
        change(config);
    });
    TestNode::with(config).await
}

/// A response with its headers.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) content_type: String,
    pub(crate) trust: String,
    pub(crate) bytes: Vec<u8>,
}

impl Reply {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.bytes).unwrap_or_else(|_| panic!("not JSON: {self:?}"))
    }

    pub(crate) fn msgpack(&self) -> Value {
        rmp_serde::from_slice(&self.bytes).unwrap_or_else(|_| panic!("not MessagePack: {self:?}"))
    }
}

/// Sends a request with this content type, and with a token unless it is empty.
pub(crate) async fn call(
    server: &TestNode,
    method: &'static str,
    path: &str,
    (content_type, token): (&'static str, &str),
    body: Vec<u8>,
) -> Reply {
    let url = format!("http://{}{path}", server.running.local_addr());
    let bearer = format!("Bearer {token}");
    let has_token = !token.is_empty();
    tokio::task::spawn_blocking(move || {
        let config = ureq::Agent::config_builder().http_status_as_error(false);
        let agent = config.allow_non_standard_methods(true).build().new_agent();
        let mut request = ureq::http::Request::builder().method(method).uri(url);
        if !content_type.is_empty() {
            request = request.header("content-type", content_type);
        }
        if has_token {
            request = request.header("authorization", bearer);
        }
        let mut response = agent.run(request.body(body).unwrap()).unwrap();
        let header = |name: &str| {
            let value = response
                .headers()
                .get(name)
                .map(|value| value.to_str().unwrap().to_owned());
            value.unwrap_or_default()
        };
        let content_type = header("content-type");
        let trust = header("x-kvindex-trust");
        let status = response.status().as_u16();
        Reply {
            status,
            content_type,
            trust,
            bytes: response.body_mut().read_to_vec().unwrap(),
        }
    })
    .await
    .unwrap()
}

/// Repeats a query until it returns the wanted answer, because events arrive with a delay.
pub(crate) async fn until(server: &TestNode, path: &str, question: &Value, wanted: &Value) {
    let begun = Instant::now();
    loop {
        let (status, answer) = server.post(path, question).await;
        // A stream's status follows its blocks.
        let mut streams = server
            .running
            .node()
            .list_workers()
            .into_iter()
            .flat_map(|worker| worker.streams);
        let is_settled = streams.all(|stream| {
            !["not applied yet", "has sent nothing"]
                .iter()
                .any(|text| stream.trust.reason.contains(text))
        });
        if (status, &answer) == (200, wanted) && is_settled {
            return;
        }
        assert!(
            begun.elapsed() < PATIENCE,
            "{status} {answer}\nnot {wanted}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the keys of an object in order.
pub(crate) fn keys(value: &Value) -> Vec<&str> {
    let mut keys: Vec<&str> = value
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect();
    keys.sort_unstable();
    keys
}
