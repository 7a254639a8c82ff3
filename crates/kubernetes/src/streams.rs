//! Decides which data-parallel ranks run in a pod, and their event ports. Labels and named ports count first, then the
//! engine's answer, then its command line.

use kvindex_core::limits::MAX_DP_RANKS;

use super::engine_pod::{EnginePod, no_port};
use super::facts::EngineFacts;
use super::verdict::Verdict;

/// The event ports of one rank. They are wider than a port, so that the check of the definition sees an overflow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RankPorts {
    pub(crate) rank: u32,
    pub(crate) publish: u32,
    pub(crate) replay: Option<u32>,
}

impl RankPorts {
    /// Returns the ports of the rank that is `offset` higher.
    fn plus(self, offset: u32) -> Self {
        Self {
            rank: self.rank.saturating_add(offset),
            publish: self.publish.saturating_add(offset),
            replay: self.replay.map(|port| port.saturating_add(offset)),
        }
    }
}

/// The ranks of one pod.
#[derive(Debug)]
pub(super) struct PodRanks {
    /// There is at least one.
    pub(super) ranks: Vec<RankPorts>,
    /// False if the ranks are only assumed to start at 0.
    pub(super) is_first_known: bool,
}

/// Returns the ranks of a pod, or the reason why it has none. `facts` is the answer of the pod's own engine.
pub(super) fn ranks_of(
    pod: &EnginePod<'_>,
    facts: Option<&EngineFacts>,
) -> Result<PodRanks, Verdict> {
    let layout = pod.layout().cloned().unwrap_or_default();
    if layout.local == Some(0) {
        let part = if layout.is_follower {
            "a shard of another pod's rank"
        } else {
            "only the HTTP server"
        };
        return Err(Verdict::NoRanks {
            reason: format!("the pod runs {part}"),
        });
    }
    let told = facts.and_then(|facts| facts.ranks.as_deref());
    let fits = |first: &RankPorts| pod.declared_port.is_none_or(|port| is_port_of(port, first));
    let (mut ranks, is_first_known) = match told.filter(|told| told.first().is_some_and(fits)) {
        Some(told) => (told.to_vec(), true),
        None => (
            vec![first_rank(pod, layout.first.unwrap_or(0), told)?],
            layout.first.is_some(),
        ),
    };
    let count = match labelled_count(pod)?.or(layout.local) {
        Some(count) => count,
        None if told.is_some_and(|told| told == ranks) => ranks.len() as u32,
        None => layout.total.unwrap_or(1).max(1),
    };
    if count > MAX_DP_RANKS {
        return Err(Verdict::Refused {
            reason: format!("the pod has {count} ranks, the limit is {MAX_DP_RANKS}"),
        });
    }
    // A leader also lists the ranks of its followers, and a server with a port for each rank lists only the first.
    ranks.truncate(count as usize);
    while let Some(last) = ranks.last().filter(|_| ranks.len() < count as usize) {
        ranks.push(last.plus(1));
    }
    Ok(PodRanks {
        ranks,
        is_first_known,
    })
}

/// Returns whether a declared port is that of rank 0, or that of the pod's first rank.
fn is_port_of(declared: u16, first: &RankPorts) -> bool {
    [first.publish, first.publish.wrapping_sub(first.rank)].contains(&declared.into())
}

/// Returns the ports of the pod's first rank by its named ports and its command line. `told` is the ranks that the
/// engine has reported, if it has answered.
fn first_rank(
    pod: &EnginePod<'_>,
    rank: u32,
    told: Option<&[RankPorts]>,
) -> Result<RankPorts, Verdict> {
    let at_rank = |publish: u16, replay: Option<u16>| {
        RankPorts {
            rank: 0,
            publish: publish.into(),
            replay: replay.map(u32::from),
        }
        .plus(rank)
    };
    let events = pod.flags().map_or_else(
        || Err(no_port(pod.pod, pod.config)),
        |flags| flags.events.clone(),
    );
    let replay =
        declared_replay_port(pod).or(events.as_ref().ok().and_then(|events| events.replay));
    match (pod.declared_port, events) {
        // The script has subtracted the first rank from the ports, so that all pods publish on the declared one.
        (Some(port), Ok(events)) if u32::from(port) == at_rank(events.publish, None).publish && rank > 0 => {
            Ok(at_rank(events.publish, events.replay))
        }
        (Some(port), _) => Ok(at_rank(port, replay)),
        (None, Ok(events)) => Ok(at_rank(events.publish, replay)),
        (None, Err(Verdict::NoPort { .. })) if told.is_some() => Err(Verdict::NoPort {
            reason: "the engine reports no KV events at its own address; start it with --kv-events-config"
                .into(),
        }),
        (None, Err(verdict)) => Err(verdict),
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
