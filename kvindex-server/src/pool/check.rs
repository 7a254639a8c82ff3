//! Compares the settings of a pool (a shared Mooncake store) with the keys that its master, the
//! metadata server, actually stores for a prompt.
//!
//! The prompt's first block is hashed with each combination of commonly used settings, and the
//! master's keys are searched for these hashes. The matching hash identifies the algorithm, seed
//! and block size. The rest of the key identifies the key format.

use futures_util::future::BoxFuture;
use kvindex_core::Query;
use kvindex_core::internal::mirror::{Digest, HashProfile};
use kvindex_kubernetes::DiscoveryConfig;
use kvindex_net::ConnectionBudget;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::hashes::PromptHashes;
use super::lookup::block_keys;
use super::master::Master;
use crate::config::{HASH_PLACEHOLDER, PoolConfig, PoolKeyForm, PoolKeys};
use crate::pool::master::MasterError;
use kvindex_engines::workers::RawHashProfile;

/// Why [`check`] has no result.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The prompt fills no block.
    #[error("the prompt has {tokens} tokens; it must fill a block of {block_size}")]
    ShortPrompt {
        /// The prompt's length.
        tokens: usize,
        /// The pool's tokens per block.
        block_size: usize,
    },
    /// A call to the pool's master failed.
    #[error(transparent)]
    Master(#[from] MasterError),
}

/// Common values of `PYTHONHASHSEED`.
const SEEDS: [&str; 6] = ["0", "1", "42", "123", "1234", "12345"];

/// The result of [`check`].
#[derive(Debug, Serialize)]
pub struct PoolCheck {
    /// Number of keys in the pool.
    pub key_count: u64,
    /// Whether all keys were searched. Otherwise only `expected` was looked up.
    pub searched: bool,
    /// Keys of the prompt's first block according to the settings. If the settings allow several
    /// key formats and the pool contains the block in none of them, the first format is used.
    pub expected: Vec<String>,
    /// Keys of the prompt's first block in the pool.
    pub found: Vec<String>,
    /// Settings to change, so that `expected` equals `found`.
    pub differences: Vec<PoolDifference>,
}

/// A setting that does not match the pool's keys. `null` stands for a setting without a value.
#[derive(Debug, Serialize)]
pub struct PoolDifference {
    /// Path of the setting, such as `keys.model`.
    pub setting: &'static str,
    /// Value in the configuration.
    pub configured: Value,
    /// Value that the engines use.
    pub actual: Value,
}

/// Checks that one of the pool's masters can be used.
///
/// # Errors
/// Returns the address of a master, and why it cannot be used.
pub async fn check_master(
    pool: &PoolConfig,
    discovery: &DiscoveryConfig,
) -> Result<(), MasterError> {
    Master::for_pool(pool, discovery, &ConnectionBudget::default())
        .await
        .map(drop)
}

/// Finds the keys of a prompt that an engine has stored. Searches all keys if there are at most
/// `max_keys`, which costs the master 0.8 kB of memory per key.
///
/// # Errors
/// Returns an error if the prompt is shorter than a block, or if no master answers.
pub fn check<'a>(
    pool: &'a PoolConfig,
    discovery: &'a DiscoveryConfig,
    tokens: &'a [u32],
    max_keys: u64,
) -> BoxFuture<'a, Result<PoolCheck, CheckError>> {
    Box::pin(async move {
        let too_short = || CheckError::ShortPrompt {
            tokens: tokens.len(),
            block_size: pool.block_size,
        };
        let digest =
            first_digest(&pool.hash_profile, pool.block_size, tokens).ok_or_else(too_short)?;
        let master = Master::for_pool(pool, discovery, &ConnectionBudget::default()).await?;
        let variants = pool.keys.variants(pool.release);
        let in_use = master.find_variant(&variants, &digest).await?;
        let expected: Vec<String> = block_keys(&digest, in_use.unwrap_or(&variants[0])).collect();
        let key_count = master.key_count().await?;
        let searched = key_count <= max_keys;
        let (found, differences) = if searched {
            search(
                pool,
                tokens,
                &String::from_utf8_lossy(&master.all_keys(key_count).await?),
            )
            .unwrap_or_default()
        } else {
            let located = expected.iter().zip(master.locate(&expected).await?);
            (
                located
                    .filter_map(|(key, hosts)| hosts.map(|_| key.clone()))
                    .collect(),
                Vec::new(),
            )
        };
        Ok(PoolCheck {
            key_count,
            searched,
            expected,
            found,
            differences,
        })
    })
}

fn first_digest(profile: &HashProfile, block_size: usize, tokens: &[u32]) -> Option<Digest> {
    let query = Query::tokens("", tokens.get(..block_size)?);
    let mut prompt = PromptHashes::new(profile, block_size, &query).ok()?;
    let first = prompt.hash_first(1).ok()?.first();
    first.map(|hash| hash.digest)
}

