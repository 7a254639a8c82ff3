//! Limits on repeated fields and on the decoded size of messages. They are checked before decoding, because an empty
//! element takes two bytes on the wire and some hundred in memory.

use kvindex_core::limits::{MAX_BLOCKS_PER_EVENT, MAX_DP_RANKS};
use kvindex_proto::v1;

use super::convert::MAX_ITEMS;
use super::error::{ApiError, Kind};
use crate::config::ApiLimits;

/// Maximum message size of calls without prompts or events, in bytes. Large enough to register a worker with very many
/// event streams.
const SMALL_BYTES: usize = 1 << 20;

/// Memory of a string in addition to its bytes.
const TEXT_BYTES: usize = size_of::<String>();

/// Memory of a map entry: two strings and their share of the tree.
const ENTRY_BYTES: usize = 3 * TEXT_BYTES;

/// Memory of the largest element. Used for every element of a JSON body, because the type is known only after parsing.
const LARGEST_BYTES: usize = {
    let (request, event) = (size_of::<v1::MatchRequest>(), size_of::<v1::PublishEvent>());
    if request > event { request } else { event }
};

/// Which limit applies to the number of elements in a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Limit {
    /// Not a repeated field, but its message may contain some.
    Once,
    /// Packed numbers. Each takes at least one byte on the wire and always four in memory.
    Numbers,
    Batch,
    Candidates,
    Fixed(usize),
    /// Limited only by the decoded size of the whole message.
    Together,
}

/// A repeated field, or a field whose message contains repeated fields.
#[derive(Debug)]
pub(super) struct Field {
    pub(super) number: u32,
    name: &'static str,
    limit: Limit,
    /// Memory of one element, in bytes.
    bytes: usize,
    pub(super) inner: &'static Shape,
}

impl Field {
    /// Returns whether the field contains packed numbers.
    pub(super) fn is_numbers(&self) -> bool {
        self.limit == Limit::Numbers
    }
}

/// The fields of a message that must be checked. All others are skipped.
#[derive(Debug)]
pub(super) struct Shape {
    pub(super) fields: &'static [Field],
}

/// A message without such fields, or a string.
pub(super) static PLAIN: Shape = Shape { fields: &[] };

static PROMPT: Shape = Shape {
    fields: &[numbers(5, "token_ids"), many::<v1::PromptItem>(10, "items", Limit::Fixed(MAX_ITEMS), &PLAIN)],
};

static MATCH: Shape = Shape {
    fields: &[
        once(1, "prompt", &PROMPT),
        texts(2, "candidates", Limit::Candidates),
        entries(5, "labels", Limit::Candidates),
    ],
};

static BATCH: Shape = Shape { fields: &[many::<v1::MatchRequest>(1, "requests", Limit::Batch, &MATCH)] };

static STREAMED: Shape = Shape { fields: &[once(2, "request", &MATCH)] };

/// The checked fields have the same numbers as in `MatchRequest`.
static EXPLAIN: Shape = Shape { fields: MATCH.fields };

/// llm-d's `GetPodScores`.
static POD_SCORES: Shape = Shape { fields: &[texts(3, "pod_identifiers", Limit::Candidates)] };

static WATCH: Shape = Shape { fields: &[texts(1, "worker_ids", Limit::Candidates)] };

static REGISTER: Shape = Shape {
    fields: &[
        entries(11, "labels", Limit::Together),
        many::<v1::StreamSource>(14, "streams", Limit::Fixed(MAX_DP_RANKS as usize), &PLAIN),
        many::<v1::KvCacheGroup>(30, "groups", Limit::Together, &PLAIN),
    ],
};

static EXTRA_KEYS: Shape = Shape { fields: &[many::<v1::ExtraKey>(1, "keys", Limit::Together, &PLAIN)] };

static EVENT: Shape = Shape {
    fields: &[
        numbers(4, "token_ids"),
        many::<v1::BlockExtraKeys>(10, "extra_keys", Limit::Fixed(MAX_BLOCKS_PER_EVENT), &EXTRA_KEYS),
    ],
};

static PUBLISH: Shape = Shape { fields: &[many::<v1::PublishEvent>(6, "events", Limit::Together, &EVENT)] };

