//! Watches pods, Services and EndpointSlices, each in its own task, and applies their events to one
//! [`View`].
//!
//! A watch begins with a complete list, and reads it again only after a failure or when its
//! resource version has expired, because events may be missing then. After each `resync` interval,
//! the watch is resumed from the last version received, so the API server sends only events that
//! were lost.
//!
//! A complete list at each resync would find no further change, and would cost tens of megabytes in
//! a namespace with thousands of pods. With only a pod selector, the API server sends only the
//! matching pods. With a service selector it sends all pods of the namespace, because any of them
//! can be behind a Service.
//!
//! A successful list does not end a failure, because an account may have the right to list but not
//! to watch. The pause before a restart depends on how long the watch has failed, and not on the
//! number of attempts, so it does not come from a backoff library.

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

use super::client::{KubeClient, MAX_PAGES, PAGE_SIZE, endless_list, watch_failure};
use super::convert;
use crate::condition::{Condition, DiscoveryFailure};
use crate::config::{DiscoveryConfig, DiscoveryTimers};
use crate::view::{ObjectCache, View};

/// Maximum duration of a watch request, after which the watch is resumed; the client rejects longer
/// ones. A dead connection is detected 5 s later.
const MAX_WATCH_DURATION: Duration = Duration::from_secs(290);
/// Maximum time without progress while a list is received.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest pause before a watch is restarted.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Running watches. Dropping this value stops them.
#[derive(Debug)]
pub struct KubeWatches {
    shared: Arc<SharedView>,
    tasks: JoinSet<()>,
}

#[derive(Debug, Default)]
struct SharedView {
    view: Mutex<View>,
    /// Failing watches by kind.
    failing: Mutex<BTreeMap<&'static str, WatchFailure>>,
    changed: Notify,
}

/// A failing watch. The entry is removed once the watch works.
#[derive(Debug)]
struct WatchFailure {
    failure: DiscoveryFailure,
    /// When the watch began to fail with this condition.
    since: Instant,
    /// Whether the watch still failed after [`DiscoveryTimers::grace`].
    persistent: bool,
}

impl KubeWatches {
    /// Waits for a change since the last call returned.
    ///
    /// # Panics
    /// Panics if a watch has panicked, because the view would stay out of date.
    pub async fn changed(&mut self) {
        tokio::select! {
            () = self.shared.changed.notified() => {}
            Some(Err(error)) = self.tasks.join_next() => assert!(!error.is_panic(), "a Kubernetes watch failed: {error}"),
        }
    }

    /// Calls `read` with the current view.
    pub fn with_view<T>(&self, read: impl FnOnce(&View) -> T) -> T {
        read(&self.shared.view.lock())
    }

    /// Returns the failures that have lasted longer than [`DiscoveryTimers::grace`].
    pub fn failures(&self) -> Vec<DiscoveryFailure> {
        let failing = self.shared.failing.lock();
        failing
            .values()
            .filter(|watch| watch.persistent)
            .map(|watch| watch.failure.clone())
            .collect()
    }
}

/// Starts the watches that the settings need: pods always, Services and their EndpointSlices for a
/// service selector.
pub fn watch(connection: &KubeClient, config: &DiscoveryConfig) -> KubeWatches {
    let shared = Arc::new(SharedView::default());
    let mut tasks = JoinSet::new();
    let keys = config.labels.clone();
    let resync_s =
        u32::try_from(config.resync.min(MAX_WATCH_DURATION).as_secs()).unwrap_or(u32::MAX);
    let all = || {
        watcher::Config::default()
            .timeout(resync_s)
            .page_size(PAGE_SIZE)
    };
    let pods = ResourceWatch {
        resource: "pods",
        shared: Arc::clone(&shared),
        timers: config.timers,
        kind: |view| &mut view.pods,
        convert: Box::new(move |pod| Some(convert::pod(pod, &keys))),
    };
    // Let the API server filter the pods only if there is no service selector, because a Service
    // may select any pod.
    let selected = match (&config.service_selector, &config.pod_selector) {
        (None, Some(selector)) => all().labels(&selector.to_string()),
        _ => all(),
    };
    shared.view.lock().pods.watch();
    tasks.spawn(pods.run(connection.clone(), config.clone(), selected));
    if let Some(selector) = &config.service_selector {
        let services = ResourceWatch {
            resource: "services",
            shared: Arc::clone(&shared),
            timers: config.timers,
            kind: |view| &mut view.services,
            convert: Box::new(|service| Some(convert::service(&service))),
        };
        let slices = ResourceWatch {
            resource: "endpointslices",
            shared: Arc::clone(&shared),
            timers: config.timers,
            kind: |view| &mut view.slices,
            convert: Box::new(convert::slice),
        };
        shared.view.lock().services.watch();
        shared.view.lock().slices.watch();
        let selected = all().labels(&selector.to_string());
        tasks.spawn(services.run(connection.clone(), config.clone(), selected));
        tasks.spawn(slices.run(connection.clone(), config.clone(), all()));
    }
    KubeWatches { shared, tasks }
}

/// Watch of one kind of objects.
struct ResourceWatch<K, T> {
    resource: &'static str,
    shared: Arc<SharedView>,
    timers: DiscoveryTimers,
    kind: fn(&mut View) -> &mut ObjectCache<T>,
    convert: Box<dyn Fn(K) -> Option<T> + Send + Sync>,
}

/// Why a watch ended.
enum WatchEnd {
    /// A complete list has to be read again.
    Relist,
    Failed(DiscoveryFailure),
}

