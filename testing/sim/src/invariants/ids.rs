//! A node id is assigned once, because it stands for the votes and entries of the node's data. A
//! node that lost its data must join under a new id.

use kvindex_core::replication::NodeId;
use std::collections::BTreeMap;

use super::{CheckResult, DiskId, Invariant};

#[derive(Debug, Default)]
pub(super) struct UniqueIds {
    /// Node and disk incarnation that each id belongs to.
    owners: BTreeMap<NodeId, DiskId>,
}

impl Invariant for UniqueIds {
    fn name(&self) -> &'static str {
        "unique ids"
    }

    fn id_stored(&mut self, owner: DiskId, id: NodeId) -> CheckResult {
        let first = *self.owners.entry(id).or_insert(owner);
        if first == owner {
            return Ok(());
        }
        Err(format!(
            "{id} belonged to node {} with disk {}, now to node {} with disk {}",
            first.node, first.incarnation, owner.node, owner.incarnation
        ))
    }
}
