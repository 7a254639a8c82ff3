//! One node in the test's process, with clients for gRPC and HTTP.

use std::fs::File;
use std::net::SocketAddr;
use std::time::Duration;

use kvindex_proto::v1;
use kvindex_proto::v1::ingest_service_client::IngestServiceClient;
use kvindex_proto::v1::query_service_client::QueryServiceClient;
use kvindex_server::config::Config;
use kvindex_server::{App, RunningApp, StartError, StopError};
use kvindex_testkit::http::Request;
use kvindex_testkit::{ReservedPort, count, wait};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::Value;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::MetricsPage;
use crate::cluster::SHARDS;
use crate::messages::{batch, worker};

/// Larger than any answer in the tests.
const MAX_ANSWER_BYTES: usize = 64 << 20;

/// Returns the default configuration with a shorter `server.drain`, after applying `change`.
///
/// Each shard costs CPU time even while idle, so only the full tier of tests runs the default
/// number of shards.
pub fn config(change: impl FnOnce(&mut Config)) -> Config {
    raise_open_file_limit();
    let mut config = Config::defaults();
    config.drain = Duration::from_secs(5);
    config.cluster.shards = count(Some(SHARDS), None);
    change(&mut config);
    config
}

/// Raises the soft limit of open files to the hard one, as the binary does. The tests need more
/// than the usual 1,024.
pub fn raise_open_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let limit = Rlimit {
        current: maximum,
        maximum,
    };
    let _ = setrlimit(Resource::Nofile, limit);
}

/// A node on a reserved port of `127.0.0.1`. Its clients use neither TLS nor a token, and connect
/// at their first call.
#[derive(Debug)]
pub struct TestNode {
    /// The node, for checks of its internal state.
    pub running: RunningApp,
    /// A client of the query service.
    pub query: QueryServiceClient<Channel>,
    /// A client of the ingest service. Shares its connection with `query`.
    pub ingest: IngestServiceClient<Channel>,
    port: ReservedPort,
}

impl TestNode {
    /// Starts a node with the unchanged [`config`].
    pub async fn start() -> Self {
        Self::with(config(|_| ())).await
    }

    /// Starts a node with this configuration, apart from `server.listen`.
    pub async fn with(config: Config) -> Self {
        Self::try_with(config).await.unwrap()
    }

    /// Like [`Self::with`], for a start that may fail.
    ///
    /// # Errors
    /// Returns the reason why the node did not start.
    pub async fn try_with(config: Config) -> Result<Self, StartError> {
        Self::start_on(&ReservedPort::new().unwrap(), config).await
    }

    /// Starts a node on a port that clients already know, such as the one that [`Self::stop`] has
    /// returned.
    ///
    /// # Errors
    /// Returns the reason why the node did not start.
    pub async fn start_on(port: &ReservedPort, config: Config) -> Result<Self, StartError> {
        let listener = kvindex_net::listen(port.address()).unwrap();
        let running = App::start(config, listener.into()).await?;
        let channel = lazy_channel(port.address());
        Ok(Self {
            running,
            query: QueryServiceClient::new(channel.clone())
                .max_decoding_message_size(MAX_ANSWER_BYTES),
            ingest: IngestServiceClient::new(channel),
            port: port.clone(),
        })
    }

    /// Stops the node gracefully. Returns its port, which refuses connections for as long as the
    /// test keeps it.
    ///
    /// # Panics
    /// Panics if a task of the node has failed.
    pub async fn stop(self) -> ReservedPort {
        self.try_stop().await.unwrap()
    }

    pub(crate) async fn try_stop(self) -> Result<ReservedPort, StopError> {
        let data_dir = self.running.live_config().get().cluster.data_dir.clone();
        drop(self.query);
        drop(self.ingest);
        self.running.shutdown().await?;
        // A process would release the lock when it exits. Here, the node's last task releases it a
        // little later.
        if let Some(data_dir) = data_dir
            && let Ok(lock) = File::open(data_dir.join("log/lock"))
        {
            wait::until("the stopped node unlocks its log", || {
                std::future::ready(lock.try_lock())
            })
            .await;
            lock.unlock().unwrap();
        }
        Ok(self.port)
    }

