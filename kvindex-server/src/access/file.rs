//! The access file: TOML with `[[tokens]]` and `[[tenants]]`, validated as a whole. It contains
//! digests of the tokens, not the tokens.

use serde::Deserialize;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, SystemTime};
use tokio::sync::Mutex;

use kvindex_core::ids::check_name;

use super::caller::Right;
use super::capacity::Account;
use super::engines::HostPattern;
use super::quota::{Bucket, Rate};
use super::token::Digest;
use crate::config::parse_toml;

/// Maximum size of the file in bytes, enough for a few thousand tokens.
pub(super) const MAX_FILE_BYTES: u64 = 4 << 20;

/// Maximum number of tokens. Each call's token is compared with all of them.
const MAX_TOKENS: usize = 1024;

/// Maximum number of entries in `[[tenants]]`, and also in one token's `tenants` list.
const MAX_TENANTS: usize = 4096;

/// Maximum number of entries in a tenant's `engines`.
const MAX_ENGINES: usize = 256;

/// Entry that stands for every tenant.
const WILDCARD: &str = "*";

/// Error in an access file.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// The file cannot be read.
    #[error("access.file: cannot read {path}: {source}")]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The file is not valid TOML, or contains an unknown field or a value of the wrong type.
    #[error("access.file: {0}")]
    Malformed(String),
    /// A field has an invalid value.
    #[error("access.file: {at}: {reason}")]
    InvalidField {
        /// Path of the field, such as `tokens[2].rights`.
        at: String,
        /// What is wrong with the value, or which values are valid.
        reason: String,
    },
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RawFile {
    tokens: Vec<RawToken>,
    tenants: Vec<RawTenant>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RawToken {
    name: String,
    sha256: String,
    rights: Vec<String>,
    tenants: Vec<String>,
    queries_per_s: Option<u64>,
    burst: Option<u64>,
    expires: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RawTenant {
    name: String,
    max_workers: Option<u64>,
    max_streams: Option<u64>,
    max_event_streams: Option<u64>,
    queries_per_s: Option<u64>,
    burst: Option<u64>,
    engines: Vec<String>,
}

/// A validated entry of `[[tokens]]`.
#[derive(Debug)]
pub(super) struct Token {
    pub(super) name: String,
    pub(super) digest: Digest,
    pub(super) rights: Vec<Right>,
    /// The tenants that the token may access; `None` means all.
    pub(super) tenants: Option<Vec<Arc<Tenant>>>,
    /// The account (group of callers) whose share of the node's capacity the token's calls use.
    pub(super) account: Account,
    /// The token's rate limiter. Preserved across reloads of the file, unless the rate changes.
    pub(super) bucket: Option<Arc<Bucket>>,
    /// All tenants in `[[tenants]]`, by name.
    pub(super) known_tenants: Arc<BTreeMap<String, Arc<Tenant>>>,
    expires: Option<SystemTime>,
}

/// A tenant with its limits.
#[derive(Debug)]
pub(super) struct Tenant {
    pub(super) name: String,
    pub(super) max_workers: Option<usize>,
    pub(super) max_streams: Option<usize>,
    max_event_streams: Option<usize>,
    pub(super) bucket: Option<Arc<Bucket>>,
    /// Hosts that the tenant's callers may register as engines.
    pub(super) engines: Vec<HostPattern>,
    /// Number of open watch streams. Preserved across reloads of the file.
    pub(super) streams: Arc<AtomicUsize>,
    /// Lock held while registering a worker of the tenant, so that concurrent calls cannot exceed
    /// `max_workers`.
    pub(super) registration_lock: Arc<Mutex<()>>,
}

/// A validated access file.
#[derive(Debug)]
pub(super) struct AccessTable {
    tokens: Vec<Arc<Token>>,
    /// All tenants named in the file, with or without limits, so that open streams stay counted
    /// when limits are added or removed.
    tenants: BTreeMap<String, Arc<Tenant>>,
    source: String,
}

/// Validates the content of an access file.
///
/// # Errors
/// Returns the first error found, with its location.
pub fn check_access(text: &str) -> Result<(), AccessError> {
    AccessTable::parse(text, None).map(|_| ())
}

/// Validates the content of an access file, and returns the number of tokens that may schedule.
///
/// # Errors
/// Returns the first error found, with its location.
pub(crate) fn count_scheduling_tokens(text: &str) -> Result<usize, AccessError> {
    let mut tokens = AccessTable::parse(text, None)?.tokens;
    tokens.retain(|token| token.has_right(Right::Schedule));
    Ok(tokens.len())
}

impl Token {
    pub(super) fn has_right(&self, needed: Right) -> bool {
        self.rights.iter().any(|right| right.includes(needed))
    }

    pub(super) fn has_expired(&self) -> bool {
        self.expires.is_some_and(|at| at <= SystemTime::now())
    }

    /// Returns the time until the token expires; `None` if it does not expire.
    pub(super) fn expires_in(&self) -> Option<Duration> {
        Some(
            self.expires?
                .duration_since(SystemTime::now())
                .unwrap_or_default(),
        )
    }
}

impl AccessTable {
    pub(super) fn max_event_streams(&self, tenant: &str) -> Option<usize> {
        self.tenants.get(tenant)?.max_event_streams
    }

    /// Parses an access file. On a reload, `before` is the previous table; limits that are in both
    /// tables keep their current usage.
    pub(super) fn parse(text: &str, before: Option<&Self>) -> Result<Self, AccessError> {
        let raw: RawFile =
            parse_toml(text).map_err(|error| AccessError::Malformed(error.to_string()))?;
        check_count("tokens", raw.tokens.len(), MAX_TOKENS)?;
        check_count("tenants", raw.tenants.len(), MAX_TENANTS)?;
        let mut tenants = BTreeMap::new();
        for (i, raw) in raw.tenants.iter().enumerate() {
            let before = before.and_then(|table| table.tenants.get(&raw.name));
            let tenant = raw
                .check(before)
                .map_err(|invalid| invalid.at(&format!("tenants[{i}]")))?;
            if tenants.insert(raw.name.clone(), Arc::new(tenant)).is_some() {
                return Err(
                    InvalidField::new("name", format!("{:?} is defined twice", raw.name))
                        .at(&format!("tenants[{i}]")),
                );
            }
        }
        let limits = Arc::new(tenants);
        // Tenants that are named only by tokens have no limits. They are added to this copy below,
        // so that all tokens of such a tenant share its state too.
        let tenants = (*limits).clone();
        let mut table = Self {
            tokens: Vec::new(),
            tenants,
            source: text.to_owned(),
        };
        for (i, raw) in raw.tokens.iter().enumerate() {
            let token = raw
                .check(&mut table.tenants, &limits, before)
                .map_err(|invalid| invalid.at(&format!("tokens[{i}]")))?;
            let is_duplicate =
                |known: &&Arc<Token>| known.name == token.name || known.digest == token.digest;
            if let Some(known) = table.tokens.iter().find(is_duplicate) {
                let field = if known.name == token.name {
                    "name"
                } else {
                    "sha256"
                };
                return Err(InvalidField::new(
                    field,
                    format!("is already used by token {:?}", known.name),
                )
                .at(&format!("tokens[{i}]")));
            }
            table.tokens.push(Arc::new(token));
        }
        Ok(table)
    }

    /// Returns the token with this digest. Compares all tokens, so that the duration does not
    /// reveal which one matches.
    pub(super) fn find(&self, digest: &Digest) -> Option<Arc<Token>> {
        let mut found = None;
        for token in &self.tokens {
            if token.digest.constant_time_eq(digest) {
                found = Some(token);
            }
        }
        found.cloned()
    }

    pub(super) fn len(&self) -> usize {
        self.tokens.len()
    }

    /// Returns the names of all tokens.
    pub(super) fn names(&self) -> BTreeSet<&str> {
        self.tokens
            .iter()
            .map(|token| token.name.as_str())
            .collect()
    }

    /// Returns the file's content.
    pub(super) fn source(&self) -> &str {
        &self.source
    }
}

/// An invalid field of one entry.
#[derive(Debug)]
struct InvalidField {
    field: &'static str,
    reason: String,
}

impl InvalidField {
    fn new(field: &'static str, reason: impl Into<String>) -> Self {
        Self {
            field,
            reason: reason.into(),
        }
    }

    fn at(self, entry: &str) -> AccessError {
        AccessError::InvalidField {
            at: format!("{entry}.{}", self.field),
            reason: self.reason,
        }
    }
}

fn check_count(at: &str, found: usize, limit: usize) -> Result<(), AccessError> {
    if found <= limit {
        return Ok(());
    }
    Err(AccessError::InvalidField {
        at: at.into(),
        reason: format!("{found} entries, the limit is {limit}"),
    })
}

impl RawTenant {
    fn check(&self, before: Option<&Arc<Tenant>>) -> Result<Tenant, InvalidField> {
        check_tenant_name("name", &self.name)?;
        let rate = rate(self.queries_per_s, self.burst)?;
        Ok(Tenant {
            name: self.name.clone(),
            max_workers: count("max_workers", self.max_workers)?,
            max_streams: count("max_streams", self.max_streams)?,
            max_event_streams: count("max_event_streams", self.max_event_streams)?,
            bucket: bucket(rate, before.and_then(|tenant| tenant.bucket.as_ref())),
            engines: engines(&self.engines)?,
            streams: before
                .map(|tenant| Arc::clone(&tenant.streams))
                .unwrap_or_default(),
            registration_lock: before
                .map(|tenant| Arc::clone(&tenant.registration_lock))
                .unwrap_or_default(),
        })
    }
}

impl RawToken {
    fn check(
        &self,
        tenants: &mut BTreeMap<String, Arc<Tenant>>,
        limits: &Arc<BTreeMap<String, Arc<Tenant>>>,
        before: Option<&AccessTable>,
    ) -> Result<Token, InvalidField> {
        check_name("name", &self.name)
            .map_err(|error| InvalidField::new("name", error.to_string()))?;
        let digest = Digest::parse(&self.sha256).ok_or_else(|| {
            InvalidField::new(
                "sha256",
                "must be the 64 hex digits that `kvindex token new` prints",
            )
        })?;
        let table_before = before;
        let before =
            before.and_then(|table| table.tokens.iter().find(|token| token.name == self.name));
        let rate = rate(self.queries_per_s, self.burst)?;
        let rights = rights(&self.rights)?;
        let tenants = self.tenants(tenants, table_before)?;
        let account = match tenants.as_deref() {
            Some([only]) => Account::Tenant(only.name.as_str().into()),
            _ => Account::Token(self.name.as_str().into()),
        };
        Ok(Token {
            name: self.name.clone(),
            digest,
            rights,
            tenants,
            account,
            bucket: bucket(rate, before.and_then(|token| token.bucket.as_ref())),
            known_tenants: Arc::clone(limits),
            expires: self.expires.as_deref().map(expiry).transpose()?,
        })
    }

    fn tenants(
        &self,
        known: &mut BTreeMap<String, Arc<Tenant>>,
        before: Option<&AccessTable>,
    ) -> Result<Option<Vec<Arc<Tenant>>>, InvalidField> {
        let none = || {
            InvalidField::new(
                "tenants",
                "is required: names of tenants, or [\"*\"] for every tenant",
            )
        };
        match self.tenants.as_slice() {
            [] => return Err(none()),
            [every] if every == WILDCARD => return Ok(None),
            tenants if tenants.len() > MAX_TENANTS => {
                return Err(InvalidField::new(
                    "tenants",
                    format!("{} names, the limit is {MAX_TENANTS}", tenants.len()),
                ));
            }
            _ => {}
        }
        let mut tenants = Vec::new();
        for name in self.tenants.iter().collect::<BTreeSet<_>>() {
            if name == WILDCARD {
                return Err(InvalidField::new(
                    "tenants",
                    "\"*\" must be the only entry, because it stands for every tenant",
                ));
            }
            check_tenant_name("tenants", name)?;
            let before = before.and_then(|table| table.tenants.get(name));
            let unlimited = || {
                RawTenant {
                    name: name.clone(),
                    ..RawTenant::default()
                }
                .check(before)
            };
            let tenant = match known.entry(name.clone()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(vacant) => vacant.insert(Arc::new(unlimited()?)),
            };
            tenants.push(Arc::clone(tenant));
        }
        Ok(Some(tenants))
    }
}

/// Checks a tenant's name. It must not contain a slash, which separates the tenant from the rest of
/// a worker id, see `Caller::check_worker_id`.
fn check_tenant_name(field: &'static str, name: &str) -> Result<(), InvalidField> {
    check_name(field, name).map_err(|error| InvalidField::new(field, error.to_string()))?;
    if name.contains('/') {
        return Err(InvalidField::new(
            field,
            format!("{name:?} contains a slash, which separates tenant and name in worker ids"),
        ));
    }
    Ok(())
}

fn engines(entries: &[String]) -> Result<Vec<HostPattern>, InvalidField> {
    if entries.len() > MAX_ENGINES {
        return Err(InvalidField::new(
            "engines",
            format!("{} entries, the limit is {MAX_ENGINES}", entries.len()),
        ));
    }
    let entry = |text: &String| {
        HostPattern::parse(text).map_err(|error| InvalidField::new("engines", error.to_string()))
    };
    entries.iter().map(entry).collect()
}

fn rights(words: &[String]) -> Result<Vec<Right>, InvalidField> {
    let right = |word: &String| {
        word.parse::<Right>().map_err(|_| {
            InvalidField::new(
                "rights",
                format!("{word:?} is not one of read, schedule, publish, admin, metrics"),
            )
        })
    };
    let rights: Vec<Right> = words.iter().map(right).collect::<Result<_, _>>()?;
    if rights.is_empty() {
        return Err(InvalidField::new(
            "rights",
            "is required: one or more of read, schedule, publish, admin, metrics",
        ));
    }
    Ok(rights)
}

fn rate(per_second: Option<u64>, burst: Option<u64>) -> Result<Option<Rate>, InvalidField> {
    let number = |field, value: u64| {
        let number = u32::try_from(value).ok().and_then(NonZeroU32::new);
        number.ok_or_else(|| {
            InvalidField::new(field, format!("is {value}, must be from 1 to {}", u32::MAX))
        })
    };
    match (per_second, burst) {
        (None, None) => Ok(None),
        (None, Some(_)) => Err(InvalidField::new("burst", "needs queries_per_s")),
        (Some(rate), burst) => Ok(Some(Rate {
            per_second: number("queries_per_s", rate)?,
            burst: number("burst", burst.unwrap_or(rate))?,
        })),
    }
}

fn bucket(rate: Option<Rate>, before: Option<&Arc<Bucket>>) -> Option<Arc<Bucket>> {
    let rate = rate?;
    let kept = before.filter(|bucket| bucket.rate == rate);
    Some(kept.map_or_else(|| Arc::new(Bucket::new(rate)), Arc::clone))
}

fn count(field: &'static str, value: Option<u64>) -> Result<Option<usize>, InvalidField> {
    let number = |value: u64| {
        let in_range = (1..=65_536)
            .contains(&value)
            .then(|| usize::try_from(value).ok())
            .flatten();
        in_range
            .ok_or_else(|| InvalidField::new(field, format!("is {value}, must be from 1 to 65536")))
    };
    value.map(number).transpose()
}

fn expiry(text: &str) -> Result<SystemTime, InvalidField> {
    let timestamp: Result<jiff::Timestamp, _> = text.parse();
    let invalid = |_| {
        InvalidField::new(
            "expires",
            format!("{text:?} must be a timestamp such as \"2027-01-31T00:00:00Z\""),
        )
    };
    Ok(SystemTime::from(timestamp.map_err(invalid)?))
}
