//! A server with an access file, and a common interface to all calls over both transports.

use kvindex_net::metric_value;
use kvindex_proto::v1;
use kvindex_proto::v1::cluster_service_client::ClusterServiceClient;
use kvindex_proto::v1::ingest_service_client::IngestServiceClient;
use kvindex_proto::v1::query_service_client::QueryServiceClient;
use kvindex_proto::v1::schedule_service_client::ScheduleServiceClient;
use kvindex_proto::v1::traffic_service_client::TrafficServiceClient;
use kvindex_server::config::Config;
use kvindex_testkit::http;
use kvindex_testkit_node::{TestNode, config};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::path::PathBuf;
use tempfile::TempDir;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// Transport of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Grpc,
    Http,
}

pub(super) const WAYS: [Way; 2] = [Way::Grpc, Way::Http];

/// A rejected call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) code: String,
    pub(super) message: String,
    pub(super) retry_after: Option<String>,
}

pub(super) type Answer = Result<Value, Refusal>;

/// An access file in its own folder, deleted on drop.
pub(super) struct AccessFile {
    pub(super) path: PathBuf,
    _folder: TempDir,
}

impl AccessFile {
    pub(super) fn new(text: &str) -> Self {
        let folder = kvindex_testkit::temp_dir();
        let file = Self {
            path: folder.path().join("access.toml"),
            _folder: folder,
        };
        file.write(text);
        file
    }

    /// Replaces the file atomically.
    pub(super) fn write(&self, text: &str) {
        let new = self.path.with_extension("new");
        std::fs::write(&new, text).unwrap();
        std::fs::rename(&new, &self.path).unwrap();
    }
}

/// Returns the access file's entry of a token whose secret is its name.
pub(super) fn token(name: &str, rights: &str, tenants: &str, more: &str) -> String {
    let digest: String = Sha256::digest(name.as_bytes())
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let list = |words: &str| json!(words.split(' ').collect::<Vec<_>>());
    let rights = list(rights);
    let tenants = list(tenants);
    format!(
        "[[tokens]]\nname = {name:?}\nsha256 = {digest:?}\nrights = {rights}\ntenants = {tenants}\n{more}\n"
    )
}

pub(super) const ALL: &str = "read publish admin metrics";

pub(super) struct Guarded {
    pub(super) server: TestNode,
    pub(super) file: AccessFile,
}

impl Guarded {
    pub(super) async fn start(access: &str) -> Self {
        Self::with(access, |_| {}).await
    }

    pub(super) async fn with(access: &str, change: impl FnOnce(&mut Config)) -> Self {
        let file = AccessFile::new(access);
        let config = config(|config| {
            config.access.file = Some(file.path.clone());
            change(config);
        });
        Self {
            server: TestNode::with(config).await,
            file,
        }
    }

    pub(super) async fn channel(&self) -> Channel {
        Channel::from_shared(self.server.url())
            .unwrap()
            .connect()
            .await
            .unwrap()
    }

    /// Sends a call with a token; without one if it is empty.
    pub(super) async fn call(&self, way: Way, token: &str, name: &str, request: Value) -> Answer {
        match way {
            Way::Grpc => grpc(self.channel().await, token, name, request).await,
            Way::Http => self.http(token, name, request).await,
        }
    }

