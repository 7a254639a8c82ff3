//! The binary under test, and folders and addresses for its commands.

use std::process::Command;

use kvindex_testkit::ReservedPort;
use kvindex_testkit_node::{Binary, Finished};
use tempfile::TempDir;

pub(crate) const KVINDEX: Binary = Binary::at(env!("CARGO_BIN_EXE_kvindex"));

/// Short for [`Binary::command`].
pub(crate) fn kvindex(arguments: &[&str]) -> Command {
    KVINDEX.command(arguments)
}

/// Short for [`Binary::run`].
pub(crate) fn run(arguments: &[&str]) -> Finished {
    KVINDEX.run(arguments)
}

/// Short for [`Binary::run_with_input`].
pub(crate) fn run_with_input(arguments: &[&str], input: &str) -> Finished {
    KVINDEX.run_with_input(arguments, input)
}

/// Returns a URL at which nothing listens. Its port stays reserved until the process ends.
pub(crate) fn nowhere() -> String {
    let port = Box::leak(Box::new(ReservedPort::new().unwrap()));
    format!("http://{}", port.address())
}

/// Returns a text with single spaces, so that a search does not depend on where its lines break.
pub(crate) fn unwrapped(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// An empty folder for a test, removed on drop. Its name has a space, as a user's paths may.
pub(crate) struct Folder(TempDir);

impl Folder {
    pub(crate) fn new(name: &str) -> Self {
        Self(
            tempfile::Builder::new()
                .prefix(&format!("{name} "))
                .tempdir_in(env!("CARGO_TARGET_TMPDIR"))
                .unwrap(),
        )
    }

    pub(crate) fn file(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }
}
