//! Queries to the index. Each match has a trust stamp, which states how reliable it is, given the
//! state of its stream.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use prometheus_client::registry::Registry;

use kvindex_core::internal::{Namespace, PreparedQuery, QueryCost, StreamRef};
use kvindex_core::query::{Lengths, NoMatch, WorkerExplanation};
use kvindex_core::replication::ShardId;
use kvindex_core::state::StreamStamp;
use kvindex_core::{
    DpRank, KvIndex, Matches, Prompt, Query, QueryError, SequenceHash, StreamId, Tier, WorkerMatch,
};

use kvindex_proto::v1;

use super::groups::GroupBest;
use super::health::{HealthFn, HealthLookup};
use super::lengths::group_lengths;
use super::metrics::StreamGauges;
use super::observer::QueryObserver;
use super::served::{EngineProblem, EngineReport};
use super::stream_budget::RAISE_OPEN_FILES;
use super::{ListedCache, Node, Trust, TrustState};
use kvindex_engines::workers::{NoPulls, PairFault, PullKey, StreamSource, WorkerDefinition};
use kvindex_hits::{BlockEvidence, QueryContext};
use kvindex_ingest::internal::HashCheck;
use kvindex_state::{RegisteredWorker, WorkerOrigin};

/// A match with its trust stamp.
#[derive(Debug, Clone, PartialEq)]
pub struct TrustedMatch {
    /// The match.
    pub matched: WorkerMatch,
    /// How reliable the match is.
    pub trust: Trust,
    /// Whether the worker is drained.
    pub drained: bool,
    /// The rank's address, if it differs from the worker's.
    pub rank_address: Option<String>,
}

/// An explanation with its trust stamp.
#[derive(Debug)]
pub struct ExplainedWorker {
    /// The match, and why it ends.
    pub explanation: WorkerExplanation,
    /// How reliable the match is.
    pub trust: Trust,
    /// Whether the worker is drained.
    pub drained: bool,
    /// The rank's address, if it differs from the worker's.
    pub rank_address: Option<String>,
}

/// Options of [`Node::find`].
#[derive(Debug, Clone, Copy, Default)]
pub struct FindOptions {
    /// Also return the best workers of each P/D group. These are selected before `top_k` and
    /// `min_blocks` are applied, because a good decode worker may hold nothing.
    pub group_rollup: bool,
    /// The query's context, if it counts towards the hit statistics and the hot prefixes.
    pub counted: Option<QueryContext>,
    /// Also return [`FindResult::prefix_hash`].
    pub with_prefix_hash: bool,
}

/// Result of [`Node::find`].
#[derive(Debug)]
pub struct FindResult {
    /// Tokens of the prompt.
    pub prompt_tokens: usize,
    /// Matches, best first.
    pub workers: Vec<TrustedMatch>,
    /// The matches of all streams in short form, if the query has [`Query::stamp_lengths`].
    pub lengths: Vec<v1::MatchLength>,
    /// The best workers of each P/D group, if requested.
    pub groups: Vec<GroupBest>,
    /// The query's sample id, if the hit statistics sampled it and expect the router to report
    /// where it sent the request.
    pub sample: Option<u32>,
    /// Sequence hash of the last block of the best match, if requested.
    pub prefix_hash: Option<SequenceHash>,
    /// The reason why the query cannot match, if any.
    pub no_match: Option<NoMatch>,
    /// Microseconds spent hashing the prompt.
    pub hash_us: u64,
    /// Microseconds for everything else: waiting for the lock, searching, sorting, stamping.
    pub search_us: u64,
}

impl FindResult {
    /// Returns all matches of the answer, including those of the groups.
    pub(crate) fn rows(&self) -> impl Iterator<Item = &WorkerMatch> {
        let group_members = self
            .groups
            .iter()
            .flat_map(|group| group.prefill.iter().chain(&group.decode));
        self.workers
            .iter()
            .chain(group_members)
            .map(|worker| &worker.matched)
    }
}

/// The matches of a query with their trust states, from which [`Node::find`] builds its result.
pub(super) struct TrustedMatches {
    pub(super) prompt_tokens: usize,
    pub(super) workers: Vec<TrustedMatch>,
    /// The match of every stream, as the index has returned it.
    pub(super) all_streams: Lengths,
    /// The match of every stream in the API's form; empty without [`Query::stamp_lengths`].
    lengths: Vec<v1::MatchLength>,
    /// The trust state of each stream in `lengths`.
    pub(super) length_states: Vec<TrustState>,
    pub(super) no_match: Option<NoMatch>,
}