    async fn http(&self, token: &str, name: &str, request: Value) -> Answer {
        let query = |path: &str| {
            let pairs = request.as_object().unwrap().iter();
            let pairs = pairs.map(|(key, value)| match value {
                Value::String(text) => format!("{key}={text}"),
                other => format!("{key}={other}"),
            });
            format!("{path}?{}", pairs.collect::<Vec<_>>().join("&"))
        };
        let (method, path) = match name {
            "list_workers" => ("GET", query("/v1/workers")),
            "hot_prefixes" => ("GET", query("/v1/hot")),
            "hits" => ("GET", query("/v1/hits")),
            "schedule_status" => ("GET", query("/v1/schedule")),
            "traffic" => ("GET", query("/v1/traffic")),
            "cluster_status" => ("GET", query("/v1/cluster")),
            "register" => ("POST", "/v1/workers".into()),
            "unregister" => (
                "DELETE",
                format!("/v1/workers/{}", request["worker_id"].as_str().unwrap()),
            ),
            "match" | "match_batch" | "explain" | "publish" | "schedule" | "poll_decisions"
            | "report" => ("POST", format!("/v1/{name}")),
            _ => ("POST", format!("/v1/cluster/{name}")),
        };
        let body = if method == "POST" {
            request.to_string()
        } else {
            String::new()
        };
        let response = self.raw(token, method, &path, body).await;
        let status = response.status;
        let answer: Value = serde_json::from_slice(&response.body).unwrap_or(Value::Null);
        if status == 200 {
            return Ok(answer);
        }
        let error = |field: &str| {
            answer["error"][field]
                .as_str()
                .unwrap_or_default()
                .to_owned()
        };
        let expected = match error("code").as_str() {
            "unauthenticated" => 401,
            "permission_denied" => 403,
            "resource_exhausted" => 429,
            _ => status,
        };
        assert!(status == expected || status == 413, "{status} {answer}");
        assert_eq!(
            response.headers.contains_key("www-authenticate"),
            status == 401,
            "{response:?}"
        );
        Err(Refusal {
            code: error("code"),
            message: error("message"),
            retry_after: response.optional_header("retry-after").map(str::to_owned),
        })
    }

    /// Sends an HTTP request with a token; without one if it is empty.
    pub(super) async fn raw(
        &self,
        token: &str,
        method: &str,
        path: &str,
        body: impl Into<Vec<u8>>,
    ) -> http::Response {
        self.server
            .request(method, path)
            .bearer(token)
            .body(body)
            .send()
            .await
    }

    /// Returns the value of a metric series, or 0 if it does not exist yet.
    pub(super) async fn metric(&self, token: &str, series: &str) -> u64 {
        let response = self.raw(token, "GET", "/metrics", "").await;
        assert_eq!(response.status, 200, "{response:?}");
        metric_value(&response.text(), series).map_or(0, |value| value as u64)
    }
}

/// Adds a token to every call.
#[derive(Clone)]
pub(super) struct Bearer(String);

impl tonic::service::Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if !self.0.is_empty() {
            request.metadata_mut().insert(
                "authorization",
                format!("Bearer {}", self.0).parse().unwrap(),
            );
        }
        Ok(request)
    }
}

pub(super) type Query = QueryServiceClient<InterceptedService<Channel, Bearer>>;

pub(super) fn query(channel: Channel, token: &str) -> Query {
    QueryServiceClient::with_interceptor(channel, Bearer(token.to_owned()))
}

