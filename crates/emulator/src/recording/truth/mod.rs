//! Reads the *truth* of a recording (*case*): the engines' own answers about how much of each
//! queried prompt they had cached. The file is `CASE.truth.jsonl.gz`, with one checkpoint per line.
//!
//! Read as a stream, because large cases unpack to many megabytes of tokens.

mod wire;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;
use serde::Deserialize;
use thiserror::Error;

use crate::recording::container::{Recording, RecordingError, case_file};
use crate::recording::header::Header;
use crate::recording::tokens::{MAX_PROMPT_TOKENS, PromptSpec, TokenRule};
use wire::{RawCheckpoint, RawHashes, RawQuery, fold_all};

/// Maximum length of a line. The longest recorded one is under 50 KiB.
const MAX_LINE_BYTES: u64 = 64 << 20;

/// The engines' answers after the first [`pos`](Checkpoint::pos) records.
#[derive(Debug, Clone)]
pub struct Checkpoint {
    /// The checkpoint's number, from 0.
    pub checkpoint: u64,
    /// Description of the situation; may be empty.
    pub label: String,
    /// Number of records published before this checkpoint.
    pub pos: usize,
    /// For each engine, the seq of its next message.
    pub next_seq: Vec<u64>,
    /// The queries.
    pub queries: Vec<Query>,
}

/// One prompt and the answers of all engines.
#[derive(Debug, Clone)]
pub struct Query {
    /// The prompt's token ids.
    pub tokens: Vec<u32>,
    /// The prompt's LoRA adapter.
    pub lora: Option<Lora>,
    /// The request's cache salt.
    pub salt: Option<String>,
    /// Multimodal items in the prompt.
    pub mm: Vec<MmItem>,
    /// SGLang's extra key, which identifies the adapter's cache.
    pub extra_key: Option<String>,
    /// Why the generator chose this query (`recent`, …); large cases only.
    pub kind: Option<String>,
    /// The prompt's engine block hashes, as in the events.
    pub block_hashes: BlockHashes,
    /// The answers, by engine index.
    pub engines: Vec<Answer>,
}

/// Engine block hashes of a prompt, by tokens per block. Empty if the truth has none (SGLang).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BlockHashes(pub BTreeMap<u32, Vec<u64>>);

/// A LoRA adapter as given in the request.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Lora {
    /// The adapter's name.
    pub name: String,
    /// The adapter's number, which vLLM before 0.12 includes in block hashes.
    #[serde(default)]
    pub id: Option<i64>,
    /// Path from which the adapter was loaded.
    #[serde(default)]
    pub path: Option<String>,
}

/// One multimodal item of a prompt.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct MmItem {
    /// Content hash of the item.
    pub identifier: String,
    /// Position of the first placeholder token.
    pub offset: u32,
    /// Number of placeholder tokens.
    pub length: u32,
}

/// One engine's own answer to a query.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Answer {
    /// Number of tokens that the engine would reuse from its cache. vLLM never reuses a prompt's
    /// last token.
    pub hit_tokens: u64,
    /// Like `hit_tokens`, but including the last token (vLLM only).
    #[serde(default)]
    pub raw_hit_tokens: Option<u64>,
    /// For each cache group, one `0` or `1` per block hash: whether the block is cached, even if an
    /// earlier one is missing.
    #[serde(default)]
    pub present: Vec<String>,
    /// Like `present`, for the CPU tier, if the engine has one.
    #[serde(default)]
    pub present_cpu: Option<String>,
}

impl Query {
    /// Returns the prompt's engine block hashes for blocks of `block_size` tokens, or `None` if the
    /// truth has none.
    pub fn block_hashes_for(&self, block_size: u32) -> Option<&[u64]> {
        self.block_hashes.0.get(&block_size).map(Vec::as_slice)
    }
}

impl Answer {
    /// Returns the expected length of a prefix match in tokens: the hit including the last token.
    pub fn expected_tokens(&self) -> u64 {
        self.raw_hit_tokens.unwrap_or(self.hit_tokens)
    }

    /// Returns the length of the contiguous prefix cached on the CPU tier, in blocks of
    /// [`hash_block_size`](crate::recording::EngineHeader::hash_block_size) tokens; `None` for an
    /// engine without that tier.
    pub fn host_prefix(&self) -> Option<u64> {
        let present = self.present_cpu.as_ref()?;
        Some(present.bytes().take_while(|bit| *bit == b'1').count() as u64)
    }
}

