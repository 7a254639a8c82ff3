//! Collects the bytes of an upload.
//!
//! One growing vector would leave its earlier copies with the allocator, which doubles the memory of large uploads. The
//! pieces as they arrive are not kept either: a small piece can keep a whole read buffer alive.

/// A further block is started at this size.
const BLOCK_BYTES: usize = 128 << 10;

/// Bytes in blocks of limited size.
#[derive(Debug, Default)]
pub(crate) struct BlockBuffer {
    full: Vec<Box<[u8]>>,
    last: Vec<u8>,
    len: usize,
}

impl BlockBuffer {
    pub(crate) fn push(&mut self, piece: &[u8]) {
        self.len += piece.len();
        self.last.extend_from_slice(piece);
        if self.last.len() >= BLOCK_BYTES {
            self.full.push(self.last.as_slice().into());
            self.last.clear();
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory in use.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.len - self.last.len() + self.last.capacity()
    }

    /// Returns `prefix` and all bytes in one piece, and empties the buffer.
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
