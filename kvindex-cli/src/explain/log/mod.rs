//! `explain --prompts`: ranks what breaks the cache in a log of requests.
//!
//! The log is replayed against an unlimited cache, and every token that this cache would still
//! compute is accounted for. A *repeat* is text after a request's reusable prefix that an earlier
//! request also had. That request is its *partner*.
//!
//! ```text
//! files.rs       the requests of the log: `records.rs` finds JSON values, `body.rs` their request
//! turns.rs       the order of the requests, and each one's previous turn
//! tokenizer.rs   their tokens, or their words (`words.rs`)
//! history.rs     prefixes and repeats; `fixed_text.rs` finds what nearly all first turns repeat
//! causes.rs      what is to blame for them
//! report.rs      text and JSON, with what was not read (`coverage.rs`) or stays open (`doubts.rs`)
//! ```
//!
//! # Limits
//!
//! - The log is kept in memory. The command reads up to a quarter of the memory that it may use,
//!   and less if the requests are short. It then reports on that part, and exits with 1.
//! - A request with more than 4,096 messages and tools is skipped.
//! - A later turn is recognized if it keeps its previous turn's latest input, a part of that input,
//!   or three of its answers. Otherwise its repeats have no known cause.
//! - A client that renews the ids of its tool calls is recognized only while it appends. If it also
//!   trims its history, its turns are not linked.
//! - Applications that begin alike count as one. If each has its own fixed text, that is a repeat
//!   without a known cause. A document counts as fixed text if nearly all requests that begin with
//!   another document retrieve it.
//! - Fixed text is looked for only in first turns. So a short reminder that a client moves to each
//!   new question counts as new text. Requests whose few-shot examples differ count as later turns,
//!   and give no all-clear.
//! - For a hybrid model, the reusable share is only an upper bound. The report says so only if a
//!   node follows an engine of that model.
//! - Few-shot examples from the same pool as the questions can pass for turns of a conversation.
//! - The order of a log is taken from its conversations, and not from timestamps. A log that is
//!   only partly in order is not sorted.
//! - If one of several files is vLLM's log, lines that are no JSON are ignored in all of them.
//! - A logger that shortens or redacts texts hides the changes in them, and the command does not
//!   notice that.
//! - If the engines of one model have different block sizes, the report uses one of them.
//! - Words leave out Claude Code's billing line, as vLLM does. SGLang keeps that line, and only its
//!   own tokens show the loss.

mod body;
mod causes;
#[cfg(test)]
mod causes_test;
mod coverage;
mod doubts;
mod files;
mod fixed_text;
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
use kvindex_server::config::MemoryLimit;
use rustix::process::{Resource, getrlimit};
use std::collections::BTreeMap;
use std::process::ExitCode;

use super::changes::ComparedRequest;
use super::{ExplainArgs, text_width};
use crate::connect::with_client;
use crate::output::{self, Output};
use crate::{failure, prompt};
use causes::Analysis;
use coverage::{Coverage, RecordPlace};
use files::LogFiles;
use report::{CacheLayout, Report, Unit};
use tokenizer::Tokenizer;
use turns::Turn;

/// Concurrent `Tokenize` calls. The engines may be serving real traffic meanwhile.
const CALLS_IN_FLIGHT: usize = 4;
/// The rest of the log is skipped after an outage has cost this many consecutive requests.
const MAX_LOST_TO_OUTAGE: usize = 2 * CALLS_IN_FLIGHT;
/// The end of each error about the log's format.
const FORMAT_REMEDY: &str =
    r#"to convert the log with jq, see "Get a request log" in the debugging guide"#;

/// A request of the log.
struct LoggedRequest {
    place: RecordPlace,
    /// The size of the request's record in the file.
    bytes: usize,
    fields: ComparedRequest,
}

/// The requests of a log, oldest first.
struct RequestLog {
    requests: Vec<LoggedRequest>,
    /// Each request's place in its conversation.
    turns: Vec<Turn>,
    coverage: Coverage,
}

