//! Codec of log entries: every command is decoded unchanged, arbitrary bytes are decoded or
//! rejected without a panic, and the bytes of released versions do not change.

mod arbitrary;

use kvindex_core::command::{Batch, Change, Column, LocatedBlock, StoredChain, StreamEvents};
use kvindex_core::engine::GroupKind;
use kvindex_core::ids::Generation;
use kvindex_core::internal::Version;
use kvindex_core::internal::replication::{self, CodecError, EntryEncoder, ShardCommand};
use kvindex_core::{BatchSeq, Command, EngineBlockHash, KvIndex, SequenceHash};
use proptest::prelude::*;

use crate::formats::golden;
use crate::history::{Dice, Plan, WORKERS, history, registration};
use crate::rig::{Feed, state, stream};

fn encode(commands: &[ShardCommand]) -> Result<bytes::Bytes, CodecError> {
    replication::encode(Version(1), commands)
}

fn decode(entry: &[u8]) -> Result<Vec<ShardCommand>, CodecError> {
    replication::decode(entry).map(|entry| entry.commands)
}

fn round_trip(commands: &[ShardCommand]) -> Result<(), TestCaseError> {
    let entry = encode(commands).unwrap();
    prop_assert_eq!(&decode(&entry).unwrap(), commands);
    prop_assert_eq!(encode(&decode(&entry).unwrap()).unwrap(), entry);
    Ok(())
}

proptest! {
    #![proptest_config(kvindex_testkit::cases(200, 10_000))]

    #[test]
    fn commands_round_trip(commands in prop::collection::vec(arbitrary::command(), 0..12)) {
        round_trip(&commands)?;
    }

    /// Size limit that is applied before entries are written.
    #[test]
    fn encoded_events_do_not_exceed_their_size_limit(commands in prop::collection::vec(arbitrary::command(), 1..6)) {
        let mut encoder = EntryEncoder::new(Version(1));
        for command in &commands {
            let before = encoder.size();
            encoder.push(command).unwrap();
            if let ShardCommand::Index(Command::Events(events)) = command {
                prop_assert!(encoder.size() - before <= events.entry_bytes(), "{:?}", events);
            }
        }
    }

    #[test]
    fn damaged_entries_are_decoded_or_refused(
        commands in prop::collection::vec(arbitrary::command(), 1..6),
        flips in prop::collection::vec((any::<prop::sample::Index>(), 1u8..), 1..4),
    ) {
        let mut entry = encode(&commands).unwrap().to_vec();
        for (at, bits) in flips {
            let at = at.index(entry.len());
            entry[at] ^= bits;
        }
        // Changed bytes may decode to another valid entry. It must be possible to encode that one
        // again.
        if let Ok(other) = decode(&entry) {
            prop_assert_eq!(decode(&encode(&other).unwrap()).unwrap(), other);
        }
    }

    #[test]
    fn arbitrary_bytes_are_decoded_or_refused(mut bytes in prop::collection::vec(any::<u8>(), 0..200), known in 1..=1u8) {
        if let Some(version) = bytes.first_mut() {
            *version = known;
        }
        if let Ok(commands) = decode(&bytes) {
            prop_assert_eq!(decode(&encode(&commands).unwrap()).unwrap(), commands);
        }
    }
}

/// Returns the version, the kind of body and the uncompressed commands of a compressed entry.
fn unpacked(entry: &[u8]) -> (u8, u8, Vec<u8>) {
    let (version, kind, size, block) = postcard::from_bytes(entry).unwrap();
    (
        version,
        kind,
        lz4_flex::block::decompress(block, size).unwrap(),
    )
}

#[test]
fn entry_version_1() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/entry-v1.bin");
    let kept = || std::fs::read(path).unwrap();
    let commands = arbitrary::every_form();
    let entry = encode(&commands).unwrap();
    // Another release of the compressor may choose other bytes for the same format.
    if unpacked(&entry) != unpacked(&kept()) {
        golden("entry-v1.bin", &entry);
    }
    assert_eq!(decode(&kept()).unwrap(), commands);
}

#[test]
fn truncated_entries_are_refused() {
    let entry = encode(&arbitrary::every_form()).unwrap();
    for end in 0..entry.len() {
        let error = decode(&entry[..end]).unwrap_err();
        assert!(matches!(error, CodecError::Invalid(_)), "{end}: {error}");
    }
    let longer = [&entry[..], &[0; 8]].concat();
    assert_eq!(
        decode(&longer).unwrap_err().to_string(),
        "invalid log entry: 8 bytes follow its end"
    );
}

#[test]
fn changed_bytes_never_panic() {
    let entry = encode(&arbitrary::every_form()).unwrap();
    let mut refused = 0;
    for at in 0..entry.len() {
        for bits in [0x01, 0x10, 0x80, 0xff] {
            let mut changed = entry.to_vec();
            changed[at] ^= bits;
            refused += usize::from(decode(&changed).is_err());
        }
    }
    assert!(refused > 100, "{refused} refused");
}

#[test]
fn unsupported_versions_are_refused() {
    let newer = decode(&[7, 0]).unwrap_err();
    assert_eq!(
        newer.to_string(),
        "this node is too old: its cluster has version 7, it speaks up to 3; upgrade this node"
    );
    for entry in [&[0, 0][..], &[]] {
        assert_eq!(
            decode(entry).unwrap_err().to_string(),
            "invalid log entry: no format version"
        );
    }
}

