//! The host tier of a simulated engine, as in vLLM's `OffloadingConnector`. It stores a copy of
//! each prompt, but no output, and evicts independently of the device.
//!
//! The engine looks a request up in this tier only when the request is due to start. For example, a
//! prompt has 100 blocks. The device has the first 10, the host tier 30, and the *source*, another
//! engine that the request names, has 90:
//!
//! | stage | blocks | the request has |
//! |---|---|---|
//! | *pull* from the source's host tier into this one | 30 to 90 | nothing |
//! | *load* from this host tier to the device | 10 to 90 | its memory on the device |
//! | prefill | 90 to 100 | also a batch slot |
//!
//! Each stage begins in a step that has a free batch slot and spare token budget. Later requests
//! can overtake in the meantime, so a long prompt that starts during a pull or a load delays the
//! prefill.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use foldhash::HashMap;

use super::{BlockCache, EngineEvent, HostTierSpec, Job, Sequence};

/// The cumulative pull counters in an engine's `/metrics`.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PullTotals {
    /// Prompt tokens that were pulled. They are counted when their request produces its first
    /// token.
    pub tokens: u64,
    /// Transfers that have succeeded.
    pub transfers: u64,
    /// Total seconds of successful transfers, including the wait for the links.
    pub transfer_s: f64,
    /// Transfers that timed out. A lookup that misses or times out does not count as a transfer.
    pub failed_transfers: u64,
}

/// A requested pull that the network has not scheduled yet.
pub(super) struct PullOrder {
    pub(super) number: usize,
    pub(super) source: usize,
    pub(super) blocks: Arc<[u64]>,
    /// Number of leading blocks that the pulling engine already caches.
    pub(super) own_blocks: usize,
}

/// The result and end time of a pull.
#[derive(Debug, Clone, Copy)]
pub(super) struct PullEnd {
    pub(super) at: f64,
    pub(super) result: PullResult,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum PullResult {
    Missed,
    TimedOut,
    Arrived {
        /// Number of leading blocks that the engine caches after the pull.
        blocks: usize,
        transfer_s: f64,
    },
}

/// A pull in progress, whose end the network has scheduled.
struct Pull {
    order: PullOrder,
    end: PullEnd,
}

/// A load of a request's blocks from the host tier to the device.
pub(super) struct Load {
    pub(super) sequence: Sequence,
    /// The number of leading blocks on the device before and after the load.
    pub(super) from_blocks: usize,
    pub(super) to_blocks: usize,
    pub(super) ends_at: f64,
}

/// The next stage of a waiting request.
pub(super) enum NextStage {
    /// Wait for a pull or a load of the prompt's blocks.
    Wait,
    /// Load from the host tier, until the device holds this many leading blocks.
    Load(usize),
    Prefill,
}

pub(super) struct HostTier {
    spec: HostTierSpec,
    block_tokens: u64,
    cache: BlockCache,
    orders: Vec<PullOrder>,
    pulls: Vec<Pull>,
    /// Loads in progress. They share one bus, so they finish in order.
    loads: VecDeque<Load>,
    /// Pulled tokens by request number, kept until the request's first token.
    pulled: HashMap<usize, u64>,
    totals: PullTotals,
}

/// Returns true if two prompts are equal up to the block at this position.
fn share_block(one: &[u64], other: &[u64], position: usize) -> bool {
    one.get(position)
        .is_some_and(|block| other.get(position) == Some(block))
}

impl Pull {
    fn brings(&self, prompt: &[u64], position: usize) -> bool {
        let PullResult::Arrived { blocks, .. } = self.end.result else {
            return false;
        };
        share_block(&self.order.blocks[..blocks], prompt, position)
    }
}

impl Load {
    fn brings(&self, prompt: &[u64], position: usize) -> bool {
        let loaded = &self.sequence.job.blocks[..self.to_blocks];
        share_block(loaded, prompt, position)
    }
}

impl HostTier {
    pub(super) fn new(spec: HostTierSpec, block_tokens: u64) -> Self {
        Self {
            spec,
            block_tokens,
            cache: BlockCache::new(spec.blocks),
            orders: Vec::new(),
            pulls: Vec::new(),
            loads: VecDeque::new(),
            pulled: HashMap::default(),
            totals: PullTotals::default(),
        }
    }

    pub(super) fn prefix(&self, blocks: &[u64]) -> usize {
        self.cache.prefix(blocks)
    }

    pub(super) fn totals(&self) -> PullTotals {
        self.totals
    }

    pub(super) fn load_count(&self) -> usize {
        self.loads.len()
    }

