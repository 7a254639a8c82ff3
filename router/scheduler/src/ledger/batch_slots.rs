//! Learns how many sequences an engine runs at once: its *batch slots*, vLLM's `max_num_seqs`.
//! Engines do not publish that limit.
//!
//! For example, an engine's metrics show 32 running and 5 waiting sequences twice, it has never run
//! more, and neither memory nor prefills explain the wait. Then it has 32 batch slots, until a
//! scrape shows 33.

/// Number of scrapes needed to confirm a limit.
const SIGHTINGS: u32 = 2;

/// Why sequences wait in an engine's own queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bottleneck {
    /// No sequence waits, or the scheduler's own records explain the wait: other prompts are being
    /// computed, or a KV cache of known capacity is full.
    None,
    /// The KV cache is full, and its capacity is unknown.
    Memory,
    /// All batch slots appear to be in use, because nothing else explains the wait.
    BatchSlots,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct BatchSlots {
    /// The peak number of running sequences, and the number of scrapes that showed a queue at that
    /// peak.
    peak: u32,
    sightings: u32,
    /// A limit learnt from another engine. Engines of one model usually have the same settings.
    borrowed: Option<u32>,
    /// Number of running sequences in the last scrape, if they filled the KV cache.
    by_memory: Option<u32>,
}

impl BatchSlots {
    pub(super) fn record(&mut self, running: u32, bottleneck: Bottleneck) {
        if running > self.peak {
            self.peak = running;
            self.sightings = 0;
            self.borrowed = self.borrowed.filter(|limit| *limit >= running);
        }
        self.by_memory = None;
        match bottleneck {
            _ if running == 0 => {}
            Bottleneck::BatchSlots if running == self.peak => {
                self.sightings = SIGHTINGS.min(self.sightings + 1);
            }
            Bottleneck::Memory => self.by_memory = Some(running),
            Bottleneck::None | Bottleneck::BatchSlots => {}
        }
    }

    /// Returns the limit learnt from this engine's own scrapes.
    pub(super) fn learnt(&self) -> Option<u32> {
        (self.sightings >= SIGHTINGS).then_some(self.peak)
    }

    /// Adopts the lowest of the fleet's `limits` that the engine has not exceeded. `limits` must be
    /// in ascending order.
    pub(super) fn borrow(&mut self, limits: &[u32]) {
        let position = limits.partition_point(|limit| *limit < self.peak);
        self.borrowed = limits.get(position).copied();
    }

    pub(super) fn limit(&self) -> Option<u32> {
        self.learnt().or(self.borrowed)
    }

    /// Returns the number of sequences that filled the KV cache, if others wait for memory.
    pub(super) fn limit_by_memory(&self) -> Option<u32> {
        self.by_memory
    }

    /// Clears the memory-based limit, which is only valid with a recent scrape.
    pub(super) fn forget_scrape(&mut self) {
        self.by_memory = None;
    }
}
