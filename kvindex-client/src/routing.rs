//! The calls of a router that chooses engines by itself.

use crate::client::Client;
use std::time::Duration;

use kvindex_proto::v1;

use crate::answer::Answer;
use crate::calls::query_client;
use crate::error::CallError;
use crate::limits::CallLimits;

impl Client {
    /// Returns how much of a prompt each worker has cached: every worker's match in short form, and
    /// the best 16 in detail.
    ///
    /// Pass the result of [`tokenize`](Self::tokenize), a [`PromptTokens`](crate::PromptTokens) or
    /// a [`PromptHashes`](crate::PromptHashes). For filters and other options, pass a
    /// [`v1::MatchRequest`].
    ///
    /// The call takes one round trip. Its [timeout](crate::ClientConfig::with_routing_timeout)
    /// grows with the prompt, from 20 to 500 ms. It reserves nothing, so cancelling it is safe.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, PromptTokens, v1::MatchRequest};
    /// # async fn example(client: Client) {
    /// let prompt = PromptTokens::new("llama", &[101, 102, 103]).with_cache_salt("team-a");
    /// let answer = client.match_prompt(&prompt).await;
    /// let cached_tokens = answer.worker("10.0.0.7:8000").map(|worker| worker.matched_tokens);
    ///
    /// let only_decode = MatchRequest { role: Some("decode".into()), ..(&prompt).into() };
    /// let answer = client.match_prompt(only_decode).await;
    /// # }
    /// ```
    ///
    /// # Errors
    /// There is no error value. The answer is [`Answer::Unknown`] if no node answers in time or the
    /// query is rejected. If the query cannot match, for example because of a mistyped model, the
    /// response's `no_match` says why.
    pub async fn match_prompt(&self, request: impl Into<v1::MatchRequest>) -> Answer {
        let mut request = request.into();
        request.will_report |= self.will_report();
        let limits = CallLimits::for_queries(std::slice::from_ref(&request));
        let call = |channel| {
            let mut query = query_client(channel, self.config.max_answer_bytes);
            let request = request.clone();
            async move { query.r#match(request).await }
        };
        match self.routing_call(limits, call, response_age).await {
            Ok(response) => Answer::from_parts(Some(response), None),
            Err(error) => Answer::unknown(error),
        }
    }

    /// Sends many queries in one call. Returns one answer for each, in the same order.
    ///
    /// The timeout is that of one prompt with all their tokens. If the call fails, each answer is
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
        let limits = CallLimits::for_queries(&requests);
        let request = v1::MatchBatchRequest { requests };
        let call = |channel| {
            let mut query = query_client(channel, self.config.max_answer_bytes);
            let request = request.clone();
            async move { query.match_batch(request).await }
        };
        let failed = match self.routing_call(limits, call, oldest_age).await {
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
                retry_after: None,
            },
            Err(error) => error,
        };
        vec![Answer::unknown(failed); query_count]
    }

    /// Has one of the model's engines tokenize a request. Pass the request's JSON body, or a
    /// [`v1::TokenizeRequest`]. The result also has the request's adapter, cache salt and images,
    /// so pass all of it to [`match_prompt`](Self::match_prompt).
    ///
    /// The call takes one round trip to a node, which waits for the engine, and ends within the
    /// [admin timeout](crate::ClientConfig::with_admin_timeout). A node runs 32 such calls of one
    /// client at once, and lets 128 more wait for up to 1 s. The engine later tokenizes the request
    /// again, so a router with heavy traffic should bring its own token ids.
    ///
    /// ```no_run
    /// # async fn example(client: kvindex_client::Client) {
    /// let body = r#"{"model": "llama", "messages": [{"role": "user", "content": "Hello"}]}"#;
    /// match client.tokenize(body).await {
    ///     Ok(prompt) => println!("{:?}", client.match_prompt(prompt).await.workers()),
    ///     Err(error) => println!("route by load alone: {error}"),
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the model is unknown, or its engines do not render the request.
    /// Fails at once while all nodes are known to be down.
    pub async fn tokenize(
        &self,
        request: impl Into<v1::TokenizeRequest>,
    ) -> Result<v1::TokenizeResponse, CallError> {
        let request = request.into();
        let max_bytes = self.config.max_answer_bytes;
        let call = |channel| {
            let request = request.clone();
            async move { query_client(channel, max_bytes).tokenize(request).await }
        };
        self.engine_call(call).await
    }

    /// Returns the registered workers with their event streams.
    ///
    /// The response grows with the number of streams, so do not call it for each request.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, v1};
    /// # async fn example(client: Client) -> Result<(), kvindex_client::CallError> {
    /// for worker in client.list_workers(v1::ListWorkersRequest::default()).await?.workers {
    ///     println!("{}", worker.worker_id);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable or the node does not answer in time.
    pub async fn list_workers(
        &self,
        request: v1::ListWorkersRequest,
    ) -> Result<v1::ListWorkersResponse, CallError> {
        let max_bytes = self.config.max_answer_bytes;
        let call = |channel| {
            let request = request.clone();
            async move { query_client(channel, max_bytes).list_workers(request).await }
        };
        self.admin_read(call, list_age).await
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

fn list_age(response: &v1::ListWorkersResponse) -> Option<Duration> {
    let mut shards = response
        .list_version
        .iter()
        .flat_map(|version| &version.shards);
    let oldest_ms = shards.try_fold(0, |oldest, shard| Some(shard.age_ms?.max(oldest)));
    oldest_ms.map(Duration::from_millis)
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
