//! Decides which data-parallel ranks a pod has, and on which ports they publish events, if they do.
//!
//! For example, an engine has 8 ranks in two pods: a *leader*, which serves HTTP, and a *follower*.
//! With `--data-parallel-size-local 4`, the leader runs the ranks 0 to 3 and may publish their
//! events, but its server forwards requests to all 8. With `--data-parallel-hybrid-lb` as well, the
//! server reaches only the ranks of its own pod.

use kvindex_core::limits::MAX_DP_RANKS;
use kvindex_engines::workers::RankRouting;

use super::command_line::{ANY_IPV4, NoEvents, RankLayout};
use super::engine_pod::EnginePod;
use super::facts::{EngineFacts, RankPorts};
use super::verdict::Verdict;

/// The ranks of one pod.
#[derive(Debug)]
pub(super) struct PodRanks {
    /// The ranks that the pod's server reaches. For a follower, those that it runs.
    pub(super) all: Vec<u32>,
    /// The ports of the ranks that run in the pod, or the reason why they publish no events.
    pub(super) streams: Result<Vec<RankPorts>, NoEvents>,
    /// False if the ranks are only assumed to start at 0.
    pub(super) is_first_known: bool,
}

/// Returns the ranks of a pod, or the reason why it has none. `facts` holds the settings that the
/// pod's own engine reported.
pub(super) fn pod_ranks(pod: &EnginePod<'_>, facts: &EngineFacts) -> Result<PodRanks, Verdict> {
    let layout = pod.layout().cloned().unwrap_or_default();
    if layout.local == Some(0) && layout.is_follower {
        return Err(Verdict::Part {
            reason: "the pod runs a shard of another pod's rank".into(),
        });
    }
    let reported_first = facts
        .ranks
        .as_ref()
        .and_then(|ranks| ranks.first().copied());
    let known_first = layout.first.or(reported_first);
    let first = known_first.unwrap_or(0);
    let count = local_count(pod, &layout, facts)?;
    let end = first.saturating_add(count).max(layout.total.unwrap_or(0));
    if end > MAX_DP_RANKS {
        return Err(Verdict::Refused {
            reason: format!("the engine has {end} ranks, the limit is {MAX_DP_RANKS}"),
        });
    }
    // The flags are more reliable than the engine's report in two cases: a server's metrics may
    // renumber its ranks from 0, and a server with a port for each rank reports only its first
    // rank.
    let flags_know_better =
        layout.first.is_some() && !layout.reaches_all || layout.routing == RankRouting::PortPerRank;
    let all = match (&facts.ranks, layout.total) {
        (Some(reported), _) if !flags_know_better => reported.clone(),
        (_, Some(total)) if layout.reaches_all => (0..total).collect(),
        _ => (first..first + count).collect(),
    };
    Ok(PodRanks {
        all,
        streams: event_ports(pod, facts, first, count as usize),
        is_first_known: known_first.is_some(),
    })
}

/// Returns the number of ranks that run in the pod.
fn local_count(
    pod: &EnginePod<'_>,
    layout: &RankLayout,
    facts: &EngineFacts,
) -> Result<u32, Verdict> {
    if let Some(local) = layout.local {
        return Ok(local);
    }
    let reported = match facts.publishers.len() {
        0 => facts.ranks.as_ref().map(Vec::len),
        publishers => Some(publishers),
    };
    // Take the smaller of the counts from the pod's `dp_size` label and from the engine's report,
    // because either may include the ranks of other pods: InferNex's label does, and so does a
    // leader's report.
    let bounds = [labelled_count(pod)?, reported.map(|ranks| ranks as u32)];
    let count = bounds.into_iter().flatten().min().or(layout.total);
    Ok(count.unwrap_or(1).max(1))
}

/// Returns the event ports of `count` ranks. Uses the ports that the engine reported, unless they
/// contradict the *declared port*: the pod's event port that `discovery.port` selects.
fn event_ports(
    pod: &EnginePod<'_>,
    facts: &EngineFacts,
    first: u32,
    count: usize,
) -> Result<Vec<RankPorts>, NoEvents> {
    let fits = |reported: &RankPorts| {
        pod.declared_port
            .is_none_or(|port| matches_declared_port(port, reported))
    };
    let mut streams = if facts.publishers.first().is_some_and(fits) {
        facts.publishers.clone()
    } else {
        vec![first_rank(pod, first)?]
    };
    // Trim or extend the list to `count` ranks. A leader also reports the ranks of its followers,
    // and a server with a port for each rank reports only its first rank.
    streams.truncate(count);
    while streams.len() < count {
        streams.push(streams[streams.len() - 1].plus(1));
    }
    Ok(streams)
}

/// Returns whether a declared port is that of rank 0, or that of the pod's first rank.
fn matches_declared_port(declared: u16, first: &RankPorts) -> bool {
    [first.publish, first.publish.wrapping_sub(first.rank)].contains(&declared.into())
}

/// Derives the event ports of the pod's first rank from its declared ports and its command line, or
/// returns the reason why there are none.
fn first_rank(pod: &EnginePod<'_>, rank: u32) -> Result<RankPorts, NoEvents> {
    let events = match pod.flags() {
        Some(flags) => flags.events.clone(),
        None => Err(NoEvents::UndeclaredPort {
            port_name: pod.config.ports.publish.to_string(),
        }),
    };
    let bound = events.as_ref().map_or(ANY_IPV4, |events| events.bound);
    let snapshots = events.as_ref().ok().and_then(|events| events.snapshots);
    let at_rank = |publish: u16, replay: Option<u16>| {
        RankPorts {
            rank: 0,
            publish: publish.into(),
            replay: replay.map(u32::from),
            snapshots: snapshots.map(u32::from),
            bound,
        }
        .plus(rank)
    };
    let replay =
        declared_replay_port(pod).or(events.as_ref().ok().and_then(|events| events.replay));
    match (pod.declared_port, events) {
        // The declared port is that of the pod's first rank, not of rank 0. An engine adds the rank
        // to its configured ports, and the pod's start script has subtracted it beforehand, so that
        // all pods publish on the declared port.
        (Some(port), Ok(events))
            if u32::from(port) == at_rank(events.publish, None).publish && rank > 0 =>
        {
            Ok(at_rank(events.publish, events.replay))
        }
        (Some(port), _) => Ok(at_rank(port, replay)),
        (None, Ok(events)) => Ok(at_rank(events.publish, replay)),
        (None, Err(reason)) => Err(reason),
    }
}

fn declared_replay_port(pod: &EnginePod<'_>) -> Option<u16> {
    pod.container.port(&pod.config.ports.replay)
}

fn labelled_count(pod: &EnginePod<'_>) -> Result<Option<u32>, Verdict> {
    let key = &pod.config.labels.dp_size;
    let Some(text) = pod.label(key) else {
        return Ok(None);
    };
    match text.trim().parse() {
        Ok(count) if count > 0 => Ok(Some(count)),
        _ => Err(Verdict::Refused {
            reason: format!("{key}={text}: must be a number of at least 1"),
        }),
    }
}
