//! Objects received from the watches, and whether they are complete and current. No worker may be
//! unregistered because a list is incomplete or a watch fails.
//!
//! This replaces `kube::runtime::reflector`, whose store keeps whole objects, and does not show
//! whether it is complete or its watch is failing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::objects::{KubeObjects, KubeService, ObjectName, Pod, Slice, unix_seconds};

/// Objects of all watched kinds.
#[derive(Debug, Default)]
pub struct View {
    pub(super) pods: ObjectCache<Pod>,
    pub(crate) services: ObjectCache<KubeService>,
    pub(crate) slices: ObjectCache<Slice>,
}

/// Objects of one kind.
#[derive(Debug)]
pub(crate) struct ObjectCache<T> {
    objects: BTreeMap<ObjectName, Arc<T>>,
    /// List that is being received. It replaces `objects` when it is complete.
    partial_list: Option<BTreeMap<ObjectName, Arc<T>>>,
    state: SyncState,
}

/// Whether the objects of one kind are complete and current.
#[derive(Debug, Clone, PartialEq, Eq)]
enum SyncState {
    /// Not watched, because the settings do not need this kind.
    Unwatched,
    /// No complete list has been received yet.
    Incomplete,
    /// Complete and current.
    Synced,
    /// The objects were complete, but the watch has been failing from `since` on.
    Failing { since: Instant },
}

impl<T> Default for ObjectCache<T> {
    fn default() -> Self {
        Self {
            objects: BTreeMap::new(),
            partial_list: None,
            state: SyncState::Unwatched,
        }
    }
}

impl<T> ObjectCache<T> {
    /// Marks this kind as watched, without a complete list yet.
    pub(crate) fn watch(&mut self) {
        self.state = SyncState::Incomplete;
    }

    pub(crate) fn begin_list(&mut self) {
        self.partial_list = Some(BTreeMap::new());
    }

    pub(crate) fn add_to_list(&mut self, name: ObjectName, item: T) {
        self.partial_list
            .get_or_insert_default()
            .insert(name, Arc::new(item));
    }

    /// Replaces the known objects with the received list.
    pub(crate) fn end_list(&mut self) {
        self.objects = self.partial_list.take().unwrap_or_default();
        self.state = SyncState::Synced;
    }

    pub(crate) fn upsert(&mut self, name: ObjectName, item: T) {
        self.objects.insert(name, Arc::new(item));
    }

    pub(crate) fn remove(&mut self, name: &ObjectName) {
        self.objects.remove(name);
    }

    /// Discards a partial list and marks the known objects as possibly outdated from `now` on.
    pub(crate) fn mark_failing(&mut self, now: Instant) {
        self.partial_list = None;
        if self.state == SyncState::Synced {
            self.state = SyncState::Failing { since: now };
        }
    }

    fn items(&self) -> Vec<Arc<T>> {
        self.objects.values().cloned().collect()
    }

    fn has_synced(&self) -> bool {
        self.state != SyncState::Incomplete
    }

    fn is_current(&self) -> bool {
        matches!(self.state, SyncState::Synced | SyncState::Unwatched)
    }

    fn failing_for(&self, now: Instant) -> Option<Duration> {
        match self.state {
            SyncState::Failing { since } => Some(now.saturating_duration_since(since)),
            _ => None,
        }
    }
}

impl View {
    /// Returns all objects, or `None` until each watched kind has been complete once.
    pub fn objects(&self) -> Option<KubeObjects> {
        let synced =
            self.pods.has_synced() && self.services.has_synced() && self.slices.has_synced();
        synced.then(|| KubeObjects {
            pods: self.pods.items(),
            services: self.services.items(),
            slices: self.slices.items(),
            read_at: unix_seconds(),
        })
    }

    /// Returns whether the pods, and the Services that select them, are current.
    pub fn current(&self) -> WatchHealth {
        WatchHealth {
            pods: self.pods.is_current(),
            selection: self.services.is_current() && self.slices.is_current(),
        }
    }

    /// Returns for how long the oldest current failure has lasted.
    pub fn failing_for(&self, now: Instant) -> Option<Duration> {
        let failing = [
            self.pods.failing_for(now),
            self.services.failing_for(now),
            self.slices.failing_for(now),
        ];
        failing.into_iter().flatten().max()
    }
}

/// Which watches are current, so that an absence from the view can be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchHealth {
    /// Whether the pod watch is current, so that a pod missing from the view is really gone.
    pub pods: bool,
    /// Whether the Service watches are current, so that a pod that no Service in the view selects
    /// is really unselected.
    pub selection: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> ObjectName {
        ObjectName {
            namespace: "ns".into(),
            name: text.into(),
        }
    }

    fn service(text: &str) -> KubeService {
        KubeService { name: name(text) }
    }

    fn names(view: &View) -> Option<Vec<String>> {
        let seen = view.objects()?;
        Some(
            seen.services
                .iter()
                .map(|service| service.name.name.clone())
                .collect(),
        )
    }

    #[test]
    fn view_is_unavailable_before_the_first_complete_list() {
        let mut view = View::default();
        view.services.watch();
        assert_eq!(names(&view), None);
        view.services.begin_list();
        view.services.add_to_list(name("a"), service("a"));
        assert_eq!(names(&view), None, "the list is incomplete");
        view.services.mark_failing(Instant::now());
        assert_eq!(
            (names(&view), view.failing_for(Instant::now())),
            (None, None)
        );
        view.services.begin_list();
        view.services.end_list();
        assert_eq!(names(&view), Some(vec![]));
    }

    #[test]
    fn incomplete_or_failed_list_keeps_the_previous_objects() {
        let mut view = View::default();
        view.services.watch();
        view.services.begin_list();
        view.services.add_to_list(name("a"), service("a"));
        view.services.end_list();
        assert!(view.current().selection && view.current().pods);
        view.services.begin_list();
        view.services.add_to_list(name("b"), service("b"));
        assert_eq!(names(&view), Some(vec!["a".into()]));
        let now = Instant::now();
        view.services.mark_failing(now);
        assert_eq!(
            view.current(),
            WatchHealth {
                pods: true,
                selection: false
            }
        );
        view.services.mark_failing(now + Duration::from_secs(1));
        let later = now + Duration::from_secs(5);
        assert_eq!(
            view.failing_for(later),
            Some(Duration::from_secs(5)),
            "counted from the first failure"
        );
        assert_eq!(
            names(&view),
            Some(vec!["a".into()]),
            "an incomplete list has no effect"
        );
        view.services.begin_list();
        view.services.add_to_list(name("b"), service("b"));
        view.services.end_list();
        assert_eq!(
            (names(&view), view.failing_for(later)),
            (Some(vec!["b".into()]), None)
        );
    }

    #[test]
    fn watch_events_update_the_view() {
        let mut view = View::default();
        view.services.watch();
        view.services.begin_list();
        view.services.end_list();
        view.services.upsert(name("a"), service("a"));
        view.services.upsert(name("b"), service("b"));
        view.services.remove(&name("a"));
        view.services.remove(&name("a"));
        assert_eq!(names(&view), Some(vec!["b".into()]));
    }
}
