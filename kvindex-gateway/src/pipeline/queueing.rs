//! Decides a request's place in the scheduler's queue, and how long it may wait there.
//!
//! | value | source | who decides |
//! | --- | --- | --- |
//! | priority | the objective that a header names | the operator, and the gateway in front |
//! | flow | the fairness id in a header, or else the credential | the gateway in front |
//! | order within the flow | the body's `priority` | the client |

use axum::http::HeaderMap;
use kvindex_scheduler::{DEFAULT_QUEUE_TIMEOUT, FlowId};
use parking_lot::RwLock;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::time::Duration;

use super::caller::CREDENTIAL_HEADERS;

/// Headers that name a request's objective, and its flow: llm-d's, and the Gateway API's.
pub(crate) const OBJECTIVE_HEADERS: [&str; 2] = [
    "x-llm-d-inference-objective",
    "x-gateway-inference-objective",
];
pub(crate) const FAIRNESS_HEADERS: [&str; 2] = [
    "x-llm-d-inference-fairness-id",
    "x-gateway-inference-fairness-id",
];
/// Time from a request's arrival after which the client of an accepted stream gets its headers. Many proxies close a connection
/// that is silent for 30 s.
pub(crate) const MAX_SILENCE: Duration = Duration::from_secs(29);
/// The part of that time that a stream may spend in the queue. In the rest, its engine must send the status.
const MAX_STREAM_WAIT: Duration = Duration::from_secs(25);
/// A request that may wait longer calls `Schedule` again after this time, so that engines which have joined since can get it.
const RESUBMIT_INTERVAL: Duration = Duration::from_secs(30);
/// The default of [`QueueOptions::timeout`] with admission. Conversations leave room only when they end.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(300);

/// Options for the requests that wait in the scheduler's queue.
#[derive(Debug, Clone, Default)]
pub struct QueueOptions {
    /// Time for which a request may wait, up to 300 s; `None` means 30 s, or 300 s with `admission`. With zero, no request
    /// waits. Without `admission`, a stream waits at most 25 s. Requests below the highest priority have no limit, except
    /// for streams at a picker.
    pub timeout: Option<Duration>,
    /// Whether a conversation waits until an engine's cache has room for it. It is refused at the `timeout`.
    pub admission: bool,
    /// The priority of each objective. Higher goes first, other requests have 0, and negative ones are sheddable.
    pub objectives: BTreeMap<String, i32>,
    /// Whether the body's `priority` also orders the requests of different flows.
    pub trusts_body_priority: bool,
}

/// The party that has written a request's headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeaderAuthor {
    /// A gateway of the operator.
    Gateway,
    /// An end user, who may lower a request's priority, but neither raise it nor choose its flow.
    EndUser,
}

/// What the operator has decided about a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TrafficClass {
    pub(super) priority: i32,
    pub(super) flow: FlowId,
    /// Whether an objective, or the default, has a higher priority.
    pub(super) is_outranked: bool,
}

impl TrafficClass {
    /// As in the Gateway API, a negative priority is sheddable.
    pub(super) fn is_sheddable(self) -> bool {
        self.priority < 0
    }
}

/// The priority of each objective.
#[derive(Debug)]
pub(crate) struct Objectives {
    /// From the options. They outrank the cluster's.
    configured: BTreeMap<String, i32>,
    /// From the `InferenceObjective`s of a picker's pool.
    of_cluster: RwLock<BTreeMap<String, i32>>,
}

impl Objectives {
    pub(super) fn new(configured: BTreeMap<String, i32>) -> Self {
        Self {
            configured,
            of_cluster: RwLock::default(),
        }
    }

    pub(crate) fn set_cluster_priorities(&self, priorities: BTreeMap<String, i32>) {
        let mut known = self.of_cluster.write();
        if *known != priorities {
            tracing::info!(?priorities, "the pool's InferenceObjectives have changed");
            *known = priorities;
        }
    }

