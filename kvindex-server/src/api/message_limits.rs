//! Limits on repeated fields and on the decoded size of messages. They are checked before decoding,
//! because an empty element takes two bytes on the wire but hundreds in memory.
//!
//! A limit on bytes alone does not suffice: `limits.max_body` must allow a prompt of a million
//! tokens, and a body of that size with only empty elements would take hundreds of megabytes.
//! Neither `prost` nor `tower-http` counts elements before decoding.
//!
//! `wire_scanner.rs` checks gRPC messages. A JSON body is limited by its brackets and quotes, and
//! each bracket counts as the largest possible element. That is an upper bound, so a batch of
//! events with very many extra keys reaches the limit earlier in JSON than over gRPC. A limit on
//! each list in the JSON reader would be exact, but many small lists would still add up.

use kvindex_core::limits::{MAX_BLOCKS_PER_EVENT, MAX_DP_RANKS};
use kvindex_proto::v1;

use super::call::{CallKind, CallSpec};
use super::convert::{MAX_ITEMS, MAX_PLAN_STEPS, MAX_REPORTS};
use super::error::{ApiError, ApiErrorKind};
use crate::config::ApiLimits;

/// Maximum message size of calls without prompts or events, in bytes. Large enough to register a
/// worker with very many event streams.
const SMALL_BODY_BYTES: usize = 1 << 20;

/// Memory of a string in addition to its bytes.
const STRING_BYTES: usize = size_of::<String>();

/// Memory of one entry of a decoded map: two strings, plus the entry's share of the map's own
/// nodes.
const ENTRY_BYTES: usize = 3 * STRING_BYTES;

/// Memory of the largest type of element in any repeated field, in bytes. Assumed for every object
/// or list in a JSON body, because their types are known only after parsing.
const MAX_ELEMENT_BYTES: usize = {
    let request = size_of::<v1::MatchRequest>();
    let event = size_of::<v1::PublishEvent>();
    if request > event { request } else { event }
};

/// Which limit applies to the number of elements in a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Limit {
    /// A singular field whose message may contain repeated fields.
    Singular,
    /// Packed numbers. Each takes at least one byte on the wire and always four in memory.
    Packed,
    Batch,
    Candidates,
    Fixed(usize),
    /// Limited only by the decoded size of the whole message.
    TotalSize,
}

/// A repeated field, or a field whose message contains repeated fields.
#[derive(Debug)]
pub(super) struct Field {
    pub(super) number: u32,
    pub(super) name: &'static str,
    limit: Limit,
    /// Memory of one element, in bytes.
    bytes: usize,
    pub(super) inner: &'static MessageShape,
}

impl Field {
    /// Returns whether the field contains packed numbers.
    pub(super) fn is_packed(&self) -> bool {
        self.limit == Limit::Packed
    }
}

/// The fields of a message that must be checked. All others are skipped.
#[derive(Debug)]
pub(super) struct MessageShape {
    pub(super) fields: &'static [Field],
}

/// The shape of a string, or of a message with no fields to check.
pub(super) static LEAF: MessageShape = MessageShape { fields: &[] };

static PROMPT: MessageShape = MessageShape {
    fields: &[
        packed(5, "token_ids"),
        repeated::<v1::PromptItem>(10, "items", Limit::Fixed(MAX_ITEMS), &LEAF),
    ],
};

pub(super) static MATCH: MessageShape = MessageShape {
    fields: &[
        singular(1, "prompt", &PROMPT),
        strings(2, "candidates", Limit::Candidates),
        entries(5, "labels", Limit::Candidates),
    ],
};

static CANDIDATE_SET: MessageShape = MessageShape {
    fields: &[strings(1, "names", Limit::Candidates)],
};

pub(super) static SCHEDULE: MessageShape = MessageShape {
    fields: &[
        singular(1, "prompt", &PROMPT),
        repeated::<v1::CandidateSet>(2, "candidates", Limit::Candidates, &CANDIDATE_SET),
        packed(26, "excluded"),
    ],
};

static ROUTED_REQUEST: MessageShape = MessageShape {
    fields: &[repeated::<v1::ReservedStep>(
        16,
        "plan",
        Limit::Fixed(MAX_PLAN_STEPS),
        &LEAF,
    )],
};

static REPORT: MessageShape = MessageShape {
    fields: &[singular(1, "request", &ROUTED_REQUEST)],
};

pub(super) static REPORTS: MessageShape = MessageShape {
    fields: &[repeated::<v1::RequestReport>(
        1,
        "reports",
        Limit::Fixed(MAX_REPORTS),
        &REPORT,
    )],
};

pub(super) static BATCH: MessageShape = MessageShape {
    fields: &[repeated::<v1::MatchRequest>(
        1,
        "requests",
        Limit::Batch,
        &MATCH,
    )],
};

/// The shape of `ExplainRequest`, whose checked fields have the same numbers as in `MatchRequest`.
pub(super) static EXPLAIN: MessageShape = MessageShape {
    fields: MATCH.fields,
};

pub(super) static WATCH: MessageShape = MessageShape {
    fields: &[strings(1, "worker_ids", Limit::Candidates)],
};

