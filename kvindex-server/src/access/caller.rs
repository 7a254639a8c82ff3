//! The caller of a request, with the rights, tenants and limits of its token.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use kvindex_core::worker::DEFAULT_TENANT;
use tokio::sync::OwnedMutexGuard;

use super::capacity::{Account, CallBudget, Capacity};
use super::claimant::Claimant;
use super::engines;
use super::file::{Tenant, Token};
use super::quota::{Bucket, RateLimited};
use crate::config::Config;
use kvindex_net::Host;

/// A right that a token can grant. `Admin` includes `Schedule`; no other right includes another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Right {
    /// Query, list workers, and watch changes.
    Read,
    /// Reserve engines for requests, and report their progress. This affects scheduling decisions
    /// for other callers.
    Schedule,
    /// Publish events of registered workers.
    Publish,
    /// Register and unregister workers. A token with access to all tenants may also inspect and
    /// manage the cluster.
    Admin,
    /// Read `/metrics`. Requires access to all tenants, because the metrics contain their names.
    Metrics,
}

impl Right {
    /// Returns the right's name in the access file.
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    /// Returns whether this right implies `needed`.
    pub(super) fn includes(self, needed: Self) -> bool {
        self == needed || (self == Self::Admin && needed == Self::Schedule)
    }
}

/// Authentication failed. The messages contain no information about existing tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AuthError {
    #[error("this node requires a token; send `authorization: Bearer <token>`")]
    NoToken,
    #[error(
        "the authorization header contains no bearer token; send `authorization: Bearer <token>`"
    )]
    NoBearer,
    #[error("the token is unknown; create one with `kvindex token new`")]
    NoSuchToken,
    #[error("the token has expired; create another with `kvindex token new`")]
    Expired,
}

/// The caller is authenticated, but not allowed to make the call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Denied {
    #[error(
        "token {token:?} lacks the right {right}; add it to the token's rights in the access file"
    )]
    Right { token: String, right: &'static str },
    #[error("token {token:?} has no access to tenant {tenant:?} (tenants)")]
    Tenant { token: String, tenant: String },
    #[error("token {token:?} has several tenants; name one in the request")]
    NoTenant { token: String },
    #[error(
        "{what} requires the right {right} on every tenant (tenants = [\"*\"]), which token {token:?} does not have"
    )]
    AllTenants {
        token: String,
        right: &'static str,
        what: &'static str,
    },
    #[error(
        "token {token:?} may not register {host:?} as an engine of tenant {tenant:?}: it {reason}"
    )]
    Engine {
        token: String,
        tenant: String,
        host: String,
        reason: engines::ForbiddenHost,
    },
    #[error(
        "ids of workers that token {token:?} registers for tenant {tenant:?} must begin with {tenant}/"
    )]
    WorkerIdPrefix { token: String, tenant: String },
    #[error(
        "this node has no access file, so it answers other machines only on probes and metrics, and a proxy or \
         HTTP/1.0 counts as another machine; give it tokens (access.file), or set access.remote_queries if the \
         network is trusted"
    )]
    RemoteQuery,
    #[error(
        "this node has no access file, so it gives block hashes to loopback only, because they can reveal prompts; \
         run the command on the node, or give it tokens (access.file). access.remote_queries opens only queries"
    )]
    RemoteHashes,
    #[error(
        "this node has no access file, so it accepts changes from loopback only; run the command on the node, use \
         tokens (access.file), or set access.remote_changes if every client of the port may make changes"
    )]
    RemoteChange,
    #[error(
        "this node has no access file, so only its own user and root may make changes and read block hashes; run the \
         command with sudo, or give the node tokens (access.file)"
    )]
    OtherUser,
    #[error(
        "this node has no access file, so only its own user and root may make changes and read block hashes, and the \
         kernel does not name the user of this connection; give the node tokens (access.file), or set \
         access.remote_changes if every client of the port may make changes"
    )]
    UnknownUser,
    #[error(
        "a web page of another origin may not call this node (Origin); use the node's own page at /ui"
    )]
    ForeignOrigin,
    #[error(
        "{host:?} is not a known name of this node (Host); use its IP address, or add the name to access.hosts"
    )]
    UnknownHost { host: String },
}

