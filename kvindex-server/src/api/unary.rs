//! Serves unary gRPC calls with messages as raw bytes. With typed messages, tonic's framing code
//! would be compiled again for each call.

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use bytes::{Buf, BufMut, Bytes};
use futures_util::future::BoxFuture;
use std::sync::Arc;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::Grpc;
use tower::service_fn;

use super::Api;

/// The future of an encoded response.
pub(super) type EncodedResponse = BoxFuture<'static, Result<tonic::Response<Bytes>, Status>>;

/// Reads the message of `request`, calls `answer` with it, and returns the framed response.
pub(super) async fn serve_unary(
    api: Arc<Api>,
    request: Request,
    answer: &(dyn Fn(&Arc<Api>, tonic::Request<Bytes>) -> EncodedResponse + Sync),
) -> Response {
    let mut server = Grpc::new(BytesCodec).max_decoding_message_size(api.limits.body_bytes);
    let service = service_fn(|request| answer(&api, request));
    server.unary(service, request).await.into_response()
}

/// A codec that passes encoded messages through unchanged.
#[derive(Clone, Copy)]
struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
