//! The requests of a simulation, and how they are made of a [published
//! trace](kvindex_emulator::trace).

use foldhash::{HashMap, HashSet};
use std::borrow::Cow;
use std::path::Path;

use anyhow::Context;
use kvindex_emulator::model::{Job, saved_tokens};
use kvindex_emulator::trace::{self, TOKENS_PER_ID, TracedRequest};

use crate::client::Client;

/// Tokens per hash in the published traces.
pub const BLOCK_TOKENS: u64 = TOKENS_PER_ID as u64;
/// Sessions are repeated this often with other content, so that high loads do not run out of them.
pub(crate) const SESSION_COPIES: usize = 4;

/// A request of a trace or of a generated load.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Request {
    /// Index in the trace.
    pub number: usize,
    /// Arrival in seconds of the trace. In a session: the pause before the request.
    pub at_s: f64,
    /// Length of the prompt in tokens.
    pub tokens: u64,
    /// Length of the answer in tokens.
    pub output: u64,
    /// The prompt's full blocks, as small numbers that stand for their prefixes. Engines never
    /// cache the last, partial one.
    pub blocks: Vec<u64>,
    /// Its session. The turns of a session are neighbours, and each follows the answer to the one
    /// before.
    pub session: Option<u64>,
    /// The key that a gateway would derive from the prompt's prefix.
    pub conversation: u64,
    /// Whether an earlier request has the same key.
    pub has_history: bool,
    /// Its user, if several users share its conversation's key.
    pub user: Option<u64>,
    /// How it is sent.
    pub client: Client,
}

impl Request {
    pub(crate) fn job(&self) -> Job {
        let Self {
            number,
            tokens,
            output,
            ..
        } = *self;
        Job {
            number,
            tokens,
            output,
            blocks: self.blocks[..].into(),
            ..Job::default()
        }
    }

    /// Returns the number of blocks of prompt and answer, including partial ones.
    pub fn all_blocks(&self) -> usize {
        usize::try_from((self.tokens + self.output).div_ceil(BLOCK_TOKENS)).unwrap_or(usize::MAX)
    }

    /// Returns the number of blocks of the prompt, including a partial one.
    pub fn prompt_blocks(&self) -> usize {
        usize::try_from(self.tokens.div_ceil(BLOCK_TOKENS)).unwrap_or(usize::MAX)
    }

    /// Returns the number of leading blocks that both prompts have, but at least `known`. O(1) if
    /// they have no more.
    pub(crate) fn common_blocks(&self, other: &Self, known: usize) -> usize {
        let own = self.blocks.iter().skip(known);
        let pairs = own.zip(other.blocks.iter().skip(known));
        known + pairs.take_while(|(own, other)| own == other).count()
    }

    /// Returns the prompt tokens that need no computation if `held` blocks are cached.
    pub fn saved_by(&self, held: usize) -> u64 {
        saved_tokens(self.tokens, held, BLOCK_TOKENS)
    }
}

/// The requests of a file.
#[derive(Debug)]
pub struct Trace {
    /// Its name in tables.
    pub name: String,
    /// Never empty.
    pub requests: Vec<Request>,
}

impl Trace {
    /// Reads a file.
    ///
    /// # Errors
    /// See [`read`].
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            name: name(path),
            requests: read(path)?,
        })
    }

    /// Returns true if its requests follow each other in sessions, and false if they have
    /// timestamps.
    pub(crate) fn has_sessions(&self) -> bool {
        self.requests[0].session.is_some()
    }
}

/// Reads a trace, optionally gzipped.
///
/// # Errors
/// Returns an error if the file cannot be read, is empty, or has an invalid line.
pub fn read(path: &Path) -> anyhow::Result<Vec<Request>> {
    let named = || format!("trace {}", path.display());
    let traced = trace::read(path).with_context(named)?;
    let mut requests = convert(traced).with_context(named)?;
    anyhow::ensure!(
        !requests.is_empty(),
        "trace {}: the file has no requests",
        path.display()
    );
    number_blocks(&mut requests);
    find_conversations(&mut requests);
    if requests[0].session.is_some() {
        copy_sessions(&mut requests, SESSION_COPIES);
    }
    Ok(requests)
}

