//! Decoding errors. Each names the field and, if there is one, the limit.

/// Why a payload, or one event in it, cannot be read. The text names the field and, if there is
/// one, the limit.
///
/// # Examples
///
/// ```
/// use kvindex_ingest::decode::{DecodeError, decode};
///
/// // The empty batch `[0, []]`, and one more byte.
/// let error = decode(b"\x92\x00\x90\x00").unwrap_err();
/// assert_eq!(error, DecodeError::TrailingBytes { len: 1 });
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, strum::EnumDiscriminants)]
#[strum_discriminants(name(DecodeErrorKind), vis(pub(crate)))]
#[strum_discriminants(derive(strum::VariantNames), strum(serialize_all = "snake_case"))]
#[non_exhaustive]
pub enum DecodeError {
    /// The payload exceeds the size limit.
    #[error("payload has {len} bytes, the limit is {limit}")]
    PayloadTooLarge {
        /// Length in bytes.
        len: usize,
        /// Maximum length in bytes.
        limit: usize,
    },
    /// The payload ends inside a value.
    #[error("{field}: payload is truncated")]
    Truncated {
        /// Name of the field.
        field: &'static str,
    },
    /// A length on the wire exceeds the rest of the payload.
    #[error("{field}: claims {claimed} elements with {remaining} bytes left")]
    LengthBeyondPayload {
        /// Name of the field.
        field: &'static str,
        /// The length on the wire.
        claimed: u64,
        /// Bytes left in the payload.
        remaining: usize,
    },
    /// An event has too many blocks.
    #[error("{field}: {count} blocks in one event, the limit is {limit}")]
    TooManyBlocks {
        /// Name of the field.
        field: &'static str,
        /// Number of blocks.
        count: usize,
        /// Maximum number of blocks.
        limit: usize,
    },
    /// A value has the wrong type.
    #[error("{field}: expected {expected}, found {found}")]
    WrongKind {
        /// Name of the field.
        field: &'static str,
        /// Expected type.
        expected: &'static str,
        /// Actual type.
        found: &'static str,
    },
    /// A number is outside the field's range.
    #[error("{field}: {value} is out of range, the limit is {limit}")]
    OutOfRange {
        /// Name of the field.
        field: &'static str,
        /// The value.
        value: i128,
        /// Largest allowed value.
        limit: u64,
    },
    /// A text exceeds the length limit of its field.
    #[error("{field}: has {len} bytes, the limit is {limit}")]
    TooLong {
        /// Name of the field.
        field: &'static str,
        /// Length in bytes.
        len: usize,
        /// Maximum length in bytes.
        limit: usize,
    },
    /// An array has too few elements.
    #[error("{field}: has {len} elements, at least {least} are needed")]
    #[strum_discriminants(strum(serialize = "too_few_elements"))]
    TooFew {
        /// Name of the field.
        field: &'static str,
        /// Actual number of elements.
        len: usize,
        /// Required number of elements.
        least: usize,
    },
    /// A text is not UTF-8.
    #[error("{field}: is not UTF-8")]
    NotUtf8 {
        /// Name of the field.
        field: &'static str,
    },
    /// A block hash is neither an integer nor a byte string of a supported width.
    #[error(
        "{field}: unsupported block hash of {width} bytes; expected an integer or 8 to 64 bytes"
    )]
    HashWidth {
        /// Name of the field.
        field: &'static str,
        /// Width in bytes; 0 if the value is not a hash.
        width: usize,
    },
    /// Bytes follow the batch.
    #[error("payload: {len} bytes after the batch")]
    TrailingBytes {
        /// Number of extra bytes.
        len: usize,
    },
}

/// Why one event of a batch was skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SkipReason {
    /// A block hash of unknown width.
    HashWidth,
    /// A field of a wrong kind or range.
    Malformed,
}

impl DecodeError {
    /// Returns the reason for skipping the event if decoding can continue after it, or `None` if
    /// the payload as a whole is unusable.
    pub(super) fn skip_reason(&self) -> Option<SkipReason> {
        match self {
            Self::HashWidth { .. } => Some(SkipReason::HashWidth),
            Self::WrongKind { .. }
            | Self::OutOfRange { .. }
            | Self::NotUtf8 { .. }
            | Self::TooLong { .. }
            | Self::TooFew { .. } => Some(SkipReason::Malformed),
            Self::PayloadTooLarge { .. }
            | Self::Truncated { .. }
            | Self::LengthBeyondPayload { .. }
            | Self::TooManyBlocks { .. }
            | Self::TrailingBytes { .. } => None,
        }
    }

    /// Returns the position of this error's name in `DecodeErrorKind::VARIANTS`.
    pub(crate) fn position(&self) -> usize {
        DecodeErrorKind::from(self) as usize
    }
}
