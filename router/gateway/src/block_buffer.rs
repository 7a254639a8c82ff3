//! Collects the bytes of an upload.
//!
//! A single growing vector would leave its old allocations with the allocator, which doubles the
//! memory use of large uploads. The incoming chunks are not retained either, because a small chunk
//! can keep a whole read buffer alive.

/// Maximum size of a block.
const BLOCK_BYTES: usize = 128 << 10;

/// A byte buffer made of blocks of up to `BLOCK_BYTES`.
#[derive(Debug, Default)]
pub(crate) struct BlockBuffer {
    full: Vec<Box<[u8]>>,
    last: Vec<u8>,
    len: usize,
}

impl BlockBuffer {
    pub(crate) fn push(&mut self, mut piece: &[u8]) {
        while !piece.is_empty() {
            let space = BLOCK_BYTES - self.last.len();
            let (fitting, rest) = piece.split_at(piece.len().min(space));
            self.append(fitting);
            piece = rest;
        }
    }

    /// Adds bytes that fit into the last block.
    fn append(&mut self, bytes: &[u8]) {
        self.len += bytes.len();
        // Only the first block grows, so that a small upload takes little memory and a large one is
        // not copied again.
        let capacity = self.len.next_power_of_two().min(BLOCK_BYTES);
        self.last.reserve_exact(capacity - self.last.len());
        self.last.extend_from_slice(bytes);
        if self.last.len() == BLOCK_BYTES {
            self.full.push(std::mem::take(&mut self.last).into());
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory in use.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.len - self.last.len() + self.last.capacity()
    }

    /// Returns `prefix` followed by the buffered bytes, and empties the buffer.
    pub(crate) fn take_after(&mut self, prefix: &[u8]) -> Vec<u8> {
        let Self { full, last, len } = std::mem::take(self);
        let mut all = Vec::with_capacity(prefix.len() + len);
        all.extend_from_slice(prefix);
        full.into_iter()
            .for_each(|block| all.extend_from_slice(&block));
        all.extend_from_slice(&last);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_of_any_size_come_back_and_take_at_most_one_further_block() {
        let text: Vec<_> = (0..3 * BLOCK_BYTES + 5)
            .map(|position| (position % 251) as u8)
            .collect();
        for piece_bytes in [100, 8192, BLOCK_BYTES - 1, BLOCK_BYTES, text.len()] {
            let mut buffer = BlockBuffer::default();
            for piece in text.chunks(piece_bytes) {
                buffer.push(piece);
                let unused_bytes = buffer.memory_bytes() - buffer.len();
                assert!(
                    unused_bytes < buffer.len().min(BLOCK_BYTES),
                    "{piece_bytes}"
                );
            }
            let all = buffer.take_after(b"a");
            assert!(all.strip_prefix(b"a") == Some(&text[..]), "{piece_bytes}");
        }
    }
}
