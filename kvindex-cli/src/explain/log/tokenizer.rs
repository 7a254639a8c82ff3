//! Turns the requests of a log into tokens: by an engine behind the node, or else into words.

use kvindex_client::{Client, v1};
use kvindex_core::query::Tokens;
use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

use super::report::{CacheLayout, Unit};
use super::words;
use crate::explain::changes::ComparedRequest;
use crate::explain::{ExplainArgs, USUAL_BLOCK_SIZE, engine_block_size, explain};
use crate::failure::{self, Failure};
use crate::prompt::{PromptConverter, PromptInput, QueryPrompt};

/// A call is given up if no call has succeeded for this long since its first attempt.
const MAX_OUTAGE: Duration = Duration::from_secs(20);

/// The source of a log's tokens.
pub(super) struct Tokenizer<'a> {
    args: &'a ExplainArgs,
    /// `None` if words are counted.
    node: Option<TokenizingNode<'a>>,
}

struct TokenizingNode<'a> {
    client: &'a Client,
    converter: PromptConverter<'a>,
    retries: Retries,
}

impl<'a> Tokenizer<'a> {
    /// Uses the node. Counts words if the user named none, and none answers at the default address.
    pub(super) async fn connect(args: &'a ExplainArgs, client: &'a Client) -> anyhow::Result<Self> {
        let probe = v1::ListWorkersRequest {
            // No model has this name, so the response is short.
            model: Some("-".into()),
            ..v1::ListWorkersRequest::default()
        };
        if let Err(error) = client.list_workers(probe).await {
            let error = failure::from_call(args.server.address(), error);
            let is_no_node = error.downcast_ref().and_then(Failure::symptom).is_some();
            if is_no_node && args.server.is_named() {
                return Err(error);
            }
            if is_no_node {
                return Ok(Self::counting_words(args));
            }
        }
        let node = TokenizingNode {
            client,
            converter: args.prompt.converter(client, &args.server),
            retries: Retries::default(),
        };
        Ok(Self {
            args,
            node: Some(node),
        })
    }

    pub(super) fn counting_words(args: &'a ExplainArgs) -> Self {
        Self { args, node: None }
    }

    /// Returns what the figures of a log with these requests count.
    pub(super) fn unit<'r>(&self, mut requests: impl Iterator<Item = &'r ComparedRequest>) -> Unit {
        if self.node.is_some() || requests.all(|request| request.has_token_ids) {
            Unit::Tokens
        } else {
            Unit::Words
        }
    }

    pub(super) async fn prompt(&self, request: &ComparedRequest) -> anyhow::Result<QueryPrompt> {
        let Some(node) = &self.node else {
            return words::prompt(request, &self.args.prompt);
        };
        let call = || node.converter.message(PromptInput::Request(request.json()));
        node.retries.run(call).await
    }

    /// Returns the text of some tokens of a request; `None` if it cannot be had.
    pub(super) async fn text(
        &self,
        request: &ComparedRequest,
        tokens: Range<usize>,
    ) -> Option<String> {
        let Some(node) = &self.node else {
            return words::text(request, tokens);
        };
        let prompt = self.prompt(request).await.ok()?.prompt;
        let ids = Tokens::LeBytes(&prompt.token_ids_le).to_vec();
        let ids = ids.get(tokens.start..tokens.end.min(ids.len()))?;
        node.converter.text_of_tokens(&prompt.model, ids).await.ok()
    }

    /// Returns how the engines of a prompt's model cache it. The block size is that of
    /// `--block-size`, the engine's, or the usual one.
    pub(super) async fn cache_layout(&self, prompt: &v1::Prompt) -> CacheLayout {
        let mut response = None;
        if let Some(node) = &self.node {
            let without_flag = v1::Prompt {
                block_size: 0,
                ..prompt.clone()
            };
            let call = || explain(self.args, node.client, without_flag.clone());
            response = node.retries.run(call).await.ok();
        }
        let flag = Some(prompt.block_size as usize).filter(|size| *size > 0);
        let known = flag.or_else(|| engine_block_size(response.as_ref()?));
        CacheLayout {
            tokens: known.unwrap_or(USUAL_BLOCK_SIZE),
            is_assumed: known.is_none(),
            is_hybrid: response.is_some_and(|response| response.hybrid_model),
        }
    }

    /// Returns true if the tools end the common prefix of two requests whose system prompts differ
    /// too. The prefix then grows if `now` gets the tools of `earlier`.
    pub(super) async fn prints_tools_first(
        &self,
        earlier: &ComparedRequest,
        now: &ComparedRequest,
    ) -> bool {
        let compare = async {
            let earlier_prompt = self.prompt(earlier).await?.prompt;
            let common_bytes = |other: QueryPrompt| {
                let pairs = other.prompt.token_ids_le.iter();
                let pairs = pairs.zip(&earlier_prompt.token_ids_le);
                pairs.take_while(|(one, other)| one == other).count()
            };
            let as_sent = common_bytes(self.prompt(now).await?);
            let repaired = common_bytes(self.prompt(&now.with_tools_of(earlier)?).await?);
            anyhow::Ok(repaired > as_sent)
        };
        compare.await.unwrap_or(false)
    }
}

/// Repeats calls that failed because of the node or an engine, and not because of their request.
#[derive(Default)]
struct Retries {
    /// The time of the latest success. Under a rate limit, a call waits while the others succeed.
    last_success: Cell<Option<Instant>>,
}

impl Retries {
    async fn run<T, F>(&self, call: impl Fn() -> F) -> anyhow::Result<T>
    where
        F: Future<Output = anyhow::Result<T>>,
    {
        let first_attempt = Instant::now();
        loop {
            let error = match call().await {
                Ok(value) => {
                    self.last_success.set(Some(Instant::now()));
                    return Ok(value);
                }
                Err(error) => error,
            };
            let last_success = self.last_success.get().unwrap_or(first_attempt);
            let outage = first_attempt.max(last_success).elapsed();
            match failure::retry_pause(&error) {
                Some(pause) if outage + pause <= MAX_OUTAGE => tokio::time::sleep(pause).await,
                _ => return Err(error),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a call that is refused for `outage`. Returns the times of its attempts, in seconds, and
    /// whether it succeeded.
    async fn attempts(outage: Duration, retry_after: Option<Duration>) -> (Vec<u64>, bool) {
        let start = Instant::now();
        let times = std::cell::RefCell::new(Vec::new());
        let call = || async {
            times.borrow_mut().push(start.elapsed().as_secs());
            if start.elapsed() >= outage {
                return Ok(());
            }
            let refusal = kvindex_client::CallError::Refused {
                code: tonic::Code::ResourceExhausted,
                message: String::new(),
                retry_after,
            };
            Err(failure::from_call("node", refusal))
        };
        let result = Retries::default().run(call).await;
        (times.into_inner(), result.is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn call_is_repeated_after_the_nodes_pause_and_within_a_bound() {
        let pause = Some(Duration::from_secs(6));
        let short = Duration::from_secs(10);
        assert_eq!(attempts(short, pause).await, (vec![0, 6, 12], true));
        assert_eq!(
            attempts(Duration::MAX, pause).await,
            (vec![0, 6, 12, 18], false)
        );
        assert_eq!(attempts(short, None).await, (vec![0], false));
    }
}
