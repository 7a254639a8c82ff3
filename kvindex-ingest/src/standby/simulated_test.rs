//! Components of the simulation: a node with its connection, and the index that all nodes share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvindex_core::BatchSeq;
use kvindex_core::ids::Generation;

use super::StreamBuffer;
use crate::sequencer::inputs_test::{Content, arrival};
use crate::sequencer::{Resume, SequencerConfig};

/// What a node reads first in a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadOrder {
    BatchesFirst,
    ConnectionsFirst,
}

/// A message in flight to a node.
#[derive(Debug, Clone, Copy)]
pub(super) enum Wire {
    Batch(Content),
    /// The connection was established.
    Up,
}

pub(super) struct Node {
    pub(super) buffer: StreamBuffer<Content>,
    pub(super) wire: VecDeque<Wire>,
    pub(super) last: Option<Content>,
    /// The connection is lost, so no published batch reaches the node.
    pub(super) cut_off: bool,
    /// Batches received on the current connection, and the first batch of each engine run on its
    /// connection.
    pub(super) received: BTreeSet<Content>,
    pub(super) firsts: BTreeSet<Content>,
    /// Numbers that other leaders declared lost, or whose blocks were removed with those. The index
    /// is past them.
    pub(super) lost_by_others: BTreeSet<u64>,
}

impl Node {
    pub(super) fn new(config: SequencerConfig) -> Self {
        Self {
            buffer: StreamBuffer::new(config),
            wire: [Wire::Up].into(),
            last: None,
            cut_off: false,
            received: BTreeSet::new(),
            firsts: BTreeSet::new(),
            lost_by_others: BTreeSet::new(),
        }
    }

    pub(super) fn disconnect(&mut self) {
        if !std::mem::replace(&mut self.cut_off, true) {
            self.buffer.on_disconnect(0);
        }
    }

    pub(super) fn reconnect(&mut self) {
        self.cut_off = false;
        self.wire.push_back(Wire::Up);
    }

    pub(super) fn link_up(&mut self, newer: usize) {
        self.buffer.on_disconnect(newer);
        self.buffer.on_connect(newer);
        self.received.clear();
        self.last = None;
    }

    /// Records batches received on the current connection.
    fn note(&mut self, received: &[Content]) {
        for new in received {
            if !self.received.iter().any(|batch| batch.run == new.run) {
                self.firsts.insert(*new);
            }
            self.received.insert(*new);
        }
    }

    /// Does what the stream's task does in a round before it feeds the sequencer.
    pub(super) fn read(&mut self, count: usize, order: ReadOrder, now_ms: u64) {
        // A node that has received nothing has no messages of an earlier connection.
        let fresh = self.firsts.is_empty();
        if order == ReadOrder::ConnectionsFirst && !fresh {
            let ups = self
                .wire
                .iter()
                .filter(|item| matches!(item, Wire::Up))
                .count();
            self.wire.retain(|item| matches!(item, Wire::Batch(_)));
            (0..ups).for_each(|_| self.link_up(0));
        }
        let was_unread = self.buffer.must_drain();
        let mut received = Vec::new();
        let mut ups = 0;
        let mut read = 0;
        while read < count
            && let Some(item) = self.wire.pop_front()
        {
            match item {
                Wire::Up if fresh => {
                    self.note(&std::mem::take(&mut received));
                    self.link_up(0);
                }
                Wire::Up => ups += 1,
                Wire::Batch(batch) => {
                    read += 1;
                    received.push(batch);
                    self.last = Some(batch);
                    self.buffer.receive(arrival(batch), now_ms);
                }
            }
        }
        (0..ups).for_each(|_| self.link_up(received.len()));
        self.note(&received);
        if was_unread && self.wire.is_empty() {
            self.buffer.drained();
            self.last = None;
            self.received.clear(); // it is unknown on which connection these arrived
        }
    }
}

/// The shared index: each number of the generation is either applied or declared lost.
#[derive(Default)]
pub(super) struct Index {
    pub(super) generation: Generation,
    pub(super) view: BTreeMap<u64, Option<Content>>,
    pub(super) ever: BTreeSet<Content>,
    /// Engine run of the generation's last batch.
    pub(super) engine_run: Option<u64>,
}

impl Index {
    pub(super) fn resume(&self) -> Option<Resume> {
        let last = self.view.last_key_value();
        let known = last.is_some() || self.generation > Generation(0);
        let digest = last.and_then(|(_, content)| content.map(|content| arrival(content).digest));
        let applied = last.map(|(seq, _)| BatchSeq(*seq));
        known.then_some(Resume {
            applied_at_ms: 0,
            generation: self.generation,
            applied,
            payload_digest: digest,
        })
    }

    pub(super) fn next(&self) -> u64 {
        self.view.last_key_value().map_or(0, |(seq, _)| seq + 1)
    }

    /// Returns true if the generation is the index's. A later one empties the index.
    pub(super) fn enter(&mut self, generation: Generation) -> bool {
        if generation > self.generation {
            self.generation = generation;
            self.view.clear();
            self.engine_run = None;
        }
        generation == self.generation
    }
}
