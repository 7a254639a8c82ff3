//! Reader for traces in Mooncake's published format: one JSON object per line with the prompt's length and one hash per
//! 512 tokens. The traces do not contain the prompts.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use anyhow::Context;
use flate2::read::MultiGzDecoder;
use serde::Deserialize;

/// Tokens per hash in the published traces.
pub(super) const BLOCK_TOKENS: u64 = 512;

/// A request of the trace.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Request {
    /// Index in the trace.
    pub(super) number: usize,
    /// Arrival in seconds of the trace.
    pub(super) at_s: f64,
    /// Length of the prompt in tokens.
    pub(super) tokens: u64,
    /// Length of the answer in tokens.
    pub(super) output: u64,
    /// Hashes of the prompt's full blocks. Engines never cache the last, partial one.
    pub(super) blocks: Vec<u64>,
}

impl Request {
    /// Returns the number of blocks of prompt and answer, including partial ones.
    pub(super) fn all_blocks(&self) -> usize {
        usize::try_from((self.tokens + self.output).div_ceil(BLOCK_TOKENS)).unwrap_or(usize::MAX)
    }

    /// Returns the number of blocks of the prompt, including a partial one.
    pub(super) fn prompt_blocks(&self) -> usize {
        usize::try_from(self.tokens.div_ceil(BLOCK_TOKENS)).unwrap_or(usize::MAX)
    }

    /// Returns the prompt tokens that need no computation if `held` blocks are cached. The last token is always
    /// computed, because it yields the first token of the answer.
    pub(super) fn saved_by(&self, held: usize) -> u64 {
        let most = self.tokens.saturating_sub(1) / BLOCK_TOKENS;
        (held as u64).min(most) * BLOCK_TOKENS
    }
}

#[derive(Deserialize)]
struct Line {
    timestamp: f64,
    input_length: u64,
    output_length: u64,
    hash_ids: Vec<u64>,
}

/// Reads the first `most` requests of a trace, optionally gzipped.
pub(super) fn read(path: &Path, most: usize) -> anyhow::Result<Vec<Request>> {
    let named = || format!("--trace {}", path.display());
    let mut head = [0u8; 2];
    let is_gzip = File::open(path).with_context(named)?.read_exact(&mut head).is_ok() && head == [0x1f, 0x8b];
    let file = File::open(path).with_context(named)?;
    let bytes: Box<dyn Read> = if is_gzip { Box::new(MultiGzDecoder::new(file)) } else { Box::new(file) };
    let requests = parse(BufReader::new(bytes), most).with_context(named)?;
    anyhow::ensure!(!requests.is_empty(), "--trace {}: the file has no requests", path.display());
    Ok(requests)
}

/// Returns the name of a trace in tables.
pub(super) fn name(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.trim_end_matches(".gz").trim_end_matches(".jsonl").to_owned()
}

/// Returns the prompt tokens that arrive per second of the trace.
pub(super) fn tokens_per_s(requests: &[Request]) -> f64 {
    let tokens: u64 = requests.iter().map(|request| request.tokens).sum();
    tokens as f64 / requests.last().map_or(0.0, |last| last.at_s).max(1e-3)
}

fn parse(lines: impl BufRead, most: usize) -> anyhow::Result<Vec<Request>> {
    let mut requests: Vec<Request> = Vec::new();
    for (index, line) in lines.lines().enumerate() {
        let line = line.with_context(|| format!("line {}", index + 1))?;
        if line.trim().is_empty() {
            continue;
        }
        if requests.len() == most {
            break;
        }
        let request = request(&line, requests.len()).with_context(|| format!("line {}", index + 1))?;
        let before = requests.last().map_or(0.0, |last| last.at_s);
        anyhow::ensure!(
            request.at_s >= before,
            "line {}: timestamp {} ms is before the line above it; sort the trace by timestamp",
            index + 1,
            request.at_s * 1e3
        );
        requests.push(request);
    }
    Ok(requests)
}

