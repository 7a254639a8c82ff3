//! Access control: tokens, tenants and their limits, and the concurrency limit for queries. Tokens
//! and tenants come from the access file, which is reloaded when it changes.
//!
//! With an access file, callers are identified by their token, which has a name, rights, tenants
//! and limits. Without one, a caller's machine and user decide what it may do (`origin.rs`).
//!
//! A token is 256 random bits, so the file stores its plain SHA-256 digest: neither a salt nor a
//! slow hash would add security. JWT or OIDC would put a large library before every call, and would
//! need clocks, and keys to download and rotate. A proxy can do that, and pass on a token. Client
//! certificates would still need a table of tenants and rates, and TLS often ends at a proxy. The
//! operator distributes the file to every node; it is not replicated.
//!
//! Rights do not include each other, so that a router's token cannot register workers by accident.
//! The exception is `admin`, which includes `schedule`: a token that may remove an engine gains
//! nothing by that right.
//!
//! Tenants must not detect each other, so a tenant gets the same answers whether or not another one
//! exists. That requires these rules:
//!
//! - A caller that is bound to tenants may register only worker ids that begin with its tenant.
//!   Otherwise the error about a used id would show that the id exists. Separate ids for each
//!   tenant would change every format, log entry and answer. If an operator gives such an id to
//!   another tenant's worker, the tenant's own registration is refused.
//! - Each watched tenant has its own queue of changes (`node/feed.rs`).
//! - A call about another tenant's worker waits for the same barrier as one about an unknown
//!   worker.
//! - Only a caller with rights for all tenants may register ports or paths of the node's machine.
//!
//! Tenants still share the locks of the index's shards. So a query over very many streams delays
//! events and the queries behind them, and a large published batch delays other changes of its
//! shard. Hundreds of busy watchers, or more gRPC traffic than a node can receive, delay all calls.
//! Namespaces are limited for each worker, so a tenant with many workers can hold many of them.
//!
//! The guard (`api/guard.rs`) applies these checks before a body is read. It still reads the body
//! of a refused HTTP/2 call, because an earlier answer resets the stream, and after 1,024 resets
//! hyper closes the connection with all its calls.

mod caller;
mod capacity;
mod claimant;
mod concurrency;
mod engines;
mod file;
mod metrics;
mod origin;
mod quota;
mod token;

use axum::http::Request;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

pub(crate) use caller::{AuthError, Caller, Denied, Right, TenantStreamGuard};
pub(crate) use capacity::{CallBudget, LONG_WORK, Resource, ShareExceeded};
pub(crate) use claimant::Claimant;
pub(crate) use concurrency::{
    ConcurrencyLimiter, HangUpWatch, MAX_UPLOAD_IN_TURN, NoTurn, QueryTurn, RETRY_AFTER, WaitLimit,
};
pub(crate) use file::count_scheduling_tokens;
pub use file::{AccessError, check_access};
pub(crate) use metrics::{AccessMetrics, TokenOutcome};
pub(crate) use origin::Exposure;
pub(crate) use quota::RateLimited;
pub use token::{NewToken, RandomError, token_sha256};

use crate::config::{Config, RemoteAccess};
use capacity::{Account, Capacity};
use file::AccessTable;
use kvindex_net::{ConnectionInfo, Renewable, Renewal, Tasks};
use token::Digest;

/// The tokens and tenants in effect.
#[derive(Debug)]
pub(crate) struct Access {
    /// The parsed access file; `None` if none is configured.
    table: Option<Renewable<Arc<AccessTable>>>,
    path: PathBuf,
    remote_access: RemoteAccess,
    open_metrics: bool,
    hosts: Vec<String>,
    capacity: Arc<Capacity>,
    metrics: AccessMetrics,
    /// Counter that is incremented on each change of the table, to notify long-lived calls.
    version: watch::Sender<u64>,
}

impl Access {
    /// Reads the access file, if one is configured.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or is invalid.
    pub(crate) fn open(config: &Config, metrics: AccessMetrics) -> Result<Self, AccessError> {
        let capacity = Capacity::new(config, metrics.in_flight().clone());
        let config = &config.access;
        let table = match &config.file {
            None => None,
            Some(path) => {
                let table = load_table(path.clone())?;
                metrics.set_tokens(&table.last().names());
                Some(table)
            }
        };
        Ok(Self {
            table,
            path: config.file.clone().unwrap_or_default(),
            remote_access: config.remote_access(),
            open_metrics: config.open_metrics,
            hosts: config.hosts.clone(),
            capacity,
            metrics,
            version: watch::Sender::new(0),
        })
    }

    /// Returns whether callers need no token.
    pub(crate) fn is_open(&self) -> bool {
        self.table.is_none()
    }

    /// Returns whether other machines may query without a token.
    pub(crate) fn has_open_queries(&self) -> bool {
        self.remote_access != RemoteAccess::Closed
    }

    /// Returns whether scrapers need no token, even if other callers do.
    pub(crate) fn has_open_metrics(&self) -> bool {
        self.open_metrics
    }

    /// Returns a tenant's `max_event_streams`, if the access file sets it.
    pub(crate) fn event_stream_limit(&self, tenant: &str) -> Option<usize> {
        self.table.as_ref()?.last().max_event_streams(tenant)
    }

    pub(crate) fn metrics(&self) -> &AccessMetrics {
        &self.metrics
    }

    /// Returns a caller without a token, which has all rights. `client` is its address.
    pub(crate) fn anonymous(&self, client: IpAddr) -> Caller {
        // With an access file, all anonymous clients are charged to one account, which has a single
        // share of the node's capacity, so that they cannot gain more by using more addresses.
        let account = if self.is_open() {
            Account::Address(client)
        } else {
            Account::Anonymous
        };
        Caller::anonymous(account, client, &self.capacity)
    }