pub(super) static REGISTER: MessageShape = MessageShape {
    fields: &[
        entries(11, "labels", Limit::TotalSize),
        repeated::<v1::StreamSource>(14, "streams", Limit::Fixed(MAX_DP_RANKS as usize), &LEAF),
        repeated::<v1::KvCacheGroup>(30, "groups", Limit::TotalSize, &LEAF),
    ],
};

static EXTRA_KEYS: MessageShape = MessageShape {
    fields: &[repeated::<v1::ExtraKey>(1, "keys", Limit::TotalSize, &LEAF)],
};

static EVENT: MessageShape = MessageShape {
    fields: &[
        packed(4, "token_ids"),
        repeated::<v1::BlockExtraKeys>(
            10,
            "extra_keys",
            Limit::Fixed(MAX_BLOCKS_PER_EVENT),
            &EXTRA_KEYS,
        ),
    ],
};

pub(super) static PUBLISH: MessageShape = MessageShape {
    fields: &[repeated::<v1::PublishEvent>(
        6,
        "events",
        Limit::TotalSize,
        &EVENT,
    )],
};

const fn singular(number: u32, name: &'static str, inner: &'static MessageShape) -> Field {
    Field {
        number,
        name,
        limit: Limit::Singular,
        bytes: 0,
        inner,
    }
}

const fn repeated<T>(
    number: u32,
    name: &'static str,
    limit: Limit,
    inner: &'static MessageShape,
) -> Field {
    Field {
        number,
        name,
        limit,
        bytes: size_of::<T>(),
        inner,
    }
}

const fn packed(number: u32, name: &'static str) -> Field {
    Field {
        number,
        name,
        limit: Limit::Packed,
        bytes: size_of::<u32>(),
        inner: &LEAF,
    }
}

const fn strings(number: u32, name: &'static str, limit: Limit) -> Field {
    Field {
        number,
        name,
        limit,
        bytes: STRING_BYTES,
        inner: &LEAF,
    }
}

const fn entries(number: u32, name: &'static str, limit: Limit) -> Field {
    Field {
        number,
        name,
        limit,
        bytes: ENTRY_BYTES,
        inner: &LEAF,
    }
}

/// Limits on the messages of one call.
#[derive(Debug, Clone, Copy)]
pub(super) struct MessageLimits {
    pub(super) shape: &'static MessageShape,
    /// Maximum size of one message, in bytes.
    pub(super) max_message_bytes: usize,
    /// Maximum depth at which a field with too many elements fails the whole message. Deeper fields
    /// belong to one query of a batch, which then returns an error of its own without failing the
    /// others.
    pub(super) max_counted_depth: usize,
    batch: usize,
    candidates: usize,
    max_decoded_bytes: usize,
}

impl MessageLimits {
    pub(super) fn for_call(
        CallSpec {
            kind,
            is_large,
            shape,
            ..
        }: CallSpec,
        limits: &ApiLimits,
    ) -> Self {
        let max_message_bytes = if is_large {
            limits.body_bytes
        } else {
            small_body_limit(limits)
        };
        let max_counted_depth = match kind {
            CallKind::Batch => 1,
            _ => usize::MAX,
        };
        let batch = limits.batch;
        let candidates = limits.candidates;
        let max_decoded_bytes = max_decoded_bytes(limits);
        Self {
            shape,
            max_message_bytes,
            max_counted_depth,
            batch,
            candidates,
            max_decoded_bytes,
        }
    }

    /// Checks the number of elements found in a field.
    pub(super) fn check_count(&self, field: &Field, found: usize) -> Result<(), ApiError> {
        let max = match field.limit {
            Limit::Singular | Limit::Packed | Limit::TotalSize => return Ok(()),
            Limit::Batch => self.batch,
            Limit::Candidates => self.candidates,
            Limit::Fixed(max) => max,
        };
        if found <= max {
            return Ok(());
        }
        let message = format!("more than {max} entries, the limit is {max}");
        Err(ApiError::for_field(
            ApiErrorKind::TooLarge,
            field.name,
            message,
        ))
    }

    /// Adds one element of a field to `decoded_bytes`, the message's decoded size. Fails above the
    /// limit.
    pub(super) fn add(&self, field: &Field, decoded_bytes: &mut usize) -> Result<(), ApiError> {
        self.grow(field.bytes, decoded_bytes)
    }

    /// Adds the memory that packed numbers need in addition to their encoded bytes.
    pub(super) fn add_packed(
        &self,
        bytes: &[u8],
        decoded_bytes: &mut usize,
    ) -> Result<(), ApiError> {
        // Count varints by their last byte, the only one with the high bit clear.
        let numbers = count(bytes, |byte| byte < 0x80).saturating_mul(size_of::<u32>());
        self.grow(numbers.saturating_sub(bytes.len()), decoded_bytes)
    }

    fn grow(&self, bytes: usize, decoded_bytes: &mut usize) -> Result<(), ApiError> {
        *decoded_bytes = decoded_bytes.saturating_add(bytes);
        if *decoded_bytes <= self.max_decoded_bytes {
            Ok(())
        } else {
            Err(decoded_too_large(self.max_decoded_bytes))
        }
    }

