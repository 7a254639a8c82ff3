//! Decodes the content that identifies a block: tokens, extra keys (such as a cache salt or an
//! image) and lookahead tokens (tokens after the block that must also match). If one of these has
//! an unsupported form, the event keeps the engine's block hashes but loses its tokens, because a
//! guessed identity would match the wrong prompts.

use kvindex_core::hash::ExtraKey;
use kvindex_core::limits::MAX_BLOCKS_PER_EVENT;

use super::error::DecodeError;
use super::reader::MsgpackReader;

/// A value, or `No` if its form is not supported.
pub(super) enum Supported<T> {
    Yes(T),
    No,
}

/// Reads token IDs: integers below 2^32, or a byte string of little-endian `u32`. Negative and
/// larger IDs are not supported.
pub(super) fn tokens(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
) -> Result<Supported<Vec<u32>>, DecodeError> {
    if reader.nil() {
        return Ok(Supported::Yes(Vec::new()));
    }
    if let Some(packed) = reader.binary(field)? {
        let (words, rest) = packed.as_chunks::<4>();
        if !rest.is_empty() {
            return Ok(Supported::No);
        }
        return Ok(Supported::Yes(
            words.iter().map(|word| u32::from_le_bytes(*word)).collect(),
        ));
    }
    let Some(count) = reader.array(field)? else {
        return Err(reader.wrong_kind(field, "an array"));
    };
    let mut tokens = Vec::with_capacity(count);
    loop {
        let left = count - tokens.len();
        if reader.plain_tokens(left, &mut tokens) == left {
            return Ok(Supported::Yes(tokens));
        }
        // Slow path for a value that `plain_tokens` did not read. It may still be a valid ID in an
        // unusually wide integer encoding.
        match reader.int(field)?.map(u32::try_from) {
            Some(Ok(token)) => tokens.push(token),
            Some(Err(_)) => return skip_rest(reader, count - tokens.len() - 1, field),
            None => return skip_rest(reader, count - tokens.len(), field),
        }
    }
}

/// Reads N overlapping pairs of token IDs, `[[a, b], [b, c], ...]`, as SGLang with EAGLE sends
/// them, and returns their N + 1 tokens. Returns `None` and consumes nothing if the value has
/// another form.
pub(super) fn token_pairs(reader: &mut MsgpackReader<'_>) -> Option<Vec<u32>> {
    const FIELD: &str = "token_ids";
    let mut ahead = *reader;
    let count = ahead.array(FIELD).ok()?.filter(|count| *count > 0)?;
    let mut tokens = Vec::new();
    for done in 0..count {
        let shared = tokens.pop();
        let is_pair =
            ahead.array(FIELD).ok()? == Some(2) && ahead.plain_tokens(2, &mut tokens) == 2;
        if !is_pair || shared.is_some_and(|shared| tokens.get(done) != Some(&shared)) {
            return None;
        }
    }
    *reader = ahead;
    Some(tokens)
}

fn skip_rest<T>(
    reader: &mut MsgpackReader<'_>,
    left: usize,
    field: &'static str,
) -> Result<Supported<T>, DecodeError> {
    for _ in 0..left {
        reader.skip(field)?;
    }
    Ok(Supported::No)
}

/// Reads the lookahead tokens, one list per block. If all lists are empty, the result is empty.
pub(super) fn lookahead(
    reader: &mut MsgpackReader<'_>,
) -> Result<Supported<Vec<Vec<u32>>>, DecodeError> {
    const FIELD: &str = "lookahead_token_ids";
    per_block(reader, FIELD, |reader| tokens(reader, FIELD))
}

/// Reads the extra keys, one list or nil per block. If all are nil, the result is empty.
pub(super) fn extra_keys(
    reader: &mut MsgpackReader<'_>,
) -> Result<Supported<Vec<Vec<ExtraKey>>>, DecodeError> {
    per_block(reader, "extra_keys", keys_of_block)
}

