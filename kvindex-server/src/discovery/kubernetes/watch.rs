//! Watches pods, Services and EndpointSlices, each in its own task, and applies their events to one [`View`].
//!
//! A watch begins with a complete list, and reads it again only after a failure or when its version has expired,
//! because events may be missing then. At every resync the watch is resumed from the last version received, so the API
//! server sends only events that were lost.

use futures_util::StreamExt;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kube::core::NamespaceResourceScope;
use kube::runtime::watcher;
use kube::runtime::watcher::Event;
use kube::{Api, Resource};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::client::{Connection, watch_failure};
use super::convert;
use crate::config::DiscoveryConfig;
use crate::discovery::condition::{Condition, Failure};
use crate::discovery::view::{Kind, View};

/// Maximum duration of a watch request, after which the watch is resumed; the client rejects longer ones. A dead
/// connection is detected 5 s later.
const LONGEST_WATCH: Duration = Duration::from_secs(290);
/// Maximum time without progress while a list is received.
const LIST_PATIENCE: Duration = Duration::from_secs(30);
/// A watch works if it lasts this long or delivers an event. A server that permits list but not watch rejects the
/// request earlier.
const LASTS: Duration = Duration::from_secs(5);
/// Time for which a watch must fail before the failure is reported. Connections break, tokens are renewed, and an API
/// server that has just started denies all requests until it has loaded the roles.
const GRACE: Duration = Duration::from_secs(10);
/// Shortest and longest pause before a watch is restarted.
const PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

/// Running watches. Dropping this value stops them.
#[derive(Debug)]
pub(crate) struct Watching {
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Shared {
    view: Mutex<View>,
    /// Failing watches by kind.
    failing: Mutex<BTreeMap<&'static str, Failing>>,
    changed: Notify,
}

/// A failing watch. The entry is removed once the watch works.
#[derive(Debug)]
struct Failing {
    failure: Failure,
    /// When the watch began to fail with this condition.
    since: Instant,
    /// Whether the watch still failed after [`GRACE`].
    lasts: bool,
}

impl Watching {
    /// Waits for a change since the last call returned.
    pub(crate) async fn changed(&self) {
        self.shared.changed.notified().await;
    }

    /// Calls `read` with the current view.
    pub(crate) fn look<T>(&self, look: impl FnOnce(&View) -> T) -> T {
        look(&self.shared.view.lock())
    }

