//! Recently routed prompts whose blocks the engine has not reported yet. Without them, two requests with the same long
//! prefix within one prefill time would go to two workers, and both would compute it.
//!
//! This state is local to the client. Nodes and other routers do not see it.

mod answer;
mod chain;

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kvindex_proto::v1;

use crate::routing::Client;
use answer::{Limits, LongerMatch, LongerMatches, Reported};
use chain::Blocks;

/// Value in `doubts` of a match that is based on a routed prompt instead of the engine's events.
pub const SPECULATIVE: &str = "speculative";

/// Maximum number of stored prompts. At a thousand requests per second this covers the last second.
const MAX_PROMPTS: usize = 1_024;

/// Maximum number of stored block hashes: 2 MiB.
const MAX_BLOCKS: usize = 262_144;

/// Assumed tokens per block while the engine's block size is unknown: vLLM's default.
const DEFAULT_BLOCK_SIZE: u32 = 16;

/// The tier that prefill writes to.
const DEVICE: &str = "device";

/// Identifies a routed prompt, for [`Client::not_routed`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Routed(u64);

/// The recently routed prompts.
#[derive(Debug)]
pub(crate) struct Speculations {
    ttl: Duration,
    prompts: Mutex<RoutedPrompts>,
    /// Whether the client's user records routes, so that nodes can expect reports.
    pub(crate) has_routes: AtomicBool,
}

#[derive(Debug, Default)]
struct RoutedPrompts {
    /// Oldest first.
    entries: VecDeque<Entry>,
    blocks: usize,
    next_id: u64,
}

#[derive(Debug)]
struct Entry {
    id: u64,
    namespace: u64,
    block_size: u32,
    /// A hash of each prefix, block by block.
    chain: Vec<u64>,
    /// The row by which the prompt was routed.
    worker: Arc<v1::WorkerMatch>,
    /// Generation of the engine's cache; 0 before its first event.
    generation: u64,
    until: Instant,
    /// Number of leading blocks that the engine has reported since. For these, only its events count, also if they are
    /// removed again.
    confirmed: usize,
}

/// State of a query that [`Speculations::complete`] needs.
#[derive(Debug)]
pub(crate) struct PreparedQuery {
    namespace: u64,
    blocks: Blocks,
    /// Block sizes of the routed prompts that the query may match.
    block_sizes: Vec<u32>,
    limits: Limits,
}

impl Speculations {
    pub(crate) fn new(ttl: Duration) -> Self {
        Self { ttl, prompts: Mutex::default(), has_routes: false.into() }
    }

    pub(crate) fn len(&self) -> usize {
        let mut prompts = self.prompts();
        prompts.expire(Instant::now());
        prompts.entries.len()
    }

    fn insert(&self, scope: u64, prompt: &v1::Prompt, worker: &v1::WorkerMatch) -> Routed {
        let known_size = [worker.block_size, prompt.block_size].into_iter().find(|tokens| *tokens > 0);
        let block_size = known_size.unwrap_or(DEFAULT_BLOCK_SIZE);
        // Hash before taking the lock: prompts may be long, and every call needs the lock.
        let mut entry = Entry {
            id: 0,
            namespace: chain::namespace_hash(scope, prompt),
            block_size,
            chain: Blocks::of(prompt).chain(block_size),
            worker: Arc::new(worker.clone()),
            generation: Reported::from(worker).generation,
            until: Instant::now(),
            confirmed: 0,
        };
        let mut prompts = self.prompts();
        let id = prompts.next_id;
        prompts.next_id += 1;
        // Shorter than a block, or too long to store.
        if entry.chain.is_empty() || entry.chain.len() > MAX_BLOCKS {
            return Routed(id);
        }
        // Set the expiry under the lock, so that entries are sorted by it.
        let now = Instant::now();
        prompts.expire(now);
        prompts.blocks += entry.chain.len();
        (entry.id, entry.until) = (id, now + self.ttl);
        prompts.entries.push_back(entry);
        if prompts.entries.len() > MAX_PROMPTS {
            prompts.drop_oldest();
        }
        while prompts.blocks > MAX_BLOCKS {
            prompts.drop_longest();
        }
        Routed(id)
    }

    fn remove(&self, routed: Routed) {
        self.prompts().retain(|entry| entry.id != routed.0);
    }

    /// Checks whether routed prompts may change the answer to this query. If so, asks for the lengths of all
    /// workers, because the best ones are only known after the routed prompts are added. Also announces reports.
    pub(crate) fn prepare(&self, scope: u64, request: &mut v1::MatchRequest) -> Option<PreparedQuery> {
        request.will_report |= self.has_routes.load(Ordering::Relaxed);
        let prompt = request.prompt.as_ref()?;
        if request.tier.as_ref().is_some_and(|tier| tier != DEVICE) {
            return None;
        }
        if self.prompts().entries.is_empty() {
            return None;
        }
        let namespace = chain::namespace_hash(scope, prompt);
        let block_sizes = self.prompts().block_sizes(namespace);
        if block_sizes.is_empty() {
            return None;
        }
        Some(PreparedQuery {
            namespace,
            blocks: Blocks::of(prompt),
            block_sizes,
            limits: Limits::widen(request),
        })
    }

