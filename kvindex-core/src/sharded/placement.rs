//! Assigns workers to shards by rendezvous hashing. The seed is used nowhere else, so that the
//! assignment does not correlate with block hashes, a router's choice of replica, or sharding in
//! other layers.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::ids::WorkerId;

/// Seed of the rendezvous hash. It must never change, because the placement of stored data depends
/// on it, and must not be used elsewhere.
const SEED: u64 = 0x6b76_696e_6465_7831;

/// Returns the shard of `worker` among `shards`: the one with the highest hash of (worker, shard).
/// O(shards).
pub(crate) fn worker_shard(worker: &WorkerId, shards: u16) -> u16 {
    if shards <= 1 {
        return 0;
    }
    let base = xxh3_64_with_seed(worker.as_str().as_bytes(), SEED);
    let weight = |shard: u16| xxh3_64_with_seed(&shard.to_le_bytes(), base);
    (0..shards).max_by_key(|shard| weight(*shard)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_are_assigned_evenly_and_permanently() {
        let mut counts = [0u32; 8];
        for n in 0..8000 {
            let worker = WorkerId::new(format!("vllm-{n}")).unwrap();
            counts[usize::from(worker_shard(&worker, 8))] += 1;
        }
        assert!(
            counts.iter().all(|count| (850..1150).contains(count)),
            "{counts:?}"
        );
        // Golden values: stored data depend on this assignment.
        let golden: Vec<u16> = (0..8)
            .map(|n| worker_shard(&WorkerId::new(format!("vllm-{n}")).unwrap(), 8))
            .collect();
        assert_eq!(golden, GOLDEN);
    }

    const GOLDEN: [u16; 8] = [4, 7, 7, 1, 1, 7, 1, 5];
}
