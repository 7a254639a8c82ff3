//! Recovers the prefixes that an engine cached while the index missed its events.
//!
//! A shared system prompt is never evicted, so the engine never announces it again. Every later
//! block descends from it, and would be an orphan: a block whose parent the index lacks. But
//! queries contain the missing tokens. Some queries are therefore *sampled*, and their block hashes
//! are kept in a table as *chains*. The engine's next store event that extends such a prefix proves
//! that it is cached. For example, the index has missed the blocks A and B:
//!
//! ```text
//!   a router asks about A B C        the sample is hashed as the engine would: a, b, c
//!   the engine stores c, parent b    b is in the table, and the index lacks A and B
//!   the batch that is applied        stored [a b], recovered; then stored [c], parent b
//! ```
//!
//! While a request stores a block, the engine keeps the request's whole prefix cached, so the
//! inserted store event is correct at that position in the log. That is true only on the device,
//! and only for full attention. An old or wrong sample is harmless, because a chain is used only
//! after the engine has announced one of its hashes. The inserted store means "at least one copy",
//! and never adds a further one.
//!
//! SGLang's router sends engine hashes in place of tokens. Those are sampled as they are, and their
//! blocks are inserted without tokens. The engine's event then proves only the last of them, so the
//! index keeps them out of all matches by tokens.
//!
//! Samples also place *partial blocks*, with which a hit of some Mamba hybrids can end inside a
//! block of full attention. Their events have only the last tokens, and many prompts end alike, so
//! only the engine hash identifies the prompt. Such a stream needs samples as long as it runs.
//!
//! Samples and chains are not part of the index. Replicas receive the inserted stores through the
//! log.
//!
//! Only a shard's leader inserts, and a router may query any node. So nodes send each other the
//! hashes of their samples, but never token ids. A sample helps only if it reaches the leader
//! before the engine's store does, and a lost or late one only delays recovery. The stream stays
//! partial, because recovery proves that blocks are present, never that none is missing.
//!
//! # Variants that make a match too long
//!
//! Each has a test in `recovery_test.rs`.
//!
//! 1. A query finds a waiting orphan, and its prefix is committed some batches later. A removal can
//!    come between, and the false block is then never removed.
//! 2. The same without a delay. With offloading, vLLM can evict a parent before its child.
//! 3. Any held descendant counts as proof. That fails for the same reason.
//! 4. A block of any tier or group counts as proof. Such blocks outlive the device's prefix.
//! 5. Window and Mamba groups are filled too. They keep only some blocks.
//! 6. The inserted store counts as a further copy. One removal then does not remove the block.
//! 7. A model with only a sliding window is recovered. A running request frees its early blocks.
//!
//! Events show the last case only from vLLM 0.22 on. For earlier releases, a recovered match has
//! the doubt `assumed_full_attention`, unless the worker's groups are registered.
//!
//! Recognising an orphan by its tokens would also serve engines with unknown seeds. But it guesses
//! wrongly if the same document follows different system prompts.

mod chain;
#[cfg(test)]
mod histories_test;
mod insertion;
#[cfg(test)]
mod partial_test;
#[cfg(test)]
mod recovery_test;
#[cfg(test)]
mod rig_test;
mod sample;
mod table;

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use kvindex_core::command::Changes;
use kvindex_core::internal::SampleNeed;
use kvindex_core::query::Lengths;
use kvindex_core::{KvIndex, Prompt, Query, StreamHasher, StreamId, Tier, WorkerSpec};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::counters::Counter;
use chain::Chain;
pub use chain::HashSettings;
pub use sample::Sample;
use sample::{HashBudget, HashRate, MAX_SAMPLE_BLOCKS, MIN_BLOCK_COST, SampledPrompt, TokenSample};
use table::ChainTable;

/// Capacity of all tenants' chain tables together, in blocks: 16 seconds of samples from three
/// nodes at the maximum hashing rate, or 19 with partial blocks of 128 tokens. They take 37 MB; above 458,752 blocks, the hash map would
/// double.
const MAX_TABLE_BLOCKS: usize = 450_000;
/// Maximum number of samples per tenant that wait to be hashed.
const MAX_WAITING_SAMPLES: usize = 16;

/// The sampled queries of one index, and the engine hashes of their prompts.
///
/// The caller [offers](Self::offer) each query for sampling, and runs one task that
/// [hashes](Self::hash) the [samples](Self::next_sample). The tenants that need samples have equal
/// shares of the hashing budget and of the chain table, so one tenant's queries never displace
/// another's.
#[derive(Debug, Default)]
pub struct PrefixRecovery {
    tenants: RwLock<BTreeMap<String, Arc<TenantState>>>,
    /// Number of tenants that needed samples when chains were last added.
    shares: AtomicUsize,
    /// Whether any chain was ever added. Until then, checking this flag is the only cost per batch.
    has_chains: AtomicBool,
    sample_queued: Notify,
    counters: SampleCounters,
}

