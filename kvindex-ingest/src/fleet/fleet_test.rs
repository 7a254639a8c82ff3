//! A fleet that follows scripted engines over real sockets.

use std::fmt::Debug;
use std::time::Duration;

use futures_util::FutureExt;
use kvindex_core::query::Reason;
use kvindex_core::{Doubt, DpRank, EngineKind, Query};
use kvindex_testkit::engine::{Batch, Event, EventSocket, ReplaySocket};
use kvindex_testkit::{ReservedPort, wait};

use super::{Engine, FindError, FleetConfig, FleetError, FleetIndex, NotReady, UnreadyCause};
use crate::{IngestConfig, IngestError, TrustReason, TrustState, TrustedMatch};

const PROMPT: [u32; 8] = [1, 2, 3, 4, 5, 6, 7, 8];
const NOWHERE: &str = "ipc:///nonexistent/events";

/// Returns settings with which no timer of a stream fires during a test.
fn patient() -> FleetConfig {
    let never = Duration::from_secs(3_600);
    let ingest = IngestConfig::default()
        .with_idle_poll(never)
        .with_replay_timeout(never);
    FleetConfig::default().with_ingest(ingest)
}

fn fleet() -> FleetIndex {
    FleetIndex::with_config(patient()).unwrap()
}

/// Stores [`PROMPT`] in two blocks.
fn stored() -> Event {
    Event::stored(&[11, 12], &PROMPT)
}

fn find(fleet: &FleetIndex) -> Vec<TrustedMatch> {
    fleet.find(&Query::tokens("llama", &PROMPT)).unwrap()
}

/// Adds the engine `a` without a replay socket, and waits until it receives what `events`
/// publishes.
async fn follow(fleet: &FleetIndex, events: &EventSocket) {
    fleet
        .add(Engine::new("a", "llama", events.endpoint()))
        .await
        .unwrap();
    events.wait_for_subscriber().await;
}

/// Waits until the best match has this length and state, and returns it.
async fn until_best(fleet: &FleetIndex, tokens: usize, state: TrustState) -> TrustedMatch {
    wait::until(format!("{tokens} tokens match, {state}"), async || {
        let best = find(fleet).remove(0);
        wait::satisfies(best, |best| {
            best.tokens() == tokens && best.trust.state == state
        })
    })
    .await
}

/// Waits until the fleet's streams are unready for these causes, and returns the error.
async fn until_unready(fleet: &FleetIndex, causes: &[UnreadyCause]) -> NotReady {
    wait::until(format!("the causes are {causes:?}"), async || {
        let error = fleet.wait_until_ready(Duration::ZERO).await.unwrap_err();
        let seen: Vec<_> = error.streams.iter().map(|stream| stream.cause).collect();
        wait::satisfies(error, |_| seen == causes)
    })
    .await
}

#[test]
fn fleet_can_be_shared_and_needs_a_runtime() {
    fn assert_shareable<T: Clone + Send + Sync + Debug + 'static>() {}
    assert_shareable::<FleetIndex>();
    let error = FleetIndex::new().unwrap_err();
    assert!(
        matches!(error, FleetError::Ingest(IngestError::NoRuntime)),
        "{error}"
    );
}

#[test]
fn change_after_the_runtimes_shutdown_is_an_error() {
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let orphan = runtime().block_on(async { fleet() });
    let added = runtime().block_on(orphan.add(Engine::new("a", "llama", NOWHERE)));
    assert!(
        matches!(added, Err(FleetError::Ingest(IngestError::ShutDown))),
        "{added:?}"
    );
}

#[tokio::test]
async fn fleet_is_ready_when_the_replay_is_applied_and_names_what_it_waits_for() {
    let fleet = fleet();
    let events = EventSocket::start();
    let replay = ReplaySocket::start();
    let engine = Engine::new("a", "llama", events.endpoint()).with_replay(replay.endpoint());
    fleet.add(engine).await.unwrap();
    fleet
        .add(Engine::new("absent", "llama", NOWHERE))
        .await
        .unwrap();

    let causes = [UnreadyCause::ReplayUnanswered, UnreadyCause::NotConnected];
    let text = until_unready(&fleet, &causes).await.to_string();
    assert!(
        text.contains(&format!("a/dp0 at {}", replay.endpoint())),
        "{text}"
    );
    assert!(text.contains(&format!("absent/dp0 at {NOWHERE}")), "{text}");
    fleet.remove("absent").await.unwrap();

    let request = wait::until("a replay request", async || replay.take_request()).await;
    replay.send(&request, 0, &Batch::from_events(&[stored()]).encode());
    until_unready(&fleet, &[UnreadyCause::Replaying]).await;
    let during_replay = find(&fleet).remove(0).matched;
    replay.send(&request, 1, &Batch::from_events(&[]).encode());
    replay.finish(&request);
    fleet.wait_until_ready(wait::TIMEOUT).await.unwrap();
    assert_eq!(find(&fleet)[0].tokens(), 8);
    let best = until_best(&fleet, 8, TrustState::Live).await;
    assert_eq!(best.to_string(), "a/dp0: 8 tokens, live, exact");

    // The end of the replay does not make an earlier match exact.
    let outdated = fleet.members.ingest.assess(during_replay);
    assert!(!outdated.is_exact(), "{outdated}");
}

