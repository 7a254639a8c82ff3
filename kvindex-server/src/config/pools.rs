//! Pools (Mooncake KV-cache stores that engines share), defined in the file as `[[pools]]`, and the
//! keys under which engines store blocks there. docs/engines/mooncake-pools.md describes the
//! fields.
//!
//! The named forms of keys are shorthands for templates. Engines change their keys between
//! releases, and a new form then needs a setting, not a release of kvindex.

use kvindex_core::engine::{Release, parse_version};
use kvindex_core::internal::EngineRole;
use kvindex_core::internal::mirror::HashProfile;
use kvindex_core::limits::MAX_BLOCK_SIZE;
use kvindex_core::worker::DEFAULT_TENANT;
use serde::Deserialize;
use std::time::Duration;

use super::ConfigError;
use super::forms::{Time, ValueSyntax};
use super::keys::{Key, Section, Shown};
use super::load::Reader;
use kvindex_engines::workers::{FieldError, RawHashProfile};
use kvindex_net::HostPort;

/// Placeholder for the block's hash in a key template.
pub(crate) const HASH_PLACEHOLDER: &str = "{hash}";
/// Maximum number of keys per block, and maximum length of a template in bytes.
const MAX_TEMPLATES: usize = 256;
const MAX_TEMPLATE_BYTES: usize = 512;
/// Maximum number of model layers supported in vLLM's keys. Llama 3.1 405B has 126.
const MAX_LAYERS: u16 = 160;
/// The first release of vLLM whose keys name layers.
const KEYS_WITH_LAYERS: Release = Release::new(0, 36, 0);
/// The parts of vllm-ascend's keys before and after the ranks, in releases 0.18, 0.23 and 0.35.
const ASCEND_KEYS: [(&str, &str); 3] = [
    ("@pcp0@dcp0", ""),
    ("@pcp0@dcp0", "@group:0@cache_role:kv@cache_family:default"),
    ("@dcp:0", "@group:0@cache_role:kv@cache_family:default"),
];
/// Default `--metrics_port` of a Mooncake master, the pool's metadata server.
pub(crate) const MASTER_PORT: u16 = 9003;

/// A Mooncake store that the engines of one model share.
#[derive(Debug, Clone, PartialEq)]
pub struct PoolConfig {
    /// Name in answers and metrics.
    pub id: String,
    /// Tenant of the workers that use the pool.
    pub tenant: String,
    /// Model of the workers that use the pool.
    pub model: String,
    /// Roles of the workers that load from the pool; empty for all.
    pub(crate) roles: Vec<String>,
    /// Addresses of the Mooncake masters; empty to discover them in Kubernetes.
    pub(crate) masters: Vec<HostPort>,
    pub(crate) block_size: usize,
    pub(crate) keys: PoolKeys,
    /// Engine release parsed from `engine_version`, if given.
    pub(crate) release: Option<Release>,
    /// `hash_profile` as written.
    pub(crate) hash_settings: RawHashProfile,
    pub(crate) hash_profile: HashProfile,
    pub(crate) timeout: Duration,
}

/// A pool definition from the file, before validation.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawPool {
    id: String,
    tenant: Option<String>,
    model: String,
    #[serde(default)]
    roles: Vec<String>,
    #[serde(default)]
    masters: Vec<String>,
    block_size: u32,
    keys: PoolKeys,
    hash_profile: RawHashProfile,
    engine_version: Option<String>,
    timeout: Option<String>,
}

/// Format of a block's keys in the pool: either a known form with its parameters, or explicit
/// templates. Each rank writes its own keys.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PoolKeys {
    pub(crate) form: Option<PoolKeyForm>,
    pub(crate) model: String,
    pub(crate) tp: u8,
    pub(crate) pp: u8,
    pub(crate) templates: Vec<String>,
}

impl Default for PoolKeys {
    fn default() -> Self {
        Self {
            form: None,
            model: String::new(),
            tp: 1,
            pp: 1,
            templates: Vec::new(),
        }
    }
}

