//! Requests that wait in the queue of real nodes: long queues, and nodes that freeze or stop.

use kvindex_client::{
    CallError, Client, ClientConfig, PromptTokens, Reservation, ScheduleError, v1,
};
use kvindex_proto::v1::schedule_service_client::ScheduleServiceClient;
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::worker;
use std::time::Duration;
use tokio::task::{JoinHandle, JoinSet};

use crate::link::{Link, Way};
use crate::node::{self, client_for, patient, store};
use crate::schedule::{long, requests, status, until_status};

type Scheduled = Result<(v1::ScheduleResponse, Reservation), ScheduleError>;

fn spawn_schedule(client: &Client, text: u32) -> JoinHandle<Scheduled> {
    let client = client.clone();
    tokio::spawn(async move { client.schedule(long(text)).await })
}

/// Returns once the request waits, and its client polls.
async fn enqueue(client: &Client, text: u32) -> JoinHandle<Scheduled> {
    let call = spawn_schedule(client, text);
    until_status(client, |model| model.waiting_requests == 1).await;
    until_submitted(client).await;
    call
}

/// The node's first answer may still be on its way. That call has its own timeout, and counts as
/// outstanding.
async fn until_submitted(client: &Client) {
    wait::until("the first call has ended", async || {
        let endpoints = client.stats().endpoints;
        endpoints.iter().all(|endpoint| endpoint.outstanding == 0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_ends_when_the_caller_leaves_the_engine_is_free_or_the_node_freezes() {
    let (node, direct) = node::start().await;
    store(&direct, "a", 1).await;
    let link = Link::to(node.address());
    let client = client_for(link.address);
    let (_, mut first) = client.schedule(long(1)).await.unwrap();

    enqueue(&client, 2).await.abort();
    until_status(&direct, |model| model.waiting_requests == 0).await;

    let waiting = enqueue(&client, 3).await;
    first.first_token();
    let _second = waiting.await.unwrap().unwrap();

    let config =
        patient(ClientConfig::new(link.url())).with_routing_timeout(Duration::from_secs(3));
    let waiting = enqueue(&Client::connect(config).unwrap(), 4).await;
    link.set(Way::Held);
    let error = waiting.await.unwrap().unwrap_err();
    assert!(
        matches!(error, ScheduleError::Call(CallError::TimedOut { after }) if after == Duration::from_millis(3250)),
        "{error:?}"
    );
    // The reports no longer arrive, so the leases end.
    link.set_and_wait(Way::Cut).await;
    until_status(&direct, |model| {
        model.waiting_requests == 0 && requests(model) == [0]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn more_requests_wait_than_a_connection_has_streams() {
    const COUNT: u32 = 240;
    /// Submissions that are sent at the same time. A larger burst could delay the polls on a slow
    /// machine.
    const BURST: u32 = 20;
    let (node, client) = node::start().await;
    store(&client, "a", 1).await;
    let for_other_model = v1::RegisterRequest {
        model: "other".into(),
        ..worker("b")
    };
    client.register(for_other_model).await.unwrap();
    // Not through the client, whose short lease needs a report each second.
    let mut direct = ScheduleServiceClient::new(node.channel());
    let first = v1::ScheduleRequest {
        lease_ms: 600_000,
        ..long(0)
    };
    let first = direct.schedule(first).await.unwrap().into_inner();
    let mut calls = JoinSet::new();
    for text in 1..=COUNT {
        let caller = client.clone();
        calls.spawn(async move { caller.schedule(long(text)).await });
        if text % BURST == 0 {
            until_status(&client, |model| model.waiting_requests == u64::from(text)).await;
        }
    }
    let for_other_model = PromptTokens::new("other", &[1]);
    let _other = client.schedule(&for_other_model).await.unwrap();

    let end = v1::RequestReport {
        request: first.reservation,
        state: v1::RequestState::Cancelled.into(),
        ..Default::default()
    };
    let reports = v1::ReportRequest { reports: vec![end] };
    direct.report(reports).await.unwrap();
    let next = wait::within_timeout("a request has an engine", calls.join_next()).await;
    let _next = next.unwrap().unwrap().unwrap();
    drop(calls);
    until_status(&client, |model| model.waiting_requests == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_a_node_has_lost_waits_at_the_next() {
    let mut nodes = Vec::new();
    let mut links = Vec::new();
    let mut running = Vec::new();
    for _ in 0..2 {
        let (node, direct) = node::start().await;
        store(&direct, "a", 1).await;
        running.push(direct.schedule(long(1)).await.unwrap());
        links.push(Link::to(node.address()));
        nodes.push((node, direct));
    }
    let config = patient(ClientConfig::from_servers(links.iter().map(Link::url)))
        .with_hedge(kvindex_client::Hedge::Off);
    let client = Client::connect(config).unwrap();
    let call = spawn_schedule(&client, 2);
    let lost = wait::until("the request waits at a node", async || {
        for (position, (_, direct)) in nodes.iter().enumerate() {
            if status(direct).await[0].waiting_requests == 1 {
                return Some(position);
            }
        }
        None
    })
    .await;
    until_submitted(&client).await;

    links[lost].set_and_wait(Way::Cut).await;
    until_status(&nodes[1 - lost].1, |model| model.waiting_requests == 1).await;
    until_status(&nodes[lost].1, |model| model.waiting_requests == 0).await;
    running.clear();
    let (choice, _reservation) = call.await.unwrap().unwrap();
    assert!(choice.waited_ms > 0, "{choice:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_request_avoids_an_engine_that_is_drained_meanwhile() {
    let (_node, client) = node::start().await;
    let mut running = Vec::new();
    for (name, text) in [("a", 1), ("b", 2)] {
        store(&client, name, 1).await;
        running.push(client.schedule(long(text)).await.unwrap().1);
    }
    let waiting = enqueue(&client, 3).await;
    client.drain("b").await.unwrap();
    while let Some(reservation) = running.pop() {
        reservation.cancel();
        client.flush().await.unwrap();
    }
    let (choice, _reservation) = waiting.await.unwrap().unwrap();
    assert_eq!(choice.prompt_engine().unwrap().worker_id, "a");
}

#[tokio::test(flavor = "multi_thread")]
async fn shed_request_is_no_failure_of_the_call() {
    let (_node, client) = node::start().await;
    store(&client, "a", 1).await;
    let _first = client.schedule(long(1)).await.unwrap();
    let sheddable = v1::ScheduleRequest {
        sheddable: true,
        ..long(2)
    };
    let error = client.schedule(sheddable).await.unwrap_err();
    assert!(
        matches!(error, ScheduleError::Shed { retry_after } if !retry_after.is_zero()),
        "{error:?}"
    );
    assert_eq!(requests(&status(&client).await[0]), [1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn long_prompt_gets_more_time_until_the_node_is_known_to_be_down() {
    let (node, _) = node::start().await;
    let link = Link::to(node.address());
    link.set(Way::Held);
    let client = Client::connect(ClientConfig::new(link.url())).unwrap();
    let timeout_of = async |request: v1::ScheduleRequest| match client.schedule(request).await {
        Err(ScheduleError::Call(CallError::TimedOut { after })) => Some(after),
        _ => None,
    };
    // The timeouts of so many tokens do not count against the node, so only probes can show that it
    // is down.
    let large = v1::ScheduleRequest::from(&PromptTokens::new("llama", &vec![7; 100_000]));
    let at_first = timeout_of(large.clone()).await;
    assert_eq!(at_first, Some(Duration::from_millis(500)));
    wait::until("calls get only the routing timeout", async || {
        let timeout = timeout_of(large.clone()).await;
        wait::equal(timeout, Some(kvindex_client::DEFAULT_ROUTING_TIMEOUT))
    })
    .await;
}
