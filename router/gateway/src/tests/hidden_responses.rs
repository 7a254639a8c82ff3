//! A gateway that sends the picker no bodies of responses.

use kvindex_resilience::{Blame, OpenAttempt, ResponseForm};
use kvindex_testkit::wait;
use serde_json::json;

use super::ext_proc::{
    GatewayConnection, ProcessCall, Stream, mode_without_response_bodies, request_headers,
    request_piece, response_headers,
};
use super::rig::{Front, Rig, gateway_options};
use crate::picker::wire::processing_response::Response as FromPicker;
use crate::server::CONNECTION_BYTES;

/// Sends a request for a stream, and returns when the picker has passed on the headers of its
/// response.
async fn begin_stream(gateway: &GatewayConnection, status: u16) -> ProcessCall {
    let mut call = gateway.call().await;
    let body = json!({"model": "m", "prompt": "a", "stream": true});
    call.send(mode_without_response_bodies());
    call.send(request_headers(&[]));
    call.send(request_piece(body.to_string(), Stream::Ends));
    call.next().await.unwrap();
    call.send(response_headers(status));
    while !matches!(call.next().await.unwrap(), FromPicker::ResponseHeaders(_)) {}
    call
}

fn open_attempts(rig: &Rig) -> Vec<OpenAttempt> {
    let mut attempts = Vec::new();
    for engine in rig.fleet.all() {
        attempts.extend(engine.state.open_attempts());
    }
    attempts
}

#[tokio::test(flavor = "multi_thread")]
async fn accepted_request_counts_until_the_gateway_closes_its_stream() {
    let rig = Rig::start(Front::Picker, gateway_options()).await;
    let gateway = GatewayConnection::open(rig.address).await;
    for (status, load) in [(200, 1), (400, 0)] {
        let mut call = begin_stream(&gateway, status).await;
        assert_eq!(rig.load(), load, "{status}");

        call.output.send_reset(h2::Reason::CANCEL);
        wait::until("nothing is left of the request", async || {
            rig.load() == 0
                && rig.client.stats().open_reservations == 0
                && rig.budget.used_bytes() <= CONNECTION_BYTES
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_tokens_are_no_evidence_against_the_engine() {
    let rig = Rig::start(Front::Picker, gateway_options()).await;
    let gateway = GatewayConnection::open(rig.address).await;
    let _call = begin_stream(&gateway, 200).await;

    let attempts = open_attempts(&rig);
    assert_eq!(attempts.len(), 1);
    assert_eq!(attempts[0].work.form, ResponseForm::Whole);
    assert_eq!(attempts[0].work.blame, Blame::Shared);
}
