//! `explain --prompts`: ranks what breaks the cache in a log of requests.
//!
//! The log is replayed against an unlimited cache, and every token that this cache would still
//! compute is accounted for. A *repeat* is text after a request's reusable prefix that an earlier
//! request also had. That request is its *partner*.
//!
//! ```text
//! records.rs   body.rs       turns.rs          tokenizer.rs   history.rs    causes.rs   report.rs
//! JSON values  the request   order, and each   tokens, or     prefixes      who is to   text and
//! of the file  in a value    previous turn     words.rs       and repeats   blame       JSON
//! ```

mod body;
mod causes;
#[cfg(test)]
mod causes_test;
#[cfg(test)]
mod formats_test;
mod history;
mod records;
mod report;
mod tokenizer;
mod turns;
mod words;

use anyhow::{Context, anyhow};
use futures_util::StreamExt;
use kvindex_demo::progress::progress_bar;
use kvindex_engines::Section;
use std::collections::BTreeMap;
use std::io::BufRead;
use std::process::ExitCode;

use super::changes::ComparedRequest;
use super::{ExplainArgs, text_width};
use crate::connect::with_client;
use crate::output::{self, Output};
use crate::{failure, prompt};
use causes::Analysis;
use records::{Record, Records};
use report::{BlockSize, ChangedSetting, Coverage, Numbering, Report, Unit};
use tokenizer::Tokenizer;

/// Concurrent `Tokenize` calls. The engines may be serving real traffic meanwhile.
const CALLS_IN_FLIGHT: usize = 4;
/// The rest of the log is skipped after an outage has cost this many consecutive requests.
const MAX_LOST_TO_OUTAGE: usize = 2 * CALLS_IN_FLIGHT;
/// The end of each error about the log's format.
const FORMAT_REMEDY: &str =
    r#"to convert the log with jq, see "Get a request log" in the debugging guide"#;

/// A request of the log.
struct LoggedRequest {
    /// The number by which the report names the request; see [`Numbering`].
    number: u64,
    /// The size of the request's record in the file.
    bytes: usize,
    fields: ComparedRequest,
}

/// The requests of a log, oldest first.
struct RequestLog {
    requests: Vec<LoggedRequest>,
    /// For each request, the position of the previous turn of its conversation.
    previous_turns: Vec<Option<usize>>,
    coverage: Coverage,
}

pub(super) fn run(args: &ExplainArgs, path: &str, format: Output) -> anyhow::Result<ExitCode> {
    let report = with_client(&args.server, async |client| {
        let file = prompt::open("--prompts", path)?;
        let tokenizer = Tokenizer::connect(args, &client).await?;
        let analysed = async {
            let log = RequestLog::read(file, args)?;
            log.analyse(&tokenizer).await
        };
        analysed.await.with_context(|| format!("--prompts: {path}"))
    })?;
    match format {
        Output::Json => output::json_line(&report)?,
        Output::Table => output::line(&report.text(text_width()))?,
    }
    match report.coverage.first_skipped() {
        Some(first) if !report.coverage.is_sufficient() => Err(anyhow!(
            "--prompts: over a tenth of {path} was not analysed, beginning with {first}"
        )),
        _ => Ok(ExitCode::SUCCESS),
    }
}

impl RequestLog {
    /// Reads a whole log. Fails if it has no request.
    fn read(file: Box<dyn BufRead>, args: &ExplainArgs) -> anyhow::Result<Self> {
        let mut records = Records::open(file)?;
        let mut parsed = Vec::new();
        while let Some(Record { line, bytes, json }) = records.next_record()? {
            let request = json.and_then(|json| body::request(json, args.prompt.api));
            parsed.push((line, bytes, request));
        }
        if records.is_vllm_log() {
            parsed.retain(|(_, _, request)| !request.as_ref().is_err_and(records::is_plain_text));
        }
        let shares_lines = parsed.windows(2).any(|pair| pair[0].0 == pair[1].0);
        let mut coverage = Coverage::new(if shares_lines {
            Numbering::Record
        } else {
            Numbering::Line
        });
        let mut requests = Vec::new();
        for (position, (line, bytes, request)) in (1..).zip(parsed) {
            let number = if shares_lines { position } else { line };
            coverage.add_record(bytes);
            match request {
                Ok(fields) => requests.push(LoggedRequest {
                    number,
                    bytes,
                    fields,
                }),
                Err(error) => coverage.skip(number, bytes, format!("{error}; {FORMAT_REMEDY}")),
            }
        }
        if requests.is_empty() {
            let problem = coverage.first_skipped();
            return Err(failure::usage(problem.unwrap_or("is empty".into())));
        }
        Ok(Self::in_order_of_turns(requests, coverage))
    }