    /// Returns the failures that have lasted longer than [`GRACE`].
    pub(crate) fn failures(&self) -> Vec<Failure> {
        let failing = self.shared.failing.lock();
        failing.values().filter(|watch| watch.lasts).map(|watch| watch.failure.clone()).collect()
    }
}

/// Starts the watches that the settings need: pods always, Services and their EndpointSlices for a service selector.
pub(crate) fn watch(connection: &Connection, config: &DiscoveryConfig) -> Watching {
    let shared = Arc::new(Shared::default());
    let mut tasks = JoinSet::new();
    let keys = config.labels.clone();
    let resync_s = u32::try_from(config.resync.min(LONGEST_WATCH).as_secs()).unwrap_or(u32::MAX);
    let all = || watcher::Config::default().timeout(resync_s);
    let pods = Watch {
        what: "pods",
        shared: Arc::clone(&shared),
        kind: |view| &mut view.pods,
        convert: Box::new(move |pod| Some(convert::pod(pod, &keys))),
    };
    // A Service may select any pod. Without a service selector the server can filter the pods.
    let selected = match (&config.service_selector, &config.pod_selector) {
        (None, Some(selector)) => all().labels(&selector.to_string()),
        _ => all(),
    };
    shared.view.lock().pods.watch();
    tasks.spawn(pods.run(connection.clone(), config.clone(), selected));
    if let Some(selector) = &config.service_selector {
        let services = Watch {
            what: "services",
            shared: Arc::clone(&shared),
            kind: |view| &mut view.services,
            convert: Box::new(|service| Some(convert::service(&service))),
        };
        let slices = Watch {
            what: "endpointslices",
            shared: Arc::clone(&shared),
            kind: |view| &mut view.slices,
            convert: Box::new(convert::slice),
        };
        shared.view.lock().services.watch();
        shared.view.lock().slices.watch();
        let selected = all().labels(&selector.to_string());
        tasks.spawn(services.run(connection.clone(), config.clone(), selected));
        tasks.spawn(slices.run(connection.clone(), config.clone(), all()));
    }
    Watching { shared, _tasks: tasks }
}

/// Watch of one kind of objects.
struct Watch<K, T> {
    what: &'static str,
    shared: Arc<Shared>,
    kind: fn(&mut View) -> &mut Kind<T>,
    convert: Box<dyn Fn(K) -> Option<T> + Send + Sync>,
}

/// Why a watch ended.
enum End {
    /// A complete list has to be read again.
    Again,
    Failed(Failure),
}

impl<K, T> Watch<K, T>
where
    K: Resource<Scope = NamespaceResourceScope> + Clone + DeserializeOwned + Debug + Send + 'static,
    K::DynamicType: Default,
    T: Send + Sync + 'static,
{
    async fn run(self, mut connection: Connection, settings: DiscoveryConfig, config: watcher::Config) {
        let mut since = Instant::now();
        loop {
            let (lasted, end) = self.follow(&connection.api(), &config).await;
            if lasted {
                since = Instant::now();
            }
            if let End::Failed(failure) = end {
                tracing::debug!(what = self.what, message = failure.message, "watch failed; retrying");
                (self.kind)(&mut self.shared.view.lock()).failed(Instant::now());
                self.note(failure);
                self.shared.changed.notify_one();
            }
            tokio::time::sleep(pause(since.elapsed())).await;
            connection.renew(&settings).await;
        }
    }

    /// Lists and watches until an error occurs. Returns whether the watch worked before that.
    async fn follow(&self, api: &Api<K>, config: &watcher::Config) -> (bool, End) {
        let mut events = pin!(watcher(api.clone(), config.clone()));
        let (mut whole, mut lasted) = (None, false);
        loop {
            let event = if let Some(since) = whole {
                tokio::select! {
                    event = events.next() => event,
                    () = tokio::time::sleep_until(since + LASTS), if !lasted => {
                        lasted = true;
                        self.is_over();
                        continue;
                    }
                }
            } else {
                match tokio::time::timeout(LIST_PATIENCE, events.next()).await {
                    Ok(event) => event,
                    Err(_) => return (lasted, End::Failed(self.slow())),
                }
            };
            match event {
                Some(Ok(event)) => {
                    if whole.is_some() && !lasted && matches!(event, Event::Apply(_) | Event::Delete(_)) {
                        lasted = true;
                        self.is_over();
                    }
                    if self.take(event) {
                        whole = Some(tokio::time::Instant::now());
                    }
                }
                Some(Err(error)) => {
                    let failure = watch_failure(self.what, &error);
                    return (lasted, failure.map_or(End::Again, End::Failed));
                }
                None => return (lasted, End::Again),
            }
        }
    }

    fn note(&self, failure: Failure) {
        let mut failing = self.shared.failing.lock();
        let before = failing.remove(self.what).filter(|before| before.failure.condition == failure.condition);
        let since = before.map_or_else(Instant::now, |before| before.since);
        failing.insert(self.what, Failing { failure, since, lasts: since.elapsed() >= GRACE });
    }

    /// Removes the failure of this watch.
    fn is_over(&self) {
        if self.shared.failing.lock().remove(self.what).is_some() {
            self.shared.changed.notify_one();
        }
    }

    /// Applies an event to the view. Returns true if it completes the list.
    fn take(&self, event: Event<K>) -> bool {
        let mut view = self.shared.view.lock();
        let kind = (self.kind)(&mut view);
        let tells = !matches!(event, Event::Init | Event::InitApply(_));
        let whole = matches!(event, Event::InitDone);
        match event {
            Event::Init => kind.begin_list(),
            Event::InitApply(item) => {
                let name = convert::name(item.meta());
                if let Some(item) = (self.convert)(item) {
                    kind.listed(name, item);
                }
            }
            Event::InitDone => kind.end_list(),
            Event::Apply(item) => {
                let name = convert::name(item.meta());
                match (self.convert)(item) {
                    Some(item) => kind.changed(name, item),
                    None => kind.gone(&name),
                }
            }
            Event::Delete(item) => kind.gone(&convert::name(item.meta())),
        }
        if tells {
            self.shared.changed.notify_one();
        }
        whole
    }

    fn slow(&self) -> Failure {
        let message = format!("{}: the list made no progress for {} s", self.what, LIST_PATIENCE.as_secs());
        Failure::new(Condition::Unreachable, message)
    }
}

/// Returns a quarter of the time since the watch last worked. Up to a quarter of that is subtracted at random, so that
/// nodes do not reconnect at the same moment.
fn pause(failing: Duration) -> Duration {
    let whole = (failing / 4).clamp(PAUSE.0, PAUSE.1);
    whole.mul_f64(1.0 - 0.25 * fastrand::f64())
}
