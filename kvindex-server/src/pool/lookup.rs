//! Finds the part of a prompt that a pool (a shared Mooncake store) holds, and how far it extends
//! each worker's match. Blocks are looked up at the pool's metadata server, the *master*.
//!
//! A lookup proceeds in growing steps, and ends at the first miss. It reads every key of a block,
//! because engines do not group their keys by default.

use kvindex_core::internal::EngineRole;
use kvindex_core::internal::mirror::{Digest, HashProfile};
use kvindex_core::{Query, WorkerMatch};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::hashes::PromptHashes;
use super::master::{Master, SegmentHosts};
use super::{Pool, PoolState, PoolStateKind};
use crate::config::{HASH_PLACEHOLDER, KeyTemplates};
use crate::pool::hashes::KeyError;
use crate::pool::master::MasterError;

/// How long the master's response for a block is cached.
const MAX_AGE: Duration = Duration::from_secs(1);
/// Number of keys in the first step of a lookup, where most prompts miss. Each further step
/// requests four times as many.
const FIRST_STEP_KEYS: usize = 64;
const MAX_STEP_KEYS: usize = 1024;

/// Why a pool's content is unknown for one prompt.
#[derive(Debug, thiserror::Error)]
enum LookupError {
    #[error(transparent)]
    Keys(#[from] KeyError),
    #[error(transparent)]
    Master(#[from] MasterError),
}

/// Cache of the master's recent responses, keyed by block digest.
pub(super) type BlockCache = quick_cache::sync::Cache<Digest, PoolBlock>;

/// The master's answer about a block.
#[derive(Debug, Clone)]
pub(super) struct PoolBlock {
    asked_at: Instant,
    /// Hosts that store at least one of the block's keys; `None` if any key is missing.
    hosts: Option<Arc<SegmentHosts>>,
}

/// A prompt, ready for a lookup in its model's pool.
#[derive(Debug)]
pub(crate) struct PoolLookup {
    pool: Arc<Pool>,
    began: Instant,
    /// The master and the prompt, or why the lookup cannot run.
    input: Result<(Arc<Master>, PromptHashes), LookupError>,
}

/// The result of a lookup.
#[derive(Debug)]
pub(crate) struct PoolAnswer {
    pool: Arc<Pool>,
    pub(crate) state: PoolState,
    /// The part of the prompt that the pool holds; `None` if the state is unknown.
    pub(crate) content: Option<PoolContent>,
}

/// The part of a prompt that a pool holds.
#[derive(Debug, Default)]
pub(crate) struct PoolContent {
    /// Token ranges that the pool holds. The first range starts at 0 and may be empty.
    ranges: Vec<Range<usize>>,
    /// Length of the prefix in each host's memory, in tokens.
    pub(crate) hosts: BTreeMap<Arc<str>, usize>,
    /// Age of the oldest response from the master, cached or new, that the lookup used.
    pub(crate) age: Duration,
}

impl PoolContent {
    /// Returns the end of the stored token range that contains `start`, or `start` if there is
    /// none.
    pub(crate) fn end_from(&self, start: usize) -> usize {
        end_from(&self.ranges, start)
    }
}

impl PoolAnswer {
    pub(crate) fn pool_id(&self) -> &str {
        &self.pool.config.id
    }

    /// Returns the tokens that a worker need not compute; `None` if that is unknown or it does not
    /// use the pool.
    pub(crate) fn reachable_tokens(&self, worker: &WorkerMatch) -> Option<usize> {
        let local_tokens = worker.local_tokens();
        let start = self.pool.start_token(role_name(worker), local_tokens)?;
        Some(self.content.as_ref()?.end_from(start).max(local_tokens))
    }

    /// Converts the answer into the form that a scheduler uses; `None` if the pool's content is
    /// unknown.
    pub(crate) fn into_reach(self) -> Option<PoolReach> {
        let mut roles = vec![
            EngineRole::Aggregate,
            EngineRole::Prefill,
            EngineRole::Decode,
        ];
        roles.retain(|role| self.pool.is_used_by(role.name()));
        Some(PoolReach {
            roles,
            start: self.pool.lookup_start(),
            ranges: self.content?.ranges,
        })
    }
}

/// The part of a prompt that engines can load from a pool. May be sent to the model's scheduling
/// node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PoolReach {
    /// The worker roles (aggregate, prefill or decode) that use the pool.
    pub(crate) roles: Vec<EngineRole>,
    start: LookupStart,
    /// Token ranges that the pool holds, as in [`PoolContent`].
    ranges: Vec<Range<usize>>,
}

impl PoolReach {
    /// Returns the number of tokens that an engine need not compute, given the pool and its own
    /// match of `local_tokens`.
    pub(crate) fn tokens_with(&self, local_tokens: usize) -> usize {
        end_from(&self.ranges, self.start.token(local_tokens)).max(local_tokens)
    }
}

/// Where an engine starts its own lookup in a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum LookupStart {
    FirstToken,
    AfterOwnMatch,
}

