//! Plays the recording from checkpoint to checkpoint. A checkpoint is a position at which the
//! engines' own answers were recorded. At each one, the demo waits until the node has applied the
//! events, sends all queries, and compares the answers.

use crate::progress::progress_bar;
use anyhow::{Context, bail};
use kvindex_client::v1;
use kvindex_emulator::recording::{Checkpoint, Header, Query, Record};

use super::ask::{self, DemoQuery, QueryMode};
use super::setup::{DemoSetup, ExpectedPosition};
use super::source::Case;
use super::tally::{Comparison, Tally};

/// Queries per call. The node's default limit is 256.
const QUERIES_PER_CALL: usize = 200;
/// Tokens per call, far below the node's limit on the size of a request.
const TOKENS_PER_CALL: usize = 2 << 20;
/// Queries to show at the end.
const SAMPLES: usize = 3;

/// Results of the comparison.
#[derive(Default)]
pub(super) struct CheckResults {
    /// Counts of all answers.
    pub(super) tally: Tally,
    /// Number of checkpoints.
    pub(super) checkpoints: u64,
    /// Some queries of the last checkpoint, with their answers.
    pub(super) samples: Vec<SampleQuery>,
}

/// A query and the node's answer to it.
pub(super) struct SampleQuery {
    /// The recorded query.
    pub(super) query: Query,
    /// The request to the node.
    pub(super) request: v1::MatchRequest,
    /// The node's response.
    pub(super) answer: v1::MatchResponse,
}

/// Plays the whole recording and sends all queries of all checkpoints.
pub(super) fn play_and_check(
    case: &mut Case,
    setup: &mut DemoSetup,
) -> anyhow::Result<CheckResults> {
    let recording = std::sync::Arc::clone(&case.recording);
    let bar = progress_bar(recording.records.len() as u64, "event batches");
    let mut restarts = RestartCounter::new(&recording.header);
    let mut checked = CheckResults::default();
    for checkpoint in &mut case.checkpoints {
        let checkpoint = checkpoint?;
        setup.play_until(checkpoint.pos, recording.records.len(), &bar)?;
        restarts.advance(&recording.records, checkpoint.pos);
        let label = format!("checkpoint {}", checkpoint.checkpoint);
        setup
            .wait_applied(&restarts.expected(&recording.header, &checkpoint))
            .context(label.clone())?;
        bar.set_message(label.clone());
        check(&recording.header, setup, &checkpoint, &mut checked).context(label)?;
    }
    bar.finish_and_clear();
    if checked.tally.get(QueryMode::Tokens).answers == 0 {
        bail!("the recording has no queries to check");
    }
    Ok(checked)
}

fn check(
    header: &Header,
    setup: &mut DemoSetup,
    checkpoint: &Checkpoint,
    checked: &mut CheckResults,
) -> anyhow::Result<()> {
    checked.checkpoints += 1;
    checked.samples.clear();
    let mut waiting = Vec::new();
    let mut tokens = 0;
    for (index, query) in checkpoint.queries.iter().enumerate() {
        waiting.extend(ask::build_queries(header, index, query));
        tokens += query.tokens.len();
        if waiting.len() > QUERIES_PER_CALL - 8 || tokens > TOKENS_PER_CALL {
            query_and_compare(
                header,
                setup,
                checkpoint,
                std::mem::take(&mut waiting),
                checked,
            )?;
            tokens = 0;
        }
    }
    query_and_compare(header, setup, checkpoint, waiting, checked)
}

fn query_and_compare(
    header: &Header,
    setup: &mut DemoSetup,
    checkpoint: &Checkpoint,
    demo_queries: Vec<DemoQuery>,
    checked: &mut CheckResults,
) -> anyhow::Result<()> {
    let mut rest = demo_queries.into_iter().peekable();
    while rest.peek().is_some() {
        let batch: Vec<DemoQuery> = rest.by_ref().take(QUERIES_PER_CALL).collect();
        let requests: Vec<_> = batch.iter().filter_map(|q| q.request.clone()).collect();
        let mut answers = setup.query_all_nodes(&requests)?.into_iter();
        for demo_query in batch {
            let answer = demo_query.request.as_ref().and_then(|_| answers.next());
            compare(header, checkpoint, demo_query, answer, checked);
        }
    }
    Ok(())
}