impl TrustedMatches {
    /// Returns the best workers of each P/D group. Then applies the query's `min_blocks` and
    /// `top_k`, which the index did not get for a rollup.
    fn roll_up(&mut self, node: &Node, query: &Query<'_>) -> Vec<GroupBest> {
        let groups = node.best_of_groups(&self.workers);
        self.workers
            .retain(|worker| worker.matched.matched_blocks >= query.min_blocks);
        self.workers.truncate(query.top_k.unwrap_or(usize::MAX));
        self.lengths.retain(|length| {
            let min_tokens = query.min_blocks as u64 * u64::from(length.block_size.max(1));
            length.matched_tokens >= min_tokens
        });
        groups
    }

    /// Returns the tokens of the longest match.
    pub(super) fn best_tokens(&self) -> usize {
        let tokens = self
            .workers
            .iter()
            .map(|worker| worker.matched.matched_tokens);
        tokens.max().unwrap_or(0)
    }
}

/// Result of [`Node::explain`].
#[derive(Debug)]
pub struct ExplainResult {
    /// See [`Explanation::journal_since_ms`](kvindex_core::query::Explanation::journal_since_ms).
    pub history_since_ms: Option<u64>,
    /// Tokens of the prompt.
    pub prompt_tokens: usize,
    /// Explanations, best match first.
    pub workers: Vec<ExplainedWorker>,
    /// The reason why the query cannot match, if any.
    pub no_match: Option<NoMatch>,
    /// Microseconds spent hashing the prompt.
    pub hash_us: u64,
    /// Microseconds for everything else.
    pub search_us: u64,
}

/// A registered worker with its streams.
#[derive(Debug)]
pub struct ListedWorker {
    /// Definition of the worker.
    pub definition: WorkerDefinition,
    /// Source of the registration.
    pub origin: WorkerOrigin,
    /// Shard that holds the worker.
    pub shard: ShardId,
    /// Streams of the worker, subscribed and pushed.
    pub streams: Vec<ListedStream>,
    /// Whether routers must send no new requests to the worker.
    pub drained: bool,
    /// What the worker's engine reported to this node.
    pub report: Option<Arc<EngineReport>>,
    /// The compatibility key that engines must share to pull cached blocks from each other, or why
    /// this engine has none.
    pub pull_key: Result<PullKey, NoPulls>,
}

/// A stream of a registered worker.
#[derive(Debug)]
pub struct ListedStream {
    /// Data-parallel rank.
    pub dp_rank: DpRank,
    /// Endpoint of the engine; `None` if its events are pushed.
    pub source: Option<StreamSource>,
    /// How reliable answers about the stream are.
    pub trust: Trust,
    /// Number of cached blocks.
    pub blocks: usize,
    /// The blocks by tier.
    pub caches: Vec<ListedCache>,
    /// Whether the engine's block hashes match the worker's hash profile (its registered hash
    /// algorithm and seed).
    pub hash_check: HashCheck,
    /// A problem for each tier on which most blocks have no position in a prompt: an alarm for the
    /// device, otherwise a warning.
    pub placement_problems: Vec<EngineProblem>,
    /// Why the last connection to the engine failed, while there is none.
    pub connection_failure: Option<String>,
}

impl Node {
    /// Returns the workers that hold a prefix of the prompt, with its length.
    ///
    /// # Errors
    /// Returns an error if the query contradicts itself.
    pub fn find(&self, query: &Query<'_>, options: FindOptions) -> Result<FindResult, QueryError> {
        let started = Instant::now();
        let index = self.state.index();
        let index_query = if options.group_rollup {
            query_for_rollup(query.clone())
        } else {
            query.clone()
        };

        // Hash the prompt once, for all shards.
        let mut prepared = PreparedQuery::new(&index, &index_query)?;
        let hash_us = hash(&mut prepared);

        // Find the matches, or the reason why there can be none.
        let matches = prepared.find(&index);
        let no_match = if is_miss(&matches) {
            prepared.no_match(&index)
        } else {
            None
        };

        // Add trust.
        let mut answer = self.add_trust(matches, no_match, index_query.min_blocks);
        let groups = if options.group_rollup {
            answer.roll_up(self, query)
        } else {
            Vec::new()
        };

        let observer = QueryObserver {
            node: self,
            query,
            context: options.counted,
            started,
        };
        let sample = observer.observe(&answer, &mut prepared);

        let prefix_hash = if options.with_prefix_hash {
            prefix_hash(&mut prepared, &index, answer.best_tokens())
        } else {
            None
        };
        Ok(FindResult {
            prompt_tokens: answer.prompt_tokens,
            workers: answer.workers,
            lengths: answer.lengths,
            groups,
            sample,
            prefix_hash,
            no_match: answer.no_match,
            hash_us,
            search_us: micros_since(started).saturating_sub(hash_us),
        })
    }

