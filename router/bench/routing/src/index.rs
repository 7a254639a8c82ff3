//! An exact index that learns the engines' events late.

use std::collections::VecDeque;

use kvindex_emulator::model::EngineEvent;

/// Seconds from the end of a step until the index has its events.
pub const EVENT_LAG_S: f64 = 0.02;

/// The most engines of a fleet.
pub const MAX_ENGINES: usize = u128::BITS as usize;

/// For each block of one tier, a bit for each engine that has it.
struct Holders(Vec<u128>);

impl Holders {
    fn store(&mut self, engine: usize, blocks: &[u64]) {
        for block in blocks {
            self.0[*block as usize] |= 1 << engine;
        }
    }

    fn remove(&mut self, engine: usize, blocks: &[u64]) {
        for block in blocks {
            self.0[*block as usize] &= !(1 << engine);
        }
    }

    /// Engines evict a prompt from its end, so it has no holes.
    fn prefix(&self, engine: usize, blocks: &[u64]) -> usize {
        blocks.partition_point(|block| self.0[*block as usize] & 1 << engine != 0)
    }
}

pub(crate) struct LaggingIndex {
    device: Holders,
    host: Holders,
    in_transit: VecDeque<(f64, usize, EngineEvent)>,
}

impl LaggingIndex {
    pub(crate) fn new(blocks: usize) -> Self {
        Self {
            device: Holders(vec![0; blocks]),
            host: Holders(vec![0; blocks]),
            in_transit: VecDeque::new(),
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
                EngineEvent::Stored { blocks, .. } => self.device.store(engine, &blocks),
                EngineEvent::Removed(blocks) => self.device.remove(engine, &blocks),
                EngineEvent::HostTierChanged { stored, evicted } => {
                    self.host.remove(engine, &evicted);
                    self.host.store(engine, &stored);
                }
                EngineEvent::FirstToken { .. } | EngineEvent::Finished(_) => {}
            }
        }
    }

    /// Returns the number of leading blocks that an engine has on its device.
    pub(crate) fn prefix(&self, engine: usize, blocks: &[u64]) -> usize {
        self.device.prefix(engine, blocks)
    }

    /// Returns the number of leading blocks that an engine has on its host tier.
    pub(crate) fn host_prefix(&self, engine: usize, blocks: &[u64]) -> usize {
        self.host.prefix(engine, blocks)
    }
}