    fn priority_of(&self, name: &str) -> Option<i32> {
        let configured = self.configured.get(name).copied();
        configured.or_else(|| self.of_cluster.read().get(name).copied())
    }

    pub(super) fn classify(&self, headers: &HeaderMap, author: HeaderAuthor) -> TrafficClass {
        let objective = first_value(headers, &OBJECTIVE_HEADERS);
        let objective = objective.and_then(|name| std::str::from_utf8(name).ok());
        let mut priority = objective
            .and_then(|name| self.priority_of(name))
            .unwrap_or(0);
        let mut highest = self.highest_priority();
        if author == HeaderAuthor::EndUser {
            priority = priority.min(0);
            highest = 0;
        }
        TrafficClass {
            priority,
            flow: flow_of_request(headers, author),
            is_outranked: priority < highest,
        }
    }

    /// Returns the highest priority that a request can have. O(objectives).
    fn highest_priority(&self) -> i32 {
        let of_cluster = self.of_cluster.read();
        let not_replaced = of_cluster
            .iter()
            .filter(|(name, _)| !self.configured.contains_key(*name));
        let priorities = self.configured.iter().chain(not_replaced);
        priorities.fold(0, |highest, (_, priority)| highest.max(*priority))
    }
}

/// How long a request may wait in the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Patience {
    /// Until the timeout of the options.
    Timeout,
    /// The same, but a stream must also have its status within [`MAX_SILENCE`].
    SilentStream,
    /// Until the timeout of the options, in several calls, and streamed or not.
    Admission,
    /// Until an engine has a batch slot. A timeout would send a whole batch job to the engines, ahead of later requests
    /// of a higher priority.
    Unlimited,
}

impl QueueOptions {
    fn limit(&self) -> Duration {
        let default = if self.admission {
            ADMISSION_TIMEOUT
        } else {
            DEFAULT_QUEUE_TIMEOUT
        };
        self.timeout.unwrap_or(default)
    }

    /// Returns the timeout of the next `Schedule` call for a request that has arrived `age` ago, and has `waited` in the
    /// queue.
    pub(super) fn time_left(
        &self,
        patience: Patience,
        age: Duration,
        waited: Duration,
    ) -> Duration {
        let left = self.limit().saturating_sub(waited);
        match patience {
            Patience::Unlimited if !self.limit().is_zero() => RESUBMIT_INTERVAL,
            Patience::Unlimited | Patience::Timeout => left,
            Patience::Admission => left.min(RESUBMIT_INTERVAL),
            Patience::SilentStream => left.min(MAX_STREAM_WAIT.saturating_sub(age)),
        }
    }
}

/// Returns the flow of a request: the fairness id that a gateway has set, or else that of its key.
pub(crate) fn flow_of_request(headers: &HeaderMap, author: HeaderAuthor) -> FlowId {
    match (author, first_value(headers, &FAIRNESS_HEADERS)) {
        (HeaderAuthor::Gateway, Some(id)) => flow_of("fairness id", id),
        _ => flow_of_credential(headers),
    }
}

/// Returns the flow of a request's key. Neither a further header nor another spelling of `Bearer` makes a new one.
pub(super) fn flow_of_credential(headers: &HeaderMap) -> FlowId {
    let credential = first_value(headers, &CREDENTIAL_HEADERS).unwrap_or_default();
    let key = credential.rsplit(u8::is_ascii_whitespace).next();
    flow_of("credential", key.unwrap_or_default())
}

/// Returns the value of the first of these headers that has one.
fn first_value<'a>(headers: &'a HeaderMap, names: &[&str]) -> Option<&'a [u8]> {
    let mut values = names.iter().filter_map(|name| headers.get(*name));
    values
        .find(|value| !value.is_empty())
        .map(|value| value.as_bytes())
}

/// Returns a hash that is equal in all replicas. A node sees only that.
fn flow_of(kind: &str, name: &[u8]) -> FlowId {
    let hash = Sha256::new()
        .chain_update(kind)
        .chain_update(name)
        .finalize();
    FlowId(hash.first_chunk().copied().map_or(0, u64::from_le_bytes))
}

