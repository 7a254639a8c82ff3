//! Byte format of a log entry. Almost all of a shard's data are hashes: 16 bytes per stored block and 8 per removed
//! block. The format reduces everything else to a few bytes, and stores hashes in columns that are read with one copy.
//!
//! # Layout
//!
//! `version` (one byte, 1), `length of the head` (number), `head`, `words`.
//!
//! - A *number* is unsigned LEB128 of at most 64 bits.
//! - A *delta* is a number that encodes a value as its distance from an expected value: the wrapped 64-bit difference,
//!   zigzag.
//! - *Bytes* and *text* are their length (number), followed by their content.
//! - *Words* are 8 little-endian bytes each: every hash in the order of its first use.
//! - `n` *literal* hashes are the next `n` unused words.
//! - `n` *repeated* hashes are `n` words that were used before. The head contains the distance from the next unused
//!   word back to the first of them (number). An entry may repeat at most 16 words for each earlier literal word.
//!
//! Every byte of the head and every word must be used.
//!
//! The head is a sequence of commands. Each starts with a number, its *tag*. An even tag is event batches:
//!
//! | tag bit | meaning |
//! |---|---|
//! | 1 | there is a payload digest: one literal word, before those of the batches |
//! | 2 | the generation is not the stream's last one in this entry (initially 0): it follows as a delta from that |
//! | 3 | the number of batches is not 1: it follows after the time |
//! | 4 and up | the stream: its number in this entry, or the next free number, followed by the stream's description |
//!
//! The description of a *stream* is its worker's name, its rank (number), and the worker's registration number as a
//! delta from that of the previous stream (initially 0). The name is the length of the prefix that it shares with the
//! previous stream's (number, missing for the first stream), followed by the rest (bytes).
//!
//! The tag is followed by the generation if it differs, the time as a delta from the last time in the entry (initially
//! 0), the number of batches if it is not 1, and the batches. A batch starts with a number: twice its number of
//! changes, plus 1 if its sequence number is not the next one of the stream in this entry (initially 0). In that case
//! the sequence number follows, as a delta from the next one. Then come the changes.
//!
//! A change starts with a number. Bit 0 is 0 for a stored chain and 1 for other changes. A stored chain:
//!
//! | bits | meaning |
//! |---|---|
//! | 1–2 | parent: 0 none, 1 the last block of the chain that the stream stored before in this entry, 2 literal, 3 repeated |
//! | 3–4 | hashes: 0 one block and its `hashes_per_block` local hashes, literal; 1 the same for many blocks, their number follows; 2 both as columns |
//! | 5 and up | the shape: its number in this entry, or the next free number, followed by the new shape |
//!
//! Engine hashes come before local hashes. A *column* is a number, twice its length plus 1 if it is repeated, followed
//! by the distance if it is. A *place* is a number, 8 times the group plus the tier: 0 device, 1 host, 2 disk, 3
//! external, 4 for a tier whose name (text) follows.
//!
//! A *shape* is a place, flags (number), the block size (number), and the optional fields in this order: hashes per
//! block (number) if bit 4 is set, else 1; lookahead (byte) if bit 5 is set, else 0; adapter (text) if bit 0 is set;
//! window (number) if bit 1 is set. The other flags: bit 2 salt visible, bit 3 content only, bits 6–7 how items are
//! visible (hidden, bare, with offset), bits 8–10 kind of the group (unknown, full, sliding window, mamba, other,
//! drafter window).
//!
//! In other changes, bits 1–2 are the kind:
//!
//! | bits 1–2 | change | bits 3 and up |
//! |---|---|---|
//! | 0 | removal | 3–4: hashes of 0 one block, 1 many blocks (their number follows), 2 a column, 3 several removals of one block each (their number follows); 5 and up: the place, numbered like a shape |
//! | 1 | clear | 0 all tiers, 1 the tier that follows, as a place of group 0 |
//! | 2 | an event that could not be read | 0 |
//!
//! Odd tags:
//!
//! | tag | command | fields |
//! |---|---|---|
//! | 1 | register | the worker's description as msgpack (bytes), so that fields can be added; its registration |
//! | 3 | unregister | worker (text) |
//! | 5 | new generation | stream (number, as above), generation (delta), time (delta) |
//! | 7 | gap | stream, generation (delta), first lost batch (delta from the next one), last lost batch (delta from the first), policy (0 purge, 1 keep), time (delta) |
//! | 9 | command of the host application | bytes |
//! | 11 | evict | the owner and its blocks as msgpack (bytes) |
//! | 13 | clear | stream and time as msgpack (bytes) |
//!
//! # Decoding
//!
//! An entry can be decoded without earlier entries. For any input, decoding never panics, and allocates at most a
//! constant multiple of the input's length. A flipped bit may decode to a different entry; the checksum of the log
//! record detects that.

mod decode;
mod dictionary;
mod encode;
mod error;
mod head;
mod words;

pub use decode::decode;
pub use encode::{EntryEncoder, encode};
pub use error::CodecError;

/// The format version that is written, and the only one that can be read.
const VERSION: u8 = 1;
