//! Each mistake of an embedding program gives an error, and has the effect that the error
//! documents.

use kvindex_core::engine::{ClearPolicy, HiddenIdentity};
use kvindex_core::limits::{MAX_BLOCK_SIZE, MAX_DP_RANKS, MAX_OWNERS_PER_STREAM};
use kvindex_core::{
    ApplyError, BatchSeq, BlockStored, Coverage, DpRank, EngineBlockHash, EngineKind, EventBatch,
    KvEvent, Outcome, RegisterError, StreamId, Tier,
};

use crate::rig::{Rig, spec, state, stored, stream};

fn batch(events: impl IntoIterator<Item = BlockStored>) -> EventBatch {
    EventBatch::new(events.into_iter().map(KvEvent::BlockStored).collect())
}

/// Returns an event with these numbers of hashes and tokens.
fn event(blocks: u64, tokens: u32, block_size: u32) -> BlockStored {
    let hashes = (0..blocks).map(EngineBlockHash).collect();
    BlockStored::new(hashes, (0..tokens).collect(), block_size)
}

fn apply_first(rig: &Rig, batch: &EventBatch) -> Result<Outcome, ApplyError> {
    rig.index.apply_batch(&stream("a"), BatchSeq(0), batch)
}

#[test]
fn refused_and_repeated_registrations_change_nothing() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "xy", 0);
    let before = state(&rig.index);

    let too_old = spec("a")
        .with_engine(EngineKind::Sglang)
        .with_engine_version(Some("0.5.1".into()));
    for invalid in [spec("b").with_model(String::new()), too_old] {
        let error = rig.index.register(invalid).unwrap_err();
        assert!(matches!(error, RegisterError::Invalid(_)), "{error}");
    }
    let other_model = spec("a").with_model("other".into());
    let other_role = spec("a").with_role(Some("decode".into()));
    for other in [other_model, other_role] {
        let worker = other.id.clone();
        let conflict = RegisterError::Conflict { worker };
        assert_eq!(rig.index.register(other), Err(conflict));
    }
    assert_eq!(rig.index.register(spec("a")), Ok(()));

    assert_eq!(state(&rig.index), before);
    assert_eq!(*rig.index.worker(&spec("a").id).unwrap(), spec("a"));
}

#[test]
fn worker_is_unknown_before_its_registration_and_after_it() {
    let rig = Rig::new(&[]);
    let worker = spec("a").id;
    let unknown = ApplyError::UnknownWorker {
        worker: worker.clone(),
    };
    let batch = batch([stored("a", b"xy", 0)]);
    for _ in 0..2 {
        assert_eq!(apply_first(&rig, &batch), Err(unknown.clone()));
        assert_eq!(rig.index.unregister(&worker), Err(unknown.clone()));
        assert_eq!(rig.index.entry_count(), 0);

        rig.index.register(spec("a")).unwrap();
        assert_eq!(apply_first(&rig, &batch).unwrap().stored, 2);
        rig.index.unregister(&worker).unwrap();
    }
}

#[test]
fn batch_of_a_wrong_rank_is_not_applied() {
    let rig = Rig::new(&["a"]);
    let rank_stream = |rank| StreamId::new(spec("a").id, DpRank(rank));
    let apply = |rank, batch: &EventBatch| {
        rig.index
            .apply_batch(&rank_stream(rank), BatchSeq(0), batch)
    };
    let unstated = batch([stored("a", b"xy", 0)]);
    let from_rank_1 = unstated.clone().with_dp_rank(Some(DpRank(1)));

    let too_high = apply(MAX_DP_RANKS, &unstated);
    assert!(matches!(too_high, Err(ApplyError::RankTooHigh { .. })));
    let mixed_up = apply(0, &from_rank_1);
    assert!(matches!(mixed_up, Err(ApplyError::OtherRank { .. })));
    assert_eq!(rig.index.entry_count(), 0);

    assert_eq!(apply(MAX_DP_RANKS - 1, &unstated).unwrap().stored, 2);
    assert_eq!(apply(1, &from_rank_1).unwrap().stored, 2);
}

#[test]
fn blocks_above_a_limit_are_reported_and_the_rest_is_applied() {
    let too_large = vec![event(1, MAX_BLOCK_SIZE + 1, MAX_BLOCK_SIZE + 1)];
    let on_own_tier = |tier: usize| stored("a", b"p", 0).with_tier(Tier::Other(tier.to_string()));
    let too_many_tiers: Vec<_> = (0..=MAX_OWNERS_PER_STREAM).map(on_own_tier).collect();
    for above_limit in [too_large, too_many_tiers] {
        let rig = Rig::new(&["a"]);
        rig.index
            .apply_batch(&stream("a"), BatchSeq(0), &batch([stored("a", b"xy", 0)]))
            .unwrap();
        let applied = rig
            .index
            .apply_batch(&stream("a"), BatchSeq(1), &batch(above_limit));
        assert!(
            matches!(applied, Err(ApplyError::BlocksRefused { .. })),
            "{applied:?}"
        );
        let stamp = rig.index.stream(&stream("a")).unwrap();
        assert_eq!(stamp.applied, Some(BatchSeq(1)));
        assert_eq!(stamp.coverage, Coverage::Incomplete);
        assert_eq!(rig.hit("a", "xy"), 2);
    }
}

#[test]
fn tokens_must_fill_the_blocks_unless_engines_send_such_events() {
    let malformed = [event(2, 7, 4), event(2, 4, 4), event(2, 8, 0)];
    for stored in malformed {
        let rig = Rig::new(&["a"]);
        let applied = apply_first(&rig, &batch([stored]));
        assert!(
            matches!(applied, Err(ApplyError::TokenCount { blocks: 2, .. })),
            "{applied:?}"
        );
        let stamp = rig.index.stream(&stream("a")).unwrap();
        assert_eq!(stamp.applied, Some(BatchSeq(0)));
    }

    let placeholder = event(2, 0, 0).with_tier(Tier::Host);
    let some_blocks_of_a_group = event(1, 8, 4);
    let only_a_group = event(0, 8, 4);
    for stored in [placeholder, some_blocks_of_a_group, only_a_group] {
        apply_first(&Rig::new(&["a"]), &batch([stored])).unwrap();
    }
}

#[test]
fn unknown_word_is_refused_with_the_known_ones() {
    assert_eq!("all_tiers".parse(), Ok(ClearPolicy::AllTiers));
    let error = "never".parse::<HiddenIdentity>().unwrap_err();
    assert_eq!(
        error.to_string(),
        "\"never\" is unknown, must be one of possible, unused"
    );
}
