//! Objects received from the watches, and whether they are complete and current. No worker may be unregistered because
//! a list is incomplete or a watch fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::seen::{Name, Pod, Seen, Service, Slice};

/// Objects of all watched kinds.
#[derive(Debug, Default)]
pub(crate) struct View {
    pub(crate) pods: Kind<Pod>,
    pub(crate) services: Kind<Service>,
    pub(crate) slices: Kind<Slice>,
}

/// Objects of one kind.
#[derive(Debug)]
pub(crate) struct Kind<T> {
    known: BTreeMap<Name, Arc<T>>,
    /// List that is being received. It replaces `objects` when it is complete.
    coming: Option<BTreeMap<Name, Arc<T>>>,
    standing: Standing,
}

/// Whether the objects of one kind are complete and current.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Standing {
    /// Not watched, because the settings do not need this kind.
    Unwatched,
    /// No complete list has been received yet.
    Incomplete,
    /// Complete and current.
    Whole,
    /// The watch has been failing since then. The objects were complete before.
    Failing { since: Instant },
}

impl<T> Default for Kind<T> {
    fn default() -> Self {
        Self { known: BTreeMap::new(), coming: None, standing: Standing::Unwatched }
    }
}

impl<T> Kind<T> {
    /// Marks this kind as watched, without a complete list yet.
    pub(crate) fn watch(&mut self) {
        self.standing = Standing::Incomplete;
    }

    pub(crate) fn begin_list(&mut self) {
        self.coming = Some(BTreeMap::new());
    }

    pub(crate) fn listed(&mut self, name: Name, item: T) {
        self.coming.get_or_insert_default().insert(name, Arc::new(item));
    }

    /// Replaces the known objects with the received list.
    pub(crate) fn end_list(&mut self) {
        self.known = self.coming.take().unwrap_or_default();
        self.standing = Standing::Whole;
    }

    pub(crate) fn changed(&mut self, name: Name, item: T) {
        self.known.insert(name, Arc::new(item));
    }

    pub(crate) fn gone(&mut self, name: &Name) {
        self.known.remove(name);
    }

    /// Discards a partial list and marks the known objects as possibly outdated from `now` on.
    pub(crate) fn failed(&mut self, now: Instant) {
        self.coming = None;
        if self.standing == Standing::Whole {
            self.standing = Standing::Failing { since: now };
        }
    }

    fn items(&self) -> Vec<Arc<T>> {
        self.known.values().cloned().collect()
    }

    fn has_been_whole(&self) -> bool {
        self.standing != Standing::Incomplete
    }

    fn is_current(&self) -> bool {
        matches!(self.standing, Standing::Whole | Standing::Unwatched)
    }

    fn failing_for(&self, now: Instant) -> Option<Duration> {
        match self.standing {
            Standing::Failing { since } => Some(now.saturating_duration_since(since)),
            _ => None,
        }
    }
}

impl View {
    /// Returns all objects, or `None` until each watched kind has been complete once.
    pub(crate) fn seen(&self) -> Option<Seen> {
        let whole =
            self.pods.has_been_whole() && self.services.has_been_whole() && self.slices.has_been_whole();
        whole.then(|| Seen {
            pods: self.pods.items(),
            services: self.services.items(),
            slices: self.slices.items(),
        })
    }

    /// Returns whether the pods, and the Services that select them, are current.
    pub(crate) fn current(&self) -> Current {
        Current {
            pods: self.pods.is_current(),
            selection: self.services.is_current() && self.slices.is_current(),
        }
    }

    /// Returns for how long the oldest current failure has lasted.
    pub(crate) fn failing_for(&self, now: Instant) -> Option<Duration> {
        let failing =
            [self.pods.failing_for(now), self.services.failing_for(now), self.slices.failing_for(now)];
        failing.into_iter().flatten().max()
    }
}

/// Conclusions that the state of the watches allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Current {
    /// Whether pods missing from the view are gone.
    pub(crate) pods: bool,
    /// Whether pods that no Service in the view selects are not selected.
    pub(crate) selection: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name { namespace: "ns".into(), name: text.into() }
    }

    fn service(text: &str) -> Service {
        Service { name: name(text) }
    }

    fn names(view: &View) -> Option<Vec<String>> {
        let seen = view.seen()?;
        Some(seen.services.iter().map(|service| service.name.name.clone()).collect())
    }

    #[test]
    fn view_is_unavailable_before_the_first_complete_list() {
        let mut view = View::default();
        view.services.watch();
        assert_eq!(names(&view), None);
        view.services.begin_list();
        view.services.listed(name("a"), service("a"));
        assert_eq!(names(&view), None, "the list is incomplete");
        view.services.failed(Instant::now());
        assert_eq!((names(&view), view.failing_for(Instant::now())), (None, None));
        view.services.begin_list();
        view.services.end_list();
        assert_eq!(names(&view), Some(vec![]));
    }

    #[test]
    fn incomplete_or_failed_list_keeps_the_previous_objects() {
        let mut view = View::default();
        view.services.watch();
        view.services.begin_list();
        view.services.listed(name("a"), service("a"));
        view.services.end_list();
        assert!(view.current().selection && view.current().pods);
        view.services.begin_list();
        view.services.listed(name("b"), service("b"));
        assert_eq!(names(&view), Some(vec!["a".into()]));
        let now = Instant::now();
        view.services.failed(now);
        assert_eq!(view.current(), Current { pods: true, selection: false });
        view.services.failed(now + Duration::from_secs(1));
        let later = now + Duration::from_secs(5);
        assert_eq!(view.failing_for(later), Some(Duration::from_secs(5)), "counted from the first failure");
        assert_eq!(names(&view), Some(vec!["a".into()]), "an incomplete list has no effect");
        view.services.begin_list();
        view.services.listed(name("b"), service("b"));
        view.services.end_list();
        assert_eq!((names(&view), view.failing_for(later)), (Some(vec!["b".into()]), None));
    }

    #[test]
    fn watch_events_update_the_view() {
        let mut view = View::default();
        view.services.watch();
        view.services.begin_list();
        view.services.end_list();
        view.services.changed(name("a"), service("a"));
        view.services.changed(name("b"), service("b"));
        view.services.gone(&name("a"));
        view.services.gone(&name("a"));
        assert_eq!(names(&view), Some(vec!["b".into()]));
    }
}