    /// Adds what only the node knows to the index's matches: trust, draining and addresses.
    fn add_trust(
        &self,
        matches: Matches,
        no_match: Option<NoMatch>,
        min_blocks: usize,
    ) -> TrustedMatches {
        let health = self.health_lookup();
        let trusted = |mut matched: WorkerMatch| {
            let added = health.add_trust(&mut matched);
            TrustedMatch {
                trust: added.trust,
                drained: added.drained,
                rank_address: added.rank_address,
                matched,
            }
        };
        let workers = matches.workers.into_iter().map(trusted).collect();
        let (lengths, length_states) =
            group_lengths(&matches.lengths, min_blocks, &health.registry, |stream| {
                health.get(stream)
            })
            .unwrap_or_default();
        TrustedMatches {
            prompt_tokens: matches.prompt_tokens,
            workers,
            all_streams: matches.lengths,
            lengths,
            length_states,
            no_match,
        }
    }

    /// Returns the block size behind a query by engine hashes; `None` if no engine of the model has
    /// announced a block. Among several sizes, it is that of an engine that holds the first block,
    /// or else the smallest. This lookup is not counted as a query.
    pub(crate) fn infer_block_size(&self, query: &Query<'_>) -> Option<u32> {
        let Prompt::EngineHashes(hashes) = query.prompt else {
            return None;
        };
        let index = self.state.index();
        let sizes = index
            .internal()
            .announced_block_sizes(query.tenant, query.model);
        let first_block = Prompt::EngineHashes(hashes.get(..1)?);
        let holds_first_block = |size: &u32| {
            let probe = query
                .clone()
                .with_prompt(first_block)
                .with_block_size(Some(*size));
            let found = index.find(&probe.with_min_blocks(1).with_top_k(1));
            found.is_ok_and(|found| !found.workers.is_empty())
        };
        let mut ascending = sizes.into_iter();
        let smallest = ascending.next();
        ascending.find(holds_first_block).or(smallest)
    }

    /// Returns where the match of each worker ends, and why.
    ///
    /// # Errors
    /// Returns an error if the query contradicts itself.
    pub fn explain(&self, query: &Query<'_>) -> Result<ExplainResult, QueryError> {
        let started = Instant::now();
        let index = self.state.index();
        let mut prepared = PreparedQuery::for_explain(&index, query)?;
        let hash_us = hash(&mut prepared);
        let mut explanation = prepared.explain(&index);
        for worker in &mut explanation.workers {
            self.add_reported_block_size(worker, explanation.prompt_tokens);
        }
        let no_match = prepared.no_match(&index);
        let health = self.health_lookup();
        let trusted = |mut explanation: WorkerExplanation| {
            let added = health.add_trust(&mut explanation.matched);
            ExplainedWorker {
                trust: added.trust,
                drained: added.drained,
                rank_address: added.rank_address,
                explanation,
            }
        };
        Ok(ExplainResult {
            no_match,
            history_since_ms: explanation.journal_since_ms,
            prompt_tokens: explanation.prompt_tokens,
            workers: explanation.workers.into_iter().map(trusted).collect(),
            hash_us,
            search_us: micros_since(started).saturating_sub(hash_us),
        })
    }

    /// Gives an explanation the block size that its engine reports, if no event has shown one.
    fn add_reported_block_size(&self, worker: &mut WorkerExplanation, prompt_tokens: usize) {
        if worker.matched.block_size > 0 {
            return;
        }
        let report = self.reports.get(&worker.matched.worker.id);
        let size = report.and_then(|report| report.description.as_ref()?.block_size);
        if let Some(size) = size.filter(|size| *size > 0) {
            worker.matched.block_size = size;
            worker.prompt_blocks = prompt_tokens / size as usize;
        }
    }

