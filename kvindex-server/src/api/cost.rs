//! Estimates the cost of queries. A query's work determines its weight in the rate limits, and its
//! memory counts toward the caller's share of the node's capacity.
//!
//! Work is measured in bytes to hash. Other kinds of work are converted at the rates below.

use kvindex_core::WorkerSpec;
use kvindex_core::internal::QueryCost;
use kvindex_proto::v1;

use super::Api;
use super::arrived::Arrived;
use super::error::ApiError;
use crate::access::{Caller, QueryTurn, Resource};
use crate::node::TrustedMatch;

/// Work of matching one stream and describing it in an answer.
const STREAM_WORK: usize = 1 << 10;

/// Work of one byte that is parsed as JSON, decoded as an event, hashed for a lookup in a shared
/// KV-cache pool, or looked up as an engine hash.
pub(super) const SLOW_BYTE_WORK: usize = 4;

/// Each multiple of this amount of work is charged to the rate limits as one extra query. Matching
/// a prompt of 100,000 tokens against 1,000 engines takes a third of this amount.
const WORK_PER_QUERY: usize = 4 << 20;

/// Memory of a stream's match while a query runs, in bytes.
const MATCH_BYTES: usize = size_of::<TrustedMatch>();

/// Memory of one worker row in an answer, in bytes: the message and its encoding, excluding the
/// worker's description.
const ROW_BYTES: usize = 1 << 10;

/// Memory of one stream in an answer's `lengths`, in bytes, excluding its id and address.
const LENGTH_BYTES: usize = 96;

/// Number of copies of a worker's description to budget per row. They cover the message, and an
/// encoding buffer that doubles as it grows.
const DESCRIPTION_COPIES: usize = 3;

/// Estimated cost of a query.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cost {
    /// Work in bytes to hash.
    pub(super) work: usize,
    /// Memory used while the query runs, in bytes, excluding its answer.
    memory: usize,
}

impl Cost {
    /// Returns the cost of a query. `in_index` is the part that depends on the index.
    pub(super) fn for_query(
        prompt: Option<&v1::Prompt>,
        candidates: &[String],

        in_index: QueryCost,
    ) -> Self {
        let QueryCost {
            hashed_bytes,
            blocks,
            streams,
        } = in_index;
        let prompt_cost = |prompt: &v1::Prompt| {
            let tokens = token_bytes(prompt);
            let slow = 8 * prompt.engine_block_hashes.len();
            // Count at least the bytes of the token ids: if no worker serves the model, nothing is
            // hashed, but receiving the prompt is still work.
            hashed_bytes.max(tokens) + 8 * prompt.sequence_hashes.len() + slow * SLOW_BYTE_WORK
        };
        // Even a short candidate name costs about as much as hashing 16 bytes.
        let candidate_bytes: usize = candidates.iter().map(|name| name.len().max(16)).sum();
        Self {
            work: prompt.map_or(0, prompt_cost) + candidate_bytes + streams * STREAM_WORK,
            memory: 8 * blocks + streams * MATCH_BYTES,
        }
    }

    /// Adds the work of hashing the prompt for a pool.
    pub(super) fn add_pool_lookup(&mut self, prompt: Option<&v1::Prompt>) {
        self.work += prompt.map_or(0, token_bytes) * SLOW_BYTE_WORK;
    }
}

fn token_bytes(prompt: &v1::Prompt) -> usize {
    prompt.token_ids_le.len() + 4 * prompt.token_ids.len()
}

impl Api {
    /// Charges a query's cost to the rate limits. The `guard` middleware already charged the
    /// caller's token for one query.
    pub(super) fn charge_cost(
        &self,
        caller: &Caller,
        tenant: &str,
        cost: Cost,
    ) -> Result<(), ApiError> {
        caller
            .charge_costly(tenant, cost.work / WORK_PER_QUERY)
            .map_err(|limited| self.rate_limited(limited))
    }

    /// Returns the turn that the query has kept. If it gave that up, waits for another, but no
    /// longer than the caller's timeout allows.
    pub(super) async fn query_turn(
        &self,
        caller: &Caller,
        work: usize,
        arrived: Arrived,
    ) -> Result<QueryTurn, ApiError> {
        let budget = caller.budget();
        let turn = match budget.take_turn() {
            Some(turn) => turn,
            None => {
                let waited = self.limiter.turn(budget.account(), arrived.wait_limit());
                waited
                    .await
                    .map_err(|refused| self.no_turn_error(refused))?
            }
        };
        budget.expect_work(work).await;
        Ok(turn)
    }

    /// Runs a query while its memory counts toward the caller's share.
    pub(super) fn with_memory<T>(
        &self,
        caller: &Caller,
        cost: Cost,
        query: impl FnOnce() -> T,
    ) -> Result<T, ApiError> {
        self.take(caller, Resource::AnswerBytes, cost.memory)?;
        let result = query();
        caller.budget().release(Resource::AnswerBytes, cost.memory);
        Ok(result)
    }

    /// Reserves the memory for an answer with these workers, before it is built.
    pub(super) fn reserve_rows<'a>(
        &self,
        caller: &Caller,
        workers: impl Iterator<Item = &'a WorkerSpec>,
    ) -> Result<(), ApiError> {
        let bytes = workers
            .map(|worker| ROW_BYTES + DESCRIPTION_COPIES * description_bytes(worker))
            .sum();
        self.take(caller, Resource::AnswerBytes, bytes)
    }

    /// Reserves the memory for an answer's `lengths`: the message and its encoding.
    pub(super) fn reserve_lengths(
        &self,
        caller: &Caller,
        lengths: &[v1::MatchLength],
    ) -> Result<(), ApiError> {
        let streams = lengths
            .iter()
            .flat_map(|length| length.worker_ids.iter().zip(&length.addresses));
        let bytes = streams
            .map(|(id, address)| LENGTH_BYTES + DESCRIPTION_COPIES * (id.len() + address.len()))
            .sum::<usize>();
        self.take(
            caller,
            Resource::AnswerBytes,
            bytes + lengths.len() * ROW_BYTES,
        )
    }

    /// Acquires a resource from the caller's share. Records an overload refusal if the share is
    /// exceeded.
    pub(super) fn take(
        &self,
        caller: &Caller,
        resource: Resource,
        amount: usize,
    ) -> Result<(), ApiError> {
        Ok(caller
            .budget()
            .take(resource, amount)
            .inspect_err(|_| self.record_overload())?)
    }
}

/// Moves the call off the runtime's threads if it reserved memory for a large answer.
pub(super) async fn expect_encoding(caller: &Caller) {
    caller
        .budget()
        .expect_work(caller.budget().held(Resource::AnswerBytes))
        .await;
}

/// Returns the size in bytes of the strings that are repeated in each of a worker's rows.
fn description_bytes(worker: &WorkerSpec) -> usize {
    let optional = [
        &worker.address,
        &worker.service,
        &worker.role,
        &worker.pd_group,
    ];
    let names = worker.id.as_str().len() + worker.model.len();
    let names = names
        + optional
            .into_iter()
            .flatten()
            .map(String::len)
            .sum::<usize>();
    let pod = worker.pod.as_ref().map_or(0, |pod| {
        pod.namespace.len() + pod.name.len() + pod.uid.len()
    });
    let label = |(key, value): (&String, &String)| size_of::<String>() + key.len() + value.len();
    names + pod + worker.labels.iter().map(label).sum::<usize>()
}