    /// Checks the size of one message.
    pub(super) fn check_length(&self, bytes: usize) -> Result<(), ApiError> {
        if bytes <= self.max_message_bytes {
            Ok(())
        } else {
            Err(too_long(bytes, self.max_message_bytes))
        }
    }
}

/// Returns the maximum decoded size of a message in bytes: `limits.max_body`, but at least
/// [`SMALL_BODY_BYTES`].
fn max_decoded_bytes(limits: &ApiLimits) -> usize {
    limits.body_bytes.max(SMALL_BODY_BYTES)
}

fn decoded_too_large(limit: usize) -> ApiError {
    let message = format!(
        "the message takes more than {limit} bytes when decoded, which is the limit (limits.max_body); send less in \
         one call"
    );
    ApiError::new(ApiErrorKind::TooLarge, message)
}

fn too_long(bytes: usize, limit: usize) -> ApiError {
    let message = format!(
        "the message has {bytes} bytes, the limit is {limit} ({})",
        limit_name(limit)
    );
    ApiError::new(ApiErrorKind::TooLarge, message)
}

/// Returns the name of a size limit, for error messages.
pub(super) fn limit_name(limit: usize) -> &'static str {
    if limit == SMALL_BODY_BYTES {
        "for calls without prompts or events"
    } else {
        "limits.max_body"
    }
}

/// Returns the maximum size of a JSON body without prompts or events, in bytes.
pub(super) fn small_body_limit(limits: &ApiLimits) -> usize {
    limits.body_bytes.min(SMALL_BODY_BYTES)
}

/// Checks that a JSON body does not need much more memory than its length when decoded. Counts
/// brackets and quotes without parsing: each object or list counts as the largest element, each
/// pair of quotes as a string. Brackets inside strings are counted too, but normal messages contain
/// few.
///
/// # Errors
/// Returns an error if the estimate exceeds the limit on decoded messages.
pub(crate) fn check_json(body: &[u8], limits: &ApiLimits) -> Result<(), ApiError> {
    let limit = max_decoded_bytes(limits);
    // A body this short cannot exceed the limit.
    if body.len().saturating_mul(MAX_ELEMENT_BYTES) <= limit {
        return Ok(());
    }
    let parts = count(body, |byte| byte == b'{' || byte == b'[').saturating_mul(MAX_ELEMENT_BYTES);
    let texts = (count(body, |byte| byte == b'"') / 2).saturating_mul(STRING_BYTES);
    // Estimate the count of numbers from the commas; each takes at most eight bytes when decoded.
    // Subtract the body's length, so that only memory beyond their text counts.
    let numbers = count(body, |byte| byte == b',')
        .saturating_mul(size_of::<u64>())
        .saturating_sub(body.len());
    if parts.saturating_add(texts).saturating_add(numbers) <= limit {
        Ok(())
    } else {
        Err(decoded_too_large(limit))
    }
}

/// Counts matching bytes. The compiler vectorizes this, because each chunk's count fits a byte.
fn count(body: &[u8], wanted: impl Fn(u8) -> bool) -> usize {
    let count_chunk = |bytes: &[u8]| bytes.iter().map(|byte| u8::from(wanted(*byte))).sum::<u8>();
    body.chunks(255)
        .map(|bytes| usize::from(count_chunk(bytes)))
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::table::named;
    use crate::config::Config;

    #[test]
    fn json_is_limited_by_its_decoded_size() {
        // Only the full test tier uses the default `limits.max_body`; other runs scale it down.
        let scaled = |size: usize| kvindex_testkit::count(size / 16, size);
        let mut limits = Config::defaults().limits;
        limits.body_bytes = scaled(limits.body_bytes);
        for part in ["{},", "[],", "\"\","] {
            let list = |count: usize| format!("{{\"requests\":[{}", part.repeat(count));
            check_json(list(100).as_bytes(), &limits).unwrap();
            let refused = check_json(list(scaled(4 << 20)).as_bytes(), &limits).unwrap_err();
            assert!(
                refused.to_message().message.contains("when decoded"),
                "{part}"
            );
        }
        check_json("1234,".repeat(scaled(4 << 20)).as_bytes(), &limits).unwrap();
        check_json("0,".repeat(scaled(32 << 20)).as_bytes(), &limits).unwrap_err();
    }

    #[test]
    fn message_limit_depends_on_the_call() {
        let limits = Config::defaults().limits;
        for call in ["match", "match_batch", "explain", "publish"] {
            assert_eq!(
                MessageLimits::for_call(named(call).spec, &limits).max_message_bytes,
                limits.body_bytes,
                "{call}"
            );
        }
        for call in [
            "register",
            "unregister",
            "list_workers",
            "watch",
            "transfer_leadership",
        ] {
            assert_eq!(
                MessageLimits::for_call(named(call).spec, &limits).max_message_bytes,
                1 << 20,
                "{call}"
            );
        }
    }
}
