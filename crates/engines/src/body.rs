//! The JSON body of a request for an engine. It is split into its fields, and a field is parsed only when it is needed.

use bytes::Bytes;
use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde_json::json;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// vLLM's field for the source of a prompt's blocks.
pub const TRANSFER: &str = "kv_transfer_params";
/// vLLM's field for further options, and the option that makes the engine announce cache hits.
const EXTRA_ARGS: &str = "vllm_xargs";
const REPORT_MODE: &str = "kv_cache_report_mode";
/// The same options in vLLM's generate call: a field of the sampling parameters.
pub(crate) const SAMPLING: &str = "sampling_params";
const SAMPLING_EXTRA_ARGS: &str = "extra_args";
/// SGLang's field for the data-parallel rank.
const ROUTED_RANK: &str = "routed_dp_rank";

/// Fields that clients must not set: they select an engine's peer or rank, or make the index count blocks twice.
const RESERVED_FIELDS: [&str; 10] = [
    TRANSFER,
    REPORT_MODE,
    "ec_transfer_params",
    "bootstrap_host",
    "bootstrap_port",
    "bootstrap_room",
    "bootstrap_pair_key",
    "data_parallel_rank",
    ROUTED_RANK,
    "disagg_prefill_dp_rank",
];

/// Maximum length of a model's name, in JSON. Logs and error texts repeat it.
pub const MAX_MODEL_BYTES: usize = 1024;
/// Maximum number of fields. vLLM knows about 80.
const MAX_FIELDS: usize = 1024;
/// Maximum length of a field's name. Unlike values, names are copied.
const MAX_NAME_BYTES: usize = 256;
/// Memory of a field besides its name and its value.
const FIELD_OVERHEAD: usize = 128;

/// A JSON object whose values share the memory of its text.
#[derive(Debug, Clone, Default)]
pub struct RequestBody {
    fields: BTreeMap<String, Bytes>,
    is_changed: bool,
}

impl RequestBody {
    /// Parses a client's request and removes its reserved fields. O(bytes).
    ///
    /// # Errors
    /// If the text is no JSON object, or has too many fields. The error never repeats the text.
    pub fn parse(text: &Bytes) -> Result<Self, String> {
        let mut body = Self::without_reserved(text)
            .map_err(|error| format!("the body is not a valid JSON object: {error}"))?;
        body.remove_reserved_within(EXTRA_ARGS)?;
        // SGLang's may be a list, and have no such options.
        if body
            .raw(SAMPLING)
            .is_some_and(|json| json.starts_with(b"{"))
        {
            let mut sampling = body.object(SAMPLING)?;
            sampling.remove_reserved_within(SAMPLING_EXTRA_ARGS)?;
            body.set_if_changed(SAMPLING, &sampling);
        }
        Ok(body)
    }

    fn remove_reserved_within(&mut self, name: &str) -> Result<(), String> {
        self.object(name)
            .map(|object| self.set_if_changed(name, &object))
    }

    fn set_if_changed(&mut self, name: &str, object: &Self) {
        if object.is_changed {
            self.set(name, object.to_bytes());
        }
    }

    fn without_reserved(text: &Bytes) -> serde_json::Result<Self> {
        // serde's error for another type repeats the value, at up to seven times its size.
        if !text.trim_ascii_start().starts_with(b"{") {
            return Err(Error::custom("expected an object"));
        }
        let mut json = serde_json::Deserializer::from_slice(text);
        let mut body = json.deserialize_map(FieldSplitter(text))?;
        json.end()?;
        RESERVED_FIELDS.iter().for_each(|name| body.remove(name));
        Ok(body)
    }

    /// Returns the object in a field, without its reserved fields.
    fn object(&self, name: &str) -> Result<Self, String> {
        let object = self
            .raw(name)
            .map_or_else(|| Ok(Self::default()), Self::without_reserved);
        object.map_err(|error| format!("{name}: {error}"))
    }

    /// Returns the JSON text of a field; `None` if it is missing or null.
    pub fn raw(&self, name: &str) -> Option<&Bytes> {
        self.fields.get(name).filter(|text| *text != "null")
    }

    /// Like [`raw`](Self::raw), as a string. O(bytes).
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(self.raw(name)?).ok()
    }

    /// Returns a field; `None` if it is missing or has another type.
    pub fn get<'a, T: Deserialize<'a>>(&'a self, name: &str) -> Option<T> {
        serde_json::from_slice(self.raw(name)?).ok()
    }

    /// Returns the model's name; `None` if it is missing, no string, or longer than [`MAX_MODEL_BYTES`].
    pub fn model(&self) -> Option<String> {
        self.raw("model")
            .filter(|name| name.len() <= MAX_MODEL_BYTES)
            .and_then(|_| self.get("model"))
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

    /// Makes vLLM 0.26 and later announce the blocks that this request finds in its cache.
    pub fn request_report(&mut self) {
        self.set_within(EXTRA_ARGS, REPORT_MODE, r#""full""#.into());
    }

    /// Selects a data-parallel rank for SGLang's generate call, which does not read the rank header.
    pub fn set_rank(&mut self, rank: u32) {
        self.set(ROUTED_RANK, rank.to_string());
    }

    /// Sets a field of the object in the field `outer`.
    pub fn set_within(&mut self, outer: &str, name: &str, json: Bytes) {
        let mut object = self.object(outer).unwrap_or_default();
        object.set(name, json);
        self.set(outer, object.to_bytes());
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = (&String, &Bytes)> {
        self.fields.iter()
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
        let mut text = vec![b'{'];
        for (i, (name, value)) in self.fields.iter().enumerate() {
            text.extend(format!("{}{}:", if i == 0 { "" } else { "," }, json!(name)).as_bytes());
            text.extend_from_slice(value);
        }
        text.push(b'}');
        text.into()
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
            // A repeated field is forwarded once, so that the engine reads the value that was checked.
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_reserved_fields_change_a_body() {
        let parse = |text: &'static str| RequestBody::parse(&Bytes::from(text)).unwrap();
        assert_eq!(
            parse(r#"{"b": 1e400, "vllm_xargs": null}"#).changed_text(),
            None
        );
        let mut body = parse(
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
        body.request_report();
        assert_eq!(
            body.raw(EXTRA_ARGS).unwrap(),
            r#"{"a":1,"kv_cache_report_mode":"full"}"#
        );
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
                let error = RequestBody::parse(&body.into()).unwrap_err();
                assert!(error.len() < 200, "{error:.200}");
            }
        }
    }
}
