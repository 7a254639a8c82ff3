//! The policies, and the conditions for replaying a whole trace.

use kvindex_emulator::model::{ModelSpec, Stages};

use crate::scenario::{Member, Patience, Scenario};
use crate::trace::{BLOCK_TOKENS, Request};
use crate::traffic::Traffic;

/// A run ends as overloaded with this many open requests for each engine.
const MAX_OPEN: usize = 200;

/// A fleet, its routers and its load, for a whole trace.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    /// How requests are routed.
    pub routing: Routing,
    /// Number of engines, at most 128.
    pub engines: usize,
    /// Memory of an engine in blocks of the trace.
    pub cache_blocks: usize,
    /// Whether the engines also generate the answers. Otherwise they are a prefill pool.
    pub decodes: bool,
    /// How many times slower every second engine is.
    pub slowness: f64,
    /// Number of routers. Each request goes to a random one.
    pub replicas: usize,
    /// With timestamps: the time to compute all prompts without a cache ÷ the time that the fleet
    /// has. With sessions: concurrent sessions for each engine.
    pub load: f64,
    /// Whether requests with equal timestamps arrive at once. Otherwise they are spread until the
    /// next timestamp.
    pub bursts: bool,
    /// Seed of arrivals and ties.
    pub seed: u64,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            routing: Routing::Scheduler,
            engines: 8,
            cache_blocks: 1000,
            decodes: false,
            slowness: 1.0,
            replicas: 1,
            load: 0.8,
            bursts: false,
            seed: 1,
        }
    }
}

impl Setup {
    pub(crate) fn spec(&self) -> ModelSpec {
        let stages = if self.decodes {
            Stages::PrefillAndDecode
        } else {
            Stages::Prefill
        };
        ModelSpec::new(self.cache_blocks, BLOCK_TOKENS, stages)
    }

    pub(crate) fn scenario<'a>(&self, requests: &'a [Request]) -> Scenario<'a> {
        let member = |number: usize| {
            let slowness = [1.0, self.slowness][number % 2];
            Member::from_start(self.spec().with_slowness(slowness))
        };
        Scenario {
            replicas: self.replicas,
            seed: self.seed,
            patience: Patience::OpenRequests(MAX_OPEN * self.engines),
            ..Scenario::new(
                requests,
                (0..self.engines).map(member).collect(),
                Traffic::from_trace(requests, self),
            )
        }
    }
}

/// A way to route.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Routing {
    /// One scheduler for all replicas, with the index.
    Scheduler,
    /// The same with admission by memory.
    Admission,
    /// The same as `Scheduler`, but no request waits in its queue.
    NoQueue,
    /// The same as `Scheduler`, but its callers accept no pulls. That matters only if the engines
    /// have host tiers.
    NoPulls,
    /// A scheduler in each replica, without an index.
    NoNode,
    /// The example router on `Match`.
    Example,
    /// A load balancer that follows a key.
    Balancer(Balancer),
    /// Another router.
    Peer(Peer),
}

/// A way to keep the requests with one key at one engine.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Balancer {
    /// Consistent hashing with bounded loads, as in Envoy.
    Hash {
        /// An engine is skipped if it has more than this many times the mean of the open requests.
        bound: f64,
    },
    /// A table that all replicas share, as in HAProxy. A new key goes to the least loaded engine.
    StickyTable {
        /// Seconds after its last request at which a key is forgotten.
        expiry_s: f64,
    },
}

/// The policy of another router, with its default settings unless it is called tuned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    /// Each engine in turn.
    RoundRobin,
    /// The engine with the fewest unfinished requests.
    LeastRequests,
    /// NVIDIA Dynamo's KV router.
    Dynamo,
    /// Dynamo's router with the settings that were best on real servers; see
    /// `router/bench/arena/routers.py`.
    DynamoTuned,
    /// `dynamo-two-tier-cost-fn` (ai-dynamo/dynamo#14498), the default from Dynamo 1.8 on.
    DynamoTwoTier,
    /// The scorers of llm-d's chart.
    Llmd,
    /// The "optimized baseline" of llm-d 1.0.
    LlmdSticky,
    /// `cache_aware` of SGLang's gateway and SMG, with its own tree of the prompts that it has
    /// sent.
    Sglang,
    /// The same formula with the exact index.
    Smg,
    /// The same with the settings that were best in front of real servers.
    SmgTuned,
    /// InferNex's hermes-router.
    Hermes,
    /// arXiv 2603.15202.
    Lmetric,
}

impl Peer {
    /// The peers of a generated scenario. All that consider caches have the exact index.
    pub const WITH_INDEX: [Self; 11] = [
        Self::RoundRobin,
        Self::LeastRequests,
        Self::Dynamo,
        Self::DynamoTuned,
        Self::DynamoTwoTier,
        Self::Llmd,
        Self::LlmdSticky,
        Self::Smg,
        Self::SmgTuned,
        Self::Hermes,
        Self::Lmetric,
    ];

    /// The peers that consider caches, each with the source of matches that it has by default.
    pub const CACHE_AWARE: [Self; 8] = [
        Self::Dynamo,
        Self::DynamoTuned,
        Self::DynamoTwoTier,
        Self::Llmd,
        Self::LlmdSticky,
        Self::Sglang,
        Self::Hermes,
        Self::Lmetric,
    ];

    /// The peers that work without KV events.
    pub const WITHOUT_EVENTS: [Self; 9] = [
        Self::RoundRobin,
        Self::LeastRequests,
        Self::Dynamo,
        Self::DynamoTuned,
        Self::DynamoTwoTier,
        Self::SmgTuned,
        Self::Llmd,
        Self::LlmdSticky,
        Self::Sglang,
    ];

    /// Returns its name in tables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::RoundRobin => "round robin",
            Self::LeastRequests => "least requests",
            Self::Smg => "SMG",
            Self::SmgTuned => "SMG tuned",
            Self::Dynamo => "Dynamo",
            Self::DynamoTuned => "Dynamo tuned",
            Self::DynamoTwoTier => "Dynamo two-tier",
            Self::Llmd => "llm-d",
            Self::LlmdSticky => "llm-d sticky",
            Self::Sglang => "SGLang",
            Self::Hermes => "hermes",
            Self::Lmetric => "LMetric",
        }
    }
}
