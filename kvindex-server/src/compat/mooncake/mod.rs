//! API of Mooncake's indexer, with the JSON format of its documents, and the JSON and MessagePack formats of its
//! conductor. Sources and deliberate differences: docs/dialects.md.

pub(super) mod conductor;
pub(super) mod listing;
pub(super) mod rank;
pub(super) mod rfc;

use kvindex_proto::v1;

use super::fields::RequestFields;
use super::fold::{Instances, fold, has_other_block_size, instance};
use super::native_query::{QueryResult, RequestContext};
use super::refusal::Refusal;
use super::{CallSpec, Route};
use kvindex_core::limits::MAX_BLOCK_SIZE;

/// Routes, for all formats.
pub(super) const ROUTES: [Route; 6] = [
    ("POST", "/query", CallSpec::query("mooncake_query")),
    ("POST", "/query_by_hash", CallSpec::query("mooncake_query_by_hash")),
    ("POST", "/register", CallSpec::change("mooncake_register")),
    ("POST", "/unregister", CallSpec::change("mooncake_unregister")),
    ("GET", "/services", CallSpec::query("mooncake_services")),
    ("GET", "/global_view", CallSpec::query("mooncake_global_view")),
];

/// A query, with the fields that all formats share.
#[derive(Debug)]
pub(super) struct MooncakeQuery {
    pub(super) prompt: v1::Prompt,
    /// The only instance to return, if the request names one.
    instance: Option<String>,
    is_empty: bool,
}

/// Result of a query.
#[derive(Debug)]
pub(super) struct MooncakeResult {
    pub(super) found: QueryResult,
    pub(super) instances: Instances,
    /// The only instance to return, if the request names one.
    pub(super) instance_filter: Option<String>,
}

impl MooncakeQuery {
    /// Reads a query by token ids or by rolling sequence hashes, which are the same as kvindex's.
    fn read(fields: &mut RequestFields, by_hash: bool, limit: usize) -> Result<Self, Refusal> {
        let text = |name| Ok::<_, Refusal>(fields.text(name)?.map(str::to_owned));
        let mut prompt = v1::Prompt {
            model: fields.required_text("model")?.to_owned(),
            tenant: text("tenant_id")?.unwrap_or_default(),
            lora_name: text("lora_name")?,
            cache_salt: text("cache_salt")?,
            block_size: fields.required_number("block_size", &(1..=MAX_BLOCK_SIZE.into()))?,
            ..v1::Prompt::default()
        };
        let instance = text("instance_id")?.filter(|instance| !instance.is_empty());
        let is_empty = if by_hash {
            let hashes = match fields.hashes("seq_hashes", limit, false)? {
                None => fields.hashes("block_hash", limit, false)?,
                hashes => hashes,
            };
            prompt.sequence_hashes =
                hashes.ok_or_else(|| Refusal::of_field("seq_hashes", "missing", "is required"))?;
            prompt.sequence_hashes.is_empty()
        } else {
            fields.move_tokens("token_ids", &mut prompt, limit)?
        };
        Ok(Self { prompt, instance, is_empty })
    }

    /// Runs the query and groups the result by instance.
    pub(super) async fn run(self, ctx: &RequestContext) -> Result<MooncakeResult, Refusal> {
        let (block_size, instance_filter) = (self.prompt.block_size, self.instance);
        let mut found = ctx.query(self.prompt, self.is_empty).await?;
        // All workers of the model were queried, so those with another block size are listed without a match.
        found.workers.retain(|worker| {
            !has_other_block_size(worker, block_size)
                && instance_filter.as_ref().is_none_or(|instance_filter| instance_filter == instance(worker))
        });
        let instances = fold(&found.workers);
        Ok(MooncakeResult { found, instances, instance_filter })
    }
}
