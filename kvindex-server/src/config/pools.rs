//! Pools, defined in the file as `[[pools]]`, and the keys under which engines store blocks there. docs/pools.md
//! describes the fields.

use kvindex_core::engine::parse_version;
use kvindex_core::internal::mirror::HashProfile;
use kvindex_core::limits::MAX_BLOCK_SIZE;
use kvindex_core::worker::DEFAULT_TENANT;
use kvindex_scheduler::Role;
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
/// Limits on the keys of one block, and on the length of a template in bytes.
const MAX_TEMPLATES: usize = 256;
const MAX_TEMPLATE_BYTES: usize = 512;
/// Default of a master's `--metrics_port`.
const MASTER_PORT: u16 = 9003;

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
    pub(crate) masters: Vec<HostPort>,
    pub(crate) block_size: usize,
    pub(crate) keys: PoolKeys,
    /// `hash_profile` as written.
    pub(crate) hash_settings: RawHashProfile,
    pub(crate) hash_profile: HashProfile,
    pub(crate) timeout: Duration,
}

/// A pool as written.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawPool {
    id: String,
    tenant: Option<String>,
    model: String,
    #[serde(default)]
    roles: Vec<String>,
    masters: Vec<String>,
    block_size: u32,
    keys: PoolKeys,
    hash_profile: RawHashProfile,
    engine_version: Option<String>,
    timeout: Option<String>,
}

/// The keys of one block: either a known form with its values, or explicit templates. Each rank writes its own.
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
    /// `MooncakeStoreConnector` of vLLM 0.33 to 0.35.
    Vllm,
    /// `AscendStoreConnector` as of 2026-08.
    VllmAscend,
    /// HiCache of SGLang 0.5.23.
    Sglang,
    /// The same with an MLA model.
    SglangMla,
}

impl PoolKeys {
    /// Returns the keys of a block, with [`HASH_PLACEHOLDER`] for its hash.
    pub(crate) fn expand(&self) -> Vec<String> {
        let Some(form) = self.form else {
            return self.templates.clone();
        };
        let model = &self.model;
        let hash = HASH_PLACEHOLDER;
        let of_rank = |tp: u8, pp: u8| match (form, self.pp) {
            (PoolKeyForm::Vllm, _) => {
                vec![format!(
                    "{model}@tp_rank:{tp}@pcp0@dcp0@pp_rank:{pp}@group:0@{hash}"
                )]
            }
            (PoolKeyForm::VllmAscend, _) => vec![format!(
                "{model}@pcp0@dcp0@head_or_tp_rank:{tp}@pp_rank:{pp}@group:0@cache_role:kv@cache_family:default@{hash}"
            )],
            (PoolKeyForm::Sglang, 1) => ["k", "v"]
                .map(|part| format!("{model}_{hash}_{tp}_{part}"))
                .into(),
            (PoolKeyForm::Sglang, _) => ["k", "v"]
                .map(|part| format!("{model}_{hash}_{tp}_{pp}_{part}"))
                .into(),
            (PoolKeyForm::SglangMla, _) if tp > 0 => Vec::new(),
            (PoolKeyForm::SglangMla, 1) => vec![format!("{model}_{hash}__k")],
            (PoolKeyForm::SglangMla, _) => vec![format!("{model}_{hash}_{pp}_k")],
        };
        (0..self.pp)
            .flat_map(|pp| (0..self.tp).flat_map(move |tp| of_rank(tp, pp)))
            .collect()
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
        let templates = self.expand();
        if !(1..=MAX_TEMPLATES).contains(&templates.len()) {
            return Err(format!(
                "defines {} keys per block, must be from 1 to {MAX_TEMPLATES}",
                templates.len()
            ));
        }
        // The master splits its parameter at commas, even at escaped ones.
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
        let names = [Role::Prefill, Role::Decode, Role::Aggregate].map(Role::name);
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
        let masters: Vec<HostPort> = self
            .masters
            .iter()
            .map(address)
            .collect::<Option<_>>()
            .unwrap_or_default();
        require(
            !masters.is_empty(),
            "masters",
            "must list addresses such as http://mooncake-master:9003",
        )?;
        let release = self.engine_version.as_deref().and_then(parse_version);
        require(
            release.is_some() == self.engine_version.is_some(),
            "engine_version",
            "must be a release such as 0.35.0",
        )?;
        let hash_profile = hash_settings.for_release(release)?;
        let timeout = Time(1..=10_000).parse(self.timeout.as_deref().unwrap_or("20ms"));
        let timeout = timeout.map_err(|message| FieldError::new("timeout", message))?;
        let block_size = self.block_size as usize;
        Ok(PoolConfig {
            id,
            tenant,
            model,
            roles,
            masters,
            block_size,
            keys,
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
    #![allow(clippy::unwrap_used)]
    use crate::config::Config;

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
