//! Directory of the cluster's nodes. Shard 0 replicates it, and every shard's leader derives the
//! shard's membership from it. Ids are never reused, because votes and acknowledgements are bound
//! to an id.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use kvindex_core::internal::Version;
use kvindex_core::internal::replication::{VersionError, Versions};
use kvindex_core::replication::{NodeAddress, NodeId};

/// A node that belongs to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownNode {
    /// Addresses of the node.
    pub address: NodeAddress,
    /// Random number of the node's join request. Repeating a request returns the same id.
    pub nonce: u64,
    /// Whether the node becomes a voter once it has caught up; otherwise it stays a learner.
    pub voter: bool,
}

/// The cluster's nodes, the last assigned node id, and the cluster version, which selects the
/// formats and rules that all nodes use.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Directory {
    last_id: u64,
    nodes: BTreeMap<NodeId, KnownNode>,
    version: Option<Version>,
    revision: u64,
    /// Number of voters that resulted from the last operator command that changed the voter count;
    /// 0 if there was no such command.
    chosen_voters: usize,
}

/// An operator's change of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberCommand {
    /// Removes the node permanently.
    Remove(NodeId),
    /// Makes the node a voter.
    Promote(NodeId),
    /// Makes the node a learner.
    Demote(NodeId),
}

impl MemberCommand {
    /// Returns the node that the command changes.
    #[must_use]
    pub fn node(self) -> NodeId {
        match self {
            Self::Remove(node) | Self::Promote(node) | Self::Demote(node) => node,
        }
    }
}

/// A change of the directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DirectoryChange {
    /// Lists the founding nodes.
    Found {
        /// The founding nodes, all of them voters.
        nodes: BTreeMap<NodeId, KnownNode>,
        /// The first version of the cluster.
        version: Version,
    },
    /// Accepts a node without data. If another node is listed at the same address, that node has
    /// lost its data: the new node replaces it and inherits its vote.
    Join {
        /// Addresses of the node.
        address: NodeAddress,
        /// See [`KnownNode::nonce`].
        nonce: u64,
        /// `cluster.size` of the accepting node. See [`Directory::wanted_voters`].
        size: u16,
        /// Versions that the node supports. They must include the cluster's version.
        versions: Versions,
    },
    /// Records an operator's command, unless the nodes changed after it was validated.
    Command {
        /// The command.
        command: MemberCommand,
        /// The [revision](Directory::revision) against which the command was validated.
        revision: u64,
    },
    /// Like [`Self::Command`], for a node that leaves on shutdown. The target number of voters
    /// stays the same.
    Departure {
        /// The node's removal, or the promotion of its successor.
        command: MemberCommand,
        /// The [revision](Directory::revision) against which the command was validated.
        revision: u64,
    },
    /// Changes the addresses of a node.
    Move {
        /// Id of the node.
        node: NodeId,
        /// New addresses of the node.
        address: NodeAddress,
    },
    /// Raises the cluster's version, unless a node has joined that is not in `nodes`.
    Upgrade {
        /// The new version.
        version: Version,
        /// The nodes that announced support for the new version.
        nodes: Vec<NodeId>,
    },
    /// Makes a node the only member and voter. Only `kvindex cluster recover` writes this change,
    /// into a stopped node's log.
    Recover {
        /// Id of the surviving node.
        node: NodeId,
        /// Addresses of the node.
        address: NodeAddress,
        /// The highest node id that the surviving node knows. The memberships of other shards may
        /// contain an id that the directory lacks.
        last_id: NodeId,
        /// The newest cluster version in the surviving node's Raft logs.
        version: Version,
    },
}

/// Result of a [`DirectoryChange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DirectoryAnswer {
    /// The node was accepted with this id.
    Joined(NodeId),
    /// The change is applied.
    Done,
    /// The directory does not contain the node to change or, for an upgrade, contains a node that
    /// the upgrade does not list.
    Unknown,
    /// The nodes changed after the command was validated. Nothing is applied.
    Outdated,
    /// The cluster is still being founded; retry later.
    NotFounded,
    /// The node was rejected because it does not support the cluster's version.
    Incompatible(VersionError),
}

