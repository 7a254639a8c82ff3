//! Runs `kvindex serve` as a child process on a free port, and other commands against it.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use kvindex_testkit::ReservedPort;
use serde_json::Value;
use tempfile::TempDir;

/// Returns a command without the KVINDEX_ variables of this process.
pub(crate) fn kvindex(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvindex"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("KVINDEX_") {
            command.env_remove(name);
        }
    }
    command.args(arguments);
    command
}

/// Runs a command to its end. Returns exit code, standard output and standard error.
pub(crate) fn run(arguments: &[&str]) -> (i32, String, String) {
    ended(&kvindex(arguments).stdin(Stdio::null()).output().unwrap())
}

pub(crate) fn run_with_input(arguments: &[&str], input: &str) -> (i32, String, String) {
    let mut command = kvindex(arguments);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(input.as_bytes())
        .unwrap();
    ended(&child.wait_with_output().unwrap())
}

fn ended(output: &Output) -> (i32, String, String) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    (
        output.status.code().unwrap(),
        text(&output.stdout),
        text(&output.stderr),
    )
}

/// Returns an address at which nothing listens yet, and which no other test gets.
pub(crate) fn reserved_address() -> std::net::SocketAddr {
    Box::leak(Box::new(ReservedPort::new().unwrap())).address()
}

/// Returns a server address at which nothing listens.
pub(crate) fn nowhere() -> String {
    format!("http://{}", reserved_address())
}

/// An empty folder for a test, removed on drop.
pub(crate) struct Folder(TempDir);

impl Folder {
    pub(crate) fn new(name: &str) -> Self {
        Self(
            tempfile::Builder::new()
                .prefix(name)
                .tempdir_in(env!("CARGO_TARGET_TMPDIR"))
                .unwrap(),
        )
    }

    pub(crate) fn file(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }
}

/// A running node, killed on drop.
pub(crate) struct Node {
    child: Child,
    pub(crate) server: String,
}

impl Node {
    pub(crate) fn start(flags: &[&str]) -> Self {
        Self::start_with_env(flags, &[])
    }

    pub(crate) fn start_with_env(flags: &[&str], variables: &[(&str, &str)]) -> Self {
        let mut command = kvindex(&["serve", "--listen", "127.0.0.1:0", "--log-filter", "warn"]);
        Self::start_as(command.args(flags).envs(variables.iter().copied()))
    }

    /// Starts a node at a given address.
    pub(crate) fn start_at(address: &str) -> Self {
        Self::start_as(&mut kvindex(&[
            "serve",
            "--listen",
            address,
            "--log-filter",
            "warn",
        ]))
    }

    /// Starts a node that writes its log to a file.
    pub(crate) fn start_logging(flags: &[&str], log: &str) -> Self {
        let log = std::fs::File::create(log).unwrap();
        Self::start_as(
            kvindex(&["serve", "--listen", "127.0.0.1:0"])
                .args(flags)
                .stderr(log),
        )
    }

    /// Starts a server that prints its URL first.
    pub(crate) fn start_as(command: &mut Command) -> Self {
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        let server = line
            .split_whitespace()
            .find(|word| word.contains("://"))
            .unwrap_or_default()
            .to_owned();
        assert!(server.contains("://127.0.0.1:"), "{line:?}");
        Self { child, server }
    }

    /// Returns the process ID.
    pub(crate) fn process(&self) -> u32 {
        self.child.id()
    }

    /// Runs a command against this node and returns its standard output. Panics if it fails.
    pub(crate) fn ok(&self, arguments: &[&str]) -> String {
        let (code, out, err) = self.run(arguments);
        assert_eq!((code, err.as_str()), (0, ""), "{arguments:?}: {out}");
        out
    }

    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        let out = self.ok(&[arguments, &["--output", "json"]].concat());
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{error}: {out}"))
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> (i32, String, String) {
        run(&[arguments, &["--server", &self.server]].concat())
    }

    pub(crate) fn signal(&self, signal: &str) {
        let id = self.child.id().to_string();
        assert!(
            Command::new("kill")
                .args([signal, &id])
                .status()
                .unwrap()
                .success()
        );
    }

    /// Signals the node and waits until it has ended.
    pub(crate) fn end(mut self, signal: &str) -> ExitStatus {
        self.signal(signal);
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status;
            }
            assert!(Instant::now() < deadline, "the node did not end");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