    /// Counts a health watch of a client address until the returned budget is dropped.
    ///
    /// # Errors
    /// Returns an error if the address would exceed its share.
    pub(crate) fn open_health_watch(&self, client: IpAddr) -> Result<CallBudget, ShareExceeded> {
        let budget = CallBudget::new(&self.capacity, Account::Address(client));
        budget.take(Resource::HealthWatches, 1)?;
        Ok(budget)
    }

    /// Checks where a request comes from, see [`origin`].
    ///
    /// # Errors
    /// Returns an error if a web page sent the request.
    pub(crate) fn check_origin<B>(
        &self,
        exposure: Exposure,
        request: &Request<B>,
        connection: ConnectionInfo,
    ) -> Result<(), Denied> {
        origin::check_origin(request)?;
        if self.is_open() {
            origin::check_host(exposure, request, connection, &self.hosts)?;
        }
        Ok(())
    }

    /// Checks that a call may come from its client's machine and user. With an access file, its
    /// token decides instead.
    ///
    /// # Errors
    /// Returns an error if the call comes from another machine or user, and no setting opens it.
    pub(crate) fn check_client<B>(
        &self,
        exposure: Exposure,
        request: &Request<B>,
        connection: ConnectionInfo,
    ) -> Result<(), Denied> {
        if !self.is_open() {
            return Ok(());
        }
        origin::check_client(exposure, request, connection, self.remote_access)
    }

    /// Authenticates a caller by the token in its `authorization` header.
    ///
    /// # Errors
    /// Returns an error if the token is missing, malformed, unknown or expired.
    pub(crate) fn authenticate(
        &self,
        authorization: Option<&[u8]>,
        client: IpAddr,
    ) -> Result<Caller, AuthError> {
        let Some(table) = &self.table else {
            return Ok(self.anonymous(client));
        };
        let header = authorization.ok_or(AuthError::NoToken)?;
        let token = token::parse_bearer(header).ok_or(AuthError::NoBearer)?;
        let token = table
            .last()
            .find(&Digest::from_token(token))
            .ok_or(AuthError::NoSuchToken)?;
        if token.has_expired() {
            return Err(AuthError::Expired);
        }
        Ok(Caller::new(token, client, &self.capacity))
    }

    /// Returns the caller with its current rights, for calls that outlive a change of the access
    /// file.
    ///
    /// # Errors
    /// Returns an error if the caller's token was removed or has expired.
    pub(crate) fn reauthenticate(&self, caller: &Caller) -> Result<Caller, AuthError> {
        let (Some(table), Some(token)) = (&self.table, caller.token()) else {
            return Ok(caller.clone());
        };
        let token = table
            .last()
            .find(&token.digest)
            .ok_or(AuthError::NoSuchToken)?;
        if token.has_expired() {
            Err(AuthError::Expired)
        } else {
            Ok(caller.with_token(token))
        }
    }

    /// Waits until the caller's rights may have changed: the access file was changed, or the token
    /// expires.
    pub(crate) async fn changed(&self, caller: &Caller, seen: &mut watch::Receiver<u64>) {
        let expiry = async {
            match caller.token().and_then(|token| token.expires_in()) {
                // Return immediately instead of sleeping. Even a zero-length sleep is pending on
                // its first poll, so it would never complete if this future is recreated for each
                // poll.
                Some(Duration::ZERO) => {}
                Some(left) => tokio::time::sleep(left).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = seen.changed() => if changed.is_err() { std::future::pending().await },
            () = expiry => {}
        }
    }

    /// Returns the receiver for [`Self::changed`].
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    /// Reports a read of the access file. If the file is invalid, the previous one stays in effect.
    fn record_renewal(&self, table: &AccessTable, renewal: Renewal) {
        match renewal {
            Renewal::Replaced | Renewal::Restored => {
                self.metrics.record_accepted_reload();
                tracing::info!(path = %self.path.display(), tokens = table.len(), "access file reloaded");
                self.metrics.set_tokens(&table.names());
                self.version.send_modify(|version| *version += 1);
            }
            Renewal::Refused(error) => {
                self.metrics.record_refused_reload();
                tracing::error!(path = %self.path.display(), %error, "reloading the access file failed; the previous one stays in effect");
            }
            Renewal::Unchanged | Renewal::StillRefused => {}
        }
    }

    /// Starts a task that applies changes of the access file, if there is one.
    pub(crate) fn watch_file(self: &Arc<Self>, tasks: &mut Tasks) {
        if !self.is_open() {
            tasks.spawn("access file reload", Arc::clone(self).reload_on_changes());
        }
    }

    async fn reload_on_changes(self: Arc<Self>) {
        let Some(table) = &self.table else { return };
        let report = |renewal| self.record_renewal(&table.last(), renewal);
        table.clone().watch_with(report).await;
    }
}

/// Reads the access file. Its renewals keep the usage of the limits that do not change.
fn load_table(path: PathBuf) -> Result<Renewable<Arc<AccessTable>>, AccessError> {
    let first = AccessTable::parse(&read(&path)?, None)?;
    Ok(Renewable::with_updates(Arc::new(first), move |in_use| {
        let text = read(&path)?;
        if text == in_use.source() {
            return Ok(None);
        }
        AccessTable::parse(&text, Some(in_use)).map(|table| Some(Arc::new(table)))
    }))
}

/// Returns the text of the access file.
pub(crate) fn read(path: &Path) -> Result<String, AccessError> {
    let text = kvindex_net::read_text_file(path, file::MAX_FILE_BYTES);
    text.map_err(|source| AccessError::Unreadable {
        path: path.into(),
        source,
    })
}

#[cfg(test)]
mod access_test;