#[cfg(test)]
mod tests {
    use super::HeaderAuthor::{EndUser, Gateway};
    use super::*;
    use axum::http::HeaderValue;

    fn classify(author: HeaderAuthor, sent: &[(&'static str, &'static str)]) -> TrafficClass {
        let objectives = Objectives::new([("chat".into(), 10)].into());
        objectives.set_cluster_priorities([("chat".into(), 3), ("batch".into(), -1)].into());
        let mut headers = HeaderMap::new();
        for (name, value) in sent {
            headers.append(*name, HeaderValue::from_static(value));
        }
        objectives.classify(&headers, author)
    }

    #[test]
    fn end_user_can_only_lower_the_priority() {
        for header in OBJECTIVE_HEADERS {
            for (author, objective, expected) in [
                (Gateway, "chat", 10),
                (Gateway, "batch", -1),
                (Gateway, "other", 0),
                (EndUser, "chat", 0),
                (EndUser, "batch", -1),
            ] {
                let class = classify(author, &[(header, objective)]);
                assert_eq!(class.priority, expected, "{author:?} {objective}");
                assert_eq!(class.is_sheddable(), objective == "batch");
                let highest = if author == Gateway { 10 } else { 0 };
                assert_eq!(class.is_outranked, expected < highest);
            }
        }
    }

    #[test]
    fn flow_is_the_fairness_id_of_a_gateway_or_else_the_credential() {
        let flow = |author, sent: &[_]| classify(author, sent).flow;
        let key = ("authorization", "a");
        let other_key = ("authorization", "b");
        let of_key = flow(EndUser, &[key]);
        assert_eq!(flow(Gateway, &[key]), of_key);
        assert_ne!(flow(EndUser, &[other_key]), of_key);
        assert_eq!(flow(EndUser, &[key, ("x-api-key", "any")]), of_key);
        for spelling in ["Bearer a", "bEARER a", "Bearer \t a"] {
            assert_eq!(flow(EndUser, &[("authorization", spelling)]), of_key);
        }
        for header in FAIRNESS_HEADERS {
            let id = (header, "a");
            assert_eq!(flow(EndUser, &[key, id]), of_key);
            assert_ne!(flow(Gateway, &[key, id]), of_key);
            assert_eq!(flow(Gateway, &[key, id]), flow(Gateway, &[other_key, id]));
        }
    }

    #[test]
    fn request_waits_five_minutes_for_admission_in_calls_of_half_a_minute() {
        let options = QueueOptions {
            admission: true,
            ..QueueOptions::default()
        };
        for (waited, expected) in [(0, 30), (270, 30), (290, 10), (300, 0)] {
            let waited = Duration::from_secs(waited);
            let left = options.time_left(Patience::Admission, waited, waited);
            assert_eq!(left.as_secs(), expected, "after {waited:?}");
        }
    }

    #[test]
    fn no_timeout_lets_a_stream_wait_beyond_its_limit() {
        let seconds = Duration::from_secs;
        for timeout in [0, 5, 30, 300].map(seconds) {
            let options = QueueOptions {
                timeout: Some(timeout),
                ..QueueOptions::default()
            };
            let time_left = |patience, age| options.time_left(patience, age, Duration::ZERO);
            for age in [0, 10, 25, 40].map(seconds) {
                assert_eq!(time_left(Patience::Timeout, age), timeout);
                let unlimited = options.time_left(Patience::Unlimited, age, age);
                assert_eq!(unlimited.is_zero(), timeout.is_zero());
                let left = time_left(Patience::SilentStream, age);
                assert!(left <= timeout && (left.is_zero() || age + left < MAX_SILENCE));
            }
            let at_arrival = time_left(Patience::SilentStream, Duration::ZERO);
            assert_eq!(at_arrival, timeout.min(MAX_STREAM_WAIT));
        }
    }
}
