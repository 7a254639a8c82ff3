//! Admin calls. Unlike routing calls, they return errors.

use kvindex_proto::v1;
use kvindex_proto::v1::ingest_service_client::IngestServiceClient;
use tonic::Streaming;

use crate::calls::RetryRule;
use crate::client::Client;
use crate::error::CallError;

/// A stream of index changes from one node. Created by [`Client::watch`].
#[derive(Debug)]
#[must_use = "dropping it ends the watch"]
pub struct Watcher {
    events: Streaming<v1::WatchResponse>,
}

impl Watcher {
    /// Returns the next change, or `None` when the node ends the stream, for example because it
    /// shuts down.
    ///
    /// It waits while there are no changes, and makes no further call to the node.
    ///
    /// ```no_run
    /// # use kvindex_client::{CallError, Watcher};
    /// # async fn example(mut watcher: Watcher) -> Result<(), CallError> {
    /// while let Some(change) = watcher.next().await? {
    ///     println!("{}: {}", change.worker_id, change.kind());
    /// }
    /// println!("the node has ended the watch");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the connection is lost.
    pub async fn next(&mut self) -> Result<Option<v1::WatchResponse>, CallError> {
        self.events
            .message()
            .await
            .map_err(|status| CallError::from_status(&status))
    }
}

impl Client {
    /// Returns where each worker's match ends, and why.
    ///
    /// One round trip. The node matches the prompt, and also searches its recent removals and the
    /// model's other namespaces. Use it to diagnose a miss, not for each request.
    ///
    /// ```no_run
    /// use kvindex_client::{CallError, Client, PromptTokens, v1::ExplainRequest};
    ///
    /// # async fn why(client: Client) -> Result<(), CallError> {
    /// let prompt = PromptTokens::new("llama", &[1, 2, 3]);
    /// let request = ExplainRequest { prompt: Some(prompt.message().clone()), ..ExplainRequest::default() };
    /// for worker in client.explain(request).await?.workers {
    ///     println!("{}", worker.detail);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the node does not answer in time, or it rejects the prompt.
    pub async fn explain(
        &self,
        request: v1::ExplainRequest,
    ) -> Result<v1::ExplainResponse, CallError> {
        let max_bytes = self.config.max_answer_bytes;
        let call = |channel| {
            let request = request.clone();
            async move {
                crate::calls::query_client(channel, max_bytes)
                    .explain(request)
                    .await
            }
        };
        self.admin(RetryRule::Always, call).await
    }

