//! [`FleetIndex`]: an index, the streams that feed it, its memory cap and the trust of its matches,
//! as one type.
//!
//! It returns no match without its trust, and does not hand out its index, because a dead engine's
//! blocks would look exact there. Trust cannot be evaluated in `kvindex-core`, which has no
//! connection and no clock. An engine that hangs with an open connection stays live, because
//! engines send no heartbeat. Its cache does not change then, so its matches stay true.
//!
//! There is a memory cap by default, because an index with disk tiers would grow until the process
//! is killed. Eviction has a thread of its own, so that it blocks no thread of the embedder's
//! runtime (`capped.rs`). Streams apply nothing meanwhile, so fast engines cannot outrun the cap.
//!
//! Additions and removals run as tasks, one at a time, so a caller that leaves cannot leave an
//! engine half added. *Ready* means that nothing more can be fetched, not that a stream is live.
//! Otherwise a new engine without requests, or one that has lost its first batches, would never be
//! ready.
//!
//! The index has one shard, so one core applies the events of all engines.

mod capped;
mod config;
mod engine;
mod error;
#[cfg(test)]
mod fleet_test;
mod members;
mod ready;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kvindex_core::internal::StreamRef;
use kvindex_core::query::{NoMatch, WorkerExplanation};
use kvindex_core::{KvIndex, Query, StreamId, WorkerMatch};
use tokio::runtime::Handle;

use crate::subscription::Subscription;
use crate::trust::{Trust, TrustedMatch};
pub use config::FleetConfig;
pub use engine::Engine;
pub use error::{FindError, FleetError};
use members::{Members, task_failure};
pub use ready::{NotReady, UnreadyCause, UnreadyStream};

/// Interval between two checks of the streams that are not ready. Fetching an engine's earlier
/// batches over a network takes about as long, so more frequent checks would gain little.
const READY_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// An index of the KV caches of running engines: give it engines, and ask it for matches.
///
/// It follows the event stream of each engine in a tokio task, fetches earlier and lost batches
/// from the engine's replay socket, and follows an engine across restarts. Every match has a
/// [`Trust`], which says whether the match is exact. The [first page](crate) shows how to start
/// vLLM for it.
///
/// Clones are cheap and share one index, so each thread or task can have its own. Dropping the last
/// clone closes the sockets and frees the index, in the background.
///
/// # Examples
/// ```no_run
/// use std::time::Duration;
/// use kvindex_ingest::{Engine, FleetIndex, Query, TrustState};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let fleet = FleetIndex::new()?;
/// for host in ["10.0.0.7", "10.0.0.8"] {
///     let engine = Engine::new(host, "llama", format!("tcp://{host}:5557"));
///     fleet.add(engine.with_replay(format!("tcp://{host}:6590"))).await?;
/// }
/// fleet.wait_until_ready(Duration::from_secs(10)).await?;
///
/// # let token_ids = [0; 32];
/// let matches = fleet.find(&Query::tokens("llama", &token_ids))?;
/// // Route by the state. `is_exact` would also skip matches with a doubt, such as hits with a LoRA adapter.
/// if let Some(best) = matches.iter().find(|found| found.trust.state != TrustState::Suspect) {
///     println!("{} has cached {} tokens", best.worker(), best.tokens());
/// }
/// # Ok(()) }
/// ```
///
/// # When an engine fails
///
/// | the engine | its matches |
/// |---|---|
/// | is killed, or closes its socket | are [suspect](crate::TrustState::Suspect) as soon as the connection ends |
/// | loses its machine or its network | are suspect when TCP's keepalive ends the connection, after about a minute |
/// | restarts | lose the old blocks when its replay or its first batch shows the restart, and follow the new cache |
/// | hangs, but keeps its connection | keep their state: engines send no heartbeat, so it looks like an idle engine |
///
/// A live match therefore says what an engine has cached, not that the engine answers requests. A
/// lost connection is retried until you [remove](Self::remove) the engine.
///
/// There is no notification when a state changes. Each match has the current one; to watch all,
/// poll [`streams`](Self::streams).
///
/// If an engine's trust state stays at partial, the index lacks some of its blocks, and the
/// reason is [incomplete](crate::TrustReason::Incomplete). That reason does not distinguish between
/// these causes:
///
/// | cause | remedy |
/// |---|---|
/// | the memory cap is too small, and a warning is logged | raise [`FleetConfig::max_bytes`] |
/// | the engine has no replay socket | start it with a `replay_endpoint`, and pass that to [`Engine::with_replay`] |
/// | the replay port is wrong | compare it with the engine's `replay_endpoint`, then remove the engine and add it again |
/// | the engine no longer has its first batches | usually none, because [prefixes in use are recovered](crate#engines-that-already-run); a restart makes it live |
///
/// # Memory
///
/// A thread checks the index ten times a second. Above [`FleetConfig::max_bytes`], 1 GiB by
/// default, it evicts the least recently stored blocks and logs a warning through `tracing`.
/// Queries continue meanwhile, and events wait without blocking a thread of the runtime. An engine
/// that has lost blocks is [partial](crate::TrustState::Partial) until it restarts or clears
/// its cache.
///
/// The cap does not limit the memory of the whole process. Events applied between two checks can
/// push the index over it, an eviction needs memory to select its blocks, and waiting events have
/// their own [budget](crate::IngestConfig::budget).
#[derive(Clone)]
pub struct FleetIndex {
    members: Arc<Members>,
    runtime: Handle,
}

