//! Queries to the index. Results have trust stamps.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use prometheus_client::registry::Registry;

use kvindex_core::{
    DpRank, IndexReader, Namespace, NoMatch, PreparedQuery, Query, QueryCost, QueryError, Scratch, StreamId,
    StreamRef, StreamStamp, WorkerExplanation, WorkerMatch,
};

use super::Node;
use super::groups::{GroupBest, best_of_groups};
use super::hot::HotTenant;
use super::metrics::{StreamGauges, escape_label};
use super::registry::RegisteredWorker;
use super::served::EngineReport;
use super::trust::{StreamHealth, Trust, TrustState};
use crate::hits::QueryContext;
use crate::ingest::HashCheck;
use crate::workers::{StreamSource, WorkerDefinition};

/// A match with its trust stamp.
#[derive(Debug, Clone, PartialEq)]
pub struct TrustedMatch {
    /// The match.
    pub matched: WorkerMatch,
    /// How reliable the match is.
    pub trust: Trust,
}

/// Options of [`Node::find`].
#[derive(Debug, Clone, Copy, Default)]
pub struct FindOptions {
    /// Also return the best workers of each prefill-decode group. These are selected before `top_k` and `min_blocks`
    /// are applied, because a good decode worker may hold nothing.
    pub group_rollup: bool,
    /// Set if the query counts for the hit statistics.
    pub counted: Option<QueryContext>,
}

/// Result of [`Node::find`].
#[derive(Debug)]
pub struct FindResult {
    /// Tokens of the prompt.
    pub prompt_tokens: usize,
    /// Matches, best first.
    pub workers: Vec<TrustedMatch>,
    /// The best workers of each prefill-decode group, if requested.
    pub groups: Vec<GroupBest>,
    /// Set if the hit statistics wait for a report about this query.
    pub sample: Option<u32>,
    /// Set if the query cannot match.
    pub no_match: Option<NoMatch>,
    /// Microseconds spent hashing the prompt.
    pub hash_us: u64,
    /// Microseconds for everything else: waiting for the lock, searching, sorting, stamping.
    pub walk_us: u64,
}

impl FindResult {
    /// Returns all matches of the answer, including those of the groups.
    pub(crate) fn rows(&self) -> impl Iterator<Item = &WorkerMatch> {
        let of_groups = self.groups.iter().flat_map(|group| group.prefill.iter().chain(&group.decode));
        self.workers.iter().chain(of_groups).map(|worker| &worker.matched)
    }
}

/// Result of [`Node::explain`].
#[derive(Debug)]
pub struct ExplainResult {
    /// Tokens of the prompt.
    pub prompt_tokens: usize,
    /// Explanations, best match first.
    pub workers: Vec<(WorkerExplanation, Trust)>,
    /// Set if the query cannot match.
    pub no_match: Option<NoMatch>,
    /// Microseconds spent hashing the prompt.
    pub hash_us: u64,
    /// Microseconds for everything else.
    pub walk_us: u64,
}

/// A registered worker with its streams.
#[derive(Debug)]
pub struct ListedWorker {
    /// Definition of the worker.
    pub definition: WorkerDefinition,
    /// Streams of the worker, subscribed and pushed.
    pub streams: Vec<ListedStream>,
    /// Whether routers must send no new requests to the worker.
    pub drained: bool,
    /// What its engine has told this node.
    pub report: Option<Arc<EngineReport>>,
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
    /// Whether the engine's block hashes match the worker's hash profile.
    pub hash_check: HashCheck,
    /// See [`IndexReader::accepts_reports`].
    pub accepts_reports: bool,
}