    /// Returns the cost of a query that is prepared by `prepare`, without running it.
    pub(crate) fn cost<'q>(
        &self,
        query: &'q Query<'q>,
        prepare: Prepare<'q>,
    ) -> Result<QueryCost, QueryError> {
        let index = self.state.index();
        Ok(prepare(&index, query)?.cost(&index))
    }

    /// Returns false if a stream of the worker should be connected to this node, and is not.
    #[must_use]
    pub fn is_connected(&self, worker: &WorkerDefinition) -> bool {
        let health = self.health_lookup();
        let mut ranks = worker.streams.iter().map(|source| source.dp_rank);
        ranks.all(|dp_rank| {
            health
                .get(StreamRef {
                    worker: &worker.spec.id,
                    dp_rank,
                })
                .is_connected()
        })
    }

    /// Returns the report of a worker's engine, plus the problems that this node found with the
    /// worker.
    fn listed_report(
        &self,
        worker: &WorkerDefinition,
        pair_fault: Option<&PairFault>,
    ) -> Option<Arc<EngineReport>> {
        let id = &worker.spec.id;
        let mut problems: Vec<_> = self.reports.refusal(id).into_iter().collect();
        problems.extend(pair_fault.map(EngineProblem::from));
        problems.extend(self.silence_problem(worker));
        let over_budget = self.stream_budget.over_budget(&self.state.registry());
        let is_over_budget = |source: &StreamSource| {
            let stream = StreamRef {
                worker: id,
                dp_rank: source.dp_rank,
            };
            over_budget
                .as_ref()
                .is_some_and(|streams| streams.contains(&stream))
        };
        if worker.streams.iter().any(is_over_budget) {
            problems.push(EngineProblem::error(
                "this node has too few file descriptors to follow all streams of the worker",
                format!("unregister workers, or {RAISE_OPEN_FILES}"),
            ));
        }
        problems.extend(self.unseen_tier_problem(id));
        let report = self.reports.get(id);
        if problems.is_empty() {
            return report;
        }
        let mut report = Arc::unwrap_or_clone(report.unwrap_or_default());
        report.problems.extend(problems);
        Some(Arc::new(report))
    }

    /// Returns every registered worker with its streams, sorted by worker id.
    #[must_use]
    pub fn list_workers(&self) -> Vec<ListedWorker> {
        let indexed = self.state.index().workers();
        let known = self.registered_workers();
        let shared_peers = self.workers_with_shared_peer_address();
        let pair_faults: Vec<Option<PairFault>> = {
            let definitions = known.iter().map(|known| &known.definition);
            let pairs = self.check_pairs(known.iter().map(RegisteredWorker::for_pair_check));
            definitions.map(|worker| pairs.find_fault(worker)).collect()
        };
        known
            .into_iter()
            .zip(pair_faults)
            .map(|(known, pair_fault)| {
                let found = indexed
                    .binary_search_by(|w| w.worker.id.cmp(&known.definition.spec.id))
                    .ok();
                let indexed = found
                    .and_then(|at| indexed.get(at))
                    .map_or(&[][..], |w| w.streams.as_slice());
                let report = self.listed_report(&known.definition, pair_fault.as_ref());
                let pull_key = self.confirmed_pull_key(&known.definition, &shared_peers);
                let shard = ShardId(
                    self.state
                        .index()
                        .internal()
                        .worker_shard(&known.definition.spec.id),
                );
                // Create a new lookup for each worker, so that queries are not blocked while the
                // whole list is built.
                let mut listed = listed_worker(
                    known,
                    shard,
                    report,
                    pull_key,
                    indexed,
                    &self.health_lookup(),
                );
                let worker = &listed.definition.spec;
                let description = listed
                    .report
                    .as_ref()
                    .and_then(|report| report.description.as_ref());
                let capacities = [
                    (
                        Tier::Device,
                        description.and_then(|engine| engine.cache_tokens),
                    ),
                    (Tier::Host, listed.definition.host_tier_tokens()),
                ];
                for stream in &mut listed.streams {
                    let id = StreamId::new(worker.id.clone(), stream.dp_rank);
                    stream.caches = self.caches(&id, stream.trust.state, &capacities);
                    stream.placement_problems = self.placement_problems(worker, &id);
                    stream.connection_failure = self.streams.connection_failure(&id);
                }
                listed
            })
            .collect()
    }

    /// Returns the distinct namespaces of the index, ignoring LoRA adapters.
    pub(crate) fn base_namespaces(&self) -> BTreeSet<Namespace> {
        let without_adapter = |namespace| Namespace {
            lora: None,
            ..namespace
        };
        self.state
            .index()
            .internal()
            .namespaces()
            .into_iter()
            .map(without_adapter)
            .collect()
    }

    /// Returns all metrics in the Prometheus text format. Sizes and stream states are current.
    pub(crate) fn render_metrics(&self, mut others: Vec<Registry>) -> String {
        let workers = self.list_workers();
        others.push(self.cache_ages.registry(&workers));
        let streams = workers.into_iter().flat_map(|listed| {
            let is_pending = |stream: &ListedStream| stream.trust.state == TrustState::Pending;
            let has_no_blocks = listed.streams.iter().any(is_pending)
                && self.block_evidence(&listed.definition) == BlockEvidence::NoFullBlock;
            let worker = listed.definition.spec.id;
            let gauges = move |stream: ListedStream| StreamGauges {
                worker: worker.to_string(),
                dp_rank: stream.dp_rank.0,
                is_silence_expected: has_no_blocks && is_pending(&stream),
                trust: stream.trust,
                hash_check: stream.hash_check,
                is_unplaced: stream
                    .placement_problems
                    .iter()
                    .any(|problem| problem.alarm),
            };
            listed.streams.into_iter().map(gauges)
        });
        let streams = streams.collect::<Vec<_>>();
        let usage = self.usage();
        self.metrics.set_index_cap(self.index_cap());
        self.metrics.render(
            &self.stats(),
            &usage.tenants,
            &streams,
            Some(self.streams.counters()),
            &others,
        )
    }
}