/// Where and why the match of one engine ends. Returned by [`FleetIndex::explain`].
///
/// It is displayed as one line, such as `vllm-0/dp0: 32 tokens, live; never stored`.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ExplainedMatch {
    /// The match, its first missing block, and why that block is missing.
    pub explanation: WorkerExplanation,
    /// The state of the stream when the match was returned.
    pub trust: Trust,
}

impl fmt::Display for ExplainedMatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let explanation = &self.explanation;
        let stream = explanation.matched.stream_id();
        let tokens = explanation.matched.matched_tokens;
        write!(f, "{stream}: {tokens} tokens, {}; ", self.trust)?;
        if explanation.broke_at.is_none() && explanation.prompt_blocks == 0 {
            return f.write_str("the prompt is shorter than one block");
        }
        write!(f, "{}", explanation.reason)
    }
}

impl fmt::Debug for FleetIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FleetIndex")
            .field("engines", &self.members.engine_count())
            .field("bytes", &self.bytes())
            .finish_non_exhaustive()
    }
}

impl FleetIndex {
    /// Creates an index without engines, with a memory cap of 1 GiB.
    ///
    /// Its tasks run on the current tokio runtime, which must have I/O and timers enabled, as with
    /// `#[tokio::main]`. The tasks decode and apply events on the runtime's threads, so use several
    /// threads if that work must not delay your own tasks.
    ///
    /// O(1), but it starts threads, so create one index and share it.
    ///
    /// # Errors
    /// Returns an error outside of a tokio runtime, or if a thread cannot be started.
    ///
    /// # Examples
    /// ```
    /// use kvindex_ingest::FleetIndex;
    ///
    /// assert!(FleetIndex::new().is_err());
    ///
    /// // A program that is not async keeps a runtime for the index.
    /// let runtime = tokio::runtime::Runtime::new()?;
    /// let fleet = runtime.block_on(async { FleetIndex::new() })?;
    /// assert!(fleet.streams().is_empty());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn new() -> Result<Self, FleetError> {
        Self::with_config(FleetConfig::default())
    }

    /// Like [`new`](Self::new), with another memory cap or other timeouts.
    ///
    /// # Errors
    /// Returns the errors of [`new`](Self::new), [`FleetError::CapTooSmall`] for a cap below 4 MiB,
    /// and [`FleetError::Ingest`] for invalid [settings of the streams](crate::IngestConfig).
    ///
    /// # Examples
    /// ```
    /// use kvindex_ingest::{FleetConfig, FleetIndex};
    ///
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let fleet = FleetIndex::with_config(FleetConfig::default().with_max_bytes(256 << 20))?;
    /// assert!(fleet.bytes() < 256 << 20);
    /// # Ok(()) }
    /// ```
    pub fn with_config(config: FleetConfig) -> Result<Self, FleetError> {
        let members = Arc::new(Members::start(config)?);
        // `Handle::current` cannot panic here, because `Members::start` fails without a runtime.
        let runtime = Handle::current();
        Ok(Self { members, runtime })
    }

    /// Adds an engine and starts to follow its events. O(engines + its ranks).
    ///
    /// The call does not wait for the engine, which need not run yet. Its matches are
    /// [pending](crate::TrustState::Pending) until its first batch has arrived. To wait for that,
    /// and to learn of a wrong host or port, call [`wait_until_ready`](Self::wait_until_ready).
    ///
    /// If the future is dropped after its first poll, the addition still completes, before any
    /// later change.
    ///
    /// # Errors
    /// Returns an error if a name or an endpoint is malformed, if the fleet has an engine with the
    /// same id or endpoint, or if a socket cannot be opened. The fleet is then unchanged.
    ///
    /// # Panics
    /// Panics if the fleet's runtime was built without I/O.
    ///
    /// # Examples
    /// ```
    /// use kvindex_ingest::{Engine, FleetError, FleetIndex};
    ///
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let fleet = FleetIndex::new()?;
    /// let engine = Engine::new("vllm-0", "llama", "ipc:///run/vllm-0/events");
    /// fleet.add(engine.clone()).await?;
    /// assert!(matches!(fleet.add(engine).await, Err(FleetError::DuplicateId { .. })));
    /// # Ok(()) }
    /// ```
    pub async fn add(&self, engine: Engine) -> Result<(), FleetError> {
        let engine = engine.check()?;
        let members = Arc::clone(&self.members);
        let turn = members.queue_change();
        let adding = self
            .runtime
            .spawn(async move { members.add(engine, turn.await).await });
        adding.await.map_err(task_failure)?
    }

    /// Stops following an engine, and drops its blocks. O(its blocks), on a blocking thread of the
    /// runtime; the events of other engines wait meanwhile.
    ///
    /// Afterwards no match names the engine, and its id and endpoints can be used again. If the
    /// future is dropped after its first poll, the removal still completes, before any later
    /// change.
    ///
    /// # Errors
    /// Returns [`FleetError::UnknownEngine`] if the fleet has no engine with this id.
    ///
    /// # Examples
    /// ```
    /// use kvindex_ingest::{Engine, FleetIndex};
    ///
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let fleet = FleetIndex::new()?;
    /// fleet.add(Engine::new("vllm-0", "llama", "ipc:///run/vllm-0/events")).await?;
    /// fleet.remove("vllm-0").await?;
    /// assert!(fleet.remove("vllm-0").await.is_err());
    /// # Ok(()) }
    /// ```
    pub async fn remove(&self, id: &str) -> Result<(), FleetError> {
        let members = Arc::clone(&self.members);
        let id = id.to_owned();
        let turn = members.queue_change();
        let removing = self
            .runtime
            .spawn(async move { members.remove(id, turn.await).await });
        removing.await.map_err(task_failure)?
    }

    /// Waits until each engine currently in the fleet is connected, and the earlier batches from
    /// its replay socket are applied.
    ///
    /// Ready means that there is nothing more to fetch, not that matches are exact:
    ///
    /// - An engine that has published nothing is ready when its replay socket has said so. It stays
    ///   [pending](crate::TrustState::Pending).
    /// - An engine without a replay socket is ready when it is connected.
    /// - An engine that no longer has its first batches is ready when the batches that it still has
    ///   are applied. It is then [partial](crate::TrustState::Partial).
    /// - An engine that publishes while its replay socket does not answer becomes ready too, and is
    ///   partial if batches are missing.
    ///
    /// It checks the streams that are not ready yet every 10 ms, each in O(1), and sends nothing to
    /// the engines.
    ///
    /// # Errors
    /// Returns an error that lists the engines which are not ready after `timeout`, each with the
    /// cause. They stay in the fleet, so you can go on with the others, or wait again.
    ///
    /// # Panics
    /// Panics outside of a tokio runtime with timers.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// use kvindex_ingest::{Engine, FleetIndex};
    ///
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let fleet = FleetIndex::new()?;
    /// fleet.add(Engine::new("vllm-0", "llama", "ipc:///run/vllm-0/events")).await?;
    ///
    /// // No engine runs there.
    /// let error = fleet.wait_until_ready(Duration::from_millis(50)).await.unwrap_err();
    /// assert_eq!(error.streams[0].stream.worker.as_str(), "vllm-0");
    /// println!("{error}"); // not ready after 50ms: vllm-0/dp0 at ipc:///run/vllm-0/events (not connected: …)
    /// # Ok(()) }
    /// ```
    pub async fn wait_until_ready(&self, timeout: Duration) -> Result<(), NotReady> {
        let mut waiting = self.members.subscriptions();
        let until_ready = async {
            while !self.keep_unready(&mut waiting).is_empty() {
                tokio::time::sleep(READY_CHECK_INTERVAL).await;
            }
        };
        // Ignore the timeout's result: only the streams that are still not ready matter.
        let _ = tokio::time::timeout(timeout, until_ready).await;
        let streams = self.keep_unready(&mut waiting);
        if streams.is_empty() {
            return Ok(());
        }
        Err(NotReady { timeout, streams })
    }

    /// Keeps in `waiting` only the streams that are still in the fleet and not ready, and returns
    /// why each is not ready.
    fn keep_unready(&self, waiting: &mut Vec<Subscription>) -> Vec<UnreadyStream> {
        let mut unready = Vec::new();
        waiting.retain(|subscription| {
            let status = self.members.ingest.status(&subscription.stream);
            let found = status.and_then(|status| {
                UnreadyStream::from_status(subscription, &status, &self.members.capped.index)
            });
            let is_unready = found.is_some();
            unready.extend(found);
            is_unready
        });
        unready
    }

    /// Returns how many leading tokens of a prompt each engine of the query's model has cached,
    /// longest match first.
    ///
    /// The order ignores the trust state, so the first match may be that of a dead engine. Each
    /// data-parallel rank has its own match; a rank that has sent no batch yet may be missing. For
    /// a large fleet, ask only for the best with [`Query::with_top_k`]. With a limit of 0, the
    /// result is empty.
    ///
    /// The call does no I/O and needs no runtime. It costs what [`KvIndex::find`] costs, which is
    /// mostly the hashing of the prompt, plus O(1) for each returned match. While an engine has
    /// missed events, some prompts are also copied for [prefix
    /// recovery](crate#engines-that-already-run), which takes up to 3 % of a core in the
    /// background.
    ///
    /// # Errors
    /// Returns an error if no engine has the query's tenant and model, or if the query is invalid.
    ///
    /// # Examples
    /// ```
    /// use kvindex_ingest::{Engine, FindError, FleetIndex, Query, TrustState};
    ///
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let fleet = FleetIndex::new()?;
    /// fleet.add(Engine::new("vllm-0", "llama", "ipc:///run/vllm-0/events")).await?;
    ///
    /// // No engine runs there, and the match says so.
    /// let matches = fleet.find(&Query::tokens("llama", &[1, 2, 3]).with_top_k(16))?;
    /// assert_eq!(matches[0].tokens(), 0);
    /// assert_eq!(matches[0].trust.state, TrustState::Pending);
    /// assert!(!matches[0].is_exact());
    ///
    /// let misspelt = fleet.find(&Query::tokens("lama", &[1, 2, 3]));
    /// assert!(matches!(misspelt, Err(FindError::UnknownModel { .. })));
    /// # Ok(()) }
    /// ```
    pub fn find(&self, query: &Query<'_>) -> Result<Vec<TrustedMatch>, FindError> {
        // Create the trust lookup before querying. It holds a lock, so an engine cannot be replaced
        // between reading its match and its trust.
        let trust_of = self.members.ingest.trust_lookup();
        let matches = self.index().find(query)?;
        if matches.workers.is_empty() {
            self.check_model(query)?;
        }
        self.members
            .ingest
            .shared
            .recovery
            .offer(self.index(), query, || &matches.lengths);
        let trusted = |matched: WorkerMatch| {
            let trust = trust_of(StreamRef::from(&matched), &matched.stream);
            TrustedMatch { matched, trust }
        };
        Ok(matches.workers.into_iter().map(trusted).collect())
    }

    /// Like [`find`](Self::find), and says for each engine why its match ends where it does: for
    /// example, the next block was never stored, or the engine has removed it. It costs what
    /// [`KvIndex::explain`] costs, so use it to debug.
    ///
    /// Two [reasons](kvindex_core::query::Reason) are easy to misread:
    ///
    /// - "every full block is cached" is also the reason for a prompt that is shorter than one
    ///   block. Such a prompt always matches 0 tokens.
    /// - "not stored since … ms" means that the cause is unknown: the journal of removals has a
    ///   limited size, and reaches back only to that time, in milliseconds since the Unix epoch.
    ///   The block was never stored, or it was removed before then, by the engine or by the [memory
    ///   cap](Self#memory).
    ///
    /// # Errors
    /// Returns the errors of [`find`](Self::find).
    ///
    /// # Examples
    /// ```
    /// use kvindex_ingest::{Engine, FleetIndex, Query};
    ///
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let fleet = FleetIndex::new()?;
    /// fleet.add(Engine::new("vllm-0", "llama", "ipc:///run/vllm-0/events")).await?;
    ///
    /// let explained = fleet.explain(&Query::tokens("llama", &[1, 2, 3]))?;
    /// assert_eq!(explained[0].explanation.matched.matched_tokens, 0);
    /// println!("{}", explained[0]);
    /// # Ok(()) }
    /// ```
    pub fn explain(&self, query: &Query<'_>) -> Result<Vec<ExplainedMatch>, FindError> {
        let trust_of = self.members.ingest.trust_lookup();
        let explanations = self.index().explain(query)?.workers;
        if explanations.is_empty() {
            self.check_model(query)?;
        }
        let trusted = |explanation: WorkerExplanation| {
            let matched = &explanation.matched;
            let trust = trust_of(StreamRef::from(matched), &matched.stream);
            ExplainedMatch { explanation, trust }
        };
        Ok(explanations.into_iter().map(trusted).collect())
    }

    /// Returns every rank of every engine with its trust, ordered by engine id and rank. O(ranks of
    /// all engines).
    ///
    /// Poll it to notice changes of state, for example once a second.
    ///
    /// # Examples
    /// ```
    /// use kvindex_ingest::{Engine, FleetIndex, TrustState};
    ///
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let fleet = FleetIndex::new()?;
    /// fleet.add(Engine::new("vllm-0", "llama", "ipc:///run/vllm-0/events")).await?;
    /// for (stream, trust) in fleet.streams() {
    ///     println!("{stream}: {trust}"); // vllm-0/dp0: pending (not connected to the engine yet)
    ///     assert_eq!(trust.state, TrustState::Pending);
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn streams(&self) -> Vec<(StreamId, Trust)> {
        let with_trust = |subscription: Subscription| {
            let stream = subscription.stream;
            let trust_of = self.members.ingest.trust_lookup();
            let stamp = self.index().stream(&stream).unwrap_or_default();
            let trust = trust_of(StreamRef::from(&stream), &stamp);
            (stream, trust)
        };
        self.members
            .subscriptions()
            .into_iter()
            .map(with_trust)
            .collect()
    }

    /// Returns the memory of the index in bytes, as measured after the last check of the
    /// [cap](FleetConfig::max_bytes). O(1).
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.members.capped.measured_bytes()
    }

    fn index(&self) -> &KvIndex {
        &self.members.capped.index
    }

    /// Returns an error if no engine has the query's tenant and model.
    fn check_model(&self, query: &Query<'_>) -> Result<(), FindError> {
        let Some(NoMatch::UnknownModel { known, .. }) = self.index().no_match(query)? else {
            return Ok(());
        };
        Err(FindError::UnknownModel {
            tenant: query.tenant.to_owned(),
            model: query.model.to_owned(),
            known_models: known,
        })
    }
}
