//! The routing calls, which end within a deadline and return no errors.

use crate::client::Client;
use std::time::Duration;

use kvindex_proto::v1;

use crate::answer::Answer;
use crate::calls::{QuerySize, query_client};
use crate::error::CallError;
use crate::prompt::{PromptHashes, PromptTokens};

impl Client {
    /// Returns the length of the cached prefix of these tokens: in `lengths` for all workers, and
    /// in `workers` for the best 16, with their cache tiers and doubts (reasons why a match may be
    /// inexact).
    ///
    /// The call takes one round trip, sends 4 bytes for each token, and ends within the [routing
    /// timeout](crate::ClientConfig::routing_timeout). It reserves nothing, so cancelling it is
    /// safe.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, PromptTokens};
    /// # async fn example(client: Client) {
    /// let answer = client.match_tokens(&PromptTokens::new("llama", &[101, 102, 103])).await;
    /// match answer.workers().first() {
    ///     Some(best) => println!("{} has {} tokens, {}", best.worker_id, best.matched_tokens, best.trust_state()),
    ///     None => println!("route without the index"),
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// There is no error value. The answer is [`Answer::Unknown`] if no node answers in time or the
    /// query is rejected. If the query cannot match, for example because of a mistyped model, the
    /// response's `no_match` says why.
    pub async fn match_tokens(&self, prompt: &PromptTokens) -> Answer {
        self.match_prompt(best_and_lengths(prompt.into())).await
    }

    /// Like [`Client::match_tokens`], with the hashes of the prompt's blocks.
    ///
    /// The call sends 8 bytes for each block, and the node need not hash the prompt.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, PromptHashes};
    /// # async fn example(client: Client) {
    /// let prompt = PromptHashes::sequence("llama", 16, vec![0x4cf1, 0x77aa]);
    /// for stream in client.match_hashes(&prompt).await.lengths() {
    ///     println!("{} has {} tokens", stream.worker_id, stream.length.matched_tokens);
    /// }
    /// # }
    /// ```
    pub async fn match_hashes(&self, prompt: &PromptHashes) -> Answer {
        self.match_prompt(best_and_lengths(prompt.into())).await
    }

    /// Like [`Client::match_tokens`], with all options of a query: candidates, role, group, labels,
    /// tier, top k. Without `top_k`, the response has a detailed entry for every worker, so set it
    /// for a large fleet.
    ///
    /// ```no_run
    /// use kvindex_client::{Client, PromptTokens, v1::MatchRequest};
    ///
    /// # async fn ask(client: Client) {
    /// let prompt = PromptTokens::new("llama", &[1, 2, 3]);
    /// let request = MatchRequest { role: Some("decode".into()), top_k: Some(3), ..(&prompt).into() };
    /// let answer = client.match_prompt(request).await;
    /// # }
    /// ```
    pub async fn match_prompt(&self, mut request: v1::MatchRequest) -> Answer {
        request.will_report |= self.will_report();
        let size = QuerySize::from_requests([&request]);
        let call = |channel| {
            let mut query = query_client(channel, self.config.max_answer_bytes);
            let request = request.clone();
            async move { query.r#match(request).await }
        };
        match self.routing_call(size, call, response_age).await {
            Ok(response) => Answer::from_parts(Some(response), None),
            Err(error) => Answer::unknown(error),
        }
    }

    /// Sends many queries in one call. Returns one answer for each, in the same order.
    ///
    /// All queries share one routing timeout. If the call fails, each answer is
    /// [`Answer::Unknown`]; an invalid query affects only its own answer.
    ///
    /// One round trip. The node takes about as long as for the same queries one by one, so a large
    /// batch may need a longer routing timeout.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, PromptTokens};
    /// # async fn example(client: Client) {
    /// let prompts = [PromptTokens::new("llama", &[1, 2, 3]), PromptTokens::new("llama", &[4, 5, 6])];
    /// let answers = client.match_batch(prompts.iter().map(Into::into).collect()).await;
    /// assert_eq!(answers.len(), 2);
    /// # }
    /// ```
    #[must_use = "each answer may be `Unknown`"]
    pub async fn match_batch(&self, mut requests: Vec<v1::MatchRequest>) -> Vec<Answer> {
        let query_count = requests.len();
        requests
            .iter_mut()
            .for_each(|request| request.will_report |= self.will_report());
        let size = QuerySize::from_requests(&requests);
        let request = v1::MatchBatchRequest { requests };
        let call = |channel| {
            let mut query = query_client(channel, self.config.max_answer_bytes);
            let request = request.clone();
            async move { query.match_batch(request).await }
        };
        let failed = match self.routing_call(size, call, oldest_age).await {
            Ok(response) if response.results.len() == query_count => {
                return response
                    .results
                    .into_iter()
                    .map(|result| Answer::from_parts(result.response, result.error))
                    .collect();
            }
            Ok(response) => CallError::Refused {
                code: tonic::Code::Internal,
                message: format!(
                    "the node returned {} answers to {query_count} queries",
                    response.results.len()
                ),
            },
            Err(error) => error,
        };
        vec![Answer::unknown(failed); query_count]
    }
}

fn best_and_lengths(request: v1::MatchRequest) -> v1::MatchRequest {
    v1::MatchRequest {
        top_k: Some(16),
        lengths: true,
        ..request
    }
}

/// Returns how far behind the node's index may have been when it answered, or `None` if that is
/// unknown.
fn response_age(response: &v1::MatchResponse) -> Option<Duration> {
    age_of_freshness(response.freshness.as_ref())
}

pub(crate) fn age_of_freshness(freshness: Option<&v1::Freshness>) -> Option<Duration> {
    match freshness {
        // Every node sends `freshness`. If it is missing, assume that the answer is fresh.
        None => Some(Duration::ZERO),
        Some(freshness) => freshness.age_ms.map(Duration::from_millis),
    }
}

fn oldest_age(response: &v1::MatchBatchResponse) -> Option<Duration> {
    let answers = response
        .results
        .iter()
        .filter_map(|result| result.response.as_ref());
    answers
        .map(response_age)
        .try_fold(Duration::ZERO, |oldest, age| age.map(|age| age.max(oldest)))
}
