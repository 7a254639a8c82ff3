//! Determines a request's position in the scheduler's queue, and how long it may wait there.
//!
//! | value | source | who decides |
//! | --- | --- | --- |
//! | priority | the objective that a header names | the operator, and the gateway in front |
//! | flow | the fairness id in a header, or else the credential | the gateway in front |
//! | order within the flow | the body's `priority` | the client |
//!
//! A request enters the queue once, and the node owns its wait. The gateway decides the deadline,
//! and the action at the deadline, on arrival. The first row that applies counts:
//!
//! | request | deadline | action |
//! | --- | --- | --- |
//! | a retry, or a prompt that is too long | does not wait | |
//! | with both `--admission` and `--queue-timeout` | that timeout | refuse |
//! | without admission, while half of the memory budget is in use | does not wait | |
//! | a stream without keep-alive comments | `--queue-timeout`, at most 25 s | send |
//! | below the highest priority, unless `--queue-timeout` is 0 | none | |
//! | any other | `--queue-timeout`, 30 s by default | send |
//!
//! With the action *send*, a request that admission holds waits until it is admitted or its client
//! leaves. The OpenAI and Anthropic SDKs do not retry an error event, so a default timeout would
//! end streamed agents. There is only one deadline, so with `--admission` and a timeout, a request
//! that waits that long for a busy engine is refused too.
//!
//! A request is submitted again only if its engines or the node change. That call has the same id
//! and a higher age, and replaces the waiting request in one step. A cancellation and a new request
//! would race, so the request could lose its context or its queue position.

use axum::http::HeaderMap;
use kvindex_client::v1::DeadlineAction;
use kvindex_scheduler::{DEFAULT_QUEUE_TIMEOUT, FlowId};
use parking_lot::RwLock;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::time::Duration;

use super::caller::CREDENTIAL_HEADERS;

/// The llm-d and Gateway API headers that name a request's objective (a named priority) and its
/// flow (a group of requests with one fair share).
pub(crate) const OBJECTIVE_HEADERS: [&str; 2] = [
    "x-llm-d-inference-objective",
    "x-gateway-inference-objective",
];
pub(crate) const FAIRNESS_HEADERS: [&str; 2] = [
    "x-llm-d-inference-fairness-id",
    "x-gateway-inference-fairness-id",
];
/// Time after a request's arrival at which the headers of an accepted stream are sent, even without
/// output. Many proxies close a connection that is silent for 30 s.
pub(crate) const MAX_SILENCE: Duration = Duration::from_secs(29);
/// The part of `MAX_SILENCE` that a stream may spend in the queue. The engine must send its status
/// in the remainder.
const MAX_STREAM_WAIT: Duration = Duration::from_secs(25);
/// Default time to wait for sleeping engines if admission is enabled. Clients then expect to wait
/// for minutes.
const ADMISSION_WAKE_TIMEOUT: Duration = Duration::from_secs(300);

/// Options for the requests that wait in the scheduler's queue.
#[derive(Debug, Clone, Default)]
pub struct QueueOptions {
    /// Time after which a waiting request goes to a busy engine; `None` means 30 s. With zero, no
    /// request waits. Requests below the highest priority have no limit, and a stream without
    /// keep-alive comments waits at most 25 s.
    ///
    /// With `admission`, an explicitly set timeout applies to all requests, and a request that
    /// reaches it is refused instead of being sent to a busy engine.
    pub timeout: Option<Duration>,
    /// Whether a conversation waits until it fits into an engine's cache. Without a `timeout`, it
    /// waits until its client leaves.
    pub admission: bool,
    /// The priority of each objective. Higher goes first, other requests have 0, and negative ones
    /// are sheddable.
    pub objectives: BTreeMap<String, i32>,
    /// Whether the body's `priority` also orders the requests of different flows.
    pub trusts_body_priority: bool,
}

/// The party that set a request's headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeaderAuthor {
    /// A gateway that the operator controls.
    Gateway,
    /// An end user, who may lower a request's priority, but neither raise it nor choose its flow.
    EndUser,
}

/// A request's priority and flow, under the operator's rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TrafficClass {
    pub(super) priority: i32,
    pub(super) flow: FlowId,
    /// Whether any objective's priority, or the default of 0, is higher than this request's
    /// priority.
    pub(super) is_outranked: bool,
}

