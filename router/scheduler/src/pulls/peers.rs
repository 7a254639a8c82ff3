//! Which engines may pull (fetch cached prefixes) from each other, and which of them are connected.
//!
//! The first pull between two engines only opens their connection, and transfers nothing. So the
//! scheduler asks its *owner*, the program that embeds it, to open each connection in advance. An
//! engine keeps a limited number of connections, so a large group is split into fully connected
//! *meshes*.
//!
//! For example, when a 97th engine joins a group, the group is split into meshes of 48 and 49.
//! Further engines join the smaller mesh. If the combined size of the two meshes drops to 72, they
//! are merged again.
//!
//! The *fill* of a mesh's host tiers is its engines' contexts ÷ `CONTEXT_WEIGHT` ÷ the size of
//! those tiers. An engine whose host tier has no known size counts with the size of its KV cache.
//!
//! If the first real pull opened the connection, each pair of engines would miss once, and a
//! drained engine would lose its first conversation to each peer. A mesh of *n* engines costs *n* ×
//! (*n* − 1) ÷ 2 requests of one token, and again after a failover. A connection is also opened
//! again after an engine's restart, a change of its weights or its peer address, and a failed or
//! slow pull. Until then, requests are served without that pull. A conversation can move only
//! within its mesh.
//!
//! vLLM answers such a request with status 200 whether or not it has reached the peer. So a
//! firewall between the engines shows only as pulls that fail.
//!
//! A *source* is a peer that may be read now. The owner says which peers are sources, and a source
//! need not be among a request's candidates. Only its host tier can be read, so only a prefix on
//! that tier counts, from token 0 on. A request that waits in the queue gets its source when it
//! leaves the queue, so it never names an engine that has restarted in the meantime.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::engine_set::{EngineId, EngineSet};
use crate::ledger::Ledger;

/// Maximum number of engines in a mesh. vLLM keeps 128 peers, and drops idle ones from 120 on. The
/// headroom is for engines that left, and for the partners of P/D pairs.
const MAX_MESH: usize = 96;
/// Two meshes are merged if their combined size is at most this. The gap to `MAX_MESH` prevents
/// flapping.
const MERGED_MESH: usize = 72;
/// Minimum interval between rounds of connection attempts. Each engine starts at most one attempt
/// per round.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of concurrent connection attempts. Each is a request that the scheduler's owner
/// has to send.
const MAX_ATTEMPTS: usize = 256;
/// Timeout for the report of a connection attempt, whose request may wait behind long prompts.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
/// Bounds on an engine's backoff after a failed connection attempt. The backoff doubles with each
/// consecutive failure.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Share of an active conversation's tokens that remains in its engine's `context`, a count of
/// conversation tokens that decays between turns. The estimated fill of the host tiers is divided
/// by this share to undo the decay. With this value, pulls stop copying prefixes at the fill where
/// copies began to cost more than they gained in the simulation.
const CONTEXT_WEIGHT: f64 = 0.7;
/// How long an engine's restart is remembered. A request whose matches are older than this never
/// pulls, because its source may have restarted since.
pub(super) const RESTART_RETENTION: Duration = Duration::from_secs(300);

/// Declares that an engine and its peers can pull from each other's host tiers (KV caches in CPU
/// memory).
///
/// ```
/// use kvindex_scheduler::PeerTier;
///
/// let tier = PeerTier::new("tenant-a/llama@3f2c/bfloat16/block-16");
/// assert!(tier.group.starts_with("tenant-a/"));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerTier {
    /// The compatibility key: only engines of the same group pull from each other. Engines do not
    /// check what they receive, so the key must cover the tenant, the weights and the format of the
    /// KV cache.
    pub group: Arc<str>,
}

impl PeerTier {
    /// Creates the tier of an engine in `group`.
    #[must_use]
    pub fn new(group: impl Into<Arc<str>>) -> Self {
        Self {
            group: group.into(),
        }
    }
}