/// Returns the name of a trace in tables.
pub fn name(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.trim_end_matches(".gz")
        .trim_end_matches(".jsonl")
        .to_owned()
}

/// Returns a number above all blocks. A block's number is above its parent's.
pub(crate) fn block_count(requests: &[Request]) -> usize {
    requests
        .iter()
        .filter_map(|request| request.blocks.last())
        .max()
        .map_or(0, |last| *last as usize + 1)
}

fn convert(traced: Vec<TracedRequest>) -> anyhow::Result<Vec<Request>> {
    let mut requests: Vec<Request> = Vec::new();
    for (number, line) in traced.into_iter().enumerate() {
        let at_s = line.timestamp / 1e3;
        let before = requests.last().map_or(0.0, |last| last.at_s);
        anyhow::ensure!(
            line.session.is_some() || at_s >= before,
            "request {}: timestamp {} ms is before the one above it; sort the trace by timestamp",
            number + 1,
            line.timestamp
        );
        let mut blocks = line.hash_ids;
        blocks.truncate((line.input_length / TOKENS_PER_ID) as usize);
        requests.push(Request {
            number,
            at_s,
            tokens: line.input_length.into(),
            output: line.output_length.into(),
            blocks,
            session: line.session,
            ..Request::default()
        });
    }
    Ok(requests)
}

/// Gives each distinct prefix a number, counted from 0.
fn number_blocks(requests: &mut [Request]) {
    let mut numbers = HashMap::default();
    for request in requests {
        let mut parent = None;
        for block in &mut request.blocks {
            let next = numbers.len() as u64;
            *block = *numbers.entry((parent, *block)).or_insert(next);
            parent = Some(*block);
        }
    }
}

/// A conversation's key is the first block of the prompt that only few requests share; earlier
/// blocks belong to the system prompt. A prompt without such a block is its own conversation.
fn find_conversations(requests: &mut [Request]) {
    /// A block that more than one in `SHARED` requests have belongs to a system prompt.
    const SHARED: usize = 100;
    let mut counts = vec![0; block_count(requests)];
    requests
        .iter()
        .flat_map(|request| &request.blocks)
        .for_each(|block| counts[*block as usize] += 1);
    let most = (requests.len() / SHARED).max(1);
    let mut seen = HashSet::default();
    for request in requests {
        let own = request
            .blocks
            .iter()
            .copied()
            .find(|block| counts[*block as usize] <= most);
        request.conversation = own.unwrap_or((counts.len() + request.number) as u64);
        request.has_history = !seen.insert(request.conversation);
    }
}

/// Returns the requests of a file, with further copies of its sessions if it has sessions but fewer
/// than `wanted`.
pub(crate) fn with_sessions(requests: &[Request], wanted: usize) -> Cow<'_, [Request]> {
    let sessions = requests.chunk_by(|one, other| one.session == other.session);
    let copies = (wanted * SESSION_COPIES).div_ceil(sessions.count());
    if requests[0].session.is_none() || copies <= SESSION_COPIES {
        return Cow::Borrowed(requests);
    }
    let mut copied = requests[..requests.len() / SESSION_COPIES].to_vec();
    copy_sessions(&mut copied, copies);
    Cow::Owned(copied)
}

/// Returns so many `copies` of a trace with timestamps, each with other content. Each copy begins at
/// another point of the trace, and wraps around, so that their bursts do not coincide.
pub(crate) fn overlay(requests: &[Request], copies: usize) -> Vec<Request> {
    let duration_s = requests.last().map_or(0.0, |last| last.at_s) + 1.0;
    let mut all = requests.to_vec();
    copy_sessions(&mut all, copies);
    for request in &mut all {
        let copy = request.number / requests.len();
        request.at_s = (request.at_s + duration_s * copy as f64 / copies as f64) % duration_s;
    }
    all.sort_by(|one, other| one.at_s.total_cmp(&other.at_s));
    let mut seen = HashSet::default();
    for (number, request) in all.iter_mut().enumerate() {
        request.number = number;
        request.has_history = !seen.insert(request.conversation);
    }
    all
}

