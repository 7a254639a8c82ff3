//! Tests of `kvindex record`. The recorder's own tests are in `kvindex-emulator`.

use kvindex_emulator::recording::Recording;
use kvindex_testkit::engine::{Event, ScriptedEngine};
use kvindex_testkit::wait;
use kvindex_testkit_node::{Finished, Process, Signal};
use std::path::Path;

use crate::node::{Folder, KVINDEX, kvindex, run};
use crate::round_trip::tokens;

fn start_recording(engine: &ScriptedEngine, case: &str, flags: &[&str]) -> Process {
    let mut command = kvindex(&["record", &engine.address().to_string(), "--file", case]);
    let recorder = Process::start(command.args(flags));
    engine.events().wait_for_subscriber_blocking();
    recorder
}

#[test]
fn recording_stops_at_its_size_limit_and_replays_into_a_node() {
    let engine = ScriptedEngine::start();
    let folder = Folder::new("record");
    let case = folder.file("events");
    let mut recorder = start_recording(&engine, &case, &["--max-size", "1KiB"]);
    let prompt: Vec<u32> = (0..32).collect();
    engine.events().publish(&[Event::stored(&[1, 2], &prompt)]);
    for unknown_block in 100..200 {
        engine.events().publish(&[Event::removed(&[unknown_block])]);
    }
    assert!(
        recorder
            .read_line()
            .starts_with(&format!("wrote {case}.kvrec.gz: "))
    );
    assert_eq!(recorder.read_line(), "stopped at --max-size");
    assert!(recorder.wait_for_exit().success());

    let node = KVINDEX.serve(&[]);
    let flags = ["--register", &node.url, "--linger", "10m"];
    let _replay = Process::start(kvindex(&["replay", &case]).args(flags));
    wait::until_blocking("the node has the recorded blocks", || {
        let query = ["match", "--model", "llama", "--tokens", &tokens(3)];
        let out = node.run(&query).out;
        wait::satisfies(out, |out| out.contains("device 2"))
    });

    let listed = node.json(&["workers"]);
    let id = listed["workers"][0]["worker_id"].as_str().unwrap();
    assert!(id.starts_with("recorded-"), "{id}");
    node.ok(&["register", id, "--model", "real", "--replace"]);
    let refused = KVINDEX.run(&["replay", &case, "--register", &node.url, "--linger", "0"]);
    assert!(refused.err.contains("is no recording"), "{}", refused.err);
    assert_eq!(node.json(&["workers"])["workers"][0]["model"], "real");
}

#[test]
fn ctrl_c_leaves_a_valid_file_which_is_never_overwritten() {
    let engine = ScriptedEngine::start();
    let folder = Folder::new("record-interrupted");
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        // A new engine for each recorder, whose subscription is then the first.
        let engine = ScriptedEngine::start();
        let case = folder.file(&signal.as_raw().to_string());
        let recorder = start_recording(&engine, &case, &[]);
        engine.events().publish(&[Event::cleared()]);
        recorder.signal(signal);
        assert!(recorder.wait_for_exit().success(), "{signal:?}");
        let recording = Recording::open(Path::new(&case)).unwrap();
        assert_eq!(recording.header.version.to_string(), "0.34.0");
    }

    let case = folder.file(&Signal::INT.as_raw().to_string());
    let address = engine.address().to_string();
    let Finished { code, err, .. } = run(&["record", &address, "--file", &case]);
    assert!(code == 2 && err.contains("choose another --file"), "{err}");
    let other = folder.file("other");
    let Finished { code, err, .. } =
        run(&["record", &address, "--file", &other, "--duration", "0s"]);
    assert!(code == 0 && err.contains("can read the prompts"), "{err}");
}