fn compare(
    header: &Header,
    checkpoint: &Checkpoint,
    demo_query: DemoQuery,
    answer: Option<v1::MatchResponse>,
    checked: &mut CheckResults,
) {
    let Some(query) = checkpoint.queries.get(demo_query.query) else {
        return;
    };
    for index in &demo_query.engines {
        let (Some(engine), Some(expected)) =
            (header.engines.get(*index), query.engines.get(*index))
        else {
            continue;
        };
        checked.tally.count(Comparison {
            mode: demo_query.mode,
            checkpoint: format!("{} ({})", checkpoint.checkpoint, checkpoint.label),
            query: demo_query.query,
            worker: engine.name.clone(),
            engine: demo_query.mode.engine_tokens(expected, engine),
            node: ask::node_answer(answer.as_ref(), &engine.name),
        });
    }
    let all = demo_query.engines.len() == header.engines.len();
    if let (QueryMode::Tokens, true, Some(request), Some(answer)) =
        (demo_query.mode, all, demo_query.request, answer)
    {
        keep_best(&mut checked.samples, query, request, answer);
    }
}

/// Keeps the prompts with the longest match, and of these the longest prompts.
fn keep_best(
    samples: &mut Vec<SampleQuery>,
    query: &Query,
    request: v1::MatchRequest,
    answer: v1::MatchResponse,
) {
    let rank = |query: &Query, answer: &v1::MatchResponse| {
        (
            answer.workers.first().map_or(0, |best| best.matched_tokens),
            query.tokens.len(),
        )
    };
    if samples.iter().any(|s| s.query.tokens == query.tokens) {
        return;
    }
    let new = rank(query, &answer);
    let index = samples
        .iter()
        .position(|s| rank(&s.query, &s.answer) < new)
        .unwrap_or(samples.len());
    if index < SAMPLES {
        samples.insert(
            index,
            SampleQuery {
                query: query.clone(),
                request,
                answer,
            },
        );
        samples.truncate(SAMPLES);
    }
}

/// Number of restarts of each engine, recognised by sequence numbers that start at 0 again.
struct RestartCounter {
    has_published: Vec<bool>,
    restarts: Vec<u64>,
    position: usize,
}

impl RestartCounter {
    fn new(header: &Header) -> Self {
        let engines = header.engines.len();
        Self {
            has_published: vec![false; engines],
            restarts: vec![0; engines],
            position: 0,
        }
    }

    fn advance(&mut self, records: &[Record], pos: usize) {
        for record in records.get(self.position..pos).unwrap_or(&[]) {
            let engine = record.engine as usize;
            if let (Some(has_published), Some(restarts)) = (
                self.has_published.get_mut(engine),
                self.restarts.get_mut(engine),
            ) {
                *restarts += u64::from(*has_published && record.seq == 0);
                *has_published = true;
            }
        }
        self.position = self.position.max(pos);
    }

    /// Returns, for each engine, the last event batch that the node must have applied at
    /// `checkpoint`. Omits engines that have sent nothing.
    fn expected(&self, header: &Header, checkpoint: &Checkpoint) -> Vec<ExpectedPosition> {
        let engines = header
            .engines
            .iter()
            .zip(&self.restarts)
            .zip(&checkpoint.next_seq);
        let sent = engines.filter_map(|((engine, restarts), next)| {
            let seq = next.checked_sub(1)?;
            Some(ExpectedPosition {
                worker: engine.name.clone(),
                generation: *restarts,
                seq,
            })
        });
        sent.collect()
    }
}
