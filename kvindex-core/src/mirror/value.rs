//! The Python values in vLLM's hash input, as written by `pickle` and `cbor`.

/// A value in vLLM's hash input.
#[derive(Debug, Clone)]
pub(super) enum Value<'a> {
    None,
    Int(i128),
    Text(&'a str, Object),
    Bytes(&'a [u8]),
    Tuple(Vec<Value<'a>>),
    /// A tuple of token ids. Stored as a slice, because one [`Value`] per token would cost more
    /// than hashing.
    Tokens(&'a [u64]),
}

/// Identity of a string object. Pickle writes an object that it has already written as a back
/// reference, but an equal object as a copy, so identity affects the hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Object {
    /// A literal in the engine's source: always the same object.
    Literal,
    /// One object for all equal strings that are marked `Shared`, such as an image identifier that
    /// occurs twice.
    Shared,
    /// A separate object.
    Own,
}

impl<'a> Value<'a> {
    pub(super) fn literal(text: &'a str) -> Self {
        Self::Text(text, Object::Literal)
    }

    pub(super) fn own(text: &'a str) -> Self {
        Self::Text(text, Object::Own)
    }
}
