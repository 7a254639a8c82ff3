//! The properties that decide whether one engine's KV is valid in another engine.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use strum::{IntoStaticStr, VariantArray};
use xxhash_rust::xxh3::xxh3_128;

use crate::client::answers::is_name;

/// A property of an engine's weights or of the format of its KV.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    IntoStaticStr,
    VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum KvProperty {
    /// The operator's label for the weights.
    Weights,
    /// The folder or repository from which the engine has loaded the model.
    ModelPath,
    /// The revision of that repository.
    Revision,
    /// The data type of the weights.
    DataType,
    /// The method by which the weights are quantized.
    Quantization,
    /// Settings that change the model's own configuration, such as `--hf-overrides`.
    ModelOverrides,
    /// The container's image, which may contain the weights.
    Image,
    /// The engine's release.
    EngineVersion,
    /// The maximum sequence length. Some models scale their positions by it.
    MaxModelLen,
    /// The data type of the KV cache.
    KvCacheType,
    /// The order of a block's values in memory.
    KvLayout,
    /// Tokens per block.
    BlockSize,
    /// The algorithm of the engine's block hashes.
    HashAlgorithm,
    /// The seed of these hashes.
    HashSeed,
    /// The sizes of tensor, pipeline and context parallelism.
    Parallelism,
    /// SGLang's `--disaggregation-transfer-backend`.
    TransferBackend,
    /// The pod's volume that has the model's path, and the containers or commands that fill it.
    ModelFiles,
}

impl KvProperty {
    /// Returns the word for listings and messages, such as `model_path`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The property values according to one source: the operator, the engine or the engine's pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KvIdentity(BTreeMap<KvProperty, String>);

impl KvIdentity {
    /// The value of a property that is known to be unset, so that the engine uses its default.
    pub const DEFAULT: &str = "default";
    /// The value of a property that is known to be set, for example from a Secret, but not to what.
    pub const UNREADABLE: &str = "unreadable";

    /// Sets a property. A value that is too long or not printable is replaced by its digest, which
    /// keeps it comparable.
    pub fn set(&mut self, property: KvProperty, value: &str) {
        let value = if is_name(value) {
            value.to_owned()
        } else {
            format!("digest {:032x}", xxh3_128(value.as_bytes()))
        };
        self.0.insert(property, value);
    }

    /// Sets [`KvProperty::ModelOverrides`] to an engine's settings, by their names. Flags and
    /// reports give the same value, whatever the spelling of their JSON. Sets nothing if no
    /// setting changes the model.
    pub fn set_overrides(&mut self, settings: impl IntoIterator<Item = (String, Value)>) {
        let mut overrides = Map::new();
        for (name, value) in settings {
            let parsed = value.as_str().and_then(|text| text.parse().ok());
            let value: Value = parsed.unwrap_or(value);
            // The other formats are ways to load the same weights.
            let is_plain_format =
                name == "load_format" && value != "dummy" && value != "bitsandbytes";
            if !is_plain_format && !value.is_null() && value != Value::Object(Map::new()) {
                overrides.insert(name, value);
            }
        }
        if overrides.is_empty() {
            return;
        }
        let mut overrides = Value::Object(overrides);
        overrides.sort_all_objects();
        self.set(KvProperty::ModelOverrides, &overrides.to_string());
    }

    /// Returns only the algorithm and the seed of the block hashes.
    #[must_use]
    pub fn hash_settings(&self) -> Self {
        let mut kept = self.clone();
        kept.0.retain(|property, _| {
            matches!(property, KvProperty::HashAlgorithm | KvProperty::HashSeed)
        });
        kept
    }

    /// Sets all properties that `other` has.
    pub fn merge(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Returns the value of a property, if it is known.
    #[must_use]
    pub fn get(&self, property: KvProperty) -> Option<&str> {
        self.0.get(&property).map(String::as_str)
    }
}
