//! What differs for SGLang: its host tier, its flush, and its hybrid models.

use kvindex_core::engine::{ClearPolicy, GroupKind, GroupSpec};
use kvindex_core::ids::Group;
use kvindex_core::internal::Version;
use kvindex_core::{Doubt, EngineKind, KvEvent, WorkerSpec};

use crate::rig::{BLOCK, Rig, on_host, publish, removed, spec, stored};

fn sglang() -> WorkerSpec {
    spec("a").with_engine(EngineKind::Sglang)
}

fn rig_with(worker: WorkerSpec) -> Rig {
    let rig = Rig::new(&[]);
    rig.index.register(worker).unwrap();
    rig
}

fn store() -> KvEvent {
    KvEvent::BlockStored(stored("a", b"xy", 0))
}

fn remove() -> KvEvent {
    KvEvent::BlockRemoved(removed("a", b"xy"))
}

#[test]
fn only_the_host_tier_of_sglang_is_a_set() {
    let on_device: fn(KvEvent) -> KvEvent = |event| event;
    for (worker, tier, expected) in [
        (sglang(), on_host as fn(_) -> _, 1),
        (sglang(), on_device, 2),
        (spec("a"), on_host, 2),
    ] {
        let mut rig = rig_with(worker);
        rig.send("a", [store(), store(), remove()].map(tier).into());
        assert_eq!(rig.hit("a", "xy"), expected);
    }
}

#[test]
fn host_copies_that_version_1_has_counted_go_with_the_next_removal() {
    let mut rig = rig_with(sglang());
    let events = [store(), store(), store(), remove()].map(on_host);
    let command = rig.next_batch("a", events.into());
    rig.apply_in(Version(1), &command);
    assert_eq!(rig.hit("a", "xy"), 2);
    rig.send("a", vec![on_host(remove())]);
    assert_eq!(rig.hit("a", "xy"), 1);
}

#[test]
fn flush_raises_a_doubt_only_if_the_worker_states_other_tiers() {
    for (worker, has_doubt) in [
        (sglang(), false),
        (sglang().with_cleared(ClearPolicy::Device), true),
        (spec("a"), true),
    ] {
        let rig = rig_with(worker);
        let events = vec![
            on_host(store()),
            KvEvent::AllBlocksCleared,
            on_host(store()),
        ];
        _ = publish(&rig.index, "a", 0, events);
        assert_eq!(
            rig.ask("xy")[0].doubts.contains(Doubt::SilentClear),
            has_doubt
        );
    }
}

#[test]
fn registered_groups_keep_the_length_and_add_a_doubt() {
    let group = |number, kind, size| GroupSpec::new(Group(number), kind, size);
    let full = group(0, GroupKind::Full, BLOCK);
    let window = group(1, GroupKind::SlidingWindow, 1).with_sliding_window(Some(8));
    for (groups, has_doubt) in [
        (vec![], false),
        (vec![full], false),
        (vec![full, window], true),
        (vec![full, group(1, GroupKind::Mamba, 4 * BLOCK)], true),
        (vec![group(0, GroupKind::Mamba, BLOCK)], true),
    ] {
        let rig = rig_with(sglang().with_groups(groups.clone()));
        _ = publish(&rig.index, "a", 0, vec![store()]);
        let found = rig.ask("xyz").remove(0);
        assert_eq!(found.matched_tokens, 2 * BLOCK as usize, "{groups:?}");
        assert_eq!(
            found.doubts.contains(Doubt::HiddenStates),
            has_doubt,
            "{groups:?}"
        );
        assert!(rig.ask("q")[0].doubts.is_empty(), "a miss is certain");
    }
}