impl TrafficClass {
    /// Returns true if the priority is negative, as in the Gateway API.
    pub(super) fn is_sheddable(self) -> bool {
        self.priority < 0
    }
}

/// The priority of each objective.
#[derive(Debug)]
pub(crate) struct Objectives {
    /// Priorities from the options. They override those from the cluster.
    configured: BTreeMap<String, i32>,
    /// Priorities from the `InferenceObjective`s of a picker's pool.
    cluster_objectives: RwLock<BTreeMap<String, i32>>,
}

impl Objectives {
    pub(super) fn new(configured: BTreeMap<String, i32>) -> Self {
        Self {
            configured,
            cluster_objectives: RwLock::default(),
        }
    }

    pub(crate) fn set_cluster_priorities(&self, priorities: BTreeMap<String, i32>) {
        let mut known = self.cluster_objectives.write();
        if *known != priorities {
            tracing::info!(?priorities, "the pool's InferenceObjectives have changed");
            *known = priorities;
        }
    }

    fn priority(&self, name: &str) -> Option<i32> {
        let configured = self.configured.get(name).copied();
        configured.or_else(|| self.cluster_objectives.read().get(name).copied())
    }

    pub(super) fn classify(&self, headers: &HeaderMap, author: HeaderAuthor) -> TrafficClass {
        let objective = first_value(headers, &OBJECTIVE_HEADERS);
        let objective = objective.and_then(|name| std::str::from_utf8(name).ok());
        let mut priority = objective.and_then(|name| self.priority(name)).unwrap_or(0);
        let mut highest = self.highest_priority();
        if author == HeaderAuthor::EndUser {
            priority = priority.min(0);
            highest = 0;
        }
        TrafficClass {
            priority,
            flow: request_flow(headers, author),
            is_outranked: priority < highest,
        }
    }

    /// Returns the highest priority that a request can have. O(objectives).
    fn highest_priority(&self) -> i32 {
        let cluster_objectives = self.cluster_objectives.read();
        let not_replaced = cluster_objectives
            .iter()
            .filter(|(name, _)| !self.configured.contains_key(*name));
        let priorities = self.configured.iter().chain(not_replaced);
        priorities.fold(0, |highest, (_, priority)| highest.max(*priority))
    }
}

/// How a request waits in the node's queue. The gateway decides this once, on arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WaitTerms {
    pub(super) timeout: Duration,
    pub(super) at_deadline: DeadlineAction,
    pub(super) needs_admission: bool,
    pub(super) is_sheddable: bool,
}

impl WaitTerms {
    /// The terms of a request that skips the queue.
    pub(super) const IMMEDIATE: Self = Self {
        timeout: Duration::ZERO,
        at_deadline: DeadlineAction::Send,
        needs_admission: false,
        is_sheddable: false,
    };
}

impl QueueOptions {
    /// Returns the time for which a request waits for a sleeping engine.
    pub(super) fn wake_timeout(&self, is_streamed: bool) -> Duration {
        let timeout = self.timeout.unwrap_or(DEFAULT_QUEUE_TIMEOUT);
        match (is_streamed, self.timeout) {
            (true, _) => timeout.min(MAX_STREAM_WAIT),
            (false, None) if self.admission => ADMISSION_WAKE_TIMEOUT,
            (false, _) => timeout,
        }
    }

    /// Returns the terms of a request's first attempt. For a stream without keep-alive comments,
    /// `silent_for` is the time since its arrival.
    pub(super) fn wait_terms(
        &self,
        class: TrafficClass,
        silent_for: Option<Duration>,
    ) -> WaitTerms {
        let mut terms = WaitTerms {
            timeout: self.timeout.unwrap_or(DEFAULT_QUEUE_TIMEOUT),
            at_deadline: DeadlineAction::Send,
            needs_admission: self.admission,
            is_sheddable: class.is_sheddable(),
        };
        if self.admission && self.timeout.is_some() {
            terms.at_deadline = DeadlineAction::Refuse;
        } else if let Some(silent_for) = silent_for {
            // Keep the timeout above zero. With zero, a request that must wait for KV cache
            // capacity (admission) would be refused.
            let time_left = MAX_STREAM_WAIT.saturating_sub(silent_for);
            terms.timeout = terms.timeout.min(time_left.max(Duration::from_millis(1)));
        } else if class.is_outranked && !terms.timeout.is_zero() {
            // Wait without a deadline. A deadline would release a whole batch job to the engines,
            // ahead of later requests with a higher priority.
            terms.timeout = Duration::MAX;
        }
        terms
    }
}

