//! Commands for testing the codec: random ones, and one of every form.

use std::sync::Arc;

use bytes::Bytes;
use kvindex_core::command::{Batch, Change, EvictedBlocks, GapPolicy, StoredChain, StreamEvents};
use kvindex_core::engine::{ClearPolicy, GroupKind, GroupSpec, HiddenIdentity};
use kvindex_core::hash::{HashScheme, ItemForm, LocalBlockHash};
use kvindex_core::ids::{Generation, Group, Registration};
use kvindex_core::internal::replication::ShardCommand;
use kvindex_core::worker::{CopyPolicy, PodRef};
use kvindex_core::{
    BatchSeq, Command, DpRank, EngineBlockHash, EngineKind, StreamId, Tier, WorkerId, WorkerSpec,
};
use proptest::prelude::*;

fn worker(name: &str) -> WorkerId {
    WorkerId::new(name).unwrap()
}

fn stream(name: &str, rank: u32) -> StreamId {
    StreamId {
        worker: worker(name),
        dp_rank: DpRank(rank),
    }
}

fn registration() -> impl Strategy<Value = Registration> {
    number().prop_map(Registration)
}

/// Small numbers, as in real logs, and any others.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![4 => 0u64..10, 1 => any::<u64>(), 1 => Just(u64::MAX)]
}

fn small() -> impl Strategy<Value = u32> {
    prop_oneof![4 => 0u32..4, 1 => any::<u32>()]
}

/// Few different hashes, so that columns, parents and removals overlap.
fn hash() -> impl Strategy<Value = u64> {
    prop_oneof![3 => 0u64..6, 1 => any::<u64>()]
}

fn streams() -> impl Strategy<Value = StreamId> {
    let rank = prop_oneof![3 => 0u32..2, 1 => any::<u32>()];
    (
        prop::sample::select(vec![
            "a",
            "b",
            "a-much-longer-name",
            "a-much-longer-one",
            "ü",
            "û",
        ]),
        rank,
    )
        .prop_map(|(w, r)| stream(w, r))
}

fn tier() -> impl Strategy<Value = Tier> {
    let known = prop::sample::select(vec![
        Tier::Device,
        Tier::Device,
        Tier::Host,
        Tier::Disk,
        Tier::External,
    ]);
    prop_oneof![5 => known, 1 => "[a-zü]{0,9}".prop_map(Tier::Other)]
}

fn group() -> impl Strategy<Value = Group> {
    prop_oneof![3 => (0u16..3).prop_map(Group), 1 => any::<u16>().prop_map(Group)]
}

fn kind() -> impl Strategy<Value = GroupKind> {
    use GroupKind::{Full, Mamba, Other, SlidingWindow};
    prop::sample::select(vec![Full, SlidingWindow, Mamba, Other])
}

fn scheme() -> impl Strategy<Value = HashScheme> {
    let items = prop::sample::select(vec![ItemForm::Hidden, ItemForm::Bare, ItemForm::WithOffset]);
    (any::<bool>(), items, any::<u8>()).prop_map(|(salt, items, lookahead)| {
        HashScheme::default()
            .with_salt(salt)
            .with_items(items)
            .with_lookahead(lookahead)
    })
}

/// Columns of matching lengths, and others.
fn columns(hashes_per_block: u32) -> impl Strategy<Value = (Vec<u64>, Vec<u64>)> {
    let hashes = || prop::collection::vec(hash(), 0..9);
    let fitting = hashes().prop_map(move |engine| {
        let locals = (0..engine.len() as u64 * u64::from(hashes_per_block.min(5))).map(|i| i * 7);
        let locals = locals.collect();
        (engine, locals)
    });
    prop_oneof![3 => fitting, 1 => (hashes(), hashes())]
}

fn stored() -> impl Strategy<Value = Change> {
    let shape = (
        prop::option::of(prop::sample::select(vec!["", "adapter", "ü"])),
        small(),
        prop_oneof![4 => Just(1u32), 1 => small()],
        prop_oneof![2 => Just(HashScheme::default()), 1 => scheme()],
        tier(),
        group(),
        prop::option::of(kind()),
        prop::option::of(small()),
    );
    let shape = shape.prop_map(
        |(lora, block_size, hashes_per_block, scheme, tier, group, kind, sliding_window)| {
            StoredChain::new(block_size, Vec::new().into(), Vec::new().into())
                .with_lora(lora.map(Arc::from))
                .with_hashes_per_block(hashes_per_block)
                .with_scheme(scheme)
                .with_tier(tier)
                .with_group(group)
                .with_kind(kind)
                .with_sliding_window(sliding_window)
        },
    );
    let with_columns = shape.prop_flat_map(|run| {
        let columns = columns(run.hashes_per_block);
        (
            Just(run),
            prop::option::of(hash()),
            columns,
            prop::bool::weighted(0.2),
        )
    });
    with_columns.prop_map(|(run, parent, (engine, local), is_recovered)| {
        Change::Stored(
            run.with_parent(parent.map(EngineBlockHash))
                .with_is_recovered(is_recovered)
                .with_engine_hashes(engine.into_iter().map(EngineBlockHash).collect())
                .with_local_hashes(local.into_iter().map(LocalBlockHash).collect()),
        )
    })
}

