//! Limits the streams that a tenant creates by pushing events. These streams need no file
//! descriptors, but use memory that eviction cannot free. The node that receives the push checks
//! the limit, because applying a replicated log entry must not depend on one node's limits.

use kvindex_core::StreamId;

use super::{Node, StreamLimitError};

/// Worst-case memory of a stream without blocks: one that has used all storage tiers and KV-cache
/// groups.
const MAX_EMPTY_STREAM_BYTES: usize = 64 << 10;
/// Minimum default stream limit of a tenant without an explicit limit, regardless of the memory
/// cap.
const MIN_DEFAULT_STREAMS: usize = 4096;

/// Checks that events may be pushed to a stream. O(streams) if the stream is new.
///
/// # Errors
/// Returns an error if the stream is new and its tenant is at its stream limit.
pub(crate) fn check_pushed_stream(node: &Node, stream: &StreamId) -> Result<(), StreamLimitError> {
    let index = node.index();
    if index.stream(stream).is_some() {
        return Ok(());
    }
    let Some(tenant) = node.worker_tenant(&stream.worker) else {
        return Ok(());
    };
    let limit = match node.stream_budget.tenant_limit(&tenant) {
        Some(limit) => limit,
        None if node.index_cap == 0 => return Ok(()),
        None => (node.index_cap / MAX_EMPTY_STREAM_BYTES)
            .max(MIN_DEFAULT_STREAMS)
            .max(node.max_workers),
    };
    let streams = index.internal().tenant_stream_count(&tenant) + 1;
    if streams <= limit {
        return Ok(());
    }
    Err(StreamLimitError::Tenant {
        tenant,
        streams,
        limit,
    })
}
