//! Compares the nodes' answers with the engines' own at the end of a test, in the same way as
//! `kvindex demo`.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use kvindex_client::v1;
use kvindex_client::v1::query_service_client::QueryServiceClient;
use kvindex_emulator::recording::{Baseline, Checkpoint, Header};
use kvindex_faults::cluster::Channel;
use tonic::Code;

use kvindex_demo::check::ask;
use kvindex_demo::check::tally::{Comparison, Tally};
use kvindex_demo::check::verdict::Verdict;

/// Maximum time that a node may reject queries as overloaded, and the pause between attempts.
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const QUERIES_PER_CALL: usize = 100;
/// A batch of answers can exceed the default limit of gRPC clients, 4 MiB.
const MAX_ANSWER_BYTES: usize = 64 << 20;

/// Sends a node all queries of a checkpoint and compares the answers.
pub(crate) async fn compare(
    node: Channel,
    header: &Header,
    checkpoint: &Checkpoint,
) -> anyhow::Result<Verdict> {
    let mut client = QueryServiceClient::new(node).max_decoding_message_size(MAX_ANSWER_BYTES);
    let mut tally = Tally::default();
    let queries = checkpoint.queries.iter().enumerate();
    let build_queries: Vec<_> = queries
        .flat_map(|(place, query)| ask::build_queries(header, place, query))
        .collect();
    let mut build_queries = build_queries.into_iter().peekable();
    while build_queries.peek().is_some() {
        let some: Vec<_> = build_queries.by_ref().take(QUERIES_PER_CALL).collect();
        let requests: Vec<_> = some
            .iter()
            .filter_map(|question| question.request.clone())
            .collect();
        let asked = requests.len();
        let results = query_with_retries(&mut client, v1::MatchBatchRequest { requests })
            .await?
            .results;
        if results.len() != asked || results.iter().any(|result| result.response.is_none()) {
            bail!("the node rejected a query");
        }
        let mut answers = results.into_iter().filter_map(|result| result.response);
        for question in some {
            let answer = question.request.as_ref().and_then(|_| answers.next());
            count(header, checkpoint, &question, answer.as_ref(), &mut tally);
        }
    }
    Ok(Verdict::from_tally(
        &tally,
        Baseline::for_case(&header.case),
    ))
}

/// Retries queries that an overloaded node rejects.
async fn query_with_retries(
    client: &mut QueryServiceClient<Channel>,
    batch: v1::MatchBatchRequest,
) -> anyhow::Result<v1::MatchBatchResponse> {
    let began = Instant::now();
    loop {
        match client.match_batch(batch.clone()).await {
            Ok(answer) => return Ok(answer.into_inner()),
            Err(status)
                if status.code() == Code::ResourceExhausted
                    && began.elapsed() < OVERLOAD_TIMEOUT =>
            {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            Err(status) => return Err(status).context("match batch"),
        }
    }
}

fn count(
    header: &Header,
    checkpoint: &Checkpoint,
    question: &ask::DemoQuery,
    answer: Option<&v1::MatchResponse>,
    tally: &mut Tally,
) {
    let Some(query) = checkpoint.queries.get(question.query) else {
        return;
    };
    for index in &question.engines {
        let (Some(engine), Some(own)) = (header.engines.get(*index), query.engines.get(*index))
        else {
            continue;
        };
        tally.count(Comparison {
            mode: question.mode,
            checkpoint: checkpoint.checkpoint.to_string(),
            query: question.query,
            worker: engine.name.clone(),
            engine: question.mode.engine_tokens(own, engine),
            node: ask::node_answer(answer, &engine.name),
        });
    }
}
