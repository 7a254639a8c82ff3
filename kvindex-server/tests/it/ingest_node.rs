//! A node that follows recorded engines over real sockets. Its answers are compared with the engines' own.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use kvindex_core::command::GapPolicy;
use kvindex_core::query::Tokens;
use kvindex_core::{DpRank, EngineBlockHash, Filter, Prompt, Query, StreamId, WorkerId};
use kvindex_demo::recording::{Checkpoint, EngineEndpoints, Header, Truth};
use kvindex_engines::workers::{RawStream, RawWorker};
use kvindex_server::cluster::WorkerError;
use kvindex_server::config::Config;
use kvindex_server::node::{Node, Trust, TrustState, WorkerOrigin};
use kvindex_server::{App, RunningApp};
use tokio::runtime::Runtime;

use crate::ingest_rig::REPLAY_TIMEOUT;
use crate::patience::PATIENCE;

const MODEL: &str = "m";

/// How a prompt is queried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum By {
    Tokens,
    Hashes,
}

/// One answer for an engine: matched tokens by kvindex (`ours`) and by the engine itself (`theirs`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Answered {
    pub(crate) engine: usize,
    pub(crate) by: By,
    pub(crate) ours: usize,
    pub(crate) theirs: usize,
}

/// The node, and the stream of each recorded engine.
pub(crate) struct Follower {
    pub(crate) node: Arc<Node>,
    pub(crate) streams: Vec<StreamId>,
    block_sizes: Vec<u32>,
    /// `None` if the test runs the node itself.
    process: Option<Process>,
}

/// A node on a runtime of its own. Stops when it is dropped.
struct Process {
    running: Option<RunningApp>,
    runtime: Runtime,
}

impl Drop for Process {
    fn drop(&mut self) {
        let stopped = self
            .runtime
            .block_on(self.running.take().unwrap().shutdown());
        assert!(stopped.is_ok() || std::thread::panicking(), "{stopped:?}");
    }
}

/// Returns a configuration with short timers.
fn quick() -> Config {
    let mut config = Config::defaults();
    config.ingest.idle_poll = Duration::from_millis(300);
    config.ingest.replay_timeout = REPLAY_TIMEOUT;
    config
}

impl Follower {
    /// Starts a node with short timers and without workers. Every engine of the case will be a worker with the engine's
    /// name.
    pub(crate) fn start(header: &Header) -> Self {
        Self::with_replay_timeout(header, REPLAY_TIMEOUT)
    }

    /// Like [`Self::start`], with another replay timeout.
    pub(crate) fn with_replay_timeout(header: &Header, timeout: Duration) -> Self {
        let mut config = quick();
        config.ingest.replay_timeout = timeout;
        Self::with_config(header, config)
    }

    /// Like [`Self::start`], with a data directory.
    pub(crate) fn with_data_dir(header: &Header, folder: &Path) -> Self {
        let mut config = quick();
        config.cluster.data_dir = Some(folder.into());
        Self::with_config(header, config)
    }

    fn with_config(header: &Header, config: Config) -> Self {
        let runtime = Runtime::new().unwrap();
        let listener = runtime
            .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
            .unwrap();
        let running = runtime.block_on(App::start(config, listener)).unwrap();
        let follower = Self::of(Arc::clone(running.node()), header);
        Self {
            process: Some(Process {
                running: Some(running),
                runtime,
            }),
            ..follower
        }
    }

    /// Wraps an existing node. Every engine of the case is a worker with the engine's name.
    pub(crate) fn of(node: Arc<Node>, header: &Header) -> Self {
        let stream = |name: &str| StreamId {
            worker: WorkerId::new(name).unwrap(),
            dp_rank: DpRank(0),
        };
        Self {
            node,
            process: None,
            streams: header
                .engines
                .iter()
                .map(|engine| stream(&engine.name))
                .collect(),
            block_sizes: header
                .engines
                .iter()
                .map(|engine| engine.block_size)
                .collect(),
        }
    }

    pub(crate) fn register(&self, worker: RawWorker) -> Result<(), WorkerError> {
        let definition = worker.check(GapPolicy::Purge).unwrap();
        let Process { running, runtime } = self.process.as_ref().unwrap();
        let cluster = running.as_ref().unwrap().cluster();
        runtime
            .block_on(cluster.register(definition, WorkerOrigin::Registered, true))
            .map(drop)
    }

    /// Registers each engine as a worker with the engine's name and replay socket, after applying `change`.
    pub(crate) fn follow(&self, engines: &[EngineEndpoints], change: impl Fn(&mut RawWorker)) {
        for engine in engines {
            let mut worker = worker(&engine.name, &engine.publish, &engine.replay);
            change(&mut worker);
            self.register(worker).unwrap();
        }
    }

    pub(crate) fn trust(&self, engine: usize) -> Trust {
        let stream = &self.streams[engine];
        let workers = self.node.list_workers();
        let worker = workers
            .iter()
            .find(|listed| listed.definition.spec.id == stream.worker)
            .unwrap();
        worker
            .streams
            .iter()
            .find(|listed| listed.dp_rank == stream.dp_rank)
            .unwrap()
            .trust
            .clone()
    }

