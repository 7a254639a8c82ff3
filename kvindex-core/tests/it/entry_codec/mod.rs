//! Codec of log entries: every command is decoded unchanged, arbitrary bytes are decoded or rejected without a panic,
//! and the bytes of released versions do not change.

mod arbitrary;

use kvindex_core::command::Change;
use kvindex_core::replication::{CodecError, EntryEncoder, ShardCommand, decode, encode};
use kvindex_core::{Command, KvIndex, Tier};
use proptest::prelude::*;

use crate::formats::golden;
use crate::history::{Dice, Plan, WORKERS, history, registration};
use crate::rig::state;

fn round_trip(commands: &[ShardCommand]) -> Result<(), TestCaseError> {
    let entry = encode(commands).unwrap();
    prop_assert_eq!(&decode(&entry).unwrap(), commands);
    prop_assert_eq!(encode(&decode(&entry).unwrap()).unwrap(), entry);
    Ok(())
}

proptest! {
    #![proptest_config(kvindex_tiers::cases(200, 10_000))]

    #[test]
    fn commands_round_trip(commands in prop::collection::vec(arbitrary::command(), 0..12)) {
        round_trip(&commands)?;
    }

    /// Size limit that is applied before entries are written.
    #[test]
    fn encoded_events_do_not_exceed_their_size_limit(commands in prop::collection::vec(arbitrary::command(), 1..6)) {
        let mut encoder = EntryEncoder::new();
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
        // Changed bytes may decode to another valid entry. It must be possible to encode that one again.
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

#[test]
fn entry_version_1() {
    let commands = arbitrary::every_form();
    golden("entry-v1.bin", &encode(&commands).unwrap());
    let kept = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/entry-v1.bin")).unwrap();
    assert_eq!(decode(&kept).unwrap(), commands);
}

#[test]
fn truncated_entries_are_refused() {
    let entry = encode(&arbitrary::every_form()).unwrap();
    for end in 0..entry.len() {
        let error = decode(&entry[..end]).unwrap_err();
        assert!(matches!(error, CodecError::Truncated(_) | CodecError::TooLarge { .. }), "{end}: {error}");
    }
    let longer = [&entry[..], &[0; 8]].concat();
    assert_eq!(decode(&longer), Err(CodecError::TrailingBytes(8)));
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
        "entry of version 7, this program reads version 1: upgrade this node first"
    );
    assert_eq!(decode(&[0, 0]).unwrap_err(), CodecError::NotAnEntry(0));
    assert_eq!(decode(&[]).unwrap_err(), CodecError::Truncated("its version"));
}

/// A few bytes must not cause large allocations: 64 hashes, repeated a thousand times.
#[test]
fn repeated_hashes_are_bounded() {
    let removed = |hashes: Vec<u64>| arbitrary::removed(hashes);
    let commands = vec![removed((0..64).collect()); 1000];
    let entry = encode(&commands).unwrap();
    assert!(entry.len() > 8 * 64 * 1000 / 17, "{} bytes", entry.len());
    assert_eq!(decode(&entry).unwrap(), commands);
    // One removal of one hash, then endless repetitions. A change consists of its number, length and distance.
    let mut head = vec![0, 1, b'a', 0, 0, 0, 0xca, 1, 1, 0];
    for _ in 0..100 {
        head.extend([1 | 2 << 3, 3, 1]);
    }
    let length = [head.len() as u8 | 0x80, (head.len() >> 7) as u8];
    let entry = [&[1], &length[..], &head, &[5; 8]].concat();
    assert_eq!(decode(&entry), Err(CodecError::TooManyCopies { copied: 17, literal: 1 }));
}

/// A tier's name is copied for each change, so an oversized one is rejected before anything is written.
#[test]
fn overlong_tier_names_are_refused() {
    let cleared = |length: usize| Change::Cleared { tier: Some(Tier::Other("x".repeat(length))) };
    let mut encoder = EntryEncoder::new();
    let error = encoder.push(&arbitrary::events(vec![Change::Unreadable, cleared(257)])).unwrap_err();
    assert_eq!(error.to_string(), "entry contains 257 as the length of a tier's name, the limit is 256");
    assert!(encoder.is_empty());
    let commands = [arbitrary::events(vec![cleared(256)])];
    assert_eq!(decode(&encode(&commands).unwrap()).unwrap(), commands);
}

#[test]
fn encoder_reports_the_entry_size() {
    let mut encoder = EntryEncoder::new();
    assert!(encoder.is_empty());
    let commands = arbitrary::every_form();
    for command in &commands {
        encoder.push(command).unwrap();
    }
    let size = encoder.size();
    let entry = encoder.finish();
    assert!((size + 2..=size + 11).contains(&entry.len()), "{size} reported, {} bytes", entry.len());
    assert_eq!(entry, encode(&commands).unwrap());
}

/// Random histories, also hostile ones: the commands decoded from the log equal the proposed ones.
#[test]
fn index_rebuilt_from_log_entries_is_identical() {
    let some = Plan { sparse: true, tiers: true, groups: true, sizes: true, ..Plan::default() };
    let odd = Plan { adapters: true, content: true, reregistered: true, repeated: true, ..some };
    for plan in [some, odd, Plan { hostile: true, ..odd }] {
        for seed in 1..60 {
            let (index, mut commands) = (KvIndex::default(), Vec::new());
            commands.extend(WORKERS.map(registration));
            for command in &commands {
                index.apply(command);
            }
            for step in history(plan, seed).0 {
                let Some(command) = step.command(&index) else { continue };
                index.apply(&command);
                commands.push(command);
            }
            let mut dice = Dice::new(seed);
            let replica = KvIndex::default();
            let mut rest: Vec<ShardCommand> = commands.into_iter().map(ShardCommand::from).collect();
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
            index.apply(command);
        }
        ShardCommand::Host(_) => panic!("no host command was written"),
    }
}

#[test]
fn ordinary_run_has_little_overhead() {
    let entry = encode(&[arbitrary::events(vec![Change::Stored(arbitrary::run(1000))])]).unwrap();
    assert!(entry.len() < 16 * 1000 + 48, "{} bytes", entry.len());
}