pub(super) fn run(args: &ExplainArgs, format: Output) -> anyhow::Result<ExitCode> {
    let has_several_files = args.prompts.len() > 1;
    let name = match &args.prompts[..] {
        [path] => path,
        _ => "the log",
    };
    let report = with_client(&args.server, async |client| {
        let mut files = LogFiles::new(usable_memory());
        for path in &args.prompts {
            let file = prompt::open("--prompts", path)?;
            let read = files.read(file, path, has_several_files, args.prompt.api);
            read.with_context(|| format!("--prompts: {path}"))?;
        }
        let tokenizer = Tokenizer::connect(args, &client).await?;
        let analysed = async { RequestLog::new(files)?.analyse(&tokenizer).await };
        analysed.await.with_context(|| format!("--prompts: {name}"))
    })?;
    match format {
        Output::Json => output::json_line(&report)?,
        Output::Table => output::line(&report.text(text_width()))?,
    }
    if let Some(place) = &report.coverage.first_unread {
        return Err(anyhow!(
            "--prompts: {name} does not fit into memory, and was not read from {place} on; split it, or give the command more memory"
        ));
    }
    match report.coverage.skipped.first() {
        Some(first) if !report.coverage.is_sufficient() => Err(anyhow!(
            "--prompts: over a tenth of {name} was not analysed, beginning with {first}"
        )),
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// Returns the lowest of the machine's memory, the control group's limit, and those of `ulimit`.
fn usable_memory() -> usize {
    let own_limits = [Resource::Data, Resource::As].map(|resource| getrlimit(resource).current);
    let machine = MemoryLimit::for_current_process().bytes;
    own_limits.into_iter().flatten().fold(machine, u64::min) as usize
}

impl RequestLog {
    /// Links the turns of a log. Reverses the requests if more of them continue a later request than
    /// an earlier one. Fails if there is no request.
    fn new(files: LogFiles) -> anyhow::Result<Self> {
        let (mut requests, mut coverage) = files.finish()?;
        let mut fields: Vec<_> = requests.iter().map(|request| &request.fields).collect();
        let mut previous_turns = turns::previous_turns(&fields);
        let as_given = turns::evidence_for_order(&fields, &previous_turns);
        fields.reverse();
        let if_reversed = turns::previous_turns(&fields);
        coverage.is_newest_first = turns::evidence_for_order(&fields, &if_reversed) > as_given;
        if coverage.is_newest_first {
            previous_turns = if_reversed;
        } else {
            fields.reverse();
        }
        let turns = turns::classify(&fields, &previous_turns);
        if coverage.is_newest_first {
            requests.reverse();
        }
        Ok(Self {
            requests,
            turns,
            coverage,
        })
    }

    /// Tokenizes and compares the requests. Fails if none can be tokenized.
    async fn analyse(self, tokenizer: &Tokenizer<'_>) -> anyhow::Result<Report> {
        let unit = tokenizer.unit(self.requests.iter().map(|request| &request.fields));
        let mut doubts: Vec<_> = doubts::missing_turns(&self).into_iter().collect();
        if unit == Unit::Words {
            doubts.extend(doubts::unseen_by_words(&self));
        }
        let Self {
            requests,
            turns,
            mut coverage,
        } = self;
        let calls = requests.iter().map(|each| tokenizer.prompt(&each.fields));
        let mut results = futures_util::stream::iter(calls).buffered(CALLS_IN_FLIGHT);
        let progress = progress_bar(requests.len() as u64, "requests");
        let mut analysis = Analysis::new(&requests, &turns);
        let mut layouts = BTreeMap::<String, CacheLayout>::new();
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
                        coverage
                            .estimated
                            .add(&request.place, request.bytes, reason);
                    }
                    let prompt = &tokenized.prompt;
                    if !layouts.contains_key(&prompt.model) {
                        let layout = tokenizer.cache_layout(prompt).await;
                        layouts.insert(prompt.model.clone(), layout);
                    }
                    analysis.add(position, prompt, layouts[&prompt.model].tokens);
                }
                Some(Err(error)) => {
                    lost_to_outage += usize::from(failure::retry_pause(&error).is_some());
                    coverage
                        .skipped
                        .add(&request.place, request.bytes, failure::cause(&error));
                    first_error.get_or_insert(error.context(request.place.to_string()));
                }
                None => coverage
                    .skipped
                    .add(&request.place, request.bytes, "the outage lasted"),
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
        for quote in account.quotes() {
            let request = &requests[quote.request].fields;
            quote.text = tokenizer.text(request, quote.tokens.clone()).await;
        }
        Ok(Report::new(account, unit, layouts, coverage, doubts))
    }
}
