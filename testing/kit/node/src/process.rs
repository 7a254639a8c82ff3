//! Runs the real `kvindex` binary: commands to their end, and servers as child processes.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, ExitStatus, Output, Stdio};

use kvindex_testkit::http::Request;
use kvindex_testkit::wait;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Returns a command that does not inherit the user's `KVINDEX_*` settings or terminal preferences.
/// Use it also for a shell that starts `kvindex`.
pub fn command_without_settings(program: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("KVINDEX_") {
            command.env_remove(name);
        }
    }
    for name in ["COLUMNS", "LINES", "NO_COLOR", "CLICOLOR_FORCE"] {
        command.env_remove(name);
    }
    command
}

/// The `kvindex` binary at a path. Cargo tells the path only to the tests of the package that
/// builds the binary.
#[derive(Debug, Clone, Copy)]
pub struct Binary {
    path: &'static str,
}

impl Binary {
    /// Creates a handle from `env!("CARGO_BIN_EXE_kvindex")`.
    pub const fn at(path: &'static str) -> Self {
        Self { path }
    }

    /// Returns a [`command_without_settings`] for this binary.
    pub fn command(self, arguments: &[&str]) -> Command {
        let mut command = command_without_settings(self.path);
        command.args(arguments);
        command
    }

    /// Runs a command to its end.
    pub fn run(self, arguments: &[&str]) -> Finished {
        Finished::run(&mut self.command(arguments))
    }

    /// Like [`Self::run`], with a text on standard input.
    pub fn run_with_input(self, arguments: &[&str], input: &str) -> Finished {
        let mut command = self.command(arguments);
        command.stdin(Stdio::piped());
        command.stdout(Stdio::piped());
        command.stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(input.as_bytes()).unwrap();
        drop(stdin);
        child.wait_with_output().unwrap().into()
    }

    /// Starts `kvindex serve` on a port that the system chooses.
    pub fn serve(self, flags: &[&str]) -> ServerProcess {
        self.serve_with_env(flags, &[])
    }

    /// Like [`Self::serve`], with environment variables.
    pub fn serve_with_env(self, flags: &[&str], variables: &[(&str, &str)]) -> ServerProcess {
        let mut command =
            self.command(&["serve", "--listen", "127.0.0.1:0", "--log-filter", "warn"]);
        self.start_server(command.args(flags).envs(variables.iter().copied()))
    }

    /// Like [`Self::serve`], with the default log filter and the log in the file `log`.
    pub fn serve_with_log(self, flags: &[&str], log: &str) -> ServerProcess {
        let log = File::create(log).unwrap();
        let mut command = self.command(&["serve", "--listen", "127.0.0.1:0"]);
        self.start_server_with_log(command.args(flags), log)
    }

    /// Starts `kvindex serve` at the address of a reserved port.
    pub fn serve_at(self, address: SocketAddr) -> ServerProcess {
        let address = address.to_string();
        self.start_server(&mut self.command(&[
            "serve",
            "--listen",
            &address,
            "--log-filter",
            "warn",
        ]))
    }

    /// Starts a command that prints its URL in its first line, such as `router`.
    pub fn start_server(self, command: &mut Command) -> ServerProcess {
        self.wait_for_url(Process::start(command))
    }

    /// Like [`Self::start_server`], with the standard error in `log`.
    pub fn start_server_with_log(
        self,
        command: &mut Command,
        log: impl Into<Stdio>,
    ) -> ServerProcess {
        self.wait_for_url(Process::spawn(command.stderr(log)))
    }

    fn wait_for_url(self, mut process: Process) -> ServerProcess {
        let line = process.read_line();
        let url = line
            .split_whitespace()
            .find(|word| word.contains("://127.0.0.1:"));
        ServerProcess {
            url: url
                .unwrap_or_else(|| panic!("no URL in {line:?}"))
                .to_owned(),
            process,
            binary: self,
        }
    }
}

/// The result of a command that has ended by itself.
#[derive(Debug)]
pub struct Finished {
    /// The exit code.
    pub code: i32,
    /// The standard output.
    pub out: String,
    /// The standard error.
    pub err: String,
}

impl Finished {
    /// Runs any command to its end, with an empty standard input.
    pub fn run(command: &mut Command) -> Self {
        command.stdin(Stdio::null()).output().unwrap().into()
    }
}

impl From<Output> for Finished {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

/// A child process whose standard output the test reads. It is killed on drop.
#[derive(Debug)]
pub struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Process {
    /// Starts a command with an empty standard input. Its standard error becomes part of the
    /// test's output, which is shown only if the test fails.
    pub fn start(command: &mut Command) -> Self {
        let mut process = Self::spawn(command.stderr(Stdio::piped()));
        let log = BufReader::new(process.child.stderr.take().unwrap());
        // The test harness captures `eprintln!`, also in the threads that a test starts.
        std::thread::spawn(move || {
            for line in log.split(b'\n').map_while(Result::ok) {
                eprintln!("{}", String::from_utf8_lossy(&line));
            }
        });
        process
    }

    fn spawn(command: &mut Command) -> Self {
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self { child, output }
    }

    /// Returns the next line of the standard output, without its line break. Panics if the output
    /// has ended.
    pub fn read_line(&mut self) -> String {
        let line = (&mut self.output).lines().next();
        line.expect("the process prints another line").unwrap()
    }

    /// Like [`Self::read_line`], for a line of JSON.
    pub fn read_json(&mut self) -> Value {
        parse_json(&self.read_line())
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Waits until the process has ended.
    pub fn wait_for_exit(mut self) -> ExitStatus {
        wait::until_blocking("the process ends", || self.child.try_wait().unwrap())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail if the process has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A node or a router in a child process. It is killed on drop.
#[derive(Debug)]
pub struct ServerProcess {
    /// The URL that the server has printed.
    pub url: String,
    /// The server's process.
    pub process: Process,
    binary: Binary,
}

impl ServerProcess {
    /// Returns a command that has this server as its `--server`.
    pub fn command(&self, arguments: &[&str]) -> Command {
        self.binary
            .command(&[arguments, &["--server", &self.url]].concat())
    }

    /// Runs a command against this server.
    pub fn run(&self, arguments: &[&str]) -> Finished {
        Finished::run(&mut self.command(arguments))
    }

    /// Like [`Self::run`], and returns the standard output. Panics if the command fails or prints a
    /// warning.
    pub fn ok(&self, arguments: &[&str]) -> String {
        let finished = self.run(arguments);
        assert!(
            finished.code == 0 && finished.err.is_empty(),
            "{arguments:?}: {finished:#?}"
        );
        finished.out
    }

    /// Like [`Self::ok`], with `--output json`.
    pub fn json(&self, arguments: &[&str]) -> Value {
        parse_json(&self.ok(&[arguments, &["--output", "json"]].concat()))
    }

    /// Returns the metrics page. Blocks the thread.
    pub fn metrics(&self) -> String {
        let response = Request::get(format!("{}/metrics", self.url)).send_blocking();
        assert_eq!(response.status, 200, "{response:?}");
        response.text()
    }

    /// Sends a signal, and waits until the server has ended.
    pub fn end(self, signal: Signal) -> ExitStatus {
        self.process.signal(signal);
        self.process.wait_for_exit()
    }
}

fn parse_json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}
