//! Receives a client's body, and applies load shedding before any work is spent on the request.

use axum::body::{Body, Bytes};
use futures_util::StreamExt;
use hyper::body::Body as _;
use kvindex_scheduler::FlowId;

use crate::block_buffer::BlockBuffer;
use crate::budget::Lease;
use crate::refusal::{MAX_BODY, Refusal, RefusalReason};

/// Reads a request's body, or refuses the request if it does not fit into the memory budget.
pub(super) async fn accept_body(body: Body, flow: FlowId, lease: &Lease) -> Result<Bytes, Refusal> {
    let announced_bytes = body.size_hint().lower();
    if announced_bytes > MAX_BODY as u64 {
        return Err(Refusal::body_too_large());
    }
    if lease.check(flow, announced_bytes as usize).is_err() {
        discard(body).await;
        return Err(lease.refusal(flow, announced_bytes as usize));
    }
    let text = read_body(body, lease).await?;
    lease
        .accept(flow, text.len())
        .map_err(|_| lease.refusal(flow, text.len()))?;
    Ok(text)
}

/// Reads a body without keeping it. A client that is still sending would otherwise see a reset
/// instead of the refusal.
async fn discard(body: Body) {
    let mut pieces = body.into_data_stream();
    while let Some(Ok(_)) = pieces.next().await {}
}

/// Reads a body, and charges it to the memory budget through `lease` as it arrives.
async fn read_body(body: Body, lease: &Lease) -> Result<Bytes, Refusal> {
    let mut pieces = body.into_data_stream();
    let mut text = BlockBuffer::default();
    while let Some(piece) = pieces.next().await {
        let incomplete = |error| {
            Refusal::new(
                RefusalReason::InvalidBody,
                format!("the body is incomplete: {error}"),
            )
        };
        let piece = piece.map_err(incomplete)?;
        if text.len() + piece.len() > MAX_BODY {
            return Err(Refusal::body_too_large());
        }
        text.push(&piece);
        lease.set_request_bytes(text.memory_bytes());
    }
    Ok(text.take_after(&[]).into())
}
