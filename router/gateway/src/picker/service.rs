//! The `ext_proc` service: connects each gRPC stream to an [`Exchange`].
//!
//! A stream's task stops reading while its output is pending, so HTTP/2 flow control slows the
//! gateway down for that stream alone. Otherwise a response that arrives faster than the gateway
//! reads it back would accumulate here.
//!
//! A paused stream cannot block its connection, because the connection's window is the sum of the
//! windows of all streams that it may have. Such a stream needs about 300 KiB, so a gateway that
//! pauses all its streams can make the picker use 20 times its budget. Envoy does not: it pauses
//! the engine, and keeps reading from the picker.
//!
//! # Responses without bodies
//!
//! With `response_body_mode: NONE`, the picker leaves the stream open until the gateway closes it.
//! vLLM sends the headers of a stream before it computes the prompt. If a request ended at its
//! headers, the scheduler would take every running request for one of another client, which turns
//! its queue off, and the headers of a hung engine would count as a success.
//!
//! Envoy closes the stream as soon as it has nothing more to send. With
//! `response_trailer_mode: SEND`, that is when the response is over. A complete response and a
//! client that leaves close the stream in the same way. For schedulers and breakers, such an answer
//! is not streamed, and after its headers only a probe is evidence of a hang.
//!
//! Envoy's `observability_mode` is no alternative, because Envoy then ignores the pick. A second
//! filter for the responses would still send each chunk. The shipped configuration sends the
//! bodies, because error events, first tokens and usage would otherwise go unseen.

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::IntoResponse;
use hyper::body::Frame;
use kvindex_resilience::Overloaded;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::sync::mpsc;

use super::Picker;
use super::exchange::{Exchange, ExchangeEvent, MAX_PIECE};
use super::messages::{self, MAX_STRUCTURE_BYTES, MessageReader};
use super::pick::{OpenPick, gateway_flow_id, headers_to_read};
use super::wire::ProcessingRequest;
use super::wire::processing_request::Request as GatewayMessage;
use crate::budget::{Lease, Wait};
use crate::fleet::AwaitedParty;
use crate::models::ModelQuery;
use crate::records::{REQUEST_ID, RequestRecord};
use crate::refusal::Refusal;
use crate::server::STREAM_WINDOW_BYTES;

/// Name of the gRPC service.
pub(super) const SERVICE_NAME: &str = "envoy.service.ext_proc.v3.ExternalProcessor";
/// Path of the service's only method, which uses one stream per HTTP request.
pub(crate) const PROCESS_PATH: &str = "/envoy.service.ext_proc.v3.ExternalProcessor/Process";
/// Target size of a batch of outgoing messages. Reading pauses while a full batch is pending.
const BATCH_BYTES: usize = 32 << 10;

pub(super) async fn process(
    Extension(picker): Extension<Arc<Picker>>,
    Extension(lease): Extension<Arc<Lease>>,
    body: Body,
) -> impl IntoResponse {
    let (sender, batches) = mpsc::channel(1);
    let open = picker.open_streams.lock().subscribe();
    picker.pipeline.status.open_streams.inc();
    let mut stream = GatewayStream {
        record: RequestRecord::begin(&picker.pipeline.status.ended, &lease),
        picker,
        lease: Arc::clone(&lease),
        input: MessageReader::new(body),
        exchange: Exchange::default(),
        pick: None,
    };
    tokio::spawn(async move {
        // When the client leaves, the gateway resets the stream. That closes the channel, and drops
        // the pick.
        tokio::select! {
            biased;
            () = sender.closed() => {}
            () = stream.run(&sender) => {}
        }
        if stream.exchange.has_hidden_response()
            && let Some(pick) = &mut stream.pick
        {
            pick.flight.end_hidden_response();
        }
        stream.picker.pipeline.status.open_streams.dec();
        drop((stream, open));
    });
    (
        [(CONTENT_TYPE, "application/grpc")],
        Body::new(Replies {
            batches: Some(batches),
            lease,
        }),
    )
}

