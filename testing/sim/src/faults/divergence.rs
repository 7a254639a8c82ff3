//! Changes the state of a shard on some nodes without a log entry, as a bug would. The nodes must
//! notice it, and become equal again. The change drains a worker, because no invariant of the index
//! depends on that.

use kvindex_core::internal::replication::{
    Entry, LogPosition, ShardCommand, StateMachine, worker_shard,
};
use kvindex_server::cluster::HostCommand;
use kvindex_server::node::WorkerChange;

use super::ActiveFault;

pub(super) async fn inject(mut fault: ActiveFault) {
    for node in fault.some_nodes() {
        let Some(running) = fault.world.network.running(node.number) else {
            continue;
        };
        let Some(machine) = running.recorder.machine() else {
            continue;
        };
        let workers = running.server.registered_workers();
        let Some(known) = fault.rng.pick(&workers) else {
            continue;
        };
        let worker = known.definition.spec.id.clone();
        let shard = worker_shard(&worker, fault.world.plan.shards);
        fault.log(node.number, format!("{worker} differs in {shard}"));
        let command = HostCommand::Worker(WorkerChange::Drain {
            worker,
            drained: !known.drained,
        });
        let entry = Entry {
            version: machine.version(),
            commands: vec![ShardCommand::Host(command.to_bytes())],
        };
        // Fails only if the command cannot be decoded.
        let _ = machine.apply(shard, LogPosition::default(), entry);
        // The shard may be idle. After an import, the node asks for a comparison all the same.
        machine.imported(shard, LogPosition::default());
    }
    fault.wait().await;
}
