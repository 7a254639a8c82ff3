//! An exact index that learns the engines' events late.

use std::collections::VecDeque;

use kvindex_demo::model::EngineEvent;

/// Seconds from the end of a step until the index has its events.
pub const EVENT_LAG_S: f64 = 0.02;

/// The most engines of a fleet.
pub const MAX_ENGINES: usize = u128::BITS as usize;

#[derive(Default)]
pub(crate) struct LaggingIndex {
    /// For each block, a bit for each engine that has it.
    holders: Vec<u128>,
    in_transit: VecDeque<(f64, usize, EngineEvent)>,
}

impl LaggingIndex {
    pub(crate) fn new(blocks: usize) -> Self {
        Self {
            holders: vec![0; blocks],
            ..Self::default()
        }
    }

    pub(crate) fn publish(&mut self, arrives_at: f64, engine: usize, event: EngineEvent) {
        self.in_transit.push_back((arrives_at, engine, event));
    }

    pub(crate) fn advance(&mut self, now: f64) {
        let due = self
            .in_transit
            .iter()
            .take_while(|(at, ..)| *at <= now)
            .count();
        for (_, engine, event) in self.in_transit.drain(..due) {
            match event {
                EngineEvent::Stored { blocks, .. } => {
                    blocks
                        .iter()
                        .for_each(|block| self.holders[*block as usize] |= 1 << engine);
                }
                EngineEvent::Removed(blocks) => {
                    blocks
                        .iter()
                        .for_each(|block| self.holders[*block as usize] &= !(1 << engine));
                }
                EngineEvent::FirstToken { .. } | EngineEvent::Finished(_) => {}
            }
        }
    }

    /// Returns the number of leading blocks that an engine has. Engines evict a prompt from its end, so it has no holes.
    pub(crate) fn prefix(&self, engine: usize, blocks: &[u64]) -> usize {
        blocks.partition_point(|block| self.holders[*block as usize] & 1 << engine != 0)
    }
}