impl Node {
    /// Returns the workers that hold a prefix of the prompt, with its length.
    ///
    /// # Errors
    /// Returns an error if the query contradicts itself.
    pub fn find(&self, query: &Query<'_>, options: FindOptions) -> Result<FindResult, QueryError> {
        let started = Instant::now();
        let FindOptions { group_rollup, counted } = options;
        let unfiltered;
        let effective = if group_rollup {
            unfiltered = Query { top_k: None, min_blocks: 0, ..query.clone() };
            &unfiltered
        } else {
            query
        };
        let hot_sample = self.hot.sample(query.tenant);
        let ((matches, no_match), hash_us) =
            self.run_query(effective, PreparedQuery::new, |prepared, reader, scratch| {
                let found = prepared.find(reader, scratch);
                if let Some(sample) = hot_sample {
                    self.hot.record(sample, query, prepared.held_prefix(reader, scratch));
                }
                let is_miss = found.workers.first().is_none_or(|best| best.matched_tokens == 0);
                (found, if is_miss { NoMatch::of(reader, query) } else { None })
            })?;
        let sample = counted.and_then(|context| self.count_query(effective, &matches.workers, context));
        let health = self.health_lookup();
        let trusted = |matched: WorkerMatch| {
            let trust = Trust::evaluate(&matched.stream, health(matched.stream_id()));
            TrustedMatch { matched, trust }
        };
        let mut workers: Vec<TrustedMatch> = matches.workers.into_iter().map(trusted).collect();
        drop(health);
        let groups = if group_rollup { best_of_groups(&workers) } else { Vec::new() };
        if group_rollup {
            workers.retain(|worker| worker.matched.matched_blocks >= query.min_blocks);
            workers.truncate(query.top_k.unwrap_or(usize::MAX));
        }
        let best = workers.iter().map(|worker| worker.matched.matched_tokens).max().unwrap_or(0);
        let states = workers.iter().map(|worker| worker.trust.state);
        self.metrics.record_answer(matches.prompt_tokens as u64, best as u64, states);
        if let Some(reason) = &no_match {
            self.metrics.record_no_match(reason);
        }
        Ok(FindResult {
            no_match,
            prompt_tokens: matches.prompt_tokens,
            workers,
            groups,
            sample,
            hash_us,
            walk_us: micros_since(started).saturating_sub(hash_us),
        })
    }

    /// Returns where the match of each worker ends, and why.
    ///
    /// # Errors
    /// Returns an error if the query contradicts itself.
    pub fn explain(&self, query: &Query<'_>) -> Result<ExplainResult, QueryError> {
        let started = Instant::now();
        let ((explanation, no_match), hash_us) =
            self.run_query(query, PreparedQuery::for_explain, |prepared, reader, scratch| {
                (prepared.explain(reader, scratch), NoMatch::of(reader, query))
            })?;
        let health = self.health_lookup();
        let trusted = |worker: WorkerExplanation| {
            let trust = Trust::evaluate(&worker.matched.stream, health(worker.matched.stream_id()));
            (worker, trust)
        };
        Ok(ExplainResult {
            no_match,
            prompt_tokens: explanation.prompt_tokens,
            workers: explanation.workers.into_iter().map(trusted).collect(),
            hash_us,
            walk_us: micros_since(started).saturating_sub(hash_us),
        })
    }