/// A few bytes must not cause large allocations: 64 hashes, repeated a thousand times.
#[test]
fn repeated_hashes_are_bounded() {
    let removed = |hashes: Vec<u64>| arbitrary::removed(hashes);
    let commands = vec![removed((0..64).collect()); 1000];
    let entry = encode(&commands).unwrap();
    assert!(entry.len() > 64 * 1000, "{} bytes", entry.len());
    assert_eq!(decode(&entry).unwrap(), commands);
    // Version, compressed, a size of 2^35 bytes, a block of one byte.
    let error = decode(&[1, 1, 0x80, 0x80, 0x80, 0x80, 0x80, 1, 1, 0]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "invalid log entry: 1 compressed bytes cannot contain 34359738368 bytes"
    );
}

/// A length in an entry must not be allocated before the items are there.
#[test]
fn huge_lengths_are_refused() {
    // Too short to be compressed, so every length is in the entry as it is.
    let entry = encode(&[arbitrary::removed(vec![0x0102_0304_0506_0708])]).unwrap();
    let [1, 0, _, commands @ ..] = &entry[..] else {
        panic!("the entry is compressed: {entry:?}")
    };
    let huge = [0xff, 0xff, 0xff, 0xff, 0xff, 0x7f];
    let mut refused = 0;
    for at in 0..commands.len() {
        let changed = [&commands[..at], &huge, &commands[at + 1..]].concat();
        refused +=
            usize::from(decode(&[&[1, 0, changed.len() as u8], &changed[..]].concat()).is_err());
    }
    assert!(refused > 10, "{refused} refused");
}

#[test]
fn encoder_reports_the_entry_size() {
    let mut encoder = EntryEncoder::new(Version(1));
    assert!(encoder.is_empty());
    let commands = arbitrary::every_form();
    for command in &commands {
        encoder.push(command).unwrap();
    }
    let size = encoder.size();
    assert!(!encoder.is_empty());
    let entry = encoder.finish().unwrap();
    assert!(
        entry.len() <= size + 12,
        "{size} reported, {} bytes",
        entry.len()
    );
    assert_eq!(entry, encode(&commands).unwrap());
}

/// Random histories, also hostile ones: the commands decoded from the log equal the proposed ones.
#[test]
fn index_rebuilt_from_log_entries_is_identical() {
    let some = Plan {
        sparse: true,
        tiers: true,
        groups: true,
        sizes: true,
        ..Plan::default()
    };
    let odd = Plan {
        adapters: true,
        reregistered: true,
        repeated: true,
        ..some
    };
    for plan in [
        some,
        odd,
        Plan {
            hostile: true,
            ..odd
        },
    ] {
        for seed in 1..60 {
            let index = KvIndex::default();
            let mut commands = Vec::new();
            commands.extend(WORKERS.map(registration));
            for command in &commands {
                index.feed(command);
            }
            for step in history(plan, seed).0 {
                let Some(command) = step.command(&index) else {
                    continue;
                };
                index.feed(&command);
                commands.push(command);
            }
            let mut dice = Dice::new(seed);
            let replica = KvIndex::default();
            let mut rest: Vec<ShardCommand> =
                commands.into_iter().map(ShardCommand::from).collect();
            while !rest.is_empty() {
                let later = rest.split_off(rest.len().min(1 + dice.below(9)));
                for command in decode(&encode(&rest).unwrap()).unwrap() {
                    apply(&replica, &command);
                }
                rest = later;
            }
            assert_eq!(state(&replica), state(&index), "seed {seed} of {plan:?}");
        }
    }
}

fn apply(index: &KvIndex, command: &ShardCommand) {
    match command {
        ShardCommand::Index(command) => {
            index.feed(command);
        }
        ShardCommand::Host(_) => panic!("no host command was written"),
    }
}

#[test]
fn ordinary_run_has_little_overhead() {
    let entry = encode(&[arbitrary::events(vec![Change::Stored(arbitrary::run(
        1000,
    ))])])
    .unwrap();
    assert!(entry.len() < 16 * 1000 + 48, "{} bytes", entry.len());
}

#[test]
fn only_entries_of_version_2_have_its_changes() {
    let entry = |changes: Vec<Change>| {
        let batches = [Batch::new(BatchSeq(0), changes.into())].into();
        let events = StreamEvents::new(stream("a"), Generation(0), batches);
        vec![ShardCommand::Index(Command::Events(events))]
    };
    let chain = StoredChain::new(16, vec![EngineBlockHash(1)].into(), Column::new());
    let of_kind = |kind| Change::Stored(chain.clone().with_kind(Some(kind)));
    let located = LocatedBlock::new(&chain, EngineBlockHash(1), 16, vec![SequenceHash(2)].into());
    let commands = entry(vec![
        of_kind(GroupKind::ChunkedLocal),
        Change::Located(located),
    ]);

    let new = replication::encode(Version::TWO, &commands).unwrap();
    golden("entry-v2.bin", &new);
    assert_eq!(decode(&new).unwrap(), commands);
    let old = decode(&encode(&commands).unwrap()).unwrap();
    assert_eq!(old, entry(vec![of_kind(GroupKind::Other)]));
}