/// Counts the queries of models that need samples.
#[derive(Debug, Default)]
pub struct SampleCounters {
    /// Queries that were taken as samples.
    pub queued: Counter,
    /// Queries that the budget or the queue had no room for.
    pub skipped: Counter,
    /// Samples that were hashed.
    pub hashed: Counter,
}

#[derive(Debug, Default)]
struct TenantState {
    budget: HashBudget,
    waiting: Mutex<VecDeque<Sample>>,
    table: RwLock<ChainTable>,
    /// The models for which any node has sampled a query.
    sampled_models: Mutex<BTreeSet<String>>,
}

/// The hashes of one sample, which the nodes of a cluster send to each other. They contain no token
/// ids.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SampledChains {
    tenant: String,
    model: String,
    chains: Vec<Chain>,
}

impl PrefixRecovery {
    /// Queues a query as a sample if it has tokens, a stream of its model needs samples, and
    /// the budget allows. `lengths` returns the query's matches, and is called only while the
    /// budget is short. O(shards); a sample's tokens are copied.
    pub fn offer<L: Borrow<Lengths>>(
        &self,
        index: &KvIndex,
        query: &Query<'_>,
        lengths: impl FnOnce() -> L,
    ) {
        let Prompt::Tokens {
            tokens,
            salt,
            items,
            ..
        } = query.prompt
        else {
            return;
        };
        let longest_match = || {
            let lengths = lengths();
            let on_device = lengths.borrow().up_to(&Tier::Device);
            on_device.map(|(_, tokens)| tokens).max().unwrap_or(0)
        };
        if let Some(need) = self.admit(index, query, tokens.len(), longest_match) {
            let sample = TokenSample::new(query, tokens, salt, items);
            self.enqueue(query, SampledPrompt::Tokens(sample), need);
        }
    }

    /// Like [`offer`](Self::offer), for a query by SGLang's engine hashes. Nothing proves these
    /// hashes, so their blocks are recovered only for other queries by engine hashes.
    pub fn offer_engine_hashes(&self, index: &KvIndex, query: &Query<'_>, matched_tokens: usize) {
        let Prompt::EngineHashes(hashes) = query.prompt else {
            return;
        };
        let hashes = &hashes[..hashes.len().min(MAX_SAMPLE_BLOCKS)];
        let size = hashes.len() * MIN_BLOCK_COST;
        if let Some(need) = self.admit(index, query, size, || matched_tokens) {
            self.enqueue(query, SampledPrompt::EngineHashes(hashes.to_vec()), need);
        }
    }

    /// Decides whether to sample a query of `size` tokens, and if so, charges the budget and
    /// returns the reason.
    fn admit(
        &self,
        index: &KvIndex,
        query: &Query<'_>,
        size: usize,
        longest_match: impl FnOnce() -> usize,
    ) -> Option<SampleNeed> {
        if size == 0 {
            return None;
        }
        let need = index.internal().sample_need(query.tenant, query.model)?;
        let tenant = self.tenant(query.tenant);
        let has_room = tenant.waiting.lock().len() < MAX_WAITING_SAMPLES;
        // After missed events, a miss has the most to recover. A partial block follows any prompt.
        let is_urgent =
            || need == SampleNeed::PartialBlocks || 2 * longest_match() <= query.prompt_tokens();
        let shares = self.shares();
        let rate = HashRate { need, shares };
        let cost = sample::advance_cost(size);
        if !has_room || !tenant.budget.try_charge(cost, rate, is_urgent) {
            self.counters.skipped.add(1);
            return None;
        }
        self.counters.queued.add(1);
        Some(need)
    }

    fn enqueue(&self, query: &Query<'_>, prompt: SampledPrompt, need: SampleNeed) {
        let sample = Sample {
            tenant: query.tenant.to_owned(),
            model: query.model.to_owned(),
            prompt,
            need,
        };
        let tenant = self.tenant(query.tenant);
        tenant.sampled_models.lock().insert(sample.model.clone());
        tenant.waiting.lock().push_back(sample);
        self.sample_queued.notify_one();
    }

    /// Returns true if a query for a model was sampled since its tenant began to miss events.
    pub fn has_samples(&self, tenant: &str, model: &str) -> bool {
        let tenants = self.tenants.read();
        tenants
            .get(tenant)
            .is_some_and(|tenant| tenant.sampled_models.lock().contains(model))
    }

