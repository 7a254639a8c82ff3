//! API of Mooncake's conductor, in JSON and MessagePack. Sources and deliberate differences:
//! docs/use/dialects.md.

pub(super) mod answer;
pub(super) mod listing;
pub(super) mod rank;

use kvindex_proto::v1;
use serde::Deserialize;

use super::body::{DialectBody, Numbers, in_range, non_empty};
use super::fold::{has_other_block_size, instance};
use super::native_query::QueryResult;
use super::refusal::Refusal;
use super::wire::QueryBy;
use crate::api::{CallKind, CallSpec, DialectCall, RequestContext};
use kvindex_core::limits::MAX_BLOCK_SIZE;

/// Routes of Mooncake's API.
pub(super) const ROUTES: [DialectCall; 6] = [
    DialectCall::new(
        "POST",
        "/query",
        CallSpec::new("mooncake_query", CallKind::Query),
    ),
    DialectCall::new(
        "POST",
        "/query_by_hash",
        CallSpec::new("mooncake_query_by_hash", CallKind::Query),
    ),
    DialectCall::new(
        "POST",
        "/register",
        CallSpec::new("mooncake_register", CallKind::Change),
    ),
    DialectCall::new(
        "POST",
        "/unregister",
        CallSpec::new("mooncake_unregister", CallKind::Change),
    ),
    DialectCall::new(
        "GET",
        "/services",
        CallSpec::new("mooncake_services", CallKind::Listing),
    ),
    DialectCall::new(
        "GET",
        "/global_view",
        CallSpec::new("mooncake_global_view", CallKind::Listing),
    ),
];

#[derive(Deserialize)]
struct MooncakeQueryBody {
    model: String,
    block_size: u32,
    #[serde(default)]
    tenant_id: String,
    #[serde(default)]
    lora_name: String,
    cache_salt: Option<String>,
    instance_id: Option<String>,
    token_ids: Option<Numbers<u32>>,
    seq_hashes: Option<Numbers<u64>>,
    block_hash: Option<Numbers<u64>>,
}

impl MooncakeQueryBody {
    /// Rejects hash fields in a query by tokens, and token fields in a query by hashes.
    fn check_fields(&self, by: QueryBy) -> Result<(), Refusal> {
        let by_hashes = by == QueryBy::Hashes;
        let foreign = [
            ("token_ids", by_hashes && self.token_ids.is_some()),
            ("cache_salt", by_hashes && self.cache_salt.is_some()),
            ("seq_hashes", !by_hashes && self.seq_hashes.is_some()),
            ("block_hash", !by_hashes && self.block_hash.is_some()),
        ];
        if let Some((name, _)) = foreign.into_iter().find(|(_, is_set)| *is_set) {
            return Err(Refusal::unknown_field(name));
        }
        Ok(())
    }
}

/// A request to `/query` or `/query_by_hash`.
#[derive(Debug)]
pub(super) struct MooncakeQuery {
    pub(super) prompt: v1::Prompt,
    /// The only instance to return, if the request names one.
    instance: Option<String>,
}

impl MooncakeQuery {
    /// Reads a query by token ids or by rolling sequence hashes, which are the same as kvindex's.
    pub(super) fn read(body: DialectBody<'_>, by: QueryBy) -> Result<Self, Refusal> {
        let query: MooncakeQueryBody = body.parse()?;
        query.check_fields(by)?;
        let content = if by == QueryBy::Hashes {
            let hashes = query
                .seq_hashes
                .or(query.block_hash)
                .ok_or_else(|| Refusal::missing("seq_hashes"))?;
            v1::Prompt {
                sequence_hashes: hashes.list("seq_hashes", body.limits)?,
                ..v1::Prompt::default()
            }
        } else {
            query
                .token_ids
                .ok_or_else(|| Refusal::missing("token_ids"))?
                .into_prompt(body.limits)?
        };
        let prompt = v1::Prompt {
            model: non_empty("model", &query.model)?.into(),
            tenant: query.tenant_id,
            lora_name: Some(query.lora_name).filter(|name| !name.is_empty()),
            cache_salt: query.cache_salt,
            block_size: in_range("block_size", query.block_size, 1..=MAX_BLOCK_SIZE)?,
            ..content
        };
        Ok(Self {
            prompt,
            instance: query.instance_id.filter(|instance| !instance.is_empty()),
        })
    }

    /// Runs the query, and returns the workers on which the answer is based.
    pub(super) async fn run(self, ctx: &RequestContext) -> Result<QueryResult, Refusal> {
        let block_size = self.prompt.block_size;
        let instance_filter = self.instance;
        let mut found = ctx.query(self.prompt).await?;
        // The result lists all workers of the model. Drop those with another block size or of
        // another instance.
        found.workers.retain(|found| {
            let worker = &found.matched;
            !has_other_block_size(worker, block_size)
                && instance_filter
                    .as_ref()
                    .is_none_or(|instance_filter| instance_filter == instance(worker))
        });
        Ok(found)
    }
}
