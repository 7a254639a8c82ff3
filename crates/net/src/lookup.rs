//! Resolves host names with limited concurrency. The system resolver cannot be cancelled, and holds
//! a thread and a socket until the name server responds. So a lookup counts against its owner's
//! limit until its thread returns, even if all callers have given up. Concurrent callers for one
//! name share a lookup, which runs on a thread outside any runtime.
//!
//! Names that resolved slowly last time may use half of each limit. Together with names that were
//! not looked up before, they may use three quarters. So a name that resolved quickly last time
//! does not wait behind lookups that hang.
//!
//! Background lookups have a second set of limits, so they never delay the others.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::address::HostPort;

/// Maximum concurrent lookups for one tenant.
const LOOKUPS_PER_TENANT: usize = 4;
/// Maximum concurrent lookups for all tenants together.
const LOOKUPS_OF_TENANTS: usize = 32;
/// Maximum concurrent background lookups for all tenants together.
const BACKGROUND_LOOKUPS_OF_TENANTS: usize = 8;
/// Maximum concurrent lookups for the process itself. Tenants cannot delay these.
const LOOKUPS_OF_PROCESS: usize = 8;
/// Maximum concurrent lookups for a gateway's engines, of which it may have hundreds.
const LOOKUPS_OF_ENGINES: usize = 32;
/// Duration from which a lookup counts as slow.
const SLOW_LOOKUP: Duration = Duration::from_secs(1);
/// Maximum number of names whose lookup speed is remembered. When the table is full, it is cleared,
/// and all names count as new again.
const MAX_KNOWN_NAMES: usize = 16_384;

#[allow(clippy::disallowed_methods, reason = "this is the one resolver")]
static RESOLVER: LazyLock<Arc<Resolver>> = LazyLock::new(|| {
    Resolver::new(
        SLOW_LOOKUP,
        Box::new(|name| (name, 0_u16).to_socket_addrs().map(Vec::from_iter)),
    )
});

/// For whom a host name is looked up. Slow names delay only the lookups of their owner.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum NameOwner {
    /// The process itself, for the names in its settings, such as those of its peers.
    #[default]
    Process,
    /// A gateway, for the names of its engines.
    Engines,
    /// A tenant, for the names of its workers.
    Tenant(String),
}

/// Returns the addresses of a name, each with port 0. Has no time limit.
///
/// # Errors
/// If the name is unknown, or the name server fails.
pub async fn look_up(name: &str, owner: &NameOwner) -> io::Result<Vec<SocketAddr>> {
    match name.parse() {
        Ok(ip) => Ok(vec![SocketAddr::new(ip, 0)]),
        Err(_) => RESOLVER.look_up(name, owner).await,
    }
}

/// Returns the addresses of `host:port`, for a name in the process's own settings.
///
/// # Errors
/// If the text is malformed, the name is unknown, or the name server fails.
pub async fn look_up_address(address: &str) -> io::Result<Vec<SocketAddr>> {
    let invalid =
        |error| io::Error::new(io::ErrorKind::InvalidInput, format!("{address:?} {error}"));
    let address = HostPort::parse(address).map_err(invalid)?;
    let mut found = look_up(&address.host.lookup_name(), &NameOwner::Process).await?;
    for target in &mut found {
        target.set_port(address.port);
    }
    Ok(found)
}

/// Like [`look_up`], for periodic checks. These wait only for each other, so any number of them
/// cannot delay a connection.
///
/// # Errors
/// If the name is unknown, or the name server fails.
pub async fn look_up_in_background(name: &str, owner: &NameOwner) -> io::Result<Vec<SocketAddr>> {
    RESOLVER.look_up_in_background(name, owner).await
}

type BlockingLookup = Box<dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync>;
/// Receives the result of a running lookup.
type PendingAnswer = watch::Receiver<Option<Result<Vec<SocketAddr>, String>>>;

/// How long the last lookup of a name took.
#[derive(Debug, Clone, Copy)]
enum NameSpeed {
    Quick,
    Unknown,
    Slow,
}

/// A limit on concurrent lookups, with lower sub-limits for names that may resolve slowly.
struct LookupLimit {
    all: Arc<Semaphore>,
    not_quick: Arc<Semaphore>,
    slow: Arc<Semaphore>,
}

impl LookupLimit {
    fn new(lookups: usize) -> Self {
        Self {
            all: Arc::new(Semaphore::new(lookups)),
            not_quick: Arc::new(Semaphore::new(lookups * 3 / 4)),
            slow: Arc::new(Semaphore::new(lookups / 2)),
        }
    }