/// Repeats all sessions until there are so many `copies` of each. Only blocks that several sessions
/// have stay the same.
fn copy_sessions(requests: &mut Vec<Request>, copies: usize) {
    let count = requests.len();
    let blocks = block_count(requests);
    let mut first_session = vec![None; blocks];
    let mut is_shared = vec![false; blocks];
    for request in &*requests {
        for block in request.blocks.iter().map(|block| *block as usize) {
            is_shared[block] |=
                *first_session[block].get_or_insert(request.session) != request.session;
        }
    }
    for number in count..count * copies {
        let mut request = Request {
            number,
            ..requests[number % count].clone()
        };
        let copy = (number / count) as u64;
        let own = request
            .blocks
            .iter_mut()
            .filter(|block| !is_shared[**block as usize]);
        own.for_each(|block| *block += copy * blocks as u64);
        request.session = request.session.map(|session| session ^ copy << 48);
        request.conversation ^= copy << 48;
        requests.push(request);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_full_blocks_are_kept_and_timestamps_must_be_sorted() {
        let parse = |text: &str| convert(trace::parse(text.as_bytes()).unwrap());
        let good = r#"{"timestamp": 1500, "input_length": 1030, "output_length": 7, "hash_ids": [4, 5, 6]}"#;
        let read = parse(good).unwrap();
        assert_eq!(
            read,
            [Request {
                number: 0,
                at_s: 1.5,
                tokens: 1030,
                output: 7,
                blocks: vec![4, 5],
                ..Request::default()
            }]
        );
        let unsorted = format!("{good}\n{}", good.replace("1500", "1499"));
        let error = parse(&unsorted).unwrap_err().to_string();
        assert!(error.contains("request 2: timestamp"), "{error}");
    }

    #[test]
    fn copies_of_a_timed_trace_alternate_and_share_no_block() {
        let request = |number: usize| Request {
            number,
            at_s: 5.0 * number as f64,
            blocks: vec![0],
            ..Request::default()
        };
        let all = overlay(&[request(0), request(1)], 2);
        let seen = all
            .iter()
            .map(|request| (request.at_s, request.blocks[0], request.has_history));
        assert_eq!(
            seen.collect::<Vec<_>>(),
            [
                (0.0, 0, false),
                (2.0, 1, false),
                (3.0, 1, true),
                (5.0, 0, true)
            ]
        );
    }

    #[test]
    fn fully_cached_prompt_still_computes_its_last_block() {
        let request = Request {
            number: 0,
            at_s: 0.0,
            tokens: 1024,
            output: 1,
            blocks: vec![1, 2],
            ..Request::default()
        };
        assert_eq!(request.saved_by(2), 512);
        let longer = Request {
            tokens: 1025,
            ..request.clone()
        };
        assert_eq!(longer.saved_by(2), 1024);
    }

    #[test]
    fn sessions_are_distinguished_after_the_system_prompt() {
        let request = |number, blocks: &[u64]| Request {
            number,
            at_s: 0.0,
            tokens: blocks.len() as u64 * BLOCK_TOKENS,
            output: 0,
            blocks: blocks.to_vec(),
            ..Request::default()
        };
        let mut requests: Vec<Request> = (0..300)
            .map(|n| request(n, &[0, 1000 + n as u64 / 2]))
            .collect();
        requests.push(request(300, &[0]));
        find_conversations(&mut requests);
        let sessions: Vec<_> = requests
            .iter()
            .map(|request| request.conversation)
            .collect();
        assert_eq!(sessions[0], sessions[1]);
        assert_ne!(sessions[1], sessions[2]);
        assert_eq!(sessions.iter().collect::<HashSet<_>>().len(), 151);
    }
}
