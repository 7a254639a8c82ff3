//! Endpoints of a worker's data-parallel ranks, as configured: one endpoint and a number of ranks,
//! or a list of streams.
//!
//! **Two sockets on one port are an error, not a warning.** With the usual ports 5557 and 5558 and
//! two ranks, rank 1 publishes on the port where rank 0 replays. On one host such an engine does
//! not even start, because the port is taken. The definition is therefore a mistake, and kvindex
//! would send replay requests to a publisher and wait for events from a replay socket, without any
//! error. Ranks on several hosts may use the same port number: listed as streams, with their hosts,
//! they do not collide. Listed streams may also share a publisher that sends the batches of several
//! ranks, because each batch contains its rank.

use std::collections::{BTreeMap, BTreeSet};

use kvindex_core::DpRank;
use kvindex_core::limits::MAX_DP_RANKS;

use super::{FieldError, RawStream, StreamSource};
use kvindex_net::Endpoint;

/// Remedy for a shared port.
const PORT_SPACING_ADVICE: &str = "each rank uses the next port, so the engine's publishing and replay ports must be at least \
                          as far apart as there are ranks";

/// Purpose of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EndpointRole {
    Publishing,
    Replaying,
    Snapshots,
}

impl EndpointRole {
    const fn field(self) -> &'static str {
        match self {
            Self::Publishing => "endpoint",
            Self::Replaying => "replay_endpoint",
            Self::Snapshots => "snapshot_endpoint",
        }
    }

    fn verb(self) -> &'static str {
        match self {
            Self::Publishing => "publishes",
            Self::Replaying => "replays",
            Self::Snapshots => "serves snapshots",
        }
    }

    fn parse(self, text: &str) -> Result<Endpoint, kvindex_net::InvalidEndpoint> {
        match self {
            Self::Publishing => Endpoint::parse(text),
            Self::Replaying | Self::Snapshots => Endpoint::parse_replay(text),
        }
    }
}

/// Returns the sources of individually listed streams.
///
/// # Errors
/// Returns an error for the first field that is malformed, or that repeats the rank or endpoint of
/// an earlier stream.
pub(crate) fn from_streams(streams: &[RawStream]) -> Result<Vec<StreamSource>, FieldError> {
    let mut ranks = BTreeSet::new();
    let mut taken = BTreeMap::new();
    let mut sources = Vec::with_capacity(streams.len());
    for (i, stream) in streams.iter().enumerate() {
        let field_error =
            |name: &str, message: String| FieldError::new(format!("streams[{i}].{name}"), message);
        let rank = stream.dp_rank;
        if rank >= MAX_DP_RANKS {
            return Err(field_error(
                "dp_rank",
                format!("is {rank}, the limit is {}", MAX_DP_RANKS - 1),
            ));
        }
        if !ranks.insert(rank) {
            return Err(field_error(
                "dp_rank",
                format!("rank {rank} is listed twice"),
            ));
        }
        let mut claim = |role: EndpointRole, text: &str| {
            let endpoint = role
                .parse(text)
                .map_err(|error| field_error(role.field(), error.to_string()))?;
            let user = EndpointUser {
                stream: i,
                rank,
                role,
            };
            match taken.insert(endpoint.dedup_key(), user) {
                Some(other) if other.role != role || endpoint.binds() => Err(field_error(
                    role.field(),
                    shared_port_message(text, user, other),
                )),
                _ => Ok(endpoint.to_string()),
            }
        };
        let endpoint = claim(EndpointRole::Publishing, &stream.endpoint)?;
        let replay = match stream.replay_endpoint.as_str() {
            "" => None,
            text => Some(claim(EndpointRole::Replaying, text)?),
        };
        let snapshot_endpoint = match stream.snapshot_endpoint.as_str() {
            "" => None,
            text => Some(claim(EndpointRole::Snapshots, text)?),
        };
        let dp_rank = DpRank(rank);
        sources.push(StreamSource {
            dp_rank,
            endpoint,
            replay_endpoint: replay,
            topic: stream.topic.clone(),
            snapshot_endpoint,
        });
    }
    sources.sort_by_key(|source| source.dp_rank);
    Ok(sources)
}