/// Key format of an engine's connector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum PoolKeyForm {
    /// `MooncakeStoreConnector` of vLLM 0.33 to 0.36.
    Vllm,
    /// `AscendStoreConnector` of vllm-ascend 0.18, 0.23 and 0.35.
    VllmAscend,
    /// HiCache of SGLang 0.5.23.
    Sglang,
    /// HiCache of SGLang 0.5.23 with an MLA model.
    SglangMla,
}

/// The keys of one block, each with [`HASH_PLACEHOLDER`] for its hash.
pub(crate) type KeyTemplates = Vec<String>;

impl PoolKeys {
    /// Returns the alternative sets of key templates (*variants*) that the engines may use for a
    /// block. The last key of each variant distinguishes it from the others.
    ///
    /// vllm-ascend has one variant for each of [`ASCEND_KEYS`]. vLLM 0.36 puts the layer range of
    /// each pipeline stage into the key. The node does not know the model's layer count, so there
    /// is one variant for each possible count. Earlier releases use the stage's rank instead.
    pub(crate) fn variants(&self, release: Option<Release>) -> Vec<KeyTemplates> {
        let Some(form) = self.form else {
            return vec![self.templates.clone()];
        };
        if form == PoolKeyForm::VllmAscend {
            return ASCEND_KEYS
                .iter()
                .map(|parts| self.ascend_keys(*parts))
                .collect();
        }
        if form != PoolKeyForm::Vllm {
            return vec![self.sglang_keys(form)];
        }
        let has_layers = release.map(|release| release >= KEYS_WITH_LAYERS);
        let mut variants = Vec::new();
        if has_layers != Some(true) {
            variants.push(self.vllm_keys(|stage| format!("pp_rank:{stage}")));
        }
        if has_layers != Some(false) {
            for layers in u16::from(self.pp)..=MAX_LAYERS.max(self.pp.into()) {
                variants.push(self.vllm_keys(|stage| {
                    let start = first_layer(layers, self.pp, stage);
                    let end = first_layer(layers, self.pp, stage + 1);
                    format!("layers:{start}-{end}")
                }));
            }
        }
        variants
    }

    /// Returns the tensor-parallel and the pipeline-parallel rank of each writer.
    fn ranks(&self) -> impl Iterator<Item = (u8, u8)> {
        (0..self.pp).flat_map(|pp| (0..self.tp).map(move |tp| (tp, pp)))
    }

    /// Returns vLLM's keys. `stage_name` gives the part that names a pipeline stage.
    fn vllm_keys(&self, stage_name: impl Fn(u8) -> String) -> KeyTemplates {
        let model = &self.model;
        let key = |(tp, pp)| {
            let stage = stage_name(pp);
            format!("{model}@tp_rank:{tp}@pcp0@dcp0@{stage}@group:0@{HASH_PLACEHOLDER}")
        };
        self.ranks().map(key).collect()
    }

    fn ascend_keys(&self, (before, after): (&str, &str)) -> KeyTemplates {
        let model = &self.model;
        let key = |(tp, pp)| {
            format!("{model}{before}@head_or_tp_rank:{tp}@pp_rank:{pp}{after}@{HASH_PLACEHOLDER}")
        };
        self.ranks().map(key).collect()
    }

    fn sglang_keys(&self, form: PoolKeyForm) -> KeyTemplates {
        let block = format!("{}_{HASH_PLACEHOLDER}", self.model);
        let keys = |(tp, pp): (u8, u8)| match (form, self.pp) {
            (PoolKeyForm::SglangMla, _) if tp > 0 => Vec::new(),
            (PoolKeyForm::SglangMla, 1) => vec![format!("{block}__k")],
            (PoolKeyForm::SglangMla, _) => vec![format!("{block}_{pp}_k")],
            (_, 1) => ["k", "v"].map(|part| format!("{block}_{tp}_{part}")).into(),
            _ => ["k", "v"]
                .map(|part| format!("{block}_{tp}_{pp}_{part}"))
                .into(),
        };
        self.ranks().flat_map(keys).collect()
    }

