//! What a call reuses, and what it notices, in a fleet that is too large to be read in each call.

use kvindex_core::command::GapPolicy;
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::limits::MAX_BLOCK_SIZE;
use kvindex_core::{
    BatchSeq, BlockStored, Command, DpRank, EngineBlockHash, EventBatch, KvEvent, Query, StreamId,
    WorkerId,
};
use kvindex_engines::workers::RawWorker;
use kvindex_proto::v1;
use kvindex_scheduler::{Cached, RequestId, Scheduler};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

use super::candidates::CandidateList;
use super::engines::{SchedulerEngines, SchedulerLock};
use super::offer::PreparedRequest;
use super::{EngineChange, ModelFleet};
use crate::access::Claimant;
use crate::config::Config;
use crate::node::{
    AppliedEntry, IfDifferent, Metrics, Node, PushedBatch, PushedContent, WorkerChange,
    WorkerOrigin,
};
use crate::schedule::messages::{
    CandidateSource, ModelKey, RequestTerms, SubmittedPrompt, SubmittedRequest,
};

const ENGINES: usize = 200;
const PROMPT: [u32; 4] = [1, 2, 3, 4];

struct EnginesRig {
    engines: SchedulerEngines,
    scheduler: Mutex<Scheduler>,
}

impl SchedulerLock for EnginesRig {
    fn with_scheduler<T>(&self, change: impl FnOnce(&mut Scheduler, Duration) -> T) -> T {
        change(&mut self.scheduler.lock(), Duration::ZERO)
    }
}

fn name(number: usize) -> String {
    format!("engine-{number:03}")
}

impl EnginesRig {
    /// Registers the workers, which have sent no events.
    fn new() -> Self {
        let node = Arc::new(Node::new(&Config::defaults(), Metrics::new()));
        for number in 0..ENGINES {
            let raw = RawWorker {
                worker_id: name(number),
                model: "m".into(),
                ..RawWorker::default()
            };
            let change = WorkerChange::Register {
                definition: Box::new(raw.check(GapPolicy::Purge).unwrap()),
                origin: WorkerOrigin::Registered,
                if_different: IfDifferent::Replace,
            };
            node.apply_change(change, AppliedEntry::at(number as u64 + 1));
        }
        let key = ModelKey {
            tenant: "default".into(),
            model: "m".into(),
        };
        Self {
            engines: SchedulerEngines::new(node, key),
            scheduler: Mutex::default(),
        }
    }

    fn store_prompt(&self, number: usize, generation: u64) {
        self.store_prompt_in_batch(number, generation, BatchSeq(0));
    }

    fn store_prompt_in_batch(&self, number: usize, generation: u64, seq: BatchSeq) {
        let stored = BlockStored::new(vec![EngineBlockHash(1)], PROMPT.to_vec(), 4);
        self.publish(number, generation, seq, KvEvent::BlockStored(stored));
    }

    fn publish(&self, number: usize, generation: u64, seq: BatchSeq, event: KvEvent) {
        let batch = PushedBatch {
            stream: StreamId {
                worker: WorkerId::new(name(number)).unwrap(),
                dp_rank: DpRank(0),
            },
            generation: Generation(generation),
            seq,
            content: PushedContent::Events(EventBatch::new(vec![event])),
        };
        self.engines.node.publish(batch).unwrap();
    }

    fn fleet(&self) -> Arc<ModelFleet> {
        self.engines.fleet(self)
    }

    fn prepare(&self, candidates: CandidateSource) -> PreparedRequest {
        self.prepare_for_adapter(candidates, None)
    }