fn per_block<T>(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
    read: impl Fn(&mut MsgpackReader<'_>) -> Result<Supported<Vec<T>>, DecodeError>,
) -> Result<Supported<Vec<Vec<T>>>, DecodeError> {
    if reader.nil() {
        return Ok(Supported::Yes(Vec::new()));
    }
    let Some(count) = reader.array(field)? else {
        reader.skip(field)?;
        return Ok(Supported::No);
    };
    if count > MAX_BLOCKS_PER_EVENT {
        return Err(DecodeError::TooManyBlocks {
            field,
            count,
            limit: MAX_BLOCKS_PER_EVENT,
        });
    }
    let mut blocks = Vec::new();
    let mut any = false;
    for done in 0..count {
        let before = *reader;
        match read(reader) {
            Ok(Supported::Yes(items)) => {
                any |= !items.is_empty();
                // Allocate nothing until a block has a non-empty list.
                if any {
                    blocks.resize_with(done, Vec::new);
                    blocks.push(items);
                }
            }
            Ok(Supported::No) => return skip_rest(reader, count - done - 1, field),
            Err(error) if error.skip_reason().is_some() => {
                *reader = before;
                return skip_rest(reader, count - done, field);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Supported::Yes(blocks))
}

fn keys_of_block(reader: &mut MsgpackReader<'_>) -> Result<Supported<Vec<ExtraKey>>, DecodeError> {
    const FIELD: &str = "extra_keys";
    if reader.nil() {
        return Ok(Supported::Yes(Vec::new()));
    }
    let Some(count) = reader.array(FIELD)? else {
        reader.skip(FIELD)?;
        return Ok(Supported::No);
    };
    let mut keys = Vec::new();
    for done in 0..count {
        let before = *reader;
        match key(reader)? {
            Some(key) => keys.push(key),
            None => {
                *reader = before;
                return skip_rest(reader, count - done, FIELD);
            }
        }
    }
    Ok(Supported::Yes(keys))
}

/// Reads one extra key, plain (`"salt"`, `["image", offset]`, bytes) or tagged like vLLM's own hash
/// input since 0.31 (`["mm", image, offset]`, `["cache_salt", salt]`, `["lora", name, path]`,
/// `["prompt_embeds", digest]`).
fn key(reader: &mut MsgpackReader<'_>) -> Result<Option<ExtraKey>, DecodeError> {
    const FIELD: &str = "extra_keys";
    if let Some(text) = reader.text(FIELD)? {
        return Ok(Some(ExtraKey::Text(text.into())));
    }
    if let Some(bytes) = reader.binary(FIELD)? {
        return Ok(Some(ExtraKey::Bytes(bytes.into())));
    }
    let Some(len) = reader.array(FIELD)? else {
        return Ok(None);
    };
    let Some(first) = reader.text(FIELD)? else {
        return Ok(None);
    };
    match (first, len) {
        ("mm", 3) => item(reader),
        ("lora", 3) => {
            let name = reader.text(FIELD)?;
            reader.skip(FIELD)?;
            Ok(name.map(|name| ExtraKey::Text(name.into())))
        }
        (_, 2) => pair(first, reader),
        _ => Ok(None),
    }
}

fn item(reader: &mut MsgpackReader<'_>) -> Result<Option<ExtraKey>, DecodeError> {
    match reader.text("extra_keys")? {
        Some(identifier) => item_at(identifier, reader),
        None => Ok(None),
    }
}

fn item_at(
    identifier: &str,
    reader: &mut MsgpackReader<'_>,
) -> Result<Option<ExtraKey>, DecodeError> {
    let offset = reader
        .int("extra_keys")?
        .and_then(|offset| i64::try_from(offset).ok());
    Ok(offset.map(|offset| ExtraKey::Item {
        identifier: identifier.into(),
        offset,
    }))
}

fn pair(first: &str, reader: &mut MsgpackReader<'_>) -> Result<Option<ExtraKey>, DecodeError> {
    if let Some(text) = reader.text("extra_keys")? {
        return Ok((first == "cache_salt").then(|| ExtraKey::Text(text.into())));
    }
    if let Some(bytes) = reader.binary("extra_keys")? {
        return Ok((first == "prompt_embeds").then(|| ExtraKey::Bytes(bytes.into())));
    }
    item_at(first, reader)
}