/// A connection that the scheduler's owner should open. It then serves pulls in both directions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Connection {
    /// The engine to send a one-token request to.
    pub from: EngineId,
    /// The engine that the one-token request names as the source to pull from.
    pub to: EngineId,
    /// When the attempt times out. Also distinguishes it from an earlier attempt, such as one
    /// before a restart.
    deadline: Duration,
}

/// How an attempt to open a [`Connection`] ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionOutcome {
    /// The engine served the request.
    Opened,
    /// The engine did not serve the request. The scheduler asks for the connection again later.
    Failed,
}

/// The state of an engine that has a [`PeerTier`], for display.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PeerStatus {
    /// The number of peers that the engine should be connected to.
    pub peers: usize,
    /// The number of peers that the engine is connected to.
    pub connected: usize,
    /// The remaining time for which the engine is not used as a source, after a failed or slow pull
    /// from it.
    pub cooldown: Option<Duration>,
    /// The estimated share of host tier capacity that recent conversations fill, across the engine
    /// and its peers. At 1 or above, the engine does not pull a prefix from an engine that could
    /// serve the request itself.
    pub host_fill: f64,
}

#[derive(Debug, Default)]
pub(crate) struct Peers {
    peers: BTreeMap<EngineId, Peer>,
    meshes: BTreeMap<MeshId, Mesh>,
    last_mesh: MeshId,
    sources: EngineSet,
    /// The engines that lost their host tier or changed their group, and when. Oldest first.
    restarts: VecDeque<(EngineId, Duration)>,
    next_round: Duration,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct MeshId(u64);

#[derive(Debug)]
struct Mesh {
    group: Arc<str>,
    members: Vec<EngineId>,
}

#[derive(Debug)]
struct Peer {
    tier: PeerTier,
    mesh: MeshId,
    /// The members of the mesh that this engine is connected to. Both ends record each connection.
    connected: EngineSet,
    attempt: Option<Connection>,
    backoff: Duration,
    next_attempt: Duration,
    host_fill: f64,
}

impl Peers {
    pub(super) fn sources(&self) -> &EngineSet {
        &self.sources
    }

    /// Returns the engines that have lost their host tier since `time`.
    pub(super) fn emptied_after(&self, time: Duration) -> impl Iterator<Item = EngineId> {
        let later = self
            .restarts
            .iter()
            .rev()
            .take_while(move |(_, at)| *at > time);
        later.map(|(engine, _)| *engine)
    }

    pub(crate) fn connected_to(&self, engine: EngineId) -> Option<&EngineSet> {
        Some(&self.peers.get(&engine)?.connected)
    }

    pub(crate) fn host_fill(&self, engine: EngineId) -> f64 {
        self.peers.get(&engine).map_or(0.0, |peer| peer.host_fill)
    }

    /// Returns an engine and its peers, or nothing if it has no peer tier.
    pub(crate) fn mesh_members(&self, engine: EngineId) -> &[EngineId] {
        match self.peers.get(&engine) {
            Some(peer) => &self.meshes[&peer.mesh].members,
            None => &[],
        }
    }
}

impl Peers {
    pub(crate) fn set_sources(&mut self, engines: &EngineSet) {
        self.sources.clone_from(engines);
    }

    pub(crate) fn set_tier(&mut self, now: Duration, engine: EngineId, tier: Option<PeerTier>) {
        match (self.peers.get_mut(&engine), tier) {
            (Some(peer), Some(tier)) if peer.tier.group == tier.group => peer.tier = tier,
            (None, None) => {}
            (_, tier) => {
                self.restarts.push_back((engine, now));
                self.disconnect(engine);
                self.leave(engine);
                if let Some(tier) = tier {
                    self.join(engine, tier);
                }
            }
        }
    }

    /// Records that an engine has lost its host tier and its connections.
    pub(super) fn restart(&mut self, now: Duration, engine: EngineId) {
        if self.peers.contains_key(&engine) {
            self.disconnect(engine);
            self.restarts.push_back((engine, now));
        }
    }