fn change() -> impl Strategy<Value = Change> {
    let removed =
        (tier(), group(), prop::collection::vec(hash(), 0..5)).prop_map(|(tier, group, hashes)| {
            Change::removed(
                tier,
                group,
                hashes.into_iter().map(EngineBlockHash).collect(),
            )
        });
    let cleared = prop::option::of(tier()).prop_map(Change::cleared);
    prop_oneof![6 => stored(), 3 => removed, 1 => cleared, 1 => Just(Change::Unreadable)]
}

fn events_of_any_kind() -> impl Strategy<Value = Command> {
    let batch = || {
        (number(), prop::collection::vec(change(), 0..5))
            .prop_map(|(seq, changes)| Batch::new(BatchSeq(seq), changes.into()))
    };
    let batches = prop_oneof![
        2 => prop::collection::vec(batch(), 1..=1),
        1 => prop::collection::vec(batch(), 0..4),
    ];
    (
        streams(),
        number(),
        number(),
        batches,
        prop::option::of(any::<u64>()),
        registration(),
    )
        .prop_map(
            |(stream, generation, at_ms, batches, payload_digest, registration)| {
                let generation = Generation(generation);
                let batches = batches.into();
                Command::Events(
                    StreamEvents::new(stream, generation, batches)
                        .with_at_ms(at_ms)
                        .with_payload_digest(payload_digest)
                        .with_registration(registration),
                )
            },
        )
}

/// Generates any command.
pub(super) fn command() -> impl Strategy<Value = ShardCommand> {
    let new_generation = (streams(), number(), number(), registration()).prop_map(
        |(stream, generation, at_ms, registration)| {
            let generation = Generation(generation);
            Command::NewGeneration {
                stream,
                generation,
                at_ms,
                registration,
            }
        },
    );
    let gap = (
        streams(),
        number(),
        number(),
        number(),
        any::<bool>(),
        number(),
        registration(),
    )
        .prop_map(
            |(stream, generation, first, last, keep, at_ms, registration)| Command::Gap {
                stream,
                generation: Generation(generation),
                first: BatchSeq(first),
                last: BatchSeq(last),
                policy: if keep {
                    GapPolicy::KeepAsSuspect
                } else {
                    GapPolicy::Purge
                },
                at_ms,
                registration,
            },
        );
    let evict = (
        streams(),
        number(),
        tier(),
        group(),
        prop::collection::vec(hash(), 0..5),
        number(),
    )
        .prop_map(|(stream, generation, tier, group, hashes, at_ms)| {
            let hashes = hashes.into_iter().map(EngineBlockHash).collect();
            Command::Evict(
                EvictedBlocks::new(stream, Generation(generation), tier, group, hashes)
                    .with_at_ms(at_ms)
                    .with_registration(Registration(at_ms / 2)),
            )
        });
    let host = prop::collection::vec(any::<u8>(), 0..20)
        .prop_map(|bytes| ShardCommand::Host(bytes.into()));
    prop_oneof![
        8 => events_of_any_kind().prop_map(ShardCommand::Index),
        1 => new_generation.prop_map(ShardCommand::Index),
        1 => gap.prop_map(ShardCommand::Index),
        1 => evict.prop_map(ShardCommand::Index),
        1 => Just(ShardCommand::Index(Command::register(described("a")))),
        1 => Just(ShardCommand::Index(Command::Unregister { worker: worker("b") })),
        1 => (streams(), number()).prop_map(|(stream, at_ms)| Command::Clear { stream, at_ms }.into()),
        1 => host,
    ]
}

/// Returns a worker with all fields set.
fn described(name: &str) -> WorkerSpec {
    let text = |text: &str| Some(text.to_owned());
    WorkerSpec::new(worker(name), "m")
        .with_tenant("t".into())
        .with_engine(EngineKind::Sglang)
        .with_engine_version(text("0.5.23"))
        .with_address(text("[::1]:8000"))
        .with_pod(Some(PodRef {
            namespace: "n".into(),
            name: "p-0".into(),
            uid: "u-1".into(),
        }))
        .with_service(text("s"))
        .with_role(text("decode"))
        .with_pd_group(text("g"))
        .with_labels([("zone".to_owned(), "z".to_owned())].into())
        .with_copies(CopyPolicy::Set)
        .with_groups(vec![
            GroupSpec::new(Group(1), GroupKind::SlidingWindow, 16).with_sliding_window(Some(128)),
        ])
        .with_cleared(ClearPolicy::AllTiers)
        .with_hidden_identity(HiddenIdentity::Unused)
        .with_offload_chunk(Some(4))
        .with_shared_store(Some("nfs".into()))
}

