//! Calls the prefill engine and the decode engine of a disaggregated request (a *pair*).
//!
//! The attempt owns both calls, so both connections close when one call fails or the client
//! disconnects. The engines then abort their requests.

use axum::body::{Bytes, to_bytes};
use axum::http::header;
use axum::response::Response;
use futures_util::FutureExt;
use kvindex_engines::{EngineCall, RequestBody};
use kvindex_resilience::Failure;
use std::fmt::Display;
use std::pin::pin;
use std::sync::Arc;

use super::forward::{AttemptError, Forwarding, Writing, watched, with_body};
use super::keep_alive::event_stream_headers;
use crate::connectors::{Handover, MissingLink, PairBodies, mooncake, nixl, sglang};
use crate::fleet::ResponseForm;
use crate::pipeline::{InFlight, PairHalf};
use crate::refusal::MAX_BODY;

/// The response of a prefill engine that has not failed.
enum PrefillAnswer {
    /// The body of a successful response.
    Computed(Bytes),
    /// An error for the client, such as that for a prompt that is too long.
    Rejected(Response),
}

impl Forwarding<'_> {
    /// Calls the prefill engine, waits for its response, and then calls the decode engine.
    pub(super) async fn call_in_sequence(
        &self,
        flight: &mut InFlight,
        call: EngineCall,
        bodies: PairBodies,
        handover: Handover,
        writing: Writing,
    ) -> Result<Response, AttemptError> {
        let PairBodies {
            prefill,
            mut decode,
        } = bodies;
        let computing = self.prefill(prefill_call(&call, prefill));
        let response = match self.keeping_alive(computing).await? {
            PrefillAnswer::Computed(response) => response,
            PrefillAnswer::Rejected(response) => return Ok(response),
        };
        flight.record_prefill_response(&response);
        let linked = match handover {
            Handover::Prepared => Ok(()),
            Handover::UnlessStopped => {
                mooncake::unlink_if_stopped(&response, &mut decode);
                Ok(())
            }
            Handover::InResponse => nixl::pass_on(&response, &mut decode),
            Handover::Missing(cause) => Err(cause),
        };
        drop(response);
        if let Err(cause) = linked {
            self.report_missing_link(cause);
        }
        let call = watched(self.decode_call(call, decode), writing);
        self.send(self.route.plan.responder(), call, self.response_form)
            .await
    }

    /// Calls both engines concurrently, and returns the decode engine's response once the prefill
    /// engine has responded too. Returning earlier would close the prefill connection while the
    /// other prompts of a batch still need it.
    pub(super) async fn call_at_once(
        &self,
        flight: &mut InFlight,
        mut call: EngineCall,
        bodies: PairBodies,
        writing: Writing,
    ) -> Result<Response, AttemptError> {
        let PairBodies { prefill, decode } = bodies;
        let is_merged =
            self.response_form == ResponseForm::Whole && sglang::returns_logprobs(&decode);
        if is_merged {
            call.headers.remove(header::ACCEPT_ENCODING);
        }
        let for_prefill = watched(prefill_call(&call, prefill), Arc::clone(&writing));
        let for_decode = watched(self.decode_call(call, decode), writing);
        let responder = self.route.plan.responder();
        let mut computing = pin!(self.keeping_alive(self.prefill(for_prefill)));
        let mut decoding = pin!(self.send(responder, for_decode, self.response_form).fuse());
        flight.begin_both_halves();
        let signals = Arc::clone(&flight.attempts().signals);
        let mut output = None;
        let computed = loop {
            tokio::select! {
                biased;
                computed = &mut computing => break computed,
                decoded = &mut decoding => match decoded {
                    Ok(response) if response.status().is_success() => output = Some(response),
                    failed => {
                        flight.excuse(PairHalf::Prefill);
                        return failed;
                    }
                },
                // One engine hangs. Exempt the other from blame, so that the retry can use it: it
                // may be the only one with its role.
                () = signals.should_leave() => flight.excuse_working_halves(),
            }
        };
        if let Ok(PrefillAnswer::Computed(response)) = &computed {
            flight.record_prefill_response(response);
        }
        let failed = match (computed, output) {
            (Ok(PrefillAnswer::Computed(prefill)), output) => {
                let response = match output {
                    Some(response) => response,
                    None => decoding.await?,
                };
                if is_merged && response.status().is_success() {
                    return with_prompt_logprobs(response, &prefill).await;
                }
                return Ok(response);
            }
            // Output from the decode engine proves that it received the prompt's KV blocks, so
            // return its response even if the prefill engine failed afterwards.
            (_, Some(response)) if !is_merged => return Ok(response),
            (Ok(PrefillAnswer::Rejected(response)), _) => Ok(response),
            (Err(error), _) => Err(error),
        };
        flight.excuse(PairHalf::Decode);
        failed
    }

    async fn prefill(&self, call: EngineCall) -> Result<PrefillAnswer, AttemptError> {
        let engine = self.route.plan.first();
        let response = self.send(engine, call, ResponseForm::Whole).await?;
        if !response.status().is_success() {
            return Ok(PrefillAnswer::Rejected(response));
        }
        match to_bytes(response.into_body(), MAX_BODY).await {
            Ok(body) => Ok(PrefillAnswer::Computed(body)),
            Err(error) => Err(AttemptError::unanswered(
                Failure::Broken,
                format!("the prefill engine's response is incomplete: {error}"),
            )),
        }
    }

    /// Keeps a client's stream alive during the prefill, which produces neither headers nor
    /// comments.
    async fn keeping_alive<T>(&self, prefill: impl Future<Output = T>) -> T {
        if self.response_form == ResponseForm::Whole {
            return prefill.await;
        }
        let headers = self.explained(event_stream_headers());
        self.keep_alive
            .during(prefill, headers, self.silent_until)
            .await
    }

    fn decode_call(&self, mut call: EngineCall, body: RequestBody) -> EngineCall {
        // Request an uncompressed stream: during the prefill, the router may send its own headers,
        // which have no `content-encoding`.
        if self.response_form == ResponseForm::Streamed {
            call.headers.remove(header::ACCEPT_ENCODING);
        }
        with_body(call, Some(body))
    }

    fn report_missing_link(&self, cause: MissingLink) {
        if self.router.missing_links.is_due() {
            let plan = &self.route.plan;
            tracing::warn!(
                prefill = plan.first().address(),
                decode = plan.responder().address(),
                %cause,
                "pair not linked; the decode engine computes the prompt again, unless it finds it in a shared store"
            );
        }
    }
}

/// Returns the decode engine's response with the log probabilities that only the prefill engine has
/// computed.
async fn with_prompt_logprobs(decoded: Response, prefill: &[u8]) -> Result<Response, AttemptError> {
    let incomplete = |cause: &dyn Display| {
        let cause = format!("the responses of the pair cannot be merged: {cause}");
        AttemptError::unanswered(Failure::Broken, cause)
    };
    let (head, body) = decoded.into_parts();
    let body = to_bytes(body, MAX_BODY).await;
    let body = body.map_err(|error| incomplete(&error))?;
    let merged = sglang::merge_logprobs(prefill, &body).map_err(|error| incomplete(&error))?;
    Ok(Response::from_parts(head, merged.into()))
}

fn prefill_call(client_call: &EngineCall, body: RequestBody) -> EngineCall {
    let mut call = with_body(client_call.clone(), Some(body));
    // Disable compression, because the router parses this response.
    call.headers.remove(header::ACCEPT_ENCODING);
    call
}
