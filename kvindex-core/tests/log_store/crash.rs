//! Crash tests: after a killed process or a power loss, no acknowledged entry may be missing.
//!
//! A child process appends to three shards, keeps a fourth idle, and prints what was acknowledged.
//! It is killed, or stopped by `powerloss.c`, which discards unflushed writes. Then the log is
//! opened and compared with the child's output. A child whose flushes are ignored serves as
//! control: it must lose entries.

use bytes::Bytes;
use kvindex_core::internal::replication::log_store::{
    BackendKind, LogChange, LogStore, StateField, StoredShard, WriteMode,
};
use kvindex_core::replication::ShardId;
use std::collections::BTreeMap;
use std::fmt;
use std::io::{BufRead, BufReader, Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::stores::{ON_DISK, open, record};

const CHILD: &str = "KVINDEX_CRASH_CHILD";
/// Line that a child prints when its log is open.
const READY: &str = "ready";
const SHARDS: u16 = 4;
/// This shard writes only one batch, so its entries must outlive the files that they were written
/// to.
const IDLE: ShardId = ShardId(3);
const BATCH: u64 = 16;
/// Number of entries kept in a shard's log.
const KEPT: u64 = 600;
/// Maximum number of additional rounds if the child was too slow to write before the fault.
const EXTRA_ROUNDS: u32 = 6;

/// Entry sizes: mostly small, some of the usual size, and a few that sled stores in separate files.
fn size(index: u64) -> usize {
    match index {
        index if index % 97 == 5 => 200_000,
        index if index.is_multiple_of(5) => 16 << 10,
        _ => 1 << 10,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    Power,
    /// A random half of the unflushed data survives, in pieces of 4 KiB.
    Torn,
    /// A power loss on a disk that ignores flushes.
    Control,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Kill => "SIGKILL",
            Self::Power => "power loss",
            Self::Torn => "power loss, torn",
            Self::Control => "power loss, flushes ignored (control)",
        })
    }
}

/// Acknowledged writes of a shard.
#[derive(Debug, Clone, Copy, Default)]
struct Acknowledged {
    /// Number of acknowledged entries.
    next: u64,
    vote: u64,
}

fn vote(number: u64) -> Bytes {
    record(ShardId(999), number, 33)
}

/// Returns the first index that was not purged.
fn purged(stored: &StoredShard) -> u64 {
    stored.purged.as_ref().map_or(0, |bytes| {
        u64::from_le_bytes(bytes.as_ref().try_into().unwrap())
    })
}

/// Appends until the process is stopped. Not a test: the crash tests start it as a child process.
#[test]
#[ignore = "a child process of the crash rounds"]
fn child() {
    let Ok(spec) = std::env::var(CHILD) else {
        return;
    };
    let (engine, folder) = spec.split_once(' ').unwrap();
    Runtime::new().unwrap().block_on(async {
        let backend = open(engine.parse().unwrap(), Path::new(folder)).unwrap();
        let store = LogStore::start(backend.clone());
        print_line(READY);
        let mut shards = tokio::task::JoinSet::new();
        for shard in (0..SHARDS).map(ShardId) {
            let stored = backend.shard(shard).await.unwrap();
            let next = stored.last.map_or(0, |last| last + 1);
            let begin = stored.first.unwrap_or(0).max(purged(&stored));
            shards.spawn(work(store.clone(), shard, begin..next));
        }
        shards.join_all().await;
    });
}

/// Appends, purges and votes for one shard.
async fn work(store: LogStore, shard: ShardId, log: Range<u64>) {
    let mut first = log.start;
    let mut next = log.end;
    let mut votes = next;
    while shard != IDLE || next == 0 {
        let append = |index| LogChange::Append {
            shard,
            index,
            record: record(shard, index, size(index)),
        };
        store
            .write(
                (next..next + BATCH).map(append).collect(),
                WriteMode::Flushed,
            )
            .await
            .unwrap();
        next += BATCH;
        print_line(&format!("entries {} {next}", shard.0));
        if next.is_multiple_of(10 * BATCH) {
            votes += 1;
            let change = LogChange::SetField {
                shard,
                field: StateField::Vote,
                record: vote(votes),
            };
            store.write(vec![change], WriteMode::Flushed).await.unwrap();
            print_line(&format!("vote {} {votes}", shard.0));
        }
        if next - first > KEPT + 100 {
            let last = next - KEPT;
            // Write the field first, as a Raft log does, because the removal may be interrupted.
            let record = Bytes::copy_from_slice(&(last + 1).to_le_bytes());
            let field = LogChange::SetField {
                shard,
                field: StateField::Purged,
                record,
            };
            let purge = vec![field, LogChange::Remove { shard, first, last }];
            store.write(purge, WriteMode::Flushed).await.unwrap();
            first = last + 1;
        }
    }
}

/// Prints a whole line that the test harness does not capture.
pub(crate) fn print_line(line: &str) {
    std::io::stdout()
        .lock()
        .write_all(format!("{line}\n").as_bytes())
        .unwrap();
}

/// The moment from which the time until a fault counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TimerStart {
    /// The fault may interrupt the opening of the log.
    ProcessStarted,
    LogOpened,
}

