//! Splits a log file into *records*: the JSON values at its top level, or in a top-level array.
//!
//! The layout does not matter, and the file may be compressed with gzip. After text that is no
//! JSON, reading resumes at the next line that is not indented further than that text. So one
//! damaged record costs no other, and its inner lines are not taken for records.

use anyhow::{Context, bail};
use flate2::bufread::MultiGzDecoder;
use kvindex_core::limits::MAX_PROMPT_TOKENS;
use kvindex_net::decode_text;
use serde::de::IgnoredAny;
use std::io::{BufRead, ErrorKind, Read};

use super::FORMAT_REMEDY;
use crate::explain::json::Json;

const GZIP_MAGIC: u8 = 0x1f;
/// The text before a request in vLLM's log (`log_request_body` in `request_logger.py`, 0.36).
const VLLM_MARKER: &str = " JSON body: ";
const READ_BYTES: usize = 1 << 20;
/// Size limit of a record or a line. No node tokenizes a request of this size.
const MAX_RECORD_BYTES: usize = 256 << 20;

/// One value of the log, or a stretch of text that is none.
pub(super) struct Record {
    /// The line on which the record begins, from 1.
    pub(super) line: u64,
    pub(super) bytes: usize,
    pub(super) json: Result<Json, RecordError>,
}

/// Why a record has no JSON value.
#[derive(Debug, thiserror::Error)]
pub(super) enum RecordError {
    /// Text without a request in vLLM's format. It may be an ordinary message in a program's log.
    #[error("is not valid JSON: {0}; {FORMAT_REMEDY}")]
    PlainText(String),
    #[error("is not valid JSON: {0}; {FORMAT_REMEDY}")]
    InvalidJson(String),
    #[error(
        "is not UTF-8; convert a log in GBK, Latin-1 or another encoding with `iconv -f NAME -t UTF-8`, and decompress any format but gzip"
    )]
    OtherEncoding,
    #[error("has over {MAX_PROMPT_TOKENS} tokens")]
    TooLong,
}

/// Reads records one by one. Only the current one is in memory.
pub(super) struct Records {
    input: Box<dyn Read>,
    buffer: Vec<u8>,
    max_bytes: usize,
    /// The position in `buffer` of the next unread byte.
    position: usize,
    line: u64,
    /// The bytes since the start of the line.
    column: usize,
    /// Whether the last record began like a value, but was none.
    follows_damage: bool,
    is_vllm_log: bool,
    is_cut: bool,
}

impl Records {
    /// Opens a file whose records have at most `max_bytes`.
    pub(super) fn open(mut file: Box<dyn BufRead>, max_bytes: usize) -> anyhow::Result<Self> {
        let is_gzip = file.fill_buf().context("cannot read it")?.first() == Some(&GZIP_MAGIC);
        Ok(Self {
            input: if is_gzip {
                Box::new(decode_text(MultiGzDecoder::new(file)))
            } else {
                Box::new(decode_text(file))
            },
            buffer: Vec::new(),
            max_bytes: max_bytes.min(MAX_RECORD_BYTES),
            position: 0,
            line: 1,
            column: 0,
            follows_damage: false,
            is_vllm_log: false,
            is_cut: false,
        })
    }

    /// Returns true if a record came from a line of vLLM's log.
    pub(super) fn is_vllm_log(&self) -> bool {
        self.is_vllm_log
    }

    /// Returns true if the file is compressed, and lacks its end.
    pub(super) fn is_cut(&self) -> bool {
        self.is_cut
    }

    /// Returns the next record. Fails only if the file cannot be read.
    pub(super) fn next_record(&mut self) -> anyhow::Result<Option<Record>> {
        if !self.skip_separators()? {
            return Ok(None);
        }
        let line = self.line;
        let (bytes, json) = match self.value_length()? {
            Ok(length) => {
                let json = parse(&self.unread()[..length]);
                self.advance(length);
                (length, json)
            }
            Err(error) => self.read_other_text(error)?,
        };
        Ok(Some(Record { line, bytes, json }))
    }

    /// Skips white space and the punctuation of top-level arrays. Returns false at the file's end.
    fn skip_separators(&mut self) -> anyhow::Result<bool> {
        loop {
            let start = self.find(0, |byte| !byte.is_ascii_whitespace())?;
            self.advance(start);
            let is_separator = match self.unread().first() {
                None => return Ok(false),
                Some(b',' | b']') => true,
                // An array of numbers is one prompt.
                Some(b'[') => {
                    let item = self.find(1, |byte| !byte.is_ascii_whitespace())?;
                    matches!(self.unread().get(item), Some(b'{' | b'[' | b'"' | b']'))
                }
                Some(_) => false,
            };
            if !is_separator {
                return Ok(true);
            }
            self.advance(1);
        }
    }

