//! Computes both the engine's and the index's block hashes for a sampled prompt.

use kvindex_core::hash::{HashScheme, LocalBlockHash};
use kvindex_core::internal::mirror::{HashProfile, MirrorItem, MirrorLora, MirrorPrompt};
use kvindex_core::internal::{StreamWithMissedEvents, local_hashes};
use kvindex_core::query::{PromptItem, Tokens};
use kvindex_core::{EngineBlockHash, EngineKind, WorkerSpec};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::sample::Sample;

/// Hash algorithms and seeds that are tried for vLLM: its default, and the settings of InferNex's
/// Helm chart.
const VLLM_GUESSES: &[(&str, Option<&str>)] = &[("sha256", None), ("sha256_cbor", Some("0"))];
const SGLANG_GUESS: (&str, Option<&str>) = ("sglang", None);

/// An engine's hash settings that are not part of its `WorkerSpec`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HashSettings {
    /// The hash profile (algorithm and seed) registered for the engine. Without one, the usual
    /// profiles of its engine type are tried.
    pub profile: Option<HashProfile>,
    /// The path from which the engine loaded the sample's adapter. It is a hash input in SGLang,
    /// and in vLLM since 0.31.
    pub adapter_path: Option<String>,
}

/// The blocks of a sampled prompt, each with the engine's hash and the index's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Chain {
    pub(super) adapter: Option<String>,
    /// Tokens per hash.
    pub(super) block_size: u32,
    pub(super) scheme: HashScheme,
    pub(super) hashes: Vec<(EngineBlockHash, LocalBlockHash)>,
}

impl Chain {
    pub(super) fn len(&self) -> usize {
        self.hashes.len()
    }
}

/// One hash configuration that an engine may use.
#[derive(Debug, PartialEq, Eq)]
struct EngineHashing {
    profile: HashProfile,
    block_size: u32,
    scheme: HashScheme,
    adapter_path: Option<String>,
}

/// Returns one chain for each distinct hash configuration that the streams may use, with at most
/// `max_blocks` blocks in total.
pub(super) fn hash_sample(
    sample: &Sample,
    streams: &[StreamWithMissedEvents],
    settings: impl Fn(&WorkerSpec) -> HashSettings,
    max_blocks: usize,
) -> Vec<Chain> {
    // Deduplicate the engines first: most streams of a model are alike, and parsing a profile
    // computes a hash.
    let mut engines = Vec::new();
    let mut hashings = Vec::new();
    for stream in streams {
        let Some((block_size, scheme)) = stream.hashing else {
            continue;
        };
        let worker = &stream.worker;
        let settings = settings(worker);
        let engine = (
            worker.engine,
            worker.version(),
            stream.hashing,
            settings.clone(),
        );
        if engines.contains(&engine) {
            continue;
        }
        engines.push(engine);
        let profiles = settings
            .profile
            .map_or_else(|| guess_profiles(worker), |registered| vec![registered]);
        for profile in profiles {
            let adapter_path = settings.adapter_path.clone();
            let hashing = EngineHashing {
                profile,
                block_size,
                scheme,
                adapter_path,
            };
            if !hashings.contains(&hashing) {
                hashings.push(hashing);
            }
        }
    }
    let blocks_each = max_blocks / hashings.len().max(1);
    hashings
        .iter()
        .filter_map(|hashing| hashing.chain(sample, blocks_each))
        .collect()
}

/// Returns the profiles to try for a worker without a registered one. The engine's default profile
/// is left out if its release uses a random seed.
fn guess_profiles(worker: &WorkerSpec) -> Vec<HashProfile> {
    let release = worker.version();
    let mut guesses: Vec<(&str, Option<&str>)> = Vec::new();
    if worker.engine == EngineKind::Vllm {
        guesses.extend(VLLM_GUESSES);
    }
    // Also try SGLang's profile if the release is unknown. A worker without a description defaults
    // to vLLM, but may really run SGLang.
    if worker.engine == EngineKind::Sglang || release.is_none() {
        guesses.push(SGLANG_GUESS);
    }
    let parse = |(algorithm, seed)| HashProfile::parse(algorithm, seed, None, release).ok();
    guesses.into_iter().filter_map(parse).collect()
}

impl EngineHashing {
    /// Returns the hashes of the sample's first `max_blocks` blocks. Returns `None` if the sample
    /// has no full block, if its multimodal items overlap, or if the path of its LoRA adapter is
    /// needed and unknown.
    fn chain(&self, sample: &Sample, max_blocks: usize) -> Option<Chain> {
        let mut profile = self.profile;
        match &mut profile {
            HashProfile::Vllm(vllm) => vllm.lookahead = self.scheme.lookahead.into(),
            HashProfile::Sglang(sglang) => sglang.eagle = self.scheme.lookahead > 0,
        }
        let engine_hashes = self.engine_hashes(sample, &profile, max_blocks)?;
        let items = sample.items.iter();
        let items: Vec<_> = items
            .map(|item| PromptItem::new(&item.identifier, item.offset as u64, item.length as u64))
            .collect();
        let tokens = Tokens::Ids(&sample.tokens);
        let local_hashes = local_hashes(
            tokens,
            sample.salt.as_deref(),
            &items,
            self.block_size,
            self.scheme,
        );
        let hashes: Vec<_> = engine_hashes.into_iter().zip(local_hashes).collect();
        (!hashes.is_empty()).then(|| Chain {
            adapter: sample.adapter.clone(),
            block_size: self.block_size,
            scheme: self.scheme,
            hashes,
        })
    }

    fn engine_hashes(
        &self,
        sample: &Sample,
        profile: &HashProfile,
        max_blocks: usize,
    ) -> Option<Vec<EngineBlockHash>> {
        let tokens: Vec<u64> = sample.tokens.iter().copied().map(u64::from).collect();
        let items = sample.items.iter().map(|item| MirrorItem {
            identifier: &item.identifier,
            offset: item.offset,
            length: item.length,
        });
        let items: Vec<_> = items.collect();
        let lora = sample.adapter().map(|name| MirrorLora {
            name,
            id: None,
            path: self.adapter_path.as_deref(),
        });
        let extra_key = lora.as_ref().and_then(|lora| match profile {
            HashProfile::Sglang(_) => Some(sglang_adapter_id(lora.name, lora.path?)),
            HashProfile::Vllm(_) => None,
        });
        let prompt = MirrorPrompt {
            lora,
            extra_key: extra_key.as_deref(),
            cache_salt: sample.salt.as_deref(),
            items: &items,
            ..MirrorPrompt::tokens(&tokens)
        };
        let mut hashes = Vec::new();
        profile
            .extend_block_hashes(&prompt, self.block_size as usize, &mut hashes, max_blocks)
            .ok()?;
        Some(hashes.iter().map(|hash| hash.wire).collect())
    }
}

/// Returns the id that SGLang gives an adapter of `--lora-paths` (`LoRARef.deterministic_id`). It
/// is the extra key of the adapter's requests.
fn sglang_adapter_id(name: &str, path: &str) -> String {
    let id = Uuid::new_v5(&Uuid::NAMESPACE_URL, format!("{name}\0{path}").as_bytes());
    id.simple().to_string()
}

#[cfg(test)]
mod tests {
    #[test]
    fn adapter_id_equals_that_of_sglang_1_0_1() {
        assert_eq!(
            super::sglang_adapter_id("sql", "/adapters/sql"),
            "3006da5b9e145d7fa441bb6ff555b0b0"
        );
    }
}