    fn join(&mut self, engine: EngineId, tier: PeerTier) {
        let smallest = self.meshes_in_group(&tier.group).min();
        let mesh = match smallest {
            Some((_, mesh)) => mesh,
            None => self.add_mesh(&tier.group),
        };
        let peer = Peer {
            tier,
            mesh,
            connected: EngineSet::default(),
            attempt: None,
            backoff: MIN_BACKOFF,
            next_attempt: Duration::ZERO,
            host_fill: 0.0,
        };
        self.peers.insert(engine, peer);
        self.move_to(mesh, &[engine]);
        if self.meshes[&mesh].members.len() > MAX_MESH {
            self.split(mesh);
        }
    }

    fn leave(&mut self, engine: EngineId) {
        let Some(peer) = self.peers.remove(&engine) else {
            return;
        };
        let mut members = self.remove_mesh(peer.mesh);
        members.retain(|member| *member != engine);
        if members.is_empty() {
            return;
        }
        let mesh = match self.meshes_in_group(&peer.tier.group).min() {
            Some((size, mesh)) if size + members.len() <= MERGED_MESH => mesh,
            _ => self.add_mesh(&peer.tier.group),
        };
        self.move_to(mesh, &members);
    }

    fn split(&mut self, mesh: MeshId) {
        let group = Arc::clone(&self.meshes[&mesh].group);
        let members = self.remove_mesh(mesh);
        for half in members.chunks(members.len().div_ceil(2)) {
            let mesh = self.add_mesh(&group);
            self.move_to(mesh, half);
            let kept: EngineSet = half.iter().copied().collect();
            self.change_peers(half, |peer| {
                peer.connected = peer.connected.intersection(&kept);
                peer.attempt.take_if(|attempt| !kept.contains(attempt.to));
            });
        }
    }

    /// Returns the size and id of each mesh in a group.
    fn meshes_in_group(&self, group: &str) -> impl Iterator<Item = (usize, MeshId)> {
        let meshes = self.meshes.iter();
        let group_meshes = meshes.filter(move |(_, mesh)| *mesh.group == *group);
        group_meshes.map(|(id, mesh)| (mesh.members.len(), *id))
    }

    fn add_mesh(&mut self, group: &Arc<str>) -> MeshId {
        self.last_mesh.0 += 1;
        let mesh = Mesh {
            group: Arc::clone(group),
            members: Vec::new(),
        };
        self.meshes.insert(self.last_mesh, mesh);
        self.last_mesh
    }

    /// Removes a mesh and returns its members, which the caller must move to other meshes.
    fn remove_mesh(&mut self, mesh: MeshId) -> Vec<EngineId> {
        let removed = self.meshes.remove(&mesh);
        removed.map(|mesh| mesh.members).unwrap_or_default()
    }

    fn move_to(&mut self, id: MeshId, engines: &[EngineId]) {
        if let Some(mesh) = self.meshes.get_mut(&id) {
            mesh.members.extend(engines);
        }
        self.change_peers(engines, |peer| peer.mesh = id);
    }

    fn change_peers(&mut self, engines: &[EngineId], mut change: impl FnMut(&mut Peer)) {
        for engine in engines {
            if let Some(peer) = self.peers.get_mut(engine) {
                change(peer);
            }
        }
    }

    /// Updates how full the host tiers are. O(engines).
    pub(crate) fn age(&mut self, now: Duration, ledger: &Ledger) {
        self.restarts
            .retain(|(_, at)| now <= *at + RESTART_RETENTION);
        let fills = self.meshes.values().map(|mesh| {
            let fill = self.mesh_fill(mesh, ledger);
            (mesh.members.clone(), fill)
        });
        for (members, fill) in fills.into_iter().collect::<Vec<_>>() {
            self.change_peers(&members, |peer| peer.host_fill = fill);
        }
    }

