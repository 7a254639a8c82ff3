//! Finds the leader of a follower. In an engine that spans several pods, a *follower* is a pod
//! whose ranks receive their requests through the HTTP server of another pod, its *leader*.
//!
//! A wrong leader would send requests to another engine's cache, so a match is accepted only if it
//! identifies exactly one pod.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::engine_pod::EnginePod;
use super::shell::UNKNOWN;

/// Why a follower pod has no leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum LeaderError {
    #[error(
        "no request can reach the ranks of this follower: its leader was not found; the selector must match the leader too"
    )]
    NotFound,
    #[error(
        "no request can reach the ranks of this follower: {0} pods may be its leader; give it the leader's IP or host name"
    )]
    Ambiguous(usize),
}

/// Labels that are equal within a group of a LeaderWorkerSet.
const GROUP_LABELS: [&str; 2] = [
    "leaderworkerset.sigs.k8s.io/name",
    "leaderworkerset.sigs.k8s.io/group-index",
];

/// A property that links a follower to its leader.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LeaderSign<'a> {
    /// The values of [`GROUP_LABELS`].
    Group(&'a str, &'a str),
    Address(IpAddr),
    /// The first part of the leader's DNS name.
    HostName(&'a str),
    /// The rendezvous host that both the leader's and the follower's command line name, such as a
    /// Service.
    Coordinator(&'a str),
    /// The model's names and the number of ranks.
    Engine(&'a [String], Option<u32>),
}

/// The pods that may be leaders, by namespace and sign.
#[derive(Debug, Default)]
pub(super) struct Leaders<'a>(BTreeMap<(&'a str, LeaderSign<'a>), Vec<EnginePod<'a>>>);

impl<'a> Leaders<'a> {
    pub(super) fn new(pods: impl Iterator<Item = EnginePod<'a>>) -> Self {
        let mut leaders = Self::default();
        for pod in pods.filter(|pod| !pod.is_follower()) {
            for sign in leader_signs(&pod) {
                leaders
                    .0
                    .entry((&pod.pod.name.namespace, sign))
                    .or_default()
                    .push(pod);
            }
        }
        leaders
    }

    /// Returns the follower's leader.
    pub(super) fn find_leader(
        &self,
        follower: &EnginePod<'a>,
    ) -> Result<EnginePod<'a>, LeaderError> {
        let namespace = follower.pod.name.namespace.as_str();
        let mut found = follower_signs(follower)
            .into_iter()
            .filter_map(|sign| self.0.get(&(namespace, sign)));
        let mut matching = found.next().cloned();
        if let Some(pods) = &mut matching {
            // During a rollout, both the old and the new leader match. Prefer the one whose
            // termination state equals the follower's.
            let is_of_same_rollout = |leader: &EnginePod<'_>| {
                leader.pod.is_terminating() == follower.pod.is_terminating()
            };
            if pods.iter().any(is_of_same_rollout) {
                pods.retain(is_of_same_rollout);
            }
        }
        match matching.as_deref() {
            Some([leader]) => Ok(*leader),
            Some(several) => Err(LeaderError::Ambiguous(several.len())),
            None => Err(LeaderError::NotFound),
        }
    }
}

fn group<'a>(pod: &EnginePod<'a>) -> Option<LeaderSign<'a>> {
    let [name, index] = GROUP_LABELS.map(|key| pod.label(key));
    Some(LeaderSign::Group(name?, index?))
}

fn coordinator<'a>(pod: &EnginePod<'a>) -> Option<&'a str> {
    pod.layout()?.coordinator.as_deref()
}

fn engine<'a>(pod: &EnginePod<'a>) -> Option<LeaderSign<'a>> {
    let flags = pod.flags()?;
    Some(LeaderSign::Engine(&flags.names, flags.ranks.total))
}

fn leader_signs<'a>(leader: &EnginePod<'a>) -> Vec<LeaderSign<'a>> {
    let mut signs = vec![LeaderSign::HostName(&leader.pod.host_name)];
    signs.extend(group(leader).filter(|_| leader.pod.group_index() == Some(0)));
    // Match by address only if the pod has engine flags. With host networking, pods that run no
    // engine share the address.
    if let Some(layout) = leader.layout() {
        signs.extend(
            leader
                .pod
                .addresses
                .iter()
                .copied()
                .map(LeaderSign::Address),
        );
        signs.extend(coordinator(leader).map(LeaderSign::Coordinator));
        let has_followers = layout
            .local
            .is_some_and(|local| local < layout.total.unwrap_or(1));
        signs.extend(engine(leader).filter(|_| has_followers));
    }
    signs
}

/// Returns the properties by which to look up a follower's leader, in order. A follower that names
/// its leader's pod is not matched to another leader while that pod is missing.
fn follower_signs<'a>(follower: &EnginePod<'a>) -> Vec<LeaderSign<'a>> {
    if let Some(group) = group(follower) {
        return vec![group];
    }
    let named = coordinator(follower).unwrap_or_default();
    if let Ok(address) = named.parse() {
        return vec![LeaderSign::Address(address), LeaderSign::Coordinator(named)];
    }
    let host_name = named.split('.').next().unwrap_or_default();
    if host_name.is_empty() || host_name.contains(UNKNOWN) {
        return engine(follower).into_iter().collect();
    }
    let mut signs = vec![
        LeaderSign::HostName(host_name),
        LeaderSign::Coordinator(named),
    ];
    // A name that ends in `-0` identifies a pod. Any other may be a Service that the leader's
    // command line does not mention, so fall back to matching by model and rank count.
    if !host_name.ends_with("-0") {
        signs.extend(engine(follower));
    }
    signs
}
