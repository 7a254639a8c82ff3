//! Serializes a column of hashes as one byte string with 8 little-endian bytes per hash, so its
//! size depends only on the number of hashes.

use serde::de::{Error, Visitor};
use serde::{Deserializer, Serializer};
use smallvec::SmallVec;
use std::fmt;
use std::marker::PhantomData;

use crate::hash::{EngineBlockHash, LocalBlockHash, SequenceHash};
use crate::inline_vec::InlineVec;

/// Hashes of an event's blocks. Up to two are stored inline, which covers most events of an engine
/// in the decode phase.
pub type Column<T> = InlineVec<T, 2>;

/// A newtype of a 64-bit value.
pub(crate) trait HashWord: Copy {
    fn to_word(self) -> u64;
    fn from_word(word: u64) -> Self;
}

macro_rules! words {
    ($($name:ident),*) => {
        $(impl HashWord for $name {
            fn to_word(self) -> u64 {
                self.0
            }
            fn from_word(word: u64) -> Self {
                Self(word)
            }
        })*
    };
}
words!(EngineBlockHash, LocalBlockHash, SequenceHash);

impl HashWord for u64 {
    fn to_word(self) -> u64 {
        self
    }
    fn from_word(word: u64) -> Self {
        word
    }
}

pub(crate) fn serialize<T: HashWord, S: Serializer>(
    column: &[T],
    to: S,
) -> Result<S::Ok, S::Error> {
    let words: SmallVec<[[u8; 8]; 32]> = column
        .iter()
        .map(|hash| hash.to_word().to_le_bytes())
        .collect();
    to.serialize_bytes(words.as_flattened())
}

pub(crate) fn deserialize<'de, T, C, D>(from: D) -> Result<C, D::Error>
where
    T: HashWord,
    C: FromIterator<T> + IntoIterator<Item = T>,
    D: Deserializer<'de>,
{
    from.deserialize_bytes(ColumnVisitor(PhantomData))
}

/// Builds the column `C` directly from the input, without a copy of its bytes.
struct ColumnVisitor<C>(PhantomData<C>);

impl<T: HashWord, C: FromIterator<T> + IntoIterator<Item = T>> Visitor<'_> for ColumnVisitor<C> {
    type Value = C;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a column of hashes")
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<C, E> {
        let (words, rest) = bytes.as_chunks::<8>();
        if !rest.is_empty() {
            return Err(E::custom("a hash column is not a multiple of 8 bytes"));
        }
        Ok(words
            .iter()
            .map(|word| T::from_word(u64::from_le_bytes(*word)))
            .collect())
    }
}

/// Serializes an optional hash as a column of zero or one hashes. The bytes are the same as in
/// other columns, so compression can deduplicate a parent hash that occurs earlier in the same log
/// entry.
pub(crate) mod optional {
    use super::{Column, Deserializer, Error, HashWord, Serializer};

    pub(crate) fn serialize<T: HashWord, S: Serializer>(
        hash: &Option<T>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        super::serialize(hash.as_slice(), to)
    }

    pub(crate) fn deserialize<'de, T: HashWord, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<T>, D::Error> {
        match super::deserialize::<T, Column<T>, D>(from)?.as_slice() {
            [] => Ok(None),
            [hash] => Ok(Some(*hash)),
            _ => Err(D::Error::custom("an optional hash has more than 8 bytes")),
        }
    }
}