/// Returns an ordinary run of `blocks` blocks after block 1.
pub(super) fn run(blocks: u64) -> StoredChain {
    StoredChain::new(
        16,
        (0..blocks).map(|i| EngineBlockHash(1000 + i)).collect(),
        (0..blocks).map(|i| LocalBlockHash(5000 + i)).collect(),
    )
    .with_parent(Some(EngineBlockHash(1)))
}

fn removal(hashes: impl IntoIterator<Item = u64>) -> Change {
    let hashes = hashes.into_iter().map(EngineBlockHash).collect();
    Change::removed(Tier::Device, Group(0), hashes)
}

/// Returns one batch of one stream with these changes.
pub(super) fn events(changes: Vec<Change>) -> ShardCommand {
    let batches = vec![Batch::new(BatchSeq(7), changes.into())].into();
    let stream = stream("a", 0);
    let generation = Generation(3);
    let at_ms = 1_760_000_000_000;
    let payload_digest = Some(u64::MAX);
    let registration = Registration(300);
    Command::Events(
        StreamEvents::new(stream, generation, batches)
            .with_at_ms(at_ms)
            .with_payload_digest(payload_digest)
            .with_registration(registration),
    )
    .into()
}

/// Returns a removal of these hashes.
pub(super) fn removed(hashes: Vec<u64>) -> ShardCommand {
    events(vec![removal(hashes)])
}

/// Returns commands that cover every branch of the format.
pub(super) fn every_form() -> Vec<ShardCommand> {
    let below = |parent: u64, run: StoredChain| run.with_parent(Some(EngineBlockHash(parent)));
    let full = run(5);
    let odd = StoredChain::new(
        64,
        vec![EngineBlockHash(77)].into(),
        (0..2).map(LocalBlockHash).collect(),
    )
    .with_lora(Some(Arc::from("adapter")))
    .with_hashes_per_block(2)
    .with_scheme(
        HashScheme::default()
            .with_salt(true)
            .with_items(ItemForm::WithOffset)
            .with_lookahead(3),
    )
    .with_tier(Tier::Other("tape".into()))
    .with_group(Group(300))
    .with_kind(Some(GroupKind::SlidingWindow))
    .with_sliding_window(Some(512));
    let empty = odd
        .clone()
        .with_engine_hashes(Vec::new().into())
        .with_local_hashes(Vec::new().into());
    let changes = vec![
        Change::Stored(full.clone()),
        Change::Stored(below(1004, run(1))),
        Change::Stored(below(1002, full.with_tier(Tier::Host))),
        Change::Stored(odd),
        Change::Stored(empty),
        removal([9]),
        removal([10, 11, 12]),
        removal([14]),
        removal([15]),
        removal([16]),
        removal([1001, 1002]),
        removal([]),
        Change::cleared(None),
        Change::cleared(Some(Tier::Disk)),
        Change::Unreadable,
    ];
    let batches = [
        (7, vec![]),
        (8, vec![Change::Unreadable]),
        (20, vec![removal([1])]),
    ];
    let batches = batches.map(|(seq, changes)| Batch::new(BatchSeq(seq), changes.into()));
    let b = stream("ab", 1);
    let at_ms = 1_760_000_000_001;
    let registration = Registration(290);
    let several = StreamEvents::new(b.clone(), Generation(0), batches.into_iter().collect())
        .with_at_ms(at_ms)
        .with_registration(registration);
    let gap = |policy| Command::Gap {
        stream: b.clone(),
        generation: Generation(1),
        first: BatchSeq(21),
        last: BatchSeq(30),
        policy,
        at_ms: at_ms + 1,
        registration,
    };
    vec![
        Command::register(described("a")).into(),
        events(changes),
        events(vec![removal([13])]),
        Command::Events(several).into(),
        Command::NewGeneration {
            stream: b.clone(),
            generation: Generation(1),
            at_ms: 5,
            registration,
        }
        .into(),
        Command::NewGeneration {
            stream: b.clone(),
            generation: Generation(1),
            at_ms: 5,
            registration: Registration(0),
        }
        .into(),
        gap(GapPolicy::Purge).into(),
        gap(GapPolicy::KeepAsSuspect).into(),
        Command::Evict(
            EvictedBlocks::new(
                b,
                Generation(1),
                Tier::Host,
                Group(2),
                vec![EngineBlockHash(17), EngineBlockHash(16)],
            )
            .with_at_ms(at_ms)
            .with_registration(registration),
        )
        .into(),
        ShardCommand::Host(Bytes::from_static(b"of the host")),
        Command::Unregister {
            worker: worker("b"),
        }
        .into(),
    ]
}
