//! A node and a `FleetIndex` follow the same engine, and report the same match and trust throughout
//! its life.

use kvindex_core::Query;
use kvindex_ingest::{Engine, FleetIndex, TrustReason, TrustState};
use kvindex_proto::v1;
use kvindex_server::node::FindOptions;
use kvindex_testkit::engine::{Event, EventSocket};
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::{tokens, worker};

/// The two indexes.
struct Subscribers {
    server: TestNode,
    fleet: FleetIndex,
}

impl Subscribers {
    /// Waits until both have this answer for a prompt of 32 tokens, and agree in the rest of its
    /// trust.
    async fn until_both(
        &self,
        matched_tokens: usize,
        state: TrustState,
        reason: Option<TrustReason>,
    ) {
        let prompt = tokens(32);
        let query = Query::tokens("llama", &prompt);
        let what = format!("both match {matched_tokens} tokens, {state}, {reason:?}");
        let embedded = wait::until(what, async || {
            let node = self.server.running.node();
            let node_answer = node
                .find(&query, FindOptions::default())
                .unwrap()
                .workers
                .remove(0);
            let embedded = self.fleet.find(&query).unwrap().remove(0);
            wait::satisfies((node_answer, embedded), |(node_answer, embedded)| {
                node_answer.trust == embedded.trust
                    && node_answer.matched.matched_tokens == matched_tokens
                    && embedded.tokens() == matched_tokens
                    && embedded.trust.state == state
                    && embedded.trust.reason == reason
            })
        })
        .await
        .1;
        assert_eq!(embedded.is_exact(), state == TrustState::Live);
    }
}

async fn wait_for_both_subscriptions(events: &EventSocket) {
    events.wait_for_subscriber().await;
    events.wait_for_subscriber().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_and_fleet_index_agree_throughout_the_life_of_an_engine() {
    use TrustReason::{Disconnected, Incomplete, MayHaveRestarted, NotConnected, NothingAnnounced};
    use TrustState::{Live, Partial, Pending, Suspect};

    let events = EventSocket::start();
    events.stop();
    let mut server = TestNode::start().await;
    let endpoint = events.endpoint();
    server
        .register_as(v1::RegisterRequest {
            endpoint,
            ..worker("a")
        })
        .await;
    let fleet = FleetIndex::new().unwrap();
    fleet
        .add(Engine::new("a", "llama", events.endpoint()))
        .await
        .unwrap();
    let subscribers = Subscribers { server, fleet };
    subscribers.until_both(0, Pending, Some(NotConnected)).await;

    events.restart();
    wait_for_both_subscriptions(&events).await;
    subscribers
        .until_both(0, Pending, Some(NothingAnnounced))
        .await;

    events.publish(&[Event::stored(&[1, 2], &tokens(32))]);
    subscribers.until_both(32, Live, None).await;

    // Batch 1 is lost.
    events.publish_as(2, &[Event::stored(&[1], &tokens(16))]);
    subscribers.until_both(16, Partial, Some(Incomplete)).await;

    events.stop();
    subscribers
        .until_both(16, Suspect, Some(Disconnected))
        .await;

    events.restart();
    wait_for_both_subscriptions(&events).await;
    subscribers
        .until_both(16, Suspect, Some(MayHaveRestarted))
        .await;

    events.publish(&[]);
    subscribers.until_both(0, Live, None).await;
}
