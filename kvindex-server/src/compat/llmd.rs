//! API of llm-d's pod scores. Prompts arrive as text and are tokenized with the model's own tokenizer. Matches are
//! weighted by tier as in llm-d.

use axum::Router;
use axum::extract::{Request as HttpRequest, State};
use kvindex_core::limits::MAX_NAME_BYTES;
use kvindex_proto::dialects::llmd as wire;
use kvindex_proto::servers::llmd::indexer_service_server::{IndexerService, IndexerServiceServer};
use kvindex_proto::v1;
use std::sync::Arc;
use tonic::{Request, Response, Status};

use super::ordered::dedup_by_name;
use super::texts::{Tokenizers, to_api_error};
use super::tokenizer::TextTokenizer;
use super::{CallSpec, Route};
use crate::access::{Caller, Right};
use crate::api::{Api, ApiError, ApiErrorKind, caller_and_arrival, with_message_limits};
use crate::config::ApiLimits;

const SCORES: CallSpec = CallSpec::grpc("llmd_get_pod_scores");

/// Routes.
pub(super) const ROUTES: [Route; 1] = [("POST", "/indexer.v1.IndexerService/GetPodScores", SCORES)];

/// Weight of a block in host memory, as in llm-d's defaults. Blocks on all other tiers have the weight 1.
const HOST_WEIGHT: f64 = 0.8;

/// Returns the routes of the service.
pub(super) fn router(api: &Arc<Api>, tokenizers: Tokenizers) -> Router {
    let service = IndexerServiceServer::new(LlmdIndexer { api: Arc::clone(api), tokenizers })
        .max_decoding_message_size(api.limits().body_bytes)
        .max_encoding_message_size(usize::MAX);
    Router::new()
        .route_service("/indexer.v1.IndexerService/{*call}", service)
        .layer(axum::middleware::map_request_with_state(*api.limits(), limit_message))
}

async fn limit_message(State(limits): State<ApiLimits>, request: HttpRequest) -> HttpRequest {
    with_message_limits(request, SCORES.name, &limits)
}

#[derive(Debug)]
struct LlmdIndexer {
    api: Arc<Api>,
    tokenizers: Tokenizers,
}

#[tonic::async_trait]
impl IndexerService for LlmdIndexer {
    async fn get_pod_scores(
        &self,
        request: Request<wire::GetPodScoresRequest>,
    ) -> Result<Response<wire::GetPodScoresResponse>, Status> {
        let (caller, arrived) = caller_and_arrival(&request)?;
        let wire::GetPodScoresRequest { prompt, model_name, pod_identifiers } = request.into_inner();
        let token_ids = self.token_ids(&caller, &model_name, prompt).await?;
        if token_ids.is_empty() {
            return Ok(Response::new(wire::GetPodScoresResponse::default()));
        }
        let config = self.api.dialects();
        let prompt = v1::Prompt {
            model: model_name,
            tenant: config.tenant.clone(),
            block_size: config.block_size,
            token_ids,
            ..v1::Prompt::default()
        };
        let query = v1::MatchRequest {
            prompt: Some(prompt),
            candidates: pod_identifiers,
            min_matched_blocks: 1,
            ..v1::MatchRequest::default()
        };
        let found = self.api.find(&caller, &query, arrived).await?;
        Ok(Response::new(wire::GetPodScoresResponse { scores: scores(&found.workers)? }))
    }
}

impl LlmdIndexer {
    /// Tokenizes the prompt, after checking its size, waiting for a slot and charging the caller's rate limit, in this
    /// order: a caller rejected for lack of a slot is not charged. The query itself has its own slot and charge.
    async fn token_ids(&self, caller: &Caller, model: &str, prompt: String) -> Result<Vec<u32>, ApiError> {
        if model.is_empty() {
            return Err(ApiError::invalid("model_name", "is required"));
        }
        if model.len() > MAX_NAME_BYTES {
            return Err(ApiError::over_limit("model_name", "bytes", model.len(), MAX_NAME_BYTES));
        }
        let tenant = caller.tenant(Right::Read, &self.api.dialects().tenant)?;
        let tokenizer = self.tokenizers.for_model(model).ok_or_else(|| {
            let message = format!("there is no tokenizer for {model:?}; add one to compat.llmd_tokenizers");
            ApiError::for_field(ApiErrorKind::Precondition, "model_name", message)
        })?;
        TextTokenizer::check_length(&prompt).map_err(|error| to_api_error(&error))?;
        let _slot = self.tokenizers.acquire_slot(caller).await.inspect_err(|_| self.api.record_overload())?;
        self.api.charge_text(caller, tenant, prompt.len())?;
        caller.budget().continue_long().await;
        tokenizer.token_ids(&prompt).map_err(|error| to_api_error(&error))
    }
}

