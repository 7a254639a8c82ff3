//! Event log of a run. Its digest shows whether two runs were identical; its last events are
//! printed with a violation.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Number of events kept for the report of a violation.
const MAX_RECENT_EVENTS: usize = 120;

/// An event. Frequent events carry only numbers, which are cheap and still distinguish runs; rare
/// ones carry text.
#[derive(Debug, Clone)]
struct Line {
    at_ms: u64,
    what: &'static str,
    node: u64,
    words: [u64; 3],
    text: String,
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c] = self.words;
        write!(
            f,
            "{:>8} ms  node {}  {:<10}",
            self.at_ms, self.node, self.what
        )?;
        match self.text.as_str() {
            "" => write!(f, " {a} {b} {c:x}"),
            text => write!(f, " {text}"),
        }
    }
}

/// Whether a run prints its events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Verbosity {
    /// Keeps only the last events, for the report of a violation.
    #[default]
    Quiet,
    /// Prints every event at once.
    EveryEvent,
}

/// Event log of a run.
#[derive(Debug)]
pub(crate) struct Trace {
    begin: Instant,
    verbosity: Verbosity,
    state: Mutex<TraceState>,
}

#[derive(Debug, Default)]
struct TraceState {
    digest: u64,
    count: u64,
    recent: VecDeque<Line>,
}

impl Trace {
    /// Creates a log that starts now.
    #[must_use]
    pub(crate) fn begin(verbosity: Verbosity) -> Self {
        Self {
            begin: Instant::now(),
            verbosity,
            state: Mutex::default(),
        }
    }

    /// Returns true if events are printed at once.
    pub(crate) fn is_verbose(&self) -> bool {
        self.verbosity == Verbosity::EveryEvent
    }

    /// Returns the virtual time since the start in milliseconds.
    #[must_use]
    pub(crate) fn now_ms(&self) -> u64 {
        u64::try_from(self.begin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Adds an event with numbers.
    pub(crate) fn log_numbers(&self, what: &'static str, node: u64, words: [u64; 3]) {
        self.add(Line {
            at_ms: self.now_ms(),
            what,
            node,
            words,
            text: String::new(),
        });
    }

    /// Adds an event with text.
    pub(crate) fn log(&self, what: &'static str, node: u64, text: impl Into<String>) {
        self.add(Line {
            at_ms: self.now_ms(),
            what,
            node,
            words: [0; 3],
            text: text.into(),
        });
    }

    fn add(&self, line: Line) {
        if self.is_verbose() {
            println!("{line}");
        }
        let mut state = self.state.lock();
        let mut bytes = Vec::with_capacity(64 + line.text.len());
        for word in [line.at_ms, line.node].iter().chain(&line.words) {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        bytes.extend_from_slice(line.what.as_bytes());
        bytes.extend_from_slice(line.text.as_bytes());
        state.digest = xxh3_64_with_seed(&bytes, state.digest);
        state.count += 1;
        if state.recent.len() >= MAX_RECENT_EVENTS {
            state.recent.pop_front();
        }
        state.recent.push_back(line);
    }

    /// Returns the digest and the number of all events.
    #[must_use]
    pub(crate) fn digest(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.digest, state.count)
    }

    /// Returns the last events as text.
    #[must_use]
    pub(crate) fn recent(&self) -> Vec<String> {
        self.state
            .lock()
            .recent
            .iter()
            .map(ToString::to_string)
            .collect()
    }
}
