//! An engine in its own process, killed during a replay.

use std::process::{Child, Command, Stdio};

use kvindex_emulator::recording::{
    Faults, Publisher, PublisherOptions, Recording, ReplayFault, SeqRange,
};
use kvindex_server::node::TrustState;
use kvindex_testkit::{ReservedPort, wait};

use crate::ingest::node::{IngestNode, checkpoints, worker};
use crate::ingest::rig::recording;

/// Passes the ports and the run to the child process: `publish replay run`.
const ARGUMENTS: &str = "KVINDEX_TEST_ENGINE";
/// Batches that the first run's replay returns before it hangs.
const REPLAYED: usize = 8;

/// The engine's process. Killed at the end of the test at the latest.
struct Engine(Child);

impl Engine {
    fn start(publish: u16, replay: u16, run: u8) -> Self {
        let child = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "ingest::killed::engine_process",
                "--ignored",
                "--nocapture",
            ])
            .env(ARGUMENTS, format!("{publish} {replay} {run}"))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn();
        Self(child.unwrap())
    }

    /// Sends SIGKILL, so the process closes no socket itself.
    fn kill(mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        let _ = self.0.kill(); // it may have ended already
        let _ = self.0.wait();
    }
}

/// Returns `dup` as published by this run of the engine. Every run does the same work at another
/// time, so the timestamps of its batches differ.
fn recording_of_run(run: u8) -> Recording {
    let mut recording = recording("dup");
    for record in &mut recording.records {
        // `[ts, …]`: an array's header, a float's, then the float; its last byte is below a
        // microsecond.
        assert_eq!(record.payload[1], 0xcb);
        record.payload[9] ^= run;
    }
    recording
}

/// Not a test, but the child process: plays a case. In the first run, batches are lost and the
/// replay hangs.
#[test]
#[ignore = "the process that the test below starts and kills"]
fn engine_process() {
    let Ok(arguments) = std::env::var(ARGUMENTS) else {
        return;
    };
    let arguments: Vec<u16> = arguments
        .split(' ')
        .map(|number| number.parse().unwrap())
        .collect();
    let run = u8::try_from(arguments[2]).unwrap();
    let faults = Faults {
        drop: vec![SeqRange::new(0, 10..=30)],
        replay: [(0, ReplayFault::StallAfter(REPLAYED))].into(),
        ..Faults::default()
    };
    let options = PublisherOptions {
        port: Some(arguments[0]),
        replay_port: Some(arguments[1]),
        faults: if run == 1 { faults } else { Faults::default() },
        ..PublisherOptions::default()
    };
    let publisher = Publisher::start(recording_of_run(run), options).unwrap();
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    publisher.play_all().unwrap();
    // Wait until this process or its parent is killed.
    let _ = std::io::stdin().lines().next();
}

#[test]
fn engine_killed_during_a_replay_is_suspect_until_restarted() {
    let ports = ReservedPort::consecutive(2).unwrap();
    let publish = ports.port();
    let replay = publish + 1;
    let ingest_node = IngestNode::start(&recording_of_run(1).header);
    let [endpoint, replay_endpoint] =
        [publish, replay].map(|port| format!("tcp://127.0.0.1:{port}"));
    ingest_node
        .register(worker("dup", &endpoint, &replay_endpoint))
        .unwrap();
    let first = Engine::start(publish, replay, 1);
    // Batches 0 to 9 are received live. The replay starts with 9, which verifies the generation,
    // and hangs after 16.
    let reached =
        |seq: u64| move |f: &IngestNode| f.trust(0).applied.is_some_and(|applied| applied.0 >= seq);
    ingest_node.wait("the replay's first part", reached(9 + REPLAYED as u64 - 1));
    ingest_node.wait("the missing batches are overdue", |ingest_node| {
        let trust = ingest_node.trust(0);
        trust.state == TrustState::Suspect && trust.reason_text().contains("batches have waited")
    });
    let before = ingest_node.trust(0).generation;
    first.kill();
    ingest_node.wait("the disconnect", |f| {
        f.trust(0).reason_text().contains("disconnected")
    });
    assert_eq!(ingest_node.trust(0).state, TrustState::Suspect);

    let _second = Engine::start(publish, replay, 2);
    let last = checkpoints("dup").pop().unwrap();
    ingest_node.assert_exact(&last);
    assert!(ingest_node.trust(0).generation > before);
}
