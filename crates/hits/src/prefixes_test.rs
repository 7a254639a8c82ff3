//! Tests the counters with queries to a real index: shared prefixes, their share of all queries,
//! and that memory stays bounded over time and with many queries.

use std::time::Duration;

use kvindex_core::command::{Batch, StreamEvents};
use kvindex_core::engine::EngineProfile;
use kvindex_core::ids::Generation;
use kvindex_core::internal::PreparedQuery;
use kvindex_core::{
    BatchSeq, BlockStored, Command, DpRank, EngineBlockHash, EventBatch, KvEvent, KvIndex, Query,
    StreamHasher, StreamId, WorkerId, WorkerSpec,
};

use super::{COUNTERS, HotPrefix, HotTenant, SampledQuery, Sketch};

const BLOCK: usize = 4;

/// An index whose workers hold the stored prompts, and the sketch of its queries.
struct Rig {
    index: KvIndex,
    seqs: Vec<u64>,
    sketch: Sketch,
}

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns a prompt of eight blocks that all prompts share and `own` blocks that no other prompt
/// has.
fn prompt(number: u32, own: usize) -> Vec<u32> {
    let shared = 0..(8 * BLOCK) as u32;
    shared
        .chain((0..(own * BLOCK) as u32).map(|i| 1_000_000 + number * 1000 + i))
        .collect()
}

impl Rig {
    fn new(workers: usize) -> Self {
        let index = KvIndex::default();
        for number in 0..workers {
            index
                .register(WorkerSpec::new(worker(number), "llama"))
                .unwrap();
        }
        Self {
            index,
            seqs: vec![0; workers],
            sketch: Sketch::new(at(0)),
        }
    }

    fn store(&mut self, number: usize, tokens: &[u32]) {
        // Equal chains have equal engine hashes.
        let name = |i: usize| {
            let chain = tokens[..(i + 1) * BLOCK].iter();
            EngineBlockHash(chain.fold(7, |hash, token| {
                hash * 31 % 0xffff_ffff_ffff + u64::from(*token)
            }))
        };
        let stored = BlockStored::new(
            (0..tokens.len() / BLOCK).map(name).collect(),
            tokens.to_vec(),
            BLOCK as u32,
        );
        let batch = EventBatch::new(vec![KvEvent::BlockStored(stored)]);
        let seq = BatchSeq(self.seqs[number]);
        self.seqs[number] += 1;
        _ = self.index.apply(&Command::Events(StreamEvents::new(
            StreamId {
                worker: worker(number),
                dp_rank: DpRank(0),
            },
            Generation(0),
            vec![Batch::new(
                seq,
                StreamHasher::new(EngineProfile::default()).hash(&batch),
            )]
            .into(),
        )));
    }

    fn query(&mut self, seconds: u64, tokens: &[u32]) {
        self.sample(seconds, 1.0, tokens);
    }

    fn sample(&mut self, seconds: u64, weight: f64, tokens: &[u32]) {
        let query = Query::tokens("llama", tokens);
        let mut prepared = PreparedQuery::new(&self.index, &query).unwrap();
        let held = prepared.held_prefix(&self.index);
        let asked = held.map(|held| SampledQuery { lora: None, held });
        self.sketch.record(at(seconds), weight, asked.as_ref());
    }

    fn list(&mut self, seconds: u64) -> Vec<HotPrefix> {
        self.sketch.list("llama", at(seconds)).0
    }
}

fn worker(number: usize) -> WorkerId {
    WorkerId::new(format!("w{number}")).unwrap()
}

#[test]
fn shared_prefix_is_listed_with_its_share_and_streams() {
    let mut rig = Rig::new(3);
    rig.store(0, &prompt(0, 5));
    rig.store(1, &prompt(1, 2));
    rig.store(2, &prompt(2, 0));
    // Four prompts continue with blocks that no worker holds, one like w1, three start differently.
    for number in 10..14 {
        rig.query(0, &prompt(number, 3));
    }
    rig.query(0, &prompt(1, 2));
    for _ in 0..3 {
        rig.query(0, &[9; 3 * BLOCK]);
    }
    let listed = rig.list(0);
    let shapes: Vec<(usize, f64)> = listed.iter().map(|hot| (hot.blocks, hot.share)).collect();
    assert_eq!(shapes, [(8, 5.0 / 8.0), (10, 1.0 / 8.0)]);
    assert!((listed[0].per_s - 5.0).abs() < 0.2, "{listed:?}");
}

#[test]
fn prefix_with_one_continuation_is_listed_at_full_length() {
    let mut rig = Rig::new(2);
    rig.store(0, &prompt(0, 0));
    rig.query(0, &prompt(0, 4));
    rig.store(1, &prompt(0, 4));
    for _ in 0..30 {
        rig.query(0, &prompt(0, 4));
    }
    let listed = rig.list(0);
    assert_eq!(
        listed.iter().map(|hot| hot.blocks).collect::<Vec<_>>(),
        [12],
        "{listed:?}"
    );
}

#[test]
fn old_hot_prefixes_are_replaced_by_current_ones() {
    let mut rig = Rig::new(1);
    rig.store(0, &prompt(0, 0));
    rig.store(0, &[5; 2 * BLOCK]);
    for _ in 0..20 {
        rig.query(0, &prompt(0, 0));
    }
    // After ten half-lives, and after enough to scale the weights down.
    for later in [600, 60 * 200] {
        for _ in 0..20 {
            rig.query(later, &[5; 2 * BLOCK]);
        }
        let listed = rig.list(later);
        assert_eq!(
            listed.iter().map(|hot| hot.blocks).collect::<Vec<_>>(),
            [2],
            "{listed:?}"
        );
        assert!(listed[0].share > 0.99, "{listed:?}");
    }
}

#[test]
fn counters_are_bounded_and_hot_prefixes_keep_theirs() {
    let mut rig = Rig::new(1);
    rig.store(0, &prompt(0, 0));
    for number in 0..4 * COUNTERS as u32 {
        let own = vec![2_000_000 + number; BLOCK];
        rig.store(0, &own);
        rig.query(0, &own);
        if number % 4 == 0 {
            rig.query(0, &prompt(0, 0));
        }
    }
    assert_eq!(rig.sketch.counters.len(), COUNTERS);
    let listed = rig.list(0);
    assert_eq!(listed[0].blocks, 8, "{:?}", &listed[..3]);
    assert!((0.15..=0.2).contains(&listed[0].share), "{:?}", listed[0]);
}

#[test]
fn shares_are_those_of_all_queries_of_the_tenant() {
    let mut rig = Rig::new(1);
    rig.store(0, &prompt(0, 0));
    rig.query(0, &prompt(0, 0));
    let mut other = Sketch::new(at(0));
    other.record(at(0), 3.0, None);
    let tenant = HotTenant::new(
        "t".into(),
        vec![rig.sketch.list("llama", at(0)), other.list("other", at(0))],
    );
    assert!(
        (tenant.prefixes[0].share - 0.25).abs() < 1e-9 && (tenant.per_s - 4.0).abs() < 0.1,
        "{tenant:?}"
    );
}

#[test]
fn one_heavy_sample_does_not_make_a_prefix_hot() {
    let mut rig = Rig::new(1);
    let long = prompt(0, 0);
    let short = [5; BLOCK];
    rig.store(0, &long);
    rig.store(0, &short);
    for _ in 0..100 {
        rig.sample(0, 6.0, &long);
    }
    rig.sample(0, 6000.0, &short);
    let listed = rig.list(0);
    assert!(listed[0].blocks == 8 && listed[1].per_s < 1.1, "{listed:?}");
}