struct GatewayStream {
    picker: Arc<Picker>,
    lease: Arc<Lease>,
    input: MessageReader,
    exchange: Exchange,
    pick: Option<OpenPick>,
    record: RequestRecord,
}

impl GatewayStream {
    async fn run(&mut self, batches: &mpsc::Sender<Bytes>) {
        loop {
            if let Err(refusal) = self.handle_messages().await {
                self.record.refuse(&refusal);
                let headers = vec![(REQUEST_ID, self.record.id())];
                self.exchange.refuse(&refusal, headers);
            }
            self.update_lease();
            let has_output = self.exchange.has_output();
            if !has_output && (self.exchange.may_close || self.input.has_ended()) {
                return;
            }
            let wants_input = !self.is_paused() && !self.exchange.may_close;
            tokio::select! {
                biased;
                Ok(permit) = batches.reserve(), if has_output => match next_batch(&mut self.exchange) {
                    Some(batch) => permit.send(batch),
                    // The channel is empty, so the last batch was sent too.
                    None => self.exchange.release_output(),
                },
                () = self.input.read(), if wants_input => {}
                // The gateway has reset the stream.
                else => return,
            }
        }
    }

    async fn handle_messages(&mut self) -> Result<(), Refusal> {
        while !self.exchange.may_close
            && let Some(message) = self.input.next_message()?
        {
            self.handle(message).await?;
            self.update_lease();
            tokio::task::coop::consume_budget().await;
        }
        self.check_arriving_message()
    }

    /// Refuses a large message that cannot be passed on in parts, once the memory budget is
    /// exceeded. This check is needed because the budget never evicts the stream of an accepted
    /// request.
    fn check_arriving_message(&self) -> Result<(), Refusal> {
        let budget = &self.picker.pipeline.budget;
        let is_large = self.input.memory_bytes() > MAX_STRUCTURE_BYTES;
        if is_large && !self.exchange.may_close && budget.is_exceeded() {
            return Err(Overloaded.into());
        }
        Ok(())
    }

    async fn handle(&mut self, message: ProcessingRequest) -> Result<(), Refusal> {
        let has_headers = matches!(message.request, Some(GatewayMessage::RequestHeaders(_)));
        let event = self.exchange.receive(message);
        if has_headers {
            self.record
                .adopt_id(self.exchange.request.header(REQUEST_ID));
        }
        match event {
            None => {}
            Some(ExchangeEvent::Invalid(refusal)) => return Err(refusal),
            Some(ExchangeEvent::Request) => {
                self.accept()?;
                let result = match self.exchange.request.model_query() {
                    Some(query) => Box::pin(self.list_models(&query)).await,
                    None => Box::pin(self.pick_engine()).await,
                };
                self.lease.wait_for(Wait::Engine);
                result?;
            }
            Some(ExchangeEvent::Response { status, served }) => {
                self.record.set_status(status);
                let headers = self
                    .pick
                    .as_mut()
                    .map(|pick| self.picker.on_response(pick, status, served));
                if let Some(pick) = &self.pick {
                    pick.extend_deadline(&self.lease);
                }
                let mut headers = headers.unwrap_or_default();
                headers.push((REQUEST_ID, self.record.id()));
                self.exchange.respond(headers);
                if self.exchange.has_hidden_response()
                    && let Some(pick) = &mut self.pick
                {
                    pick.flight.begin_hidden_response();
                }
            }
            Some(ExchangeEvent::ResponsePiece(piece)) => {
                self.pick
                    .iter_mut()
                    .for_each(|pick| pick.flight.on_piece(&piece));
            }
        }
        if let Some(mut pick) = self.pick.take_if(|_| self.exchange.response_has_ended) {
            // If no chunk contained output, count the end of the response as output.
            pick.flight.on_output();
            if pick.flight.complete().is_err() {
                // End a cut event first, so that the client can read the error.
                let is_in_event = pick.flight.response().incomplete_bytes() > 0;
                let separator = if is_in_event { "\n\n" } else { "" };
                let event = pick.flight.cut_stream_event();
                self.exchange
                    .add_last_piece(format!("{separator}{event}").into());
            }
        }
        Ok(())
    }

