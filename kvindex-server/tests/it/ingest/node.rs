//! A node that follows recorded engines over real sockets. Its answers are compared with the
//! engines' own.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kvindex_core::command::GapPolicy;
use kvindex_core::query::Tokens;
use kvindex_core::{DpRank, EngineBlockHash, Filter, Prompt, Query, StreamId, WorkerId};
use kvindex_emulator::recording::{Checkpoint, EngineEndpoints, Header, Truth, cases_dir};
use kvindex_engines::workers::{RawStream, RawWorker};
use kvindex_server::cluster::WorkerError;
use kvindex_server::config::Config;
use kvindex_server::node::{IfDifferent, Node, Trust, TrustState, WorkerOrigin};
use kvindex_testkit::wait;
use kvindex_testkit_node::{BlockingNode, config};

use crate::ingest::rig::REPLAY_TIMEOUT;

const MODEL: &str = "m";

/// How a prompt is queried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum By {
    Tokens,
    Hashes,
}

/// One answer for an engine: matched tokens by kvindex (`ours`) and by the engine itself
/// (`theirs`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Answered {
    pub(crate) engine: usize,
    pub(crate) by: By,
    pub(crate) ours: usize,
    pub(crate) theirs: usize,
}

/// The node, and the stream of each recorded engine.
pub(crate) struct IngestNode {
    pub(crate) node: Arc<Node>,
    pub(crate) streams: Vec<StreamId>,
    block_sizes: Vec<u32>,
    /// `None` if the test runs the node itself.
    process: Option<BlockingNode>,
}

impl IngestNode {
    /// Starts a node with short timers and without workers. Every engine of the case will be a
    /// worker with the engine's name.
    pub(crate) fn start(header: &Header) -> Self {
        Self::with(header, |_| ())
    }

    /// Like [`Self::start`], with a data directory.
    pub(crate) fn with_data_dir(header: &Header, folder: &Path) -> Self {
        Self::with(header, |config| {
            config.cluster.data_dir = Some(folder.into());
        })
    }

    /// Like [`Self::start`], with a changed configuration.
    pub(crate) fn with(header: &Header, change: impl FnOnce(&mut Config)) -> Self {
        let process = BlockingNode::with(config(|config| {
            config.ingest.idle_poll = Duration::from_millis(300);
            config.ingest.replay_timeout = REPLAY_TIMEOUT;
            change(config);
        }));
        let ingest_node = Self::from_node(Arc::clone(process.running.node()), header);
        Self {
            process: Some(process),
            ..ingest_node
        }
    }

    /// Wraps an existing node. Every engine of the case is a worker with the engine's name.
    pub(crate) fn from_node(node: Arc<Node>, header: &Header) -> Self {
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
        let process = self.process.as_ref().unwrap();
        let cluster = process.running.cluster();
        process
            .block_on(cluster.register(definition, WorkerOrigin::Registered, IfDifferent::Replace))
            .map(drop)
    }

    /// Registers each engine as a worker with the engine's name and replay socket, after applying
    /// `change`.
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

    /// Waits for a condition. A timeout shows the trust of every engine.
    #[track_caller]
    pub(crate) fn wait(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        wait::until_blocking(what, || {
            if condition(self) {
                return Ok(());
            }
            let engines = 0..self.streams.len();
            Err(engines.map(|engine| self.trust(engine)).collect::<Vec<_>>())
        });
    }

    /// Waits until an engine is connected, whether or not it has published.
    pub(crate) fn wait_connected(&self, engine: usize) {
        self.wait("connected", |ingest_node| {
            !ingest_node
                .trust(engine)
                .reason_text()
                .contains("connected to")
        });
    }

    /// Waits until an engine's batches are applied up to the checkpoint and nothing is outstanding.
    pub(crate) fn wait_applied(&self, checkpoint: &Checkpoint, engine: usize, state: TrustState) {
        let last = checkpoint.next_seq[engine].checked_sub(1);
        self.wait(
            &format!("engine {engine} {state:?} at {last:?}"),
            |ingest_node| {
                let trust = ingest_node.trust(engine);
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
                let prompt = Prompt::tokens(Tokens::Ids(&query.tokens), salt, &[]);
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
        let query = query
            .clone()
            .with_filter(Filter::default().with_candidates(&id));
        let found = self.node.find(&query, Default::default()).unwrap();
        let matches = found.workers.iter().map(|worker| &worker.matched);
        matches
            .filter(|m| m.dp_rank == stream.dp_rank)
            .map(|m| m.matched_tokens)
            .max()
            .unwrap_or(0)
    }

    /// Waits until every engine is live at the checkpoint, and compares every answer with the
    /// engines' own.
    pub(crate) fn assert_exact(&self, checkpoint: &Checkpoint) {
        for engine in (0..self.streams.len()).filter(|engine| checkpoint.next_seq[*engine] > 0) {
            self.wait_applied(checkpoint, engine, TrustState::Live);
        }
        self.assert_answers_are_exact(checkpoint);
    }

    /// Compares every answer with the engines' own, whatever the streams' trust is.
    pub(crate) fn assert_answers_are_exact(&self, checkpoint: &Checkpoint) {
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
    cases_dir().join(name)
}

/// Returns every checkpoint of a case.
pub(crate) fn checkpoints(name: &str) -> Vec<Checkpoint> {
    Truth::open(&case(name))
        .unwrap()
        .collect::<Result<_, _>>()
        .unwrap()
}
