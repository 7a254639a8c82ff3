//! One index for all models beside one index for each model: what queries and ingest gain if models do not share a lock.

use std::fmt::Write;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvindex_core::{
    Change, Command, EngineBlockHash, Index, Prompt, Query, Scratch, StreamId, WorkerId, WorkerSpec,
    find_matches,
};
use kvindex_recording::Recording;
use parking_lot::{RwLock, RwLockWriteGuard};

use crate::ingest::{commands, decode_all, seal_all, workers};
use crate::stopwatch::p99;

const MODELS: usize = 24;
/// Batches of each model that are applied before the measurement starts.
const WARM_UP_BATCHES: usize = 2000;

/// What one model's engines announce, and prompts that they know.
struct Fleet {
    model: String,
    commands: Vec<Command>,
    prompts: Vec<(Vec<EngineBlockHash>, u32)>,
}

/// Results of one run.
struct Rates {
    queries: f64,
    p99: Duration,
    batches: f64,
}

fn fleets(recording: &Recording) -> anyhow::Result<Vec<Fleet>> {
    let engines = workers(recording)?;
    let sealed = seal_all(recording, &engines, &decode_all(recording)?);
    let prompt = |change: &Change| match change {
        Change::Stored(run) if run.parent.is_none() => Some((run.engine_hashes.to_vec(), run.block_size)),
        _ => None,
    };
    let prompts: Vec<_> = sealed.iter().flatten().filter_map(prompt).collect();
    let fleet = |number: usize| {
        let model = format!("model-{number}");
        let rename = |(spec, stream): &(WorkerSpec, StreamId)| {
            let id = WorkerId::new(format!("{}-{number}", spec.id.as_str()))?;
            let stream = StreamId { worker: id.clone(), ..stream.clone() };
            anyhow::Ok((WorkerSpec { id, model: model.clone(), ..spec.clone() }, stream))
        };
        let engines = engines.iter().map(rename).collect::<Result<Vec<_>, _>>()?;
        let register = engines.iter().map(|(spec, _)| Command::register(spec.clone()));
        let events = commands(recording, &engines, sealed.clone());
        Ok(Fleet { model, commands: register.chain(events).collect(), prompts: prompts.clone() })
    };
    (0..MODELS).map(fleet).collect()
}

/// Applies what the engines announce next while `threads` threads ask, until all is applied.
fn measure(fleets: &[Fleet], indexes: usize, threads: usize) -> Rates {
    let indexes: Vec<RwLock<Index>> = (0..indexes).map(|_| RwLock::default()).collect();
    let of = |fleet: usize| &indexes[fleet % indexes.len()];
    let apply = |range: fn(usize) -> std::ops::Range<usize>| {
        let longest = fleets.iter().map(|fleet| fleet.commands.len()).max().unwrap_or(0);
        let mut applied = 0;
        for at in range(longest) {
            for (number, fleet) in fleets.iter().enumerate() {
                if let Some(command) = fleet.commands.get(at) {
                    let mut index = of(number).write();
                    index.apply(command);
                    // As a node does, so that queries run between two commands.
                    RwLockWriteGuard::unlock_fair(index);
                    applied += 1;
                }
            }
        }
        applied
    };
    apply(|_| 0..WARM_UP_BATCHES);
    let (done, asked, started) = (AtomicBool::new(false), AtomicU64::new(0), Instant::now());
    let (batches, times) = std::thread::scope(|scope| {
        let ask = |thread: usize| {
            let (mut times, mut scratch, mut at) = (Vec::new(), Scratch::default(), thread * 7919);
            while !done.load(Ordering::Relaxed) {
                at += 1;
                let fleet = &fleets[at % fleets.len()];
                let Some((hashes, size)) = fleet.prompts.get(at * 31 % fleet.prompts.len().max(1)) else {
                    continue;
                };
                let query = Query {
                    prompt: Prompt::EngineHashes(hashes),
                    block_size: Some(*size),
                    ..Query::tokens(&fleet.model, &[])
                };
                let began = Instant::now();
                let index = of(at % fleets.len()).read();
                std::hint::black_box(find_matches(&index.reader(), &query, &mut scratch).is_ok());
                drop(index);
                times.push(began.elapsed());
            }
            asked.fetch_add(times.len() as u64, Ordering::Relaxed);
            times
        };
        let asking: Vec<_> = (0..threads).map(|thread| scope.spawn(move || ask(thread))).collect();
        let applied = apply(|end| WARM_UP_BATCHES..end);
        done.store(true, Ordering::Relaxed);
        let times = asking.into_iter().flat_map(|thread| thread.join().unwrap_or_default());
        (applied, times.collect::<Vec<_>>())
    });
    let seconds = started.elapsed().as_secs_f64();
    let queries = asked.into_inner() as f64 / seconds;
    Rates { queries, p99: p99(times), batches: f64::from(batches) / seconds }
}

/// Returns all rounds as a Markdown page.
pub(crate) fn run(recording: &Recording, rounds: usize) -> anyhow::Result<String> {
    let fleets = fleets(recording)?;
    let mut page = format!(
        "{MODELS} models with the engines of recording `{}` each; one thread applies their events, the others send \
         queries.\n\n\
         | query threads | indexes | queries/s | p99, µs | batches/s |\n\
         |---|---|---|---|---|\n",
        recording.header.case
    );
    for threads in [1, 4] {
        for _ in 0..rounds {
            for indexes in [1, MODELS] {
                let Rates { queries, p99, batches } = measure(&fleets, indexes, threads);
                let p99 = p99.as_nanos() as f64 / 1e3;
                writeln!(page, "| {threads} | {indexes} | {queries:.0} | {p99:.1} | {batches:.0} |")?;
            }
        }
    }
    Ok(page)
}