/// A field of a stream that names an endpoint.
#[derive(Clone, Copy)]
struct EndpointUser {
    /// The position of the stream in the list.
    stream: usize,
    rank: u32,
    role: EndpointRole,
}

fn shared_port_message(text: &str, user: EndpointUser, other: EndpointUser) -> String {
    let field = format!("streams[{}].{}", other.stream, other.role.field());
    let both = format!(
        "rank {} {}, rank {} {} there",
        user.rank,
        user.role.verb(),
        other.rank,
        other.role.verb()
    );
    let advice = if user.role == other.role {
        "kvindex binds a port of its own for every rank"
    } else {
        PORT_SPACING_ADVICE
    };
    format!("{text} is also {field} ({both}): {advice}")
}

/// Returns the sources of ranks 0 to `ranks` - 1 of one engine. Rank n uses the given ports plus n.
///
/// # Errors
/// Returns an error if an endpoint is malformed, there are too many ranks, or two sockets would use
/// one port.
pub(super) fn from_base_endpoint(
    endpoint: &str,
    replay_endpoint: &str,
    snapshot_endpoint: &str,
    topic: &str,
    ranks: u32,
) -> Result<Vec<StreamSource>, FieldError> {
    if ranks > MAX_DP_RANKS {
        let message = format!("is {ranks}, the limit is {MAX_DP_RANKS}");
        return Err(FieldError::new("data_parallel_size", message));
    }
    let per_rank = |role: EndpointRole, text: &str| {
        let per_rank = role
            .parse(text)
            .and_then(|first| (0..ranks).map(|rank| first.for_rank(rank)).collect());
        per_rank.map_err(|error| FieldError::new(role.field(), error.to_string()))
    };
    let publish = per_rank(EndpointRole::Publishing, endpoint)?;
    let replay = match replay_endpoint {
        "" => Vec::new(),
        text => per_rank(EndpointRole::Replaying, text)?,
    };
    if let Some(message) = collision(&publish, &replay) {
        return Err(FieldError::new("replay_endpoint", message));
    }
    let snapshots = match snapshot_endpoint {
        "" => Vec::new(),
        text => per_rank(EndpointRole::Snapshots, text)?,
    };
    let taken: BTreeSet<_> = publish
        .iter()
        .chain(&replay)
        .map(Endpoint::dedup_key)
        .collect();
    if let Some(shared) = snapshots.iter().find(|it| taken.contains(&it.dedup_key())) {
        let message = format!(
            "a rank would serve snapshots on {shared}, where one publishes or replays: each rank uses the next port, \
             so the engine's ports must be at least as far apart as there are ranks ({ranks})"
        );
        return Err(FieldError::new("snapshot_endpoint", message));
    }
    let mut snapshots = snapshots.into_iter();
    let mut replay = replay.into_iter();
    let sources = (0..).zip(publish).map(|(rank, endpoint)| StreamSource {
        dp_rank: DpRank(rank),
        endpoint: endpoint.to_string(),
        replay_endpoint: replay.next().map(|endpoint| endpoint.to_string()),
        topic: topic.to_owned(),
        snapshot_endpoint: snapshots.next().map(|endpoint| endpoint.to_string()),
    });
    Ok(sources.collect())
}

fn collision(publish: &[Endpoint], replay: &[Endpoint]) -> Option<String> {
    let shared = |endpoint: &Endpoint| {
        replay
            .iter()
            .position(|other| other.dedup_key() == endpoint.dedup_key())
    };
    let mut ranks = publish.iter().enumerate();
    let (rank, endpoint, other) =
        ranks.find_map(|(rank, endpoint)| shared(endpoint).map(|other| (rank, endpoint, other)))?;
    let range = |all: &[Endpoint]| match all {
        [first, .., last] => format!("{first} to {last}"),
        all => all.iter().map(ToString::to_string).collect(),
    };
    Some(format!(
        "rank {rank} would publish on {endpoint}, where rank {other} replays (publishing on {}, replaying on {}): \
         {PORT_SPACING_ADVICE} ({})",
        range(publish),
        range(replay),
        publish.len(),
    ))
}

#[cfg(test)]
#[path = "sources_test.rs"]
mod tests;
