//! `Client::flush` with nodes that answer, stall or are unreachable.

use std::time::Duration;

use futures_util::FutureExt;
use kvindex_client::{CallError, Client, FlushError, v1};
use kvindex_testkit::{ReservedPort, wait};

use crate::fail_open::{hasty, silent_node};
use crate::link::{Link, Way};
use crate::node::{self, client_for, store};
use crate::several::prompt;

/// Returns the match of a sampled query, whose route the node expects.
async fn sampled_match(client: &Client) -> v1::WorkerMatch {
    let request = v1::MatchRequest {
        will_report: true,
        ..(&prompt()).into()
    };
    client.match_prompt(request).await.workers()[0].clone()
}

async fn reused_tokens(client: &Client) -> u64 {
    let hits = client.hits(v1::HitsRequest::default()).await.unwrap();
    hits.models[0].bins[0].tokens
}

fn report_once(client: &Client) {
    client.report(v1::RequestReport::default());
}

fn announce_and_end(client: &Client) {
    drop(client.announce(v1::RoutedRequest::default()));
}

const BOTH_KINDS: [fn(&Client); 2] = [report_once, announce_and_end];

#[tokio::test(flavor = "multi_thread")]
async fn node_has_the_reports_of_all_clones_after_a_flush() {
    let (_node, client) = node::start().await;
    store(&client, "a", 2).await;
    let clone = client.clone();
    clone.served(&sampled_match(&clone).await, Some(32));
    client.flush().await.unwrap();
    assert_eq!(reused_tokens(&client).await, 32);

    let (_, reservation) = clone.schedule(&prompt()).await.unwrap();
    drop(reservation);
    client.flush().await.unwrap();
    let status = client.schedule_status(Default::default()).await.unwrap();
    assert_eq!(status.models[0].engines[0].requests, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn flush_waits_for_the_answer_and_may_be_dropped() {
    let (node, direct) = node::start().await;
    store(&direct, "a", 2).await;
    let link = Link::to(node.address());
    let client = client_for(link.address);
    let worker = sampled_match(&client).await;
    link.set(Way::Held);
    client.served(&worker, Some(32));
    wait::until("the report arrives", async || {
        wait::equal(reused_tokens(&direct).await, 32)
    })
    .await;
    assert!(client.flush().now_or_never().is_none());
    link.set(Way::Open);
    client.flush().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_reports_are_lost() {
    let folder = kvindex_testkit::temp_dir();
    let node = crate::budgets::guarded(&folder, "").await;
    // The client has no token.
    let client = client_for(node.address());
    for report in BOTH_KINDS {
        report(&client);
        let error = client.flush().await.unwrap_err();
        assert!(
            matches!(error, FlushError::NotAccepted(CallError::Refused { .. })),
            "{error:?}"
        );
    }
}

#[tokio::test]
async fn reports_to_an_unreachable_node_are_lost() {
    let port = ReservedPort::new().unwrap();
    let client = client_for(port.address());
    for report in BOTH_KINDS {
        report(&client);
        let error = client.flush().await.unwrap_err().to_string();
        assert!(
            error.starts_with("reports were lost: cannot reach the server"),
            "{error}"
        );
        client.flush().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn flush_ends_although_the_node_is_silent_and_reports_continue() {
    let (_held, address) = silent_node().await;
    for report in BOTH_KINDS {
        let client = hasty(&address);
        report(&client);
        let keep_reporting = async {
            for _ in 0..1000 {
                tokio::time::sleep(Duration::from_millis(10)).await;
                report(&client);
            }
        };
        let error = tokio::select! {
            flushed = client.flush() => flushed.unwrap_err(),
            () = keep_reporting => panic!("the flush waits for later reports"),
        };
        assert!(
            matches!(error, FlushError::NotAccepted(CallError::TimedOut { .. })),
            "{error:?}"
        );
    }
}

#[test]
fn flush_ends_after_the_runtime_of_the_client() {
    let port = ReservedPort::new().unwrap();
    for report in BOTH_KINDS {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let client = runtime.block_on(async { client_for(port.address()) });
        drop(runtime);
        report(&client);
        let flushed = client.flush().now_or_never();
        assert!(
            matches!(flushed, Some(Err(FlushError::NotSent))),
            "{flushed:?}"
        );
    }
}
