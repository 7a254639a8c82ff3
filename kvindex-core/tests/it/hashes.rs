//! Checks hashes with Dynamo's published test vectors (crate dynamo-tokens), which were verified
//! with the reference xxHash.

use kvindex_core::command::Change;
use kvindex_core::engine::EngineProfile;
use kvindex_core::hash::{BlockHasher, ExtraKey, LocalBlockHash, local_hash_of_le_bytes};
use kvindex_core::{BlockStored, EngineBlockHash, EventBatch, KvEvent, SequenceHash, StreamHasher};

#[test]
fn hashes_match_the_dynamo_test_vectors() {
    let mut hasher = BlockHasher::new();
    let blocks = [[1u32, 2, 3, 4], [5, 6, 7, 8], [9, 10, 11, 12]];
    let locals = [
        14643705804678351452u64,
        16777012769546811212,
        483935686894639516,
    ];
    let sequence = [
        14643705804678351452u64,
        4945711292740353085,
        12583592247330656132,
    ];
    let mut before = None;
    for ((tokens, local), expected) in blocks.iter().zip(locals).zip(sequence) {
        assert_eq!(hasher.local(tokens, &[]), LocalBlockHash(local));
        let bytes: Vec<u8> = tokens.iter().flat_map(|t| t.to_le_bytes()).collect();
        assert_eq!(local_hash_of_le_bytes(&bytes), LocalBlockHash(local));
        let hash = SequenceHash::chain(before, LocalBlockHash(local));
        assert_eq!(hash, SequenceHash(expected));
        before = Some(hash);
    }
}

#[test]
fn different_extra_keys_give_different_hashes() {
    let text = |s: &str| ExtraKey::Text(s.into());
    let item = |s: &str, offset| ExtraKey::Item {
        identifier: s.into(),
        offset,
    };
    let lists = [
        vec![],
        vec![text("ab")],
        vec![text("a"), text("b")],
        vec![item("ab", 0)],
        vec![item("ab", 1)],
        vec![ExtraKey::Bytes(b"ab".to_vec())],
        vec![ExtraKey::Lookahead(vec![1])],
        vec![ExtraKey::Lookahead(vec![1, 2])],
    ];
    let hashes: std::collections::BTreeSet<_> = lists
        .iter()
        .map(|keys| BlockHasher::new().local(&[1, 2], keys))
        .collect();
    assert_eq!(hashes.len(), lists.len());
}

#[test]
fn byte_hashes_convert_to_integer_hashes() {
    let digest: Vec<u8> = (0..32).collect();
    assert_eq!(
        EngineBlockHash::from_bytes(&digest),
        Some(EngineBlockHash(0x1819_1a1b_1c1d_1e1f))
    );
    assert_eq!(EngineBlockHash::from_bytes(&[0; 7]), None);
    assert_eq!(EngineBlockHash::from_bytes(&[0; 65]), None);
}

/// The adapter's name is part of the namespace, not of the block hash. A salt of the same form
/// stays part of the hash.
#[test]
fn adapter_name_is_not_part_of_the_block_hash() {
    let hash = |lora: Option<&str>, keys: Vec<ExtraKey>| {
        let stored = BlockStored::new(vec![EngineBlockHash(1)], vec![1, 2], 2)
            .with_lora_name(lora.map(Into::into))
            .with_carries_extra_keys(true)
            .with_extra_keys(vec![keys]);
        let batch = EventBatch::new(vec![KvEvent::BlockStored(stored)]);
        let changes = StreamHasher::new(EngineProfile::default()).hash(&batch);
        match changes[0].clone() {
            Change::Stored(run) => (run.lora, run.local_hashes.to_vec()),
            other => panic!("{other:?}"),
        }
    };
    let plain = BlockHasher::new().local(&[1, 2], &[]);
    let salted = BlockHasher::new().local(&[1, 2], &[ExtraKey::Text("x".into())]);
    let text = || ExtraKey::Text("x".into());
    assert_eq!(
        hash(Some("x"), vec![text()]),
        (Some("x".into()), vec![plain])
    );
    assert_eq!(hash(None, vec![text()]), (None, vec![salted]));
    assert_eq!(
        hash(Some("x"), vec![text(), text()]),
        (Some("x".into()), vec![salted])
    );
}