/// How and when a child is stopped.
#[derive(Debug, Clone, Copy)]
struct Crash {
    fault: Fault,
    after: Duration,
    since: TimerStart,
    /// Selects the unflushed data that survives a torn write.
    seed: u64,
}

/// Runs a child until the fault stops it, and adds its acknowledged writes to `known`. Returns
/// false if the shim saw no writes.
fn run_child(
    known: &mut BTreeMap<u16, Acknowledged>,
    folder: &Path,
    engine: BackendKind,
    shim: &Path,
    crash: Crash,
) -> bool {
    let Crash {
        fault,
        after,
        since,
        seed,
    } = crash;
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "crash::child", "--ignored", "--nocapture"]);
    command.env(CHILD, format!("{engine} {}", folder.display()));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    if fault != Fault::Kill {
        // The shim compares canonical paths.
        let folder = folder.canonicalize().unwrap();
        preload(&mut command, &[shim]);
        command.env("PL_DIR", folder).env("PL_SFR", "none");
        command.env("PL_KEEP", if fault == Fault::Torn { "50" } else { "0" });
        command.env("PL_SEED", seed.to_string());
        command.env("PL_MS", after.as_millis().to_string());
        if fault == Fault::Control {
            command.env("PL_IGNORE_SYNC", "1");
        }
        if since == TimerStart::LogOpened {
            command.env("PL_MARK", READY);
        }
    }
    let mut child = command.spawn().unwrap();
    let stdout = child.stdout.take().unwrap();
    let mut stderr = child.stderr.take().unwrap();
    let (opened, is_open) = std::sync::mpsc::sync_channel(1);
    let reader = std::thread::spawn(move || {
        let mut stdout = BufReader::new(stdout);
        let mut text = String::new();
        while stdout.read_line(&mut text).unwrap() > 0 {
            if text.ends_with("ready\n") {
                opened.send(()).unwrap();
            }
        }
        text
    });
    let errors = std::thread::spawn(move || {
        let mut text = String::new();
        stderr.read_to_string(&mut text).map(|_| text)
    });
    if fault == Fault::Kill {
        if since == TimerStart::LogOpened {
            is_open.recv().unwrap();
        }
        std::thread::sleep(after);
        child.kill().unwrap();
    }
    let status = child.wait().unwrap();
    let text = reader.join().unwrap();
    let errors = errors.join().unwrap().unwrap();
    let expected = if fault == Fault::Kill { None } else { Some(77) };
    assert_eq!(
        status.code(),
        expected,
        "the child stopped by itself: {text}{errors}"
    );
    // The last line may be incomplete.
    for line in text
        .split_inclusive('\n')
        .filter_map(|line| line.strip_suffix('\n'))
    {
        let mut words = line.split(' ');
        let what = words.next();
        let shard = words.next();
        let number = words.next();
        let Some((shard, number)) = shard
            .and_then(|s| s.parse().ok())
            .zip(number.and_then(|n| n.parse().ok()))
        else {
            continue;
        };
        match what {
            Some("entries") => known.entry(shard).or_default().next = number,
            Some("vote") => known.entry(shard).or_default().vote = number,
            _ => {}
        }
    }
    // If the shim intercepted no writes, nothing could be lost and the round proves nothing.
    let writes = errors
        .split("POWERLOSS writes=")
        .nth(1)
        .and_then(|rest| rest.split(' ').next()?.parse::<u64>().ok());
    fault == Fault::Kill || writes.is_some_and(|writes| writes > 0)
}

/// Result of the rounds.
#[derive(Debug, Default)]
struct Found {
    rounds: u32,
    acknowledged: u64,
    lost: u64,
    lost_votes: u64,
    refused: u32,
}

/// Opens the child's log and compares it with the acknowledged writes. Fails if the log is
/// unreadable.
async fn check(
    found: &mut Found,
    known: &mut BTreeMap<u16, Acknowledged>,
    folder: &Path,
    engine: BackendKind,
) -> Result<(), Box<dyn std::error::Error>> {
    let backend = open(engine, folder)?;
    for shard in (0..SHARDS).map(ShardId) {
        let known = known.entry(shard.0).or_default();
        let stored = backend.shard(shard).await?;
        let next = stored.last.map_or(0, |last| last + 1);
        found.lost += known.next.saturating_sub(next);
        if let Some((first, last)) = stored.first.zip(stored.last) {
            let first = first.max(purged(&stored));
            let entries = backend.read(shard, first, last, usize::MAX).await?;
            assert_eq!(
                entries.len() as u64,
                last - purged(&stored) + 1,
                "{engine}, {shard}: missing entries"
            );
            for (index, bytes) in entries {
                assert!(
                    bytes == record(shard, index, size(index)),
                    "{engine}, {shard}: entry {index} has wrong content"
                );
            }
        }
        // The log may contain one more vote than was acknowledged.
        let kept = (known.vote..=known.vote + 1).any(|number| stored.vote == Some(vote(number)));
        found.lost_votes += u64::from(known.vote > 0 && !kept);
        // The next round continues the existing log.
        known.next = next;
    }
    Ok(())
}

