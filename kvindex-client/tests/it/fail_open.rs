//! Routing calls return [`Answer::Unknown`] within their deadline, whatever the server does.

use std::time::Duration;

use kvindex_client::{Answer, CallError, Client, ClientConfig, ConnectError, PromptTokens, v1};
use kvindex_testkit::ReservedPort;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::node::client_for;

pub(crate) const SHORT: Duration = Duration::from_millis(60);

/// Accepts connections and never answers.
pub(crate) async fn silent_node() -> (JoinHandle<()>, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let held = tokio::spawn(async move {
        let mut connections = Vec::new();
        while let Ok((connection, _)) = listener.accept().await {
            connections.push(connection);
        }
    });
    (held, address)
}

pub(crate) fn hasty(address: &str) -> Client {
    let config = ClientConfig::new(format!("http://{address}"));
    Client::connect(config.with_routing_timeout(SHORT).with_admin_timeout(SHORT)).unwrap()
}

fn prompt() -> PromptTokens {
    PromptTokens::new("llama", &[1, 2, 3])
}

/// Regression test: timeouts too large to add to the current time made every call panic.
#[tokio::test]
async fn maximum_durations_are_accepted() {
    let port = ReservedPort::new().unwrap();
    let longest = ClientConfig::new(format!("http://{}", port.address()))
        .with_routing_timeout(Duration::MAX)
        .with_admin_timeout(Duration::MAX)
        .with_hedge(kvindex_client::Hedge::After(Duration::MAX));
    let client = Client::connect(longest).unwrap();
    let answer = client.match_prompt(&prompt()).await;
    assert!(
        matches!(answer, Answer::Unknown(CallError::Unreachable { .. })),
        "{answer:?}"
    );
    assert!(client.explain(v1::ExplainRequest::default()).await.is_err());
}

#[tokio::test]
async fn unreachable_server_gives_unknown() {
    let port = ReservedPort::new().unwrap();
    let client = client_for(port.address());
    let Answer::Unknown(reason) = client.match_prompt(&prompt()).await else {
        panic!("known")
    };
    assert!(
        matches!(reason, CallError::Unreachable { .. }),
        "{reason:?}"
    );
    assert!(reason.to_string().contains("refused"), "{reason}");
    let answers = client
        .match_batch(vec![(&prompt()).into(), (&prompt()).into()])
        .await;
    assert_eq!(answers.len(), 2);
    assert!(
        answers
            .iter()
            .all(|answer| matches!(answer, Answer::Unknown(_)))
    );
}

#[tokio::test(start_paused = true)]
async fn silent_server_costs_one_deadline() {
    let (_held, address) = silent_node().await;
    let client = hasty(&address);
    for _ in 0..3 {
        let started = Instant::now();
        let answer = client.match_prompt(&prompt()).await;
        let took = started.elapsed();
        assert_eq!(
            answer,
            Answer::Unknown(CallError::TimedOut { after: SHORT })
        );
        assert!(took >= SHORT && took < SHORT * 2, "took {took:?}");
    }
    let started = Instant::now();
    let answers = client.match_batch(vec![(&prompt()).into(); 3]).await;
    assert!(
        answers
            .iter()
            .all(|answer| answer.clone().known().is_none())
            && answers.len() == 3
    );
    assert!(started.elapsed() < SHORT * 2);
}

#[tokio::test]
async fn server_without_grpc_gives_unknown() {
    use tokio::io::AsyncWriteExt;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let garbage = tokio::spawn(async move {
        while let Ok((mut connection, _)) = listener.accept().await {
            let _ = connection
                .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                .await;
        }
    });
    let answer = hasty(&address).match_prompt(&prompt()).await;
    assert!(matches!(answer, Answer::Unknown(_)), "{answer:?}");
    garbage.abort();
}

#[tokio::test(start_paused = true)]
async fn default_deadline_is_20_ms() {
    assert_eq!(
        kvindex_client::DEFAULT_ROUTING_TIMEOUT,
        Duration::from_millis(20)
    );
    let (_held, address) = silent_node().await;
    let client = Client::connect(ClientConfig::new(format!("http://{address}"))).unwrap();
    let Answer::Unknown(reason) = client.match_prompt(&prompt()).await else {
        panic!("known")
    };
    assert_eq!(
        reason,
        CallError::TimedOut {
            after: Duration::from_millis(20)
        }
    );
    assert_eq!(reason.to_string(), "no answer within 20 ms");
}

#[tokio::test]
async fn admin_errors_have_a_cause_and_are_retryable() {
    let port = ReservedPort::new().unwrap();
    let error = client_for(port.address())
        .unregister("a")
        .await
        .unwrap_err();
    assert!(
        matches!(error, CallError::Unreachable { .. }) && error.is_retryable(),
        "{error:?}"
    );
    let (_held, address) = silent_node().await;
    let error = hasty(&address)
        .list_workers(v1::ListWorkersRequest::default())
        .await
        .unwrap_err();
    assert!(
        matches!(error, CallError::TimedOut { after: SHORT }) && error.is_retryable(),
        "{error:?}"
    );
}

#[tokio::test]
async fn malformed_addresses_are_rejected_by_connect() {
    for server in [
        "",
        "127.0.0.1:0",
        "https://index:9590",
        "http://",
        "not an address",
    ] {
        let error = Client::connect(ClientConfig::new(server)).unwrap_err();
        assert!(
            matches!(&error, ConnectError::Address { server: named, .. } if named == server),
            "{error}"
        );
        assert!(
            error.to_string().contains("http://127.0.0.1:9590"),
            "{error}"
        );
    }
}

/// Regression test: a client without any address was created, and all its calls failed.
#[tokio::test]
async fn empty_server_list_is_rejected_by_connect() {
    let error = Client::connect(ClientConfig::from_servers(Vec::<String>::new())).unwrap_err();
    assert_eq!(error, ConnectError::NoServer);
    assert!(error.to_string().starts_with("servers is empty"), "{error}");
}

#[test]
fn connect_without_a_runtime_is_an_error() {
    let error = Client::connect(ClientConfig::new("http://127.0.0.1:1")).unwrap_err();
    assert_eq!(error, ConnectError::NoRuntime);
}

#[tokio::test]
async fn limit_of_zero_is_an_error_that_names_its_setting() {
    let config = || ClientConfig::new("127.0.0.1");
    for (setting, config) in [
        (
            "routing_timeout",
            config().with_routing_timeout(Duration::ZERO),
        ),
        ("admin_timeout", config().with_admin_timeout(Duration::ZERO)),
        (
            "progress_timeout",
            config().with_progress_timeout(Duration::ZERO),
        ),
        (
            "probe_interval",
            config().with_probe_interval(Duration::ZERO),
        ),
        ("max_answer_bytes", config().with_max_answer_bytes(0)),
    ] {
        let error = Client::connect(config).unwrap_err();
        assert_eq!(error, ConnectError::Zero { setting });
    }
}