    /// Returns the cost of a query that is prepared by `prepare`, without running it.
    pub(crate) fn cost<'q>(
        &self,
        query: &'q Query<'q>,
        prepare: Prepare<'q>,
    ) -> Result<QueryCost, QueryError> {
        let index = self.index.read();
        Ok(prepare(&index.reader(), query)?.cost(&index.reader()))
    }

    /// Returns the prefixes that this node's queries contain most often, for each tenant that `is_visible` accepts.
    #[must_use]
    pub fn hot_prefixes(&self, is_visible: impl Fn(&str) -> bool) -> Vec<HotTenant> {
        self.hot.list(is_visible)
    }

    /// Returns every registered worker with its streams, sorted by worker id.
    #[must_use]
    pub fn list_workers(&self) -> Vec<ListedWorker> {
        let indexed: Vec<_> = self.index.read().reader().workers().collect();
        let known = self.registered_workers().into_iter();
        known
            .map(|known| {
                let found = indexed.binary_search_by(|w| w.worker.id.cmp(&known.definition.spec.id)).ok();
                let indexed = found.and_then(|at| indexed.get(at)).map_or(&[][..], |w| w.streams.as_slice());
                let report = self.engine_report(&known.definition.spec.id);
                // A new lookup for each worker, so that queries do not wait for the whole list.
                let mut listed = listed_worker(known, report, indexed, &self.health_lookup());
                for stream in
                    listed.streams.iter_mut().filter(|stream| stream.trust.state == TrustState::Rebuilding)
                {
                    let id = StreamId { worker: listed.definition.spec.id.clone(), dp_rank: stream.dp_rank };
                    stream.accepts_reports = self.index.read().reader().accepts_reports(&id);
                }
                listed
            })
            .collect()
    }

    /// Returns the index's namespaces without their adapters, each once.
    pub(crate) fn base_namespaces(&self) -> BTreeSet<Namespace> {
        let index = self.index.read();
        let without_adapter = |namespace: &Namespace| Namespace { lora: None, ..namespace.clone() };
        index.reader().all_namespaces().map(without_adapter).collect()
    }

    /// Returns all metrics in the Prometheus text format. Sizes and stream states are current.
    pub(crate) fn render_metrics(&self, others: &[Registry]) -> String {
        let streams = self.list_workers().into_iter().flat_map(|listed| {
            let worker = listed.definition.spec.id;
            let gauges = move |stream: ListedStream| StreamGauges {
                worker: escape_label(worker.as_str()),
                dp_rank: stream.dp_rank.0,
                trust: stream.trust,
                hash_check: stream.hash_check,
            };
            listed.streams.into_iter().map(gauges)
        });
        let (streams, usage) = (streams.collect::<Vec<_>>(), self.usage());
        self.metrics.set_index_cap(self.index_cap());
        self.metrics.render(&self.stats(), &usage.tenants, &streams, self.ingest.counters(), others)
    }

    /// Prepares a query, hashes its prompt and calls `answer`. The index is not locked while a long prompt is hashed.
    /// Also returns the microseconds spent hashing.
    pub(super) fn run_query<'q, A>(
        &self,
        query: &'q Query<'q>,
        prepare: Prepare<'q>,
        answer: impl FnOnce(&mut PreparedQuery<'q>, &IndexReader<'_>, &mut Scratch) -> A,
    ) -> Result<(A, u64), QueryError> {
        let index = self.index.read();
        let mut prepared = prepare(&index.reader(), query)?;
        let locked = (!prepared.is_long()).then_some(index);
        let started = Instant::now();
        prepared.hash();
        let hash_us = micros_since(started);
        let index = locked.unwrap_or_else(|| self.index.read());
        Ok((SCRATCH.with_borrow_mut(|scratch| answer(&mut prepared, &index.reader(), scratch)), hash_us))
    }
}

fn listed_worker(
    RegisteredWorker { definition, drained, .. }: RegisteredWorker,
    report: Option<Arc<EngineReport>>,
    indexed: &[(DpRank, StreamStamp, usize)],
    health: &impl Fn(StreamRef<'_>) -> StreamHealth,
) -> ListedWorker {
    let sourced = definition.streams.iter().map(|source| source.dp_rank);
    let mut ranks: Vec<DpRank> = sourced.chain(indexed.iter().map(|(rank, _, _)| *rank)).collect();
    ranks.sort_unstable();
    ranks.dedup();
    let stream = |dp_rank: DpRank| {
        let stream = StreamRef { worker: &definition.spec.id, dp_rank };
        let known = indexed.iter().find(|(rank, _, _)| *rank == dp_rank);
        let (stamp, blocks) = known.map(|(_, stamp, held)| (*stamp, *held)).unwrap_or_default();
        let source = definition.streams.iter().find(|source| source.dp_rank == dp_rank).cloned();
        let health = health(stream);
        let trust = Trust::evaluate(&stamp, health);
        ListedStream { dp_rank, source, trust, blocks, hash_check: health.hash_check, accepts_reports: false }
    };
    let streams = ranks.into_iter().map(stream).collect();
    ListedWorker { definition, streams, drained, report }
}

/// Prepares a query for matching or explaining.
type Prepare<'q> = fn(&IndexReader<'_>, &'q Query<'q>) -> Result<PreparedQuery<'q>, QueryError>;

fn micros_since(started: Instant) -> u64 {
    u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX)
}

thread_local! {
    /// Buffers that the queries of a thread reuse.
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}
