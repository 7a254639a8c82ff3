//! The `ext_proc` service: connects each gRPC stream to an [`Exchange`].

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::watch;
use tokio::time::{Duration, Instant, sleep_until};
use tonic::{Request, Response, Status, Streaming};

use super::Picker;
use super::exchange::{Exchange, ExchangeEvent, PickRefusal};
use super::pick::OpenPick;
use super::wire::external_processor_server::ExternalProcessor;
use super::wire::{ProcessingRequest, ProcessingResponse};

/// Limit on the bodies of all requests that have not been sent back yet. Small bodies may use twice as much, so
/// that slow uploads cannot stop all requests.
const MAX_HELD_BYTES: usize = 256 << 20;
const SMALL_BODY_BYTES: usize = 256 << 10;
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);

#[tonic::async_trait]
impl ExternalProcessor for Arc<Picker> {
    type ProcessStream = BoxStream<'static, Result<ProcessingResponse, Status>>;

    async fn process(
        &self,
        input: Request<Streaming<ProcessingRequest>>,
    ) -> Result<Response<Self::ProcessStream>, Status> {
        let _open = self.open_streams.lock().subscribe();
        let stream = Box::new(GatewayStream {
            picker: Arc::clone(self),
            input: input.into_inner(),
            exchange: Exchange::default(),
            pick: None,
            held_bytes: 0,
            upload_deadline: Instant::now() + UPLOAD_TIMEOUT,
            _open,
        });
        // No task of its own: when the client leaves, the gateway resets the stream, and that drops the pick.
        let output =
            stream::unfold(stream, |mut stream| async { Some((stream.next().await.transpose()?, stream)) });
        Ok(Response::new(output.boxed()))
    }
}

struct GatewayStream {
    picker: Arc<Picker>,
    input: Streaming<ProcessingRequest>,
    exchange: Exchange,
    pick: Option<OpenPick>,
    /// This stream's part of [`Picker::held_bytes`].
    held_bytes: usize,
    upload_deadline: Instant,
    _open: watch::Receiver<()>,
}

impl GatewayStream {
    /// Returns the next message for the gateway.
    async fn next(&mut self) -> Result<Option<ProcessingResponse>, Status> {
        while self.exchange.output.is_empty() && !self.exchange.may_close {
            self.hold(self.exchange.request.bytes);
            let handled = tokio::select! {
                biased;
                message = self.input.message() => match message? {
                    Some(message) => self.handle(message).await,
                    None => break,
                },
                () = sleep_until(self.upload_deadline), if self.held_bytes > 0 => {
                    Err(PickRefusal::new(408, "slow_upload", format!("the body did not arrive within {UPLOAD_TIMEOUT:?}")))
                }
            };
            if let Err(refusal) = handled {
                self.picker.status.record_refusal(&refusal);
                self.exchange.refuse(&refusal);
            }
        }
        Ok(self.exchange.output.pop_front())
    }

    async fn handle(&mut self, message: ProcessingRequest) -> Result<(), PickRefusal> {
        let event = self.exchange.receive(message);
        self.hold(self.exchange.request.bytes);
        let limit = MAX_HELD_BYTES * if self.held_bytes > SMALL_BODY_BYTES { 1 } else { 2 };
        if self.held_bytes > 0 && self.picker.held_bytes.load(Ordering::Relaxed) > limit {
            return Err(PickRefusal::new(
                429,
                "picker_memory",
                "the endpoint picker holds too many large requests; retry later",
            ));
        }
        match event {
            None => {}
            Some(ExchangeEvent::Invalid(refusal)) => return Err(refusal),
            Some(ExchangeEvent::Request) => {
                self.pick = Some(Box::pin(self.picker.pick(&mut self.exchange)).await?);
            }
            Some(ExchangeEvent::Response { is_success, served }) => {
                let headers =
                    self.pick.as_mut().map(|pick| self.picker.on_response(pick, is_success, served));
                self.exchange.respond(headers.unwrap_or_default());
            }
            Some(ExchangeEvent::ResponsePiece(piece)) => {
                self.pick.iter_mut().for_each(|pick| pick.on_piece(&piece));
            }
        }
        if self.exchange.response_has_ended {
            self.pick = None;
        }
        Ok(())
    }

    fn hold(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.held_bytes, bytes);
        if bytes != before {
            self.picker.held_bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        }
    }
}

impl Drop for GatewayStream {
    fn drop(&mut self) {
        self.hold(0);
    }
}