    /// Waits for a sample. Only one task may call it. Cancel safe.
    pub async fn next_sample(&self) -> Sample {
        loop {
            if let Some(sample) = self.try_next_sample() {
                return sample;
            }
            self.sample_queued.notified().await;
        }
    }

    /// Returns a sample if one is waiting.
    pub fn try_next_sample(&self) -> Option<Sample> {
        let tenants = self.tenants.read();
        tenants
            .values()
            .find_map(|tenant| tenant.waiting.lock().pop_front())
    }

    /// Hashes a sample in each way that the engines that need samples may use, and adds the chains
    /// to the table. Returns them for other nodes; `None` if there are none. Takes up to 1 µs for
    /// each block and chain.
    pub fn hash(
        &self,
        index: &KvIndex,
        sample: &Sample,
        settings: impl Fn(&WorkerSpec) -> HashSettings,
    ) -> Option<SampledChains> {
        let streams = index
            .internal()
            .sampled_streams(&sample.tenant, &sample.model);
        let shares = self.update_shares(index);
        // Leave half of the table to earlier samples, whose requests may still wait at their
        // engines.
        let max_blocks = MAX_SAMPLE_BLOCKS.min(MAX_TABLE_BLOCKS / shares / 2);
        let chains = match &sample.prompt {
            SampledPrompt::Tokens(tokens) => {
                chain::hash_tokens(tokens, &streams, settings, max_blocks)
            }
            SampledPrompt::EngineHashes(hashes) => vec![Chain::from_caller(hashes, max_blocks)],
        };
        let cost = sample::remaining_cost(sample, streams.len(), &chains);
        let need = sample.need;
        let budget = &self.tenant(&sample.tenant).budget;
        budget.charge(cost, HashRate { need, shares });
        let sampled = (!chains.is_empty()).then(|| SampledChains {
            tenant: sample.tenant.clone(),
            model: sample.model.clone(),
            chains,
        });
        if let Some(sampled) = &sampled {
            self.store(sampled.clone(), shares);
        }
        self.counters.hashed.add(1);
        sampled
    }

    /// Returns the counts of sampled queries.
    pub fn counters(&self) -> &SampleCounters {
        &self.counters
    }

    /// Adds the chains that another node has computed. O(their blocks).
    pub fn add(&self, index: &KvIndex, sampled: SampledChains) {
        self.store(sampled, self.update_shares(index));
    }

    /// Finds the store events whose prefix must be cached but is missing from the index, and
    /// inserts a store event for that prefix before each. Returns the number inserted. Also inserts
    /// the positions of partial blocks. `hasher` must have hashed `changes`. The index may lag behind the stream, which only causes a
    /// redundant or delayed insertion.
    pub fn insert_prefixes(
        &self,
        index: &KvIndex,
        stream: &StreamId,
        hasher: &StreamHasher,
        changes: &mut Changes,
    ) -> usize {
        if !self.has_chains.load(Ordering::Relaxed) {
            return 0;
        }
        let Some(sampled) = index.internal().sampled_stream(stream) else {
            return 0;
        };
        let Some(tenant) = self.tenants.read().get(&sampled.worker.tenant).cloned() else {
            return 0;
        };
        let insertion = insertion::Insertion {
            index,
            stream,
            sampled: &sampled,
            hasher,
            table: &tenant.table,
        };
        insertion.apply(changes)
    }

    fn store(&self, sampled: SampledChains, shares: usize) {
        let tenant = self.tenant(&sampled.tenant);
        tenant.sampled_models.lock().insert(sampled.model);
        for chain in sampled.chains {
            tenant
                .table
                .write()
                .insert(chain, MAX_TABLE_BLOCKS / shares);
        }
        self.has_chains.store(true, Ordering::Relaxed);
    }

    fn tenant(&self, name: &str) -> Arc<TenantState> {
        if let Some(tenant) = self.tenants.read().get(name) {
            return Arc::clone(tenant);
        }
        Arc::clone(self.tenants.write().entry(name.to_owned()).or_default())
    }

    fn shares(&self) -> usize {
        self.shares.load(Ordering::Relaxed).max(1)
    }

    /// Divides the table among the tenants that need samples now, and returns their number.
    fn update_shares(&self, index: &KvIndex) -> usize {
        let recovering = index.internal().tenants_needing_samples();
        let shares = recovering.len().max(1);
        self.shares.store(shares, Ordering::Relaxed);
        self.tenants
            .write()
            .retain(|name, _| recovering.contains(name));
        for tenant in self.tenants.read().values() {
            tenant.table.write().trim(MAX_TABLE_BLOCKS / shares);
        }
        shares
    }
}