    /// Stores a prompt's prefix, or marks it as recently used. Returns an event if the tier
    /// changed.
    pub(super) fn store(&mut self, blocks: &[u64]) -> Option<EngineEvent> {
        let before = self.cache.prefix(blocks);
        let evicted = self.cache.touch(blocks);
        let stored = blocks[before..self.cache.prefix(blocks)].to_vec();
        (!stored.is_empty()).then_some(EngineEvent::HostTierChanged { stored, evicted })
    }

    /// Returns the next stage of a request with `on_device` blocks on the device. Requests a pull
    /// from its source at most once.
    pub(super) fn next_stage(&mut self, job: &mut Job, on_device: usize) -> NextStage {
        let usable = job.usable_blocks(self.block_tokens);
        let on_host = self.cache.prefix(&job.blocks[..usable]);
        let own_blocks = on_host.max(on_device);
        let is_pulling =
            |pull: &Pull| pull.order.number == job.number || pull.brings(&job.blocks, own_blocks);
        let is_ordered = |order: &PullOrder| {
            let wants_the_same =
                job.source.is_some() && share_block(&order.blocks, &job.blocks, own_blocks);
            order.number == job.number || wants_the_same
        };
        let is_loading = |load: &Load| load.brings(&job.blocks, on_device);
        if self.pulls.iter().any(is_pulling)
            || self.orders.iter().any(is_ordered)
            || self.loads.iter().any(is_loading)
        {
            return NextStage::Wait;
        }
        if let Some(source) = job.source.take()
            && own_blocks < usable
        {
            self.orders.push(PullOrder {
                number: job.number,
                source,
                blocks: job.blocks[..usable].into(),
                own_blocks,
            });
            return NextStage::Wait;
        }
        if on_host > on_device {
            NextStage::Load(on_host)
        } else {
            NextStage::Prefill
        }
    }

    pub(super) fn take_orders(&mut self) -> Vec<PullOrder> {
        std::mem::take(&mut self.orders)
    }

    pub(super) fn begin_pull(&mut self, order: PullOrder, end: PullEnd) {
        self.pulls.push(Pull { order, end });
    }

    /// Stores the blocks of the pulls that have ended. Returns the events.
    pub(super) fn end_pulls(&mut self, now: f64) -> Vec<EngineEvent> {
        let ended: Vec<_> = self
            .pulls
            .extract_if(.., |pull| pull.end.at <= now)
            .collect();
        let mut events = Vec::new();
        for Pull { order, end } in ended {
            match end.result {
                PullResult::Missed => {}
                PullResult::TimedOut => self.totals.failed_transfers += 1,
                PullResult::Arrived { blocks, transfer_s } => {
                    let tokens = (blocks - order.own_blocks) as u64 * self.block_tokens;
                    self.pulled.insert(order.number, tokens);
                    self.totals.transfers += 1;
                    self.totals.transfer_s += transfer_s;
                    events.extend(self.store(&order.blocks[..blocks]));
                }
            }
        }
        events
    }

    pub(super) fn record_first_token(&mut self, number: usize) {
        self.totals.tokens += self.pulled.remove(&number).unwrap_or(0);
    }

    /// Queues the load of a request whose memory is reserved.
    pub(super) fn begin_load(&mut self, now: f64, sequence: Sequence, blocks: Range<usize>) {
        let starts_at = self.loads.back().map_or(now, |last| last.ends_at.max(now));
        let tokens = blocks.len() as u64 * self.block_tokens;
        self.loads.push_back(Load {
            sequence,
            from_blocks: blocks.start,
            to_blocks: blocks.end,
            ends_at: starts_at + tokens as f64 * self.spec.load_token_s,
        });
    }

    pub(super) fn take_ended_load(&mut self, now: f64) -> Option<Load> {
        if self.loads.front()?.ends_at > now {
            return None;
        }
        self.loads.pop_front()
    }

    pub(super) fn abort_load(&mut self, number: usize) -> Option<Load> {
        let is_aborted = |load: &Load| load.sequence.job.number == number;
        let position = self.loads.iter().position(is_aborted)?;
        self.loads.remove(position)
    }

    /// Returns the next end of a pull or a load after `now`; infinite if there is none.
    pub(super) fn next_end(&self, now: f64) -> f64 {
        let pulls = self.pulls.iter().map(|pull| pull.end.at);
        let loads = self.loads.iter().map(|load| load.ends_at);
        let later = pulls.chain(loads).filter(|ends_at| *ends_at > now);
        later.fold(f64::INFINITY, f64::min)
    }
}
