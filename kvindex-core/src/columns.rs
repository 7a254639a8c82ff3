//! Serializes a column of hashes as one byte string with 8 little-endian bytes per hash, so its size depends only on
//! the number of hashes.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serializer};
use smallvec::SmallVec;

use crate::hash::{EngineBlockHash, LocalBlockHash, SequenceHash};

/// Hashes of an event's blocks. Up to two are stored inline, which covers most events of a decoding engine.
pub type Column<T> = SmallVec<[T; 2]>;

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

pub(crate) fn serialize<T: HashWord, S: Serializer>(column: &[T], to: S) -> Result<S::Ok, S::Error> {
    let bytes: Vec<u8> = column.iter().flat_map(|hash| hash.to_word().to_le_bytes()).collect();
    to.serialize_bytes(&bytes)
}

pub(crate) fn deserialize<'de, T, C, D>(from: D) -> Result<C, D::Error>
where
    T: HashWord,
    C: FromIterator<T> + IntoIterator<Item = T>,
    D: Deserializer<'de>,
{
    let bytes = serde_bytes::ByteBuf::deserialize(from)?;
    let (words, rest) = bytes.as_chunks::<8>();
    if !rest.is_empty() {
        return Err(D::Error::custom("a hash column is not a multiple of 8 bytes"));
    }
    Ok(words.iter().map(|word| T::from_word(u64::from_le_bytes(*word))).collect())
}