/// The authenticated caller of one call. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    /// The caller's token; `None` for an anonymous caller, as on a node without an access file.
    token: Option<Arc<Token>>,
    /// The client's IP address.
    client: IpAddr,
    budget: Arc<CallBudget>,
}

impl Caller {
    pub(super) fn new(token: Arc<Token>, client: IpAddr, capacity: &Arc<Capacity>) -> Self {
        let budget = Arc::new(CallBudget::new(capacity, token.account.clone()));
        Self {
            token: Some(token),
            client,
            budget,
        }
    }

    pub(super) fn anonymous(account: Account, client: IpAddr, capacity: &Arc<Capacity>) -> Self {
        Self {
            token: None,
            client,
            budget: Arc::new(CallBudget::new(capacity, account)),
        }
    }

    /// Returns a caller that has all rights and is not tied to a node, for tests and fuzzing.
    pub(crate) fn unrestricted() -> Self {
        static CAPACITY: LazyLock<Arc<Capacity>> =
            LazyLock::new(|| Capacity::new(&Config::defaults(), Default::default()));
        Self::anonymous(Account::Anonymous, Ipv4Addr::LOCALHOST.into(), &CAPACITY)
    }

    /// Returns a copy of this caller with a newer version of its token, sharing the same call
    /// budget.
    pub(super) fn with_token(&self, token: Arc<Token>) -> Self {
        Self {
            token: Some(token),
            client: self.client,
            budget: Arc::clone(&self.budget),
        }
    }

    /// Returns the budget that tracks this call's use of the node's limited resources, such as
    /// memory for its request and answer.
    pub(crate) fn budget(&self) -> &Arc<CallBudget> {
        &self.budget
    }

    pub(super) fn token(&self) -> Option<&Token> {
        self.token.as_deref()
    }

    /// Returns the name of the caller's token.
    pub(crate) fn name(&self) -> Option<&str> {
        self.token().map(|token| token.name.as_str())
    }

    /// Returns the identity (token name and client address) to which the scheduler attributes what
    /// this call claims, such as a reservation of an engine.
    pub(crate) fn claimant(&self) -> Claimant {
        Claimant {
            token: self.name().map(str::to_owned),
            address: self.client,
        }
    }

    /// Returns the caller's tenants; `None` if it may access all.
    pub(crate) fn tenants(&self) -> Option<impl Iterator<Item = &str>> {
        let tenants = self.token().and_then(|token| token.tenants.as_ref());
        Some(tenants?.iter().map(|tenant| tenant.name.as_str()))
    }

    /// Returns the caller's tenant if it is restricted to exactly one.
    pub(crate) fn only_tenant(&self) -> Option<&str> {
        let mut tenants = self.tenants()?;
        let first = tenants.next()?;
        tenants.next().is_none().then_some(first)
    }

    /// Returns whether the caller may see every tenant. If not, answers must not reveal other
    /// tenants.
    pub(crate) fn has_all_tenants(&self) -> bool {
        self.tenants().is_none()
    }

    /// Returns whether the caller may see this tenant.
    pub(crate) fn can_access(&self, tenant: &str) -> bool {
        self.tenants()
            .is_none_or(|mut tenants| tenants.any(|known| known == tenant))
    }

    /// Checks that the caller has a right on at least one tenant.
    ///
    /// # Errors
    /// Returns an error if the caller lacks the right.
    pub(crate) fn require(&self, right: Right) -> Result<(), Denied> {
        match self.token() {
            Some(token) if !token.has_right(right) => Err(Denied::Right {
                token: token.name.clone(),
                right: right.name(),
            }),
            _ => Ok(()),
        }
    }