/// Returns the keys of the first block, with the settings that differ. If several models have
/// stored the prompt, the one with the configured name is preferred, then the one with the fewest
/// differences.
fn search(
    pool: &PoolConfig,
    tokens: &[u32],
    all_keys: &str,
) -> Option<(Vec<String>, Vec<PoolDifference>)> {
    let candidates = candidate_hashes(pool, tokens);
    let configured = pool.keys.variants(None).swap_remove(0);
    let mut blocks: BTreeMap<(&str, String), BTreeSet<String>> = BTreeMap::new();
    for key in all_keys.lines() {
        if let Some(hash) = key
            .split(|c: char| !c.is_ascii_hexdigit())
            .find(|part| candidates.contains_key(*part))
        {
            let template = key.replace(hash, HASH_PLACEHOLDER);
            blocks
                .entry((hash, model_in(&template).to_owned()))
                .or_default()
                .insert(template);
        }
    }
    let compared = blocks.into_iter().map(|((hash, model), templates)| {
        let (hash_settings, block_size) = &candidates[hash];
        let keys = if produces(&pool.keys, &templates) {
            pool.keys.clone()
        } else {
            describe(&model, &templates)
        };
        let pairs = settings(&pool.hash_settings, pool.block_size, &pool.keys)
            .into_iter()
            .zip(settings(hash_settings, *block_size, &keys));
        let differences: Vec<_> = pairs
            .filter(|(configured, actual)| configured != actual)
            .map(|((setting, configured), (_, actual))| PoolDifference {
                setting,
                configured,
                actual,
            })
            .collect();
        let is_other_model = configured
            .iter()
            .all(|template| model_in(template) != model);
        let found = templates
            .iter()
            .map(|template| template.replace(HASH_PLACEHOLDER, hash))
            .collect();
        ((is_other_model, differences.len()), (found, differences))
    });
    compared
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, result)| result)
}

/// Returns the possible hashes of the first block, each with its hash settings and block size.
fn candidate_hashes(pool: &PoolConfig, tokens: &[u32]) -> HashMap<String, (RawHashProfile, usize)> {
    let seeds = [pool.hash_settings.hash_seed.as_deref(), None]
        .into_iter()
        .chain(SEEDS.map(Some));
    let others = seeds.flat_map(|seed| {
        HashProfile::algorithms().map(move |algorithm| RawHashProfile {
            algorithm: algorithm.into(),
            hash_seed: seed.map(Into::into),
            none_hash: None,
        })
    });
    let mut hashes = HashMap::new();
    for settings in [pool.hash_settings.clone()].into_iter().chain(others) {
        // All engine releases produce the same hashes for prompts without a salt, an adapter or
        // images.
        let Ok(profile) = settings.for_release(None) else {
            continue;
        };
        for size in [pool.block_size]
            .into_iter()
            .chain((0..=12).map(|power| 1 << power))
        {
            if let Some(digest) = first_digest(&profile, size, tokens) {
                hashes
                    .entry(digest.to_string())
                    .or_insert_with(|| (settings.clone(), size));
            }
        }
    }
    hashes
}

/// Returns the start of a key, which names the model.
fn model_in(template: &str) -> &str {
    let ends = ["@tp_rank", "@pcp", "@dcp", "_{hash}"]
        .into_iter()
        .filter_map(|next| template.find(next));
    &template[..ends.min().unwrap_or(0)]
}

fn produces(keys: &PoolKeys, templates: &BTreeSet<String>) -> bool {
    let mut variants = keys.variants(None).into_iter();
    variants.any(|variant| variant.into_iter().collect::<BTreeSet<_>>() == *templates)
}

/// Returns the key settings that produce these templates (keys with a placeholder for the hash),
/// preferring a known key form.
fn describe(model: &str, templates: &BTreeSet<String>) -> PoolKeys {
    let forms = [
        PoolKeyForm::Vllm,
        PoolKeyForm::VllmAscend,
        PoolKeyForm::Sglang,
        PoolKeyForm::SglangMla,
    ];
    let ranks = (1..=u8::MAX).flat_map(|tp| (1..=u8::MAX).map(move |pp| (tp, pp)));
    ranks
        .filter(|(tp, pp)| {
            templates
                .len()
                .is_multiple_of(usize::from(*tp) * usize::from(*pp))
        })
        .flat_map(|(tp, pp)| {
            forms.map(|form| PoolKeys {
                form: Some(form),
                model: model.into(),
                tp,
                pp,
                templates: Vec::new(),
            })
        })
        .find(|keys| produces(keys, templates))
        .unwrap_or_else(|| PoolKeys {
            templates: templates.iter().cloned().collect(),
            ..PoolKeys::default()
        })
}

fn settings(
    hashes: &RawHashProfile,
    block_size: usize,
    keys: &PoolKeys,
) -> [(&'static str, Value); 9] {
    [
        ("block_size", json!(block_size)),
        ("hash_profile.algorithm", json!(hashes.algorithm)),
        ("hash_profile.hash_seed", json!(hashes.hash_seed)),
        ("hash_profile.none_hash", json!(hashes.none_hash)),
        ("keys.form", json!(keys.form)),
        ("keys.model", json!(keys.form.and(Some(&keys.model)))),
        ("keys.tp", json!(keys.tp)),
        ("keys.pp", json!(keys.pp)),
        (
            "keys.templates",
            json!(keys.form.is_none().then_some(&keys.templates)),
        ),
    ]
}
