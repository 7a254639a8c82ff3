//! Request building shared by all of vLLM's connectors.
//!
//! Source: vLLM 0.35 and 0.36, `entrypoints/**/protocol.py`. Chat, completions, Messages, Responses
//! and generate all read `kv_transfer_params` at the top of the body.

use kvindex_engines::{Api, RequestBody};
use serde_json::{Value, json};

use super::PairBodies;

/// Fields removed from a prefill request, because they conflict with a non-streamed answer of one
/// token.
const ANSWER_FIELDS: [&str; 4] = [
    "stream_options",
    "min_tokens",
    "max_completion_tokens",
    "background",
];

/// Returns the request bodies for a prefill/decode pair, before a connector adds its KV transfer
/// fields. The prefill engine is asked for one token.
pub(super) fn pair(api: Api, decode: RequestBody) -> PairBodies {
    let mut prefill = decode.clone();
    match api {
        Api::Responses => {
            prefill.set("max_output_tokens", "1");
            prefill.set("store", "false");
        }
        Api::VllmGenerate => {
            prefill.set_within("sampling_params", "max_tokens", "1".into());
            prefill.set_within("sampling_params", "min_tokens", "0".into());
        }
        _ => prefill.set("max_tokens", "1"),
    }
    // vLLM needs this key to accept a thinking budget above the one-token limit.
    if api == Api::Messages && prefill.raw("thinking").is_some() {
        add_transfer(&mut prefill, &json!({"do_remote_decode": true}));
    }
    prefill.set("stream", "false");
    for field in ANSWER_FIELDS {
        prefill.remove(field);
    }
    PairBodies { prefill, decode }
}

/// Adds the keys of an object to a body's `kv_transfer_params`.
pub(super) fn add_transfer(body: &mut RequestBody, keys: &Value) {
    if let Some(keys) = keys.as_object() {
        body.add_transfer(keys);
    }
}

/// Returns a random transfer id. The request id is unsuitable, because a client can choose it and a
/// retry repeats it.
pub(super) fn new_transfer_id() -> String {
    format!("{:032x}", fastrand::u128(..))
}
