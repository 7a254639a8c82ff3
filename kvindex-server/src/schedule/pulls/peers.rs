//! Decides which engines of a model may pull from each other, and which can currently serve as
//! sources. In a *pull*, an engine copies cached KV blocks from another engine, the source, instead
//! of computing them.
//!
//! An engine is a *peer* while its definition has a pull key, and this node has confirmed that
//! definition since the engine last started. Equal pull keys mean that two engines' KV blocks are
//! interchangeable. Only peers with equal keys pull from each other, so a pull never changes a
//! completion.
//!
//! A peer is also a *source* unless a pull from it would probably wait or miss. A drained or
//! terminating engine stays a source, which is how it hands over its cache. For example:
//!
//! | the engine | peer | source |
//! |---|---|---|
//! | is drained, or its pod is not ready or terminates | yes | yes |
//! | sleeps, is stalled, or its metrics cannot be read | yes | no |
//! | has a stream that is suspect or disconnected | yes | no |
//! | has the peer address of another worker | no | no |
//! | has restarted, and has not been asked for its weights since | no | no |

use kvindex_core::DpRank;
use kvindex_engines::EngineMetrics;
use kvindex_engines::workers::{PeerAddress, PullKey, WorkerDefinition};
use kvindex_scheduler::{EngineId, EngineSet, PeerTier, Scheduler};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

use crate::node::{Node, StreamCondition, TargetScrape, TrustState};
use crate::schedule::fleet::roster::FleetEngine;

/// An engine is stalled if it has had requests for this long without finishing a step. A step of
/// 16,384 tokens, vLLM's largest default, usually takes less. A false positive costs little: one
/// prefix is computed instead of pulled.
const STALL_TIME: Duration = Duration::from_secs(5);

/// The peer tier of one rank (the cache tier that other engines can pull from), according to its
/// worker's definition.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DefinedPeer {
    pub(crate) key: PullKey,
    pub(crate) address: PeerAddress,
}

impl DefinedPeer {
    /// Returns a rank's peer tier; `None` if the worker must not pull.
    pub(crate) fn for_rank(worker: &WorkerDefinition, rank: DpRank) -> Option<Self> {
        let key = worker.pull_key().ok()?;
        Some(Self {
            key,
            address: worker.peer_address(rank)?,
        })
    }
}

/// The step count of a busy engine, and when this value was first seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LastStep {
    progress: u64,
    seen_at: Instant,
}

impl LastStep {
    /// Updates `earlier` from a scrape. Returns `None` if the engine is idle, or has no step
    /// counters.
    fn next(earlier: Option<Self>, metrics: &EngineMetrics) -> Option<Self> {
        let mut scrapes = metrics.load.ranks().iter().map(|rank| rank.scrape);
        if !scrapes.any(|scrape| scrape.running > 0 || scrape.waiting > 0) {
            return None;
        }
        let progress = metrics.progress?;
        let seen_at = match earlier {
            Some(earlier) if earlier.progress == progress => earlier.seen_at,
            _ => Instant::now(),
        };
        Some(Self { progress, seen_at })
    }

    fn shows_stall(self) -> bool {
        self.seen_at.elapsed() >= STALL_TIME
    }
}

/// A snapshot of a model's peers. It is empty, and costs nothing, in a fleet without peer tiers.
#[derive(Debug, Default)]
pub(crate) struct FleetPeers {
    peers: BTreeMap<EngineId, Arc<DefinedPeer>>,
    pub(crate) sources: EngineSet,
    last_steps: BTreeMap<EngineId, LastStep>,
    /// Whether any peer's metrics show that it has received blocks from another engine since it
    /// started.
    pub(crate) has_received_blocks: bool,
}

impl FleetPeers {
    /// Takes a new snapshot of the peers. `streams` holds the stream state of each engine.
    /// O(engines × log engines).
    pub(crate) fn read_next(
        &self,
        node: &Node,
        engines: &[FleetEngine],
        streams: &[StreamCondition],
    ) -> Self {
        let mut next = Self::default();
        for (engine, stream) in engines.iter().zip(streams) {
            let Some(peer) = &engine.peer else {
                continue;
            };
            if !node.is_identity_confirmed(&engine.stream.worker) {
                continue;
            }
            next.peers.insert(engine.id, Arc::clone(peer));

            let scrape = engine.last_scrape(node);
            let Some(metrics) = scrape.as_deref().and_then(TargetScrape::metrics) else {
                continue;
            };
            next.has_received_blocks |= metrics.pulls.is_some_and(|pulls| pulls.transfers > 0);
            let last_step = LastStep::next(self.last_steps.get(&engine.id).copied(), metrics);
            if let Some(step) = last_step {
                next.last_steps.insert(engine.id, step);
            }
            let is_stalled = last_step.is_some_and(LastStep::shows_stall);
            let is_trusted = stream.is_connected && stream.state != TrustState::Suspect;
            if is_trusted && !is_stalled && !metrics.is_asleep {
                next.sources.insert(engine.id);
            }
        }
        next
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    /// Returns the peer tier that `puller` would read; `None` unless it may pull from `source`.
    pub(crate) fn source_for(&self, puller: EngineId, source: EngineId) -> Option<&DefinedPeer> {
        let puller_peer = self.peers.get(&puller)?;
        let source_peer = self.peers.get(&source)?;
        let is_allowed = puller_peer.key == source_peer.key && self.sources.contains(source);
        is_allowed.then_some(&**source_peer)
    }

    /// Returns true if the peers or sources changed since `before`.
    pub(crate) fn differs_from(&self, before: &Self) -> bool {
        self.peers != before.peers || !self.sources.iter().eq(before.sources.iter())
    }

    /// Applies the changes since `before` to the scheduler.
    pub(crate) fn update(&self, before: &Self, scheduler: &mut Scheduler, now: Duration) {
        for (engine, earlier) in &before.peers {
            if self.peers.get(engine) != Some(earlier) {
                scheduler.set_peer_tier(now, *engine, None);
            }
        }
        for (engine, peer) in &self.peers {
            if before.peers.get(engine) != Some(peer) {
                let tier = PeerTier::new(peer.key.to_string());
                scheduler.set_peer_tier(now, *engine, Some(tier));
            }
        }
        scheduler.set_sources(&self.sources);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_engines::RankLoad;
    use kvindex_scheduler::EngineScrape;

    #[tokio::test(start_paused = true)]
    async fn engine_is_stalled_only_while_its_requests_see_no_step() {
        let target = |running: u32, steps: u64| {
            let scrape = EngineScrape::default().with_running(running);
            EngineMetrics {
                load: [RankLoad {
                    rank: None,
                    scrape,
                    progress: None,
                }]
                .into_iter()
                .collect(),
                progress: Some(steps),
                ..EngineMetrics::default()
            }
        };
        let mut last_step = None;
        for (metrics, is_stalled) in [
            (target(0, 1), false),
            (target(0, 1), false),
            // The idle time does not count.
            (target(1, 1), false),
            (target(1, 2), false),
            (target(1, 2), true),
            (target(1, 3), false),
        ] {
            last_step = LastStep::next(last_step, &metrics);
            assert_eq!(last_step.is_some_and(LastStep::shows_stall), is_stalled);
            tokio::time::advance(STALL_TIME).await;
        }
    }
}
