//! The JSON body of a request for an engine. It is split into its fields, and a field is parsed
//! only when it is needed.

use bytes::Bytes;
use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde_json::json;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

use crate::requests::transfer_options::TransferOptions;

/// vLLM's field for its KV connectors: the source of a prompt's blocks, and the request's
/// [`TransferOptions`].
pub const TRANSFER: &str = "kv_transfer_params";
/// vLLM's field for extra arguments.
pub const EXTRA_ARGS: &str = "vllm_xargs";
/// The sampling parameters of vLLM's generate call, and the field in them that holds the extra
/// arguments.
pub const SAMPLING: &str = "sampling_params";
const SAMPLING_EXTRA_ARGS: &str = "extra_args";
/// SGLang's field for the data-parallel rank.
const ROUTED_RANK: &str = "routed_dp_rank";

/// Fields that clients must not set: they select a host that the engine connects to or a
/// data-parallel rank, or make the index count blocks twice.
const RESERVED_FIELDS: [&str; 13] = [
    "kv_cache_report_mode",
    "ec_transfer_params",
    "bootstrap_host",
    "bootstrap_port",
    "bootstrap_room",
    "bootstrap_pair_key",
    "encoder_urls",
    "encoder_handoff",
    "http_worker_ipc",
    "kv_hints",
    "data_parallel_rank",
    ROUTED_RANK,
    "disagg_prefill_dp_rank",
];

/// Fields for which vLLM may need the logits of the prompt's tokens, in which case it reads no KV
/// blocks from another engine.
const UNCACHED_FIELDS: [&str; 4] = [
    "echo",
    "prompt_logprobs",
    "prompt_logprob_token_ids",
    "skip_reading_prefix_cache",
];

/// Maximum length of a model's name, in JSON. Logs and error texts repeat it.
pub const MAX_MODEL_BYTES: usize = 1024;
/// The part of a longer name that logs and error texts repeat.
const SHOWN_NAME_BYTES: usize = 64;
/// Maximum number of fields. vLLM knows about 80.
const MAX_FIELDS: usize = 1024;
/// Maximum length of a field's name. Unlike values, names are copied.
const MAX_NAME_BYTES: usize = 256;
/// Memory overhead per field, besides its name and value.
const FIELD_OVERHEAD: usize = 128;

/// A JSON object whose values share the memory of its text.
#[derive(Debug, Clone, Default)]
pub struct RequestBody {
    fields: BTreeMap<String, Bytes>,
    is_changed: bool,
    /// One of the disallowed keys that were removed from the client's [`TRANSFER`], if any.
    removed_transfer_key: Option<String>,
}

/// Why the JSON body of a request cannot be used. Its text never repeats the body.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The body is not a JSON object, or has too many fields.
    #[error("the body is not a valid JSON object: {0}")]
    NoObject(serde_json::Error),
    /// A field that must be an object is not one, or has too many fields.
    #[error("{name}: {error}")]
    Field {
        /// The field.
        name: String,
        /// The parse error for the field's value.
        error: serde_json::Error,
    },
}

impl RequestBody {
    /// Like [`parse_with`](Self::parse_with), with the default transfer options.
    ///
    /// # Errors
    /// If the text is not a JSON object, or has too many fields. The error never repeats the text.
    pub fn parse(text: &Bytes) -> Result<Self, BodyError> {
        Self::parse_with(text, &TransferOptions::default())
    }

    /// Parses a client's request. Removes its reserved fields, and the keys of [`TRANSFER`] that
    /// `options` does not allow. O(bytes).
    ///
    /// # Errors
    /// If the text is not a JSON object, or has too many fields. The error never repeats the text.
    pub fn parse_with(text: &Bytes, options: &TransferOptions) -> Result<Self, BodyError> {
        let mut body = Self::split(text).map_err(BodyError::NoObject)?;
        body.remove_reserved(options)?;
        body.change_within(EXTRA_ARGS, |extra| extra.remove_reserved(options))?;
        // Filter the sampling parameters only if they are an object. SGLang's may be a list, and
        // have no reserved options.
        if body.has_object(SAMPLING) {
            body.change_within(SAMPLING, |sampling| {
                sampling.remove_reserved(options)?;
                sampling.change_within(SAMPLING_EXTRA_ARGS, |extra| extra.remove_reserved(options))
            })?;
        }
        Ok(body)
    }

