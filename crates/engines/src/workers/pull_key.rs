//! Decides which engines may pull KV from each other through vLLM's `p2p` tier, the *peer tier*.
//! Engines may do so if they have the same *pull key*.
//!
//! KV from different weights silently changes a completion. vLLM's own handshake between peers
//! compares the model's path, the KV format, the parallelism and the hash seed, but not the
//! revision, the quantization or the files. So two engines share a key only if all their known
//! properties are equal, and a label or a commit identifies their weights.
//!
//! For example, four engines serve the name `m` from the path `/models/m`:
//!
//! | engine | reports its revision | label | key |
//! |---|---|---|---|
//! | A | no | none | none: it may have any revision |
//! | B | `main` | none | none: a branch can move |
//! | C | `r1` | `v1` | one key |
//! | D | `r2` | `v1` | another key: the label does not hide the revision |
//!
//! A property that is known for only one of two engines makes their keys differ. The engine's
//! version and the pod's image are properties, so an upgrade of vLLM hands no cache over. The peer
//! port is never assumed, because on a shared machine the default port may belong to an engine with
//! other weights.
//!
//! Neither of the simpler tests would do. `system_fingerprint` needs a request that computes, has
//! only 32 bits, and can be set to any text. Comparing the answers to a probe fails both ways:
//! equal engines can answer differently, and different ones can agree on a short prompt.
//!
//! The label, and the flags that discovery reads for these properties, can go once vLLM reports a
//! digest of its loaded weights and the address of its peer tier.
//!
//! A shared store is divided by the same properties, but needs no label or commit. A wrong match
//! there costs only time, because the engine decides what it loads.

use kvindex_core::DpRank;
use kvindex_net::Host;
use std::fmt;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{KvIdentity, KvProperty, WorkerDefinition};

/// The properties that must be known, unless the operator has stated with a label that the engines
/// are equal. A pod shows their defaults only if its command line can hide no flag.
const REQUIRED: [KvProperty; 7] = [
    KvProperty::ModelPath,
    KvProperty::Revision,
    KvProperty::DataType,
    KvProperty::Quantization,
    KvProperty::KvCacheType,
    KvProperty::BlockSize,
    KvProperty::ModelOverrides,
];

/// The number of hexadecimal digits of a Git commit. A shorter word could be a branch or a tag.
const COMMIT_DIGITS: usize = 40;

/// A digest of an engine's tenant, model, weights and KV format. Engines with the same key may pull
/// from each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PullKey(u64);

impl PullKey {
    /// Returns the key as a number.
    #[must_use]
    pub fn as_u64(self) -> u64 {
        self.0
    }
}

impl fmt::Display for PullKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Why an engine can neither pull KV from other engines nor serve their pulls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoPulls {
    /// The engine has no peer tier, or has not reported it yet.
    #[error("the engine has shown no peer tier")]
    NoPeerTier,
    /// The node has not read the engine's settings since the engine started.
    #[error("the node has not read the engine's settings since the engine has started")]
    NotAsked,
    /// Without events, the index knows neither the engine's blocks nor its restarts.
    #[error("the node follows no KV events of the engine")]
    NoEvents,
    /// This property of the engine is unknown, and the operator has not labelled its weights.
    #[error("the engine does not report its {}, so its weights may differ from those of other engines", .0.name())]
    UnknownIdentity(KvProperty),
    /// The engine's revision is unset, a branch or a tag, and the operator has not labelled its
    /// weights. Other files may then lie behind the same path and revision.
    #[error(
        "the engine's weights have no label, and its revision is no commit, so they may differ from those of other engines"
    )]
    UnpinnedWeights,
    /// The engine's metrics show a peer tier, but not its port.
    #[error("the engine does not report the port of its peer tier")]
    UnknownPeerPort,
    /// The peer tier's host is a loopback address, or a wildcard such as `0.0.0.0`.
    #[error(
        "the host of the engine's peer tier is not an address at which other machines reach it"
    )]
    LocalPeerHost,
    /// Another worker has the same peer address, so a pull could reach either engine.
    #[error("another worker has the same host and port for its peer tier")]
    SharedPeerAddress,
}

