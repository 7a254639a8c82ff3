//! Several data-parallel ranks on one port, each with its own batch numbers. They are distinguished
//! by the rank in their batches.

use kvindex_core::{DpRank, Query, StreamId};
use kvindex_engines::workers::{RawStream, RawWorker};
use kvindex_server::node::TrustState;
use kvindex_testkit::engine::{Batch, Event, EventSocket};

use crate::ingest::node::{IngestNode, worker};
use crate::ingest::rig::recording;

const BLOCKS: u64 = 10;

/// Returns a rank's prompt.
fn prompt(rank: u32) -> Vec<u32> {
    (0..4 * BLOCKS as u32)
        .map(|token| 1000 * rank + token)
        .collect()
}

/// Returns a publisher, and a node that follows it for the `listed` ranks, each as a stream of
/// worker `dup`. The `publishing` ranks have published their batches alternately.
fn follow(listed: &[u32], publishing: &[u32]) -> (EventSocket, IngestNode) {
    let engine = EventSocket::start();
    let mut ingest_node = IngestNode::start(&recording("dup").header);
    let stream = |rank: &u32| RawStream {
        dp_rank: *rank,
        endpoint: engine.endpoint(),
        ..RawStream::default()
    };
    let streams = listed.iter().map(stream).collect();
    ingest_node
        .register(RawWorker {
            streams,
            ..worker("dup", "", "")
        })
        .unwrap();
    let worker = ingest_node.streams[0].worker.clone();
    let streams = listed.iter().map(|rank| StreamId {
        worker: worker.clone(),
        dp_rank: DpRank(*rank),
    });
    ingest_node.streams = streams.collect();
    listed
        .iter()
        .for_each(|_| engine.wait_for_subscriber_blocking());
    (0..listed.len()).for_each(|stream| ingest_node.wait_connected(stream));
    for number in 0..BLOCKS {
        for rank in publishing {
            let at = 4 * number as usize;
            let mut block = Event::stored(&[number + 1], &prompt(*rank)[at..at + 4]);
            if number > 0 {
                block = block.after(number);
            }
            let batch = Batch {
                rank: *rank,
                ..Batch::from_events(&[block])
            };
            engine.send(number, &batch.encode());
        }
    }
    ingest_node.wait("everything is applied", |ingest_node| {
        let applied = |stream| ingest_node.trust(stream).applied.map(|seq| seq.0);
        (0..listed.len()).all(|stream| applied(stream) == Some(BLOCKS - 1))
    });
    (engine, ingest_node)
}

/// Returns the ranks that have cached part of a rank's prompt, with the number of tokens.
fn holders(ingest_node: &IngestNode, rank: u32) -> Vec<(u32, usize)> {
    let found = ingest_node
        .node
        .find(&Query::tokens("m", &prompt(rank)), Default::default())
        .unwrap();
    let matches = found
        .workers
        .iter()
        .map(|worker| (worker.matched.dp_rank.0, worker.matched.matched_tokens));
    matches.filter(|(_, tokens)| *tokens > 0).collect()
}

#[test]
fn registered_ranks_on_one_port_are_followed_separately() {
    for publishing in [[0, 1, 2], [2, 1, 0], [1, 0, 2]] {
        let (_engine, ingest_node) = follow(&[0, 1, 2], &publishing);
        for rank in 0..3 {
            assert_eq!(
                holders(&ingest_node, rank),
                [(rank, 4 * BLOCKS as usize)],
                "{publishing:?}"
            );
            ingest_node.wait("the rank is live", |ingest_node| {
                ingest_node.trust(rank as usize).state == TrustState::Live
            });
        }
    }
}

#[test]
fn unregistered_ranks_on_a_port_are_ignored_and_reported() {
    // The stream's own rank is followed if it publishes there, otherwise the first one received.
    for (publishing, followed) in [([0, 1], 0), ([1, 0], 0), ([3, 2], 3)] {
        let (_engine, ingest_node) = follow(&[0], &publishing);
        ingest_node.wait("the warning", |ingest_node| {
            ingest_node
                .trust(0)
                .reason_text()
                .contains("several data-parallel ranks")
        });
        let trust = ingest_node.trust(0);
        assert_eq!(
            holders(&ingest_node, followed),
            [(0, 4 * BLOCKS as usize)],
            "{publishing:?}: {trust:?}"
        );
        let other = publishing
            .into_iter()
            .find(|rank| *rank != followed)
            .unwrap();
        assert!(holders(&ingest_node, other).is_empty(), "{publishing:?}");
        // The mixed numbers of two ranks do not count as restarts. At most one generation starts,
        // if another rank was received first.
        assert!(trust.generation.0 <= 1, "{publishing:?}: {trust:?}");
    }
}