const fn once(number: u32, name: &'static str, inner: &'static Shape) -> Field {
    Field { number, name, limit: Limit::Once, bytes: 0, inner }
}

const fn many<T>(number: u32, name: &'static str, limit: Limit, inner: &'static Shape) -> Field {
    Field { number, name, limit, bytes: size_of::<T>(), inner }
}

const fn numbers(number: u32, name: &'static str) -> Field {
    Field { number, name, limit: Limit::Numbers, bytes: size_of::<u32>(), inner: &PLAIN }
}

const fn texts(number: u32, name: &'static str, limit: Limit) -> Field {
    Field { number, name, limit, bytes: TEXT_BYTES, inner: &PLAIN }
}

const fn entries(number: u32, name: &'static str, limit: Limit) -> Field {
    Field { number, name, limit, bytes: ENTRY_BYTES, inner: &PLAIN }
}

/// Limits on the messages of one call.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    pub(super) shape: &'static Shape,
    /// Maximum size of one message, in bytes.
    pub(super) message: usize,
    /// Maximum depth at which a field with too many elements fails the whole message. Deeper fields belong to one query
    /// of a batch or stream, which then returns an error of its own without failing the others.
    pub(super) counted: usize,
    batch: usize,
    candidates: usize,
    max_decoded_bytes: usize,
}

impl Bounds {
    /// Returns the limits of a call, given its name in metrics (`Method::name`).
    pub(super) fn of(call: &str, limits: &ApiLimits) -> Self {
        let small = limits.body_bytes.min(SMALL_BYTES);
        let (shape, message) = match call {
            "match" => (&MATCH, limits.body_bytes),
            "match_batch" => (&BATCH, limits.body_bytes),
            "match_stream" => (&STREAMED, limits.body_bytes),
            "explain" => (&EXPLAIN, limits.body_bytes),
            "publish" => (&PUBLISH, limits.body_bytes),
            "watch" => (&WATCH, limits.body_bytes),
            "llmd_get_pod_scores" => (&POD_SCORES, limits.body_bytes),
            "register" => (&REGISTER, small),
            _ => (&PLAIN, small),
        };
        let counted = match call {
            "match_stream" => 0,
            "match_batch" => 1,
            _ => usize::MAX,
        };
        let (batch, candidates, max_decoded_bytes) =
            (limits.batch, limits.candidates, max_decoded_bytes(limits));
        Self { shape, message, counted, batch, candidates, max_decoded_bytes }
    }

    /// Checks the number of elements found in a field.
    pub(super) fn count(&self, field: &Field, found: usize) -> Result<(), ApiError> {
        let (most, key) = match field.limit {
            Limit::Once | Limit::Numbers | Limit::Together => return Ok(()),
            Limit::Batch => (self.batch, " (limits.max_batch)"),
            Limit::Candidates => (self.candidates, " (limits.max_candidates)"),
            Limit::Fixed(most) => (most, ""),
        };
        if found <= most {
            return Ok(());
        }
        let message = format!("more than {most} entries, the limit is {most}{key}");
        Err(ApiError::of_field(Kind::TooLarge, field.name, message))
    }

    /// Adds one element of a field to `decoded_bytes`, the message's decoded size. Fails above the limit.
    pub(super) fn add(&self, field: &Field, taken: &mut usize) -> Result<(), ApiError> {
        self.grow(field.bytes, taken)
    }

    /// Adds the memory that packed numbers need in addition to their encoded bytes.
    pub(super) fn add_numbers(&self, bytes: &[u8], taken: &mut usize) -> Result<(), ApiError> {
        // Only the last byte of a varint has no high bit.
        let numbers = count(bytes, |byte| byte < 0x80).saturating_mul(size_of::<u32>());
        self.grow(numbers.saturating_sub(bytes.len()), taken)
    }

    fn grow(&self, bytes: usize, taken: &mut usize) -> Result<(), ApiError> {
        *taken = taken.saturating_add(bytes);
        if *taken <= self.max_decoded_bytes { Ok(()) } else { Err(too_much(self.max_decoded_bytes)) }
    }