    /// Returns the mesh's conversation tokens divided by its capacity, over the members whose
    /// capacity is known.
    fn mesh_fill(&self, mesh: &Mesh, ledger: &Ledger) -> f64 {
        let mut contexts = 0.0;
        let mut capacities = 0.0_f64;
        for member in &mesh.members {
            let engine = ledger.engine(*member);
            if let Some(capacity) = engine.host_tokens.or(engine.cache_tokens) {
                contexts += engine.context;
                capacities += capacity as f64;
            }
        }
        contexts / CONTEXT_WEIGHT / capacities.max(1.0)
    }
}

impl Peers {
    /// Forgets an engine's connections, so that they are opened again.
    pub(super) fn disconnect(&mut self, engine: EngineId) {
        let mesh = self.mesh_members(engine).to_vec();
        self.change_peers(&mesh, |peer| {
            peer.connected.remove(engine);
            peer.attempt.take_if(|attempt| attempt.to == engine);
        });
        self.change_peers(&[engine], |peer| {
            peer.connected = EngineSet::default();
            peer.attempt = None;
        });
    }

    /// Forgets one connection, so that it is opened again.
    pub(super) fn disconnect_pair(&mut self, one: EngineId, other: EngineId) {
        self.change_peers(&[one], |peer| peer.connected.remove(other));
        self.change_peers(&[other], |peer| peer.connected.remove(one));
    }

    /// Returns true if a connection attempt from this engine is outstanding.
    pub(crate) fn is_connecting(&self, engine: EngineId) -> bool {
        let peer = self.peers.get(&engine);
        peer.is_some_and(|peer| peer.attempt.is_some())
    }

    /// Begins the next attempts between `healthy` engines, if a round is due.
    pub(super) fn begin_round(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        healthy: &EngineSet,
    ) -> Vec<Connection> {
        let mut begun = Vec::new();
        if self.peers.is_empty() || now < self.next_round {
            return begun;
        }
        self.next_round = now + ROUND_INTERVAL;
        let attempts: Vec<_> = self
            .peers
            .values()
            .filter_map(|peer| peer.attempt)
            .collect();
        let mut room = MAX_ATTEMPTS.saturating_sub(attempts.len());
        for attempt in attempts {
            if attempt.deadline <= now {
                self.record_connection(now, attempt, ConnectionOutcome::Failed);
            }
        }
        let serving = ledger.available().difference(ledger.unwanted());
        for from in serving.intersection(healthy).iter() {
            if room == 0 {
                break;
            }
            if let Some(to) = self.next_to_connect(now, from, healthy) {
                let deadline = now + ATTEMPT_TIMEOUT;
                let connection = Connection { from, to, deadline };
                self.change_peers(&[from], |peer| peer.attempt = Some(connection));
                begun.push(connection);
                room -= 1;
            }
        }
        begun
    }

    fn next_to_connect(
        &self,
        now: Duration,
        from: EngineId,
        healthy: &EngineSet,
    ) -> Option<EngineId> {
        let peer = self.peers.get(&from)?;
        let members = &self.meshes[&peer.mesh].members;
        let is_complete = peer.connected.len() + 1 == members.len();
        if is_complete || peer.attempt.is_some() || now < peer.next_attempt {
            return None;
        }
        let is_needed = |to: &EngineId| {
            let is_on_its_way = || self.peers[to].attempt.is_some_and(|other| other.to == from);
            !peer.connected.contains(*to) && healthy.contains(*to) && !is_on_its_way()
        };
        // Each engine starts with its successor, so that a round targets every engine about once.
        let position = members.iter().position(|member| *member == from)?;
        let others = members[position + 1..].iter().chain(&members[..position]);
        others.copied().find(is_needed)
    }

    pub(crate) fn record_connection(
        &mut self,
        now: Duration,
        connection: Connection,
        outcome: ConnectionOutcome,
    ) {
        let Connection { from, to, .. } = connection;
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        if peer.attempt != Some(connection) {
            return;
        }
        peer.attempt = None;
        match outcome {
            ConnectionOutcome::Opened => {
                peer.backoff = MIN_BACKOFF;
                peer.connected.insert(to);
                self.change_peers(&[to], |other| other.connected.insert(from));
            }
            ConnectionOutcome::Failed => {
                peer.next_attempt = now + peer.backoff;
                peer.backoff = MAX_BACKOFF.min(2 * peer.backoff);
            }
        }
    }
}