    /// Checks that the caller has a right on every tenant. `what` describes the call in the error.
    ///
    /// # Errors
    /// Returns an error if the caller lacks the right, or has it only on some tenants.
    pub(crate) fn require_global(&self, right: Right, what: &'static str) -> Result<(), Denied> {
        self.require(right)?;
        match self.token() {
            Some(token) if token.tenants.is_some() => Err(Denied::AllTenants {
                token: token.name.clone(),
                right: right.name(),
                what,
            }),
            _ => Ok(()),
        }
    }

    /// Returns the tenant that a call applies to: the one it names, or else the caller's only one.
    ///
    /// # Errors
    /// Returns an error if the caller lacks the right on that tenant, or has several tenants and
    /// names none.
    pub(crate) fn tenant<'a>(
        &'a self,
        right: Right,
        requested: &'a str,
    ) -> Result<&'a str, Denied> {
        self.require(right)?;
        let or_default = if requested.is_empty() {
            DEFAULT_TENANT
        } else {
            requested
        };
        let Some(token) = self.token() else {
            return Ok(or_default);
        };
        match (token.tenants.as_deref(), requested) {
            (None, _) => Ok(or_default),
            (Some([only]), "") => Ok(&only.name),
            _ if self.can_access(or_default) => Ok(or_default),
            (Some(_), "") => Err(Denied::NoTenant {
                token: token.name.clone(),
            }),
            (Some(_), tenant) => Err(Denied::Tenant {
                token: token.name.clone(),
                tenant: tenant.to_owned(),
            }),
        }
    }

    /// Checks that the caller may register a worker of `tenant` under this id. All tenants share
    /// one id namespace. If the caller's token is restricted to specific tenants, the id must start
    /// with `tenant/`, so that the caller can neither take nor detect another tenant's ids.
    ///
    /// # Errors
    /// Returns an error if the id does not start with the tenant and a slash.
    pub(crate) fn check_worker_id(&self, worker: &str, tenant: &str) -> Result<(), Denied> {
        let Some(token) = self.token().filter(|token| token.tenants.is_some()) else {
            return Ok(());
        };
        let rest = worker
            .strip_prefix(tenant)
            .and_then(|rest| rest.strip_prefix('/'));
        if rest.is_some_and(|rest| !rest.is_empty()) {
            return Ok(());
        }
        Err(Denied::WorkerIdPrefix {
            token: token.name.clone(),
            tenant: tenant.to_owned(),
        })
    }

    /// Checks that the caller may register a worker of `tenant` with an endpoint or address on this
    /// host, see [`engines`].
    ///
    /// # Errors
    /// Returns an error if the host is not allowed.
    pub(crate) fn check_engine_host(&self, tenant: &str, host: &Host) -> Result<(), Denied> {
        let Some(token) = self.token().filter(|token| token.tenants.is_some()) else {
            return Ok(());
        };
        let listed = self
            .tenant_limits(tenant)
            .map(|tenant| tenant.engines.as_slice());
        engines::check_host(listed.unwrap_or_default(), host).map_err(|reason| Denied::Engine {
            token: token.name.clone(),
            tenant: tenant.to_owned(),
            host: host.to_string(),
            reason,
        })
    }

    /// Charges queries to the rate limit of the caller's token.
    ///
    /// # Errors
    /// Returns an error if they exceed the limit.
    pub(crate) fn charge(&self, queries: usize) -> Result<(), RateLimited> {
        let Some(token) = self.token() else {
            return Ok(());
        };
        let Some(bucket) = &token.bucket else {
            return Ok(());
        };
        let asked = u32::try_from(queries).unwrap_or(u32::MAX);
        let limited = |retry_after| RateLimited {
            whose: format!("token {:?}", token.name),
            is_tenant: false,
            rate: bucket.rate,
            asked,
            retry_after,
        };
        bucket.take(asked).map_err(limited)
    }

    /// Charges queries to the rate limit shared by the tenant's callers.
    ///
    /// # Errors
    /// Returns an error if they exceed the limit.
    pub(crate) fn charge_tenant(&self, tenant: &str, queries: usize) -> Result<(), RateLimited> {
        let Some(tenant) = self.tenant_limits(tenant) else {
            return Ok(());
        };
        let Some(bucket) = &tenant.bucket else {
            return Ok(());
        };
        let asked = u32::try_from(queries).unwrap_or(u32::MAX);
        let limited = |retry_after| RateLimited {
            whose: format!("tenant {:?}", tenant.name),
            is_tenant: true,
            rate: bucket.rate,
            asked,
            retry_after,
        };
        bucket.take(asked).map_err(limited)
    }

    /// Checks the rate limit of the token's only tenant before a query is read. Charges nothing.
    ///
    /// # Errors
    /// Returns an error if that limit has refused a query, and would refuse the next one too.
    pub(crate) fn check_tenant_rate(&self) -> Result<(), RateLimited> {
        if let Account::Tenant(name) = self.budget().account()
            && let Some(tenant) = self.tenant_limits(name)
            && let Some(bucket) = &tenant.bucket
            && let Some(wait) = bucket.empty_for()
        {
            return Err(RateLimited {
                whose: format!("tenant {:?}", tenant.name),
                is_tenant: true,
                rate: bucket.rate,
                asked: 1,
                retry_after: Some(wait),
            });
        }
        Ok(())
    }

    /// Charges an expensive query as `1 + extra` queries, capped at the burst size so that it can
    /// always succeed eventually. The token must already have been charged for one query.
    ///
    /// # Errors
    /// Returns an error if the query exceeds the limit of the token or of the tenant.
    pub(crate) fn charge_costly(&self, tenant: &str, extra: usize) -> Result<(), RateLimited> {
        let capped = |bucket: Option<&Bucket>| {
            bucket.map_or(0, |bucket| extra.min(bucket.rate.burst.get() as usize - 1))
        };
        let token_bucket = capped(self.token().and_then(|token| token.bucket.as_deref()));
        self.charge(token_bucket)
            .map_err(RateLimited::with_one_more)?;
        let tenant_bucket = capped(
            self.tenant_limits(tenant)
                .and_then(|tenant| tenant.bucket.as_deref()),
        );
        self.charge_tenant(tenant, 1 + tenant_bucket)
    }

    /// Returns the maximum number of workers of a tenant; `None` for no limit.
    pub(crate) fn max_workers(&self, tenant: &str) -> Option<usize> {
        self.tenant_limits(tenant)?.max_workers
    }

    /// Waits for the lock that serializes registrations of a tenant's workers. Returns `None` if
    /// their number is not limited.
    pub(crate) async fn lock_registration(&self, tenant: &str) -> Option<OwnedMutexGuard<()>> {
        let tenant = self
            .tenant_limits(tenant)
            .filter(|tenant| tenant.max_workers.is_some())?;
        Some(Arc::clone(&tenant.registration_lock).lock_owned().await)
    }

    /// Counts an open watch stream against the limit of each of the caller's tenants.
    ///
    /// # Errors
    /// Returns the tenant whose limit is reached, and the limit.
    pub(crate) fn open_stream(&self) -> Result<TenantStreamGuard, (String, usize)> {
        let mut open = TenantStreamGuard { counts: Vec::new() };
        for tenant in self
            .token()
            .and_then(|token| token.tenants.as_deref())
            .unwrap_or_default()
        {
            let limit = tenant.max_streams.unwrap_or(usize::MAX);
            let count = Arc::clone(&tenant.streams);
            if count.fetch_add(1, Ordering::Relaxed) >= limit {
                count.fetch_sub(1, Ordering::Relaxed);
                return Err((tenant.name.clone(), limit));
            }
            open.counts.push(count);
        }
        Ok(open)
    }

    fn tenant_limits(&self, tenant: &str) -> Option<&Tenant> {
        self.token()?.known_tenants.get(tenant).map(Arc::as_ref)
    }
}

/// Guard that counts an open stream against its tenants' limits until it is dropped.
#[derive(Debug)]
pub(crate) struct TenantStreamGuard {
    counts: Vec<Arc<AtomicUsize>>,
}

impl Drop for TenantStreamGuard {
    fn drop(&mut self) {
        for count in &self.counts {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
