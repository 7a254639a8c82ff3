//! Predicts the effect of a membership or leadership change on each shard: how many Raft voters
//! remain, and whether enough of them respond. This is only a preview; the server decides whether
//! to accept the change.

use anyhow::anyhow;
use serde::Serialize;
use std::collections::BTreeSet;

use super::view::ClusterView;
use crate::tables::{self, cell};

/// A change to the cluster's membership or leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Remove { node: u64 },
    Promote { node: u64 },
    Demote { node: u64 },
    Transfer { shard: u32, to: u64 },
}

/// The predicted effect of a change.
#[derive(Debug, Serialize)]
pub(super) struct Plan {
    /// Description of the change.
    pub(super) what: String,
    /// Whether all affected shards can still accept writes.
    pub(super) writable: bool,
    /// The affected shards.
    pub(super) shards: Vec<ShardPlan>,
    /// Remarks printed below the table.
    pub(super) notes: Vec<String>,
}

/// The predicted effect on one shard.
#[derive(Debug, Serialize)]
pub(super) struct ShardPlan {
    shard: u32,
    leader: u64,
    /// Current number of voters.
    voters: usize,
    /// Number of voters after the change.
    voters_after: usize,
    /// Number of currently responding nodes among those that will be voters after the change.
    answering_after: usize,
    /// Quorum size after the change.
    quorum_after: usize,
    writable: bool,
}

impl Plan {
    /// Plans a change. Returns an error if it is not possible.
    pub(super) fn new(change: Change, view: &ClusterView) -> anyhow::Result<Self> {
        match change {
            Change::Remove { node } => Self::removal(node, view),
            Change::Promote { node } => Self::promotion(node, view),
            Change::Demote { node } => Self::demotion(node, view),
            Change::Transfer { shard, to } => Self::transfer(shard, to, view),
        }
    }

    fn removal(node: u64, view: &ClusterView) -> anyhow::Result<Self> {
        // Accept an id that the cluster does not list, because the command may be a retry of an
        // earlier removal. Only the server can distinguish a removed id from one that never
        // existed.
        let address = node_address(node, view).unwrap_or("not listed");
        let mut after = voters(view);
        after.remove(&node);
        let mut plan = Self::with_voters(format!("remove node {node} ({address})"), &after, view)?;
        if !plan.writable {
            plan.notes
                .push("too few of the other voters respond: the removal is refused".into());
        }
        plan.note_led_shards(node, view);
        plan.notes.push(
            "its ID is never reused; to join again, it needs an empty server.data_dir".into(),
        );
        Ok(plan)
    }

    fn promotion(node: u64, view: &ClusterView) -> anyhow::Result<Self> {
        let address = node_address(node, view)?;
        let mut after = voters(view);
        let note = if after.insert(node) {
            "it votes in each shard once it has caught up"
        } else {
            "it is already a voter"
        };
        let what = format!("promote node {node} ({address}) to voter");
        let mut plan = Self::with_voters(what, &after, view)?;
        plan.notes.push(note.into());
        Ok(plan)
    }

    fn demotion(node: u64, view: &ClusterView) -> anyhow::Result<Self> {
        let address = node_address(node, view)?;
        let mut after = voters(view);
        let was_voter = after.remove(&node);
        let what = format!("demote node {node} ({address}) to learner");
        let mut plan = Self::with_voters(what, &after, view)?;
        if was_voter {
            plan.note_led_shards(node, view);
        } else {
            plan.notes.push("it is already a learner".into());
        }
        Ok(plan)
    }

    fn transfer(shard: u32, to: u64, view: &ClusterView) -> anyhow::Result<Self> {
        let state = view.shards.get(&shard).ok_or_else(|| {
            anyhow!(
                "there is no shard {shard}: the cluster has {}, numbered from 0",
                view.queried.shards.len()
            )
        })?;
        node_address(to, view)?;
        let target = state
            .members
            .iter()
            .find(|member| member.node_id == to && member.voter);
        let target = target.ok_or_else(|| {
            anyhow!("node {to} is not a voter of shard {shard}; promote it first")
        })?;
        let after = state
            .members
            .iter()
            .filter(|member| member.voter)
            .map(|member| member.node_id)
            .collect();
        let mut plan = Self::with_voters(
            format!("make node {to} leader of shard {shard}"),
            &after,
            view,
        )?;
        plan.shards.retain(|affected| affected.shard == shard);
        if state.leader == to {
            plan.notes.push("it already leads the shard".into());
        }
        if let (Some(last), Some(matched)) = (state.last, target.matched)
            && matched < last
        {
            plan.notes.push(format!(
                "it is {} entries behind and takes over once it has applied them",
                last - matched
            ));
        }
        if !view.responding.contains(&to) {
            plan.notes.push(format!(
                "node {to} does not respond; if it cannot take over, the current leader stays"
            ));
            plan.writable = false;
        }
        Ok(plan)
    }

