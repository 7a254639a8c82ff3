//! Latency of a gRPC query with a long prompt on loopback: the whole call and its parts.

use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use kvindex_bench_output::Results;
use kvindex_core::hash::BlockHasher;
use kvindex_core::query::Tokens;
use kvindex_core::replication::{ReadLevel, ShardCommand};
use kvindex_core::sharded::PreparedQuery;
use kvindex_core::{KvIndex, Query, QueryError, SequenceHash};
use kvindex_proto::v1;
use kvindex_proto::v1::query_service_client::QueryServiceClient;
use kvindex_server::config::Config;
use kvindex_server::{App, RunningApp};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tonic::transport::Channel;

use crate::stopwatch::{micros, p99, timed};

pub(crate) const BLOCK: usize = 16;
/// Model of all workers.
pub(crate) const MODEL: &str = "bench";
const WORKERS: usize = 8;
const CALLS: usize = 50;

/// Measured times in the order of the output.
#[derive(Default)]
struct PromptTimes {
    whole: Vec<Duration>,
    decode: Vec<Duration>,
    hash: Vec<Duration>,
    walk: Vec<Duration>,
    /// Calls with one token, which show the fixed cost of a call.
    round_trip: Vec<Duration>,
    in_process: Vec<Duration>,
    in_process_hash: Vec<Duration>,
    in_process_walk: Vec<Duration>,
}

/// Alternates between gRPC calls and queries in this process, so that disturbances affect both. The node uses its usual
/// runtime and the client a separate one, like a separate process.
pub(crate) fn run(results: &mut Results, tokens: usize, rounds: usize) -> anyhow::Result<()> {
    let node = Runtime::new()?;
    let asker = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let server = node.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        anyhow::Ok(App::start(Config::defaults(), listener).await?)
    })?;
    let ids = some_tokens(tokens);
    node.block_on(fill(&server, &ids))?;
    let times = asker.block_on(measure_both(&server, &ids, rounds * CALLS))?;
    results
        .conditions
        .set("tokens", tokens)
        .set("workers", WORKERS)
        .set("calls", times.whole.len());
    add_times(results, times);
    node.block_on(server.shutdown())?;
    Ok(())
}

async fn measure_both(
    server: &RunningApp,
    ids: &[u32],
    calls: usize,
) -> anyhow::Result<PromptTimes> {
    let packed: Vec<u8> = ids.iter().flat_map(|id| id.to_le_bytes()).collect();
    let packed = Bytes::from(packed);
    let one = packed.slice(..4);
    let mut client = QueryServiceClient::connect(format!("http://{}", server.local_addr()))
        .await?
        .max_encoding_message_size(64 << 20);
    let mut times = PromptTimes::default();
    let index = filled_index(&packed);
    for _ in 0..calls {
        let (time, answer) = measure(&mut client, packed.clone()).await?;
        let best = answer
            .workers
            .first()
            .context("the answer lists no worker")?;
        anyhow::ensure!(
            best.matched_blocks as usize == ids.len() / BLOCK,
            "wrong answer: {best:?}"
        );
        let timing = answer.timing.unwrap_or_default();
        times.whole.push(time);
        times.decode.push(Duration::from_micros(timing.decode_us));
        times.hash.push(Duration::from_micros(timing.hash_us));
        times.walk.push(Duration::from_micros(timing.search_us));
        times
            .round_trip
            .push(measure(&mut client, one.clone()).await?.0);
        in_process(&index, &packed, &mut times)?;
    }
    Ok(times)
}

async fn measure(
    client: &mut QueryServiceClient<Channel>,
    packed: Bytes,
) -> anyhow::Result<(Duration, v1::MatchResponse)> {
    let prompt = v1::Prompt {
        model: MODEL.into(),
        token_ids_le: packed,
        ..v1::Prompt::default()
    };
    let request = v1::MatchRequest {
        prompt: Some(prompt),
        ..v1::MatchRequest::default()
    };
    let started = Instant::now();
    let answer = client.r#match(request).await?.into_inner();
    Ok((started.elapsed(), answer))
}