    /// Returns the length of the object, array or string that comes next, or why there is none.
    fn value_length(&mut self) -> anyhow::Result<Result<usize, String>> {
        if !matches!(self.unread().first(), Some(b'{' | b'[' | b'"')) {
            return Ok(Err("expected an object, an array or a string".into()));
        }
        // A record that is cut after `[` takes all further ones for its items, up to the file's
        // end. `IgnoredAny` would follow a run of those for each of them, but `Json` has a limit
        // on its depth.
        if std::mem::replace(&mut self.follows_damage, true) {
            let start = &self.unread()[..self.unread().len().min(READ_BYTES)];
            let mut values = serde_json::Deserializer::from_slice(start).into_iter::<Json>();
            if let Some(Err(error)) = values.next()
                && !error.is_eof()
                && !has_other_encoding(start)
            {
                return Ok(Err(without_position(&error)));
            }
        }
        let length = loop {
            let mut values = serde_json::Deserializer::from_slice(self.unread()).into_iter();
            match values.next() {
                Some(Ok(IgnoredAny)) => break values.byte_offset(),
                Some(Err(error)) if !error.is_eof() => return Ok(Err(without_position(&error))),
                _ if self.read_more()? => {}
                _ => return Ok(Err("the file ends inside it".into())),
            }
        };
        self.follows_damage = false;
        // This rejects the key in `"model": "m"`, and the start of `[17] INFO ready`.
        let next = self.find(length, |byte| byte != b' ')?;
        Ok(match self.unread().get(next) {
            None | Some(b'\n' | b'\r' | b'\t' | b',' | b']' | b'{' | b'[' | b'"') => Ok(length),
            Some(_) => Err("other text follows the value".into()),
        })
    }

    /// Reads text that begins with no value. Returns its length, and the request if it is a line of
    /// vLLM's log.
    fn read_other_text(
        &mut self,
        error: String,
    ) -> anyhow::Result<(usize, Result<Json, RecordError>)> {
        let mut end = self.find(0, |byte| byte == b'\n')?;
        let first_line = &self.unread()[..end];
        let json = match String::from_utf8_lossy(first_line).split_once(VLLM_MARKER) {
            _ if has_other_encoding(first_line) => Err(RecordError::OtherEncoding),
            Some((_, body)) => parse(body.as_bytes()),
            None => Err(RecordError::PlainText(error)),
        };
        self.is_vllm_log |= json.is_ok();
        while end < self.unread().len() {
            let text = self.find(end + 1, |byte| byte != b' ' && byte != b'\t')?;
            let is_indented = text - (end + 1) > self.column;
            if !is_indented && self.unread().get(text) != Some(&b'}') {
                break;
            }
            end = self.find(text, |byte| byte == b'\n')?;
        }
        self.advance(end);
        Ok((end, json))
    }

    fn unread(&self) -> &[u8] {
        &self.buffer[self.position..]
    }

    /// Returns the offset of the first unread byte from `start` on that is `wanted`, or that of the
    /// file's end.
    fn find(&mut self, mut start: usize, wanted: impl Fn(u8) -> bool) -> anyhow::Result<usize> {
        loop {
            let rest = &self.unread()[start..];
            if let Some(offset) = rest.iter().position(|byte| wanted(*byte)) {
                return Ok(start + offset);
            }
            start += rest.len();
            if !self.read_more()? {
                return Ok(start);
            }
        }
    }

    fn advance(&mut self, length: usize) {
        let passed = &self.buffer[self.position..][..length];
        self.column += length;
        if passed.contains(&b'\n') {
            for text in passed.split(|byte| *byte == b'\n').skip(1) {
                self.line += 1;
                self.column = text.len();
            }
        }
        self.position += length;
    }

    /// At least doubles the unread bytes, so that parsing a long value again takes linear time.
    /// Returns false at the file's end.
    fn read_more(&mut self) -> anyhow::Result<bool> {
        self.buffer.drain(..self.position);
        self.position = 0;
        let line = self.line;
        if self.buffer.len() > self.max_bytes {
            let limit = self.max_bytes >> 20;
            bail!("line {line}: has over {limit} MiB; {FORMAT_REMEDY}");
        }
        let wanted = self.buffer.len().max(READ_BYTES) as u64;
        let known = self.buffer.len();
        match (&mut self.input).take(wanted).read_to_end(&mut self.buffer) {
            // A program may still be writing the file. All text before the cut is valid.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                self.is_cut = true;
                self.input = Box::new(std::io::empty());
            }
            read => {
                read.with_context(|| format!("cannot read it after line {line}"))?;
            }
        }
        Ok(self.buffer.len() > known)
    }
}

/// Returns true if a text is not UTF-8. One that was merely cut inside a character still is.
fn has_other_encoding(text: &[u8]) -> bool {
    text.contains(&0) || str::from_utf8(text).is_err_and(|error| error.error_len().is_some())
}

fn parse(text: &[u8]) -> Result<Json, RecordError> {
    // Each item of a list takes 32 bytes, and is at least one token.
    let commas = || text.iter().filter(|byte| **byte == b',').count();
    if text.len() > MAX_PROMPT_TOKENS && commas() > MAX_PROMPT_TOKENS {
        return Err(RecordError::TooLong);
    }
    serde_json::from_slice(text).map_err(|error| {
        if has_other_encoding(text) {
            RecordError::OtherEncoding
        } else {
            RecordError::InvalidJson(without_position(&error))
        }
    })
}

/// Returns an error's text without its line and column, which count from the record's start.
fn without_position(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.split(" at line ").next().unwrap_or(&text).to_owned()
}
