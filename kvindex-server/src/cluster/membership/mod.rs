//! Which nodes belong to the cluster.
//!
//! Start with [`join`], where a node without data founds a cluster or joins one. A node with data
//! uses [`rejoin`]. Joins and an operator's [`commands`] change only the directory; in
//! [`reconcile`], each shard's leader then adapts its Raft members.
//!
//! After a [`lost_quorum`], one node's data becomes a new cluster, which rejects the
//! [`former_members`].

pub(super) mod commands;
pub(super) mod former_members;
pub(super) mod join;
pub(super) mod lost_quorum;
pub(super) mod reconcile;
pub(super) mod rejoin;
