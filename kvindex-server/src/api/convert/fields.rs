//! Encodes protobuf fields directly into a buffer. Generated code is several times slower, and an
//! answer contains about twenty fields per worker.

/// Appends the fields of one message to a buffer.
pub(super) struct FieldWriter<'a>(pub(super) &'a mut Vec<u8>);

const VARINT: u32 = 0;
const LENGTH_DELIMITED: u32 = 2;

impl FieldWriter<'_> {
    /// Writes an integer field, unless it has the default value 0.
    #[inline]
    pub(super) fn number(&mut self, field: u32, value: u64) {
        if value != 0 {
            self.optional(field, Some(value));
        }
    }

    /// Writes an `optional` integer field, if it is set.
    #[inline]
    pub(super) fn optional(&mut self, field: u32, value: Option<u64>) {
        if let Some(value) = value {
            self.varint((field << 3 | VARINT).into());
            self.varint(value);
        }
    }

    /// Writes a string field, unless it is empty.
    #[inline]
    pub(super) fn text(&mut self, field: u32, text: &str) {
        if !text.is_empty() {
            self.message(field, |fields| fields.0.extend_from_slice(text.as_bytes()));
        }
    }

    /// Writes a nested message, or one element of a `repeated` message field.
    #[inline]
    pub(super) fn message(&mut self, field: u32, write: impl FnOnce(&mut FieldWriter<'_>)) {
        self.varint((field << 3 | LENGTH_DELIMITED).into());
        let start = self.0.len();
        self.0.push(0);
        write(&mut FieldWriter(self.0));
        let length = self.0.len() - start - 1;
        if let Some(short) = u8::try_from(length).ok().filter(|length| *length < 0x80) {
            self.0[start] = short;
        } else {
            let mut prefix = Vec::new();
            FieldWriter(&mut prefix).varint(length as u64);
            self.0.splice(start..=start, prefix);
        }
    }

    #[inline]
    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }
}
