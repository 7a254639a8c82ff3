//! Engines without a replay socket. After a reconnect, their earlier blocks are `live` again only
//! if the engine cannot have restarted meanwhile.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use kvindex_core::ids::Generation;
use kvindex_core::{BatchSeq, Query};
use kvindex_server::node::TrustState;
use kvindex_testkit::engine::{Event, EventSocket};
use parking_lot::Mutex;

use crate::ingest::node::{IngestNode, worker};
use crate::ingest::rig::recording;

/// Returns a node that follows one publisher as the worker `dup`.
fn follow(endpoint: &str) -> IngestNode {
    let ingest_node = IngestNode::start(&recording("dup").header);
    ingest_node.register(worker("dup", endpoint, "")).unwrap();
    ingest_node
}

/// Returns an event that stores the first `blocks` blocks of a prompt.
fn stored(prompt: &[u32], blocks: usize) -> Event {
    let tokens = &prompt[..4 * blocks];
    let hashes: Vec<u64> = tokens
        .iter()
        .step_by(4)
        .map(|token| u64::from(*token))
        .collect();
    Event::stored(&hashes, tokens)
}

fn matched(ingest_node: &IngestNode, prompt: &[u32]) -> usize {
    let found = ingest_node
        .node
        .find(&Query::tokens("m", prompt), Default::default())
        .unwrap();
    found
        .workers
        .iter()
        .map(|worker| worker.matched.matched_tokens)
        .max()
        .unwrap()
}

fn wait_for(ingest_node: &IngestNode, applied: u64, state: TrustState) {
    ingest_node.wait(&format!("{state:?} at {applied}"), |ingest_node| {
        let trust = ingest_node.trust(0);
        (trust.applied, trust.state) == (Some(BatchSeq(applied)), state)
    });
}

/// The first batches after the restart are not received. Whatever the first received number is, and
/// whether or not both runs served the same prompts, no block from before the restart remains.
#[test]
fn restarted_engine_is_suspect_and_its_old_blocks_are_removed() {
    let old: Vec<u32> = (100..116).collect();
    let new: Vec<u32> = (200..216).collect();
    for first_received in [0, 1, 2, 3, 7] {
        for prompt in [&old, &new] {
            let engine = EventSocket::start();
            let ingest_node = follow(&engine.endpoint());
            engine.wait_for_subscriber_blocking();
            engine.publish(&[stored(&old, 2)]);
            engine.publish(&[stored(&old, 4)]);
            wait_for(&ingest_node, 1, TrustState::Live);
            engine.restart();
            engine.wait_for_subscriber_blocking();
            ingest_node.wait("suspect", |ingest_node| {
                ingest_node
                    .trust(0)
                    .reason_text()
                    .contains("may have restarted")
            });
            assert_eq!(
                (ingest_node.trust(0).state, matched(&ingest_node, &old)),
                (TrustState::Suspect, 16)
            );
            engine.publish_as(first_received, &[stored(prompt, 1)]);
            let state = if first_received == 0 {
                TrustState::Live
            } else {
                TrustState::Partial
            };
            wait_for(&ingest_node, first_received, state);
            let held = if *prompt == old { (4, 0) } else { (0, 4) };
            assert_eq!(
                (matched(&ingest_node, &old), matched(&ingest_node, &new)),
                held,
                "first received: {first_received}"
            );
        }
    }
}

/// Forwards connections to an engine, and can cut them.
struct Proxy {
    endpoint: String,
    open: Arc<Mutex<Vec<TcpStream>>>,
}

impl Proxy {
    fn to(engine: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("tcp://{}", listener.local_addr().unwrap());
        let open: Arc<Mutex<Vec<TcpStream>>> = Arc::default();
        let connections = Arc::clone(&open);
        std::thread::spawn(move || {
            for theirs in listener.incoming() {
                let theirs = theirs.unwrap();
                let ours = TcpStream::connect(engine).unwrap();
                for (from, to) in [(&theirs, &ours), (&ours, &theirs)] {
                    let mut from = from.try_clone().unwrap();
                    let mut to = to.try_clone().unwrap();
                    connections.lock().push(from.try_clone().unwrap());
                    std::thread::spawn(move || {
                        let mut bytes = [0; 4096];
                        while let Ok(read @ 1..) = from.read(&mut bytes) {
                            if to.write_all(&bytes[..read]).is_err() {
                                break;
                            }
                        }
                    });
                }
            }
        });
        Self { endpoint, open }
    }

    fn cut(&self) {
        self.open
            .lock()
            .drain(..)
            .for_each(|connection| drop(connection.shutdown(Shutdown::Both)));
    }
}

#[test]
fn reconnected_engine_is_live_again_with_its_next_batch() {
    const BATCHES: u64 = 30_000;
    let prompt: Vec<u32> = (100..116).collect();
    let engine = EventSocket::start();
    let proxy = Proxy::to(engine.address());
    let ingest_node = follow(&proxy.endpoint);
    engine.wait_for_subscriber_blocking();
    engine.publish(&[stored(&prompt, 4)]);
    // A restarted engine could not have sent that many batches by the time the next one is
    // received.
    (1..BATCHES).for_each(|_| engine.publish(&[]));
    wait_for(&ingest_node, BATCHES - 1, TrustState::Live);
    proxy.cut();
    engine.wait_for_subscriber_blocking();
    ingest_node.wait("suspect", |ingest_node| {
        ingest_node
            .trust(0)
            .reason_text()
            .contains("may have restarted")
    });
    engine.publish(&[]);
    wait_for(&ingest_node, BATCHES, TrustState::Live);
    assert_eq!(
        (
            ingest_node.trust(0).generation,
            matched(&ingest_node, &prompt)
        ),
        (Generation(0), 16)
    );
}
