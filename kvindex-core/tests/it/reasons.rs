//! Each reason that `explain` can return, with a history that causes it.

use kvindex_core::command::GapPolicy;
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::query::{Reason, WorkerExplanation};
use kvindex_core::{BatchSeq, Command, IndexLimits, KvEvent, KvIndex, Query, WorkerId, WorkerSpec};

use crate::rig::{Feed, MODEL, Rig, on_host, removed, stored, stream, tokens};

fn why(rig: &Rig, path: &str) -> WorkerExplanation {
    let tokens = tokens(path.as_bytes());
    let query = Query::tokens(MODEL, &tokens);
    rig.index.explain(&query).unwrap().workers.remove(0)
}

#[test]
fn held_blocks_are_complete() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "xyz", 0);
    let explained = why(&rig, "xyz");
    assert_eq!(
        (explained.broke_at, explained.reason),
        (None, Reason::Complete)
    );
}

#[test]
fn complete_match_has_its_latest_loss() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "wxyz", 0);
    assert_eq!(why(&rig, "wxyz").earlier_loss, None);
    rig.remove("a", "w");
    rig.store("a", "w", 0);
    let tail = [&b"wxy"[..], b"wxyz"].map(|path| KvEvent::BlockRemoved(removed("a", path)));
    rig.send("a", tail.into());
    assert_eq!(why(&rig, "wxyz").earlier_loss, None);

    rig.store("a", "wxyz", 2);
    let loss = why(&rig, "wxyz").earlier_loss;
    assert!(
        matches!(
            loss,
            Some((
                2,
                Reason::Removed {
                    batch: BatchSeq(3),
                    ..
                }
            ))
        ),
        "{loss:?}"
    );
}

#[test]
fn removed_block_is_reported_with_the_blocks_after_it() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "wxyz", 0);
    rig.remove("a", "wx");
    let explained = why(&rig, "wxyz");
    assert_eq!(
        (
            explained.broke_at,
            explained.held_beyond,
            explained.prompt_blocks
        ),
        (Some(1), 2, 4)
    );
    assert!(
        matches!(
            explained.reason,
            Reason::Removed {
                batch: BatchSeq(1),
                ..
            }
        ),
        "{:?}",
        explained.reason
    );
    assert!(
        explained
            .reason
            .to_string()
            .starts_with("removed from device")
    );
}

#[test]
fn tier_of_a_removed_block_is_known_after_restart() {
    let mut rig = Rig::new(&["a"]);
    rig.send(
        "a",
        vec![on_host(KvEvent::BlockStored(stored("a", b"xy", 0)))],
    );
    rig.send(
        "a",
        vec![on_host(KvEvent::BlockRemoved(removed("a", b"xy")))],
    );
    rig.restart("a", 1);
    // The first owner of the new generation may reuse the slot of the removed one.
    rig.store("a", "x", 0);
    let explained = why(&rig, "xy");
    assert!(
        explained
            .reason
            .to_string()
            .starts_with("removed from host"),
        "{:?}",
        explained.reason
    );
}

#[test]
fn unknown_blocks_are_reported_as_never_stored() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "xy", 0);
    let explained = why(&rig, "xyz");
    assert_eq!(
        (explained.broke_at, explained.reason.to_string().as_str()),
        (Some(2), "never stored")
    );
}

#[test]
fn clears_restarts_and_gaps_are_reported() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "xy", 0);
    rig.send("a", vec![KvEvent::AllBlocksCleared]);
    assert!(matches!(why(&rig, "xy").reason, Reason::Cleared { .. }));
    assert_eq!(
        why(&rig, "zz").reason,
        Reason::NeverStored,
        "the clear did not remove it"
    );
    rig.store("a", "xy", 0);
    rig.restart("a", 1);
    assert!(matches!(
        why(&rig, "xy").reason,
        Reason::GenerationChanged { .. }
    ));
    rig.store("a", "xy", 0);
    let gap = Command::Gap {
        stream: stream("a"),
        generation: Generation(1),
        first: BatchSeq(1),
        last: BatchSeq(3),
        policy: GapPolicy::Purge,
        at_ms: 99,
        registration: Registration::default(),
    };
    rig.index.feed(&gap);
    let lost = Reason::LostInGap {
        at_ms: 99,
        first: BatchSeq(1),
        last: BatchSeq(3),
    };
    assert_eq!(why(&rig, "xy").reason, lost);
    assert_eq!(
        why(&rig, "zz").reason,
        lost,
        "it may have been in the lost batches"
    );
}

#[test]
fn blocks_held_for_another_adapter_are_reported() {
    let mut rig = Rig::new(&["a"]);
    let stored = stored("a", b"xy", 0).with_lora_name(Some("sql".into()));
    rig.send("a", vec![KvEvent::BlockStored(stored)]);
    assert_eq!(
        why(&rig, "xy").reason.to_string(),
        "held in another namespace: with LoRA adapter sql"
    );
}

#[test]
fn workers_without_events_are_reported() {
    let rig = Rig::new(&["a"]);
    assert_eq!(why(&rig, "xy").reason, Reason::NoEvents);
}

#[test]
fn full_journal_reports_its_start() {
    let limits = IndexLimits::default().with_journal_removals(1);
    let mut rig = Rig {
        index: KvIndex::new(limits),
        now_ms: 0,
    };
    rig.index.feed(&Command::register(WorkerSpec::new(
        WorkerId::new("a").unwrap(),
        MODEL,
    )));
    rig.store("a", "xy", 0);
    rig.remove("a", "xy");
    rig.remove("a", "x");
    assert!(matches!(why(&rig, "x").reason, Reason::Removed { .. }));
    rig.store("a", "x", 0);
    assert!(matches!(
        why(&rig, "xy").reason,
        Reason::BeforeJournal { .. }
    ));
}

#[test]
fn restored_index_reports_no_earlier_removals() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "xy", 0);
    rig.remove("a", "xy");
    rig.index = KvIndex::restore(&rig.index.snapshot(), IndexLimits::default()).unwrap();
    assert_eq!(
        why(&rig, "xy").reason,
        Reason::BeforeJournal {
            since_ms: rig.now_ms
        }
    );
}
