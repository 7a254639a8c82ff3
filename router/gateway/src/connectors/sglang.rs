//! SGLang's bootstrap protocol: both engines receive the same request with a random
//! `bootstrap_room`, and use that number to find each other at the prefill engine's bootstrap port.
//!
//! ```text
//! to both   "bootstrap_host": HOST, "bootstrap_port": 8998, "bootstrap_room": ROOM
//! ```
//!
//! The prefill engine begins only once the decode engine has memory for the prompt, so both
//! requests must be open at once. It stops after one token by itself. The prompts of a batch use
//! the rooms from `ROOM` upwards. SGLang refuses `n` above 1 for a pair. Only the prefill engine's
//! response has the log probabilities of the prompt.
//!
//! Source: SGLang 1.0.1, `PDRoutingFields` in `srt/entrypoints/openai/protocol.py`, which all its
//! APIs share, and `_normalize_bootstrap_params` in `srt/managers/io_struct.py`.

use kvindex_engines::{Api, RequestBody};
use kvindex_scheduler::Plan;
use serde_json::{Value, json};
use std::ops::Range;

use super::PairBodies;
use crate::pipeline::RouteTarget;

/// Range of `bootstrap_room` values. SGLang's health checks use the smallest numbers, and the
/// consecutive values of a batch must still fit 63 bits.
const ROOMS: Range<u64> = (1 << 32)..(1 << 62);

pub(super) fn pair(plan: &Plan<RouteTarget>, api: Api, mut decode: RequestBody) -> PairBodies {
    let engine = &plan.first().engine;
    let port = engine.transfer.bootstrap_port();
    decode.set("bootstrap_host", json!(engine.address.host()).to_string());
    decode.set("bootstrap_port", port.to_string());
    decode.set("bootstrap_room", fastrand::u64(ROOMS).to_string());
    // Without this field, both engines derive the prefill rank from `bootstrap_room`.
    if let Some(rank) = plan.first().rank {
        decode.set("disagg_prefill_dp_rank", rank.to_string());
    }
    let mut prefill = decode.clone();
    prefill.set("stream", "false");
    prefill.remove("stream_options");
    if api == Api::Responses {
        prefill.set("store", "false");
        prefill.remove("background");
    }
    add_rank(plan.first(), &mut prefill);
    add_rank(plan.responder(), &mut decode);
    PairBodies { prefill, decode }
}

/// Writes the target's data-parallel rank into the body, because SGLang's `/generate` API ignores
/// the HTTP header that selects a rank.
pub(super) fn add_rank(target: &RouteTarget, body: &mut RequestBody) {
    if let Some(rank) = target.rank {
        body.set_rank(rank);
    }
}

/// Returns true if a generate call asks for log probabilities.
pub(crate) fn returns_logprobs(body: &RequestBody) -> bool {
    let value = body.raw("return_logprob");
    value.is_some_and(|json| json != "false")
}

/// Merges the prompt's log probabilities (the lists `meta_info.input_*`) from the prefill response
/// into the decode response of a generate call. For a batch, both are lists of responses.
pub(crate) fn merge_logprobs(prefill: &[u8], decode: &[u8]) -> serde_json::Result<String> {
    let mut prefill: Value = serde_json::from_slice(prefill)?;
    let mut decode: Value = serde_json::from_slice(decode)?;
    for (prefill_answer, decode_answer) in meta_infos(&mut prefill).zip(meta_infos(&mut decode)) {
        for (name, value) in prefill_answer {
            let has_items = value.as_array().is_some_and(|items| !items.is_empty());
            if name.starts_with("input_") && has_items {
                decode_answer.insert(name.clone(), value.take());
            }
        }
    }
    Ok(decode.to_string())
}

fn meta_infos(response: &mut Value) -> impl Iterator<Item = &mut serde_json::Map<String, Value>> {
    let answers = match response {
        Value::Array(answers) => answers.as_mut_slice(),
        answer => std::slice::from_mut(answer),
    };
    answers
        .iter_mut()
        .filter_map(|answer| answer.get_mut("meta_info")?.as_object_mut())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_answer_gets_the_logprobs_of_its_own_prompt() {
        let answer = |text: &str, input: Value, output: Value| json!({"text": text, "meta_info": {"input_token_logprobs": input, "output_token_logprobs": output}});
        let prefill_answer = |number: u32| answer("", json!([number]), json!([0]));
        let decode_answer = answer("a", json!([]), json!([0, 1]));
        let whole = |number: u32| answer("a", json!([number]), json!([0, 1]));
        let merge = |prefill: Value, decode: Value| -> Value {
            let merged = merge_logprobs(
                prefill.to_string().as_bytes(),
                decode.to_string().as_bytes(),
            );
            merged.unwrap().parse().unwrap()
        };
        assert_eq!(merge(prefill_answer(7), decode_answer.clone()), whole(7));
        assert_eq!(
            merge(
                json!([prefill_answer(7), prefill_answer(8)]),
                json!([decode_answer, decode_answer])
            ),
            json!([whole(7), whole(8)])
        );
    }
}