    /// Reverses the requests if more of them continue a later request than an earlier one.
    fn in_order_of_turns(mut requests: Vec<LoggedRequest>, mut coverage: Coverage) -> Self {
        let mut fields: Vec<_> = requests.iter().map(|request| &request.fields).collect();
        let mut previous_turns = turns::previous_turns(&fields);
        let as_given = turns::evidence_for_order(&fields, &previous_turns);
        fields.reverse();
        let if_reversed = turns::previous_turns(&fields);
        if turns::evidence_for_order(&fields, &if_reversed) > as_given {
            requests.reverse();
            previous_turns = if_reversed;
            coverage.is_newest_first = true;
        }
        Self {
            requests,
            previous_turns,
            coverage,
        }
    }

    /// Tokenizes and compares the requests. Fails if none can be tokenized.
    async fn analyse(self, tokenizer: &Tokenizer<'_>) -> anyhow::Result<Report> {
        let Self {
            requests,
            previous_turns,
            mut coverage,
        } = self;
        let calls = requests.iter().map(|each| tokenizer.prompt(&each.fields));
        let mut results = futures_util::stream::iter(calls).buffered(CALLS_IN_FLIGHT);
        let progress = progress_bar(requests.len() as u64, "requests");
        let mut analysis = Analysis::new(&requests, &previous_turns);
        let mut block_sizes = BTreeMap::<String, BlockSize>::new();
        let mut first_error = None;
        let mut lost_to_outage = 0;
        for (position, request) in requests.iter().enumerate() {
            progress.inc(1);
            let result = if lost_to_outage < MAX_LOST_TO_OUTAGE {
                results.next().await
            } else {
                None
            };
            match result {
                Some(Ok(tokenized)) => {
                    lost_to_outage = 0;
                    if let Some(reason) = tokenized.estimate {
                        coverage.add_estimate(request.number, reason);
                    }
                    let prompt = &tokenized.prompt;
                    if !block_sizes.contains_key(&prompt.model) {
                        let size = tokenizer.block_size(prompt).await;
                        block_sizes.insert(prompt.model.clone(), size);
                    }
                    analysis.add(position, prompt, block_sizes[&prompt.model].tokens);
                }
                Some(Err(error)) => {
                    lost_to_outage += usize::from(failure::retry_pause(&error).is_some());
                    coverage.skip(request.number, request.bytes, failure::cause(&error));
                    let place = coverage.numbering.name(request.number);
                    first_error.get_or_insert(error.context(place));
                }
                None => coverage.skip(request.number, request.bytes, "the outage lasted".into()),
            }
        }
        progress.finish_and_clear();

        let mut account = analysis.finish();
        if let Some(error) = first_error.filter(|_| account.requests == 0) {
            return Err(error);
        }
        for cause in &mut account.causes {
            let [partner, request] = cause.example.map(|position| &requests[position].fields);
            if cause.second_change.is_some() && tokenizer.prints_tools_first(partner, request).await
            {
                causes::put_tools_first(cause, partner, request);
            }
        }
        let unit = tokenizer.unit(requests.iter().map(|request| &request.fields));
        if unit == Unit::Words {
            coverage.changed_setting = changed_setting(&requests, &previous_turns);
        }
        Ok(Report::new(account, unit, block_sizes, coverage))
    }
}

/// Returns the first setting that differs between two turns, and that a chat template may print.
fn changed_setting(
    requests: &[LoggedRequest],
    previous_turns: &[Option<usize>],
) -> Option<ChangedSetting> {
    requests
        .iter()
        .zip(previous_turns)
        .find_map(|(now, earlier)| {
            let earlier = &requests[(*earlier)?];
            let changes = kvindex_engines::changes(&earlier.fields.parts, &now.fields.parts);
            let field = changes
                .first()
                .filter(|it| it.section == Section::Settings)?
                .path
                .field();
            (!words::COUNTED_SETTINGS.contains(&field)).then_some(ChangedSetting {
                field,
                lines: [earlier.number, now.number],
            })
        })
}