impl LookupStart {
    fn token(self, local_tokens: usize) -> usize {
        match self {
            Self::FirstToken => 0,
            Self::AfterOwnMatch => local_tokens,
        }
    }
}

fn end_from(ranges: &[Range<usize>], start: usize) -> usize {
    let range = ranges.iter().find(|range| range.contains(&start));
    range.map_or(start, |range| range.end)
}

fn role_name(worker: &WorkerMatch) -> &'static str {
    EngineRole::from_label(worker.worker.role.as_deref()).name()
}

impl PoolLookup {
    pub(super) fn new(pool: &Arc<Pool>, query: &Query<'_>) -> Self {
        let began = Instant::now();
        let config = &pool.config;
        let input = pool
            .leader()
            .map_err(LookupError::Master)
            .and_then(|master| {
                Ok((
                    master,
                    PromptHashes::new(&config.hash_profile, config.block_size, query)?,
                ))
            });
        Self {
            pool: Arc::clone(pool),
            began,
            input,
        }
    }

    /// Looks up the prompt within the pool's timeout, and within `wait_limit`.
    pub(crate) async fn run(
        self,
        workers: Vec<&WorkerMatch>,
        wait_limit: Option<Duration>,
    ) -> PoolAnswer {
        let Self { pool, began, input } = self;
        // Leave 30% of the timeout for timer delay, the index query and the response.
        let timeout = (pool.config.timeout * 7 / 10).min(wait_limit.unwrap_or(Duration::MAX));
        let starts = workers
            .into_iter()
            .filter_map(|worker| pool.start_token(role_name(worker), worker.local_tokens()))
            .chain([0])
            .collect();
        let lookup = async {
            let (master, mut hashes) = input?;
            let content = tokio::time::timeout_at(
                (began + timeout).into(),
                pool.content(&master, &mut hashes, starts),
            )
            .await;
            content.map_err(|_| {
                master.error(format!("the lookup did not finish within {timeout:.0?}"))
            })?
        };
        let (state, content) = match lookup.await {
            Ok(content) => (pool.state_when_answered(), Some(content)),
            Err(error) => (PoolState::Unknown(error.to_string()), None),
        };
        pool.lookups[PoolStateKind::from(&state) as usize].inc();
        PoolAnswer {
            pool,
            state,
            content,
        }
    }
}

impl Pool {
    /// Returns the token at which a worker's engine starts its own lookup; `None` if it does not
    /// use the pool.
    fn start_token(&self, role: &str, local_tokens: usize) -> Option<usize> {
        self.is_used_by(role)
            .then(|| self.lookup_start().token(local_tokens))
    }

    fn is_used_by(&self, role: &str) -> bool {
        let roles = &self.config.roles;
        roles.is_empty() || roles.iter().any(|listed| listed == role)
    }

    fn lookup_start(&self) -> LookupStart {
        match self.config.hash_profile {
            HashProfile::Vllm(_) => LookupStart::FirstToken,
            HashProfile::Sglang(_) => LookupStart::AfterOwnMatch,
        }
    }

    /// Returns the key templates that the engines use. If several variants are possible, the first
    /// prompt found in the pool selects one.
    async fn templates(
        &self,
        master: &Master,
        hashes: &mut PromptHashes,
    ) -> Result<Option<&KeyTemplates>, LookupError> {
        if self.templates.get().is_none()
            && let Some(first_block) = hashes.digests(0..1).await?.first()
        {
            let _permit = self.open_lookups.acquire().await;
            self.keys_sent.inc_by(self.variants.len() as u64);
            if let Some(found) = master.find_variant(&self.variants, first_block).await? {
                self.templates.get_or_init(|| found.clone());
            }
        }
        Ok(self.templates.get())
    }

    /// Finds the pool's consecutive blocks from each token position in `starts`.
    async fn content(
        &self,
        master: &Master,
        hashes: &mut PromptHashes,
        starts: BTreeSet<usize>,
    ) -> Result<PoolContent, LookupError> {
        let size = self.config.block_size;
        let mut content = PoolContent::default();
        let Some(templates) = self.templates(master, hashes).await? else {
            return Ok(content);
        };
        let mut scan = PoolScan {
            pool: self,
            templates,
            master,
            oldest: Instant::now(),
        };
        for first in starts.into_iter().map(|start| start / size) {
            if content
                .ranges
                .last()
                .is_some_and(|range| first * size <= range.end)
            {
                continue;
            }
            let blocks = scan.prefix(hashes, first).await?;
            content
                .ranges
                .push(first * size..(first + blocks.len()) * size);
            if let (0, Some(hosts)) = (first, blocks.first()) {
                let tokens = |host| {
                    blocks
                        .iter()
                        .take_while(|hosts| hosts.contains(host))
                        .count()
                        * size
                };
                content.hosts = hosts
                    .iter()
                    .map(|host| (Arc::clone(host), tokens(host)))
                    .collect();
            }
        }
        content.age = scan.oldest.elapsed();
        Ok(content)
    }
}

