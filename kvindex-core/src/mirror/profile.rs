//! Creates a hash profile from engine settings: algorithm, seed and release.

use strum::VariantArray;

use super::vllm::FIXED_SEED;
use super::{
    Digest, HashProfile, KeyForm, MirrorError, RepeatedItems, SglangFormat, SglangProfile,
    VllmAlgorithm, VllmProfile,
};
use crate::engine::{OLDEST_SGLANG, Release};

/// First vLLM release whose hashes are digests. Earlier ones are Python integers.
const VLLM_FIRST: Release = Release::new(0, 10, 2);
/// First release with the xxhash algorithms.
const VLLM_XXHASH: Release = Release::new(0, 14, 0);
/// First release with a fixed seed for the sha256 algorithms.
const VLLM_FIXED_SEED: Release = Release::new(0, 29, 0);

impl HashProfile {
    /// Returns the algorithms that [`HashProfile::parse`] accepts.
    pub fn algorithms() -> impl Iterator<Item = &'static str> {
        let vllm_names = VllmAlgorithm::VARIANTS.iter().map(<&str>::from);
        let sglang_names = SglangFormat::VARIANTS.iter().map(<&str>::from);
        vllm_names.chain(sglang_names)
    }

    /// Creates a profile from an engine's settings:
    ///
    /// - `algorithm`: one of [`HashProfile::algorithms`].
    /// - `hash_seed`: the engine's `PYTHONHASHSEED`.
    /// - `none_hash`: if the seed is unknown, vLLM's `NONE_HASH` in hex.
    /// - `release`: the engine's release; `None` means the newest.
    ///
    /// ```
    /// use kvindex_core::engine::Release;
    /// use kvindex_core::internal::mirror::HashProfile;
    /// assert!(HashProfile::parse("sha256", None, None, Some(Release::new(0, 33, 0))).is_ok());
    /// let error = HashProfile::parse("sha256", None, None, Some(Release::new(0, 20, 2))).unwrap_err();
    /// assert_eq!(error.field, "hash_seed");
    /// ```
    ///
    /// # Errors
    /// Returns an error if the algorithm is unknown or not available in the release, if the seed or
    /// the hash is malformed, if both are given, or if neither is given although the engine's seed
    /// is random.
    pub fn parse(
        algorithm: &str,
        hash_seed: Option<&str>,
        none_hash: Option<&str>,
        release: Option<Release>,
    ) -> Result<Self, MirrorError> {
        if let Ok(algorithm) = algorithm.parse::<VllmAlgorithm>() {
            return vllm_profile(algorithm, hash_seed, none_hash, release);
        }
        let Ok(format) = algorithm.parse::<SglangFormat>() else {
            let known = Self::algorithms().collect::<Vec<_>>().join(", ");
            return Err(MirrorError {
                field: "algorithm",
                message: format!("is {algorithm:?}, must be one of {known}"),
            });
        };
        let unused = [("hash_seed", hash_seed), ("none_hash", none_hash)];
        if let Some((field, _)) = unused.into_iter().find(|(_, value)| value.is_some()) {
            return Err(MirrorError {
                field,
                message: "is only for vLLM; SGLang's hashes have no seed".into(),
            });
        }
        require_release("SGLang's chained hashes", release, OLDEST_SGLANG)?;
        Ok(Self::Sglang(SglangProfile {
            format,
            eagle: false,
        }))
    }
}

fn vllm_profile(
    algorithm: VllmAlgorithm,
    hash_seed: Option<&str>,
    none_hash: Option<&str>,
    release: Option<Release>,
) -> Result<HashProfile, MirrorError> {
    require_release("vLLM's digests", release, VLLM_FIRST)?;
    if algorithm.is_xxhash() {
        require_release(algorithm.name(), release, VLLM_XXHASH)?;
    }
    let none_hash = match (hash_seed, none_hash) {
        (Some(_), Some(_)) => {
            let message = "set hash_seed or none_hash, not both".into();
            return Err(MirrorError {
                field: "none_hash",
                message,
            });
        }
        (Some(seed), None) => algorithm.none_hash(check_seed(seed)?),
        (None, Some(hex)) => check_none_hash(algorithm, hex)?,
        (None, None) => algorithm.none_hash(default_seed(algorithm, release)?),
    };
    Ok(HashProfile::Vllm(VllmProfile {
        algorithm,
        none_hash,
        keys: release.map_or(KeyForm::Tagged, KeyForm::for_release),
        lookahead: 0,
        repeated_items: RepeatedItems::default(),
    }))
}

fn require_release(
    what: &str,
    release: Option<Release>,
    first: Release,
) -> Result<(), MirrorError> {
    let Some(release) = release.filter(|release| *release < first) else {
        return Ok(());
    };
    let message = format!("is {release}, must be {first} or later for {what}");
    Err(MirrorError {
        field: "engine_version",
        message,
    })
}

/// Checks that Python accepts the seed as `PYTHONHASHSEED`. vLLM hashes it as text, so `7` and `07`
/// differ.
fn check_seed(seed: &str) -> Result<&str, MirrorError> {
    let digits = !seed.is_empty() && seed.bytes().all(|byte| byte.is_ascii_digit());
    if seed == "random" || (digits && seed.parse::<u32>().is_ok()) {
        return Ok(seed);
    }
    let message = format!(
        "is {seed:?}, must be a number from 0 to {} or \"random\"",
        u32::MAX
    );
    Err(MirrorError {
        field: "hash_seed",
        message,
    })
}

fn check_none_hash(algorithm: VllmAlgorithm, hex: &str) -> Result<Digest, MirrorError> {
    let digest = Digest::from_hex("none_hash", hex)?;
    let has = digest.as_bytes().len();
    let needs = if algorithm.is_xxhash() { 16 } else { 32 };
    // Before 0.29, an engine without a seed used 32 random bytes with every algorithm, so accept
    // that length for xxhash too.
    if has == needs || has == 32 {
        return Ok(digest);
    }
    let message = format!("has {has} bytes, {} needs {needs}", algorithm.name());
    Err(MirrorError {
        field: "none_hash",
        message,
    })
}

fn default_seed(
    algorithm: VllmAlgorithm,
    release: Option<Release>,
) -> Result<&'static str, MirrorError> {
    let random = match algorithm.is_xxhash() {
        true => Some(format!("{} has", algorithm.name())),
        false => release
            .filter(|release| *release < VLLM_FIXED_SEED)
            .map(|_| "vLLM before 0.29 has".into()),
    };
    let Some(subject) = random else {
        return Ok(FIXED_SEED);
    };
    let message = format!(
        "is missing: without PYTHONHASHSEED, {subject} a random seed in each process, so its hashes are unpredictable; \
         start the engine with PYTHONHASHSEED and set the same value here, or set none_hash"
    );
    Err(MirrorError {
        field: "hash_seed",
        message,
    })
}
