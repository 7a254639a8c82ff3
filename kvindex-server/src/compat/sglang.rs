//! API of SGLang's KV indexer for SGLang's router: finds the longest cached prefix by the engine's
//! own block hashes. The router continues without the indexer on a few error codes, and fails the
//! request on all others, so the codes matter.
//!
//! Only this dialect recovers prefixes from a caller's block hashes, which the node cannot verify.
//! A caller with the right `read` can add about 9,400 invented hashes a second through each node,
//! to every SGLang stream of its tenant that has missed events. They lengthen matches by engine
//! hashes but not by tokens, use up the tenant's budget for recovery, and silence the alarm about
//! unplaced blocks. They stay until the engine restarts, `kvindex clear` runs, or the memory cap
//! evicts them.

use axum::Router;
use axum::extract::{Request as HttpRequest, State};
use kvindex_core::{Tier, WorkerMatch};
use kvindex_proto::internal::dialects::sglang as wire;
use kvindex_proto::internal::dialects::sglang::kv_indexer_server::{KvIndexer, KvIndexerServer};
use kvindex_proto::v1;
use std::collections::HashSet;
use std::sync::Arc;
use tonic::{Request, Response, Status};

use super::named;
use crate::access::Right;
use crate::api::{
    Api, ApiError, CallKind, CallSpec, DialectCall, GRPC, RequestContext, with_message_limits,
};
use crate::config::ApiLimits;
use crate::node::TrustedMatch;

/// Routes of SGLang's indexer API.
pub(super) const ROUTES: [DialectCall; 4] = [
    DialectCall::new(
        GRPC,
        MATCH,
        CallSpec::new("sglang_match_prefix", CallKind::Query),
    ),
    DialectCall::new(GRPC, "/kv_indexer.v1.KVIndexer/MatchExternalKv", NOT_SERVED),
    DialectCall::new(
        GRPC,
        "/kv_indexer.v1.KVIndexer/GetExternalKvHitCounts",
        NOT_SERVED,
    ),
    DialectCall::new(
        GRPC,
        "/kv_indexer.v1.KVIndexer/ApplyExternalKvBatch",
        NOT_SERVED,
    ),
];

const MATCH: &str = "/kv_indexer.v1.KVIndexer/MatchExternalKvPrefix";

const NOT_SERVED: CallSpec = CallSpec::new("sglang_not_served", CallKind::Report);

/// Label with a worker's URL, if that is not `http://` followed by the worker's address.
const URL_LABEL: &str = "kvindex.io/url";

/// Tiers known to SGLang's indexer. A match is truncated where it continues on any other tier.
const TIERS: [Tier; 3] = [Tier::Device, Tier::Host, Tier::Disk];

/// Returns the routes of the service. The transport rejects messages above the limit as out of
/// range, which SGLang's router expects for a prompt that is too long.
pub(super) fn router(api: &Arc<Api>) -> Router {
    let service = KvIndexerServer::new(SglangIndexer {
        api: Arc::clone(api),
    })
    .max_decoding_message_size(api.limits().body_bytes)
    .max_encoding_message_size(usize::MAX);
    Router::new()
        .route_service("/kv_indexer.v1.KVIndexer/{*call}", service)
        .layer(axum::middleware::map_request_with_state(
            *api.limits(),
            limit_message,
        ))
}

/// Limits the message size of the calls that kvindex does not implement. They have the same small
/// limit as kvindex's own calls that carry no prompt.
async fn limit_message(State(limits): State<ApiLimits>, request: HttpRequest) -> HttpRequest {
    let is_served = request.uri().path() == MATCH;
    if is_served {
        request
    } else {
        with_message_limits(request, NOT_SERVED, &limits)
    }
}

#[derive(Debug)]
struct SglangIndexer {
    api: Arc<Api>,
}

#[tonic::async_trait]
impl KvIndexer for SglangIndexer {
    async fn match_external_kv_prefix(
        &self,
        request: Request<wire::MatchExternalKvPrefixRequest>,
    ) -> Result<Response<wire::MatchExternalKvPrefixResponse>, Status> {
        let RequestContext {
            caller, arrived, ..
        } = RequestContext::from_extensions(&self.api, request.extensions())?;
        let config = self.api.dialects();
        let tenant = caller
            .tenant(Right::Read, &config.tenant)
            .map_err(ApiError::from)?;
        let named = named::model(request.metadata().as_ref(), config)?;
        let model = if named.is_empty() {
            self.api.only_model(tenant)
        } else {
            Some(named)
        };
        let block_hashes = block_hashes(request.into_inner())?;
        let hashes = block_hashes.len();
        let Some(model) = model else {
            self.api.record_skipped_query(tenant, "", 0);
            return Ok(Response::new(answer(&[], hashes)));
        };
        let query = to_match_request(tenant, model, block_hashes);
        let found = self
            .api
            .find_and_sample_hashes(&caller, query, arrived)
            .await
            .map_err(status)?;
        if self.api.is_outdated() {
            return Ok(Response::new(answer(&[], hashes)));
        }
        Ok(Response::new(answer(&found, hashes)))
    }

    async fn match_external_kv(
        &self,
        _: Request<wire::NotServed>,
    ) -> Result<Response<wire::NotServed>, Status> {
        Err(Status::unimplemented(
            "MatchExternalKv is not supported: only prefixes are indexed; use MatchExternalKvPrefix",
        ))
    }

