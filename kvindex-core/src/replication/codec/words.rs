//! The words of an entry: hashes in the order of their first use. A column is a contiguous range of words, so it is
//! read with one copy. Repeated hashes refer to earlier words.

use smallvec::SmallVec;

use super::CodecError;
use super::head::{HeadReader, put_number};
use crate::columns::{Column, HashWord};

/// Maximum number of repeated words per literal word. Bounds the memory that a few bytes can request.
const MAX_COPIES_PER_WORD: usize = 16;

/// Slots of the hash table that finds repeated words: twice the number of words in a full entry of 16 KiB.
const SLOTS: usize = 4096;

/// Returns whether an entry may repeat `copied` words in total after it has written `literal` words.
fn allowed(copied: usize, literal: usize) -> bool {
    copied <= literal.saturating_mul(MAX_COPIES_PER_WORD)
}

/// Collects the words of an entry.
#[derive(Debug)]
pub(super) struct WordWriter {
    words: Vec<u64>,
    /// Hash table: the last position of a word, plus 1. A later word replaces an earlier one in the same slot; the
    /// earlier word is then written again instead of repeated.
    slots: Box<[u16; SLOTS]>,
    copied: usize,
}

impl WordWriter {
    pub(super) fn new() -> Self {
        Self { words: Vec::new(), slots: Box::new([0; SLOTS]), copied: 0 }
    }

    pub(super) fn written(&self) -> &[u64] {
        &self.words
    }

    fn slot(word: u64) -> usize {
        (word.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - SLOTS.trailing_zeros())) as usize
    }

    /// Appends a word that cannot be repeated later.
    pub(super) fn put(&mut self, word: u64) {
        self.words.push(word);
    }

    /// Appends the words of a column.
    pub(super) fn put_literal<T: HashWord>(&mut self, column: &[T]) {
        let first = self.words.len();
        self.words.extend(column.iter().map(|word| word.to_word()));
        for (at, word) in self.words.iter().enumerate().skip(first) {
            let Ok(position) = u16::try_from(at + 1) else { return };
            self.slots[Self::slot(*word)] = position;
        }
    }

    /// Returns the distance back to earlier words equal to `column`. Returns `None` if there are none, or if the limit
    /// for repeated words is reached.
    pub(super) fn find<T: HashWord>(&self, column: &[T]) -> Option<usize> {
        let first = column.first()?.to_word();
        let at = usize::from(self.slots[Self::slot(first)]).checked_sub(1)?;
        let earlier = self.words.get(at..at.checked_add(column.len())?)?;
        let copied = self.copied + column.len();
        let same = earlier.iter().zip(column).all(|(earlier, word)| *earlier == word.to_word());
        (same && allowed(copied, self.words.len())).then(|| self.words.len() - at)
    }

    /// Adds `count` to the number of repeated words.
    pub(super) fn repeat(&mut self, count: usize) {
        self.copied += count;
    }

    /// Appends all words to `out`, 8 little-endian bytes each.
    pub(super) fn append_to(&self, out: &mut Vec<u8>) {
        let from = out.len();
        out.resize(from + 8 * self.words.len(), 0);
        let (chunks, _) = out[from..].as_chunks_mut::<8>();
        for (chunk, word) in chunks.iter_mut().zip(&self.words) {
            *chunk = word.to_le_bytes();
        }
    }
}

/// Reads the words of an entry.
#[derive(Debug)]
pub(super) struct WordReader<'a> {
    words: &'a [[u8; 8]],
    next: usize,
    copied: usize,
}

impl<'a> WordReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Result<Self, CodecError> {
        let (words, rest) = bytes.as_chunks::<8>();
        if !rest.is_empty() {
            return Err(CodecError::Truncated("a hash"));
        }
        Ok(Self { words, next: 0, copied: 0 })
    }

    /// Returns the size of the unused words, in bytes.
    pub(super) fn remaining_bytes(&self) -> usize {
        (self.words.len() - self.next) * 8
    }

    /// Returns the next `count` unused words.
    fn take(&mut self, count: usize) -> Result<&'a [[u8; 8]], CodecError> {
        let end = self.next.checked_add(count).ok_or(CodecError::Truncated("a hash column"))?;
        let taken = self.words.get(self.next..end).ok_or(CodecError::Truncated("a hash column"))?;
        self.next = end;
        Ok(taken)
    }

    pub(super) fn word<T: HashWord>(&mut self) -> Result<T, CodecError> {
        match self.take(1)? {
            [word] => Ok(T::from_word(u64::from_le_bytes(*word))),
            _ => Err(CodecError::Truncated("a hash")),
        }
    }

    pub(super) fn column<T: HashWord>(&mut self, count: usize) -> Result<Column<T>, CodecError> {
        Ok(column(self.take(count)?))
    }

    /// Returns `count` earlier words. Reads their distance from `head`.
    pub(super) fn copy<T: HashWord>(
        &mut self,
        head: &mut HeadReader<'_>,
        count: usize,
    ) -> Result<Column<T>, CodecError> {
        let back = head.at_most(self.next as u64, "the distance to the same hashes")? as usize;
        self.copied = self.copied.saturating_add(count);
        if !allowed(self.copied, self.next) {
            return Err(CodecError::TooManyCopies { copied: self.copied, literal: self.next });
        }
        let first = self.next - back;
        let most = back as u64;
        let too_large =
            CodecError::TooLarge { what: "a number of repeated hashes", value: count as u64, most };
        let earlier = self.words.get(first..self.next).and_then(|earlier| earlier.get(..count));
        Ok(column(earlier.ok_or(too_large)?))
    }
}

/// Converts words to a column with one copy. Up to 2 words need no allocation.
fn column<T: HashWord>(words: &[[u8; 8]]) -> Column<T> {
    let read = words.iter().map(|word| T::from_word(u64::from_le_bytes(*word)));
    if words.len() <= 2 { read.collect() } else { SmallVec::from_vec(read.collect()) }
}

/// Writes a column: repeated if its words occur earlier in the entry, otherwise literal.
pub(super) fn put_column<T: HashWord>(head: &mut Vec<u8>, words: &mut WordWriter, column: &[T]) {
    let length = (column.len() as u64) << 1;
    if let Some(back) = words.find(column) {
        put_number(head, length | 1);
        put_number(head, back as u64);
        words.repeat(column.len());
    } else {
        put_number(head, length);
        words.put_literal(column);
    }
}

/// Reads a column written by [`put_column`].
pub(super) fn get_column<T: HashWord>(
    head: &mut HeadReader<'_>,
    words: &mut WordReader<'_>,
) -> Result<Column<T>, CodecError> {
    let length = head.number("a column's length")?;
    let count = usize::try_from(length >> 1).map_err(|_| CodecError::Truncated("a hash column"))?;
    if length & 1 == 1 { words.copy(head, count) } else { words.column(count) }
}