    /// Returns the plan for a change after which the nodes in `after` are the voters.
    fn with_voters(
        what: String,
        after: &BTreeSet<u64>,
        view: &ClusterView,
    ) -> anyhow::Result<Self> {
        if after.is_empty() {
            return Err(anyhow!(
                "this is the last voter: promote another node first"
            ));
        }
        let shards: Vec<ShardPlan> = (view.shards.values())
            .map(|state| {
                let answering = after.intersection(&view.responding).count();
                let quorum = after.len() / 2 + 1;
                ShardPlan {
                    shard: state.shard,
                    leader: state.leader,
                    voters: state.members.iter().filter(|member| member.voter).count(),
                    voters_after: after.len(),
                    answering_after: answering,
                    quorum_after: quorum,
                    writable: answering >= quorum && state.leader != 0,
                }
            })
            .collect();
        let mut notes = Vec::new();
        for node in view
            .queried
            .nodes
            .iter()
            .filter(|node| !view.responding.contains(&node.node_id))
        {
            notes.push(format!(
                "node {} does not respond to this machine at {}",
                node.node_id, node.address
            ));
        }
        let leaderless: Vec<String> = (view.shards.values())
            .filter(|state| state.leader == 0)
            .map(|state| state.shard.to_string())
            .collect();
        if !leaderless.is_empty() {
            notes.push(format!(
                "no known leader of shard {}",
                leaderless.join(", ")
            ));
        }
        Ok(Self {
            what,
            writable: shards.iter().all(|shard| shard.writable),
            shards,
            notes,
        })
    }

    fn note_led_shards(&mut self, node: u64, view: &ClusterView) {
        let led: Vec<String> = (view.shards.values())
            .filter(|state| state.leader == node)
            .map(|state| state.shard.to_string())
            .collect();
        if !led.is_empty() {
            self.notes.push(format!(
                "it leads shard {}; another voter takes over",
                led.join(", ")
            ));
        }
    }

    /// Returns the plan as a table with notes.
    pub(super) fn text(&self) -> String {
        let mut rows = tables::table(&[
            ">shard",
            ">leader",
            ">voters",
            ">after",
            ">answering",
            ">quorum",
            "",
        ]);
        for shard in &self.shards {
            rows.add_row(vec![
                cell(shard.shard),
                cell(if shard.leader == 0 {
                    "-".into()
                } else {
                    shard.leader.to_string()
                }),
                cell(shard.voters),
                cell(shard.voters_after),
                cell(shard.answering_after),
                cell(shard.quorum_after),
                cell(if shard.writable {
                    "writable"
                } else {
                    "not writable"
                }),
            ]);
        }
        let mut text = format!("{}\n{}", self.what, tables::lines(&rows));
        for note in &self.notes {
            text += &format!("\n- {note}");
        }
        text
    }
}

/// Returns the nodes that the cluster's node list designates as voters.
fn voters(view: &ClusterView) -> BTreeSet<u64> {
    view.queried
        .nodes
        .iter()
        .filter(|node| node.voter)
        .map(|node| node.node_id)
        .collect()
}

