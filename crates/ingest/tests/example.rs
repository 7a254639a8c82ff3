//! Runs `examples/follow.rs` as a program against every recording of a real engine.
#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command as Program, Stdio};
use std::time::{Duration, Instant};

use kvindex_core::{BatchSeq, Command, DpRank, KvIndex, Query, StreamId, WorkerId, WorkerSpec};
use kvindex_demo::recording::{Publisher, PublisherOptions, Recording, Truth};
use kvindex_ingest::decode::decode;

/// Number of messages that are played of each recording, at most.
const MAX_MESSAGES: usize = 1_000;
const PATIENCE: Duration = Duration::from_secs(60);

/// Returns the example, which `cargo test` builds beside the tests.
fn example() -> PathBuf {
    let path = std::env::current_exe()
        .unwrap()
        .parent()
        .unwrap()
        .join("../examples/follow");
    assert!(
        path.exists(),
        "{} is missing: run cargo test without --test",
        path.display()
    );
    path
}

/// Returns an index with the first messages of a recording, applied from the file.
fn index_of(recording: &Recording, messages: usize) -> KvIndex {
    let index = KvIndex::default();
    let worker = |number| WorkerId::new(format!("engine-{number}")).unwrap();
    for number in 0..recording.header.engines.len() {
        index.apply(&Command::register(WorkerSpec::new(worker(number), "model")));
    }
    for record in &recording.records[..messages] {
        let stream = StreamId {
            worker: worker(record.engine as usize),
            dp_rank: DpRank(0),
        };
        index.apply_batch(
            &stream,
            BatchSeq(record.seq),
            &decode(&record.payload).unwrap().batch,
        );
    }
    index
}

/// Checks the example's answers at one checkpoint. Returns the number of those with a match.
fn check(case: &Path) -> usize {
    let checkpoints = Truth::open(case).unwrap().map(Result::unwrap);
    let early = checkpoints
        .enumerate()
        .take_while(|(number, it)| *number == 0 || it.pos <= MAX_MESSAGES);
    let (_, checkpoint) = early.last().unwrap();
    let publisher =
        Publisher::start(Recording::open(case).unwrap(), PublisherOptions::default()).unwrap();
    let engines = publisher
        .endpoints()
        .iter()
        .map(|engine| format!("{},{}", engine.publish, engine.replay));
    let mut child = Program::new(example())
        .args(engines)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(publisher.wait_for_subscribers(PATIENCE));
    publisher.play_until(checkpoint.pos).unwrap();

    let index = index_of(publisher.recording(), checkpoint.pos);
    let deadline = Instant::now() + PATIENCE;
    let mut matches = 0;
    for query in &checkpoint.queries {
        let found = index
            .find(&Query::tokens("model", &query.tokens))
            .unwrap()
            .lengths;
        let expected: Vec<_> = found
            .iter()
            .filter(|(_, tokens)| *tokens > 0)
            .map(|(stream, tokens)| format!("{}={tokens}", stream.worker))
            .collect();
        let prompt: Vec<_> = query.tokens.iter().map(u32::to_string).collect();
        loop {
            writeln!(input, "{}", prompt.join(" ")).unwrap();
            let answer = output.next().unwrap().unwrap();
            let cached: Vec<_> = answer
                .split_whitespace()
                .filter(|it| !it.ends_with("=0"))
                .collect();
            if cached.len() == expected.len()
                && expected.iter().all(|it| cached.contains(&it.as_str()))
            {
                break;
            }
            assert!(
                Instant::now() < deadline,
                "{}: {answer}, expected {expected:?}",
                case.display()
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        matches += expected.len();
    }
    drop(input);
    assert!(child.wait().unwrap().success());
    matches
}

#[test]
fn example_follows_every_recording() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../demo/cases");
    let names = std::fs::read_dir(&folder)
        .unwrap()
        .map(|file| file.unwrap().file_name().into_string().unwrap());
    let cases = names.filter_map(|name| Some(folder.join(name.strip_suffix(".kvrec.gz")?)));
    let matches: Vec<usize> = cases.map(|case| check(&case)).collect();
    assert!(
        matches.iter().filter(|count| **count > 0).count() >= 45,
        "{matches:?}"
    );
}