impl<K, T> ResourceWatch<K, T>
where
    K: Resource<Scope = NamespaceResourceScope> + Clone + DeserializeOwned + Debug + Send + 'static,
    K::DynamicType: Default,
    T: Send + Sync + 'static,
{
    async fn run(
        self,
        mut connection: KubeClient,
        settings: DiscoveryConfig,
        config: watcher::Config,
    ) {
        let mut since = Instant::now();
        loop {
            let (healthy, end) = self.list_and_watch(&connection.api(), &config).await;
            if healthy {
                since = Instant::now();
            }
            if let WatchEnd::Failed(failure) = end {
                tracing::debug!(
                    what = self.resource,
                    message = failure.message,
                    "watch failed; retrying"
                );
                (self.kind)(&mut self.shared.view.lock()).mark_failing(Instant::now());
                self.record_failure(failure);
                self.shared.changed.notify_one();
            }
            tokio::time::sleep(backoff(since.elapsed(), self.timers.min_backoff)).await;
            connection.reload_credentials(&settings).await;
        }
    }

    /// Lists and watches until an error occurs. Returns whether the watch worked before that.
    async fn list_and_watch(&self, api: &Api<K>, config: &watcher::Config) -> (bool, WatchEnd) {
        let mut events = pin!(watcher(api.clone(), config.clone()));
        let mut synced_at = None;
        let mut healthy = false;
        let mut listed = 0;
        loop {
            let event = if let Some(since) = synced_at {
                tokio::select! {
                    event = events.next() => event,
                    () = tokio::time::sleep_until(since + self.timers.healthy_after), if !healthy => {
                        healthy = true;
                        self.clear_failure();
                        continue;
                    }
                }
            } else {
                match tokio::time::timeout(LIST_TIMEOUT, events.next()).await {
                    Ok(event) => event,
                    Err(_) => return (healthy, WatchEnd::Failed(self.list_timeout())),
                }
            };
            match event {
                Some(Ok(Event::InitApply(_))) if listed == MAX_PAGES * PAGE_SIZE => {
                    return (healthy, WatchEnd::Failed(endless_list(self.resource)));
                }
                Some(Ok(event)) => {
                    listed += u32::from(matches!(event, Event::InitApply(_)));
                    if synced_at.is_some()
                        && !healthy
                        && matches!(event, Event::Apply(_) | Event::Delete(_))
                    {
                        healthy = true;
                        self.clear_failure();
                    }
                    if self.apply_event(event) {
                        synced_at = Some(tokio::time::Instant::now());
                    }
                }
                Some(Err(error)) => {
                    let failure = watch_failure(self.resource, &error);
                    return (healthy, failure.map_or(WatchEnd::Relist, WatchEnd::Failed));
                }
                None => return (healthy, WatchEnd::Relist),
            }
        }
    }

    fn record_failure(&self, failure: DiscoveryFailure) {
        let mut failing = self.shared.failing.lock();
        let before = failing
            .remove(self.resource)
            .filter(|before| before.failure.condition == failure.condition);
        let since = before.map_or_else(Instant::now, |before| before.since);
        let persistent = since.elapsed() >= self.timers.grace;
        failing.insert(
            self.resource,
            WatchFailure {
                failure,
                since,
                persistent,
            },
        );
    }

    fn clear_failure(&self) {
        if self.shared.failing.lock().remove(self.resource).is_some() {
            self.shared.changed.notify_one();
        }
    }

    /// Applies an event to the view. Returns true if it completes the list.
    fn apply_event(&self, event: Event<K>) -> bool {
        let mut view = self.shared.view.lock();
        let kind = (self.kind)(&mut view);
        let notify = !matches!(event, Event::Init | Event::InitApply(_));
        let list_complete = matches!(event, Event::InitDone);
        match event {
            Event::Init => kind.begin_list(),
            Event::InitApply(item) => {
                let name = convert::name(item.meta());
                if let Some(item) = (self.convert)(item) {
                    kind.add_to_list(name, item);
                }
            }
            Event::InitDone => kind.end_list(),
            Event::Apply(item) => {
                let name = convert::name(item.meta());
                match (self.convert)(item) {
                    Some(item) => kind.upsert(name, item),
                    None => kind.remove(&name),
                }
            }
            Event::Delete(item) => kind.remove(&convert::name(item.meta())),
        }
        if notify {
            self.shared.changed.notify_one();
        }
        list_complete
    }

    fn list_timeout(&self) -> DiscoveryFailure {
        let message = format!(
            "{}: the list made no progress for {} s",
            self.resource,
            LIST_TIMEOUT.as_secs()
        );
        DiscoveryFailure::new(Condition::Unreachable, message)
    }
}

/// Returns the delay before a watch is restarted: a quarter of the time since it last worked, from
/// `min` to `MAX_BACKOFF`. Subtracts up to 25% jitter, so that nodes do not reconnect at the same
/// moment.
fn backoff(failing: Duration, min: Duration) -> Duration {
    let delay = (failing / 4).max(min).min(MAX_BACKOFF);
    delay.mul_f64(1.0 - 0.25 * fastrand::f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_with_the_duration_of_the_failure() {
        let min = Duration::from_millis(500);
        for (failing, longest) in [
            (Duration::ZERO, min),
            (min * 8, min * 2),
            (MAX_BACKOFF * 8, MAX_BACKOFF),
        ] {
            let pause = backoff(failing, min);
            assert!(
                (longest * 3 / 4..=longest).contains(&pause),
                "{failing:?}: {pause:?}"
            );
        }
    }
}
