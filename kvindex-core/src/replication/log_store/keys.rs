//! Keys of log entries and state fields (such as the Raft vote) in an ordered key-value store. A
//! shard's fields come first, followed by its entries in log order.

use super::super::ids::ShardId;
use super::backend::StateField;

const FIELD: u8 = 0;
const ENTRY: u8 = 1;

/// Returns the key of an entry. Big-endian, so that keys sort in log order.
pub(super) fn entry(shard: ShardId, index: u64) -> [u8; 11] {
    let mut key = [ENTRY; 11];
    key[..2].copy_from_slice(&shard.0.to_be_bytes());
    key[3..].copy_from_slice(&index.to_be_bytes());
    key
}

/// Returns the key of a field.
pub(super) fn field(shard: ShardId, field: StateField) -> [u8; 4] {
    let [high, low] = shard.0.to_be_bytes();
    [high, low, FIELD, field.byte()]
}

/// Returns the index in an entry's key, or `None` for other keys.
pub(super) fn index(key: &[u8]) -> Option<u64> {
    let (head, index) = key.split_at_checked(3)?;
    if head.get(2) != Some(&ENTRY) {
        return None;
    }
    Some(u64::from_be_bytes(index.try_into().ok()?))
}
