//! The conditions of one run.

/// A fleet, its routers and its load.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    /// How requests are routed.
    pub routing: Routing,
    /// Number of engines, at most 64.
    pub engines: usize,
    /// Memory of an engine in blocks of the trace.
    pub cache_blocks: usize,
    /// Whether the engines also generate the answers. Otherwise they are a prefill pool.
    pub decodes: bool,
    /// How many times slower every second engine is.
    pub slowness: f64,
    /// Number of routers. Each request goes to a random one.
    pub replicas: usize,
    /// With timestamps: the time to compute all prompts without a cache ÷ the time that the fleet has. With sessions:
    /// concurrent sessions for each engine.
    pub load: f64,
    /// Whether requests with equal timestamps arrive at once. Otherwise they are spread until the next timestamp.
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

/// A way to route.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Routing {
    /// One scheduler for all replicas, with the index.
    Scheduler,
    /// The same with holding turned off.
    NoHolding,
    /// A scheduler in each replica, without an index. It reads the engines' metrics at this interval in seconds.
    NoNode(f64),
    /// Another router.
    Peer(Peer),
}

/// The default policy of another router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    /// Each engine in turn.
    RoundRobin,
    /// NVIDIA Dynamo's KV router.
    Dynamo,
    /// The scorers of llm-d's chart.
    Llmd,
    /// The "optimized baseline" of llm-d 1.0.
    LlmdSticky,
    /// `cache_aware` of SGLang's gateway and SMG.
    Sglang,
    /// InferNex's hermes-router.
    Hermes,
    /// arXiv 2603.15202.
    Lmetric,
}

impl Peer {
    /// The peers that consider caches.
    pub const CACHE_AWARE: [Self; 6] = [
        Self::Dynamo,
        Self::Llmd,
        Self::LlmdSticky,
        Self::Sglang,
        Self::Hermes,
        Self::Lmetric,
    ];

    /// Returns its name in tables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::RoundRobin => "round robin",
            Self::Dynamo => "Dynamo",
            Self::Llmd => "llm-d",
            Self::LlmdSticky => "llm-d sticky",
            Self::Sglang => "SGLang",
            Self::Hermes => "hermes",
            Self::Lmetric => "LMetric",
        }
    }
}