impl NoPulls {
    /// Returns how the operator can enable pulls.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Self::NoPeerTier => {
                "start vLLM with the OffloadingConnector and a p2p tier in its --kv-transfer-config"
            }
            Self::NotAsked => {
                "wait a few seconds; if it lasts, let the node reach the engine's HTTP port and its KV events"
            }
            Self::NoEvents => "start the engine with --kv-events-config",
            Self::UnknownIdentity(_) => {
                "if the engines have the same weights, give them one label: add `--weights v1 --peer-port 5710`, with \
                 the port of their p2p tier, to `kvindex register --replace` or `kvindex router`; give a pod the label \
                 kvindex.io/weights"
            }
            Self::UnpinnedWeights => {
                "give the pod the label kvindex.io/weights, or add `--weights v1` to `kvindex register --replace` or \
                 `kvindex router`, and change the label with the weights; or start vLLM with a full commit hash as \
                 its --revision"
            }
            Self::UnknownPeerPort => {
                "add `--peer-port 5710`, with the port of the p2p tier, to `kvindex register --replace` or `kvindex \
                 router`; give a pod the label kvindex.io/peer-port"
            }
            Self::LocalPeerHost => {
                r#"set "host" of the p2p tier in the engine's --kv-transfer-config to the IP address of its machine or pod"#
            }
            Self::SharedPeerAddress => {
                "give each engine's p2p tier a port of its own, and register each engine with its --peer-port"
            }
        }
    }
}

/// See [`WorkerDefinition::pull_key`].
pub(super) fn for_worker(worker: &WorkerDefinition) -> Result<PullKey, NoPulls> {
    let facts = &worker.transfer;
    if !facts.has_peer_tier() {
        return Err(NoPulls::NoPeerTier);
    }
    if !facts.has_report() {
        return Err(NoPulls::NotAsked);
    }
    let last_rank = worker.streams.iter().map(|stream| stream.dp_rank).max();
    let last_rank: DpRank = last_rank.ok_or(NoPulls::NoEvents)?;
    if facts.property(KvProperty::Weights).is_none() {
        let is_unknown = |property: &KvProperty| {
            let value = facts.property(*property);
            value.is_none_or(|value| value == KvIdentity::UNREADABLE)
        };
        if let Some(unknown) = REQUIRED.into_iter().find(is_unknown) {
            return Err(NoPulls::UnknownIdentity(unknown));
        }
        if !facts.property(KvProperty::Revision).is_some_and(is_commit) {
            return Err(NoPulls::UnpinnedWeights);
        }
    }
    let peer = worker
        .peer_address(last_rank)
        .ok_or(NoPulls::UnknownPeerPort)?;
    if !is_reachable(&peer.host, worker) {
        return Err(NoPulls::LocalPeerHost);
    }
    // The pod's overrides take precedence, but lack those of a configuration file.
    let overrides = KvProperty::ModelOverrides;
    let reported = facts.reported.as_deref();
    let reported = reported.and_then(|report| report.identity.get(overrides));
    let hidden = reported.filter(|_| reported != facts.property(overrides));
    Ok(PullKey(identity_digest(worker, hidden)))
}

fn is_commit(revision: &str) -> bool {
    revision.len() == COMMIT_DIGITS && revision.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns a digest of a worker's tenant, its model, the known properties of its weights and KV
/// format, and `more`.
pub(super) fn identity_digest<'a>(
    worker: &'a WorkerDefinition,
    more: impl IntoIterator<Item = &'a str>,
) -> u64 {
    let mut texts = vec![worker.spec.tenant.as_str(), worker.spec.model.as_str()];
    for (property, value) in worker.transfer.properties() {
        texts.extend([property.name(), value]);
    }
    texts.extend(more);
    let add = |digest: u64, text: &str| xxh3_64_with_seed(text.as_bytes(), digest);
    texts.into_iter().fold(0, add)
}

/// Returns false if another engine that connects to `peer_host` would reach its own machine instead
/// of this worker's.
pub(super) fn is_reachable(peer_host: &str, worker: &WorkerDefinition) -> bool {
    let Ok(peer_host) = Host::parse(peer_host) else {
        return false;
    };
    if peer_host.ip().is_some_and(|ip| ip.is_unspecified()) {
        return false;
    }
    let serves_on_loopback = worker
        .address()
        .is_some_and(|address| is_loopback(&address.host));
    serves_on_loopback || !is_loopback(&peer_host)
}

fn is_loopback(host: &Host) -> bool {
    match host {
        Host::Name(name) => name.eq_ignore_ascii_case("localhost"),
        Host::Ip(ip) => ip.is_loopback(),
        Host::Zoned(..) => false,
    }
}