    fn check(&self) -> Result<(), String> {
        let has_form = self.form.is_some() && !self.model.is_empty() && self.templates.is_empty();
        let has_only_templates = *self
            == Self {
                templates: self.templates.clone(),
                ..Self::default()
            };
        if !has_form && !has_only_templates {
            return Err("must have either form and model, or only templates".into());
        }
        let templates = match self.form {
            // Check the variant with the longest keys.
            Some(PoolKeyForm::Vllm) => {
                self.vllm_keys(|_| format!("layers:{MAX_LAYERS}-{MAX_LAYERS}"))
            }
            Some(PoolKeyForm::VllmAscend) => self.ascend_keys(ASCEND_KEYS[1]),
            Some(form) => self.sglang_keys(form),
            None => self.templates.clone(),
        };
        if !(1..=MAX_TEMPLATES).contains(&templates.len()) {
            return Err(format!(
                "defines {} keys per block, must be from 1 to {MAX_TEMPLATES}",
                templates.len()
            ));
        }
        // Keys must not contain commas, because the master splits its query parameter at commas,
        // even escaped ones.
        let is_invalid = |key: &&String| {
            key.matches(HASH_PLACEHOLDER).count() != 1
                || key.contains(',')
                || key.len() > MAX_TEMPLATE_BYTES
        };
        templates.iter().find(is_invalid).map_or(Ok(()), |key| {
            Err(format!(
                "{key:?} must have one {HASH_PLACEHOLDER}, no comma and at most {MAX_TEMPLATE_BYTES} bytes"
            ))
        })
    }
}

/// Returns the first layer of a pipeline stage under vLLM's default partition: layers are divided
/// evenly, and the remainder goes to the stages just before the last. For example, 32 layers in 3
/// stages start at 0, 11 and 22.
fn first_layer(layers: u16, stages: u8, stage: u8) -> u16 {
    let share = layers / u16::from(stages);
    let last = u16::from(stages) - 1;
    let longer = last - layers % u16::from(stages)..last;
    let layers_of = |stage: u16| share + u16::from(longer.contains(&stage));
    (0..u16::from(stage)).map(layers_of).sum()
}

impl RawPool {
    fn check(self, others: &[PoolConfig]) -> Result<PoolConfig, FieldError> {
        let require = |holds: bool, field, message: &str| {
            if holds {
                Ok(())
            } else {
                Err(FieldError::new(field, message))
            }
        };
        let Self {
            id,
            model,
            roles,
            keys,
            hash_profile: hash_settings,
            ..
        } = self;
        let tenant = self
            .tenant
            .filter(|tenant| !tenant.is_empty())
            .unwrap_or_else(|| DEFAULT_TENANT.into());
        let is_plain = !id.is_empty()
            && id
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        require(
            is_plain,
            "id",
            "must consist of letters, digits, '-', '_' and '.'",
        )?;
        require(
            others.iter().all(|other| other.id != id),
            "id",
            "is defined twice",
        )?;
        let is_first = others
            .iter()
            .all(|other| other.tenant != tenant || other.model != model);
        require(
            is_first,
            "model",
            "already has a pool; the limit is one per tenant and model",
        )?;
        let names = [
            EngineRole::Prefill,
            EngineRole::Decode,
            EngineRole::Aggregate,
        ]
        .map(EngineRole::name);
        let is_role = |role: &String| names.contains(&role.as_str());
        require(
            roles.iter().all(is_role),
            "roles",
            "must be prefill, decode or aggregate",
        )?;
        require(
            (1..=MAX_BLOCK_SIZE).contains(&self.block_size),
            "block_size",
            &format!("must be from 1 to {MAX_BLOCK_SIZE}"),
        )?;
        keys.check()
            .map_err(|message| FieldError::new("keys", message))?;
        let address = |url: &String| HostPort::from_http_url(url, MASTER_PORT).ok();
        let masters: Option<Vec<HostPort>> = self.masters.iter().map(address).collect();
        let masters = masters.ok_or_else(|| {
            let message = "must list addresses such as http://mooncake-master:9003";
            FieldError::new("masters", message)
        })?;
        let release = self.engine_version.as_deref().and_then(parse_version);
        require(
            release.is_some() == self.engine_version.is_some(),
            "engine_version",
            "must be a release such as 0.35.0",
        )?;
        let hash_profile = hash_settings.for_release(release)?;
        let timeout = Time(1..=10_000).parse(self.timeout.as_deref().unwrap_or("20ms"));
        let timeout = timeout.map_err(|error| FieldError::new("timeout", error.0))?;
        let block_size = self.block_size as usize;
        Ok(PoolConfig {
            id,
            tenant,
            model,
            roles,
            masters,
            block_size,
            keys,
            release,
            hash_settings,
            hash_profile,
            timeout,
        })
    }
}

