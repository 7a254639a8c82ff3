//! The wait lists of one model. A list has the waiting requests of one client, and those whose decision the client has
//! not acknowledged yet. One poll keeps the whole list alive, and costs only as much as the decisions that it returns.

use hashbrown::HashMap;
use kvindex_proto::v1;
use kvindex_scheduler::RequestId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64;

/// Number of decisions in one response. Bounds its size, and the time for which a poll holds the lock.
const DECISIONS_PER_POLL: usize = 256;
/// JavaScript reads a number of JSON exactly up to this one.
const MAX_LIST_ID: u64 = (1 << 53) - 1;

/// Identifies a client that polls. Another token with the same `client_id` is another client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct ClientKey {
    token_hash: u64,
    client_id: u64,
}

impl ClientKey {
    /// Creates the key of a client that uses the token with this name.
    pub(crate) fn new(token: Option<&str>, client_id: u64) -> Self {
        Self {
            token_hash: token.map_or(0, |name| xxh3_64(name.as_bytes())),
            client_id,
        }
    }
}

/// Asks for the decisions of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DecisionPoll {
    pub(crate) client: ClientKey,
    pub(crate) list_id: u64,
    /// The highest number of a decision that the client has received.
    pub(crate) acknowledged: u64,
}

/// The answer to a [`DecisionPoll`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PolledDecisions {
    pub(crate) decisions: Vec<v1::WaitDecision>,
    /// Whether an earlier poll has returned some of them.
    pub(crate) has_repeats: bool,
}

/// What a poll finds in its list.
#[derive(Debug)]
pub(crate) struct ListChanges {
    /// The requests that have left the list, because the poll has acknowledged their decisions.
    pub(crate) acknowledged: Vec<RequestId>,
    /// The decided requests with their numbers, oldest first.
    pub(crate) decided: Vec<(u64, RequestId)>,
    pub(crate) has_repeats: bool,
    /// Changes with the next decision.
    pub(crate) next_decision: watch::Receiver<()>,
}

#[derive(Debug, Default)]
pub(crate) struct WaitLists {
    lists: HashMap<ClientKey, WaitList>,
    members: HashMap<RequestId, Membership>,
}

#[derive(Debug)]
struct WaitList {
    /// Random, so that a client can tell this list from its earlier ones and from those of other nodes.
    id: u64,
    waiting: BTreeSet<RequestId>,
    /// By the number of their decision.
    decided: BTreeMap<u64, RequestId>,
    last_number: u64,
    /// The highest number that a poll has returned.
    last_returned: u64,
    decisions: watch::Sender<()>,
}

#[derive(Debug)]
struct Membership {
    client: ClientKey,
    /// The number of the request's decision; `None` while it waits.
    number: Option<u64>,
}

impl WaitList {
    fn new() -> Self {
        Self {
            id: fastrand::u64(1..=MAX_LIST_ID),
            waiting: BTreeSet::new(),
            decided: BTreeMap::new(),
            last_number: 0,
            last_returned: 0,
            decisions: watch::Sender::default(),
        }
    }
}

impl WaitLists {
    /// Adds a waiting request to a client's list, and returns the list's id. Returns `None` if the request is in the
    /// list of another client.
    pub(crate) fn join(&mut self, request: RequestId, client: ClientKey) -> Option<u64> {
        let new = Membership {
            client,
            number: None,
        };
        if self.members.entry(request).or_insert(new).client != client {
            return None;
        }
        let list = self.lists.entry(client).or_insert_with(WaitList::new);
        list.waiting.insert(request);
        Some(list.id)
    }

    pub(crate) fn client_of(&self, request: RequestId) -> Option<ClientKey> {
        Some(self.members.get(&request)?.client)
    }

    /// Numbers the decision about a request, and wakes the polls of its list.
    pub(crate) fn record_decision(&mut self, request: RequestId) {
        if let Some(member) = self.members.get_mut(&request)
            && let Some(list) = self.lists.get_mut(&member.client)
            && list.waiting.remove(&request)
        {
            list.last_number += 1;
            member.number = Some(list.last_number);
            list.decided.insert(list.last_number, request);
            list.decisions.send_replace(());
        }
    }

    pub(crate) fn leave(&mut self, request: RequestId) {
        if let Some(member) = self.members.remove(&request)
            && let Some(list) = self.lists.get_mut(&member.client)
        {
            list.waiting.remove(&request);
            if let Some(number) = member.number {
                list.decided.remove(&number);
            }
        }
    }

    /// Removes a client's list, and returns its requests.
    pub(crate) fn close(&mut self, client: ClientKey) -> Vec<RequestId> {
        let Some(list) = self.lists.remove(&client) else {
            return Vec::new();
        };
        let requests = Vec::from_iter(list.waiting.into_iter().chain(list.decided.into_values()));
        for request in &requests {
            self.members.remove(request);
        }
        requests
    }

    /// Returns `None` if the list does not exist.
    pub(crate) fn poll(&mut self, poll: DecisionPoll) -> Option<ListChanges> {
        let list = self.lists.get_mut(&poll.client)?;
        if list.id != poll.list_id {
            return None;
        }
        let mut acknowledged = Vec::new();
        // A client cannot have received what no poll has returned.
        let received = poll.acknowledged.min(list.last_returned);
        while let Some(oldest) = list.decided.first_entry()
            && *oldest.key() <= received
        {
            let request = oldest.remove();
            self.members.remove(&request);
            acknowledged.push(request);
        }
        let oldest = list.decided.iter().take(DECISIONS_PER_POLL);
        let decided = Vec::from_iter(oldest.map(|(number, request)| (*number, *request)));
        let has_repeats = decided
            .first()
            .is_some_and(|(number, _)| *number <= list.last_returned);
        if let Some((number, _)) = decided.last() {
            list.last_returned = list.last_returned.max(*number);
        }
        Some(ListChanges {
            acknowledged,
            decided,
            has_repeats,
            next_decision: list.decisions.subscribe(),
        })
    }
}
