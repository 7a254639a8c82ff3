//! Prompts that are hashed without access to the index, and filters with many candidates.

use kvindex_core::internal::{PreparedQuery, Version};
use kvindex_core::limits::MAX_HASHINGS_PER_QUERY;
use kvindex_core::{
    BlockStored, Command, EngineBlockHash, IndexLimits, KvEvent, KvIndex, Query, QueryError,
};

use crate::rig::{Feed, MODEL, Rig, spec, stored, tokens};

#[test]
fn prepared_query_finds_the_same_matches() {
    let mut rig = Rig::new(&["a", "b"]);
    rig.store("a", "xyz", 0);
    let ids = tokens(b"xyz");
    let query = Query::tokens(MODEL, &ids);
    let mut prepared = PreparedQuery::new(&rig.index, &query).unwrap();
    prepared.hash();
    rig.store("b", "xy", 0);
    let found = prepared.find(&rig.index);
    assert_eq!(found, rig.index.find(&query).unwrap());
    assert_eq!(
        found
            .workers
            .iter()
            .map(|worker| worker.matched_blocks)
            .collect::<Vec<_>>(),
        [3, 2]
    );
}

#[test]
fn prepared_query_returns_the_same_explanation() {
    let mut rig = Rig::new(&["a"]);
    for adapter in 0..100 {
        let name = format!("number {adapter:03}");
        let stored = stored(&name, b"xyz", 0).with_lora_name(Some(name.clone()));
        rig.send("a", vec![KvEvent::BlockStored(stored)]);
    }
    let ids = tokens(b"xyz");
    let query = Query::tokens(MODEL, &ids);
    let mut prepared = PreparedQuery::for_explain(&rig.index, &query).unwrap();
    prepared.hash();
    let explained = prepared.explain(&rig.index);
    assert_eq!(explained, rig.index.explain(&query).unwrap());
    let reason = explained.workers[0].reason.to_string();
    assert_eq!(
        reason,
        "held in another namespace: with LoRA adapter number 000"
    );
}

/// The first blocks of the model, and blocks of another size, are stored after the prompt was
/// hashed.
#[test]
fn blocks_stored_after_hashing_are_found() {
    let mut rig = Rig::new(&["a"]);
    let ids = tokens(b"wxyz");
    let query = Query::tokens(MODEL, &ids);
    let mut prepared = PreparedQuery::new(&rig.index, &query).unwrap();
    prepared.hash();
    rig.store("a", "wx", 0);
    let found = |prepared: &mut PreparedQuery<'_>, rig: &Rig| {
        prepared.find(&rig.index).workers[0].matched_tokens
    };
    assert_eq!(found(&mut prepared, &rig), 2 * crate::rig::BLOCK as usize);
    let ids = tokens(b"wxyz");
    let double = stored("b", b"wy", 0)
        .with_block_size(2 * crate::rig::BLOCK)
        .with_token_ids(ids);
    rig.send(
        "a",
        vec![KvEvent::AllBlocksCleared, KvEvent::BlockStored(double)],
    );
    assert_eq!(found(&mut prepared, &rig), 4 * crate::rig::BLOCK as usize);
}

#[test]
fn long_candidate_lists_find_the_same_workers() {
    let names: Vec<String> = (0..20).map(|i| format!("w{i:02}")).collect();
    let rig = Rig::new(&[]);
    for (i, name) in names.iter().enumerate() {
        let address = (i % 2 == 0).then(|| format!("10.0.0.{i}:80"));
        let spec = spec(name).with_address(address);
        rig.index.feed(&kvindex_core::Command::register(spec));
    }
    let ids = tokens(b"x");
    let found = |candidates: &[&str]| {
        let mut query = Query::tokens(MODEL, &ids);
        query.filter.candidates = candidates;
        let found = rig.index.find(&query).unwrap();
        found
            .workers
            .iter()
            .map(|worker| worker.worker.id.as_str().to_owned())
            .collect::<Vec<_>>()
    };
    let wanted = ["w03", "10.0.0.4:80", "nobody", "w05", "w05"];
    let many: Vec<&str> = wanted.iter().copied().chain(["x"; 300]).collect();
    assert_eq!(found(&wanted), ["w03", "w04", "w05"]);
    assert_eq!(found(&many), ["w03", "w04", "w05"]);
    assert_eq!(found(&["x"; 300]), [""; 0]);
    assert_eq!(found(&[]).len(), 20);
}

#[test]
fn query_is_refused_if_all_workers_together_have_too_many_block_sizes() {
    let names = ["a", "b", "c"];
    let mut rig = Rig::new(&names);
    let ids = [7; 200];
    let query = Query::tokens(MODEL, &ids);
    for size in 1..=MAX_HASHINGS_PER_QUERY + 1 {
        assert!(rig.index.find(&query).is_ok());
        let stored = BlockStored::new(
            vec![EngineBlockHash(size as u64)],
            ids[..size].to_vec(),
            size as u32,
        );
        rig.send(names[size % 3], vec![KvEvent::BlockStored(stored)]);
    }
    assert_eq!(rig.index.find(&query), Err(QueryError::TooManyHashings));
    assert_eq!(rig.index.explain(&query), Err(QueryError::TooManyHashings));
    assert!(rig.index.find(&query.with_block_size(Some(16))).is_ok());
}

#[test]
#[should_panic = "needs the writer of shard"]
fn writer_of_another_shard_refuses_a_worker() {
    let index = KvIndex::with_shards(2, IndexLimits::default());
    let worker = spec("a");
    index
        .internal()
        .writer(1 - index.internal().worker_shard(&worker.id))
        .apply(&Command::register(worker), Version::NEWEST, None);
}