    /// Splits a JSON object into its fields, and removes none.
    fn split(text: &Bytes) -> serde_json::Result<Self> {
        // Check the type first: serde's type error quotes the value, at up to seven times its size.
        if !text.trim_ascii_start().starts_with(b"{") {
            return Err(Error::custom("expected an object"));
        }
        let mut json = serde_json::Deserializer::from_slice(text);
        let body = json.deserialize_map(FieldSplitter(text))?;
        json.end()?;
        Ok(body)
    }

    /// Removes reserved fields and disallowed transfer options from this object. Does not descend
    /// into other fields.
    fn remove_reserved(&mut self, options: &TransferOptions) -> Result<(), BodyError> {
        RESERVED_FIELDS.iter().for_each(|name| self.remove(name));
        if !self.has_object(TRANSFER) {
            self.remove(TRANSFER);
            return Ok(());
        }
        let mut transfer = self.object(TRANSFER)?;
        let removed = transfer.fields.keys().find(|key| !options.allows(key));
        self.removed_transfer_key = removed.cloned();
        transfer.fields.retain(|key, _| options.allows(key));
        if transfer.fields.is_empty() {
            self.remove(TRANSFER);
        } else if transfer.is_changed || self.removed_transfer_key.is_some() {
            self.set(TRANSFER, transfer.to_bytes());
        }
        Ok(())
    }

    /// Applies `change` to the object in a field. The field keeps its text unless the object
    /// changes.
    fn change_within(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut Self) -> Result<(), BodyError>,
    ) -> Result<(), BodyError> {
        let mut object = self.object(name)?;
        change(&mut object)?;
        if object.is_changed {
            self.set(name, object.to_bytes());
        }
        if self.removed_transfer_key.is_none() {
            self.removed_transfer_key = object.removed_transfer_key;
        }
        Ok(())
    }

    fn has_object(&self, name: &str) -> bool {
        self.raw(name).is_some_and(|json| json.starts_with(b"{"))
    }

    /// Returns the object in a field; an empty one if the field is missing.
    fn object(&self, name: &str) -> Result<Self, BodyError> {
        let object = self
            .raw(name)
            .map_or_else(|| Ok(Self::default()), Self::split);
        object.map_err(|error| BodyError::Field {
            name: name.to_owned(),
            error,
        })
    }

    /// Returns one of the keys that were removed from the client's [`TRANSFER`].
    pub fn removed_transfer_key(&self) -> Option<&str> {
        self.removed_transfer_key.as_deref()
    }

    /// Adds `keys`, which set up a KV transfer between two engines, to [`TRANSFER`]. They overwrite
    /// any options of the same name that the client has set.
    pub fn add_transfer(&mut self, keys: &serde_json::Map<String, serde_json::Value>) {
        let mut transfer = self.transfer_options().unwrap_or_default();
        for (key, value) in keys {
            transfer.set(key, value.to_string());
        }
        self.set(TRANSFER, transfer.to_bytes());
    }

    /// Returns true if vLLM would find a key of [`TRANSFER`] in this body.
    pub fn has_transfer_options(&self) -> bool {
        self.transfer_options()
            .is_ok_and(|options| !options.fields.is_empty())
    }

    /// Returns true if the request may make vLLM compute a prefix that is cached.
    pub fn may_skip_cache(&self) -> bool {
        let has_field = |object: &Self| {
            let mut values = UNCACHED_FIELDS.iter().filter_map(|name| object.raw(name));
            values.any(|json| json != "false")
        };
        has_field(self) || self.object(SAMPLING).is_ok_and(|object| has_field(&object))
    }

    /// Returns the transfer options that vLLM would use. The top-level field overrides the one in
    /// the extra arguments.
    fn transfer_options(&self) -> Result<Self, BodyError> {
        if self.has_object(TRANSFER) {
            return self.object(TRANSFER);
        }
        let extra = if self.has_object(SAMPLING) {
            self.object(SAMPLING)?.object(SAMPLING_EXTRA_ARGS)?
        } else {
            self.object(EXTRA_ARGS)?
        };
        extra.object(TRANSFER)
    }

    /// Returns the JSON text of a field; `None` if it is missing or null.
    pub fn raw(&self, name: &str) -> Option<&Bytes> {
        self.fields.get(name).filter(|text| *text != "null")
    }

    /// Like [`raw`](Self::raw), as a string. O(bytes).
    pub fn text(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(self.raw(name)?).ok()
    }

    /// Returns a field; `None` if it is missing or has another type.
    pub fn get<'a, T: Deserialize<'a>>(&'a self, name: &str) -> Option<T> {
        serde_json::from_slice(self.raw(name)?).ok()
    }

    /// Returns the model's name; `None` if it is missing, not a string, or longer than
    /// [`MAX_MODEL_BYTES`].
    pub fn model(&self) -> Option<String> {
        self.raw("model")
            .filter(|name| name.len() <= MAX_MODEL_BYTES)
            .and_then(|_| self.get("model"))
    }

    /// Like [`Self::model`], but an empty name counts as absent, and a name that is too long
    /// becomes an [`overlong_name`].
    pub fn requested_model(&self) -> Option<String> {
        match self.raw("model")?.strip_prefix(b"\"") {
            Some(name) if name.len() >= MAX_MODEL_BYTES => Some(overlong_name(name)),
            _ => self.model().filter(|name| !name.is_empty()),
        }
    }

    /// Returns true if the client asks for a streamed response.
    pub fn is_streamed(&self) -> bool {
        self.raw("stream").is_some_and(|value| value == "true")
    }

    /// Sets a field to a JSON text.
    pub fn set(&mut self, name: &str, json: impl Into<Bytes>) {
        self.fields.insert(name.into(), json.into());
        self.is_changed = true;
    }

    /// Removes a field.
    pub fn remove(&mut self, name: &str) {
        self.is_changed |= self.fields.remove(name).is_some();
    }

    /// Selects a data-parallel rank for SGLang's generate call, which does not read the rank
    /// header.
    pub fn set_rank(&mut self, rank: u32) {
        self.set(ROUTED_RANK, rank.to_string());
    }

    /// Sets a field of the object in the field `outer`.
    pub fn set_within(&mut self, outer: &str, name: &str, json: Bytes) {
        let mut object = self.object(outer).unwrap_or_default();
        object.set(name, json);
        self.set(outer, object.to_bytes());
    }

    /// Returns the size of the JSON text without the fields' names.
    pub(crate) fn value_bytes(&self) -> usize {
        self.fields.values().map(Bytes::len).sum()
    }

    /// Returns the memory that the fields take besides their values.
    pub fn overhead_bytes(&self) -> usize {
        self.fields
            .keys()
            .map(|name| name.len() + FIELD_OVERHEAD)
            .sum()
    }

    /// Returns true if a field was set or removed.
    pub fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Returns the new text, or `None` if the client's text can be forwarded.
    pub fn changed_text(&self) -> Option<Bytes> {
        self.is_changed.then(|| self.to_bytes())
    }

    /// Returns the JSON text, with the fields sorted by name. Their values are not changed.
    pub fn to_bytes(&self) -> Bytes {
        let names: Vec<_> = self
            .fields
            .keys()
            .map(|name| json!(name).to_string())
            .collect();
        let mut pieces: Vec<&[u8]> = vec![b"{"];
        for (i, (name, value)) in names.iter().zip(self.fields.values()).enumerate() {
            if i > 0 {
                pieces.push(b",");
            }
            pieces.push(name.as_bytes());
            pieces.push(b":");
            pieces.push(value);
        }
        pieces.push(b"}");
        // Allocate once, at the exact size. A growing buffer would copy a long prompt twice, and
        // double its memory.
        pieces.concat().into()
    }
}

