//! Sends a caller's list of engines to the nodes once, and then refers to it by id.

use kvindex_proto::v1;
use kvindex_proto::v1::schedule_service_client::ScheduleServiceClient;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use tonic::{Request, Response, Status};

use crate::balancer::CallChannel;

/// An engine in an [`EngineList`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedEngine<'a> {
    /// A worker's id or address. Any other name stands for an engine whose cache is unknown.
    pub name: &'a str,
    /// The data-parallel rank to use; `None` for all ranks.
    pub dp_rank: Option<u32>,
    /// The engine's role. Ignored if it is registered with one.
    pub role: Option<&'a str>,
    /// The engine's P/D group. Ignored if it is registered with one.
    pub pd_group: Option<&'a str>,
}

impl<'a> ListedEngine<'a> {
    /// Creates the entry for all ranks of the worker with this id or address.
    #[must_use]
    pub fn new(name: &'a str) -> Self {
        Self {
            name,
            dp_rank: None,
            role: None,
            pd_group: None,
        }
    }

    /// Limits the entry to one data-parallel rank.
    #[must_use]
    pub fn with_dp_rank(mut self, dp_rank: impl Into<Option<u32>>) -> Self {
        self.dp_rank = dp_rank.into();
        self
    }

    /// Sets the role, such as `prefill` or `decode`. A registered role takes precedence.
    #[must_use]
    pub fn with_role(mut self, role: impl Into<Option<&'a str>>) -> Self {
        self.role = role.into();
        self
    }

    /// Sets the P/D group. A registered group takes precedence.
    #[must_use]
    pub fn with_pd_group(mut self, group: impl Into<Option<&'a str>>) -> Self {
        self.pd_group = group.into();
        self
    }
}

/// The engines that a caller can send requests to. Clones are cheap.
///
/// Reuse the list for as long as your engines stay the same. Its names are sent with the first
/// call, and again if a node does not know them, for example after a failover. All other calls send
/// only an id.
///
/// ```
/// # use kvindex_client::{EngineList, ListedEngine};
/// let addresses = ["10.0.0.1:8000", "10.0.0.2:8000"];
/// let engines = addresses.map(ListedEngine::new);
/// let list = EngineList::new(engines).expect("the list has engines");
/// let only_second = list.without([0]); // For `ScheduleOptions::with_engines`.
/// ```
#[derive(Debug, Clone)]
pub struct EngineList(Arc<SharedList>);

#[derive(Debug)]
struct SharedList {
    sets: Vec<v1::CandidateSet>,
    /// Maps each engine's position in the caller's list to its position in the concatenated names
    /// of `sets`.
    positions: Vec<u32>,
    /// The list's id, once a node has returned it. It is derived from the content, so it never
    /// changes.
    id: OnceLock<String>,
}

/// The engines of an [`EngineList`] that may serve one request.
#[derive(Debug, Clone)]
pub struct EngineSelection {
    list: EngineList,
    /// The excluded engines, as positions among the names in the list's `sets`.
    excluded: Vec<u32>,
}

impl EngineList {
    /// Creates a list, or returns `None` if there is no engine.
    pub fn new<'a>(engines: impl IntoIterator<Item = ListedEngine<'a>>) -> Option<Self> {
        let engines: Vec<_> = engines.into_iter().collect();
        if engines.is_empty() {
            return None;
        }
        let mut alike = BTreeMap::<_, Vec<usize>>::new();
        for (listed_at, engine) in engines.iter().enumerate() {
            let properties = (engine.dp_rank, engine.role, engine.pd_group);
            alike.entry(properties).or_default().push(listed_at);
        }
        let mut positions = vec![0; engines.len()];
        for (listed_at, position) in alike.values().flatten().zip(0..) {
            positions[*listed_at] = position;
        }
        let mut sets = Vec::new();
        for ((dp_rank, role, pd_group), members) in alike {
            let names = members.iter().map(|at| engines[*at].name.to_owned());
            sets.push(v1::CandidateSet {
                names: names.collect(),
                dp_rank,
                role: role.map(str::to_owned),
                pd_group: pd_group.map(str::to_owned),
            });
        }
        Some(Self(Arc::new(SharedList {
            sets,
            positions,
            id: OnceLock::new(),
        })))
    }

    /// Selects all engines.
    #[must_use]
    pub fn all(&self) -> EngineSelection {
        self.without([])
    }

    /// Selects all engines but those at these positions, counted from 0 in the order given to
    /// [`new`](Self::new). Positions beyond the list exclude nothing.
    #[must_use]
    pub fn without(&self, positions: impl IntoIterator<Item = usize>) -> EngineSelection {
        let in_sets = |listed_at: usize| self.0.positions.get(listed_at).copied();
        EngineSelection {
            list: self.clone(),
            excluded: positions.into_iter().filter_map(in_sets).collect(),
        }
    }
}

impl EngineSelection {
    /// Writes the selection into a request, using the list's `id` if given, and its names
    /// otherwise.
    fn write_to(&self, message: &mut v1::ScheduleRequest, id: Option<&String>) {
        message.excluded.clone_from(&self.excluded);
        message.keep_candidates = id.is_none();
        message.candidates_id = id.cloned().unwrap_or_default();
        message.candidates = match id {
            Some(_) => Vec::new(),
            None => self.list.0.sets.clone(),
        };
    }
}

/// Calls `Schedule` at one node. If the node does not know the list of `engines`, repeats the call
/// with the names.
pub(crate) async fn send_schedule(
    mut service: ScheduleServiceClient<CallChannel>,
    make_request: impl Fn() -> Request<v1::ScheduleRequest>,
    engines: Option<&EngineSelection>,
) -> Result<Response<v1::ScheduleResponse>, Status> {
    let mut request = make_request();
    let Some(engines) = engines else {
        return service.schedule(request).await;
    };
    let known_id = &engines.list.0.id;
    if let Some(id) = known_id.get() {
        engines.write_to(request.get_mut(), Some(id));
        let response = service.schedule(request).await?;
        if !response.get_ref().unknown_candidates {
            return Ok(response);
        }
        request = make_request();
    }
    engines.write_to(request.get_mut(), None);
    let response = service.schedule(request).await?;
    let id = &response.get_ref().candidates_id;
    if !id.is_empty() {
        known_id.get_or_init(|| id.clone());
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exclusion_names_its_engine_however_the_sets_are_ordered() {
        let names: Vec<_> = (0..30).map(|number| format!("engine-{number}")).collect();
        let engines = names.iter().zip(0..).map(|(name, number)| ListedEngine {
            name,
            dp_rank: Some(number % 3),
            role: (number % 2 == 0).then_some("prefill"),
            pd_group: None,
        });
        let list = EngineList::new(engines).expect("the list has engines");
        let sent: Vec<_> = list.0.sets.iter().flat_map(|set| &set.names).collect();
        for (position, name) in names.iter().enumerate() {
            let excluded = list.without([position, names.len()]).excluded;
            assert_eq!(excluded.len(), 1);
            assert_eq!(sent[excluded[0] as usize], name);
        }
    }

    /// An empty list is rejected, because a call without candidates would select all workers of the
    /// model.
    #[test]
    fn list_is_never_empty() {
        assert!(EngineList::new([]).is_none());
    }
}
