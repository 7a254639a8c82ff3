//! Parses the sequence number frame of live and replayed messages.

/// Returns the number in the first 8 bytes, big-endian; `None` if the frame is shorter. Further
/// bytes are ignored: with `snapshot_endpoint`, vLLM appends an id of its publisher.
pub(super) fn number(frame: &[u8]) -> Option<u64> {
    frame.first_chunk().copied().map(u64::from_be_bytes)
}