impl Directory {
    /// Returns all nodes, ordered by id.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &KnownNode)> {
        self.nodes.iter().map(|(id, node)| (*id, node))
    }

    /// Returns one node.
    #[must_use]
    pub fn get(&self, node: NodeId) -> Option<&KnownNode> {
        self.nodes.get(&node)
    }

    /// Returns true if the node was removed from the cluster. Ids are assigned in order, so an
    /// outdated directory never reports this for a node that joined later.
    #[must_use]
    pub fn was_removed(&self, node: NodeId) -> bool {
        node.0 <= self.last_id && !self.nodes.contains_key(&node)
    }

    /// Returns the cluster's version; `None` if it is not founded yet. It never decreases.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.version
    }

    /// Returns true if the cluster is not founded yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.last_id == 0
    }

    /// Returns a number that grows with every change of the nodes, their addresses or their votes.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the target number of voters: `size`, or more if an operator promoted more. Below
    /// this number, a new node becomes a voter.
    #[must_use]
    pub fn wanted_voters(&self, size: u16) -> usize {
        self.chosen_voters.max(usize::from(size))
    }

    /// Returns the number of nodes that are meant to vote.
    #[must_use]
    pub fn voter_count(&self) -> usize {
        self.nodes.values().filter(|known| known.voter).count()
    }

    /// Returns true if the directory already reflects the command.
    #[must_use]
    pub fn asks_for(&self, command: MemberCommand) -> bool {
        match command {
            MemberCommand::Remove(node) => node.0 > 0 && self.was_removed(node),
            MemberCommand::Promote(node) => self.get(node).is_some_and(|known| known.voter),
            MemberCommand::Demote(node) => self.get(node).is_some_and(|known| !known.voter),
        }
    }

    /// Applies a change. `_version` is the cluster version under which the change's log entry was
    /// written; so far, all versions apply changes by the same rules. If a rule ever changes,
    /// select it by this argument and not by [`version`](Self::version), because the entry may
    /// predate an upgrade.
    pub fn apply(&mut self, change: DirectoryChange, _version: Version) -> DirectoryAnswer {
        let before = self.nodes.clone();
        let answer = self.apply_to_nodes(change);
        if self.nodes != before {
            self.revision += 1;
        }
        answer
    }

    fn apply_to_nodes(&mut self, change: DirectoryChange) -> DirectoryAnswer {
        match change {
            DirectoryChange::Found { nodes, version } => {
                if self.is_empty() {
                    self.last_id = nodes.keys().last().map_or(0, |id| id.0);
                    self.nodes = nodes;
                    self.version = Some(version);
                }
                DirectoryAnswer::Done
            }
            DirectoryChange::Join {
                address,
                nonce,
                size,
                versions,
            } => {
                match self.version.map(|version| versions.check(version)) {
                    // The founding nodes must be listed first, or the joining node would be
                    // assigned one of their ids.
                    None => DirectoryAnswer::NotFounded,
                    Some(Err(error)) => DirectoryAnswer::Incompatible(error),
                    Some(Ok(())) => DirectoryAnswer::Joined(self.add_node(address, nonce, size)),
                }
            }
            DirectoryChange::Upgrade { version, nodes } => {
                if self.is_empty() || !self.nodes.keys().all(|node| nodes.contains(node)) {
                    return DirectoryAnswer::Unknown;
                }
                self.version = self.version.max(Some(version));
                DirectoryAnswer::Done
            }
            DirectoryChange::Recover {
                node,
                address,
                last_id,
                version,
            } => {
                let survivor = KnownNode {
                    address,
                    nonce: 0,
                    voter: true,
                };
                *self = Self {
                    last_id: self.last_id.max(last_id.0),
                    nodes: BTreeMap::from([(node, survivor)]),
                    version: Some(version),
                    revision: self.revision,
                    chosen_voters: 0,
                };
                DirectoryAnswer::Done
            }
            DirectoryChange::Move { node, address } => {
                self.update(node, |known| known.address = address)
            }
            DirectoryChange::Command { revision, .. }
            | DirectoryChange::Departure { revision, .. }
                if revision != self.revision =>
            {
                DirectoryAnswer::Outdated
            }
            DirectoryChange::Command { command, .. } => {
                let before = self.voter_count();
                let answer = self.record(command);
                if self.voter_count() != before {
                    self.chosen_voters = self.voter_count();
                }
                answer
            }
            DirectoryChange::Departure { command, .. } => self.record(command),
        }
    }

    fn record(&mut self, command: MemberCommand) -> DirectoryAnswer {
        match command {
            MemberCommand::Promote(node) => self.update(node, |known| known.voter = true),
            MemberCommand::Demote(node) => self.update(node, |known| known.voter = false),
            MemberCommand::Remove(node) => match self.nodes.remove(&node) {
                None => DirectoryAnswer::Unknown,
                Some(_) => DirectoryAnswer::Done,
            },
        }
    }

    fn update(&mut self, node: NodeId, update: impl FnOnce(&mut KnownNode)) -> DirectoryAnswer {
        match self.nodes.get_mut(&node) {
            None => DirectoryAnswer::Unknown,
            Some(known) => {
                update(known);
                DirectoryAnswer::Done
            }
        }
    }

    fn add_node(&mut self, address: NodeAddress, nonce: u64, size: u16) -> NodeId {
        let same = |known: &KnownNode| known.address == address && known.nonce == nonce;
        if let Some((id, _)) = self.nodes.iter().find(|(_, known)| same(known)) {
            return *id;
        }
        let voters_before = self.voter_count();
        self.nodes
            .retain(|_, known| known.address.peer != address.peer);
        self.last_id += 1;
        let id = NodeId(self.last_id);
        let replaces_voter = self.voter_count() < voters_before;
        let voter = replaces_voter || self.voter_count() < self.wanted_voters(size);
        self.nodes.insert(
            id,
            KnownNode {
                address,
                nonce,
                voter,
            },
        );
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(port: u16) -> NodeAddress {
        NodeAddress {
            peer: format!("a:{port}"),
            public: format!("a:{}", port + 1),
        }
    }

    fn founded() -> Directory {
        let mut directory = Directory::default();
        let founder = |n: u16| KnownNode {
            address: address(n),
            nonce: n.into(),
            voter: true,
        };
        let nodes = BTreeMap::from([(NodeId(1), founder(1)), (NodeId(2), founder(2))]);
        directory.apply(
            DirectoryChange::Found {
                nodes,
                version: Version(1),
            },
            Version::NEWEST,
        );
        directory
    }

    fn join(directory: &mut Directory, port: u16, nonce: u64) -> DirectoryAnswer {
        directory.apply(
            DirectoryChange::Join {
                address: address(port),
                nonce,
                size: 2,
                versions: Versions::OWN,
            },
            Version::NEWEST,
        )
    }

    fn command(directory: &mut Directory, command: MemberCommand) -> DirectoryAnswer {
        let revision = directory.revision();
        directory.apply(
            DirectoryChange::Command { command, revision },
            Version::NEWEST,
        )
    }

    #[test]
    fn only_one_command_passes_on_the_same_revision() {
        let mut directory = founded();
        let revision = directory.revision();
        let answers = [1, 2].map(|node| {
            let command = MemberCommand::Remove(NodeId(node));
            directory.apply(
                DirectoryChange::Command { command, revision },
                Version::NEWEST,
            )
        });
        assert_eq!(answers, [DirectoryAnswer::Done, DirectoryAnswer::Outdated]);
        assert!(directory.get(NodeId(2)).is_some());
    }

    #[test]
    fn node_ids_are_assigned_once() {
        let mut directory = founded();
        assert_eq!(
            join(&mut directory, 3, 7),
            DirectoryAnswer::Joined(NodeId(3))
        );
        assert_eq!(
            join(&mut directory, 3, 7),
            DirectoryAnswer::Joined(NodeId(3))
        );
        assert_eq!(
            command(&mut directory, MemberCommand::Remove(NodeId(3))),
            DirectoryAnswer::Done
        );
        assert_eq!(
            command(&mut directory, MemberCommand::Remove(NodeId(3))),
            DirectoryAnswer::Unknown
        );
        assert_eq!(
            join(&mut directory, 3, 8),
            DirectoryAnswer::Joined(NodeId(4))
        );
        assert!(directory.was_removed(NodeId(3)) && !directory.was_removed(NodeId(5)));
        // A second founding has no effect.
        directory.apply(
            DirectoryChange::Found {
                nodes: BTreeMap::new(),
                version: Version(1),
            },
            Version::NEWEST,
        );
        assert!(directory.get(NodeId(4)).is_some());
    }

    #[test]
    fn no_node_is_accepted_before_the_cluster_is_founded() {
        let mut directory = Directory::default();
        assert_eq!(join(&mut directory, 1, 1), DirectoryAnswer::NotFounded);
        assert!(directory.is_empty());
        let mut directory = founded();
        // A founding node keeps its id if it asked to join before it learned that it is a founder.
        assert_eq!(
            join(&mut directory, 2, 2),
            DirectoryAnswer::Joined(NodeId(2))
        );
    }

    #[test]
    fn node_without_state_replaces_its_old_id_and_vote() {
        let mut directory = founded();
        assert_eq!(
            join(&mut directory, 2, 9),
            DirectoryAnswer::Joined(NodeId(3))
        );
        let nodes: Vec<_> = directory
            .nodes()
            .map(|(id, known)| (id.0, known.voter))
            .collect();
        assert_eq!(nodes, [(1, true), (3, true)]);
    }

    #[test]
    fn nodes_beyond_the_cluster_size_join_as_learners() {
        let mut directory = founded();
        join(&mut directory, 5, 1);
        assert!(directory.get(NodeId(3)).is_some_and(|known| !known.voter));
        command(&mut directory, MemberCommand::Promote(NodeId(3)));
        assert!(directory.get(NodeId(3)).is_some_and(|known| known.voter));
    }

    #[test]
    fn promoted_vote_outlives_its_node_until_an_operator_takes_it() {
        let mut directory = founded();
        join(&mut directory, 5, 1);
        command(&mut directory, MemberCommand::Promote(NodeId(3)));
        // Node 4 replaces node 3.
        join(&mut directory, 5, 2);
        assert_eq!(directory.voter_count(), 3);
        let departure = DirectoryChange::Departure {
            command: MemberCommand::Remove(NodeId(4)),
            revision: directory.revision(),
        };
        directory.apply(departure, Version::NEWEST);
        assert_eq!(directory.voter_count(), 2);
        join(&mut directory, 6, 3);
        assert_eq!(directory.voter_count(), 3);
        command(&mut directory, MemberCommand::Remove(NodeId(5)));
        join(&mut directory, 6, 4);
        assert_eq!(directory.voter_count(), 2);
    }

    #[test]
    fn version_rises_only_with_all_nodes_and_never_falls() {
        let mut directory = founded();
        join(&mut directory, 3, 7);
        let mut upgrade = |version, nodes: u64| {
            let nodes = (1..=nodes).map(NodeId).collect();
            directory.apply(
                DirectoryChange::Upgrade {
                    version: Version(version),
                    nodes,
                },
                Version::NEWEST,
            );
            directory.version().map(|version| version.0)
        };
        assert_eq!(
            [upgrade(3, 2), upgrade(3, 3), upgrade(2, 3)],
            [Some(1), Some(3), Some(3)]
        );
    }

    #[test]
    fn node_that_is_too_old_or_too_new_is_not_accepted_and_replaces_none() {
        let mut directory = founded();
        directory.apply(
            DirectoryChange::Upgrade {
                version: Version(3),
                nodes: vec![NodeId(1), NodeId(2)],
            },
            Version::NEWEST,
        );
        let before = directory.clone();
        for (oldest, newest, expected) in [(1, 2, "too old"), (4, 5, "too new")] {
            let versions = Versions {
                oldest: Version(oldest),
                newest: Version(newest),
            };
            let answer = directory.apply(
                DirectoryChange::Join {
                    address: address(2),
                    nonce: 9,
                    size: 2,
                    versions,
                },
                Version::NEWEST,
            );
            assert!(
                matches!(answer, DirectoryAnswer::Incompatible(error) if error.to_string().contains(expected))
            );
        }
        assert_eq!(directory, before);
    }

    #[test]
    fn node_address_can_change() {
        let mut directory = founded();
        let change = DirectoryChange::Move {
            node: NodeId(1),
            address: address(9),
        };
        assert_eq!(
            directory.apply(change, Version::NEWEST),
            DirectoryAnswer::Done
        );
        assert_eq!(
            directory.get(NodeId(1)).map(|known| &known.address),
            Some(&address(9))
        );
        let unknown = DirectoryChange::Move {
            node: NodeId(7),
            address: address(8),
        };
        assert_eq!(
            directory.apply(unknown, Version::NEWEST),
            DirectoryAnswer::Unknown
        );
    }
}
