//! Tests of `kvindex top` on a pseudo-terminal. A terminal emulator interprets the output.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::process::Child;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvindex_testkit::{ReservedPort, wait};
use kvindex_testkit_node::{Signal, command_without_settings};
use rustix::process::{Pid, kill_process};

use crate::node::{Folder, KVINDEX, kvindex};
use crate::round_trip::filled;

#[derive(Clone, Copy)]
struct Size {
    rows: u16,
    columns: u16,
}

const TEST_SIZE: Size = Size {
    rows: 24,
    columns: 100,
};

/// Size of the picture in the documentation.
const PICTURE_SIZE: Size = Size {
    rows: 40,
    columns: 138,
};

/// Runs its arguments as a command, and then prints the exit code and the terminal's state.
const SCRIPT: &str = r#"
    sh -c 'echo $$ > "$PROCESS_FILE"; exec "$@"' sh "$@"
    echo "ended with $?"
    stty -a
"#;

/// A shell on a terminal that runs `top` with [`SCRIPT`].
struct Terminal {
    child: Child,
    keys: File,
    seen: Arc<Mutex<Vec<u8>>>,
    size: Size,
    process_file: String,
    _folder: Folder,
}

impl Terminal {
    fn start(name: &str, server: &str) -> Self {
        Self::sized(TEST_SIZE, name, server)
    }

    fn sized(size: Size, name: &str, server: &str) -> Self {
        let Size { rows, columns } = size;
        let folder = Folder::new(name);
        let process_file = folder.file("process");
        let top = kvindex(&["top", "--interval", "0.5s", "--server", server]);
        let mut shell = command_without_settings("sh");
        shell.args(["-c", SCRIPT, "sh"]);
        shell.arg(top.get_program()).args(top.get_args());
        shell.env("TERM", "xterm-256color");
        shell.env("PROCESS_FILE", &process_file);
        let (pty, child_side) = pty_process::blocking::open().unwrap();
        pty.resize(pty_process::Size::new(rows, columns)).unwrap();
        let shell = pty_process::blocking::Command::from(shell);
        let child = shell.spawn(child_side).unwrap();
        let keys = File::from(OwnedFd::from(pty));
        let mut out = keys.try_clone().unwrap();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let into = Arc::clone(&seen);
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(read @ 1..) = out.read(&mut buffer) {
                into.lock().unwrap().extend_from_slice(&buffer[..read]);
            }
        });
        Self {
            child,
            keys,
            seen,
            size,
            process_file,
            _folder: folder,
        }
    }

    fn press(&mut self, keys: &str) {
        self.keys.write_all(keys.as_bytes()).unwrap();
        self.keys.flush().unwrap();
    }

    /// Returns the current screen.
    fn screen(&self) -> vt100::Parser {
        let rows = self.size.rows.try_into().unwrap();
        let columns = self.size.columns.try_into().unwrap();
        let mut parser = vt100::Parser::new(rows, columns, 1000);
        parser.process(&self.seen.lock().unwrap());
        parser
    }

    /// Waits until the screen's text satisfies `is_expected`, and returns the text.
    fn until(&self, what: &str, is_expected: impl Fn(&str) -> bool) -> String {
        wait::until_blocking(format!("the screen shows: {what}"), || {
            wait::satisfies(self.screen().screen().contents(), |text| is_expected(text))
        })
    }

    fn until_seen(&self, what: &str) -> String {
        self.until(what, |text| text.contains(what))
    }

    /// Waits for the end of the shell, and checks that the terminal is restored.
    fn ended(mut self, code: &str) {
        let text = self.until_seen("ended with ");
        assert!(text.contains(&format!("ended with {code}")), "{text}");
        wait::until_blocking("the shell ends", || self.child.try_wait().unwrap());
        let text = self.until("the terminal's state", |text| text.contains("echoctl"));
        let words: Vec<&str> = text.split([' ', ';', '\n']).collect();
        for word in ["icanon", "echo", "isig", "icrnl", "opost"] {
            assert!(words.contains(&word), "{word} is not restored: {text}");
        }
        let parser = self.screen();
        assert!(
            !parser.screen().alternate_screen(),
            "the alternate screen is still active"
        );
        assert!(!parser.screen().hide_cursor(), "the cursor is still hidden");
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn top_handles_keys_and_restores_the_terminal() {
    let node = filled(&[]);
    let mut terminal = Terminal::start("top-keys", &node.url);
    terminal.until_seen("2 engines, 2 of 2");
    // The last line of the first screen.
    let text = terminal.until_seen("q quit");
    assert!(terminal.screen().screen().alternate_screen());
    assert!(text.contains("llama"), "{text}");
    terminal.press("s");
    terminal.until_seen("by model");
    terminal.press("/b");
    terminal.until_seen("filter /b_");
    terminal.press("\r");
    terminal.until_seen("1 of 2, by");
    terminal.press("p");
    terminal.until_seen("PAUSED");
    terminal.press("?");
    terminal.until_seen("filter by id, model, tenant or trust");
    // The first closes the help, the second quits.
    terminal.press("q");
    terminal.until("the help is closed", |text| !text.contains("filter by id"));
    terminal.press("q");
    terminal.ended("0");
}

/// Writes the picture of the documentation. Run it with
/// `cargo test --test it -- --ignored picture_of_top`, and set `TOP_PICTURE_OF` to the address of a
/// node with workers and queries.
#[test]
#[ignore = "makes docs/images/top.svg"]
fn picture_of_top() {
    let server = std::env::var("TOP_PICTURE_OF").unwrap();
    let mut terminal = Terminal::sized(PICTURE_SIZE, "top-picture", &server);
    terminal.until("rates", |text| {
        text.contains(" live ") && !text.contains("batches -/s")
    });
    // The rates in the picture cover a few intervals.
    std::thread::sleep(Duration::from_secs(3));
    let parser = terminal.screen();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/images/top.svg");
    std::fs::write(path, crate::picture::svg(parser.screen())).unwrap();
    terminal.press("q");
    terminal.ended("0");
}

/// Regression test: after a SIGINT from another process the terminal was not restored.
#[test]
fn terminal_is_restored_after_signals() {
    let node = KVINDEX.serve(&[]);
    for (signal, code) in [
        (Signal::TERM, "143"),
        (Signal::INT, "130"),
        (Signal::HUP, "143"),
    ] {
        let terminal = Terminal::start("top-signals", &node.url);
        terminal.until_seen("0 engines");
        let process = std::fs::read_to_string(&terminal.process_file).unwrap();
        let process = Pid::from_raw(process.trim().parse().unwrap()).unwrap();
        kill_process(process, signal).unwrap();
        terminal.ended(code);
    }
}

#[test]
fn top_reconnects_after_a_node_restart() {
    let port = ReservedPort::new().unwrap();
    let address = port.address();
    let node = KVINDEX.serve_at(address);
    for worker in ["a", "b"] {
        node.ok(&["register", worker, "--model", "llama"]);
    }
    let mut terminal = Terminal::start("top-gone", &node.url);
    terminal.until_seen("2 engines");
    node.end(Signal::KILL);
    let text = terminal.until_seen("no response from the node");
    assert!(
        text.contains("retrying") && text.contains("2 engines"),
        "{text}"
    );
    let again = KVINDEX.serve_at(address);
    terminal.until("the node that came back", |text| {
        text.contains("0 engines") && !text.contains("no response")
    });
    terminal.press("q");
    terminal.ended("0");
    drop(again);
}
