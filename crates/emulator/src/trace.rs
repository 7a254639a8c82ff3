//! Reads request traces in Mooncake's format, for `kvindex bench` and the project's benchmarks.
//!
//! Source: `FAST25-release/traces` of kvcache-ai/Mooncake. Each line is one request:
//!
//! ```text
//! {"timestamp": 0, "input_length": 600, "output_length": 52, "hash_ids": [46, 47]}
//! ```
//!
//! A trace has no prompts. Each id stands for 512 tokens, and equal ids mean equal prefixes. In a
//! trace of sessions, a line has `session` and `delay` in place of `timestamp`.

use flate2::read::MultiGzDecoder;
use kvindex_net::read_text;
use serde::Deserialize;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

/// Tokens that one of [`TracedRequest::hash_ids`] stands for.
pub const TOKENS_PER_ID: u32 = 512;

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// One line of a trace.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct TracedRequest {
    /// Arrival time in milliseconds. In a session, the delay since the end of the previous answer.
    #[serde(alias = "delay")]
    pub timestamp: f64,
    /// The request's conversation, in a trace of sessions.
    pub session: Option<u64>,
    /// Length of the prompt in tokens; never 0.
    pub input_length: u32,
    /// Length of the answer in tokens.
    pub output_length: u32,
    /// An id for each [`TOKENS_PER_ID`] tokens of the prompt. The last one may stand for fewer.
    pub hash_ids: Vec<u64>,
}

impl TracedRequest {
    /// Returns each id of the prompt with its number of tokens.
    pub fn passages(&self) -> impl Iterator<Item = (u64, u32)> {
        let starts = (0..self.input_length).step_by(TOKENS_PER_ID as usize);
        let lengths = starts.map(|start| TOKENS_PER_ID.min(self.input_length - start));
        self.hash_ids.iter().copied().zip(lengths)
    }
}

/// Why a trace cannot be read. Lines count from 1.
#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    /// The file cannot be opened or decompressed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A line is not a JSON object with the fields of a request.
    #[error("line {0}: {1}")]
    Malformed(usize, serde_json::Error),
    /// A line has a negative time, or an empty prompt.
    #[error("line {0}: timestamp must not be negative, and input_length must be above 0")]
    OutOfRange(usize),
    /// A line's ids do not cover its prompt. Contains the line number and the expected number of
    /// ids.
    #[error(
        "line {0}: hash_ids must have an id for each {TOKENS_PER_ID} tokens of input_length, which is {1} here"
    )]
    IdCount(usize, usize),
}

/// Size limit of a trace before compression.
const MAX_TRACE_BYTES: u64 = 1 << 30;

/// Reads the requests of a file, in the order of its lines. The file may be compressed with gzip.
///
/// # Errors
/// Returns an error if the file cannot be read, or has an invalid line.
pub fn read(path: &Path) -> Result<Vec<TracedRequest>, TraceError> {
    let mut file = BufReader::new(File::open(path)?);
    let text = if file.fill_buf()?.starts_with(&GZIP_MAGIC) {
        read_text(MultiGzDecoder::new(file), MAX_TRACE_BYTES)?
    } else {
        read_text(file, MAX_TRACE_BYTES)?
    };
    parse(text.as_bytes())
}

/// Parses the lines of a trace, and skips empty ones.
///
/// # Errors
/// Returns an error for the first invalid line.
pub fn parse(lines: impl BufRead) -> Result<Vec<TracedRequest>, TraceError> {
    let mut requests = Vec::new();
    for (line, number) in lines.lines().zip(1..) {
        let line = line?;
        if line.trim().is_empty() {
            continue;
        }
        let request: TracedRequest =
            serde_json::from_str(&line).map_err(|error| TraceError::Malformed(number, error))?;
        if request.timestamp < 0.0 || request.input_length == 0 {
            return Err(TraceError::OutOfRange(number));
        }
        let ids = request.input_length.div_ceil(TOKENS_PER_ID) as usize;
        if request.hash_ids.len() != ids {
            return Err(TraceError::IdCount(number, ids));
        }
        requests.push(request);
    }
    Ok(requests)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    const LINE: &str =
        r#"{"timestamp": 15, "input_length": 1030, "output_length": 7, "hash_ids": [4, 5, 6]}"#;

    #[test]
    fn plain_and_compressed_files_are_read() {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(LINE.as_bytes()).unwrap();
        for content in [LINE.into(), gzip.finish().unwrap()] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, content).unwrap();
            let requests = read(file.path()).unwrap();
            let passages: Vec<_> = requests[0].passages().collect();
            assert_eq!(passages, [(4, 512), (5, 512), (6, 6)]);
        }
    }

    #[test]
    fn invalid_line_is_named_with_its_reason() {
        for (text, reason) in [
            ("\n{}".to_owned(), "line 2: missing field"),
            (LINE.replace("1030", "128"), "line 1: hash_ids"),
            (LINE.replace("4, 5, 6", "4"), "line 1: hash_ids"),
            (LINE.replace("1030", "0"), "input_length must be above 0"),
            (LINE.replace("15", "-1"), "timestamp must not be negative"),
        ] {
            let error = parse(text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
