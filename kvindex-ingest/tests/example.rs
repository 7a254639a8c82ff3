//! Runs `examples/follow.rs` as a program against every recording of a real engine.
#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command as Program, Stdio};

use kvindex_core::{BatchSeq, DpRank, KvIndex, Query, StreamId, WorkerId, WorkerSpec};
use kvindex_emulator::recording::{Publisher, PublisherOptions, Recording, Truth, cases_dir};
use kvindex_ingest::decode::decode;
use kvindex_testkit::wait;

/// Number of messages that are played of each recording, at most.
const MAX_MESSAGES: usize = 1_000;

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
fn build_index(recording: &Recording, messages: usize) -> KvIndex {
    let index = KvIndex::default();
    let worker = |number| WorkerId::new(format!("engine-{number}")).unwrap();
    for number in 0..recording.header.engines.len() {
        index
            .register(WorkerSpec::new(worker(number), "model"))
            .unwrap();
    }
    for record in &recording.records[..messages] {
        let stream = StreamId {
            worker: worker(record.engine as usize),
            dp_rank: DpRank(0),
        };
        // The example follows each rank of a recording as an engine of its own.
        let batch = decode(&record.payload).unwrap().batch.with_dp_rank(None);
        index
            .apply_batch(&stream, BatchSeq(record.seq), &batch)
            .unwrap();
    }
    index
}

/// Checks the example's answers at one checkpoint. Returns the number of those with a match.
fn check(case: &Path) -> usize {
    let checkpoints = Truth::open(case).unwrap().map(Result::unwrap);
    let early = checkpoints
        .enumerate()
        .take_while(|(number, checkpoint)| *number == 0 || checkpoint.pos <= MAX_MESSAGES);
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
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    publisher.play_until(checkpoint.pos).unwrap();

    let index = build_index(publisher.recording(), checkpoint.pos);
    let mut matches = 0;
    for query in &checkpoint.queries {
        let found = index
            .find(&Query::tokens("model", &query.tokens))
            .unwrap()
            .lengths;
        let mut expected: Vec<_> = found
            .iter()
            .filter(|(_, tokens)| *tokens > 0)
            .map(|(stream, tokens)| format!("{stream}: {tokens}"))
            .collect();
        expected.sort_unstable();
        let prompt: Vec<_> = query.tokens.iter().map(u32::to_string).collect();
        let what = format!("the example answers {expected:?} for {}", case.display());
        wait::until_blocking(what, || {
            writeln!(input, "{}", prompt.join(" ")).unwrap();
            let lines = output.by_ref().map(Result::unwrap);
            let answer = lines.take_while(|line| !line.is_empty());
            // Each line is like "engine-0/dp0: 16 tokens, live, exact".
            let mut cached: Vec<_> = answer
                .map(|line| line.split_once(" tokens, ").unwrap().0.to_owned())
                .filter(|length| !length.ends_with(": 0"))
                .collect();
            cached.sort_unstable();
            wait::satisfies(cached, |cached| *cached == expected)
        });
        matches += expected.len();
    }
    drop(input);
    assert!(child.wait().unwrap().success());
    matches
}

#[test]
fn example_follows_every_recording() {
    let folder = cases_dir();
    let names = std::fs::read_dir(folder)
        .unwrap()
        .map(|file| file.unwrap().file_name().into_string().unwrap());
    let cases = names.filter_map(|name| Some(folder.join(name.strip_suffix(".kvrec.gz")?)));
    let matches: Vec<usize> = cases.map(|case| check(&case)).collect();
    assert!(
        matches.iter().filter(|count| **count > 0).count() >= 45,
        "{matches:?}"
    );
}