/// Returns the address of a node, or an error if the cluster has no such node.
fn node_address(node: u64, view: &ClusterView) -> anyhow::Result<&str> {
    let entry = view.node(node).map(|entry| entry.address.as_str());
    entry.ok_or_else(|| {
        let ids: Vec<String> = view
            .queried
            .nodes
            .iter()
            .map(|entry| entry.node_id.to_string())
            .collect();
        anyhow!(
            "node {node} is not in the cluster; its nodes are {}",
            ids.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use kvindex_client::v1;

    use super::*;

    /// Returns a view of nodes 1 to `nodes`. Those up to `voters` are voters, and those in
    /// `answering` respond. Node 1 leads the only shard.
    fn view(nodes: u64, voters: u64, answering: &[u64]) -> ClusterView {
        let node = |id: u64| v1::ClusterNode {
            node_id: id,
            address: format!("10.0.0.{id}:9590"),
            voter: id <= voters,
            ..v1::ClusterNode::default()
        };
        let member = |id: u64| v1::ShardMember {
            node_id: id,
            voter: id <= voters,
            matched: Some(7 + id),
        };
        let shard = v1::ShardState {
            leader: 1,
            last: Some(10),
            members: (1..=nodes).map(member).collect(),
            ..v1::ShardState::default()
        };
        let status = |id: u64| v1::ClusterStatusResponse {
            cluster_id: "c".into(),
            node_id: id,
            nodes: (1..=nodes).map(node).collect(),
            shards: vec![shard.clone()],
            waits_for: String::new(),
            warning: String::new(),
            disk_faults: Vec::new(),
            expired_certificates: Vec::new(),
            refused_files: Vec::new(),
        };
        ClusterView::new(
            status(1),
            answering
                .iter()
                .filter(|id| **id != 1)
                .map(|id| status(*id)),
        )
    }

    #[test]
    fn removal_counts_the_remaining_voters_that_respond() {
        let plan = Plan::new(Change::Remove { node: 3 }, &view(3, 3, &[1, 2, 3])).unwrap();
        assert!(plan.writable);
        let shard = &plan.shards[0];
        assert_eq!(
            (
                shard.voters,
                shard.voters_after,
                shard.answering_after,
                shard.quorum_after
            ),
            (3, 2, 2, 2)
        );
        let plan = Plan::new(Change::Remove { node: 3 }, &view(3, 3, &[1, 3])).unwrap();
        assert!(!plan.writable);
        let text = plan.text();
        assert!(
            text.contains("the removal is refused") && text.contains("not writable"),
            "{text}"
        );
        assert!(
            text.contains("node 2 does not respond to this machine at 10.0.0.2:9590"),
            "{text}"
        );
    }

    #[test]
    fn notes_mention_unchanged_votes_and_demoted_leaders() {
        let four = view(4, 3, &[1, 2, 3, 4]);
        let notes = |change| Plan::new(change, &four).unwrap().notes;
        assert!(notes(Change::Promote { node: 4 })[0].contains("once it has caught up"));
        assert!(notes(Change::Promote { node: 3 })[0].contains("already"));
        assert!(notes(Change::Demote { node: 4 })[0].contains("already a learner"));
        assert!(notes(Change::Demote { node: 1 })[0].contains("leads shard 0"));
    }

    #[test]
    fn impossible_changes_are_rejected_in_advance() {
        let refused = |change, view: &ClusterView| Plan::new(change, view).unwrap_err().to_string();
        let alone = view(1, 1, &[1]);
        let two = view(2, 1, &[1, 2]);
        assert!(refused(Change::Remove { node: 1 }, &alone).contains("last voter"));
        assert!(refused(Change::Demote { node: 1 }, &two).contains("last voter"));
        assert!(refused(Change::Promote { node: 9 }, &two).contains("its nodes are 1, 2"));
        assert!(refused(Change::Transfer { shard: 5, to: 1 }, &two).contains("no shard 5"));
        assert!(refused(Change::Transfer { shard: 0, to: 2 }, &two).contains("promote it first"));
    }

    #[test]
    fn transfer_plan_shows_how_far_the_new_leader_is_behind() {
        let plan = Plan::new(
            Change::Transfer { shard: 0, to: 2 },
            &view(3, 3, &[1, 2, 3]),
        )
        .unwrap();
        assert!(
            plan.writable && plan.notes[0].contains("1 entries behind"),
            "{plan:?}"
        );
        let plan = Plan::new(Change::Transfer { shard: 0, to: 2 }, &view(3, 3, &[1, 3])).unwrap();
        assert!(
            !plan.writable
                && plan
                    .notes
                    .iter()
                    .any(|note| note.contains("does not respond")),
            "{plan:?}"
        );
        let plan = Plan::new(
            Change::Transfer { shard: 0, to: 1 },
            &view(3, 3, &[1, 2, 3]),
        )
        .unwrap();
        assert!(
            plan.notes.iter().any(|note| note.contains("already")),
            "{plan:?}"
        );
    }
}