/// State shared by the requests of one lookup.
struct PoolScan<'a> {
    pool: &'a Pool,
    templates: &'a [String],
    master: &'a Master,
    /// Request time of the oldest response from the master, cached or new, that the lookup used.
    oldest: Instant,
}

impl PoolScan<'_> {
    /// Returns the hosts of each block from block `first` on, until one is missing.
    async fn prefix(
        &mut self,
        hashes: &mut PromptHashes,
        first: usize,
    ) -> Result<Vec<Arc<SegmentHosts>>, LookupError> {
        let mut blocks = Vec::new();
        let mut end = first;
        let mut keys = FIRST_STEP_KEYS;
        while first + blocks.len() == end {
            let start = end;
            end += keys.div_ceil(self.templates.len());
            let digests = hashes.digests(start..end).await?;
            blocks.extend(self.step(&digests).await?);
            keys = (keys * 4).min(MAX_STEP_KEYS);
        }
        Ok(blocks)
    }

    /// Looks up blocks in the cache as far as possible, then at the master.
    async fn step(&mut self, digests: &[Digest]) -> Result<Vec<Arc<SegmentHosts>>, LookupError> {
        let pool = self.pool;
        let now = Instant::now();
        let mut blocks = Vec::new();
        let cached = |digest: &Digest| {
            pool.cache
                .get(digest)
                .filter(|block| now < block.asked_at + MAX_AGE)
        };
        for block in digests.iter().map_while(cached) {
            self.oldest = self.oldest.min(block.asked_at);
            let Some(hosts) = block.hosts else {
                return Ok(blocks);
            };
            blocks.push(hosts);
        }
        let uncached = &digests[blocks.len()..];
        if uncached.is_empty() {
            return Ok(blocks);
        }
        let _permit = pool.open_lookups.acquire().await;
        let keys: Vec<String> = uncached
            .iter()
            .flat_map(|digest| block_keys(digest, self.templates))
            .collect();
        pool.keys_sent.inc_by(keys.len() as u64);
        for (digest, located) in uncached.iter().zip(
            self.master
                .locate(&keys)
                .await?
                .chunks(self.templates.len()),
        ) {
            let hosts = located.iter().all(Option::is_some).then(|| {
                let distinct: BTreeSet<_> = located.iter().flatten().flatten().collect();
                Arc::new(distinct.into_iter().cloned().collect())
            });
            pool.cache.insert(
                *digest,
                PoolBlock {
                    asked_at: now,
                    hosts: hosts.clone(),
                },
            );
            let Some(hosts) = hosts else { break };
            pool.has_found_block.store(true, Ordering::Relaxed);
            blocks.push(hosts);
        }
        Ok(blocks)
    }
}

/// Returns the keys of a block.
pub(super) fn block_keys(digest: &Digest, templates: &[String]) -> impl Iterator<Item = String> {
    let hash = digest.to_string();
    templates
        .iter()
        .map(move |template| template.replace(HASH_PLACEHOLDER, &hash))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use kvindex_net::{ConnectionBudget, HostPort};

    /// The test fills the response cache beforehand, so the master is never called.
    #[tokio::test]
    async fn lookup_hashes_only_as_far_as_it_gets() {
        let file = "[[pools]]\nid = 'a'\nmodel = 'm'\nmasters = ['http://h']\nblock_size = 16\n\
                    keys = { templates = ['{hash}'] }\nhash_profile = { algorithm = 'sha256' }\n";
        let config = Config::from_toml(file).unwrap();
        let pool = Pool::new(&config.pools[0], ConnectionBudget::default());
        let master = Master::new(
            HostPort::parse("127.0.0.1:1").unwrap(),
            ConnectionBudget::default(),
        );
        let tokens: Vec<_> = (0..1_000_000).collect();
        let query = Query::tokens("m", &tokens);
        let prompt = || PromptHashes::new(&pool.config.hash_profile, 16, &query).unwrap();
        let first_step = FIRST_STEP_KEYS.div_ceil(pool.variants[0].len());
        for (stored, hashed) in [(0, first_step), (first_step + 1, 5 * first_step)] {
            let digests = prompt().digests(0..stored + 1).await.unwrap();
            for (block, digest) in digests.into_iter().enumerate() {
                let answer = PoolBlock {
                    // A future timestamp, so that the entry cannot expire on a stalled machine.
                    asked_at: Instant::now() + Duration::from_secs(3_600),
                    hosts: (block < stored).then(Arc::default),
                };
                pool.cache.insert(digest, answer);
            }
            let mut hashes = prompt();
            let content = pool
                .content(&master, &mut hashes, [0].into())
                .await
                .unwrap();
            assert_eq!(content.end_from(0), stored * 16);
            assert_eq!(hashes.hashed_blocks(), hashed);
        }
    }
}