impl Section for Vec<PoolConfig> {
    fn read(from: &Reader) -> Result<Self, ConfigError> {
        let mut pools = Self::new();
        for (i, raw) in from.pools.iter().enumerate() {
            pools.push(raw.clone().check(&pools).map_err(|error| {
                from.invalid(
                    &format!("pools[{i}].{}", error.field),
                    &format!("pool {:?}", raw.id),
                    &error.message,
                )
            })?);
        }
        Ok(pools)
    }

    fn show(&self, _: &mut Shown) {}

    fn keys(_: &mut Vec<Key>) {}
}

#[cfg(test)]
mod tests {
    use super::{PoolKeyForm, PoolKeys};
    use crate::config::Config;

    /// The keys follow `PoolKey` in vLLM 0.36 and in vllm-ascend 0.18, 0.23 and 0.35, and vLLM's
    /// `get_default_pp_partition`.
    #[test]
    fn keys_are_those_of_the_connectors() {
        let variants = |form, pp| {
            let keys = PoolKeys {
                form: Some(form),
                model: "M".into(),
                pp,
                ..PoolKeys::default()
            };
            keys.variants(None)
        };
        for stages in [
            &["layers:0-30"][..],
            &["layers:0-11", "layers:11-22", "layers:22-32"],
            &[
                "layers:0-15",
                "layers:15-30",
                "layers:30-46",
                "layers:46-61",
            ],
            &["pp_rank:0", "pp_rank:1"],
        ] {
            let key = |stage| format!("M@tp_rank:0@pcp0@dcp0@{stage}@group:0@{{hash}}");
            let keys: Vec<_> = stages.iter().map(key).collect();
            let all = variants(PoolKeyForm::Vllm, stages.len() as u8);
            assert!(all.contains(&keys), "{stages:?}");
        }
        assert_eq!(
            variants(PoolKeyForm::VllmAscend, 1),
            [
                ["M@pcp0@dcp0@head_or_tp_rank:0@pp_rank:0@{hash}"],
                [
                    "M@pcp0@dcp0@head_or_tp_rank:0@pp_rank:0@group:0@cache_role:kv@cache_family:default@{hash}"
                ],
                [
                    "M@dcp:0@head_or_tp_rank:0@pp_rank:0@group:0@cache_role:kv@cache_family:default@{hash}"
                ],
            ]
        );
    }

    #[test]
    fn errors_name_the_field_of_the_pool() {
        let pool = "[[pools]]\nid = 'a'\nmodel = 'm'\nmasters = ['http://h']\nblock_size = 16\n\
                    keys = { form = 'vllm', model = 'M' }\nhash_profile = { algorithm = 'sha256' }\n";
        assert_eq!(
            Config::from_toml(pool).unwrap().pools[0].masters[0].to_string(),
            "h:9003"
        );
        for (text, field) in [
            (pool.replace("http:", "https:"), "pools[0].masters"),
            (pool.replace("16", "0"), "pools[0].block_size"),
            (pool.replace("'M'", "'M', tp = 0"), "pools[0].keys"),
            (pool.replace("'M'", "'M,N'"), "pools[0].keys"),
            (
                pool.replace("'M'", "'M', templates = ['{hash}']"),
                "pools[0].keys",
            ),
            (
                pool.replace("form = 'vllm', model = 'M'", "templates = ['M']"),
                "pools[0].keys",
            ),
            (
                format!("{pool}engine_version = '0.18.0'"),
                "pools[0].hash_profile.hash_seed",
            ),
            (format!("{pool}roles = ['prefil']"), "pools[0].roles"),
            (format!("{pool}timeout = '20'"), "pools[0].timeout"),
            (pool.repeat(2), "pools[1].id"),
            (pool.replace("'a'", "'b'") + pool, "pools[1].model"),
        ] {
            let error = Config::from_toml(&text).unwrap_err().to_string();
            assert!(error.starts_with(field), "{field}: {error}");
        }
    }
}