    fn prepare_for_adapter(
        &self,
        candidates: CandidateSource,
        adapter: Option<&str>,
    ) -> PreparedRequest {
        let query = Query::tokens("m", &PROMPT).with_lora(adapter).with_top_k(0);
        let hashed = self.engines.node.hash_prompt(&query, || 4, None).unwrap();
        let submission = SubmittedRequest {
            id: RequestId(1),
            client: crate::schedule::ClientKey::new(None, 1),
            claimant: Claimant::default(),
            terms: RequestTerms::default(),
            candidates,
            excluded: Vec::new(),
            prompt: Some(SubmittedPrompt {
                keys: hashed.keys,
                is_indexed: hashed.is_indexed,
                pool: None,
            }),
            reservation: v1::RoutedRequest::default(),
            lease: Duration::ZERO,
        };
        self.engines.prepare(self, submission).unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn calls_share_their_candidates_and_equal_matches_are_one_group() {
    let rig = EnginesRig::new();
    (0..ENGINES).for_each(|number| rig.store_prompt(number, 1));
    let list = CandidateList::new(&[v1::CandidateSet {
        names: (0..ENGINES).map(name).collect(),
        ..v1::CandidateSet::default()
    }]);
    let id = list.id();
    for (first, later) in [
        (CandidateSource::Workers, CandidateSource::Workers),
        (
            CandidateSource::ToKeep {
                id,
                list: Arc::new(list),
            },
            CandidateSource::Kept(id),
        ),
    ] {
        let first = rig.prepare(first).offer;
        let fleet = rig.fleet();
        let offer = rig.prepare(later.clone()).offer;
        assert!(Arc::ptr_eq(&fleet, &rig.fleet()));
        let groups: Vec<_> = offer
            .matches
            .groups()
            .map(|(cached, engines)| (cached, engines.len()))
            .collect();
        assert_eq!(groups, [(Cached::on_device(4), ENGINES)]);

        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(Arc::ptr_eq(
            &first.candidates,
            &rig.prepare(later).offer.candidates
        ));
    }
}

#[tokio::test(start_paused = true)]
async fn first_match_counts_before_the_fleet_is_read_again() {
    let rig = EnginesRig::new();
    assert_eq!(
        rig.prepare(CandidateSource::Workers).request.known_tokens,
        0
    );
    rig.store_prompt(7, 1);
    assert_eq!(
        rig.prepare(CandidateSource::Workers).request.known_tokens,
        4
    );
}

#[tokio::test(start_paused = true)]
async fn cache_of_an_engine_is_unseen_until_its_first_events() {
    let rig = EnginesRig::new();
    let unseen = || rig.prepare(CandidateSource::Workers).offer.unseen_caches;
    assert_eq!(unseen().iter().count(), ENGINES);
    rig.store_prompt(7, 1);
    assert_eq!(unseen().iter().count(), ENGINES - 1);
    assert!(!unseen().contains(rig.fleet().engines()[7].id));
}

#[tokio::test(start_paused = true)]
async fn cache_is_unseen_after_missed_events_and_its_matches_still_count() {
    let rig = EnginesRig::new();
    rig.store_prompt_in_batch(7, 1, BatchSeq(50));
    let prepared = rig.prepare(CandidateSource::Workers);
    assert_eq!(prepared.offer.unseen_caches.iter().count(), ENGINES);
    assert_eq!(prepared.request.known_tokens, 4);

    rig.store_prompt(7, 2);
    tokio::time::advance(Duration::from_secs(1)).await;
    let after_restart = rig.prepare(CandidateSource::Workers);
    assert_eq!(
        after_restart.offer.unseen_caches.iter().count(),
        ENGINES - 1
    );
}

#[tokio::test(start_paused = true)]
async fn cache_is_seen_again_after_a_clear_and_unseen_after_the_next_gap() {
    let rig = EnginesRig::new();
    let is_seen = async || {
        tokio::time::advance(Duration::from_secs(1)).await;
        let unseen = rig.prepare(CandidateSource::Workers).offer.unseen_caches;
        !unseen.contains(rig.fleet().engines()[7].id)
    };
    rig.store_prompt_in_batch(7, 1, BatchSeq(50));
    assert!(!is_seen().await);
    rig.publish(7, 1, BatchSeq(51), KvEvent::AllBlocksCleared);
    assert!(is_seen().await);
    let outcome = rig.engines.node.index().apply(&Command::Gap {
        stream: StreamId::new(WorkerId::new(name(7)).unwrap(), DpRank(0)),
        generation: Generation(1),
        first: BatchSeq(52),
        last: BatchSeq(59),
        policy: GapPolicy::Purge,
        at_ms: 0,
        registration: Registration(0),
    });
    assert_eq!(outcome.other_registration, 0);
    assert!(!is_seen().await);
}

#[tokio::test(start_paused = true)]
async fn cache_is_unseen_if_the_index_cannot_use_its_events() {
    let hashes: Vec<_> = (100..200).map(EngineBlockHash).collect();
    let without_tokens = BlockStored::new(hashes.clone(), Vec::new(), 4);
    let too_large = BlockStored::new(hashes, Vec::new(), MAX_BLOCK_SIZE + 1);
    for unusable in [without_tokens, too_large] {
        let rig = EnginesRig::new();
        rig.store_prompt(7, 1);
        rig.store_prompt(8, 1);
        rig.publish(7, 1, BatchSeq(1), KvEvent::BlockStored(unusable));
        let unseen = rig.prepare(CandidateSource::Workers).offer.unseen_caches;
        let is_unseen = |number: usize| unseen.contains(rig.fleet().engines()[number].id);
        assert_eq!([is_unseen(7), is_unseen(8)], [true, false]);
    }
}

#[tokio::test(start_paused = true)]
async fn all_caches_are_unseen_for_an_adapter_without_indexed_blocks() {
    let rig = EnginesRig::new();
    rig.store_prompt(7, 1);
    let prepared = rig.prepare_for_adapter(CandidateSource::Workers, Some("sql"));
    assert_eq!(prepared.offer.unseen_caches.iter().count(), ENGINES);
}

#[tokio::test(start_paused = true)]
async fn scheduler_learns_of_restarts_and_removals_and_other_engines_keep_their_numbers() {
    let rig = EnginesRig::new();
    rig.store_prompt(1, 1);
    let before = rig.fleet();
    let id = |number: usize| before.engines()[number].id;

    rig.store_prompt(1, 2);
    // An engine's first events are no restart.
    rig.store_prompt(2, 5);
    let worker = WorkerId::new(name(0)).unwrap();
    rig.engines
        .node
        .apply_change(WorkerChange::Unregister { worker }, AppliedEntry::at(1000));

    let after = rig.fleet();
    assert_eq!(
        after.changes_since(&before),
        [EngineChange::Removed(id(0)), EngineChange::Restarted(id(1))]
    );
    assert_eq!(after.engines(), &before.engines()[1..]);
}

#[tokio::test(start_paused = true)]
async fn scheduler_learns_of_the_clear_of_an_unseen_cache_but_not_of_its_gaps() {
    let rig = EnginesRig::new();
    rig.store_prompt_in_batch(1, 1, BatchSeq(50));
    rig.store_prompt_in_batch(2, 1, BatchSeq(50));
    rig.publish(3, 1, BatchSeq(0), KvEvent::AllBlocksCleared);
    let before = rig.fleet();

    rig.publish(1, 1, BatchSeq(51), KvEvent::AllBlocksCleared);
    for (number, first) in [(2, 51), (3, 1)] {
        let outcome = rig.engines.node.index().apply(&Command::Gap {
            stream: StreamId::new(WorkerId::new(name(number)).unwrap(), DpRank(0)),
            generation: Generation(1),
            first: BatchSeq(first),
            last: BatchSeq(59),
            policy: GapPolicy::Purge,
            at_ms: 0,
            registration: Registration(0),
        });
        assert_eq!(outcome.other_registration, 0);
        rig.store_prompt_in_batch(number, 1, BatchSeq(60));
    }
    tokio::time::advance(Duration::from_secs(1)).await;
    let cleared = EngineChange::Cleared(before.engines()[1].id);
    assert_eq!(rig.fleet().changes_since(&before), [cleared]);
}