/// Derives a request's flow from the fairness id that a gateway set, or else from its API key.
pub(crate) fn request_flow(headers: &HeaderMap, author: HeaderAuthor) -> FlowId {
    match (author, first_value(headers, &FAIRNESS_HEADERS)) {
        (HeaderAuthor::Gateway, Some(id)) => flow_id("fairness id", id),
        _ => credential_flow(headers),
    }
}

/// Derives a flow from a request's API key. An extra header or another spelling of `Bearer` does
/// not create a new flow.
pub(super) fn credential_flow(headers: &HeaderMap) -> FlowId {
    let credential = first_value(headers, &CREDENTIAL_HEADERS).unwrap_or_default();
    let key = credential.rsplit(u8::is_ascii_whitespace).next();
    flow_id("credential", key.unwrap_or_default())
}

/// Returns the first non-empty value among the headers in `names`.
fn first_value<'a>(headers: &'a HeaderMap, names: &[&str]) -> Option<&'a [u8]> {
    let mut values = names.iter().filter_map(|name| headers.get(*name));
    values
        .find(|value| !value.is_empty())
        .map(|value| value.as_bytes())
}

/// Hashes a name into a flow id that is the same on all replicas. Nodes see only the hash.
fn flow_id(kind: &str, name: &[u8]) -> FlowId {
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
        let key_flow = flow(EndUser, &[key]);
        assert_eq!(flow(Gateway, &[key]), key_flow);
        assert_ne!(flow(EndUser, &[other_key]), key_flow);
        assert_eq!(flow(EndUser, &[key, ("x-api-key", "any")]), key_flow);
        for spelling in ["Bearer a", "bEARER a", "Bearer \t a"] {
            assert_eq!(flow(EndUser, &[("authorization", spelling)]), key_flow);
        }
        for header in FAIRNESS_HEADERS {
            let id = (header, "a");
            assert_eq!(flow(EndUser, &[key, id]), key_flow);
            assert_ne!(flow(Gateway, &[key, id]), key_flow);
            assert_eq!(flow(Gateway, &[key, id]), flow(Gateway, &[other_key, id]));
        }
    }

    #[test]
    fn only_a_timeout_that_the_operator_has_set_refuses_a_held_request() {
        let seconds = Duration::from_secs;
        for timeout in [None, Some(seconds(200))] {
            let options = QueueOptions {
                timeout,
                admission: true,
                ..QueueOptions::default()
            };
            for class in [classify(EndUser, &[]), classify(Gateway, &[])] {
                for silent_for in [None, Some(seconds(0)), Some(seconds(40))] {
                    let terms = options.wait_terms(class, silent_for);
                    let is_refused = terms.at_deadline == DeadlineAction::Refuse;
                    assert_eq!(is_refused.then_some(terms.timeout), timeout);
                    assert!(!terms.timeout.is_zero());
                }
            }
        }
    }

    #[test]
    fn no_timeout_lets_a_silent_stream_wait_beyond_its_limit() {
        let seconds = Duration::from_secs;
        let highest = classify(EndUser, &[]);
        let outranked = classify(Gateway, &[]);
        for timeout in [0, 5, 30, 300].map(seconds) {
            let options = QueueOptions {
                timeout: Some(timeout),
                ..QueueOptions::default()
            };
            assert_eq!(options.wait_terms(highest, None).timeout, timeout);
            let unlimited = options.wait_terms(outranked, None).timeout;
            assert_eq!(unlimited == Duration::MAX, !timeout.is_zero());
            for class in [highest, outranked] {
                for (silent_for, left) in [(0, 25), (10, 15), (25, 0), (40, 0)] {
                    let terms = options.wait_terms(class, Some(seconds(silent_for)));
                    assert_eq!(terms.timeout.as_secs(), timeout.as_secs().min(left));
                    assert_eq!(terms.at_deadline, DeadlineAction::Send);
                }
            }
        }
    }
}
