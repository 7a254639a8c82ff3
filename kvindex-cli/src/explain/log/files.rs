//! Reads the requests of a log's files. Of the other records, it keeps only a count.

use kvindex_engines::Api;
use std::io::BufRead;
use std::rc::Rc;

use super::coverage::{Coverage, Numbering, RecordCount, RecordPlace};
use super::records::{Record, RecordError, Records};
use super::{FORMAT_REMEDY, LoggedRequest, body};
use crate::explain::changes::TooManyParts;
use crate::failure;

/// Memory that a request takes for each byte of its record, up to the end of the analysis. Logs
/// take 1.2 to 3.5, and the rest is for the program itself.
const MEMORY_PER_BYTE: usize = 4;
/// Memory that a request takes whatever its size.
const MEMORY_PER_REQUEST: usize = 4 << 10;
/// Memory for each byte of the record that is being read, which is copied several times.
const PEAK_MEMORY_PER_BYTE: usize = 16;

/// The files that were read so far.
pub(super) struct LogFiles {
    /// The memory of the process.
    memory: usize,
    /// The estimated memory of the requests so far.
    used_memory: usize,
    requests: Vec<LoggedRequest>,
    coverage: Coverage,
    /// The lines that are no JSON. They count as skipped, unless the log is vLLM's.
    plain_text: RecordCount,
    is_vllm_log: bool,
}

impl LogFiles {
    /// Creates an empty log, which ends where its analysis would exceed `memory` bytes.
    pub(super) fn new(memory: usize) -> Self {
        Self {
            memory,
            used_memory: 0,
            requests: Vec::new(),
            coverage: Coverage::default(),
            plain_text: RecordCount::default(),
            is_vllm_log: false,
        }
    }

    /// Reads the file at `path`. With `is_named`, the places of its records have that path.
    pub(super) fn read(
        &mut self,
        file: Box<dyn BufRead>,
        path: &str,
        is_named: bool,
        api: Option<Api>,
    ) -> anyhow::Result<()> {
        if self.coverage.first_unread.is_some() {
            return Ok(());
        }
        let mut records = Records::open(file, self.memory / PEAK_MEMORY_PER_BYTE)?;
        let file = is_named.then(|| Rc::from(path));
        let place = |numbering, number| RecordPlace {
            file: file.clone(),
            numbering,
            number,
        };
        let mut requests = Vec::new();
        let mut numbering = Numbering::Line;
        let mut last_line = 0;
        let mut position = 0;
        while let Some(Record { line, bytes, json }) = records.next_record()? {
            position += 1;
            let request = match json {
                Ok(json) => body::request(json, api).map_err(|error| match error.downcast_ref() {
                    Some(TooManyParts) => error.to_string(),
                    None => format!("{error}; {FORMAT_REMEDY}"),
                }),
                Err(error @ RecordError::PlainText(_)) => {
                    self.plain_text
                        .add(&place(Numbering::Line, line), bytes, error);
                    continue;
                }
                Err(error) => Err(error.to_string()),
            };
            if std::mem::replace(&mut last_line, line) == line {
                numbering = Numbering::Record;
            }
            if request.is_ok() {
                self.used_memory += bytes * MEMORY_PER_BYTE + MEMORY_PER_REQUEST;
            }
            if self.used_memory > self.memory {
                let place = place(numbering, numbering.select(line, position));
                self.coverage.first_unread = Some(place.to_string());
                break;
            }
            self.coverage.add_record(bytes);
            match request {
                Ok(fields) => requests.push((line, position, bytes, fields)),
                Err(reason) => {
                    let place = place(numbering, numbering.select(line, position));
                    self.coverage.skipped.add(&place, bytes, reason);
                }
            }
        }
        for (line, position, bytes, fields) in requests {
            self.requests.push(LoggedRequest {
                place: place(numbering, numbering.select(line, position)),
                bytes,
                fields,
            });
        }
        if numbering == Numbering::Record {
            self.coverage.numbering = numbering;
        }
        self.is_vllm_log |= records.is_vllm_log();
        if records.is_cut() {
            self.coverage.cut_file.get_or_insert(path.to_owned());
        }
        Ok(())
    }

    /// Returns the requests in the order of the files. Fails if there is none.
    pub(super) fn finish(mut self) -> anyhow::Result<(Vec<LoggedRequest>, Coverage)> {
        if !self.is_vllm_log {
            self.coverage.add_invalid(self.plain_text);
        }
        if self.requests.is_empty() {
            let problem = self.coverage.skipped.first();
            return Err(failure::usage(problem.unwrap_or("is empty".into())));
        }
        Ok((self.requests, self.coverage))
    }
}