    /// Applies load shedding to the complete request, before any work is spent on it.
    fn accept(&self) -> Result<(), Refusal> {
        let flow = gateway_flow_id(&self.exchange.request);
        let bytes = self.exchange.memory_bytes() + self.input.memory_bytes();
        if self.lease.accept(flow, bytes).is_err() {
            return Err(self.lease.refusal(flow, self.exchange.request.body_bytes()));
        }
        Ok(())
    }

    async fn pick_engine(&mut self) -> Result<(), Refusal> {
        let pick = self.picker.pick(&mut self.exchange, &self.record).await?;
        pick.extend_deadline(&self.lease);
        self.pick = Some(pick);
        Ok(())
    }

    /// Responds with the model list or card, merged from all engines. Forwards the request to one
    /// engine instead if the response does not fit into one message, or if the engines refused the
    /// request, because the gateway may add their API key later.
    async fn list_models(&mut self, query: &ModelQuery) -> Result<(), Refusal> {
        let sent = headers_to_read(&self.exchange.request);
        let answer = self.picker.models.answer(query, &sent).await?;
        let is_too_large = answer.body.len() > MAX_PIECE;
        if is_too_large {
            self.picker.models.warn_of_large_answer(answer.body.len());
        }
        if is_too_large || !answer.status.is_success() {
            return self.pick_engine().await;
        }
        answer.add_to(&self.record);
        self.exchange
            .answer(answer, vec![(REQUEST_ID, self.record.id())]);
        Ok(())
    }

    fn is_paused(&self) -> bool {
        self.exchange.output_bytes() >= BATCH_BYTES
    }

    fn update_lease(&self) {
        let mut bytes = self.input.memory_bytes() + self.exchange.memory_bytes();
        if self.is_paused() {
            // Count a full flow-control window too: while reading is paused, h2 buffers incoming
            // data until that window is used up.
            bytes += STREAM_WINDOW_BYTES;
        }
        self.lease.set_request_bytes(bytes);
        if let Some(pick) = &self.pick {
            pick.flight.wait_for(if self.is_paused() {
                AwaitedParty::Client
            } else {
                AwaitedParty::Engine
            });
        }
    }
}

fn next_batch(exchange: &mut Exchange) -> Option<Bytes> {
    let mut batch = Vec::new();
    while batch.len() < BATCH_BYTES
        && let Some(message) = exchange.output.pop_front()
    {
        messages::write(&message, &mut batch);
    }
    (!batch.is_empty()).then(|| batch.into())
}

/// The response body of the gRPC call: the stream's messages, then a refusal if the stream's lease
/// (its share of the memory budget) was ended, and finally the gRPC status.
struct Replies {
    /// The encoded batches to send. `None` when only the status is left.
    batches: Option<mpsc::Receiver<Bytes>>,
    lease: Arc<Lease>,
}

impl hyper::body::Body for Replies {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let batch = match (self.lease.end(), &mut self.batches) {
            (_, None) => None,
            (None, Some(batches)) => ready!(batches.poll_recv(context)),
            (Some(end), Some(_)) => {
                self.batches = None;
                let mut exchange = Exchange::default();
                exchange.refuse(&end.into(), Vec::new());
                next_batch(&mut exchange)
            }
        };
        // The status is sent only once, because hyper does not poll a body after its trailers.
        let status = [(
            HeaderName::from_static("grpc-status"),
            HeaderValue::from_static("0"),
        )];
        Poll::Ready(Some(Ok(batch.map_or_else(
            || Frame::trailers(HeaderMap::from_iter(status)),
            Frame::data,
        ))))
    }
}