    /// Adds the routed prompts to a node's answer, and removes those that the engine has reported.
    pub(crate) fn complete(&self, speculated: Option<PreparedQuery>, answer: &mut v1::MatchResponse) {
        let Some(speculated) = speculated else { return };
        // Hash before taking the lock: prompts may be long, and every call needs the lock.
        let chain = |block_size: &u32| (*block_size, speculated.blocks.chain(*block_size));
        let chains: HashMap<u32, Vec<u64>> = speculated.block_sizes.iter().map(chain).collect();
        let (reported, mut longer_matches) = (Reported::by_stream(answer), LongerMatches::new());
        self.prompts().retain(|entry| {
            if entry.namespace != speculated.namespace {
                return true;
            }
            let worker = reported.get(&(entry.worker.worker_id.as_str(), entry.worker.dp_rank)).copied();
            // A prompt routed after the query was prepared may have another block size. It counts from the next query
            // on.
            let (Some(worker), Some(chain)) = (worker, chains.get(&entry.block_size)) else { return true };
            if !entry.may_be_held_by(worker) {
                return false;
            }
            let common = chain::common_prefix_len(chain, &entry.chain);
            if worker.matched_blocks >= common as u64 {
                entry.confirmed = entry.confirmed.max(common);
                return entry.confirmed < entry.chain.len();
            }
            if common > entry.confirmed {
                let stream = (entry.worker.worker_id.clone(), entry.worker.dp_rank);
                let first =
                    LongerMatch { blocks: 0, block_size: entry.block_size, row: Arc::clone(&entry.worker) };
                let longest = longer_matches.entry(stream).or_insert(first);
                longest.blocks = longest.blocks.max(common as u64);
            }
            true
        });
        answer::lengthen(answer, &longer_matches);
        speculated.limits.apply(answer);
    }

    fn prompts(&self) -> MutexGuard<'_, RoutedPrompts> {
        // No code panics while holding the lock.
        self.prompts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entry {
    /// Returns false if the engine has restarted or has another block size than assumed. Updates the generation, which
    /// is unknown before the first event.
    fn may_be_held_by(&mut self, worker: Reported) -> bool {
        let is_same_generation = self.generation == 0 || self.generation == worker.generation;
        self.generation = worker.generation;
        is_same_generation && (worker.block_size == 0 || worker.block_size == self.block_size)
    }
}

impl RoutedPrompts {
    /// Returns the block sizes of the prompts in a namespace.
    fn block_sizes(&mut self, namespace: u64) -> Vec<u32> {
        self.expire(Instant::now());
        let mut sizes: Vec<u32> = self
            .entries
            .iter()
            .filter(|entry| entry.namespace == namespace)
            .map(|entry| entry.block_size)
            .collect();
        sizes.sort_unstable();
        sizes.dedup();
        sizes
    }

    fn expire(&mut self, now: Instant) {
        // All entries have the same TTL, so the oldest expires first.
        while self.entries.front().is_some_and(|oldest| oldest.until <= now) {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        if let Some(oldest) = self.entries.pop_front() {
            self.blocks -= oldest.chain.len();
        }
    }

    /// Drops the oldest of the longest prompts, so that a few long prompts do not displace all others.
    fn drop_longest(&mut self) {
        let longest = self.entries.iter().rev().max_by_key(|entry| entry.chain.len()).map(|entry| entry.id);
        self.retain(|entry| Some(entry.id) != longest);
    }

    fn retain(&mut self, mut keep: impl FnMut(&mut Entry) -> bool) {
        let mut removed = 0;
        self.entries.retain_mut(|entry| {
            let keeps = keep(entry);
            removed += if keeps { 0 } else { entry.chain.len() };
            keeps
        });
        self.blocks -= removed;
    }
}

impl Client {
    /// Records that a prompt was routed to a worker. Until the engine reports the prompt's blocks, or
    /// [`ClientConfig::speculative_ttl`](crate::ClientConfig::speculative_ttl) has passed, answers to this client and
    /// its clones count the blocks as cached there, with [`SPECULATIVE`] in `doubts`.
    ///
    /// - Once an answer shows blocks as cached, only the engine's events count for them, also if they are removed. The
    ///   record is dropped when the engine restarts or the worker is unregistered.
    /// - Prompts only match in the same form: tokens with tokens, hashes with hashes of the same kind; and only with
    ///   the same model, tenant, adapter, salt, items and [scope](Client::scoped).
    /// - At most 1,024 prompts with 262,144 blocks are stored. Too many prompts drop the oldest, too many blocks the
    ///   longest.
    /// - `tiers`, `device_tokens` and `groups` of an answer are not changed. A worker that is among the best `top_k`
    ///   only because of a routed prompt has just the tier `device`.
    /// - For a worker of [`Answer::lengths`](crate::Answer::lengths), pass [`v1::StreamLength::to_match`]. The prompt
    ///   then counts in `lengths`, and adds no row to `workers`.
    /// - If the node has sampled the query, the route is also reported to it; see [`Client::served`].
    ///
    /// ```no_run
    /// use kvindex_client::{Answer, Client, PromptTokens};
    ///
    /// # async fn route(client: Client) {
    /// let prompt = PromptTokens::new("llama", &[101, 102, 103]);
    /// if let Answer::Known(answer) = client.match_tokens(&prompt).await {
    ///     if let Some(worker) = answer.workers.first() {
    ///         let routed = client.routed(prompt.message(), worker);
    ///         # let sent = true;
    ///         // … send the request to the worker …
    ///         if !sent {
    ///             client.not_routed(routed);
    ///         }
    ///     }
    /// }
    /// # }
    /// ```
    pub fn routed(&self, prompt: &v1::Prompt, worker: &v1::WorkerMatch) -> Routed {
        self.report(worker, false, None);
        self.balancer().speculations.insert(self.scope, prompt, worker)
    }

    /// Removes a record of [`Client::routed`], for a request that did not reach the worker.
    pub fn not_routed(&self, routed: Routed) {
        self.balancer().speculations.remove(routed);
    }
}

#[cfg(test)]
mod tests;