/// Removes `top_k` and `min_blocks` from a query, because a rollup selects each group's best
/// workers from all streams.
pub(crate) fn query_for_rollup(mut query: Query<'_>) -> Query<'_> {
    query.top_k = None;
    query.with_min_blocks(0)
}

/// Returns true if no worker holds any part of the prompt.
fn is_miss(matches: &Matches) -> bool {
    let best = matches.workers.first();
    best.is_none_or(|worker| worker.matched_tokens == 0)
}

/// Hashes the prompt of a query. Returns the microseconds that it took.
fn hash(prepared: &mut PreparedQuery<'_>) -> u64 {
    let started = Instant::now();
    prepared.hash();
    micros_since(started)
}

/// Returns the sequence hash of the last whole block in the first `tokens` tokens of the prompt.
/// Some worker must have that prefix cached.
fn prefix_hash(
    prepared: &mut PreparedQuery<'_>,
    index: &KvIndex,
    tokens: usize,
) -> Option<SequenceHash> {
    let held = prepared.held_prefix(index)?;
    let blocks = tokens / held.block_size as usize;
    held.hashes.get(blocks.checked_sub(1)?).copied()
}

fn listed_worker(
    RegisteredWorker {
        definition,
        origin,
        drained,
        ..
    }: RegisteredWorker,
    shard: ShardId,
    report: Option<Arc<EngineReport>>,
    pull_key: Result<PullKey, NoPulls>,
    indexed: &[(DpRank, StreamStamp, usize)],
    health: &HealthLookup<'_, impl HealthFn>,
) -> ListedWorker {
    let sourced = definition.streams.iter().map(|source| source.dp_rank);
    let mut ranks: Vec<DpRank> = sourced
        .chain(indexed.iter().map(|(rank, _, _)| *rank))
        .collect();
    ranks.sort_unstable();
    ranks.dedup();
    let stream = |dp_rank: DpRank| {
        let stream = StreamRef {
            worker: &definition.spec.id,
            dp_rank,
        };
        let known = indexed.iter().find(|(rank, _, _)| *rank == dp_rank);
        let (stamp, blocks) = known
            .map(|(_, stamp, held)| (*stamp, *held))
            .unwrap_or_default();
        let source = definition
            .streams
            .iter()
            .find(|source| source.dp_rank == dp_rank)
            .cloned();
        let health = health.get(stream);
        let trust = health.trust(&stamp);
        ListedStream {
            dp_rank,
            source,
            trust,
            blocks,
            hash_check: health.hash_check(),
            caches: Vec::new(),
            placement_problems: Vec::new(),
            connection_failure: None,
        }
    };
    let streams = ranks.into_iter().map(stream).collect();
    ListedWorker {
        definition,
        origin,
        shard,
        streams,
        drained,
        report,
        pull_key,
    }
}

/// Prepares a query for matching or explaining.
type Prepare<'q> = fn(&KvIndex, &'q Query<'q>) -> Result<PreparedQuery<'q>, QueryError>;

fn micros_since(started: Instant) -> u64 {
    u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX)
}
