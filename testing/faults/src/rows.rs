//! The faults by name, and those that only need signals.

use std::time::{Duration, Instant};

use anyhow::Context;

use crate::damage;
use crate::engines::Replay;
use crate::partition::{self, Dropped};
use crate::stage::{Harness, Outcome, TestSettings, Victim};

/// A fault with its name on the command line and in the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, strum::VariantArray)]
pub(crate) enum Fault {
    /// SIGKILL of a follower
    KillFollower,
    /// SIGKILL of the leader
    KillLeader,
    /// SIGKILL of all three at once
    KillAll,
    /// SIGSTOP of the leader for longer than its lease
    StopLeader,
    /// No traffic between the leader and the others
    CutLeader,
    /// The leader's messages to the others are dropped
    MuteLeader,
    /// The others' messages to the leader are dropped
    DeafLeader,
    /// A follower's disk is full
    FullFollower,
    /// The leader's disk is full
    FullLeader,
    /// A flipped byte in the log of a stopped node
    CorruptLog,
    /// A flipped byte in a snapshot of a stopped node
    CorruptSnapshot,
    /// A stopped node's data directory is deleted
    Wipe,
    /// A node is started from an outdated copy of its data
    OldCopy,
}

/// Seconds before a killed node is restarted.
pub(crate) const DOWNTIME_S: f64 = 3.0;
/// Playing time of the engines.
pub(crate) const LENGTH: Duration = Duration::from_secs(15);

impl Fault {
    /// Returns the name in the table.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::KillFollower => "SIGKILL of a follower",
            Self::KillLeader => "SIGKILL of the leader",
            Self::KillAll => "SIGKILL of all three",
            Self::StopLeader => "SIGSTOP of the leader, 3 s",
            Self::CutLeader => "leader disconnected, 4 s",
            Self::MuteLeader => "leader cannot send, 4 s",
            Self::DeafLeader => "leader cannot receive, 4 s",
            Self::FullFollower => "disk full under a follower",
            Self::FullLeader => "disk full under the leader",
            Self::CorruptLog => "log corrupted",
            Self::CorruptSnapshot => "snapshot corrupted",
            Self::Wipe => "data directory deleted",
            Self::OldCopy => "started from an old copy of its data",
        }
    }

    /// Runs the fault. Returns `None` if this machine cannot run it.
    pub(crate) async fn play(self, play: &TestSettings) -> Option<anyhow::Result<Outcome>> {
        if self.needs_namespaces() && !play.options.network.can_cut() {
            return None;
        }
        Some(match self {
            Self::KillFollower => kill_one(play, Victim::Follower).await,
            Self::KillLeader => kill_one(play, Victim::Leader).await,
            Self::KillAll => kill_all(play).await,
            Self::StopLeader => stop_leader(play).await,
            Self::CutLeader => partition::leader(play, "cut-leader", Dropped::Both).await,
            Self::MuteLeader => partition::leader(play, "mute-leader", Dropped::Sent).await,
            Self::DeafLeader => partition::leader(play, "deaf-leader", Dropped::Received).await,
            Self::FullFollower => damage::disk_full(play, Victim::Follower).await,
            Self::FullLeader => damage::disk_full(play, Victim::Leader).await,
            Self::CorruptLog => damage::corrupt_log(play).await,
            Self::CorruptSnapshot => damage::corrupt_snapshot(play).await,
            Self::Wipe => damage::wipe(play).await,
            Self::OldCopy => damage::old_copy(play).await,
        })
    }

    /// Partitions need network namespaces. Full disks need root, which namespaces imply.
    fn needs_namespaces(self) -> bool {
        matches!(
            self,
            Self::CutLeader
                | Self::MuteLeader
                | Self::DeafLeader
                | Self::FullFollower
                | Self::FullLeader
        )
    }
}

/// Returns all nodes except `victim`.
pub(crate) fn others(stage: &Harness, victim: usize) -> Vec<usize> {
    stage
        .cluster
        .all()
        .filter(|number| *number != victim)
        .collect()
}

async fn kill_one(play: &TestSettings, victim: Victim) -> anyhow::Result<Outcome> {
    let name = match victim {
        Victim::Leader => "kill-leader",
        Victim::Follower => "kill-follower",
    };
    let mut stage = Harness::set_up(play, name, LENGTH, Replay::Off).await?;
    let victim = stage.find(victim).await?;
    let fault = Instant::now();
    stage.kill(victim).await?;
    stage.measure_gap(fault, &others(&stage, victim)).await?;
    stage.pause(DOWNTIME_S).await;
    stage.cluster.run(victim)?;
    stage.finish().await
}

/// Replay sockets are enabled here, because no node receives batches while all are down.
async fn kill_all(play: &TestSettings) -> anyhow::Result<Outcome> {
    let mut stage = Harness::set_up(play, "kill-all", LENGTH, Replay::On).await?;
    let all: Vec<usize> = stage.cluster.all().collect();
    let fault = Instant::now();
    for number in &all {
        stage.kill(*number).await?;
    }
    for number in &all {
        stage.cluster.run(*number)?;
    }
    stage.measure_gap(fault, &all).await?;
    stage.finish().await
}

async fn stop_leader(play: &TestSettings) -> anyhow::Result<Outcome> {
    let mut stage = Harness::set_up(play, "stop-leader", LENGTH, Replay::Off).await?;
    let victim = stage.leader().await?;
    stage.clients.expect_down(victim);
    let fault = Instant::now();
    stage.cluster.signal(victim, "STOP")?;
    stage
        .measure_gap(fault, &others(&stage, victim))
        .await
        .context("while the leader was stopped")?;
    let rest = Duration::from_secs_f64(DOWNTIME_S).saturating_sub(fault.elapsed());
    stage.pause(rest.as_secs_f64()).await;
    stage.cluster.signal(victim, "CONT")?;
    stage.finish().await
}
