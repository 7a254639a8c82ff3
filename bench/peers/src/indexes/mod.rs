//! The compared implementations behind one trait.

pub(crate) mod block_maps;
pub(crate) mod dynamo;
pub(crate) mod kvindex;
pub(crate) mod smg;
pub(crate) mod smg_chain;

use clap::ValueEnum;

use crate::work::Credit;
use crate::work::stream::{Block, Op, Stream};

/// Interface to an implementation. Events and queries are converted to its own types outside the timed part. Events of
/// one worker are applied in order.
pub(crate) trait KvIndex: 'static {
    /// True if `apply` only queues events for the implementation's own threads.
    const QUEUES: bool = false;
    type Event: Send;
    type Query: Send + Sync;
    type Answer;
    fn store(&self, worker: u32, id: u64, parent: Option<u64>, blocks: &[Block]) -> Self::Event;
    fn remove(&self, worker: u32, id: u64, hashes: &[u64]) -> Self::Event;
    fn query(&self, locals: &[u64]) -> Self::Query;
    fn apply(&self, event: Self::Event);
    /// Blocks until all applied events are visible.
    fn barrier(&self) {}
    fn find(&self, query: &Self::Query) -> Self::Answer;
    /// Returns the match length of each worker with at least one block.
    fn credits(answer: &Self::Answer) -> Vec<Credit>;
}

/// Converts all events of a stream to the implementation's type.
pub(crate) fn prepare<I: KvIndex>(index: &I, stream: &Stream) -> Vec<I::Event> {
    (0..stream.events.len())
        .map(|at| prepare_one(index, stream, at))
        .collect()
}

/// Converts one event to the implementation's type.
pub(crate) fn prepare_one<I: KvIndex>(index: &I, stream: &Stream, at: usize) -> I::Event {
    let event = &stream.events[at];
    match &event.op {
        Op::Store { parent, blocks } => index.store(
            event.worker,
            at as u64,
            *parent,
            &stream.blocks[blocks.clone()],
        ),
        Op::Remove { hashes } => {
            index.remove(event.worker, at as u64, &stream.hashes[hashes.clone()])
        }
    }
}

/// A compared implementation.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    ValueEnum,
    strum::Display,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Implementation {
    /// kvindex-core, with shared engine hashes.
    Kvindex,
    /// kvindex-core, with different hashes per engine.
    KvindexPrivate,
    /// kvindex-core with the eight shards of a node.
    Sharded,
    /// The same, and the best 16 workers are described.
    Described,
    /// Dynamo's `ConcurrentRadixTreeCompressed` behind one writer thread.
    Crtc,
    /// Dynamo's single-threaded `RadixTree`.
    Radix,
    /// Dynamo's `PositionalIndexer` behind one writer thread.
    Pos,
    /// Shepherd Model Gateway's earlier `RadixTree`.
    Smg,
    /// Shepherd Model Gateway's `ChainIndex`.
    Chain,
    /// Baseline: a `radix_trie` with one entry per block.
    Trie,
    /// Baseline: a `DashMap` with one entry per block.
    Dashmap,
}

impl Implementation {
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    pub(crate) fn is_ours(self) -> bool {
        matches!(
            self,
            Self::Kvindex | Self::KvindexPrivate | Self::Sharded | Self::Described
        )
    }

    /// Returns true if targets refer to this implementation. The baselines are excluded: they assume that all engines
    /// use the same hashes, which no peer does, and only show the benefit of a more complex index.
    pub(crate) fn is_peer(self) -> bool {
        matches!(
            self,
            Self::Crtc | Self::Radix | Self::Pos | Self::Smg | Self::Chain
        )
    }
}

/// A measurement that works with every implementation.
pub(crate) trait Visitor {
    fn visit<I: KvIndex>(
        &mut self,
        which: Implementation,
        make: &dyn Fn() -> I,
        shared: Option<Shared<I>>,
    ) -> anyhow::Result<()>;
}

/// Runs queries while events are applied. Returns the latency of each query in nanoseconds.
type Mixed<I> = fn(&I, Vec<<I as KvIndex>::Event>, &[<I as KvIndex>::Query]) -> Vec<f64>;

/// Measurements that need an index usable from several threads.
pub(crate) struct Shared<I: KvIndex> {
    /// Returns the queries per second of the given number of threads.
    pub(crate) rate: fn(&I, &[I::Query], usize) -> f64,
    /// Runs queries while events are applied.
    pub(crate) mixed: Mixed<I>,
}

impl<I: KvIndex + Sync> Shared<I> {
    fn new() -> Option<Self> {
        Some(Self {
            rate: crate::threads::rate::<I>,
            mixed: crate::threads::mixed::<I>,
        })
    }
}

/// Runs a measurement on one implementation.
pub(crate) fn visit(which: Implementation, visitor: &mut impl Visitor) -> anyhow::Result<()> {
    use Implementation as Is;
    match which {
        Is::Kvindex => visitor.visit(
            which,
            &|| kvindex::Kvindex::new(1, kvindex::EngineHashes::Equal, 0),
            Shared::new(),
        ),
        Is::KvindexPrivate => visitor.visit(
            which,
            &|| kvindex::Kvindex::new(1, kvindex::EngineHashes::Different, 0),
            Shared::new(),
        ),
        Is::Sharded => visitor.visit(
            which,
            &|| kvindex::Kvindex::new(kvindex::NODE_SHARDS, kvindex::EngineHashes::Equal, 0),
            Shared::new(),
        ),
        Is::Described => visitor.visit(
            which,
            &|| kvindex::Kvindex::new(kvindex::NODE_SHARDS, kvindex::EngineHashes::Equal, 16),
            Shared::new(),
        ),
        Is::Crtc => visitor.visit(which, &dynamo::compressed, Shared::new()),
        Is::Radix => visitor.visit(which, &dynamo::Radix::default, None),
        Is::Pos => visitor.visit(which, &dynamo::positional, Shared::new()),
        Is::Smg => visitor.visit(which, &smg::Smg::default, None),
        Is::Chain => visitor.visit(which, &smg_chain::SmgChain::default, Shared::new()),
        Is::Trie => visitor.visit(which, &block_maps::Trie::default, Shared::new()),
        Is::Dashmap => visitor.visit(which, &block_maps::Sharded::default, Shared::new()),
    }
}
