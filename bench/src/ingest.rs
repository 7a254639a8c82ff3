//! Ingest speed: decodes, hashes and applies a recording's batches to a real index, on one thread.

use kvindex_bench_output::{Results, median};
use kvindex_core::command::{Batch, Change, Changes, StreamEvents};
use kvindex_core::ids::Generation;
use kvindex_core::{
    BatchSeq, Command, DpRank, EngineKind, EventBatch, KvIndex, StreamHasher, StreamId, WorkerId,
    WorkerSpec,
};
use kvindex_emulator::recording::Recording;
use kvindex_ingest::decode::decode;

use crate::stopwatch::timed;

/// Returns the registrations and streams of a recording's engines.
pub(crate) fn workers(recording: &Recording) -> anyhow::Result<Vec<(WorkerSpec, StreamId)>> {
    let version = recording.header.version;
    let spec = |engine: &kvindex_emulator::recording::EngineHeader| {
        let mut spec = WorkerSpec::new(WorkerId::new(engine.name.clone())?, "bench");
        if recording.header.engine == kvindex_emulator::recording::EngineKind::Sglang {
            spec.engine = EngineKind::Sglang;
        }
        spec.engine_version = Some(format!(
            "{}.{}.{}",
            version.major, version.minor, version.patch
        ));
        let stream = StreamId {
            worker: spec.id.clone(),
            dp_rank: DpRank(engine.dp_rank),
        };
        Ok((spec, stream))
    };
    recording.header.engines.iter().map(spec).collect()
}

/// Creates an index with the recording's workers and no blocks.
fn empty_index(workers: &[(WorkerSpec, StreamId)]) -> KvIndex {
    let index = KvIndex::default();
    for (spec, _) in workers {
        index
            .register(spec.clone())
            .expect("the worker is valid and new");
    }
    index
}

/// Returns the commands for hashed batches. Restarts of recorded engines start new generations.
fn commands(
    recording: &Recording,
    workers: &[(WorkerSpec, StreamId)],
    hashed: Vec<Changes>,
) -> Vec<Command> {
    let mut lives = vec![(0u64, false); workers.len()];
    let records = recording.records.iter().zip(hashed);
    let command = |(record, changes): (&kvindex_emulator::recording::Record, Changes)| {
        let life = lives.get_mut(record.engine as usize)?;
        life.0 += u64::from(record.seq == 0 && life.1);
        life.1 = true;
        let (_, stream) = workers.get(record.engine as usize)?;
        Some(Command::Events(
            StreamEvents::new(
                stream.clone(),
                Generation(life.0),
                vec![Batch::new(BatchSeq(record.seq), changes)].into(),
            )
            .with_at_ms(record.t_us / 1000),
        ))
    };
    records.filter_map(command).collect()
}

pub(crate) fn decode_all(recording: &Recording) -> anyhow::Result<Vec<EventBatch>> {
    recording
        .records
        .iter()
        .map(|record| Ok(decode(&record.payload)?.batch))
        .collect()
}

pub(crate) fn hash_all(
    recording: &Recording,
    workers: &[(WorkerSpec, StreamId)],
    batches: &[EventBatch],
) -> Vec<Changes> {
    let hashers = workers
        .iter()
        .map(|(spec, _)| StreamHasher::new(spec.profile()));
    let mut hashers: Vec<_> = hashers.collect();
    let engines = recording
        .records
        .iter()
        .map(|record| record.engine as usize);
    engines
        .filter(|engine| *engine < workers.len())
        .zip(batches)
        .map(|(engine, batch)| hashers[engine].hash(batch))
        .collect()
}

/// Returns the number of blocks in stores and in removals.
pub(crate) fn blocks(hashed: &[Changes]) -> (usize, usize) {
    let changes = || hashed.iter().flatten();
    let stored = changes().map(|c| {
        if let Change::Stored(run) = c {
            run.engine_hashes.len()
        } else {
            0
        }
    });
    let removed = changes().map(|c| {
        if let Change::Removed { hashes, .. } = c {
            hashes.len()
        } else {
            0
        }
    });
    (stored.sum(), removed.sum())
}

/// Runs all rounds.
pub(crate) fn run(
    results: &mut Results,
    recording: &Recording,
    rounds: usize,
) -> anyhow::Result<()> {
    let workers = workers(recording)?;
    let mut decoding = Vec::new();
    let mut hashing = Vec::new();
    let mut applying = Vec::new();
    let mut counted = (0, 0);
    for _ in 0..rounds {
        let (time, batches) = timed(|| decode_all(recording));
        decoding.push(time);
        let batches = batches?;
        let (time, hashed) = timed(|| hash_all(recording, &workers, &batches));
        hashing.push(time);
        counted = blocks(&hashed);
        let commands = commands(recording, &workers, hashed);
        let index = empty_index(&workers);
        let (time, ()) = timed(|| commands.iter().for_each(|command| _ = index.apply(command)));
        applying.push(time);
    }
    let (stored, removed) = counted;
    results
        .conditions
        .set("recording", recording.header.case.as_str())
        .set("messages", recording.records.len())
        .set("engines", workers.len())
        .set("stored blocks", stored)
        .set("removed blocks", removed)
        .set("rounds", rounds);
    let mut total_ns = 0.0;
    for (step, times) in [("decode", decoding), ("hash", hashing), ("apply", applying)] {
        let per_block = times
            .iter()
            .map(|time| time.as_nanos() as f64 / (stored + removed) as f64);
        total_ns += median(per_block.clone());
        results
            .row("ingest steps")
            .set("step", step)
            .spread("ns/block", per_block);
    }
    results.row("ingest rate").set("M blocks/s", 1e3 / total_ns);
    Ok(())
}