    async fn get_external_kv_hit_counts(
        &self,
        _: Request<wire::NotServed>,
    ) -> Result<Response<wire::NotServed>, Status> {
        Err(Status::unimplemented(
            "GetExternalKvHitCounts is not supported: kvindex does not count hits",
        ))
    }

    async fn apply_external_kv_batch(
        &self,
        _: Request<wire::NotServed>,
    ) -> Result<Response<wire::NotServed>, Status> {
        Err(Status::unimplemented(
            "ApplyExternalKvBatch is not supported: let the engine publish its KV events, and run \
             `kvindex register HOST:PORT`",
        ))
    }
}

/// Returns the hashes of the blocks that a request asks about.
fn block_hashes(request: wire::MatchExternalKvPrefixRequest) -> Result<Vec<u64>, Status> {
    let mut hashes = request.hashes;
    if hashes.is_empty() {
        return Err(Status::invalid_argument("hashes must not be empty"));
    }
    if request.max_blocks > 0 {
        hashes.truncate(request.max_blocks as usize);
    }
    // Signed and unsigned hashes have the same 64 bits.
    Ok(hashes.into_iter().map(i64::cast_unsigned).collect())
}

/// Builds a native query. Its block size is a placeholder, because the router sends none.
fn to_match_request(
    tenant: &str,
    model: String,
    engine_block_hashes: Vec<u64>,
) -> v1::MatchRequest {
    let prompt = v1::Prompt {
        model,
        tenant: tenant.to_owned(),
        block_size: 1,
        engine_block_hashes,
        ..v1::Prompt::default()
    };
    v1::MatchRequest {
        min_matched_blocks: 1,
        ..v1::MatchRequest::from(prompt).with_all_details()
    }
}

/// Converts the result into an answer with one entry per worker URL. If several ranks share a URL,
/// the one with the longest prefix is used.
fn answer(workers: &[TrustedMatch], hashes: usize) -> wire::MatchExternalKvPrefixResponse {
    let mut matched: Vec<_> = workers
        .iter()
        .map(|worker| (worker, blocks(&worker.matched)))
        .filter(|(_, blocks)| *blocks > 0)
        .collect();
    // Sort again, because the native result is sorted by matches that include tiers unknown to
    // SGLang. The sort is stable, so ties keep the native order.
    matched.sort_by_key(|(_, blocks)| std::cmp::Reverse(*blocks));
    let mut seen = HashSet::new();
    let matches: Vec<_> = matched
        .into_iter()
        .filter_map(|(worker, matched_prefix_blocks)| {
            Some(wire::ExternalKvPrefixMatch {
                worker_address: url(worker).filter(|url| seen.insert(url.clone()))?,
                matched_prefix_blocks,
                worker_id: worker.matched.worker.id.as_str().to_owned(),
            })
        })
        .collect();
    wire::MatchExternalKvPrefixResponse {
        best_prefix_blocks: matches.first().map_or(0, |best| best.matched_prefix_blocks),
        blocks_read: if matches.is_empty() {
            1
        } else {
            u32::try_from(hashes).unwrap_or(u32::MAX)
        },
        matches,
    }
}

/// Returns the URL by which SGLang's router identifies the worker.
fn url(found: &TrustedMatch) -> Option<String> {
    let worker = &found.matched.worker;
    let address = found.rank_address.as_ref().or(worker.address.as_ref());
    let from_label = worker.labels.get(URL_LABEL).cloned();
    from_label.or_else(|| Some(format!("http://{}", address?)))
}

fn blocks(worker: &WorkerMatch) -> u32 {
    let known = worker.tiers.iter().filter(|it| TIERS.contains(&it.tier));
    let longest = known.map(|tier| tier.prefix_blocks).max().unwrap_or(0);
    u32::try_from(longest).unwrap_or(u32::MAX)
}

/// Converts an error. Prompts above a limit are reported as out of range, so that the router
/// continues without the indexer.
fn status(error: ApiError) -> Status {
    let is_too_large = error.is_too_large();
    let status = Status::from(error);
    if is_too_large {
        Status::out_of_range(status.message())
    } else {
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compat::fold::tests::held;

    #[test]
    fn matches_exclude_the_external_pool_and_merge_by_url() {
        use Tier::{Device, Disk, External, Host};
        let at = |address: &str, dp_rank, tiers: &[(Tier, usize)]| TrustedMatch {
            rank_address: Some(address.into()),
            ..held(dp_rank, ("zone", "a"), tiers)
        };
        let workers = [
            at("a:1", 0, &[(Device, 1), (Host, 2), (External, 9)]),
            at("b:1", 1, &[(Device, 3)]),
            at("a:1", 2, &[(Device, 1), (Disk, 4)]),
            at("c:1", 3, &[(External, 9)]),
            held(4, (URL_LABEL, "https://far/"), &[(Device, 1)]),
            held(5, ("zone", "a"), &[(Device, 9)]),
        ];
        let response = answer(&workers, 9);
        let matches: Vec<_> = response
            .matches
            .iter()
            .map(|m| (&*m.worker_address, m.matched_prefix_blocks))
            .collect();
        assert_eq!(
            matches,
            [("http://a:1", 4), ("http://b:1", 3), ("https://far/", 1)]
        );
        assert_eq!(
            (
                response.best_prefix_blocks,
                response.blocks_read,
                &*response.matches[0].worker_id
            ),
            (4, 9, "w2")
        );
        let empty = answer(&[], 9);
        assert_eq!((empty.best_prefix_blocks, empty.blocks_read), (0, 1));
    }
}