    /// Returns the address of the public listener.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Returns `http://127.0.0.1:PORT`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address())
    }

    /// Returns a gRPC channel with its own connection, which opens at the first call.
    pub fn channel(&self) -> Channel {
        lazy_channel(self.address())
    }

    /// Returns an HTTP request for a path of this node.
    pub fn request(&self, method: &str, path: &str) -> Request {
        Request::new(method, format!("{}{path}", self.url()))
    }

    /// Sends an HTTP request without headers. Returns status and body.
    pub async fn http(&self, method: &str, path: &str, body: impl Into<Vec<u8>>) -> (u16, String) {
        let response = self.request(method, path).body(body).send().await;
        (response.status, response.text())
    }

    /// Sends a POST request with JSON. Returns status and body; a body that is not JSON becomes a
    /// JSON string.
    pub async fn post(&self, path: &str, body: &Value) -> (u16, Value) {
        let (status, text) = self.http("POST", path, body.to_string()).await;
        (
            status,
            serde_json::from_str(&text).unwrap_or(Value::String(text)),
        )
    }

    /// Scrapes the metrics, from their own listener if the node has one.
    pub async fn metrics(&self) -> MetricsPage {
        let address = self.running.metrics_addr().unwrap_or(self.address());
        let response = Request::get(format!("http://{address}/metrics"))
            .send()
            .await;
        assert_eq!(response.status, 200, "{response:?}");
        MetricsPage {
            text: response.text(),
        }
    }

    /// Waits until a series has a value.
    pub async fn wait_for_metric(&self, series: &str, value: u32) {
        wait::until(format!("{series} is {value}"), || async {
            wait::equal(self.metrics().await.get(series), Some(f64::from(value)))
        })
        .await;
    }

    /// Registers a new [`worker`] with an address.
    pub async fn register(&mut self, worker_id: &str) {
        self.register_as(v1::RegisterRequest {
            address: Some("127.0.0.1:1".into()),
            ..worker(worker_id)
        })
        .await;
    }

    /// Registers a new worker.
    pub async fn register_as(&mut self, request: v1::RegisterRequest) {
        let mut calls = 0;
        let answer = until_available(async || {
            calls += 1;
            self.ingest.register(request.clone()).await
        })
        .await
        .unwrap();
        match answer.outcome() {
            v1::RegisterOutcome::Created => {}
            // A failed call may have been applied too.
            v1::RegisterOutcome::Unchanged if calls > 1 => {}
            _ => panic!("the worker is not new: {answer:?}"),
        }
    }

    /// Pushes batch `seq` of generation 1.
    pub async fn push(&mut self, worker_id: &str, seq: u64, events: Vec<v1::PublishEvent>) {
        self.publish(batch(worker_id, 1, seq, events)).await;
    }

    /// Pushes a new batch.
    pub async fn publish(&mut self, request: v1::PublishRequest) {
        let mut calls = 0;
        let answer = until_available(async || {
            calls += 1;
            self.ingest.publish(request.clone()).await
        })
        .await
        .unwrap();
        assert_eq!(answer.applied_seq, request.seq);
        // A failed call may have been applied too.
        assert!(calls > 1 || !answer.duplicate, "{answer:?}");
    }

    /// Queries a prompt over gRPC.
    pub async fn find(&mut self, prompt: v1::Prompt) -> v1::MatchResponse {
        let request = v1::MatchRequest::from(prompt).with_all_details();
        self.query.r#match(request).await.unwrap().into_inner()
    }
}

fn lazy_channel(address: SocketAddr) -> Channel {
    Channel::from_shared(format!("http://{address}"))
        .unwrap()
        .connect_lazy()
}

/// Repeats a call while it is unavailable, and returns its first other result. In a cluster, a
/// stall of the machine can cause an election at any time.
///
/// # Errors
/// Returns every status other than `Unavailable`.
pub async fn until_available<T>(
    mut call: impl AsyncFnMut() -> Result<tonic::Response<T>, Status>,
) -> Result<T, Status> {
    wait::until("the call is available", async || match call().await {
        Err(status) if status.code() == Code::Unavailable => Err(status),
        result => Ok(result.map(tonic::Response::into_inner)),
    })
    .await
}
