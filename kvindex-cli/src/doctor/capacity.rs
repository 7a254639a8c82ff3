//! Checks that the index has enough memory and shards for full engine caches, based on the
//! capacities that the engines report.

use kvindex_client::v1;
use kvindex_server::config::{MAX_SHARDS, PlannedMemory};
use kvindex_server::preflight::Finding;

use crate::units::counted;

const CHECK: &str = "index size";
const MIB: u64 = 1 << 20;

/// The event streams, batches a second and entries at which `docs/operate/sizing.md` recommends
/// more than the default three shards.
const STREAMS_PER_THREE_SHARDS: u64 = 1000;
const BATCHES_PER_THREE_SHARDS: u64 = 30_000;
const ENTRIES_PER_THREE_SHARDS: u64 = 100_000_000;

/// Checks that the engines' full caches fit within the index's memory cap. Returns `None` if no
/// engine with KV events reports its capacity.
pub(super) fn check(listed: &v1::ListWorkersResponse) -> Option<Finding> {
    let entries = listed.workers.iter().filter_map(entries_when_full);
    let entries = entries.reduce(u64::saturating_add)?;
    let planned = PlannedMemory::for_fleet(stream_count(listed), entries);
    let index_mib = planned.index_bytes.div_ceil(MIB);
    let what =
        format!("the engines' full caches make {entries} entries, or {index_mib} MiB of index");
    let cap = listed.max_index_bytes;
    if cap == 0 || planned.index_bytes <= cap {
        return Some(Finding::ok(CHECK, what));
    }
    let what = format!(
        "{what}, but the node evicts above {} MiB; matches will then be too short",
        cap / MIB
    );
    let mut next = format!(
        "give each node a memory limit of {} MiB, or twice that if it has peers and no data directory; if \
         limits.max_index is set, raise it to {index_mib}MiB",
        planned.limit_bytes.div_ceil(MIB)
    );
    let mut served = listed
        .workers
        .iter()
        .filter_map(|worker| worker.served.as_ref());
    if served.any(|served| served.block_size == 1) {
        next.push_str("\nor start SGLang with --page-size 16: pages of one token need 16 times as many entries");
    }
    Some(Finding::warning(CHECK, what, next))
}

/// Returns a warning if the fleet is too large for the cluster's number of shards. `pace` is the
/// measured number of batches a second.
pub(super) fn check_shards(
    listed: &v1::ListWorkersResponse,
    pace: u64,
    shards: usize,
) -> Option<Finding> {
    let streams = stream_count(listed);
    let entries = listed.workers.iter().filter_map(entries_when_full);
    let entries = entries.fold(0, u64::saturating_add);
    let full_shards = (3 * streams / STREAMS_PER_THREE_SHARDS)
        .max(pace.saturating_mul(3) / BATCHES_PER_THREE_SHARDS)
        .max(entries.saturating_mul(3) / ENTRIES_PER_THREE_SHARDS);
    if shards == 0 || full_shards < shards as u64 {
        return None;
    }
    let what = format!(
        "{streams} event streams, {pace} batches a second and {entries} entries are too many for {shards}, because \
         one core applies and loads a shard; events become visible later, and a restart takes longer",
        shards = counted(shards, "shard")
    );
    let next = format!(
        "the number cannot be changed: start new nodes with --cluster-shards {}, and register the engines there",
        (3 * full_shards).min(MAX_SHARDS)
    );
    Some(Finding::warning("shards", what, next))
}

fn stream_count(listed: &v1::ListWorkersResponse) -> u64 {
    let workers = listed.workers.iter();
    workers.map(|worker| worker.streams.len() as u64).sum()
}

/// Returns the number of index entries (one per cached block and rank) that a worker needs when its
/// GPU and host memory caches are full.
fn entries_when_full(worker: &v1::Worker) -> Option<u64> {
    let served = worker.served.as_ref()?;
    let transfer = worker.transfer.as_ref();
    let host_tokens = transfer.map_or(0, |transfer| transfer.host_tier_tokens);
    let tokens = served.cache_tokens.saturating_add(host_tokens);
    let blocks = if served.cache_entries > 0 {
        // The host tier is assumed to need as many entries for a token as the device.
        let scaled = u128::from(tokens) * u128::from(served.cache_entries);
        scaled
            .checked_div(served.cache_tokens.into())?
            .try_into()
            .ok()?
    } else {
        tokens.checked_div(served.block_size.into())?
    };
    let entries = blocks.saturating_mul(worker.streams.len() as u64);
    (entries > 0).then_some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_server::preflight::CheckStatus;

    /// Returns the finding for 50 engines with two ranks, each with 4 million tokens on device and
    /// host.
    fn finding(block_size: u32, max_index_bytes: u64) -> Finding {
        let worker = v1::Worker {
            served: Some(v1::Served {
                block_size,
                cache_tokens: 1_000_000,
                ..v1::Served::default()
            }),
            transfer: Some(v1::WorkerTransfer {
                host_tier_tokens: 3_000_000,
                ..v1::WorkerTransfer::default()
            }),
            streams: vec![v1::WorkerStream::default(); 2],
            ..v1::Worker::default()
        };
        let listed = v1::ListWorkersResponse {
            workers: vec![worker; 50],
            max_index_bytes,
            ..v1::ListWorkersResponse::default()
        };
        check(&listed).unwrap()
    }

    #[test]
    fn hybrid_is_planned_by_its_entries_on_both_tiers() {
        let mut worker = v1::Worker {
            streams: vec![v1::WorkerStream::default(); 2],
            ..v1::Worker::default()
        };
        let served = worker.served.insert(v1::Served::default());
        served.block_size = 128;
        served.cache_tokens = 35_000;
        served.cache_entries = 3000;
        assert_eq!(entries_when_full(&worker), Some(6000));
        worker.transfer.get_or_insert_default().host_tier_tokens = 70_000;
        assert_eq!(entries_when_full(&worker), Some(18_000));
    }

    #[test]
    fn large_fleet_is_advised_more_shards() {
        let advice = |streams, blocks_each: u64, pace, shards| {
            let worker = v1::Worker {
                served: Some(v1::Served {
                    block_size: 16,
                    cache_tokens: 16 * blocks_each,
                    ..v1::Served::default()
                }),
                streams: vec![v1::WorkerStream::default(); streams],
                ..v1::Worker::default()
            };
            let listed = v1::ListWorkersResponse {
                workers: vec![worker],
                ..v1::ListWorkersResponse::default()
            };
            check_shards(&listed, pace, shards).map(|finding| format!("{finding:?}"))
        };
        assert_eq!(advice(999, 100_000, 29_999, 3), None);
        for (streams, blocks_each, pace) in [(1000, 0, 0), (100, 1_000_000, 0), (150, 0, 30_000)] {
            let warning = advice(streams, blocks_each, pace, 3).unwrap();
            assert!(warning.contains("--cluster-shards 9,"), "{warning}");
            assert_eq!(advice(streams, blocks_each, pace, 9), None);
        }
    }

    #[test]
    fn fleet_that_will_outgrow_the_cap_gets_the_memory_limit_that_it_needs() {
        assert_eq!(finding(16, 800 * MIB).verdict, CheckStatus::Ok);
        let too_small = format!("{:?}", finding(16, 700 * MIB));
        assert!(too_small.contains("25000000 entries"), "{too_small}");
        assert!(
            too_small.contains("memory limit of 1776 MiB"),
            "{too_small}"
        );
        assert!(!too_small.contains("--page-size"), "{too_small}");
        assert!(format!("{:?}", finding(1, 800 * MIB)).contains("--page-size 16"));
    }
}
