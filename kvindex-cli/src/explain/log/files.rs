//! Reads the requests of a log's files. Of the other records, it keeps only a count.

use kvindex_engines::Api;
use std::io::BufRead;
use std::rc::Rc;

use super::coverage::{Coverage, Numbering, RecordCount, RecordPlace};
use super::records::{Record, RecordError, Records};
use super::{FORMAT_REMEDY, LoggedRequest, body};
use crate::failure;

/// The files that were read so far.
#[derive(Default)]
pub(super) struct LogFiles {
    requests: Vec<LoggedRequest>,
    coverage: Coverage,
    /// The lines that are no JSON. They count as skipped, unless the log is vLLM's.
    plain_text: RecordCount,
    is_vllm_log: bool,
}

impl LogFiles {
    /// Reads the file at `path`. With `is_named`, the places of its records have that path.
    pub(super) fn read(
        &mut self,
        file: Box<dyn BufRead>,
        path: &str,
        is_named: bool,
        api: Option<Api>,
    ) -> anyhow::Result<()> {
        let mut records = Records::open(file)?;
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
                Ok(json) => {
                    body::request(json, api).map_err(|error| format!("{error}; {FORMAT_REMEDY}"))
                }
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