#[tokio::test]
async fn engines_that_have_published_nothing_are_ready_with_and_without_a_replay_socket() {
    let fleet = fleet();
    let plain = EventSocket::start();
    follow(&fleet, &plain).await;
    let events = EventSocket::start();
    let replay = ReplaySocket::start();
    let engine = Engine::new("b", "llama", events.endpoint()).with_replay(replay.endpoint());
    fleet.add(engine).await.unwrap();
    replay.finish(&wait::until("a replay request", async || replay.take_request()).await);

    fleet.wait_until_ready(wait::TIMEOUT).await.unwrap();
    wait::until("both are pending", async || {
        let reasons: Vec<_> = fleet
            .streams()
            .iter()
            .map(|(_, trust)| trust.reason)
            .collect();
        wait::equal(reasons, [Some(TrustReason::NothingAnnounced); 2])
    })
    .await;
}

#[tokio::test]
async fn match_with_a_doubt_is_live_but_not_exact() {
    let fleet = fleet();
    let events = EventSocket::start();
    let engine = Engine::new("a", "llama", events.endpoint()).with_kind(EngineKind::Sglang);
    fleet.add(engine).await.unwrap();
    events.wait_for_subscriber().await;
    events.publish(&[stored()]);
    let best = until_best(&fleet, 8, TrustState::Live).await;
    assert!(
        best.matched.doubts.contains(Doubt::HiddenIdentity),
        "{best}"
    );
    assert!(!best.is_exact());
}

#[tokio::test]
async fn each_rank_has_its_own_match_and_trust() {
    let fleet = fleet();
    let first = EventSocket::start();
    let second = EventSocket::start().with_rank(1);
    let engine = Engine::new("a", "llama", first.endpoint()).with_ranks(2);
    fleet
        .add(engine.with_rank_at(DpRank(1), &second.endpoint(), None))
        .await
        .unwrap();
    second.wait_for_subscriber().await;
    second.publish(&[stored()]);

    assert_eq!(
        until_best(&fleet, 8, TrustState::Live).await.dp_rank(),
        DpRank(1)
    );
    wait::until("only the second rank is live", async || {
        let states: Vec<_> = fleet
            .streams()
            .iter()
            .map(|(_, trust)| trust.state)
            .collect();
        wait::equal(states, [TrustState::Pending, TrustState::Live])
    })
    .await;
}

#[tokio::test]
async fn explanation_has_the_reason_and_the_trust() {
    let fleet = fleet();
    let events = EventSocket::start();
    follow(&fleet, &events).await;
    events.publish(&[stored(), Event::removed(&[12])]);
    until_best(&fleet, 4, TrustState::Live).await;
    events.stop();
    until_best(&fleet, 4, TrustState::Suspect).await;

    let explained = fleet
        .explain(&Query::tokens("llama", &PROMPT))
        .unwrap()
        .remove(0);
    assert!(
        matches!(explained.explanation.reason, Reason::Removed { .. }),
        "{explained:?}"
    );
    assert_eq!(explained.trust.state, TrustState::Suspect);
    let text = explained.to_string();
    assert!(text.starts_with("a/dp0: 4 tokens, suspect ("), "{text}");
    assert!(text.contains("; removed from "), "{text}");

    let short = fleet.explain(&Query::tokens("llama", &[1])).unwrap();
    let text = short[0].to_string();
    assert!(text.ends_with("shorter than one block"), "{text}");
}

#[tokio::test]
async fn invalid_engine_is_refused_and_leaves_nothing_behind() {
    let fleet = fleet();
    fleet.add(Engine::new("a", "llama", NOWHERE)).await.unwrap();
    let busy = EventSocket::start();
    let busy_endpoint = format!("bind+{}", busy.endpoint());
    let at = |endpoint: &str| Engine::new("b", "llama", endpoint);
    let valid = || at("ipc:///nonexistent/other");
    for (engine, expected) in [
        (
            Engine::new("a", "llama", "tcp://one:1"),
            "already has an engine a",
        ),
        (Engine::new("", "llama", "tcp://one:1"), "empty"),
        (Engine::new("b", "", "tcp://one:1"), "model"),
        (at(NOWHERE), "belongs to the engine a"),
        (valid().with_replay(NOWHERE), "belongs to the engine a"),
        (at("one:5557"), "endpoint"),
        (at("http://one:5557"), "endpoint"),
        (valid().with_replay("tcp://*:6590"), "replay endpoint"),
        (valid().with_ranks(0), "number of ranks"),
        (valid().with_ranks(u32::MAX), "number of ranks"),
        (valid().with_ranks(2), "with_rank_at"),
        (
            valid().with_rank_at(DpRank(1), "tcp://one:1", None),
            "with_ranks",
        ),
        (at("tcp://one:65535").with_ranks(2), "65535"),
        (
            at("tcp://one:1").with_replay("tcp://one:2").with_ranks(2),
            "far apart",
        ),
        // Rank 0 is followed already when rank 1 fails.
        (
            valid()
                .with_ranks(2)
                .with_rank_at(DpRank(1), &busy_endpoint, None),
            "cannot bind",
        ),
    ] {
        let error = fleet.add(engine).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error:?} lacks {expected:?}");
        assert_eq!(find(&fleet).len(), 1, "{error}");
        assert_eq!(fleet.members.ingest.statuses().len(), 1, "{error}");
    }
    fleet.add(valid()).await.unwrap();
}