async fn grpc(channel: Channel, token: &str, name: &str, request: Value) -> Answer {
    fn read<T: DeserializeOwned>(request: Value) -> T {
        serde_json::from_value(request).unwrap()
    }
    fn reply<T: Serialize>(answer: Result<Response<T>, Status>) -> Answer {
        let answer = answer.map_err(|status| refusal(&status))?;
        Ok(serde_json::to_value(answer.into_inner()).unwrap())
    }
    let bearer = Bearer(token.to_owned());
    let mut query = query(channel.clone(), token);
    let mut ingest = IngestServiceClient::with_interceptor(channel.clone(), bearer.clone());
    let mut scheduler = ScheduleServiceClient::with_interceptor(channel.clone(), bearer.clone());
    let mut traffic = TrafficServiceClient::with_interceptor(channel.clone(), bearer.clone());
    let mut cluster = ClusterServiceClient::with_interceptor(channel, bearer);
    match name {
        "match" => reply(query.r#match(read::<v1::MatchRequest>(request)).await),
        "match_batch" => reply(
            query
                .match_batch(read::<v1::MatchBatchRequest>(request))
                .await,
        ),
        "explain" => reply(query.explain(read::<v1::ExplainRequest>(request)).await),
        "list_workers" => reply(
            query
                .list_workers(read::<v1::ListWorkersRequest>(request))
                .await,
        ),
        "hot_prefixes" => reply(
            query
                .hot_prefixes(read::<v1::HotPrefixesRequest>(request))
                .await,
        ),
        "hits" => reply(query.hits(read::<v1::HitsRequest>(request)).await),
        "schedule" => reply(
            scheduler
                .schedule(read::<v1::ScheduleRequest>(request))
                .await,
        ),
        "poll_decisions" => reply(
            scheduler
                .poll_decisions(read::<v1::PollDecisionsRequest>(request))
                .await,
        ),
        "report" => reply(scheduler.report(read::<v1::ReportRequest>(request)).await),
        "schedule_status" => reply(
            scheduler
                .schedule_status(read::<v1::ScheduleStatusRequest>(request))
                .await,
        ),
        "traffic" => reply(traffic.traffic(read::<v1::TrafficRequest>(request)).await),
        "register" => reply(ingest.register(read::<v1::RegisterRequest>(request)).await),
        "unregister" => reply(
            ingest
                .unregister(read::<v1::UnregisterRequest>(request))
                .await,
        ),
        "publish" => reply(ingest.publish(read::<v1::PublishRequest>(request)).await),
        "cluster_status" => reply(
            cluster
                .cluster_status(read::<v1::ClusterStatusRequest>(request))
                .await,
        ),
        "remove_node" => reply(
            cluster
                .remove_node(read::<v1::RemoveNodeRequest>(request))
                .await,
        ),
        "set_voter" => reply(
            cluster
                .set_voter(read::<v1::SetVoterRequest>(request))
                .await,
        ),
        "transfer_leadership" => reply(
            cluster
                .transfer_leadership(read::<v1::TransferLeadershipRequest>(request))
                .await,
        ),
        other => panic!("unknown call {other}"),
    }
}

pub(super) fn refusal(status: &Status) -> Refusal {
    let mut code = String::new();
    for (i, letter) in format!("{:?}", status.code()).chars().enumerate() {
        if letter.is_uppercase() && i > 0 {
            code.push('_');
        }
        code.push(letter.to_ascii_lowercase());
    }
    let retry_after = status
        .metadata()
        .get("retry-after")
        .map(|value| value.to_str().unwrap().to_owned());
    assert_eq!(
        retry_after.is_some(),
        status.metadata().contains_key("grpc-retry-pushback-ms")
    );
    Refusal {
        code,
        message: status.message().to_owned(),
        retry_after,
    }
}

/// Returns every call with a valid request.
pub(super) fn every_call() -> Vec<(&'static str, Value)> {
    let prompt = json!({"model": "llama", "tenant": "a", "token_ids": [1, 2, 3]});
    vec![
        ("match", json!({"prompt": prompt})),
        ("match_batch", json!({"requests": [{"prompt": prompt}]})),
        ("explain", json!({"prompt": prompt})),
        ("list_workers", json!({})),
        ("hot_prefixes", json!({})),
        ("hits", json!({})),
        (
            "register",
            json!({"worker_id": "a/w", "model": "llama", "tenant": "a"}),
        ),
        (
            "publish",
            json!({"worker_id": "a/w", "generation": 1, "seq": 0}),
        ),
        ("schedule", json!({"prompt": prompt})),
        (
            "poll_decisions",
            json!({"model": "llama", "tenant": "a", "client_id": 1, "wait_list_id": 1}),
        ),
        ("report", json!({})),
        ("schedule_status", json!({})),
        ("traffic", json!({})),
        ("unregister", json!({"worker_id": "a/w"})),
        ("cluster_status", json!({})),
        ("remove_node", json!({"node_id": 9})),
        ("set_voter", json!({"node_id": 9, "voter": true})),
        ("transfer_leadership", json!({"shard": 0, "node_id": 9})),
    ]
}

/// Removes the fields that depend on the clock, or on the node's last poll of an engine.
pub(super) fn stable_fields(mut answer: Value) -> Value {
    match &mut answer {
        Value::Object(fields) => {
            for gone in [
                "timing",
                "list_version",
                "problems",
                "not_checked",
                "missing_prompts",
                "at_ms",
                "lag_ms",
                "share",
                "per_s",
                "queries_per_s",
            ] {
                fields.remove(gone);
            }
            for value in fields.values_mut() {
                *value = stable_fields(value.take());
            }
        }
        Value::Array(values) => {
            for value in values {
                *value = stable_fields(value.take());
            }
        }
        _ => {}
    }
    answer
}
