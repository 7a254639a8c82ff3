//! The calls of the feature `admin`: diagnosis, workers and their events, watches and the cluster.

pub(crate) mod cluster;
pub(crate) mod watch;

use kvindex_proto::v1;
use kvindex_proto::v1::ingest_service_client::IngestServiceClient;
use kvindex_proto::v1::traffic_service_client::TrafficServiceClient;

use crate::calls::{RetryRule, query_client};
use crate::client::Client;
use crate::error::CallError;
use crate::routing::age_of_freshness;

impl Client {
    /// Returns where each worker's match ends, and why.
    ///
    /// One round trip. The node matches the prompt, and also searches its recent removals and the
    /// model's other namespaces. Use it to diagnose a miss, not for each request.
    ///
    /// ```no_run
    /// use kvindex_client::{CallError, Client, PromptTokens};
    ///
    /// # async fn why(client: Client) -> Result<(), CallError> {
    /// let prompt = PromptTokens::new("llama", &[1, 2, 3]);
    /// for worker in client.explain(&prompt).await?.workers {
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
        request: impl Into<v1::ExplainRequest>,
    ) -> Result<v1::ExplainResponse, CallError> {
        let request = request.into();
        let max_bytes = self.config.max_answer_bytes;
        let call = |channel| {
            let request = request.clone();
            async move { query_client(channel, max_bytes).explain(request).await }
        };
        let age = |response: &v1::ExplainResponse| age_of_freshness(response.freshness.as_ref());
        self.admin_read(call, age).await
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
            async move { query_client(channel, max_bytes).hot_prefixes(request).await }
        };
        self.admin(RetryRule::Always, call).await
    }

    /// Explains the hit rate of each model, for the queries of all nodes.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, v1};
    /// # async fn example(client: Client) -> Result<(), kvindex_client::CallError> {
    /// let last_hour = v1::HitsRequest { minutes: 60, ..Default::default() };
    /// for model in client.hits(last_hour).await?.models {
    ///     println!("{}: {}", model.model, model.summary);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the node does not answer in time, or `minutes` is too large.
    pub async fn hits(&self, request: v1::HitsRequest) -> Result<v1::HitsResponse, CallError> {
        let max_bytes = self.config.max_answer_bytes;
        let call = |channel| {
            let request = request.clone();
            async move { query_client(channel, max_bytes).hits(request).await }
        };
        self.admin(RetryRule::Always, call).await
    }

    /// Returns each model's statistics for the last few minutes: hit rate, time to first token,
    /// errors and waiting requests.
    ///
    /// ```no_run
    /// # async fn example(client: kvindex_client::Client) -> Result<(), kvindex_client::CallError> {
    /// let total = client.traffic(Default::default()).await?.total.unwrap_or_default();
    /// println!("hit rate: {:?}", total.summary.unwrap_or_default().hit_rate);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the node does not answer in time, or `minutes` is too large.
    pub async fn traffic(
        &self,
        request: v1::TrafficRequest,
    ) -> Result<v1::TrafficResponse, CallError> {
        let max_bytes = self.config.max_answer_bytes;
        let call = |channel| {
            let mut service =
                TrafficServiceClient::new(channel).max_decoding_message_size(max_bytes);
            let request = request.clone();
            async move { service.traffic(request).await }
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
}