    /// Tokenizes a request or a text on one of the model's engines, and returns a prompt for use in
    /// queries.
    ///
    /// It takes one round trip to a node, which waits for the engine. A node runs at most eight
    /// such calls of one account at once, and refuses the others. So a router must be able to
    /// schedule a request without its token ids, and a router with heavy traffic should call the
    /// engines directly to tokenize.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, v1};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let body = r#"{"model": "llama", "messages": [{"role": "user", "content": "Hello"}]}"#;
    /// let request = v1::TokenizeRequest { request: body.into(), ..Default::default() };
    /// let prompt = client.tokenize(request).await?.prompt;
    /// let (choice, reservation) = client.schedule(v1::ScheduleRequest { prompt, ..Default::default() }).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the model is unknown, or its engines do not render the request.
    pub async fn tokenize(
        &self,
        request: v1::TokenizeRequest,
    ) -> Result<v1::TokenizeResponse, CallError> {
        let max_bytes = self.config.max_answer_bytes;
        let call = |channel| {
            let request = request.clone();
            async move {
                crate::calls::query_client(channel, max_bytes)
                    .tokenize(request)
                    .await
            }
        };
        self.admin(RetryRule::Always, call).await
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
            async move {
                crate::calls::query_client(channel, max_bytes)
                    .list_workers(request)
                    .await
            }
        };
        self.admin(RetryRule::Always, call).await
    }

    /// Returns the prefixes that the node was queried for most often.
    ///
    /// # Errors
    /// If no node is reachable, the node does not answer in time, or the limit is too large.
    pub async fn hot_prefixes(
        &self,
        request: v1::HotPrefixesRequest,
    ) -> Result<v1::HotPrefixesResponse, CallError> {
        let max_bytes = self.config.max_answer_bytes;
        let call = |channel| {
            let request = request.clone();
            async move {
                crate::calls::query_client(channel, max_bytes)
                    .hot_prefixes(request)
                    .await
            }
        };
        self.admin(RetryRule::Always, call).await
    }

    /// Registers a worker. Registering the same definition again succeeds, so the call is retried
    /// at another node if one fails.
    ///
    /// ```no_run
    /// use kvindex_client::{CallError, Client, v1::RegisterRequest};
    ///
    /// # async fn register(client: Client) -> Result<(), CallError> {
    /// // The node asks the engine for everything else.
    /// let worker = RegisterRequest { address: Some("10.0.0.7:8000".into()), ..RegisterRequest::default() };
    /// client.register(worker).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the node does not answer in time, the definition is invalid, or it
    /// differs from the registered one and `replace` is not set.
    pub async fn register(
        &self,
        request: v1::RegisterRequest,
    ) -> Result<v1::RegisterResponse, CallError> {
        let call = |channel| {
            let request = request.clone();
            async move { IngestServiceClient::new(channel).register(request).await }
        };
        self.admin(RetryRule::Always, call).await
    }

    /// Removes a worker and all its blocks from the index. Returns false if the worker was not
    /// registered.
    ///
    /// ```no_run
    /// # use kvindex_client::Client;
    /// # async fn example(client: Client) -> Result<(), kvindex_client::CallError> {
    /// if !client.unregister("vllm-0").await? {
    ///     println!("vllm-0 was not registered");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable or the node does not answer in time.
    pub async fn unregister(&self, worker_id: impl Into<String>) -> Result<bool, CallError> {
        let request = v1::UnregisterRequest {
            worker_id: worker_id.into(),
        };
        let call = |channel| {
            let request = request.clone();
            async move { IngestServiceClient::new(channel).unregister(request).await }
        };
        // Retry only if the call was never sent: repeating a call that took effect would return
        // false.
        Ok(self.admin(RetryRule::IfUnsent, call).await?.removed)
    }

    /// Removes all blocks of a worker whose engine dropped its cache without an event. Returns
    /// their number.
    ///
    /// ```no_run
    /// # use kvindex_client::Client;
    /// # async fn example(client: Client) -> Result<(), kvindex_client::CallError> {
    /// let blocks = client.clear("vllm-0").await?;
    /// println!("removed {blocks} blocks");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the node does not answer in time, or the worker is not registered.
    pub async fn clear(&self, worker_id: impl Into<String>) -> Result<u64, CallError> {
        let request = v1::ClearRequest {
            worker_id: worker_id.into(),
        };
        let call = |channel| {
            let request = request.clone();
            async move { IngestServiceClient::new(channel).clear(request).await }
        };
        // Retry only if the call was never sent: repeating it would also remove blocks that were
        // stored in the meantime.
        Ok(self.admin(RetryRule::IfUnsent, call).await?.blocks)
    }

    /// Drains a worker, so that routers send it no new requests. Its blocks stay in the index.
    /// Returns false if it was already drained.
    ///
    /// ```no_run
    /// # use kvindex_client::Client;
    /// # async fn example(client: Client) -> Result<(), kvindex_client::CallError> {
    /// client.drain("vllm-0").await?;
    /// // Wait until its requests have ended, and service the engine.
    /// client.undrain("vllm-0").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the node does not answer in time, or the worker is not registered.
    pub async fn drain(&self, worker_id: impl Into<String>) -> Result<bool, CallError> {
        self.set_drained(v1::DrainRequest {
            worker_id: worker_id.into(),
            undrain: false,
        })
        .await
    }

    /// Lets routers use a drained worker again. Returns false if it was not drained.
    ///
    /// # Errors
    /// As for [`Self::drain`].
    pub async fn undrain(&self, worker_id: impl Into<String>) -> Result<bool, CallError> {
        self.set_drained(v1::DrainRequest {
            worker_id: worker_id.into(),
            undrain: true,
        })
        .await
    }

    async fn set_drained(&self, request: v1::DrainRequest) -> Result<bool, CallError> {
        let call = |channel| {
            let request = request.clone();
            async move { IngestServiceClient::new(channel).drain(request).await }
        };
        // Retry only if the call was never sent: repeating a call that took effect would return
        // false.
        Ok(self.admin(RetryRule::IfUnsent, call).await?.changed)
    }

    /// Publishes one event batch of an engine that has no ZeroMQ publisher. A batch is applied
    /// exactly once, so the call is retried at another node if one fails.
    ///
    /// One round trip, which ends when the batch is applied. In a cluster, that includes its
    /// replication to a majority of the voters.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, v1};
    /// # async fn example(client: Client) -> Result<(), kvindex_client::CallError> {
    /// # let payload = Vec::<u8>::new();
    /// // `payload` is one batch in the engine's own MessagePack encoding.
    /// let batch = v1::PublishRequest {
    ///     worker_id: "vllm-0".into(),
    ///     generation: 1,
    ///     seq: 0,
    ///     payload: payload.into(),
    ///     ..Default::default()
    /// };
    /// client.publish(batch).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the node does not answer in time, the worker is not registered, or
    /// the batch is not the next in sequence for the worker's data-parallel rank.
    pub async fn publish(
        &self,
        request: v1::PublishRequest,
    ) -> Result<v1::PublishResponse, CallError> {
        let call = |channel| {
            let request = request.clone();
            async move { IngestServiceClient::new(channel).publish(request).await }
        };
        self.admin(RetryRule::Always, call).await
    }

    /// Watches the changes of one node, starting when this call returns. The stream ends with the
    /// node; [`Client::follow`] continues at another one.
    ///
    /// Opening takes one round trip. The node then sends one message for each change that the
    /// request selects.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, v1};
    /// # async fn example(client: Client) -> Result<(), kvindex_client::CallError> {
    /// let mut watcher = client.watch(v1::WatchRequest::default()).await?;
    /// while let Some(change) = watcher.next().await? {
    ///     println!("{}: {}", change.worker_id, change.kind());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the node does not answer in time, or it has too many watchers.
    pub async fn watch(&self, request: v1::WatchRequest) -> Result<Watcher, CallError> {
        let (events, _) = self.open_watch(&request).await?;
        Ok(Watcher { events })
    }
}