#[tokio::test]
async fn query_for_an_unknown_model_or_tenant_is_an_error_but_a_miss_is_not() {
    let fleet = fleet();
    let query = || Query::tokens("llama", &PROMPT);
    let errors = |query: Query<'_>| [fleet.find(&query).err(), fleet.explain(&query).err()];
    let assert_unknown = |query: Query<'_>, known: &[&str]| {
        for error in errors(query) {
            let Some(FindError::UnknownModel { known_models, .. }) = &error else {
                panic!("{error:?}");
            };
            assert_eq!(known_models, known);
        }
    };
    assert_unknown(query(), &[]);
    fleet.add(Engine::new("a", "llama", NOWHERE)).await.unwrap();
    assert_unknown(Query::tokens("lama", &PROMPT), &["llama"]);
    assert_unknown(query().with_tenant("other"), &[]);
    assert_eq!(errors(query().with_min_blocks(1)), [None, None]);
}

#[tokio::test]
async fn removed_engine_loses_its_blocks_even_if_the_caller_leaves() {
    let fleet = fleet();
    let events = EventSocket::start();
    follow(&fleet, &events).await;
    events.publish(&[stored()]);
    until_best(&fleet, 8, TrustState::Live).await;

    assert!(fleet.remove("a").now_or_never().is_none());
    let error = fleet.remove("a").await.unwrap_err();
    assert!(matches!(error, FleetError::UnknownEngine { .. }), "{error}");
    assert!(fleet.streams().is_empty());

    follow(&fleet, &events).await;
    until_best(&fleet, 0, TrustState::Pending).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn changes_keep_their_order_if_a_caller_leaves() {
    // A worker thread first runs the task that it has spawned last.
    let on_worker = tokio::spawn(async {
        let fleet = fleet();
        let engine = || Engine::new("a", "llama", NOWHERE);
        assert!(fleet.add(engine()).now_or_never().is_none());
        fleet.remove("a").await.unwrap();

        fleet.add(engine()).await.unwrap();
        assert!(fleet.remove("a").now_or_never().is_none());
        fleet.add(engine()).await.unwrap();
        assert_eq!(fleet.streams().len(), 1);
    });
    on_worker.await.unwrap();
}

#[tokio::test]
async fn index_returns_below_its_cap_and_the_evicted_stream_says_so() {
    const CAP: usize = 4 << 20;
    const BLOCKS_PER_BATCH: u32 = 16_384;
    let too_small = FleetIndex::with_config(patient().with_max_bytes(CAP - 1));
    assert!(matches!(too_small, Err(FleetError::CapTooSmall { .. })));

    let fleet = FleetIndex::with_config(patient().with_max_bytes(CAP)).unwrap();
    let events = EventSocket::start();
    follow(&fleet, &events).await;
    // Each block takes at least its two hashes of 8 bytes, so these exceed the cap.
    let batches = (CAP / 16) as u32 / BLOCKS_PER_BATCH + 1;
    for batch in 0..batches {
        let tokens: Vec<_> = (batch * BLOCKS_PER_BATCH..(batch + 1) * BLOCKS_PER_BATCH).collect();
        let hashes: Vec<_> = tokens.iter().map(|token| u64::from(*token) + 1).collect();
        events.publish(&[Event::stored(&hashes, &tokens)]);
    }

    wait::until(
        "all batches are applied, and blocks are evicted",
        async || {
            let trust = fleet.streams().remove(0).1;
            let applied = trust.applied.map(|seq| seq.0 + 1);
            wait::equal(
                (applied, trust.reason),
                (Some(u64::from(batches)), Some(TrustReason::Incomplete)),
            )
        },
    )
    .await;
    wait::until("the index is within its cap", async || {
        wait::satisfies(fleet.index().bytes(), |bytes| *bytes <= CAP)
    })
    .await;
    assert!(fleet.bytes() <= CAP);
}

#[tokio::test]
async fn dropping_the_last_clone_closes_the_sockets_and_frees_the_index() {
    let fleet = fleet();
    let port = ReservedPort::new().unwrap();
    let bound = Engine::new("a", "llama", format!("bind+tcp://{}", port.address()));
    fleet.add(bound).await.unwrap();
    until_unready(&fleet, &[UnreadyCause::EngineHasNotConnected]).await;
    let index = std::sync::Arc::downgrade(&fleet.members.capped);

    let clone = fleet.clone();
    drop(fleet);
    assert_eq!(clone.streams().len(), 1);
    drop(clone);
    wait::until("the index is freed", async || index.strong_count() == 0).await;
    wait::until("the port is closed", async || {
        std::net::TcpStream::connect(port.address()).is_err()
    })
    .await;
}
