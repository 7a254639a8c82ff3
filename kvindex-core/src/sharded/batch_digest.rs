//! The digest by which `apply_batch` recognizes a repeated batch.

use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use crate::columns::HashWord;
use crate::command::Change;
use crate::ids::{Group, Tier};

/// Returns the XXH3-64 of a batch's timestamp and changes. O(blocks): the local hashes stand for
/// the tokens, which are not read again.
pub(super) fn batch_digest(engine_time_ms: u64, changes: &[Change]) -> u64 {
    let mut words = Words::default();
    words.push(engine_time_ms);
    for change in changes {
        match change {
            Change::Stored(stored) => {
                words.push(0);
                words.push_location(&stored.tier, stored.group);
                words.push_name(stored.lora.as_deref());
                words.push(stored.block_size.into());
                words.push_column(stored.parent.as_slice());
                words.push_column(&stored.engine_hashes);
                words.push_column(&stored.local_hashes);
            }
            Change::Removed {
                tier,
                group,
                hashes,
            } => {
                words.push(1);
                words.push_location(tier, *group);
                words.push_column(hashes);
            }
            Change::Cleared { .. } => words.push(2),
            Change::Unreadable => words.push(3),
            // The engine has not sent it.
            Change::Located(_) => {}
        }
    }
    xxh3_64(words.0.as_flattened())
}

/// The input of a digest. It is little-endian, because snapshots contain digests.
#[derive(Default)]
struct Words(SmallVec<[[u8; 8]; 128]>);

impl Words {
    fn push(&mut self, word: u64) {
        self.0.push(word.to_le_bytes());
    }

    fn push_name(&mut self, name: Option<&str>) {
        self.push(name.map_or(0, |name| xxh3_64(name.as_bytes())));
    }

    fn push_location(&mut self, tier: &Tier, group: Group) {
        self.push_name(Some(tier.name()));
        self.push(group.0.into());
    }

    fn push_column(&mut self, hashes: &[impl HashWord]) {
        self.push(hashes.len() as u64);
        self.0
            .extend(hashes.iter().map(|hash| hash.to_word().to_le_bytes()));
    }
}
