//! Fault injection, one file per fault. Each fault lasts for a time and is then repaired; several
//! can overlap.

mod clock_jump;
mod crash;
mod divergence;
mod engine_cut;
mod engine_restart;
mod event_gap;
mod full_disk;
mod membership;
mod one_way;
mod operator;
mod overtaking;
mod partition;
mod pause;
mod power_loss;
mod registry;
mod slow_disk;
mod slow_link;
mod slow_node;
mod snapshot_now;
mod wiped_disk;

use std::sync::Arc;
use std::time::Duration;
use strum::VariantArray;
use tokio::time::sleep;

use crate::node::Node;
use crate::plan::PlannedFault;
use crate::rng::Rng;
use crate::world::World;

/// Kind of fault.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "kebab-case", parse_err_ty = String, parse_err_fn = unknown_fault)]
pub enum Kind {
    /// A group of nodes is disconnected from the others in both directions.
    Partition,
    /// One node's messages are lost in one direction.
    OneWay,
    /// Processes are killed and restarted.
    Crash,
    /// Machines lose power: unflushed writes are lost, except for a random prefix.
    PowerLoss,
    /// Disk writes are slow.
    SlowDisk,
    /// Every disk write fails; the process must stop.
    FullDisk,
    /// Messages are slow.
    SlowLink,
    /// One node's messages stay slow in one direction, and the other nodes must make progress
    /// meanwhile. It is the only fault of its run.
    SlowNode,
    /// Messages are reordered, duplicated or lost.
    Overtaking,
    /// Wall clocks jump.
    ClockJump,
    /// A process is paused for longer than a lease.
    Pause,
    /// An engine restarts.
    EngineRestart,
    /// One node loses its connection to one engine.
    EngineCut,
    /// Batches are lost between engines and subscribers.
    EventGap,
    /// An operator adds, removes, replaces or restarts nodes, changes votes, or transfers
    /// leadership.
    Membership,
    /// A snapshot is taken at once and the log before it is purged.
    SnapshotNow,
    /// A worker is unregistered and registered again.
    Registry,
    /// A node loses all its data and joins again.
    WipedDisk,
    /// The state of a shard changes on some nodes without a log entry.
    Divergence,
}

impl Kind {
    /// Returns the name used on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

fn unknown_fault(text: &str) -> String {
    let names: Vec<_> = Kind::VARIANTS.iter().map(|kind| kind.name()).collect();
    format!(
        "unknown fault \"{text}\", must be one of {}",
        names.join(", ")
    )
}

/// Polling interval and number of polls of [`ActiveFault::wait_until_complete`].
const POLL: Duration = Duration::from_millis(100);
const MAX_POLLS: usize = 300;

/// An active fault.
pub(crate) struct ActiveFault {
    world: Arc<World>,
    rng: Rng,
    duration: Duration,
}

impl ActiveFault {
    fn any_node(&mut self) -> Option<Arc<Node>> {
        self.rng.pick(&self.world.nodes()).cloned()
    }

    /// Returns one node, several or all.
    fn some_nodes(&mut self) -> Vec<Arc<Node>> {
        let nodes = self.world.nodes();
        match self.rng.below(10) {
            0 => nodes,
            1..4 => nodes.into_iter().filter(|_| self.rng.percent(50)).collect(),
            _ => self.rng.pick(&nodes).cloned().into_iter().collect(),
        }
    }

    async fn wait(&self) {
        sleep(self.duration).await;
    }

    /// Waits until the cluster is complete again, for at most [`MAX_POLLS`] polls. The end of the
    /// run checks it for good.
    async fn wait_until_complete(&self) {
        for _ in 0..MAX_POLLS {
            sleep(POLL).await;
            if self.world.incomplete().is_none() {
                return;
            }
        }
    }

    fn log(&self, node: u64, text: impl Into<String>) {
        self.world.trace.log("FAULT", node, text);
    }
}

/// Injects a fault at its planned time.
pub(crate) async fn inject(world: Arc<World>, planned: PlannedFault) {
    let wait = planned.at_ms.saturating_sub(world.trace.now_ms());
    sleep(Duration::from_millis(wait)).await;
    let rng = Rng::new(planned.seed);
    let duration = Duration::from_millis(planned.duration_ms);
    world.trace.log(
        "FAULT",
        0,
        format!("{} for {} ms", planned.kind.name(), planned.duration_ms),
    );
    let fault = ActiveFault {
        world,
        rng,
        duration,
    };
    match planned.kind {
        Kind::Partition => partition::inject(fault).await,
        Kind::OneWay => one_way::inject(fault).await,
        Kind::Crash => crash::inject(fault).await,
        Kind::PowerLoss => power_loss::inject(fault).await,
        Kind::SlowDisk => slow_disk::inject(fault).await,
        Kind::FullDisk => full_disk::inject(fault).await,
        Kind::SlowLink => slow_link::inject(fault).await,
        Kind::SlowNode => slow_node::inject(fault).await,
        Kind::Overtaking => overtaking::inject(fault).await,
        Kind::ClockJump => clock_jump::inject(fault).await,
        Kind::Pause => pause::inject(fault).await,
        Kind::EngineRestart => engine_restart::inject(fault).await,
        Kind::EngineCut => engine_cut::inject(fault).await,
        Kind::EventGap => event_gap::inject(fault).await,
        Kind::Membership => membership::inject(fault).await,
        Kind::SnapshotNow => snapshot_now::inject(fault).await,
        Kind::Registry => registry::inject(fault).await,
        Kind::Divergence => divergence::inject(fault).await,
        Kind::WipedDisk => wiped_disk::inject(fault).await,
    }
}