    pub(crate) fn wait(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + PATIENCE;
        while !condition(self) {
            let trusts: Vec<_> = (0..self.streams.len())
                .map(|engine| self.trust(engine))
                .collect();
            assert!(Instant::now() < deadline, "{what}: {trusts:?}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Waits until an engine is connected, whether or not it has published.
    pub(crate) fn wait_connected(&self, engine: usize) {
        self.wait("connected", |follower| {
            !follower.trust(engine).reason.contains("connected to")
        });
    }

    /// Waits until an engine's batches are applied up to the checkpoint and nothing is outstanding.
    pub(crate) fn wait_applied(&self, checkpoint: &Checkpoint, engine: usize, state: TrustState) {
        let last = checkpoint.next_seq[engine].checked_sub(1);
        self.wait(
            &format!("engine {engine} {state:?} at {last:?}"),
            |follower| {
                let trust = follower.trust(engine);
                trust.state == state && trust.applied.map(|seq| seq.0) == last
            },
        );
    }

    /// Returns every answer of a checkpoint, by tokens and by the engines' own hashes.
    pub(crate) fn answers(&self, checkpoint: &Checkpoint) -> Vec<Answered> {
        let mut answers = Vec::new();
        for query in &checkpoint.queries {
            assert!(
                query.mm.is_empty() && query.extra_key.is_none(),
                "a case whose prompts have more than tokens"
            );
            for (engine, truth) in query.engines.iter().enumerate() {
                let theirs = truth.expected_tokens() as usize;
                let salt = query.salt.as_deref();
                let prompt = Prompt::Tokens {
                    tokens: Tokens::Ids(&query.tokens),
                    salt,
                    items: &[],
                };
                let lora = query.lora.as_ref().map(|lora| lora.name.as_str());
                let ours = self.matched(engine, &Query::new(MODEL, prompt).with_lora(lora));
                answers.push(Answered {
                    engine,
                    by: By::Tokens,
                    ours,
                    theirs,
                });
                let size = self.block_sizes[engine];
                let Some(hashes) = query.block_hashes_for(size) else {
                    continue;
                };
                let hashes: Vec<EngineBlockHash> =
                    hashes.iter().map(|h| EngineBlockHash(*h)).collect();
                let prompt = Prompt::EngineHashes(&hashes);
                let query = Query::new(MODEL, prompt).with_block_size(Some(size));
                answers.push(Answered {
                    engine,
                    by: By::Hashes,
                    ours: self.matched(engine, &query),
                    theirs,
                });
            }
        }
        answers
    }

    fn matched(&self, engine: usize, query: &Query<'_>) -> usize {
        let stream = &self.streams[engine];
        let id = [stream.worker.as_str()];
        let query = query.clone().with_filter(Filter {
            candidates: &id,
            ..Filter::default()
        });
        let found = self.node.find(&query, Default::default()).unwrap();
        let matches = found.workers.iter().map(|worker| &worker.matched);
        matches
            .filter(|m| m.dp_rank == stream.dp_rank)
            .map(|m| m.matched_tokens)
            .max()
            .unwrap_or(0)
    }

    /// Waits until every engine is live at the checkpoint, and compares every answer with the engines' own.
    pub(crate) fn assert_exact(&self, checkpoint: &Checkpoint) {
        for engine in (0..self.streams.len()).filter(|engine| checkpoint.next_seq[*engine] > 0) {
            self.wait_applied(checkpoint, engine, TrustState::Live);
        }
        let answers = self.answers(checkpoint);
        let wrong: Vec<_> = answers
            .iter()
            .filter(|answer| answer.ours != answer.theirs)
            .collect();
        assert!(
            wrong.is_empty(),
            "checkpoint {}: {wrong:?}",
            checkpoint.checkpoint
        );
        assert!(
            answers.iter().any(|answer| answer.theirs > 0) || checkpoint.pos < 5,
            "nothing was compared"
        );
    }

    /// Compares the answers for one engine with its own: they may be too low, never too high.
    pub(crate) fn assert_never_too_high(&self, checkpoint: &Checkpoint, engine: usize) {
        let answers = self.answers(checkpoint);
        let high: Vec<_> = answers
            .iter()
            .filter(|a| a.engine == engine && a.ours > a.theirs)
            .collect();
        assert!(high.is_empty(), "{high:?}");
    }
}

/// Returns a worker with one rank.
pub(crate) fn worker(name: &str, endpoint: &str, replay_endpoint: &str) -> RawWorker {
    let stream = RawStream {
        endpoint: endpoint.into(),
        replay_endpoint: replay_endpoint.into(),
        ..RawStream::default()
    };
    RawWorker {
        worker_id: name.into(),
        model: MODEL.into(),
        engine_version: Some("0.33.0".into()),
        streams: vec![stream],
        ..RawWorker::default()
    }
}

pub(crate) fn case(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../crates/demo/cases")
        .join(name)
}

/// Returns every checkpoint of a case.
pub(crate) fn checkpoints(name: &str) -> Vec<Checkpoint> {
    Truth::open(&case(name))
        .unwrap()
        .collect::<Result<_, _>>()
        .unwrap()
}

/// Returns the first of `count` consecutive free ports on loopback. No other call returns them. They are below the
/// system's ephemeral range, so that no socket of another test can get one meanwhile.
pub(crate) fn free_ports(count: u16) -> u16 {
    const RANGE: std::ops::Range<u16> = 10_000..32_000;
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let free = |port: u16| std::net::TcpListener::bind(("127.0.0.1", port)).is_ok();
    // The same for every count, or calls would overlap. The ports just above the range are not ephemeral either.
    let width = RANGE.end - RANGE.start;
    loop {
        let taken = NEXT.fetch_add(count, Ordering::Relaxed);
        // Parallel test processes start at different ports.
        let offset = std::process::id()
            .wrapping_mul(997)
            .wrapping_add(taken.into());
        let first = RANGE.start + u16::try_from(offset % u32::from(width)).unwrap();
        if (first..first + count).all(free) {
            return first;
        }
    }
}

#[test]
fn free_ports_are_never_returned_twice() {
    let mut seen = std::collections::HashSet::new();
    for count in (1..=4).cycle().take(2_000) {
        let first = free_ports(count);
        assert!(
            (first..first + count).all(|port| seen.insert(port)),
            "{count} ports from {first}"
        );
    }
}
