//! Typed access to a request's fields, with errors that every dialect can format.

use axum::http::StatusCode;
use kvindex_proto::v1;
use std::ops::RangeInclusive;

use super::fields::{ElementError, List, RequestFields, Scalar};
use super::refusal::Refusal;

impl RequestFields {
    /// Returns a string, or `None` if the field is missing or null.
    pub(super) fn text(&self, name: &str) -> Result<Option<&str>, Refusal> {
        match self.scalar(name) {
            None | Some(Scalar::Null) => Ok(None),
            Some(Scalar::Text(text)) => Ok(Some(text)),
            Some(_) => Err(Refusal::of_field(name, "invalid_type", "must be a string")),
        }
    }

    /// Returns a string that must not be missing or empty.
    pub(super) fn required_text(&self, name: &str) -> Result<&str, Refusal> {
        match self.text(name)? {
            None => Err(Refusal::of_field(name, "missing", "is required")),
            Some("") => Err(Refusal::of_field(name, "invalid_value", "must not be empty")),
            Some(text) => Ok(text),
        }
    }

    /// Returns an integer, or `None` if the field is missing or null.
    pub(super) fn number<T: TryFrom<i128>>(
        &self,
        name: &str,
        range: &RangeInclusive<i128>,
    ) -> Result<Option<T>, Refusal> {
        let (min, max) = (range.start(), range.end());
        let wrong = |value: &str| format!("is {value}, must be a whole number from {min} to {max}");
        match self.scalar(name) {
            None | Some(Scalar::Null) => Ok(None),
            Some(Scalar::Int(value)) => {
                let number = T::try_from(*value).ok().filter(|_| range.contains(value));
                number
                    .map(Some)
                    .ok_or_else(|| Refusal::of_field(name, "out_of_range", wrong(&value.to_string())))
            }
            Some(_) => Err(Refusal::of_field(name, "invalid_type", wrong("not an integer"))),
        }
    }

    /// Returns an integer that must not be missing.
    pub(super) fn required_number<T: TryFrom<i128>>(
        &self,
        name: &str,
        range: &RangeInclusive<i128>,
    ) -> Result<T, Refusal> {
        self.number(name, range)?.ok_or_else(|| Refusal::of_field(name, "missing", "is required"))
    }

    /// Moves up to `limit` token ids into a prompt, in the format in which they arrived. Returns true if there are
    /// none.
    pub(super) fn move_tokens(
        &mut self,
        name: &str,
        prompt: &mut v1::Prompt,
        limit: usize,
    ) -> Result<bool, Refusal> {
        match self.take_list(name) {
            None => return Err(Refusal::of_field(name, "missing", "is required")),
            Some(List::Tokens { values, total_len, invalid }) => {
                check(name, "a token id from 0 to 4294967295", invalid, total_len, limit)?;
                prompt.token_ids = values;
            }
            Some(List::Bytes(bytes)) if bytes.len() % 4 != 0 => {
                let message = format!("{} bytes is not a multiple of 4, the size of a token id", bytes.len());
                return Err(Refusal::of_field(name, "invalid_value", message));
            }
            Some(List::Bytes(bytes)) => prompt.token_ids_le = bytes.into(),
            Some(_) => return Err(Refusal::of_field(name, "not_array", "must be a list of token ids")),
        }
        Ok(prompt.token_ids.is_empty() && prompt.token_ids_le.is_empty())
    }

    /// Returns up to `limit` hashes, or `None` if the field is missing.
    pub(super) fn hashes(
        &mut self,
        name: &str,
        limit: usize,
        may_be_negative: bool,
    ) -> Result<Option<Vec<u64>>, Refusal> {
        match self.take_list(name) {
            None => Ok(None),
            Some(List::Numbers { values, total_len, negative, invalid }) => {
                let negative =
                    negative.filter(|_| !may_be_negative).map(|index| (index, ElementError::OutOfRange));
                let first = [invalid, negative].into_iter().flatten().min_by_key(|(index, _)| *index);
                check(name, "a 64-bit hash", first, total_len, limit)?;
                Ok(Some(values))
            }
            Some(_) => Err(Refusal::of_field(name, "not_array", "must be a list of hashes")),
        }
    }
}

fn check(
    name: &str,
    what: &str,
    invalid: Option<(usize, ElementError)>,
    total_len: usize,
    limit: usize,
) -> Result<(), Refusal> {
    if let Some((index, invalid)) = invalid {
        let reason = if invalid == ElementError::NotInteger { "invalid_type" } else { "out_of_range" };
        return Err(
            Refusal::of_field(name, reason, format!("value {index} is invalid, must be {what}")).at(index)
        );
    }
    if total_len > limit {
        let message = format!("{total_len} values, the limit is {limit}");
        let status = StatusCode::PAYLOAD_TOO_LARGE;
        return Err(Refusal { status, ..Refusal::of_field(name, "out_of_range", message) });
    }
    Ok(())
}
