//! Tests of recordings, truth files and the publisher. Sockets are real, on ports chosen by the OS.
#![allow(clippy::unwrap_used)]

mod connect;
mod container;
mod play;
mod record;
mod replay_faults;
mod subscriber;
mod truth;

use std::path::PathBuf;

use kvindex_emulator::recording::{Recording, cases_dir};

/// Returns the path of a bundled case, without suffix.
fn case(name: &str) -> PathBuf {
    cases_dir().join(name)
}

fn recording(name: &str) -> Recording {
    Recording::open(&case(name)).unwrap()
}