/// Sends the same query to an index in this process.
fn in_process(index: &KvIndex, packed: &[u8], times: &mut PromptTimes) -> anyhow::Result<()> {
    let prompt = kvindex_core::Prompt::Tokens {
        tokens: Tokens::LeBytes(packed),
        salt: None,
        items: &[],
    };
    let query = Query::new(MODEL, prompt);
    let (hashing, prepared) = timed(|| -> Result<_, QueryError> {
        let mut prepared = PreparedQuery::new(index, &query)?;
        prepared.hash();
        Ok(prepared)
    });
    let mut prepared = prepared?;
    let (walking, found) = timed(|| prepared.find(index));
    anyhow::ensure!(
        found
            .workers
            .iter()
            .all(|w| w.matched_blocks == packed.len() / 4 / BLOCK),
        "wrong answer"
    );
    times.in_process.push(hashing + walking);
    times.in_process_hash.push(hashing);
    times.in_process_walk.push(walking);
    Ok(())
}

fn add_times(results: &mut Results, times: PromptTimes) {
    let p99_of = |times: &[Duration]| micros(p99(times.to_vec()));
    let whole = p99_of(&times.whole);
    let trip = p99_of(&times.round_trip);
    let inside = p99_of(&times.in_process);
    for (name, times) in [
        ("whole call", times.whole),
        ("server: decode", times.decode),
        ("server: hash", times.hash),
        ("server: match and respond", times.walk),
        ("call with one token", times.round_trip),
        ("in process", times.in_process),
        ("in process: hash", times.in_process_hash),
        ("in process: match and respond", times.in_process_walk),
    ] {
        let row = results.row("prompt").set("part", name);
        row.spread("µs", times.iter().copied().map(micros))
            .set("p99, µs", p99_of(&times));
    }
    results.row("prompt p99").set(
        "whole call minus one token, ÷ in process",
        (whole - trip) / inside,
    );
}

/// Returns a prompt of `count` tokens.
pub(crate) fn some_tokens(count: usize) -> Vec<u32> {
    (0..count as u32)
        .map(|i| i.wrapping_mul(2_654_435_761) % 128_256)
        .collect()
}

fn commands(ids: &[u32]) -> Vec<kvindex_core::Command> {
    use kvindex_core::command::{Batch, StreamEvents};
    use kvindex_core::ids::{Generation, Registration};
    use kvindex_core::{
        BatchSeq, BlockStored, Command, DpRank, EngineBlockHash, EventBatch, KvEvent, StreamId,
        WorkerId, WorkerSpec,
    };
    let mut all = Vec::new();
    for worker in 0..WORKERS {
        let Ok(id) = WorkerId::new(format!("w{worker}")) else {
            continue;
        };
        all.push(Command::register(WorkerSpec::new(id.clone(), MODEL)));
        let mut parent: Option<SequenceHash> = None;
        let mut hasher = BlockHasher::new();
        let hashes = ids.chunks_exact(BLOCK).map(|block| {
            let hash = SequenceHash::chain(parent, hasher.local(block, &[]));
            parent = Some(hash);
            EngineBlockHash(hash.0)
        });
        let block_hashes: Vec<EngineBlockHash> = hashes.collect();
        let token_ids = ids[..block_hashes.len() * BLOCK].to_vec();
        let stored = BlockStored::new(block_hashes, token_ids, BLOCK as u32);
        let batch = EventBatch::new(vec![KvEvent::BlockStored(stored)]);
        let changes = batch.hash_tokens(&Default::default(), &mut BlockHasher::new());
        all.push(Command::Events(StreamEvents {
            stream: StreamId {
                worker: id,
                dp_rank: DpRank(0),
            },
            generation: Generation(0),
            at_ms: 0,
            payload_digest: None,
            registration: Registration::default(),
            batches: vec![Batch {
                seq: BatchSeq(0),
                changes,
            }]
            .into(),
        }));
    }
    all
}

fn filled_index(packed: &[u8]) -> kvindex_core::KvIndex {
    let ids: Vec<u32> = packed
        .as_chunks::<4>()
        .0
        .iter()
        .map(|word| u32::from_le_bytes(*word))
        .collect();
    let index = kvindex_core::KvIndex::default();
    for command in commands(&ids) {
        index.apply(&command);
    }
    index
}

pub(crate) async fn fill(server: &RunningApp, ids: &[u32]) -> anyhow::Result<()> {
    let replica = server.cluster().replica().context("the node has no log")?;
    let timeout = Duration::from_secs(60);
    // Waits until the node leads its shards.
    server
        .cluster()
        .barrier(ReadLevel::Linearizable, timeout)
        .await?;
    for command in commands(ids) {
        let shard = replica.shard_of(command.worker());
        let entry = replica.encode(&[ShardCommand::Index(command)])?;
        replica.propose_as_leader(shard, entry, timeout).await?;
    }
    Ok(())
}