    /// Returns the semaphores that a lookup of this `speed` must acquire, most restrictive first.
    fn parts(&self, speed: NameSpeed) -> Vec<Arc<Semaphore>> {
        let parts = match speed {
            NameSpeed::Quick => vec![&self.all],
            NameSpeed::Unknown => vec![&self.not_quick, &self.all],
            NameSpeed::Slow => vec![&self.slow, &self.not_quick, &self.all],
        };
        parts.into_iter().cloned().collect()
    }
}

/// The lookup limits of the process and of each tenant.
struct OwnerLimits {
    process: LookupLimit,
    engines: LookupLimit,
    all_tenants: LookupLimit,
    tenants: Mutex<HashMap<String, LookupLimit>>,
}

impl OwnerLimits {
    fn new(lookups_of_tenants: usize) -> Self {
        Self {
            process: LookupLimit::new(LOOKUPS_OF_PROCESS),
            engines: LookupLimit::new(LOOKUPS_OF_ENGINES),
            all_tenants: LookupLimit::new(lookups_of_tenants),
            tenants: Mutex::default(),
        }
    }

    /// Returns the semaphores that a lookup for `owner` must acquire, most restrictive first.
    fn parts(&self, owner: &NameOwner, speed: NameSpeed) -> Vec<Arc<Semaphore>> {
        let tenant = match owner {
            NameOwner::Process => return self.process.parts(speed),
            NameOwner::Engines => return self.engines.parts(speed),
            NameOwner::Tenant(tenant) => tenant,
        };
        let mut tenants = self.tenants.lock();
        if !tenants.contains_key(tenant) {
            tenants.retain(|_, limit| Arc::strong_count(&limit.all) > 1);
        }
        let limit = tenants
            .entry(tenant.clone())
            .or_insert_with(|| LookupLimit::new(LOOKUPS_PER_TENANT));
        [limit.parts(speed), self.all_tenants.parts(speed)].concat()
    }
}

struct Resolver {
    system: BlockingLookup,
    slow_lookup: Duration,
    running: Mutex<HashMap<String, PendingAnswer>>,
    speeds: Mutex<HashMap<String, NameSpeed>>,
    foreground: OwnerLimits,
    background: OwnerLimits,
}

impl Resolver {
    fn new(slow_lookup: Duration, system: BlockingLookup) -> Arc<Self> {
        Arc::new(Self {
            system,
            slow_lookup,
            running: Mutex::default(),
            speeds: Mutex::default(),
            foreground: OwnerLimits::new(LOOKUPS_OF_TENANTS),
            background: OwnerLimits::new(BACKGROUND_LOOKUPS_OF_TENANTS),
        })
    }

    async fn look_up(
        self: &Arc<Self>,
        name: &str,
        owner: &NameOwner,
    ) -> io::Result<Vec<SocketAddr>> {
        self.look_up_within(&self.foreground, name, owner).await
    }

    async fn look_up_in_background(
        self: &Arc<Self>,
        name: &str,
        owner: &NameOwner,
    ) -> io::Result<Vec<SocketAddr>> {
        self.look_up_within(&self.background, name, owner).await
    }

    async fn look_up_within(
        self: &Arc<Self>,
        limits: &OwnerLimits,
        name: &str,
        owner: &NameOwner,
    ) -> io::Result<Vec<SocketAddr>> {
        let running = self.running.lock().get(name).cloned();
        let mut pending = match running {
            Some(pending) => pending,
            None => {
                let mut permits = Vec::new();
                for limit in limits.parts(owner, self.speed(name)) {
                    permits.push(limit.acquire_owned().await.map_err(io::Error::other)?);
                }
                self.start(name, permits)?
            }
        };
        pending.changed().await.map_err(io::Error::other)?;
        let answer = pending.borrow().clone();
        answer
            .expect("only an answer is sent")
            .map_err(io::Error::other)
    }

    fn speed(&self, name: &str) -> NameSpeed {
        let known = self.speeds.lock().get(name).copied();
        known.unwrap_or(NameSpeed::Unknown)
    }

    fn record_speed(&self, name: &str, took: Duration) {
        let speed = if took < self.slow_lookup {
            NameSpeed::Quick
        } else {
            NameSpeed::Slow
        };
        let mut speeds = self.speeds.lock();
        if speeds.len() >= MAX_KNOWN_NAMES {
            speeds.clear();
        }
        speeds.insert(name.to_owned(), speed);
    }

