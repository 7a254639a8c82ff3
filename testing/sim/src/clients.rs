//! Simulated clients: read from any node at any read level and write registers through any node.
//! The outcome of a failed write is unknown.

use kvindex_core::internal::replication::ReadLevel;
use kvindex_core::replication::ShardId;
use kvindex_server::cluster::{ClusterError, WorkerError};
use kvindex_server::node::{IfDifferent, WorkerOrigin};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

use crate::invariants::{Answered, ClientQuery, RegisterEvent};
use crate::mutation::Mutation;
use crate::node::Running;
use crate::rng::Rng;
use crate::workers::{REGISTERS, register, register_id};
use crate::world::World;

/// Timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Sends reads and writes until the engines stop.
pub(crate) async fn run(world: Arc<World>, client: u64) {
    let mut rng = Rng::from_seed(world.plan.seed, &format!("client {client}"));
    while !world.engines_stopped() {
        sleep(Duration::from_millis(rng.within(5..60))).await;
        // Clients only use nodes that report ready.
        let Some(running) = rng.pick(&world.members()).cloned() else {
            continue;
        };
        let shard = ShardId(u16::try_from(rng.below(usize::from(world.plan.shards))).unwrap_or(0));
        let register = rng.within(0..REGISTERS);
        if rng.percent(35) {
            write_register(&world, &running, shard, register).await;
        } else {
            let level = [ReadLevel::Local, ReadLevel::Lease, ReadLevel::Linearizable][rng.below(3)];
            let path = rng.pick(&world.plan.prompts).cloned().unwrap_or_default();
            send_query(
                &world,
                &running,
                ClientQuery {
                    number: world.number(),
                    level,
                    shard,
                },
                path,
                register,
            )
            .await;
        }
    }
}

async fn write_register(world: &Arc<World>, running: &Arc<Running>, shard: ShardId, number: u64) {
    let Some(id) = register_id(shard, number, world.plan.shards) else {
        return;
    };
    let register_of = (shard, number);
    let value = world.number();
    world.checker.register(RegisterEvent::WriteStarted {
        register: register_of,
        value,
    });
    let remote = Arc::clone(running);
    let written = running.process.spawn(async move {
        remote.process.pause.wait().await;
        let written = remote
            .cluster
            .register(
                register(id, value),
                WorkerOrigin::Registered,
                IfDifferent::Replace,
            )
            .await;
        remote.process.pause.wait().await;
        written
    });
    match written.await {
        Ok(Ok(_)) => world.checker.register(RegisterEvent::WriteDone {
            register: register_of,
            value,
        }),
        // If the node dies, the outcome is unknown too.
        Err(_) | Ok(Err(WorkerError::Cluster(ClusterError::UnknownOutcome { .. }))) => {}
        Ok(Err(error)) => {
            world
                .trace
                .log("refused", running.process.node, format!("{value}: {error}"));
            world.checker.register(RegisterEvent::WriteRejected {
                register: register_of,
                value,
            });
        }
    }
}

async fn send_query(
    world: &Arc<World>,
    running: &Arc<Running>,
    query: ClientQuery,
    path: Vec<u8>,
    register: u64,
) {
    world.checker.query_sent(&query);
    let number = query.number;
    let level = query.level;
    let shard = query.shard;
    world
        .checker
        .register(RegisterEvent::ReadStarted { number });
    let world = Arc::clone(world);
    let running = Arc::clone(running);
    let process = Arc::clone(&running.process);
    let answered = process.spawn(async move {
        running.process.pause.wait().await;
        if world.mutation != Mutation::SkipBarrier {
            running.cluster.barrier(level, REQUEST_TIMEOUT).await.ok()?;
        }
        running.process.pause.wait().await;
        // During a copy, workers can go back in time. The node's answers are then suspect.
        if world
            .shards()
            .any(|shard| running.cluster.has_diverged(shard))
        {
            return None;
        }
        let answer = running.answer(shard, &path, world.plan.shards);
        let node = running.process.node;
        let run = running.process.number;
        world.checker.answered(&Answered {
            query: &query,
            node,
            run,
            path: &path,
            answer: &answer,
        });
        if level != ReadLevel::Local {
            let value = answer.registers.get(&register).copied();
            world.checker.register(RegisterEvent::ReadDone {
                number,
                register: (shard, register),
                value,
            });
        }
        Some(())
    });
    // If the node dies, the client retries on another one.
    let _ = answered.await;
}