fn request(line: &str, number: usize) -> anyhow::Result<Request> {
    const FORM: &str =
        "expected timestamp (ms), input_length, output_length and hash_ids (one for 512 tokens)";
    let mut line: Line = serde_json::from_str(line).context(FORM)?;
    anyhow::ensure!(line.timestamp >= 0.0, "timestamp {} is negative", line.timestamp);
    anyhow::ensure!(line.input_length > 0, "input_length is 0");
    let hashes = line.hash_ids.len() as u64;
    let full = line.input_length / BLOCK_TOKENS;
    anyhow::ensure!(
        hashes >= full,
        "hash_ids has {hashes} entries, and input_length {} has {full} full blocks of {BLOCK_TOKENS} tokens",
        line.input_length
    );
    line.hash_ids.truncate(usize::try_from(full)?);
    Ok(Request {
        number,
        at_s: line.timestamp / 1e3,
        tokens: line.input_length,
        output: line.output_length,
        blocks: line.hash_ids,
    })
}

/// Derives a session for each request, because the trace does not contain any. The session is the first block of the
/// prompt that only few requests share; earlier blocks belong to the system prompt. A prompt without such a block is
/// its own session.
pub(super) fn sessions(requests: &[Request]) -> Vec<u64> {
    /// A block that more than one in `SHARED` requests have belongs to a system prompt.
    const SHARED: usize = 100;
    let mut seen: HashMap<u64, usize> = HashMap::new();
    for block in requests.iter().flat_map(|request| &request.blocks) {
        *seen.entry(*block).or_default() += 1;
    }
    let most = (requests.len() / SHARED).max(1);
    let session = |request: &Request| {
        let own = |block: &&u64| seen.get(block).is_none_or(|count| *count <= most);
        // Block hashes are small numbers, so those from the top are free.
        request.blocks.iter().find(own).copied().unwrap_or(u64::MAX - request.number as u64)
    };
    requests.iter().map(session).collect()
}

/// Returns the prompt tokens that a single engine with an unlimited cache would save if it served all requests one by
/// one.
pub(super) fn repeated(requests: &[Request]) -> u64 {
    let mut seen = HashSet::new();
    let mut saved = 0;
    for request in requests {
        let held = request.blocks.iter().take_while(|block| seen.contains(*block)).count();
        saved += request.saved_by(held);
        seen.extend(request.blocks.iter().copied());
    }
    saved
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn full_blocks_are_read_and_errors_reported() {
        let good = r#"{"timestamp": 1500, "input_length": 1030, "output_length": 7, "hash_ids": [4, 5, 6]}"#;
        let read = parse(good.as_bytes(), 9).unwrap();
        assert_eq!(read, [Request { number: 0, at_s: 1.5, tokens: 1030, output: 7, blocks: vec![4, 5] }]);
        for (bad, expected) in [
            (
                r#"{"timestamp": 0, "input_length": 1030, "output_length": 7, "hash_ids": [4]}"#,
                "2 full blocks",
            ),
            (
                r#"{"timestamp": 0, "input_length": 0, "output_length": 7, "hash_ids": []}"#,
                "input_length is 0",
            ),
            (r#"{"timestamp": 0, "input_length": 5, "hash_ids": []}"#, "expected timestamp"),
            (&format!("{good}\n{}", good.replace("1500", "1499")), "line 2: timestamp"),
        ] {
            let error = format!("{:#}", parse(bad.as_bytes(), 9).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn fully_cached_prompt_still_computes_its_last_block() {
        let request = Request { number: 0, at_s: 0.0, tokens: 1024, output: 1, blocks: vec![1, 2] };
        assert_eq!(request.saved_by(2), 512);
        let longer = Request { tokens: 1025, ..request.clone() };
        assert_eq!(longer.saved_by(2), 1024);
        assert_eq!(repeated(&[request.clone(), request, longer]), 512 + 1024);
    }

    #[test]
    fn sessions_are_distinguished_after_the_system_prompt() {
        let request = |number, blocks: &[u64]| Request {
            number,
            at_s: 0.0,
            tokens: blocks.len() as u64 * BLOCK_TOKENS,
            output: 0,
            blocks: blocks.to_vec(),
        };
        let mut requests: Vec<Request> = (0..300).map(|n| request(n, &[0, 1000 + n as u64 / 2])).collect();
        requests.push(request(300, &[0]));
        let sessions = sessions(&requests);
        assert_eq!(sessions[0], sessions[1]);
        assert_ne!(sessions[1], sessions[2]);
        assert_eq!(sessions.iter().collect::<HashSet<_>>().len(), 151);
    }
}
