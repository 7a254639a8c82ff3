//! The options of a `Schedule` call that are not part of its message.

use http::HeaderMap;
use std::fmt;

use super::engine_list::EngineSelection;

/// Options of [`Client::schedule_with`](crate::Client::schedule_with).
pub struct ScheduleOptions<'a> {
    pub(super) engines: Option<EngineSelection>,
    pub(super) headers: HeaderMap,
    pub(super) new_engines: Box<dyn FnMut() -> Option<EngineSelection> + Send + 'a>,
}

impl<'a> ScheduleOptions<'a> {
    /// Chooses among `engines`, in place of the request's candidates. Their names are sent once, so
    /// later calls do not grow with the list.
    #[must_use]
    pub fn with_engines(mut self, engines: EngineSelection) -> Self {
        self.engines = Some(engines);
        self
    }

    /// Adds headers to the call, such as a trace's `traceparent`.
    #[must_use]
    pub fn with_headers(mut self, headers: HeaderMap) -> Self {
        self.headers = headers;
        self
    }

    /// Lets a waiting request use engines that join.
    ///
    /// The client calls `new_engines` once a second while the request waits. A returned selection
    /// replaces the request's engines, and the request keeps its queue position and its deadline.
    /// That costs one more call with the prompt, so return `None` unless the engines have changed.
    /// The plan may still name an earlier engine, if the node has decided in the meantime.
    #[must_use]
    pub fn with_engine_updates(
        mut self,
        new_engines: impl FnMut() -> Option<EngineSelection> + Send + 'a,
    ) -> Self {
        self.new_engines = Box::new(new_engines);
        self
    }
}

impl Default for ScheduleOptions<'_> {
    fn default() -> Self {
        Self {
            engines: None,
            headers: HeaderMap::new(),
            new_engines: Box::new(|| None),
        }
    }
}

impl fmt::Debug for ScheduleOptions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScheduleOptions")
            .field("engines", &self.engines)
            .finish_non_exhaustive()
    }
}
