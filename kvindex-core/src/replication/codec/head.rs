//! Numbers and texts in an entry's head. Small values, and values close to the expected ones, take one byte.

use super::CodecError;

/// Appends `value` as unsigned LEB128: groups of 7 bits, lowest first.
pub(super) fn put_number(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends the wrapped difference between `value` and `expected`, zigzag-encoded.
pub(super) fn put_delta(out: &mut Vec<u8>, value: u64, expected: u64) {
    let delta = value.wrapping_sub(expected) as i64;
    put_number(out, ((delta << 1) ^ (delta >> 63)) as u64);
}

/// Appends the length of `bytes` as a number, then `bytes`.
pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// The part of a head that is not decoded yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct HeadReader<'a>(pub(super) &'a [u8]);

impl<'a> HeadReader<'a> {
    pub(super) fn byte(&mut self, what: &'static str) -> Result<u8, CodecError> {
        let (first, rest) = self.0.split_first().ok_or(CodecError::Truncated(what))?;
        self.0 = rest;
        Ok(*first)
    }

    pub(super) fn number(&mut self, what: &'static str) -> Result<u64, CodecError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte(what)?;
            let bits = u64::from(byte & 0x7f);
            // 9 bytes hold 63 bits, so the tenth can only add one.
            if shift == 63 && bits > 1 {
                break;
            }
            value |= bits << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(CodecError::Overlong(what))
    }

    /// Reads a number. Returns an error if it exceeds `most`.
    pub(super) fn at_most(&mut self, most: u64, what: &'static str) -> Result<u64, CodecError> {
        let value = self.number(what)?;
        if value > most { Err(CodecError::TooLarge { what, value, most }) } else { Ok(value) }
    }

    /// Reads the number of items that follow. Returns an error if it exceeds the remaining bytes of the head, because
    /// each item takes at least one.
    pub(super) fn count(&mut self, what: &'static str) -> Result<usize, CodecError> {
        let value = self.number(what)?;
        let most = self.0.len() as u64;
        if value > most { Err(CodecError::TooLarge { what, value, most }) } else { Ok(value as usize) }
    }

    pub(super) fn delta(&mut self, expected: u64, what: &'static str) -> Result<u64, CodecError> {
        let number = self.number(what)?;
        let delta = (number >> 1) ^ (number & 1).wrapping_neg();
        Ok(expected.wrapping_add(delta))
    }

    pub(super) fn bytes(&mut self, what: &'static str) -> Result<&'a [u8], CodecError> {
        let length = self.number(what)?;
        let length = usize::try_from(length).map_err(|_| CodecError::Truncated(what))?;
        let (bytes, rest) = self.0.split_at_checked(length).ok_or(CodecError::Truncated(what))?;
        self.0 = rest;
        Ok(bytes)
    }

    pub(super) fn text(&mut self, what: &'static str) -> Result<&'a str, CodecError> {
        std::str::from_utf8(self.bytes(what)?).map_err(|_| CodecError::NotText(what))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn numbers_of_every_size_round_trip() {
        for value in (0..64).flat_map(|bit| [(1u64 << bit) - 1, 1 << bit, !(1 << bit)]) {
            let mut bytes = Vec::new();
            put_number(&mut bytes, value);
            put_delta(&mut bytes, value, 7);
            put_delta(&mut bytes, 7, value);
            let mut head = HeadReader(&bytes);
            assert_eq!(head.number("n"), Ok(value));
            assert_eq!(head.delta(7, "n"), Ok(value));
            assert_eq!(head.delta(value, "n"), Ok(7));
            assert!(head.0.is_empty());
        }
    }

    #[test]
    fn small_differences_take_one_byte() {
        for (value, expected) in [(5, 5), (6, 5), (5, 6), (0, u64::MAX), (u64::MAX, 0), (68, 5)] {
            let mut bytes = Vec::new();
            put_delta(&mut bytes, value, expected);
            assert_eq!(bytes.len(), 1, "{value} where {expected} was expected");
        }
    }

    #[test]
    fn numbers_beyond_64_bits_are_refused() {
        let most = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1];
        assert_eq!(HeadReader(&most).number("n"), Ok(u64::MAX));
        let beyond = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2];
        assert_eq!(HeadReader(&beyond).number("n"), Err(CodecError::Overlong("n")));
        assert_eq!(HeadReader(&[0x80; 11]).number("n"), Err(CodecError::Overlong("n")));
        assert_eq!(HeadReader(&[0x80; 3]).number("n"), Err(CodecError::Truncated("n")));
    }
}
