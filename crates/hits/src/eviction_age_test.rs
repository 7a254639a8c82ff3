//! Compares the estimate with the true age in a cache that evicts by LRU.

use kvindex_core::BatchSeq;
use kvindex_core::hash::HashScheme;
use kvindex_core::internal::Namespace;
use std::collections::VecDeque;

use super::*;

struct Cache {
    stream: StreamId,
    namespace: Namespace,
    capacity: usize,
    /// Maps each block to the time and the number of its last use, and the numbers back.
    uses: HashMap<SequenceHash, (u64, u64)>,
    order: BTreeMap<u64, SequenceHash>,
    next_use: u64,
    true_age_ms: Option<u64>,
    ages: EvictionAges,
    now_ms: u64,
}

impl Cache {
    fn new(capacity: usize) -> Self {
        Self {
            stream: StreamId::new(WorkerId::new("w").unwrap(), DpRank(1)),
            namespace: Namespace {
                tenant: "t".into(),
                model: "m".into(),
                lora: None,
                block_size: 16,
                scheme: HashScheme::default(),
            },
            capacity,
            uses: HashMap::default(),
            order: BTreeMap::new(),
            next_use: 0,
            true_age_ms: None,
            ages: EvictionAges::default(),
            now_ms: 1_000_000,
        }
    }

    fn serve(&mut self, prompt: &[SequenceHash]) {
        let mut changes = AgeChanges::default();
        let cached = prompt
            .iter()
            .take_while(|block| self.uses.contains_key(block))
            .count();
        for block in prompt.iter().rev() {
            self.next_use += 1;
            if let Some((_, number)) = self.uses.insert(*block, (self.now_ms, self.next_use)) {
                self.order.remove(&number);
            }
            self.order.insert(self.next_use, *block);
        }
        while self.uses.len() > self.capacity {
            let (_, block) = self.order.pop_first().unwrap();
            self.true_age_ms = Some(self.now_ms - self.uses.remove(&block).unwrap().0);
            changes.record(ChangeEvent::Removed {
                stream: &self.stream,
                batch: BatchSeq(0),
                tier: &Tier::Device,
                group: Group(0),
                namespace: &self.namespace,
                block,
            });
        }
        changes.record(ChangeEvent::Stored {
            stream: &self.stream,
            batch: BatchSeq(0),
            tier: &Tier::Device,
            group: Group(0),
            namespace: &self.namespace,
            blocks: &prompt[cached..],
            before: &prompt[..cached],
        });
        self.apply(changes);
    }

    fn apply(&mut self, changes: AgeChanges) {
        let now_ms = self.now_ms;
        self.ages.apply(
            &self.stream.worker,
            changes,
            Some(now_ms),
            now_ms,
            |_, _| {},
        );
    }

    /// Serves eight conversations at a time, which share a system prompt.
    fn converse(&mut self, turns: usize, requests: usize, interval_ms: u64) {
        let mut random = fastrand::Rng::with_seed(self.now_ms ^ kvindex_testkit::seed());
        let system: Vec<_> = (1..=40).map(SequenceHash).collect();
        let mut open: VecDeque<_> = (0..8).map(|turn| (system.clone(), turn % turns)).collect();
        for _ in 0..requests {
            let (mut prompt, turn) = open.pop_front().unwrap();
            prompt.extend((0..20).map(|_| SequenceHash(random.u64(..))));
            self.now_ms += interval_ms;
            self.serve(&prompt);
            open.push_back(if turn + 1 < turns {
                (prompt, turn + 1)
            } else {
                (system.clone(), 0)
            });
        }
    }

    fn estimate(&self) -> Option<Duration> {
        self.ages.get(&self.stream, &Tier::Device, self.now_ms)
    }

    #[track_caller]
    fn assert_close(&self) {
        let ratio = self.estimate().unwrap().as_millis() as f64 / self.true_age_ms.unwrap() as f64;
        assert!(
            (0.8..1.25).contains(&ratio),
            "{ratio} of {:?} ms",
            self.true_age_ms
        );
        assert!(self.ages.0[&self.stream.worker][0].markers.len() <= MAX_MARKERS);
    }
}

#[test]
fn estimate_is_close_for_single_prompts_and_long_conversations() {
    for (capacity, turns) in [(2_000, 1), (60_000, 1), (8_000, 5), (60_000, 30)] {
        let mut cache = Cache::new(capacity);
        cache.converse(turns, 50, 100);
        assert_eq!(cache.estimate(), None);
        cache.converse(turns, capacity / 8, 100);
        cache.assert_close();
    }
}

#[test]
fn estimate_follows_the_load_in_both_directions() {
    let mut cache = Cache::new(8_000);
    for interval_ms in [1_000, 10, 1_000] {
        cache.converse(3, 1_500, interval_ms);
        cache.assert_close();
    }
}

#[test]
fn estimate_recovers_from_a_quiet_night_within_two_turnovers() {
    let mut cache = Cache::new(8_000);
    cache.converse(3, 1_000, 100);
    cache.now_ms += 36_000_000;
    cache.converse(3, 800, 100);
    cache.assert_close();
}

#[test]
fn group_that_stores_the_most_speaks_for_a_hybrid_model() {
    let mut cache = Cache::new(0);
    cache.namespace.block_size = 512;
    let blocks = [1, 3, 5].map(SequenceHash);
    let (stream, namespace) = (cache.stream.clone(), cache.namespace.clone());
    let (stream, namespace, tier, batch) = (&stream, &namespace, &Tier::Device, BatchSeq(0));
    let mut changes = AgeChanges::default();
    for (group, blocks) in [(Group(0), &blocks[2..]), (Group(1), &blocks[..])] {
        changes.record(ChangeEvent::Stored {
            stream,
            batch,
            tier,
            group,
            namespace,
            blocks,
            before: &[],
        });
    }
    cache.apply(changes);
    for (group, age) in [(Group(0), None), (Group(1), Some(Duration::from_secs(2)))] {
        cache.now_ms += 1000;
        let mut changes = AgeChanges::default();
        changes.record(ChangeEvent::Removed {
            stream,
            batch,
            tier,
            group,
            namespace,
            block: blocks[2],
        });
        cache.apply(changes);
        assert_eq!(cache.estimate(), age);
    }
}

#[test]
fn age_grows_while_idle_and_ends_with_a_clear() {
    let mut cache = Cache::new(2_000);
    cache.converse(1, 300, 100);
    let busy = cache.estimate().unwrap();
    cache.now_ms += 60_000;
    assert_eq!(cache.estimate(), Some(busy + Duration::from_secs(60)));

    for (tier, is_kept) in [(Some(&Tier::Host), true), (None, false)] {
        let mut changes = AgeChanges::default();
        let stream = &cache.stream;
        changes.record(ChangeEvent::Cleared {
            stream,
            tier,
            blocks: 1,
        });
        cache.apply(changes);
        assert_eq!(cache.estimate().is_some(), is_kept);
    }
}