/// Returns one score for each address, best first.
fn scores(workers: &[v1::WorkerMatch]) -> Result<Vec<wire::PodScore>, Status> {
    let mut sizes = workers.iter().map(|worker| worker.block_size);
    if let Some(first) = sizes.next()
        && let Some(other) = sizes.find(|size| *size != first)
    {
        return Err(Status::failed_precondition(format!(
            "scores count blocks, but the workers with this prompt have blocks of {first} and of {other} tokens; set \
             compat.block_size to one of them"
        )));
    }
    let mut scored: Vec<_> =
        workers.iter().filter_map(|worker| Some((worker.address.clone()?, score(worker)))).collect();
    scored.sort_by(|(_, one), (_, other)| other.total_cmp(one));
    Ok(dedup_by_name(scored).into_iter().map(|(pod, score)| wire::PodScore { pod, score }).collect())
}

/// Returns the sum of the matched blocks' weights, each by its fastest tier. If there are two tiers besides the device,
/// it is unknown which block is on which, so all blocks off the device have the lower weight.
#[allow(clippy::cast_precision_loss)] // no prompt has as many blocks
fn score(worker: &v1::WorkerMatch) -> f64 {
    let is_device = |tier: &&v1::TierMatch| tier.tier == "device";
    let device = worker.tiers.iter().find(is_device).map_or(0, |tier| tier.blocks);
    let off_device = worker.tiers.iter().filter(|tier| !is_device(tier) && tier.blocks > 0);
    let min_weight = off_device
        .map(|tier| if matches!(&*tier.tier, "host" | "external") { HOST_WEIGHT } else { 1.0 })
        .fold(1.0, f64::min);
    device as f64 + worker.matched_blocks.saturating_sub(device) as f64 * min_weight
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn held(address: Option<&str>, blocks: u64, tiers: &[(&str, u64)]) -> v1::WorkerMatch {
        let tier = |(tier, blocks): &(&str, u64)| v1::TierMatch {
            tier: (*tier).into(),
            blocks: *blocks,
            ..v1::TierMatch::default()
        };
        v1::WorkerMatch {
            address: address.map(str::to_owned),
            matched_blocks: blocks,
            block_size: 16,
            tiers: tiers.iter().map(tier).collect(),
            ..v1::WorkerMatch::default()
        }
    }

    fn pods(workers: &[v1::WorkerMatch]) -> Vec<(String, f64)> {
        scores(workers).unwrap().into_iter().map(|score| (score.pod, score.score)).collect()
    }

    #[test]
    fn scores_are_weighted_by_tier() {
        let workers = [
            held(Some("a:1"), 4, &[("device", 4), ("host", 4)]),
            held(Some("b:1"), 4, &[("device", 1), ("host", 3)]),
            held(Some("c:1"), 4, &[("device", 1), ("disk", 3)]),
            held(Some("d:1"), 4, &[("device", 1), ("host", 2), ("disk", 2)]),
            held(None, 9, &[("device", 9)]),
        ];
        let found = pods(&workers);
        let names: Vec<_> = found.iter().map(|(pod, _)| pod.as_str()).collect();
        assert_eq!(names, ["a:1", "c:1", "b:1", "d:1"]);
        let expected = [4.0, 4.0, 1.0 + 3.0 * 0.8, 1.0 + 3.0 * 0.8];
        assert!(
            found.iter().zip(expected).all(|((_, score), expected)| (score - expected).abs() < 1e-9),
            "{found:?}"
        );
    }

    #[test]
    fn pod_gets_the_score_of_its_best_rank() {
        let workers = [held(Some("a:1"), 1, &[("device", 1)]), held(Some("a:1"), 3, &[("device", 3)])];
        assert_eq!(pods(&workers), [("a:1".into(), 3.0)]);
    }

    #[test]
    fn different_block_sizes_are_refused() {
        let other = v1::WorkerMatch { block_size: 32, ..held(Some("b:1"), 1, &[("device", 1)]) };
        let refused = scores(&[held(Some("a:1"), 1, &[("device", 1)]), other]).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
        assert!(refused.message().contains("blocks of 16 and of 32 tokens"), "{refused}");
    }
}