    /// Checks the size of one message.
    pub(super) fn length(&self, bytes: usize) -> Result<(), ApiError> {
        if bytes <= self.message { Ok(()) } else { Err(too_long(bytes, self.message)) }
    }
}

/// Returns the maximum decoded size of a message in bytes: `limits.max_body`, but at least [`SMALL_BYTES`].
fn max_decoded_bytes(limits: &ApiLimits) -> usize {
    limits.body_bytes.max(SMALL_BYTES)
}

fn too_much(limit: usize) -> ApiError {
    let message = format!(
        "the message takes more than {limit} bytes when decoded, which is the limit (limits.max_body); send less in \
         one call"
    );
    ApiError::new(Kind::TooLarge, message)
}

fn too_long(bytes: usize, limit: usize) -> ApiError {
    let message = format!("the message has {bytes} bytes, the limit is {limit} ({})", reason(limit));
    ApiError::new(Kind::TooLarge, message)
}

/// Returns the name of a size limit, for error messages.
pub(super) fn reason(limit: usize) -> &'static str {
    if limit == SMALL_BYTES { "for calls without prompts or events" } else { "limits.max_body" }
}

/// Returns the maximum size of a JSON body without prompts or events, in bytes.
pub(super) fn small_body(limits: &ApiLimits) -> usize {
    limits.body_bytes.min(SMALL_BYTES)
}

/// Checks that a JSON body does not need much more memory than its length when decoded. Counts brackets and quotes
/// without parsing: each object or list counts as the largest element, each pair of quotes as a string. Brackets inside
/// strings are counted too, but normal messages contain few.
///
/// # Errors
/// Returns an error if the estimate exceeds the limit on decoded messages.
pub(crate) fn check_json(body: &[u8], limits: &ApiLimits) -> Result<(), ApiError> {
    let limit = max_decoded_bytes(limits);
    // Shorter bodies cannot exceed the limit.
    if body.len().saturating_mul(LARGEST_BYTES) <= limit {
        return Ok(());
    }
    let parts = count(body, |byte| byte == b'{' || byte == b'[').saturating_mul(LARGEST_BYTES);
    let texts = (count(body, |byte| byte == b'"') / 2).saturating_mul(TEXT_BYTES);
    // Numbers are separated by commas and take at most eight bytes each. Their text is already part of the body's
    // length.
    let numbers =
        count(body, |byte| byte == b',').saturating_mul(size_of::<u64>()).saturating_sub(body.len());
    if parts.saturating_add(texts).saturating_add(numbers) <= limit { Ok(()) } else { Err(too_much(limit)) }
}

/// Counts matching bytes. The compiler vectorizes this, because each chunk's count fits a byte.
fn count(body: &[u8], wanted: impl Fn(u8) -> bool) -> usize {
    let stretch = |bytes: &[u8]| bytes.iter().map(|byte| u8::from(wanted(*byte))).sum::<u8>();
    body.chunks(255).map(|bytes| usize::from(stretch(bytes))).sum()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::config::Config;

    #[test]
    fn json_is_limited_by_its_decoded_size() {
        let limits = Config::defaults().limits;
        for part in ["{},", "[],", "\"\","] {
            let list = |count: usize| format!("{{\"requests\":[{}", part.repeat(count));
            check_json(list(100).as_bytes(), &limits).unwrap();
            let refused = check_json(list(4 << 20).as_bytes(), &limits).unwrap_err();
            assert!(refused.to_message().message.contains("when decoded"), "{part}");
        }
        check_json("1234,".repeat(4 << 20).as_bytes(), &limits).unwrap();
        check_json("0,".repeat(32 << 20).as_bytes(), &limits).unwrap_err();
    }

    #[test]
    fn message_limit_depends_on_the_call() {
        let limits = Config::defaults().limits;
        for call in ["match", "match_batch", "match_stream", "explain", "publish", "watch"] {
            assert_eq!(Bounds::of(call, &limits).message, limits.body_bytes, "{call}");
        }
        for call in ["register", "unregister", "list_workers", "hand_over", "other"] {
            assert_eq!(Bounds::of(call, &limits).message, 1 << 20, "{call}");
        }
    }
}
