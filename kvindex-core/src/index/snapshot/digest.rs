//! Digests: compare the content of two indexes by eight bytes. A digest covers all that affects queries and later
//! commands. It does not cover the order of other workers' commands, the division into runs, which hashes are shared,
//! ages of runs, times, or the journal.

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use crate::ids::WorkerId;
use crate::index::reader::IndexReader;
use crate::index::tree::{NamespaceId, Position};
use crate::index::workers::{Owner, Stream};
use crate::index::{Coverage, Index, OwnerSlot};

fn digest_of_words(words: &[u64]) -> u64 {
    let mut bytes = [0; 64];
    let (chunks, _) = bytes.as_chunks_mut::<8>();
    for (chunk, word) in chunks.iter_mut().zip(words) {
        *chunk = word.to_le_bytes();
    }
    xxh3_64(&bytes[..words.len().min(8) * 8])
}

fn digest_of_record(record: &impl Serialize) -> u64 {
    xxh3_64(&rmp_serde::to_vec(record).unwrap_or_default())
}

/// Returns a sum that does not depend on the order.
fn sum(digests: impl Iterator<Item = u64>) -> u64 {
    digests.fold(0, u64::wrapping_add)
}

impl IndexReader<'_> {
    /// Returns a digest of the content: workers, streams, and every held block with its copies. Indexes that applied
    /// the same commands have equal digests, even if commands of different streams came in another order. O(entries).
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest_of(|_| true)
    }

    /// Returns the [`digest`](Self::digest) of some workers. It does not depend on any other worker. O(their entries).
    #[must_use]
    pub fn digest_of(&self, keep: impl Fn(&WorkerId) -> bool) -> u64 {
        let registry = self.registry();
        let kept: Vec<_> = registry.workers().filter(|worker| keep(&worker.spec.id)).collect();
        let streams = kept.iter().flat_map(|worker| worker.streams.values());
        let streams: Vec<&Stream> = streams.filter_map(|number| registry.stream(*number)).collect();
        let namespaces = self.namespaces().by_number().map(|namespace| namespace.map_or(0, digest_of_record));
        let namespaces: Vec<u64> = namespaces.collect();
        let mut words: Vec<u64> =
            kept.iter().flat_map(|worker| [digest_of_record(&*worker.spec), worker.registration.0]).collect();
        for stream in streams {
            words.extend(words_of_stream(stream));
            let owners = stream.slots.iter().filter_map(|slot| Some((*slot, registry.owner(*slot)?)));
            let words_of =
                |(slot, owner)| words_of_owner(owner, self.sum_of_blocks(slot, owner, &namespaces));
            words.extend(owners.flat_map(words_of));
        }
        xxh3_64(&words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>())
    }

    /// Returns a digest of the division into runs, and of each run's age and ancestors. Indexes that agree in it and
    /// in their [`digest`](Self::digest) also evict the same blocks. For tests: a restored index agrees with its
    /// original, except for the order of blocks that are hashed by content only, which is left out.
    #[doc(hidden)]
    #[must_use]
    pub fn layout_digest(&self) -> u64 {
        sum(self.tree().runs().map(|(number, run)| {
            let namespace = self.namespaces().get(NamespaceId(run.namespace_id));
            let by_content = namespace.is_some_and(|namespace| namespace.scheme.content_only);
            let order = (!by_content).then(|| (self.ages().age(number), self.ancestors().of(number).0));
            let [first, last] =
                [run.blocks.first(), run.blocks.last()].map(|hash| hash.map_or(0, |hash| hash.0));
            digest_of_words(&[
                digest_of_record(&namespace),
                first,
                last,
                run.blocks.len() as u64,
                digest_of_record(&order),
            ])
        }))
    }

    /// Returns a sum over the blocks that an owner holds. `namespaces` has the digest of each namespace by number.
    fn sum_of_blocks(&self, slot: OwnerSlot, owner: &Owner, namespaces: &[u64]) -> u64 {
        let held_blocks = self.held_blocks();
        let block_at = |at: Position| -> Option<[u64; 2]> {
            let run = held_blocks.tree.run(at.run)?;
            Some([*namespaces.get(run.namespace_id as usize)?, run.blocks.get(at.offset as usize)?.0])
        };
        let blocks = held_blocks.blocks_of(slot, owner);
        sum(blocks.map(|(engine_hash, position, copies)| {
            let [namespace, block] = position.and_then(block_at).unwrap_or_default();
            digest_of_words(&[engine_hash.0, namespace, block, u64::from(copies)])
        }))
    }
}

fn words_of_stream(stream: &Stream) -> [u64; 9] {
    let stamp = &stream.stamp;
    let coverage = match stamp.coverage {
        Coverage::Complete => 0,
        Coverage::Incomplete => 1,
        Coverage::Suspect => 2,
    };
    [
        xxh3_64(stream.id.worker.as_str().as_bytes()),
        u64::from(stream.id.dp_rank.0),
        stamp.generation.0,
        stamp.applied.map_or(u64::MAX, |seq| seq.0),
        coverage,
        stamp.payload_digest.unwrap_or(0),
        u64::from(stream.other_tiers)
            | u64::from(stream.silent_clear) << 1
            | u64::from(stream.missed_events) << 2
            | u64::from(stream.panics) << 3,
        digest_of_record(&stream.groups),
        digest_of_record(&stream.report_mode),
    ]
}

fn words_of_owner(owner: &Owner, blocks: u64) -> [u64; 7] {
    let orphans = owner.blocks.iter_waiting();
    let orphans = orphans.map(|(parent, it)| digest_of_words(&[parent.0, it.block.0, it.local.0]));
    let contents = owner.blocks.iter_contents().map(|(block, content)| {
        let positions: Vec<u64> = content.positions.iter().map(|(_, hash)| hash.0).collect();
        digest_of_words(&[block.0, content.local.map_or(0, |local| local.0), digest_of_record(&positions)])
    });
    [
        xxh3_64(owner.tier.name().as_bytes()),
        u64::from(owner.group.0),
        u64::from(owner.chunk) << 1 | u64::from(owner.by_tokens),
        owner.blocks.len() as u64,
        blocks,
        sum(orphans),
        sum(contents),
    ]
}

impl Index {
    /// Returns the digest of the content; see [`IndexReader::digest`].
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.reader().digest()
    }
}
