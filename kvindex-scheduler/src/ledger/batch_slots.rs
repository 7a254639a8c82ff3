//! Learns how many sequences an engine runs at once: its *batch slots*, vLLM's `max_num_seqs`. Engines do not publish
//! that limit.
//!
//! For example, an engine's metrics show 32 running and 5 waiting sequences twice, it has never run more, and neither
//! memory nor prefills explain the wait. Then it has 32 batch slots, until a scrape shows 33.

/// Number of scrapes that establish a limit.
const SIGHTINGS: u32 = 2;

/// Why sequences wait in an engine's own queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bottleneck {
    /// None waits, or the ledger explains it: by other prompts, or by the tokens in the cache.
    None,
    /// The KV cache is full, and its capacity is unknown.
    Memory,
    /// Nothing else explains it.
    BatchSlots,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct BatchSlots {
    /// The most running sequences so far, and the number of scrapes in which others waited beside that many.
    peak: u32,
    sightings: u32,
    /// The limit of another engine. Engines of one model usually have equal settings.
    borrowed: Option<u32>,
    /// The running sequences that filled the KV cache in the last scrape.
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

    /// Returns the limit that this engine has shown itself.
    pub(super) fn learnt(&self) -> Option<u32> {
        (self.sightings >= SIGHTINGS).then_some(self.peak)
    }

    /// Takes the lowest of the fleet's ascending `limits` that the engine has not exceeded.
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

    /// Forgets what only holds while scrapes arrive.
    pub(super) fn forget_scrape(&mut self) {
        self.by_memory = None;
    }
}