    /// Starts a lookup, unless another caller has done so meanwhile.
    fn start(
        self: &Arc<Self>,
        name: &str,
        permits: Vec<OwnedSemaphorePermit>,
    ) -> io::Result<PendingAnswer> {
        let mut running = self.running.lock();
        if let Some(pending) = running.get(name) {
            return Ok(pending.clone());
        }
        let (sender, pending) = watch::channel(None);
        let resolver = Arc::clone(self);
        let asked = name.to_owned();
        std::thread::Builder::new()
            .name("dns-lookup".into())
            .spawn(move || {
                let began = Instant::now();
                let answer = (resolver.system)(&asked).map_err(|error| error.to_string());
                resolver.record_speed(&asked, began.elapsed());
                resolver.running.lock().remove(&asked);
                drop(permits);
                sender.send_replace(Some(answer));
            })?;
        running.insert(name.to_owned(), pending.clone());
        Ok(pending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use kvindex_testkit::wait;

    /// A resolver that blocks on names beginning with `slow` until `release` is dropped.
    struct SlowNames {
        resolver: Arc<Resolver>,
        release: std::sync::mpsc::SyncSender<()>,
    }

    fn slow_names() -> SlowNames {
        let (release, released) = std::sync::mpsc::sync_channel::<()>(0);
        let released = Mutex::new(released);
        let resolver = Resolver::new(
            Duration::MAX,
            Box::new(move |name| {
                if name.starts_with("slow") {
                    released.lock().recv().unwrap_err();
                }
                Ok(Vec::new())
            }),
        );
        SlowNames { resolver, release }
    }

    fn tenant(name: impl Into<String>) -> NameOwner {
        NameOwner::Tenant(name.into())
    }

    /// Starts a lookup, and drops its future.
    fn abandon(resolver: &Arc<Resolver>, name: &str, owner: &NameOwner) {
        let lookup = tokio::task::unconstrained(resolver.look_up(name, owner));
        assert!(lookup.now_or_never().is_none());
    }

    async fn assert_found(resolver: &Arc<Resolver>, owner: &NameOwner) {
        let lookup = resolver.look_up("fast", owner);
        wait::within_timeout("the name is found", lookup)
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn abandoned_lookups_delay_only_their_owner() {
        let SlowNames { resolver, release } = slow_names();
        for number in 0..100 {
            abandon(&resolver, &format!("slow-{number}"), &tenant("a"));
        }
        assert_eq!(resolver.running.lock().len(), LOOKUPS_PER_TENANT * 3 / 4);
        assert_found(&resolver, &tenant("b")).await;
        for number in 0..100 {
            let name = format!("slow-{number}");
            abandon(&resolver, &name, &tenant(&name));
        }
        assert_eq!(resolver.running.lock().len(), LOOKUPS_OF_TENANTS * 3 / 4);
        assert_found(&resolver, &NameOwner::Process).await;
        drop(release);
        assert_found(&resolver, &tenant("a")).await;
    }

    #[tokio::test]
    async fn slow_names_leave_room_for_new_names_and_those_for_quick_ones() {
        for owner in [NameOwner::Process, tenant("a")] {
            let SlowNames { resolver, release } = slow_names();
            for number in 0..100 {
                let name = format!("slow-{number}");
                resolver.record_speed(&name, Duration::MAX);
                abandon(&resolver, &name, &owner);
            }
            assert_found(&resolver, &owner).await;
            for number in 0..100 {
                abandon(&resolver, &format!("slow-new-{number}"), &owner);
            }
            assert_found(&resolver, &owner).await;
            drop(release);
        }
    }

    #[tokio::test]
    async fn background_lookups_delay_no_other_lookup() {
        let SlowNames { resolver, release } = slow_names();
        let owner = tenant("a");
        for number in 0..100 {
            let name = format!("slow-{number}");
            resolver.record_speed(&name, Duration::ZERO);
            let check = tokio::task::unconstrained(resolver.look_up_in_background(&name, &owner));
            assert!(check.now_or_never().is_none());
        }
        assert_eq!(resolver.running.lock().len(), LOOKUPS_PER_TENANT);
        resolver.record_speed("fast", Duration::MAX);
        assert_found(&resolver, &owner).await;
        drop(release);
    }

    #[tokio::test]
    async fn callers_of_a_name_share_its_lookup() {
        let SlowNames { resolver, release } = slow_names();
        for _ in 0..100 {
            abandon(&resolver, "slow", &tenant("a"));
        }
        assert_found(&resolver, &tenant("a")).await;
        drop(release);
    }
}
