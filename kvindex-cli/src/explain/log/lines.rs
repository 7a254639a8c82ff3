//! Reads the lines of a request log, and finds the request in each.

use anyhow::Context;
use futures_util::Stream;
use kvindex_demo::progress::{progress_bar, spinner};
use serde::Deserialize;
use serde_json::value::RawValue;
use std::io::BufRead;
use tokio::sync::mpsc;

use crate::failure;
use crate::prompt::{self, PromptInput};

/// A line that is not blank.
pub(super) struct LogLine {
    /// The line's number, from 1.
    pub(super) number: u64,
    pub(super) bytes: Vec<u8>,
}

/// Yields the lines of a file, or of standard input for `-`, and shows the progress on a terminal.
/// A thread reads them, so that a slow pipe does not stall the calls in flight.
pub(super) fn read(path: &str) -> impl Stream<Item = anyhow::Result<LogLine>> {
    let (sender, mut lines) = mpsc::channel(1);
    let path = path.to_owned();
    std::thread::spawn(move || {
        if let Err(error) = send_lines(&path, &sender) {
            let _ = sender.blocking_send(Err(error)); // fails if the run has ended
        }
    });
    futures_util::stream::poll_fn(move |context| lines.poll_recv(context))
}

fn send_lines(path: &str, sender: &mpsc::Sender<anyhow::Result<LogLine>>) -> anyhow::Result<()> {
    let reader = prompt::open("--prompts", path)?;
    let file = std::fs::metadata(path)
        .ok()
        .filter(std::fs::Metadata::is_file);
    let progress = file.map_or_else(spinner, |file| progress_bar(file.len(), "bytes"));
    for (number, bytes) in (1..).zip(reader.split(b'\n')) {
        let bytes = bytes.with_context(|| format!("--prompts: cannot read {path}"))?;
        progress.inc(bytes.len() as u64 + 1);
        progress.set_message(format!("line {number}"));
        if !bytes.trim_ascii().is_empty()
            && sender.blocking_send(Ok(LogLine { number, bytes })).is_err()
        {
            break;
        }
    }
    progress.finish_and_clear();
    Ok(())
}

/// A log record that contains a request. OpenAI's batch files use `body`.
#[derive(Deserialize)]
struct LogRecord {
    body: Option<Box<RawValue>>,
    request: Option<Box<RawValue>>,
}

/// Returns a line's prompt. A request keeps its text, because the order of its keys can matter.
pub(super) fn parse(line: &[u8]) -> anyhow::Result<PromptInput> {
    let text = str::from_utf8(line).map_err(|_| failure::usage("is not UTF-8"))?;
    let mut json = text.trim_start_matches('\u{feff}').trim().to_owned();
    // Two levels cover `request.body`.
    for _ in 0..2 {
        json = inner_request(&json).unwrap_or(json);
    }
    PromptInput::from_json(&json)
}

/// Returns the object under `body` or `request`. Some logs have it as a JSON string.
fn inner_request(json: &str) -> Option<String> {
    let record: LogRecord = serde_json::from_str(json).ok()?;
    let fields = record.body.into_iter().chain(record.request);
    let mut texts =
        fields.map(|raw| serde_json::from_str(raw.get()).unwrap_or_else(|_| raw.get().to_owned()));
    texts.find(|text: &String| text.starts_with('{'))
}