struct FieldSplitter<'a>(&'a Bytes);

impl<'a> Visitor<'a> for FieldSplitter<'a> {
    type Value = RequestBody;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<RequestBody, A::Error> {
        let mut body = RequestBody::default();
        while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
            if name.len() > MAX_NAME_BYTES {
                return Err(A::Error::custom(format!(
                    "the limit for a field's name is {MAX_NAME_BYTES} bytes"
                )));
            }
            // A repeated field is forwarded once, so that the engine reads the value that was
            // checked.
            body.is_changed |= body
                .fields
                .insert(name, self.0.slice_ref(value.get().as_bytes()))
                .is_some();
            if body.fields.len() > MAX_FIELDS {
                return Err(A::Error::custom(format!(
                    "the limit is {MAX_FIELDS} fields"
                )));
            }
        }
        Ok(body)
    }
}

/// Returns a short stand-in for a model name above [`MAX_MODEL_BYTES`], which no engine lists. If
/// the name counted as absent instead, any model could answer the request.
#[must_use]
pub fn overlong_name(name: &[u8]) -> String {
    let start = name.get(..SHOWN_NAME_BYTES).unwrap_or(name);
    format!("{}…", String::from_utf8_lossy(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reserved_fields_change_a_body() {
        let parse = |text: &'static str| RequestBody::parse(&Bytes::from(text)).unwrap();
        assert_eq!(
            parse(r#"{"b": 1e400, "vllm_xargs": null}"#).changed_text(),
            None
        );
        let body = parse(
            r#"{"b\"": [1, 2], "bootstrap_h\u006fst": 1, "vllm_xargs": {"a": 1, "kv_transfer_params": 2}}"#,
        );
        assert_eq!(
            body.changed_text().unwrap(),
            r#"{"b\"":[1, 2],"vllm_xargs":{"a":1}}"#
        );
        let generate = parse(
            r#"{"routed_dp_rank": 1, "sampling_params": {"extra_args": {"kv_transfer_params": 2}}}"#,
        );
        assert_eq!(
            generate.changed_text().unwrap(),
            r#"{"sampling_params":{"extra_args":{}}}"#
        );
    }

    #[test]
    fn only_options_stay_wherever_an_engine_reads_transfer_parameters() {
        use serde_json::Value;
        let listed = TransferOptions::with_listed(vec!["ttl".into(), "acme.*".into()]);
        let options = json!({
            "lmcache.tag.user": "u", "max_load_tokens": 0, "max_offload_tokens": 16,
            "kv_load_tiers": [{"medium": "cpu"}], "ttl": 1, "acme.a": 2,
        });
        let mut sent = options.clone();
        for key in [
            "remote_host",
            "do_remote_decode",
            "prompt_token_ids",
            "ttl2",
            "lmcache",
        ] {
            sent[key] = 1.into();
        }
        let places: [fn(&Value) -> Value; 3] = [
            |keys| json!({TRANSFER: keys}),
            |keys| json!({EXTRA_ARGS: {TRANSFER: keys}}),
            |keys| json!({SAMPLING: {SAMPLING_EXTRA_ARGS: {TRANSFER: keys}}}),
        ];
        let parse =
            |request: Value| RequestBody::parse_with(&request.to_string().into(), &listed).unwrap();
        for place in places {
            assert!(!parse(place(&options)).is_changed());
            let mut body = parse(place(&sent));
            let forwarded: Value = serde_json::from_slice(&body.to_bytes()).unwrap();
            assert_eq!(forwarded, place(&options));
            assert_eq!(body.removed_transfer_key(), Some("do_remote_decode"));

            body.add_transfer(json!({"remote_host": "a", "ttl": 9}).as_object().unwrap());
            let mut expected = options.clone();
            expected["remote_host"] = "a".into();
            expected["ttl"] = 9.into();
            assert_eq!(body.get::<Value>(TRANSFER), Some(expected));
        }
    }

    #[test]
    fn no_spelling_lets_another_transfer_key_pass() {
        for text in [
            r#"{"kv_transfer_params": {"remote_h\u006fst": 1}}"#,
            r#"{"kv_transfer_params": {"remote_host": 1}, "kv_transfer_params": {}}"#,
            r#"{"kv_transfer_params": "{\"remote_host\": 1}"}"#,
            r#"{"kv_transfer_params": [["remote_host", 1]]}"#,
        ] {
            let body = RequestBody::parse(&text.into()).unwrap();
            assert_eq!(body.changed_text().unwrap(), "{}", "{text}");
        }
    }

    #[test]
    fn no_field_of_sglang_names_a_peer() {
        let request = json!({
            "bootstrap_host": "a", "encoder_urls": ["a"], "encoder_handoff": {}, "http_worker_ipc": "a",
            "kv_hints": {"actions": [{"source_control_endpoint": "a"}]},
        });
        let body = RequestBody::parse(&request.to_string().into()).unwrap();
        assert_eq!(body.changed_text().unwrap(), "{}");
    }

    #[test]
    fn a_new_text_takes_no_more_memory_than_its_length() {
        let request = json!({"messages": "a".repeat(10_000), "model": "m"}).to_string();
        let text = RequestBody::parse(&request.into()).unwrap().to_bytes();
        let text = Vec::from(text);
        assert_eq!(text.capacity(), text.len());
    }

    #[test]
    fn errors_do_not_repeat_the_input() {
        let text = format!("\"{}\"", "\x7f".repeat(10_000));
        let number = "1".repeat(10_000);
        for value in [
            format!(" \n{text}"),
            format!("[{text}]"),
            format!("{{{text}:1}}"),
            number,
        ] {
            for body in [format!("{{\"{EXTRA_ARGS}\": {value}}}"), value] {
                let error = RequestBody::parse(&body.into()).unwrap_err().to_string();
                assert!(error.len() < 200, "{error:.200}");
            }
        }
    }
}