/// Returns how often a series may find its log unreadable.
///
/// About 2 % of torn writes leave sled unreadable. The limit is far above that rate, and still
/// fails a sled that cannot recover from torn writes at all.
fn tolerated_refusals(engine: BackendKind, fault: Fault, rounds: u32) -> u32 {
    if (engine, fault) == (BackendKind::Sled, Fault::Torn) {
        3 + rounds / 10
    } else {
        0
    }
}

fn rounds(engine: BackendKind, fault: Fault, rounds: u32, shim: &Path) -> Found {
    let tolerated = tolerated_refusals(engine, fault, rounds);
    let mut folder = kvindex_testkit::temp_dir();
    let runtime = Runtime::new().unwrap();
    let first_seed = kvindex_testkit::seed();
    let mut found = Found::default();
    let mut known = BTreeMap::new();
    for round in 0..rounds + EXTRA_ROUNDS + tolerated {
        let before: u64 = known.values().map(|known: &Acknowledged| known.next).sum();
        // Each child numbers its votes from the log's length on.
        known.values_mut().for_each(|known| known.vote = 0);
        // Each additional round gives the child one more second.
        let extra_ms = (round + 1).saturating_sub(rounds) * 1000;
        let after = Duration::from_millis(u64::from(100 + round * 173 % 500 + extra_ms));
        let since = if round % 4 == 3 {
            TimerStart::ProcessStarted
        } else {
            TimerStart::LogOpened
        };
        let crash = Crash {
            fault,
            after,
            since,
            seed: first_seed + u64::from(round),
        };
        let wrote = run_child(&mut known, folder.path(), engine, shim, crash);
        let acknowledged: u64 = known.values().map(|known| known.next).sum();
        found.rounds += u32::from(wrote);
        found.acknowledged += acknowledged.saturating_sub(before);
        let checked = runtime.block_on(check(&mut found, &mut known, folder.path(), engine));
        if let Err(error) = checked {
            println!("{engine}: {error}");
            found.refused += 1;
            if found.refused > tolerated {
                return found;
            }
            // Continue with an empty directory, as the operator would.
            folder = kvindex_testkit::temp_dir();
            known.clear();
        }
        let conclusive = found.acknowledged > 0 && (fault != Fault::Control || found.lost > 0);
        if found.rounds >= rounds + found.refused && conclusive {
            break;
        }
    }
    assert!(
        found.rounds >= rounds + found.refused,
        "{engine}, {fault}: the shim saw no writes: {found:?}"
    );
    found
}

/// Makes a command load shims from one folder. `LD_PRELOAD` gets only their names, because it
/// cannot contain a path with a space.
pub(crate) fn preload(command: &mut Command, shims: &[&Path]) {
    let names = shims.iter().map(|shim| shim.file_name().unwrap());
    command.env("LD_PRELOAD", std::env::join_paths(names).unwrap());
    command.env("LD_LIBRARY_PATH", shims[0].parent().unwrap());
}

/// Compiles the shim `NAME.c` into `folder`.
pub(crate) fn compile_shim(folder: &TempDir, name: &str) -> PathBuf {
    let target = folder.path().join(format!("{name}.so"));
    let source = format!("{}/tests/log_store/{name}.c", env!("CARGO_MANIFEST_DIR"));
    let mut compiler = Command::new("cc");
    compiler
        .args(["-shared", "-fPIC", "-O2", "-w", "-o"])
        .arg(&target)
        .arg(source)
        .args(["-ldl", "-lpthread"]);
    let status = compiler.status().expect("a C compiler named cc");
    assert!(status.success(), "{name}.c does not compile");
    target
}

fn print_row(engine: BackendKind, fault: Fault, found: &Found) {
    let Found {
        rounds,
        acknowledged,
        lost,
        lost_votes,
        refused,
    } = found;
    println!(
        "| {engine} | {fault} | {rounds} | {acknowledged} | {lost} | {lost_votes} | {refused} |"
    );
}

/// Runs all faults on both engines, and the control.
fn table(count: u32) {
    let folder = kvindex_testkit::temp_dir();
    let shim = compile_shim(&folder, "powerloss");
    println!("| engine | fault | rounds | acknowledged entries | lost | votes lost | refused |");
    println!("|---|---|---|---|---|---|---|");
    let mut failed = Vec::new();
    for engine in ON_DISK {
        for fault in [Fault::Kill, Fault::Power, Fault::Torn] {
            let found = rounds(engine, fault, count, &shim);
            print_row(engine, fault, &found);
            if found.lost + found.lost_votes > 0
                || found.refused > tolerated_refusals(engine, fault, count)
                || found.acknowledged == 0
            {
                failed.push((engine, fault, found));
            }
        }
        let found = rounds(engine, Fault::Control, count, &shim);
        print_row(engine, Fault::Control, &found);
        assert!(
            found.lost > 0 || found.refused > 0,
            "{engine}: the control lost nothing, so the test proves nothing"
        );
    }
    assert!(failed.is_empty(), "{failed:?}");
}

#[test]
fn crash_rounds_lose_nothing() {
    table(kvindex_testkit::count(2, 20));
}