/// Why the answers could not be read.
#[derive(Debug, Error)]
pub enum TruthError {
    /// The recording of the case cannot be read. Its header contains the block sizes, and the seed
    /// from which prompts are regenerated.
    #[error(transparent)]
    Recording(#[from] RecordingError),
    /// The file is missing or cannot be opened.
    #[error("cannot open truth {path}: {source}")]
    Open {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file ends inside a line or its gzip stream is damaged.
    #[error("truth {path}: line {line} cannot be unpacked: {source}")]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The line, from 1.
        line: usize,
        /// The decoder's error.
        source: io::Error,
    },
    /// A line is not a valid checkpoint.
    #[error("truth {path}, line {line}: {problem}")]
    BadLine {
        /// The file.
        path: PathBuf,
        /// The line, from 1.
        line: usize,
        /// The problem.
        problem: String,
    },
}

/// Iterator over the checkpoints of a case, by position. Ends after an error.
#[derive(Debug)]
pub struct Truth {
    path: PathBuf,
    input: BufReader<MultiGzDecoder<File>>,
    header: Header,
    line: usize,
    failed: bool,
}

impl Truth {
    /// Opens `CASE.truth.jsonl.gz`, and reads the header of `CASE.kvrec.gz` for the seed and the
    /// block sizes.
    ///
    /// # Errors
    /// If one of the two files cannot be read.
    pub fn open(case: &Path) -> Result<Self, TruthError> {
        let header = Recording::open_header(case)?;
        let path = case_file(case, ".truth.jsonl.gz");
        match File::open(&path) {
            Ok(file) => Ok(Self {
                input: BufReader::new(MultiGzDecoder::new(file)),
                path,
                header,
                line: 0,
                failed: false,
            }),
            Err(source) => Err(TruthError::Open { path, source }),
        }
    }

    fn read(&mut self) -> Result<Option<Checkpoint>, TruthError> {
        self.line += 1;
        let mut line = Vec::new();
        let got = (&mut self.input)
            .take(MAX_LINE_BYTES)
            .read_until(b'\n', &mut line);
        if let Err(source) = got {
            return Err(self.corrupt(source));
        }
        if line.is_empty() {
            return Ok(None);
        }
        if line.len() as u64 == MAX_LINE_BYTES && !line.ends_with(b"\n") {
            return Err(self.bad(format!("longer than {MAX_LINE_BYTES} bytes")));
        }
        let raw: RawCheckpoint =
            serde_json::from_slice(&line).map_err(|e| self.bad(e.to_string()))?;
        self.checkpoint(raw).map(Some)
    }

    fn checkpoint(&self, raw: RawCheckpoint) -> Result<Checkpoint, TruthError> {
        let engines = self.header.engines.len();
        let queries: Vec<Query> = raw
            .queries
            .into_iter()
            .enumerate()
            .map(|(at, query)| {
                if query.engines.len() != engines {
                    return Err(self.bad(format!(
                        "query {at} has {} answers, the recording has {engines} engines",
                        query.engines.len()
                    )));
                }
                self.query(query)
                    .map_err(|problem| self.bad(format!("query {at}: {problem}")))
            })
            .collect::<Result<_, _>>()?;
        if raw.next_seq.len() != engines {
            return Err(self.bad(format!(
                "next_seq has {} entries, the recording has {engines} engines",
                raw.next_seq.len()
            )));
        }
        Ok(Checkpoint {
            checkpoint: raw.checkpoint,
            label: raw.label,
            pos: raw.pos,
            next_seq: raw.next_seq,
            queries,
        })
    }

    fn query(&self, raw: RawQuery) -> Result<Query, String> {
        let tokens = match (raw.tokens, raw.prompt) {
            (Some(tokens), _) => tokens,
            (None, Some(spec)) => self.regenerate(&spec)?,
            (None, None) => return Err("neither tokens nor prompt".into()),
        };
        Ok(Query {
            tokens,
            lora: raw.lora,
            salt: raw.salt,
            mm: raw.mm,
            extra_key: raw.extra_key,
            kind: raw.kind,
            block_hashes: self.block_hashes(raw.block_hashes)?,
            engines: raw.engines,
        })
    }

    fn regenerate(&self, spec: &PromptSpec) -> Result<Vec<u32>, String> {
        let (Some(seed), Some(chunk)) = (self.header.seed, self.header.chunk) else {
            return Err(
                "the prompt cannot be regenerated, because the recording has no seed and chunk"
                    .into(),
            );
        };
        TokenRule { seed, chunk }
            .prompt(spec)
            .ok_or_else(|| format!("prompt longer than {MAX_PROMPT_TOKENS} tokens"))
    }

    fn block_hashes(&self, raw: Option<RawHashes>) -> Result<BlockHashes, String> {
        let mut out = BTreeMap::new();
        match raw {
            None => {}
            Some(RawHashes::List(hashes)) => {
                // A plain list uses the block size that all engines of the case share.
                let size = self.header.engines.first().map(|e| e.hash_block_size());
                out.insert(
                    size.ok_or("block_hashes without engines")?,
                    fold_all(hashes).map_err(|error| error.to_string())?,
                );
            }
            Some(RawHashes::ByBlockSize(map)) => {
                for (size, hashes) in map {
                    let size = size
                        .parse()
                        .map_err(|_| format!("block_hashes: {size:?} is not a block size"))?;
                    out.insert(size, fold_all(hashes).map_err(|error| error.to_string())?);
                }
            }
        }
        Ok(BlockHashes(out))
    }

    fn corrupt(&self, source: io::Error) -> TruthError {
        TruthError::Corrupt {
            path: self.path.clone(),
            line: self.line,
            source: match source.kind() {
                ErrorKind::UnexpectedEof => {
                    io::Error::new(ErrorKind::UnexpectedEof, "the file is truncated")
                }
                _ => source,
            },
        }
    }

    fn bad(&self, problem: String) -> TruthError {
        TruthError::BadLine {
            path: self.path.clone(),
            line: self.line,
            problem,
        }
    }
}

impl Iterator for Truth {
    type Item = Result<Checkpoint, TruthError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let item = self.read().transpose();
        self.failed = !matches!(item, Some(Ok(_)));
        item
    }
}
